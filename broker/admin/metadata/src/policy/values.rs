//! The Rust types of enforced policies, each with its JSON shape.

use serde_json::{Value, json};
use vela_config::{OffloadPolicy, QuotaPolicy, Settings, Strategy, SubTypes, Value as _};

use super::shape::PolicyJsonType::{self, Bits, Flag, Guarded, Open, Record, Text, Whole, Word};

/// Maximum number of partitions of an auto-created topic. A larger policy value is capped.
const MAX_PARTITIONS: u32 = 100_000;

/// The Rust type of an enforced policy's value.
pub(super) trait PolicyValue: Copy + Default + PartialEq {
    /// Converts a normalized JSON value. Returns `None` if the value sets nothing.
    fn from_json(value: &Value) -> Option<Self>;

    /// Returns the effective value when `self` overrides an inherited value.
    fn over(self, _inherited: Self) -> Self {
        self
    }
}

impl PolicyValue for u64 {
    fn from_json(value: &Value) -> Option<Self> {
        value.as_u64()
    }
}

impl PolicyValue for u32 {
    fn from_json(value: &Value) -> Option<Self> {
        Some(value.as_u64()?.try_into().unwrap_or(u32::MAX))
    }
}

/// The JSON member of the auto-subscription policy, the only boolean policy that Pulsar wraps in an
/// object.
pub(super) const ALLOWS_SUBSCRIPTIONS: &str = "allowAutoSubscriptionCreation";

impl PolicyValue for bool {
    fn from_json(value: &Value) -> Option<Self> {
        value.get(ALLOWS_SUBSCRIPTIONS).unwrap_or(value).as_bool()
    }
}

impl PolicyValue for Strategy {
    fn from_json(value: &Value) -> Option<Self> {
        Self::from_name(value.as_str()?)
    }
}

impl PolicyValue for SubTypes {
    fn from_json(value: &Value) -> Option<Self> {
        let names = Vec::from_iter(value.as_array()?.iter().filter_map(Value::as_str));
        Self::parse(&names.join(","), None).filter(|_| !names.is_empty())
    }
}

/// A number of messages and of bytes per second, or per another period. When used as a limit, 0
/// means unlimited in that dimension.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default)]
pub struct MessageAndByteRate {
    /// Number of messages per period.
    pub messages: u64,
    /// Number of bytes per period.
    pub bytes: u64,
}

impl MessageAndByteRate {
    pub(super) const SHAPE: PolicyJsonType = Record(&[
        ("publishThrottlingRateInMsg", Bits(32), Some(-1)),
        ("publishThrottlingRateInByte", Bits(64), Some(-1)),
    ]);

    /// Reads a rate from two members of a JSON object. An absent or negative number means
    /// unlimited.
    pub fn of_members(object: &Value, names: [&str; 2]) -> MessageAndByteRate {
        let [messages, bytes] = names.map(|name| object[name].as_u64().unwrap_or(0));
        MessageAndByteRate { messages, bytes }
    }

    /// Returns `self` minus `other`, saturating at zero.
    #[inline]
    pub fn less(self, other: MessageAndByteRate) -> MessageAndByteRate {
        MessageAndByteRate {
            messages: self.messages.saturating_sub(other.messages),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }
}

impl PolicyValue for MessageAndByteRate {
    fn from_json(value: &Value) -> Option<Self> {
        let names = ["publishThrottlingRateInMsg", "publishThrottlingRateInByte"];
        Some(MessageAndByteRate::of_members(value, names))
    }
}

fn period(rate: &Value) -> u32 {
    u32::from_json(&rate["ratePeriodInSecond"]).map_or(1, |it| it.max(1))
}

/// A dispatch rate limit: the number of messages and bytes allowed per period.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub struct DispatchRate {
    /// The limit per period. 0 means unlimited in that dimension.
    pub limit: MessageAndByteRate,
    /// The length of the period, in seconds.
    pub period_seconds: u32,
    /// Whether the topic's publish rate is added to the limit.
    pub relative: bool,
}

impl DispatchRate {
    const MESSAGES: &str = "dispatchThrottlingRateInMsg";
    const BYTES: &str = "dispatchThrottlingRateInByte";
    pub(super) const SHAPE: PolicyJsonType = Record(&[
        (Self::MESSAGES, Whole, Some(0)),
        (Self::BYTES, Whole, Some(0)),
        ("relativeToPublishRate", Flag, Some(0)),
        ("ratePeriodInSecond", Whole, Some(0)),
    ]);

    pub(super) fn setting(settings: &Settings, messages: u64, bytes: u64) -> Value {
        json!({
            Self::MESSAGES: messages,
            Self::BYTES: bytes,
            "relativeToPublishRate": settings.dispatch_throttling_rate_relative_to_publish_rate,
            "ratePeriodInSecond": 1,
        })
    }
}

impl PolicyValue for DispatchRate {
    fn from_json(value: &Value) -> Option<Self> {
        Some(Self {
            limit: MessageAndByteRate::of_members(value, [Self::MESSAGES, Self::BYTES]),
            period_seconds: period(value),
            relative: value["relativeToPublishRate"] == true,
        })
    }
}

