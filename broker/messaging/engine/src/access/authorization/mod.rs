//! Authorization: may this principal do this operation on this resource? Sessions and HTTP call the same function,
//! [`Authorizer::check`].

mod operation;
pub mod permissions;
pub(crate) mod shares;

use std::collections::BTreeSet;

pub use self::operation::{Operation, RequiredPermission};
pub use self::permissions::RolePermissions;
use self::permissions::{PermittedRoles, ProduceConsumeGrants};
use crate::base::principal::Principal;
use crate::metadata::global::is_events_topic;
use crate::name::TopicName;
use vela_config as config;
use vela_log::replicators::CURSOR_PREFIX;
use vela_log::summary::COMPACTION_CURSOR;

/// The resource that an operation acts on. The default is the broker as a whole.
#[derive(Copy, Clone, Debug, Default)]
pub struct ProtectedResource<'a> {
    /// The tenant; empty if there is none.
    pub tenant: &'a str,
    /// `tenant/namespace`; empty if there is none.
    pub namespace: &'a str,
    /// The topic, which belongs to `namespace`, if the operation is on a topic.
    pub topic: Option<&'a TopicName>,
    /// A subscription of the topic, or of all topics of the namespace.
    pub subscription: Option<&'a str>,
}

impl<'a> ProtectedResource<'a> {
    /// Returns the resource for a namespace, given as `tenant/namespace`.
    pub fn namespace(namespace: &'a str) -> Self {
        Self {
            tenant: namespace.split('/').next().unwrap_or_default(),
            namespace,
            ..Self::default()
        }
    }

    /// A topic, or one of its subscriptions.
    pub fn topic(topic: &'a TopicName, subscription: Option<&'a str>) -> Self {
        Self {
            topic: Some(topic),
            subscription,
            ..Self::namespace(topic.namespace())
        }
    }

    /// Returns the permission required for an operation on this resource. Three cases need a tenant
    /// admin: `__change_events`, whose messages are policies; a replicator's cursor, whose backlog
    /// serves all subscriptions on the target cluster; and the compaction's cursor, without which
    /// all readers lose the compacted view.
    fn need(&self, operation: Operation) -> RequiredPermission {
        match operation.need() {
            RequiredPermission::Produce
            | RequiredPermission::Consume
            | RequiredPermission::ConsumeAll
            | RequiredPermission::ProduceAndConsume
                if self.topic.is_some_and(is_events_topic) =>
            {
                RequiredPermission::TenantAdmin
            }
            RequiredPermission::Consume | RequiredPermission::ConsumeAll
                if self
                    .subscription
                    .is_some_and(|it| it.starts_with(CURSOR_PREFIX) || it == COMPACTION_CURSOR) =>
            {
                RequiredPermission::TenantAdmin
            }
            need => need,
        }
    }

    /// Returns the name of the narrowest resource on which the permission `need` can be granted.
    fn scope(&self, need: RequiredPermission) -> &str {
        match need {
            RequiredPermission::SuperUser => "this broker",
            RequiredPermission::TenantAdmin => self.tenant,
            _ => self.topic.map_or(self.namespace, TopicName::as_str),
        }
    }
}

/// Returns the topic on which a role needs `produce` to change the schema of `topic`. Partitions,
/// segments and the non-persistent topic of the same name all use that topic's schema.
pub fn schema_owner(topic: &TopicName) -> TopicName {
    // The name is a part of a valid name, so it is valid.
    TopicName::parse(&format!("persistent://{}", topic.path())).unwrap_or_else(|_| topic.clone())
}

/// Why a role is refused.
#[derive(Copy, Clone, Debug)]
enum DenialReason {
    /// The role lacks the permission that the operation requires.
    Missing,
    /// The subscription is reserved for other roles.
    Reserved,
    /// The subscription's name does not begin with the role, as `subscriptionAuthMode` `Prefix`
    /// requires.
    Prefix,
}

/// Decides whether a principal may perform an operation, based on the authorization settings.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Authorizer {
    super_users: BTreeSet<String>,
    read_only_roles: BTreeSet<String>,
    wildcards: bool,
}

impl Authorizer {
    /// Creates an authorizer from the settings. Returns `None` if authorization is disabled.
    pub fn of(settings: &config::Settings) -> Option<Self> {
        settings.authorization_enabled.then(|| Self {
            super_users: settings.super_user_roles.0.iter().cloned().collect(),
            read_only_roles: settings.read_only_roles.0.iter().cloned().collect(),
            wildcards: settings.authorization_allow_wildcards_matching,
        })
    }

