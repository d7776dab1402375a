//! Settings of authorization.

macro_rules! authorization { ($($before:tt)*) => { settings! { $($before)*
    /// Check the permissions of each role. Needs authenticationEnabled. Off: every authenticated client may do anything.
    authorization_enabled: bool = false,
    "authorizationEnabled";

    /// Roles that may do anything.
    super_user_roles: CommaList = CommaList::default(),
    "superUserRoles", dynamic;

    /// Roles that may see all that the admin API and the page show, messages included, and change nothing.
    read_only_roles: CommaList = CommaList::default(),
    "readOnlyRoles";

    /// Let a permission of app.* count for all roles that begin with "app.", and one of *.svc for all that end with
    /// ".svc".
    authorization_allow_wildcards_matching: bool = false,
    "authorizationAllowWildcardsMatching";

    /// Let permissions be granted on a topic before it exists.
    allow_acl_changes_on_non_existent_topics: bool = false,
    "allowAclChangesOnNonExistentTopics";

    /// Empty, or the class name of Pulsar's default provider. With any other, authorization refuses to start.
    authorization_provider: Option<String> = None,
    "authorizationProvider";

    /// Other sites whose pages may send requests to the web port, such as https://console.example.com.
    http_allowed_origins: CommaList = CommaList::default(),
    "httpAllowedOrigins";
}}}
