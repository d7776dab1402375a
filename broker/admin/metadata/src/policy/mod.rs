//! Namespace and topic policies. Each policy is one row of a table, which the admin API and the
//! engine use to read and write it (see `docs/internals/policies.md`).

pub mod events;
pub mod namespace;
mod row;
mod rules;
mod shape;
mod table;
#[cfg(test)]
mod tests;
pub mod topic;
mod values;

use std::borrow::Cow;

use serde_json::Value;
use vela_config::Settings;

pub use self::row::{
    PolicyDefinition, PolicyEndpointSpec, PolicyHierarchyLevel, UnsetPolicyResponse,
};
pub use self::shape::{boolean, integer, sized_integer};
pub use self::table::*;
pub use self::values::{
    BacklogQuota, DelayedDeliveryOverrides, DispatchRate, InactiveTopicPolicy, MessageAndByteRate,
    Retention, SubscribeRate, TopicAutoCreationPolicy,
};
use crate::JsonDocument;

/// The reason why a policy value is rejected. Pulsar's API uses a different response format for
/// each kind.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum PolicyError {
    /// The value has the wrong type.
    Malformed(String),
    /// The value's members do not form a valid policy.
    Invalid(String),
    /// The value is out of range, or conflicts with a setting or another policy.
    Precondition(String),
    /// The value names a subscription type that does not exist.
    UnknownType,
}

/// The three sources that determine a topic's effective policies: the topic, its namespace and the
/// broker.
#[derive(Copy, Clone)]
pub struct TopicPolicyHierarchy<'a> {
    /// The topic's policies, as returned by [`topic::LocalOrGlobalPolicy::applied`].
    pub topic: &'a JsonDocument,
    /// The policies of the topic's namespace.
    pub namespace: &'a JsonDocument,
    /// The broker's settings.
    pub settings: &'a Settings,
}

impl<'a> TopicPolicyHierarchy<'a> {
    /// Returns a policy's value at one level, or `None` if that level inherits it.
    pub fn at(
        &self,
        level: PolicyHierarchyLevel,
        policy: &PolicyDefinition,
    ) -> Option<Cow<'a, Value>> {
        let document = match level {
            PolicyHierarchyLevel::Topic => self.topic,
            PolicyHierarchyLevel::Namespace => self.namespace,
            PolicyHierarchyLevel::Broker => return policy.default(self.settings).map(Cow::Owned),
        };
        policy.effective(level, document, &self.settings.cluster_name)
    }

    /// Returns a policy's value from the most specific level that sets it, searching no further
    /// than `last`.
    pub fn inherited(
        &self,
        policy: &PolicyDefinition,
        last: PolicyHierarchyLevel,
    ) -> Option<Cow<'a, Value>> {
        let mut levels = PolicyHierarchyLevel::ALL
            .into_iter()
            .filter(|it| *it <= last);
        let forced = policy.forced(self.settings).map(Cow::Owned);
        forced.or_else(|| levels.find_map(|level| self.at(level, policy)))
    }

    /// Returns the effective policies, which the engine enforces.
    pub fn applied(&self) -> AppliedPolicies {
        let read = |level, document| {
            EnforcedPolicyValues::read(level, document, &self.settings.cluster_name)
        };
        AppliedPolicies::of(self.settings).with(
            Some(&read(PolicyHierarchyLevel::Namespace, self.namespace)),
            Some(&read(PolicyHierarchyLevel::Topic, self.topic)),
        )
    }
}