/// A limit on how often one consumer may subscribe per period.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub struct SubscribeRate {
    /// Maximum number of subscribe attempts per period. 0 means unlimited.
    pub attempts: u64,
    /// The length of the period, in seconds.
    pub period_seconds: u32,
}

impl SubscribeRate {
    pub(super) const ATTEMPTS: &str = "subscribeThrottlingRatePerConsumer";
    pub(super) const SHAPE: PolicyJsonType = Record(&[
        (Self::ATTEMPTS, Whole, Some(-1)),
        ("ratePeriodInSecond", Whole, Some(30)),
    ]);
}

impl PolicyValue for SubscribeRate {
    fn from_json(value: &Value) -> Option<Self> {
        Some(Self {
            attempts: value[Self::ATTEMPTS].as_u64().unwrap_or(0),
            period_seconds: period(value),
        })
    }
}

/// The retention limits for a topic's acknowledged messages. `None` means unlimited. A ledger is
/// deleted once either limit is exceeded, so nothing is retained if either is 0.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub struct Retention {
    /// Time for which a ledger is retained after it was closed, in milliseconds.
    pub time_ms: Option<u64>,
    /// Number of bytes that the topic retains, including its backlog.
    pub bytes: Option<u64>,
}

impl Retention {
    pub(super) const SHAPE: PolicyJsonType = Record(&[
        ("retentionTimeInMinutes", Whole, Some(0)),
        ("retentionSizeInMB", Whole, Some(0)),
    ]);

    /// Creates a retention policy from Pulsar's values, where a negative value means unlimited.
    pub fn new(minutes: i64, mebibytes: i64) -> Self {
        let limit = |count: i64, unit: u64| Some(u64::try_from(count).ok()?.saturating_mul(unit));
        Self {
            time_ms: limit(minutes, 60_000),
            bytes: limit(mebibytes, 1 << 20),
        }
    }

    /// Returns whether to retain a ledger that was closed `age_ms` ago and is followed by `newer`
    /// bytes.
    #[inline]
    pub fn keeps(self, age_ms: u64, newer: u64) -> bool {
        self.time_ms.is_none_or(|time| age_ms < time)
            && self.bytes.is_none_or(|bytes| newer < bytes)
    }
}

impl PolicyValue for Retention {
    fn from_json(value: &Value) -> Option<Self> {
        let names = ["retentionTimeInMinutes", "retentionSizeInMB"];
        let [minutes, mebibytes] = names.map(|name| value[name].as_i64().unwrap_or(0));
        Some(Self::new(minutes, mebibytes))
    }
}

/// A backlog quota. The quota's type determines which of the two limits applies. `None` means
/// unlimited.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub struct BacklogQuota {
    /// The backlog size limit, in bytes.
    pub bytes: Option<u64>,
    /// The backlog age limit, in seconds.
    pub seconds: Option<u64>,
    /// The action to take when the limit is reached.
    pub policy: QuotaPolicy,
}

impl Default for BacklogQuota {
    fn default() -> Self {
        Self {
            bytes: None,
            seconds: None,
            policy: QuotaPolicy::Hold,
        }
    }
}

impl BacklogQuota {
    pub(super) fn setting(settings: &Settings) -> Value {
        let gibibytes = settings.backlog_quota_default_limit_gb.get();
        let bytes = match (gibibytes * f64::from(1 << 30)) as u64 {
            0 => settings.backlog_quota_default_limit_bytes.get(),
            bytes => bytes,
        };
        let limits = [bytes, settings.backlog_quota_default_limit_second.get()];
        let [size, time] = limits.map(|it| if it > 0 { it.cast_signed() } else { -1 });
        let policy = settings.backlog_quota_default_retention_policy.show();
        json!({ "limit": size, "limitSize": size, "limitTime": time, "policy": policy })
    }
}

impl PolicyValue for BacklogQuota {
    /// As in Pulsar, a size of 0 is a real limit, whereas an age of 0 means unlimited.
    fn from_json(value: &Value) -> Option<Self> {
        Some(Self {
            bytes: value["limitSize"].as_u64(),
            seconds: value["limitTime"].as_u64().filter(|it| *it > 0),
            policy: QuotaPolicy::parse(value["policy"].as_str()?, None)?,
        })
    }
}

/// The policy for deleting inactive topics.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub struct InactiveTopicPolicy {
    /// Whether inactive topics are deleted at all.
    pub delete: bool,
    /// Whether a topic also counts as inactive if it has subscriptions but none has a backlog.
    pub caught_up: bool,
    /// The inactivity period after which a topic is deleted, in milliseconds.
    pub after_ms: u64,
}

impl InactiveTopicPolicy {
    const CAUGHT_UP: &str = "delete_when_subscriptions_caught_up";
    const MODE: PolicyJsonType =
        Word(|it| it == Self::CAUGHT_UP || it == "delete_when_no_subscriptions");
    pub(super) const SHAPE: PolicyJsonType = Record(&[
        ("inactiveTopicDeleteMode", Self::MODE, None),
        ("maxInactiveDurationSeconds", Whole, Some(0)),
        ("deleteWhileInactive", Guarded(&Flag), Some(0)),
    ]);

