//! The permissions of roles, as read from the metadata of tenants, namespaces and topics.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use vela_metadata::Table;

use crate::metadata::topic_policies_key;
use crate::name::TopicName;

/// The field of a namespace's policies that contains `namespace_auth` and
/// `subscription_auth_roles`.
pub const AUTH_POLICIES: &str = "auth_policies";
/// The policy field that maps each role to its allowed actions on the namespace.
pub const NAMESPACE_AUTH: &str = "namespace_auth";
/// The policy field that maps each subscription to the roles that may use it.
pub const SUBSCRIPTION_ROLES: &str = "subscription_auth_roles";
/// The field of a topic's policies that maps the full name of the topic or a partition to the
/// actions allowed per role. Pulsar stores this in the namespace policies. Vela stores it with the
/// topic, so that deleting the topic always deletes its permissions.
pub const DESTINATION_AUTH: &str = "destination_auth";

/// The roles that have one permission.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct PermittedRoles {
    roles: BTreeSet<String>,
    /// The roles that begin or end with `*`.
    wildcards: Vec<String>,
}

impl PermittedRoles {
    fn read(by_role: Option<&Value>, action: &str) -> Self {
        let roles: BTreeSet<String> = fields(by_role)
            .filter(|(_, actions)| texts(Some(actions)).contains(action))
            .map(|(role, _)| role.clone())
            .collect();
        let is_wildcard = |role: &&String| role.starts_with('*') || role.ends_with('*');
        let wildcards = roles.iter().filter(is_wildcard).cloned().collect();
        Self { roles, wildcards }
    }

    pub(super) fn contains(&self, role: &str, wildcards: bool) -> bool {
        let matches = |wildcard: &String| {
            let (prefix, suffix) = (wildcard.strip_suffix('*'), wildcard.strip_prefix('*'));
            prefix.is_some_and(|prefix| role.starts_with(prefix))
                || suffix.is_some_and(|suffix| role.ends_with(suffix))
        };
        self.roles.contains(role) || wildcards && self.wildcards.iter().any(matches)
    }
}

/// The grants on one namespace or topic.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct ProduceConsumeGrants {
    pub(super) produce: PermittedRoles,
    pub(super) consume: PermittedRoles,
}

impl ProduceConsumeGrants {
    fn read(by_role: Option<&Value>) -> Self {
        Self {
            produce: PermittedRoles::read(by_role, "produce"),
            consume: PermittedRoles::read(by_role, "consume"),
        }
    }
}

/// A namespace's grants and its rules for subscriptions.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct NamespacePermissions {
    pub(super) grants: ProduceConsumeGrants,
    pub(super) packages: PermittedRoles,
    /// Subscriptions that are reserved for some roles. No set is empty.
    pub(super) reserved: BTreeMap<String, BTreeSet<String>>,
    /// Whether `subscriptionAuthMode` is `Prefix`, so that a subscription's name must begin with
    /// the role.
    pub(super) prefix: bool,
}

impl NamespacePermissions {
    fn read(document: &Value) -> Self {
        let part = |name| document.get(AUTH_POLICIES)?.get(name);
        let mode = document.get("subscription_auth_mode");
        Self {
            grants: ProduceConsumeGrants::read(part(NAMESPACE_AUTH)),
            packages: PermittedRoles::read(part(NAMESPACE_AUTH), "packages"),
            reserved: fields(part(SUBSCRIPTION_ROLES))
                .map(|(name, roles)| (name.clone(), texts(Some(roles))))
                .filter(|(_, roles)| !roles.is_empty())
                .collect(),
            prefix: mode.and_then(Value::as_str) == Some("Prefix"),
        }
    }
}

/// An in-memory copy of the permissions in the metadata store. Policy documents without grants take
/// no memory.
#[derive(Clone, Debug, Default)]
pub struct RolePermissions {
    /// The admin roles of each tenant.
    pub(super) admins: BTreeMap<String, BTreeSet<String>>,
    /// The grants of each namespace, keyed by `tenant/namespace`.
    pub(super) namespaces: BTreeMap<String, NamespacePermissions>,
    /// Topic-level grants, keyed by the metadata key of the topic's policies and then by full topic
    /// name.
    topics: BTreeMap<String, BTreeMap<String, ProduceConsumeGrants>>,
    revision: u64,
}

impl RolePermissions {
    /// Applies one key of the metadata store. A document that cannot be read grants nothing.
    pub fn apply(&mut self, key: &str, value: Option<&[u8]>) {
        let document =
            || -> Value { serde_json::from_slice(value.unwrap_or_default()).unwrap_or_default() };
        let changed = if let Some(tenant) = Table::Tenant.name(key) {
            replace(
                &mut self.admins,
                tenant,
                texts(document().get("adminRoles")),
            )
        } else if let Some(name) = Table::Namespace.name(key) {
            replace(
                &mut self.namespaces,
                name,
                NamespacePermissions::read(&document()),
            )
        } else if Table::TopicPolicies.has(key) {
            let by_name = fields(document().get(DESTINATION_AUTH))
                .map(|(name, by_role)| (name.clone(), ProduceConsumeGrants::read(Some(by_role))))
                .collect();
            replace(&mut self.topics, key, by_name)
        } else {
            false
        };
        self.revision += u64::from(changed);
    }

    /// Returns a counter that increases whenever a permission changes. Changes to other policies do
    /// not affect it.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The grants on a topic, and for a partition also those on its partitioned topic.
    pub(super) fn of_topic<'a>(
        &'a self,
        topic: &'a TopicName,
    ) -> impl Iterator<Item = &'a ProduceConsumeGrants> {
        let by_name = self.topics.get(&topic_policies_key(topic));
        let names = [topic.base(), topic.as_str()].into_iter();
        names.filter_map(move |name| by_name?.get(name))
    }
}

/// Sets `key` to `new`, or removes the key if `new` is the default. Returns `true` if the table may
/// have changed.
fn replace<T: Default + PartialEq>(table: &mut BTreeMap<String, T>, key: &str, new: T) -> bool {
    if new == T::default() {
        return table.remove(key).is_some();
    }
    let changed = table.get(key) != Some(&new);
    table.insert(key.to_owned(), new);
    changed
}

fn fields(object: Option<&Value>) -> impl Iterator<Item = (&String, &Value)> {
    object.and_then(Value::as_object).into_iter().flatten()
}

fn texts(list: Option<&Value>) -> BTreeSet<String> {
    let items = list.and_then(Value::as_array).into_iter().flatten();
    items.filter_map(Value::as_str).map(str::to_owned).collect()
}
