//! A grace period for policies that an earlier version stored without enforcing them. Policies that
//! delete or reject messages are suspended until the broker has run for `policyGraceMinutes`, once
//! in the life of a data directory.
//!
//! The first startup lists the suspended policies in their namespace's document, under
//! [`SUSPENDED`]. Setting a policy again removes it from the list, and the lists are ignored once
//! [`vela_metadata::Table::Grace`] is [`GRACE_OVER`].

use std::borrow::Cow;

use serde_json::Value;
use vela_metadata::JsonDocument;
use vela_metadata::policy::namespace::{SUSPENDED, suspended_name};
use vela_metadata::policy::{
    AGE_QUOTA, EXPIRATION, EnforcedPolicyValues, PolicyDefinition, PolicyHierarchyLevel,
    SIZE_QUOTA, TTL,
};

use super::{BacklogQuotaLimits, NamespacePolicy, PerCoreMetadataCache};
use crate::admin::BacklogQuotaKind;
use crate::name::TopicName;

/// The value of the policy grace period's metadata key while policies are suspended
/// (`policyGraceMinutes`).
pub const GRACE_RUNNING: &[u8] = b"running";
/// The value of the policy grace period's metadata key once policies are no longer suspended
/// (`policyGraceMinutes`).
pub const GRACE_OVER: &[u8] = b"over";

/// Returns the names of the policies that a namespace's policy document lists as suspended for the
/// grace period.
pub(super) fn read(policies: &JsonDocument) -> Vec<String> {
    let names = policies.get(SUSPENDED).and_then(Value::as_array);
    let names = names.into_iter().flatten().filter_map(Value::as_str);
    names.map(str::to_owned).collect()
}

/// Returns the namespace's policy document with all destructive or rejecting policies marked as
/// suspended; `None` if it has no such policy.
pub fn suspend(stored: &bytes::Bytes) -> Option<String> {
    let mut document: JsonDocument = serde_json::from_slice(stored).ok()?;
    // The cluster name can be empty, because none of these policies is stored per cluster.
    let set = EnforcedPolicyValues::read(PolicyHierarchyLevel::Namespace, &document, "");
    let effects = effects(&set, &EnforcedPolicyValues::default());
    let names = effects.iter().map(|(policy, _)| suspended_name(policy));
    document.insert(SUSPENDED.to_owned(), names.collect());
    (!effects.is_empty()).then(|| Value::from(document).to_string())
}

/// Returns the namespace policies that would delete or reject something on a topic with topic-level
/// policies `own`, each with a description of its effect.
fn effects(
    namespace: &EnforcedPolicyValues,
    own: &EnforcedPolicyValues,
) -> Vec<(&'static PolicyDefinition, String)> {
    let mut effects = Vec::new();
    if let (Some(seconds @ 1..), None) = (namespace.ttl_seconds, own.ttl_seconds) {
        let text = format!("messageTTL deletes unacknowledged messages older than {seconds} s");
        effects.push((&TTL, text));
    }
    if let (Some(minutes @ 1..), None) = (namespace.expiration_minutes, own.expiration_minutes) {
        let text = format!(
            "subscriptionExpirationTime deletes subscriptions unused for {minutes} minutes"
        );
        effects.push((&EXPIRATION, text));
    }
    for (policy, kind) in [
        (&SIZE_QUOTA, BacklogQuotaKind::Size),
        (&AGE_QUOTA, BacklogQuotaKind::Age),
    ] {
        if let [Some(quota), None] =
            [namespace, own].map(|it| BacklogQuotaLimits::set_by(it).get(kind))
            && let Some(limit) = quota.limit
        {
            let (does, unit) = (quota.policy.effect(), kind.unit());
            effects.push((policy, format!("backlogQuota {does} at {limit} {unit}")));
        }
    }
    effects
}

impl PerCoreMetadataCache {
    /// Returns whether stored policies are still suspended for the grace period after an upgrade
    /// (`policyGraceMinutes`).
    pub fn in_grace(&self) -> bool {
        self.in_grace
    }

    fn is_suspended(&self, namespace: &NamespacePolicy, policy: &PolicyDefinition) -> bool {
        let mut names = namespace.suspended.iter();
        self.in_grace && names.any(|name| name == suspended_name(policy))
    }

    /// Returns a namespace's policies with the suspended policies set to "no limit". They are not
    /// simply unset, because the broker's setting must not apply in their place.
    pub(super) fn without_suspended<'a>(
        &self,
        namespace: &'a NamespacePolicy,
    ) -> Cow<'a, EnforcedPolicyValues> {
        fn unless<T: Default>(is_suspended: bool, value: Option<T>) -> Option<T> {
            is_suspended.then(T::default).or(value)
        }
        let (set, waits) = (&namespace.set, |it| self.is_suspended(namespace, it));
        if !self.in_grace {
            return Cow::Borrowed(set);
        }
        Cow::Owned(EnforcedPolicyValues {
            ttl_seconds: unless(waits(&TTL), set.ttl_seconds),
            expiration_minutes: unless(waits(&EXPIRATION), set.expiration_minutes),
            size_quota: unless(waits(&SIZE_QUOTA), set.size_quota),
            age_quota: unless(waits(&AGE_QUOTA), set.age_quota),
            ..*set
        })
    }

    /// Describes for the operator what the policies suspended for the grace period will do to a
    /// topic once it ends.
    pub fn suspended_effects(&self, topic: &TopicName) -> Vec<String> {
        let Some(namespace) = self.namespace(topic.namespace()) else {
            return Vec::new();
        };
        let own = self.topic_policy(topic).map(|it| it.set);
        let mut effects = effects(&namespace.set, &own.unwrap_or_default());
        effects.retain(|(policy, _)| self.is_suspended(namespace, policy));
        effects.into_iter().map(|(_, text)| text).collect()
    }
}
