//! Validation rules for new policy values, applied after type checking. The error messages are
//! Pulsar's.

use serde_json::Value;

use super::PolicyError::{self, Invalid, Precondition};
use super::{PolicyDefinition, PolicyHierarchyLevel, QUOTAS, RETENTION};

type PolicyValidationResult = Result<(), PolicyError>;
pub(super) type PolicyValidationRule =
    fn(&PolicyValidationContext<'_>, &Value) -> PolicyValidationResult;

/// The context of a policy validation, for use in error messages.
pub(super) struct PolicyValidationContext<'a> {
    pub(super) level: PolicyHierarchyLevel,
    /// The name of the namespace or topic.
    pub(super) owner: &'a str,
    /// The name of the policy.
    pub(super) name: &'a str,
}

fn number(value: &Value, name: &str) -> i64 {
    value[name].as_i64().unwrap_or(0)
}

pub(super) fn at_least_0(value: &Value, refusal: &str) -> PolicyValidationResult {
    match value.is_u64() {
        true => Ok(()),
        false => Err(Precondition(refusal.to_owned())),
    }
}

pub(super) fn not_negative(
    subject: &PolicyValidationContext<'_>,
    value: &Value,
) -> PolicyValidationResult {
    at_least_0(value, &format!("{} must be 0 or more", subject.name))
}

pub(super) fn ttl(subject: &PolicyValidationContext<'_>, value: &Value) -> PolicyValidationResult {
    let refusal = match subject.level {
        PolicyHierarchyLevel::Topic => "Invalid value for message TTL",
        _ => "Invalid value for message TTL, message TTL must >= 0",
    };
    at_least_0(value, refusal)
}

pub(super) fn retention(_: &PolicyValidationContext<'_>, value: &Value) -> PolicyValidationResult {
    let time = number(value, "retentionTimeInMinutes");
    let detail = match (time, number(value, "retentionSizeInMB")) {
        (..-1, _) => "time limit must be >= -1",
        (_, ..-1) => "size limit must be >= -1",
        (time, size) if (time == 0) != (size == 0) => {
            "Setting a single time or size limit to 0 is invalid when one of the limits has a \
             non-zero value. Use the value of -1 instead of 0 to ignore a specific limit. To \
             disable retention both limits must be set to 0."
        }
        _ => return Ok(()),
    };
    Err(Invalid(format!("Invalid retention policy: {detail}")))
}

pub(super) fn quota(
    subject: &PolicyValidationContext<'_>,
    value: &Value,
) -> PolicyValidationResult {
    let (level, owner) = (subject.level.name(), subject.owner);
    match value["policy"].as_str().unwrap_or_default() {
        "producer_request_hold" | "producer_exception" | "consumer_backlog_eviction" => Ok(()),
        _ => Err(Invalid(format!(
            "Set {level}[{owner}] backlog quota failed because the data validation failed. the \
             attribute policy cannot be null"
        ))),
    }
}

pub(super) fn persistence(
    _: &PolicyValidationContext<'_>,
    value: &Value,
) -> PolicyValidationResult {
    let names = ["Ensemble", "WriteQuorum", "AckQuorum"];
    let size = |name: &str| number(value, &format!("bookkeeper{name}"));
    if let Some(name) = names.iter().find(|it| !(1..=5).contains(&size(it))) {
        return Err(Invalid(format!("Bookkeeper-{name} must be <= 5 and > 0.")));
    }
    match names.map(size) {
        [ensemble, write, ack] if ensemble < write || write < ack => Err(Invalid(format!(
            "Bookkeeper Ensemble ({ensemble}) >= WriteQuorum ({write}) >= AckQuorum ({ack})"
        ))),
        _ => Ok(()),
    }
}

pub(super) fn auto_creation(
    _: &PolicyValidationContext<'_>,
    value: &Value,
) -> PolicyValidationResult {
    let count = value["defaultNumPartitions"].as_i64();
    let detail = match (value["topicType"].as_str(), count) {
        (None, _) if value["allowAutoTopicCreation"] == true => {
            "[topicType] cannot be null when [allowAutoTopicCreation] is true."
        }
        (Some("partitioned"), None) => {
            "[defaultNumPartitions] cannot be null when the type is partitioned."
        }
        (Some("partitioned"), Some(..1)) => {
            "[defaultNumPartitions] cannot be less than 1 for partition type."
        }
        (Some("non-partitioned"), Some(2..)) => {
            "[defaultNumPartitions] must be null, 0 or 1 when the type is non-partitioned."
        }
        (None | Some("partitioned" | "non-partitioned"), _) => return Ok(()),
        (Some(other), _) => &format!("Unknown topic type [{other}]"),
    };
    Err(Precondition(format!(
        "Invalid configuration for autoTopicCreationOverride. the detail is {detail}"
    )))
}

/// Rejects every entry filter policy. Vela does not select entry filters by policy, so every filter
/// name is unknown. An empty list is rejected too.
pub(super) fn entry_filters(
    _: &PolicyValidationContext<'_>,
    value: &Value,
) -> PolicyValidationResult {
    let names = value["entryFilterNames"].as_str().unwrap_or_default();
    let first = names.split(',').map(str::trim).find(|it| !it.is_empty());
    Err(Invalid(match first {
        Some(name) => format!(
            "Entry filter '{name}' not found: remove the policy; the setting entryFilterNames=jms turns selectors on for all topics"
        ),
        None => "entryFilterNames names no entry filter: remove the policy instead".to_owned(),
    }))
}

/// Rejects a backlog quota or retention policy that would let the backlog exceed the retention.
/// `other` returns the value of another policy.
pub(super) fn within_retention<'a>(
    policy: &PolicyDefinition,
    level: PolicyHierarchyLevel,
    value: &Value,
    other: impl Fn(&PolicyDefinition) -> Option<std::borrow::Cow<'a, Value>>,
) -> PolicyValidationResult {
    let exceeds = |quota: &Value, retention: &Value| {
        let size = number(retention, "retentionSizeInMB");
        let time = number(retention, "retentionTimeInMinutes");
        size > 0 && number(quota, "limitSize") >= size.saturating_mul(1 << 20)
            || time > 0 && number(quota, "limitTime") >= time.saturating_mul(60)
    };
    let (level, mut quotas) = (level.name(), QUOTAS.into_iter().filter_map(&other));
    if policy.is(&RETENTION) && quotas.any(|quota| exceeds(&quota, value)) {
        let text = format!("Retention Quota must exceed configured backlog quota for {level}.");
        return Err(Precondition(text));
    }
    let is_quota = QUOTAS.iter().any(|quota| quota.is(policy));
    if is_quota && other(&RETENTION).is_some_and(|retention| exceeds(value, &retention)) {
        return Err(Precondition(format!(
            "Backlog Quota exceeds configured retention quota for {level}. Please increase \
             retention quota and retry"
        )));
    }
    Ok(())
}
