//! The policies of namespaces and topics. Each is one row of a table, through which the admin API
//! and the engine read and write it (`docs/internals/policies.md`).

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

pub use self::row::{Policy, PolicyLevel, PolicyPlace, UnsetAnswer};
pub use self::shape::{boolean, integer, sized_integer};
pub use self::table::*;
pub use self::values::{
    AutoCreation, BacklogQuota, DelayedDelivery, DispatchRate, InactivePolicy, Rate, Retention,
    SubscribeRate,
};
use crate::Document;

/// Why a value is refused. Pulsar's API answers each kind in a form of its own.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum PolicyError {
    /// The value has the wrong type.
    Malformed(String),
    /// Its members make no valid policy.
    Invalid(String),
    /// It is out of range, or contradicts a setting or another policy.
    Precondition(String),
    /// It names a type of subscription that does not exist.
    UnknownType,
}

/// All that decides the policies of one topic.
#[derive(Copy, Clone)]
pub struct PolicySources<'a> {
    /// The topic's policies, as [`topic::PolicyScope::applied`] returns them.
    pub topic: &'a Document,
    /// The document of its namespace.
    pub namespace: &'a Document,
    /// The broker's settings.
    pub settings: &'a Settings,
}

impl<'a> PolicySources<'a> {
    /// What one level sets; `None` if it leaves the policy to the next.
    pub fn at(&self, level: PolicyLevel, policy: &Policy) -> Option<Cow<'a, Value>> {
        let document = match level {
            PolicyLevel::Topic => self.topic,
            PolicyLevel::Namespace => self.namespace,
            PolicyLevel::Broker => return policy.default(self.settings).map(Cow::Owned),
        };
        policy.effective(level, document, &self.settings.cluster_name)
    }

    /// The value of the first level that has one, down to `last`.
    pub fn inherited(&self, policy: &Policy, last: PolicyLevel) -> Option<Cow<'a, Value>> {
        let mut levels = PolicyLevel::ALL.into_iter().filter(|it| *it <= last);
        let forced = policy.forced(self.settings).map(Cow::Owned);
        forced.or_else(|| levels.find_map(|level| self.at(level, policy)))
    }

    /// The values that the engine enforces.
    pub fn applied(&self) -> AppliedPolicies {
        let read = |level, document| PolicySet::read(level, document, &self.settings.cluster_name);
        AppliedPolicies::of(self.settings).with(
            Some(&read(PolicyLevel::Namespace, self.namespace)),
            Some(&read(PolicyLevel::Topic, self.topic)),
        )
    }
}
