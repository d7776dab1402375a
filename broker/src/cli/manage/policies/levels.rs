//! The effective value of a policy, and what a change of it discards.

use serde_json::{Map, Value};
use vela_metadata::policy::{
    AGE_QUOTA, DELAYED, EXPIRATION, OFFLOAD, Policy, PolicyLevel, REPLICATION, RETENTION,
    SCHEMA_ENFORCED, SIZE_QUOTA, TTL,
};

use crate::cli::manage::units;

/// What the topic, the namespace and the broker set; `null` where the policy is left to the next level.
#[derive(Clone)]
pub(super) struct Levels {
    policy: &'static Policy,
    values: [(PolicyLevel, Value); 3],
}

impl Levels {
    /// From a member of the answer of `policyLevels`.
    pub(super) fn new(policy: &'static Policy, by_level: &Value) -> Self {
        let values = PolicyLevel::ALL.map(|it| (it, by_level.get(it.name()).cloned().into()));
        Self { policy, values }
    }

    /// The levels after one of them is set to this value.
    pub(super) fn with(mut self, level: PolicyLevel, new: &Value) -> Self {
        // These are Pulsar's ways to say that nothing is set.
        let is_unset = new == "UNDEFINED" || new.as_array().is_some_and(Vec::is_empty);
        // A namespace keeps the thresholds that are left out, because it also has them as policies of their own.
        let keeps_members = self.policy.is(&OFFLOAD) && level == PolicyLevel::Namespace;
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

    fn deciding(&self) -> Option<&(PolicyLevel, Value)> {
        let is_forced = |(level, value): &&(PolicyLevel, Value)| {
            self.policy.is(&SCHEMA_ENFORCED) && *level == PolicyLevel::Broker && *value == true
        };
        let forced = self.values.iter().find(is_forced);
        forced.or_else(|| self.values.iter().find(|it| !it.1.is_null()))
    }

    /// The level that decides the effective value.
    pub(super) fn source(&self) -> Option<PolicyLevel> {
        self.deciding().map(|it| it.0)
    }

    pub(super) fn effective(&self) -> Value {
        if !self.policy.is(&DELAYED) && !self.policy.is(&OFFLOAD) {
            return self.deciding().map(|it| it.1.clone()).into();
        }
        // These two inherit their members one by one.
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

/// The field that decides which messages a policy discards, and its value if it discards any.
fn discarding_limit(policy: &Policy, value: &Value) -> Option<(&'static str, u64)> {
    if policy.is(&TTL) || policy.is(&EXPIRATION) {
        let limit = value.as_u64().filter(|it| *it > 0)?;
        return Some((policy.name(PolicyLevel::Topic), limit));
    }
    if value.get("policy")? != "consumer_backlog_eviction" {
        return None;
    }
    // A size of 0 is a limit, and an age of 0 is none.
    let (field, least) = match policy.is(&SIZE_QUOTA) {
        true => ("limitSize", 0),
        false => ("limitTime", 1),
    };
    let limit = value.get(field)?.as_u64().filter(|it| *it >= least)?;
    Some((field, limit))
}

/// The messages that the broker keeps under the effective value `before`, and discards under `after`.
pub(super) fn loss(policy: &Policy, before: &Value, after: &Value) -> Option<String> {
    if policy.is(&REPLICATION) {
        return replication_loss(before, after);
    }
    if policy.is(&RETENTION) {
        // A negative number is no limit.
        let limits = |value: &Value| {
            ["retentionTimeInMinutes", "retentionSizeInMB"]
                .map(|it| value.get(it).and_then(Value::as_u64).unwrap_or(u64::MAX))
        };
        let is_lower = limits(after)
            .into_iter()
            .zip(limits(before))
            .any(|(new, old)| new < old);
        return is_lower.then(|| "the retained messages beyond the new limits".into());
    }
    let (field, limit) = discarding_limit(policy, after)?;
    if discarding_limit(policy, before).is_some_and(|(_, old)| old <= limit) {
        return None;
    }
    let limit = units::show(field, &limit.into()).unwrap_or_else(|| units::size(0));
    Some(if policy.is(&TTL) || policy.is(&AGE_QUOTA) {
        format!("unacknowledged messages that are older than {limit}")
    } else if policy.is(&EXPIRATION) {
        format!("subscriptions that have had no consumer for {limit}, with their backlogs")
    } else {
        format!("the oldest unacknowledged messages of each backlog that exceeds {limit}")
    })
}

/// The same for two lists of clusters.
pub(in crate::cli::manage) fn replication_loss(before: &Value, after: &Value) -> Option<String> {
    let is_kept = |name: &Value| after.as_array().is_some_and(|all| all.contains(name));
    let removed = before.as_array()?.iter().filter(|it| !is_kept(it));
    let removed = Vec::from_iter(removed.filter_map(Value::as_str)).join(", ");
    (!removed.is_empty()).then(|| format!("the messages that wait for replication to {removed}"))
}