    /// Returns whether the principal has read access to everything, as a super user or read-only
    /// role. Behind a proxy, both roles need that access.
    pub fn may_look(&self, principal: Option<&Principal>) -> bool {
        principal.is_some_and(|it| {
            let mut roles = it.original.iter().chain([&it.role]);
            roles.all(|role| {
                self.read_only_roles.contains(&**role) || self.super_users.contains(&**role)
            })
        })
    }

    /// Checks whether the principal may perform the operation. Behind a proxy, both the proxy's
    /// role and the client's role must be authorized.
    ///
    /// # Errors
    /// Returns the error message for the client, which does not reveal whether the resource exists.
    pub fn check(
        &self,
        permissions: &RolePermissions,
        principal: Option<&Principal>,
        operation: Operation,
        resource: ProtectedResource<'_>,
    ) -> Result<(), String> {
        let need = resource.need(operation);
        let Some(principal) = principal else {
            return match need {
                RequiredPermission::Nothing => Ok(()),
                _ => Err("Authentication required".to_owned()),
            };
        };
        for role in principal.original.iter().chain([&principal.role]) {
            self.check_role(permissions, role, need, resource)
                .map_err(|denial| explain(denial, role, operation, resource))?;
        }
        Ok(())
    }

    fn check_role(
        &self,
        permissions: &RolePermissions,
        role: &str,
        need: RequiredPermission,
        resource: ProtectedResource<'_>,
    ) -> Result<(), DenialReason> {
        let admins = permissions.admins.get(resource.tenant);
        let is_admin = admins.is_some_and(|admins| admins.contains(role));
        if self.super_users.contains(role) || is_admin && need != RequiredPermission::SuperUser {
            return Ok(());
        }
        let namespace = permissions.namespaces.get(resource.namespace);
        let holds = |action: fn(&ProduceConsumeGrants) -> &PermittedRoles| {
            let has = |grants: &ProduceConsumeGrants| action(grants).contains(role, self.wildcards);
            let on_topic = |topic| permissions.of_topic(topic).any(has);
            namespace.is_some_and(|namespace| has(&namespace.grants))
                || resource.topic.is_some_and(on_topic)
        };
        let produces = || holds(|grants| &grants.produce);
        let consumes = || holds(|grants| &grants.consume);
        let granted = match need {
            RequiredPermission::Nothing | RequiredPermission::Login => return Ok(()),
            RequiredPermission::ProduceOrConsume => produces() || consumes(),
            RequiredPermission::Produce => produces(),
            RequiredPermission::Consume | RequiredPermission::ConsumeAll => consumes(),
            RequiredPermission::ProduceAndConsume => produces() && consumes(),
            RequiredPermission::Packages => {
                namespace.is_some_and(|it| it.packages.contains(role, self.wildcards))
            }
            RequiredPermission::TenantAdmin | RequiredPermission::SuperUser => false,
        };
        if !granted {
            return Err(DenialReason::Missing);
        }
        let Some(namespace) = namespace else {
            return Ok(());
        };
        let excludes = |roles: &BTreeSet<String>| !roles.contains(role);
        let all = need == RequiredPermission::ConsumeAll;
        match resource.subscription {
            Some(name) if namespace.reserved.get(name).is_some_and(excludes) => {
                Err(DenialReason::Reserved)
            }
            Some(name) if namespace.prefix && !name.starts_with(role) => Err(DenialReason::Prefix),
            None if all && namespace.reserved.values().any(excludes) => Err(DenialReason::Reserved),
            None if all && namespace.prefix => Err(DenialReason::Prefix),
            _ => Ok(()),
        }
    }
}

/// Builds the error message for a denied operation. Client-supplied names are truncated to keep the
/// message short.
fn explain(
    denial: DenialReason,
    role: &str,
    operation: Operation,
    resource: ProtectedResource<'_>,
) -> String {
    let need = resource.need(operation);
    let reason = match (denial, resource.subscription) {
        (DenialReason::Missing, _) => format!(
            "it needs '{}' on {:.512}",
            need.name(),
            resource.scope(need)
        ),
        (DenialReason::Reserved, Some(name)) => {
            format!("'{name:.256}' is reserved for other roles")
        }
        (DenialReason::Reserved, None) => "some are reserved for other roles".to_owned(),
        (DenialReason::Prefix, _) => {
            "subscriptionAuthMode is Prefix, so a subscription's name must begin with the role"
                .to_owned()
        }
    };
    let text = operation.text();
    format!("Role '{role:.256}' is not authorized to {text}: {reason}")
}
