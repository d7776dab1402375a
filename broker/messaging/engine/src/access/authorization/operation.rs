//! The table of operations and the permission that each requires. Every binary command and every
//! HTTP route maps to one operation.

/// The permission that an operation requires. A super user has all permissions, and a tenant admin
/// has all permissions within the tenant.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum RequiredPermission {
    /// No permission and no credentials are required.
    Nothing,
    /// Valid credentials of any role.
    Login,
    /// The `produce` or the `consume` permission, on the namespace or on the topic.
    ProduceOrConsume,
    /// The permission `produce`.
    Produce,
    /// The permission `consume`, and the use of the subscription if one is named.
    Consume,
    /// The permission `consume`, and the use of the named subscription, or of all subscriptions if
    /// the request names none.
    ConsumeAll,
    /// The permissions `produce` and `consume`, and the use of the subscription.
    ProduceAndConsume,
    /// The permission `packages` on the namespace.
    Packages,
    /// Membership in the tenant's `adminRoles`.
    TenantAdmin,
    /// Membership in `superUserRoles`.
    SuperUser,
}

impl RequiredPermission {
    /// Returns the permission's name, as shown in error messages and in the list of routes.
    pub fn name(self) -> &'static str {
        match self {
            RequiredPermission::Nothing => "nothing",
            RequiredPermission::Login => "login",
            RequiredPermission::ProduceOrConsume => "produce or consume",
            RequiredPermission::Produce => "produce",
            RequiredPermission::Consume | RequiredPermission::ConsumeAll => "consume",
            RequiredPermission::ProduceAndConsume => "produce and consume",
            RequiredPermission::Packages => "packages",
            RequiredPermission::TenantAdmin => "tenant admin",
            RequiredPermission::SuperUser => "super user",
        }
    }
}

macro_rules! operations {
    ($($name:ident $need:ident $status:literal $text:literal;)+) => {
        /// An operation that a client requests.
        #[derive(Copy, Clone, Eq, PartialEq, Debug)]
        pub enum Operation {
            $( #[doc = concat!("To ", $text, ".")] $name, )+
        }

        impl Operation {
            /// Returns the permission that the operation requires.
            pub fn need(self) -> RequiredPermission {
                match self { $( Self::$name => RequiredPermission::$need, )+ }
            }

            /// The HTTP status of a refusal. Pulsar answers 401 for some operations and 403 for others.
            pub fn status(self) -> u16 {
                match self { $( Self::$name => $status, )+ }
            }

            /// Returns the phrase that follows "is not authorized to" in error messages.
            pub fn text(self) -> &'static str {
                match self { $( Self::$name => $text, )+ }
            }
        }
    };
}

operations! {
    Public                  Nothing           401 "read what is public";
    // With `authenticateMetricsEndpoint`, the authentication layer has already required
    // credentials.
    ReadMetrics             Nothing           401 "read metrics";
    ReadVersion             Login             401 "read the broker's version and readiness";
    // The topics are in the request body, so the HTTP handler checks `ManageTopicPermissions` for
    // each.
    SubmitTopicPermissions  Login             401 "submit permissions of several topics";
    // The topics are in the URL's query, so the session checks `UseSubscription` for each.
    OpenMultiTopicSocket    Login             401 "open a WebSocket on several topics";
    // The diagnosis is restricted to the clients of the caller's role.
    DiagnoseOwnClients      Login             401 "diagnose its own clients";
    // The functions worker checks the permissions itself.
    CallFunctionsWorker     Login             401 "call the functions worker";

    ListTopics              ProduceOrConsume  403 "list topics and bundles";
    Lookup                  ProduceOrConsume  401 "look the topic up";
    InspectTopic            ProduceOrConsume  401 "read statistics and properties";
    ReadSchema              ProduceOrConsume  401 "read schemas";
    Produce                 Produce           401 "produce";
    AddSchema               Produce           401 "add a schema";
    ProduceAndSubscribe     ProduceAndConsume 401 "produce with an initial subscription";
    OpenProducerSocket      Produce           403 "produce";
    OpenConsumerSocket      Consume           403 "consume";
    ReadMessages            Consume           401 "read messages and backlogs";
    ListSubscriptions       Consume           401 "list subscriptions";
    UseSubscription         Consume           401 "use the subscription";
    UseAllSubscriptions     ConsumeAll        401 "change all subscriptions";
    ClearNamespace          ConsumeAll        403 "clear or delete subscriptions of all topics";
    ManagePackages          Packages          401 "read and change packages";

    ReadTenant              TenantAdmin       401 "read the tenant";
    ManageNamespaces        TenantAdmin       401 "list, create and delete namespaces";
    ManagePolicies          TenantAdmin       403 "read and change policies";
    LimitMessageSize        TenantAdmin       401 "read and change the largest message size";
    ManageProperties        TenantAdmin       401 "manage properties";
    ManagePermissions       TenantAdmin       403 "manage permissions of the namespace";
    ManageTopicPermissions  TenantAdmin       401 "manage permissions of the topic";
    ManageTopics            TenantAdmin       403 "create, grow and delete topics";
    MaintainTopic           TenantAdmin       401 "maintain the topic";
    Replicate               TenantAdmin       401 "produce as a replicator";
    ManageSchemas           TenantAdmin       401 "test and delete schemas";

    ManageTenants           SuperUser         401 "manage tenants";
    ManageBroker            SuperUser         401 "inspect and manage the broker";
    UnloadNamespace         SuperUser         401 "unload a namespace";
    AssignResourceGroup     SuperUser         403 "change the resource group of a namespace";
    SetDelayedDelivery      SuperUser         401 "change delayed delivery of a namespace";
}