    pub(super) fn setting(settings: &Settings) -> Value {
        let after = match settings.broker_delete_inactive_topics_max_inactive_duration_seconds {
            0 => settings.broker_delete_inactive_topics_frequency_seconds,
            after => after,
        };
        json!({
            "inactiveTopicDeleteMode": settings.broker_delete_inactive_topics_mode.name(),
            "maxInactiveDurationSeconds": after,
            "deleteWhileInactive": settings.broker_delete_inactive_topics_enabled,
        })
    }
}

impl PolicyValue for InactiveTopicPolicy {
    fn from_json(value: &Value) -> Option<Self> {
        let seconds = value["maxInactiveDurationSeconds"].as_u64().unwrap_or(0);
        Some(Self {
            delete: value["deleteWhileInactive"] == true,
            caught_up: value["inactiveTopicDeleteMode"] == Self::CAUGHT_UP,
            after_ms: seconds.saturating_mul(1000),
        })
    }
}

/// The policy for automatically creating missing topics.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub struct TopicAutoCreationPolicy {
    /// Whether topics are created on first use.
    pub allowed: bool,
    /// The number of partitions of auto-created topics. 0 means non-partitioned.
    pub partitions: u32,
}

impl TopicAutoCreationPolicy {
    pub(super) const SHAPE: PolicyJsonType = Record(&[
        ("allowAutoTopicCreation", Flag, Some(0)),
        ("topicType", Text, None),
        ("defaultNumPartitions", Whole, None),
    ]);

    /// Returns the policy with its partition count capped at `most`. 0 means no cap.
    pub fn capped(mut self, most: u32) -> Self {
        if most > 0 {
            self.partitions = self.partitions.min(most);
        }
        self
    }
}

impl PolicyValue for TopicAutoCreationPolicy {
    fn from_json(value: &Value) -> Option<Self> {
        let count = u32::from_json(&value["defaultNumPartitions"]).unwrap_or(1);
        Some(Self {
            allowed: value["allowAutoTopicCreation"].as_bool()?,
            partitions: match value["topicType"] == "partitioned" {
                true => count.clamp(1, MAX_PARTITIONS),
                false => 0,
            },
        })
    }
}

/// The delayed delivery policy. Each field is inherited independently.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub struct DelayedDeliveryOverrides {
    /// Whether messages are held back until their delivery time.
    pub active: Option<bool>,
    /// The precision of delays, in milliseconds. 0 means inherited.
    pub tick_ms: u64,
    /// The maximum delay, in milliseconds. 0 means unlimited.
    pub max_ms: Option<u64>,
}

impl DelayedDeliveryOverrides {
    pub(super) const SHAPE: PolicyJsonType = Record(&[
        ("tickTime", Whole, Some(0)),
        ("active", Flag, Some(0)),
        ("maxDeliveryDelayInMillis", Whole, Some(0)),
    ]);
}

impl PolicyValue for DelayedDeliveryOverrides {
    fn from_json(value: &Value) -> Option<Self> {
        Some(Self {
            active: value["active"].as_bool(),
            tick_ms: value["tickTime"].as_u64().unwrap_or(0),
            max_ms: value["maxDeliveryDelayInMillis"].as_u64(),
        })
    }

    fn over(self, inherited: Self) -> Self {
        Self {
            active: self.active.or(inherited.active),
            tick_ms: if self.tick_ms > 0 { self } else { inherited }.tick_ms,
            max_ms: self.max_ms.or(inherited.max_ms),
        }
    }
}

pub(super) const BYTES_MEMBER: &str = "managedLedgerOffloadThresholdInBytes";
pub(super) const SECONDS_MEMBER: &str = "managedLedgerOffloadThresholdInSeconds";
pub(super) const LAG_MEMBER: &str = "managedLedgerOffloadDeletionLagInMillis";
/// The JSON shape of the offload policy. Pulsar's other members, which configure an object store
/// bucket, are ignored.
pub(super) const OFFLOAD_SHAPE: PolicyJsonType = Open(&[
    (BYTES_MEMBER, Whole, None),
    (SECONDS_MEMBER, Whole, None),
    (LAG_MEMBER, Whole, None),
]);

/// Returns the broker-level offload policy. Errors can be ignored here, because a broker with an
/// object store has already validated the offload settings.
pub(super) fn offload_setting(settings: &Settings) -> Value {
    let policy = OffloadPolicy::of(settings).unwrap_or_default();
    json!({ BYTES_MEMBER: policy.bytes, SECONDS_MEMBER: policy.seconds, LAG_MEMBER: policy.lag_ms })
}

impl PolicyValue for OffloadPolicy {
    fn from_json(value: &Value) -> Option<Self> {
        Some(Self {
            bytes: value[BYTES_MEMBER].as_i64(),
            seconds: value[SECONDS_MEMBER].as_i64(),
            lag_ms: value[LAG_MEMBER].as_i64(),
        })
    }

    fn over(self, inherited: Self) -> Self {
        self.or(inherited)
    }
}
