//! Settings of authorization.

macro_rules! authorization { ($($before:tt)*) => { settings! { $($before)*
    /// Check the permissions of each role. Needs authenticationEnabled. Off: every authenticated
    /// client may do anything.
    authorization_enabled: bool = false,
    "authorizationEnabled";

    /// Roles that may do anything.
    super_user_roles: CommaList = CommaList::default(),
    "superUserRoles", dynamic;

    /// Roles that may read everything in the admin API and the web UI, including messages, but may
    /// change nothing.
    read_only_roles: CommaList = CommaList::default(),
    "readOnlyRoles";

    /// Allow wildcards in granted roles: app.* matches all roles that start with "app.", and *.svc
    /// matches all roles that end with ".svc".
    authorization_allow_wildcards_matching: bool = false,
    "authorizationAllowWildcardsMatching";

    /// Allow granting permissions on a topic that does not exist yet.
    allow_acl_changes_on_non_existent_topics: bool = false,
    "allowAclChangesOnNonExistentTopics";

    /// Empty, or the class name of Pulsar's default authorization provider. With any other value, a
    /// broker with authorization enabled does not start.
    authorization_provider: Option<String> = None,
    "authorizationProvider";

    /// Other origins whose web pages may send requests to the web port, such as
    /// https://console.example.com.
    http_allowed_origins: CommaList = CommaList::default(),
    "httpAllowedOrigins";
}}}
