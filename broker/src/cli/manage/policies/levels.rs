//! Computes a policy's effective value, and the messages that changing the policy would discard.

use serde_json::{Map, Value};
use vela_metadata::policy::{
    AGE_QUOTA, DELAYED, EXPIRATION, OFFLOAD, PolicyDefinition, PolicyHierarchyLevel, REPLICATION,
    RETENTION, SCHEMA_ENFORCED, SIZE_QUOTA, TTL,
};

use crate::cli::manage::change::MessageLoss;
use crate::cli::manage::count::MessageCount;
use crate::cli::manage::units;

/// A policy's values at the topic, namespace and broker levels. `null` means inherited from the
/// next level.
#[derive(Clone)]
pub(super) struct PolicyValuesByLevel {
    policy: &'static PolicyDefinition,
    values: [(PolicyHierarchyLevel, Value); 3],
}

impl PolicyValuesByLevel {
    /// Reads the values from one policy's entry in the `policyLevels` response.
    pub(super) fn new(policy: &'static PolicyDefinition, by_level: &Value) -> Self {
        let values =
            PolicyHierarchyLevel::ALL.map(|it| (it, by_level.get(it.name()).cloned().into()));
        Self { policy, values }
    }

    /// Returns the values after `level` is set to `new`.
    pub(super) fn with(mut self, level: PolicyHierarchyLevel, new: &Value) -> Self {
        // `"UNDEFINED"` and `[]` are Pulsar's ways to say that nothing is set.
        let is_unset = new == "UNDEFINED" || new.as_array().is_some_and(Vec::is_empty);
        // A namespace keeps omitted offload thresholds, because it also stores them as separate
        // policies.
        let keeps_members = self.policy.is(&OFFLOAD) && level == PolicyHierarchyLevel::Namespace;
        for (_, value) in self.values.iter_mut().filter(|it| it.0 == level) {
            match (value, new) {
                (Value::Object(old), Value::Object(new)) if keeps_members => {
                    old.extend(new.clone());
                }
                (value, _) if is_unset => *value = Value::Null,
                (value, _) => value.clone_from(new),
            }
        }
        self
    }

    fn deciding(&self) -> Option<&(PolicyHierarchyLevel, Value)> {
        let is_forced = |(level, value): &&(PolicyHierarchyLevel, Value)| {
            self.policy.is(&SCHEMA_ENFORCED)
                && *level == PolicyHierarchyLevel::Broker
                && *value == true
        };
        let forced = self.values.iter().find(is_forced);
        forced.or_else(|| self.values.iter().find(|it| !it.1.is_null()))
    }

    /// Returns the level (topic, namespace or broker) that determines the policy's effective value.
    pub(super) fn source(&self) -> Option<PolicyHierarchyLevel> {
        self.deciding().map(|it| it.0)
    }

    pub(super) fn effective(&self) -> Value {
        if !self.policy.is(&DELAYED) && !self.policy.is(&OFFLOAD) {
            return self.deciding().map(|it| it.1.clone()).into();
        }
        // Delayed delivery and offload policies inherit each member separately.
        let mut members = Map::new();
        let levels = self.values.iter().rev();
        for (name, value) in levels.filter_map(|it| it.1.as_object()).flatten() {
            let is_inherited = value.is_null() || (name == "tickTime" && *value == 0);
            if !is_inherited {
                members.insert(name.clone(), value.clone());
            }
        }
        members.into()
    }
}

/// Returns the field that determines which messages a policy discards, with its limit. Returns
/// `None` if the policy discards nothing.
fn discarding_limit(policy: &PolicyDefinition, value: &Value) -> Option<(&'static str, u64)> {
    if policy.is(&TTL) || policy.is(&EXPIRATION) {
        let limit = value.as_u64().filter(|it| *it > 0)?;
        return Some((policy.name(PolicyHierarchyLevel::Topic), limit));
    }
    if value.get("policy")? != "consumer_backlog_eviction" {
        return None;
    }
    // A size of 0 is a real limit, whereas an age of 0 means unlimited.
    let (field, least) = match policy.is(&SIZE_QUOTA) {
        true => ("limitSize", 0),
        false => ("limitTime", 1),
    };
    let limit = value.get(field)?.as_u64().filter(|it| *it >= least)?;
    Some((field, limit))
}

/// Describes the messages that the broker keeps under the effective value `before` but would
/// discard under `after`, if any. `older_than` counts the unacknowledged messages beyond an age in
/// seconds, if it can.
pub(super) fn loss(
    policy: &PolicyDefinition,
    (before, after): (&Value, &Value),
    older_than: impl FnOnce(u64) -> Option<MessageCount>,
) -> Option<MessageLoss> {
    if policy.is(&REPLICATION) {
        return replication_loss(before, after);
    }
    if policy.is(&RETENTION) {
        // A negative number means unlimited.
        let limits = |value: &Value| {
            ["retentionTimeInMinutes", "retentionSizeInMB"]
                .map(|it| value.get(it).and_then(Value::as_u64).unwrap_or(u64::MAX))
        };
        let is_lower = limits(after)
            .into_iter()
            .zip(limits(before))
            .any(|(new, old)| new < old);
        return is_lower.then(|| MessageLoss::uncounted("retained messages beyond the new limits"));
    }
    let (field, limit) = discarding_limit(policy, after)?;
    if discarding_limit(policy, before).is_some_and(|(_, old)| old <= limit) {
        return None;
    }
    let is_age = policy.is(&TTL) || policy.is(&AGE_QUOTA);
    let count = is_age.then(|| older_than(limit)).flatten();
    let limit = units::show(field, &limit.into()).unwrap_or_else(|| units::size(0));
    if let Some(now) = count {
        let text = format!(
            "unacknowledged messages once they are older than {limit}: now {now} in all backlogs together"
        );
        return Some(MessageLoss { text, count });
    }
    Some(MessageLoss::uncounted(&if is_age {
        format!("unacknowledged messages that are older than {limit}")
    } else if policy.is(&EXPIRATION) {
        format!("subscriptions that have had no consumer for {limit}, with their backlogs")
    } else {
        format!("unacknowledged messages, the oldest of each backlog that exceeds {limit}")
    }))
}

/// Describes the replication backlog that is discarded when the cluster list changes from `before`
/// to `after`, if any.
pub(in crate::cli::manage) fn replication_loss(
    before: &Value,
    after: &Value,
) -> Option<MessageLoss> {
    let is_kept = |name: &Value| after.as_array().is_some_and(|all| all.contains(name));
    let removed = before.as_array()?.iter().filter(|it| !is_kept(it));
    let removed = Vec::from_iter(removed.filter_map(Value::as_str)).join(", ");
    (!removed.is_empty()).then(|| {
        MessageLoss::uncounted(&format!("messages that wait for replication to {removed}"))
    })
}
