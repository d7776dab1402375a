//! The types in which policies are enforced, each with its JSON shape.

use serde_json::{Value, json};
use vela_config::{OffloadPolicy, QuotaPolicy, Settings, Strategy, SubTypes, Value as _};

use super::shape::Shape::{self, Bits, Flag, Guarded, Open, Record, Text, Whole, Word};

/// The most partitions of an automatically created topic. A larger policy is capped.
const MAX_PARTITIONS: u32 = 100_000;

/// The type of an enforced policy.
pub(super) trait PolicyValue: Copy + Default + PartialEq {
    /// Converts a value in the normal form. `None` if it sets nothing.
    fn from_json(value: &Value) -> Option<Self>;

    /// The value in force if this one overrides an inherited one.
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

/// The one member of the only switch that Pulsar wraps in an object.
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

/// Messages and bytes per second or per another period. As a limit, 0 means none in that dimension.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default)]
pub struct Rate {
    /// Messages.
    pub messages: u64,
    /// Bytes.
    pub bytes: u64,
}

impl Rate {
    pub(super) const SHAPE: Shape = Record(&[
        ("publishThrottlingRateInMsg", Bits(32), Some(-1)),
        ("publishThrottlingRateInByte", Bits(64), Some(-1)),
    ]);

    /// The rate in two members of an object. Absent and negative numbers are no limit.
    pub fn of_members(object: &Value, names: [&str; 2]) -> Rate {
        let [messages, bytes] = names.map(|name| object[name].as_u64().unwrap_or(0));
        Rate { messages, bytes }
    }

    /// The saturating difference.
    #[inline]
    pub fn less(self, other: Rate) -> Rate {
        Rate {
            messages: self.messages.saturating_sub(other.messages),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }
}

impl PolicyValue for Rate {
    fn from_json(value: &Value) -> Option<Self> {
        let names = ["publishThrottlingRateInMsg", "publishThrottlingRateInByte"];
        Some(Rate::of_members(value, names))
    }
}

fn period(rate: &Value) -> u32 {
    u32::from_json(&rate["ratePeriodInSecond"]).map_or(1, |it| it.max(1))
}

/// So many messages and bytes in each period.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub struct DispatchRate {
    /// For each period; 0 = no limit in that dimension.
    pub limit: Rate,
    /// The period.
    pub period_seconds: u32,
    /// The topic's publish rate is added to the limit.
    pub relative: bool,
}

impl DispatchRate {
    const MESSAGES: &str = "dispatchThrottlingRateInMsg";
    const BYTES: &str = "dispatchThrottlingRateInByte";
    pub(super) const SHAPE: Shape = Record(&[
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
            limit: Rate::of_members(value, [Self::MESSAGES, Self::BYTES]),
            period_seconds: period(value),
            relative: value["relativeToPublishRate"] == true,
        })
    }
}

/// How often one consumer may subscribe in a period.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub struct SubscribeRate {
    /// 0 = no limit.
    pub attempts: u64,
    /// The period.
    pub period_seconds: u32,
}

impl SubscribeRate {
    pub(super) const ATTEMPTS: &str = "subscribeThrottlingRatePerConsumer";
    pub(super) const SHAPE: Shape = Record(&[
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

/// How much a topic keeps of its acknowledged messages; `None` = no limit. Exceeding either limit
/// deletes a ledger, so nothing is retained if one is 0.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub struct Retention {
    /// How long a ledger stays after it was closed, milliseconds.
    pub time_ms: Option<u64>,
    /// Bytes that the topic keeps, its backlog included.
    pub bytes: Option<u64>,
}

impl Retention {
    pub(super) const SHAPE: Shape = Record(&[
        ("retentionTimeInMinutes", Whole, Some(0)),
        ("retentionSizeInMB", Whole, Some(0)),
    ]);

    /// From Pulsar's numbers, where a negative one is no limit.
    pub fn new(minutes: i64, mebibytes: i64) -> Self {
        let limit = |count: i64, unit: u64| Some(u64::try_from(count).ok()?.saturating_mul(unit));
        Self {
            time_ms: limit(minutes, 60_000),
            bytes: limit(mebibytes, 1 << 20),
        }
    }

    /// Whether a ledger is retained that was closed `age_ms` ago, and has `newer` bytes after it.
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

/// A backlog quota. Its type says which of the two limits counts; `None` = no limit.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub struct BacklogQuota {
    /// The limit of the size.
    pub bytes: Option<u64>,
    /// The limit of the age.
    pub seconds: Option<u64>,
    /// What happens at the limit.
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
    /// As in Pulsar a size of 0 is a limit, and an age of 0 is none.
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
pub struct InactivePolicy {
    /// Whether inactive topics are deleted at all.
    pub delete: bool,
    /// Subscriptions without a backlog do not keep a topic.
    pub caught_up: bool,
    /// The time of inactivity, in milliseconds.
    pub after_ms: u64,
}

impl InactivePolicy {
    const CAUGHT_UP: &str = "delete_when_subscriptions_caught_up";
    const MODE: Shape = Word(|it| it == Self::CAUGHT_UP || it == "delete_when_no_subscriptions");
    pub(super) const SHAPE: Shape = Record(&[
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

impl PolicyValue for InactivePolicy {
    fn from_json(value: &Value) -> Option<Self> {
        let seconds = value["maxInactiveDurationSeconds"].as_u64().unwrap_or(0);
        Some(Self {
            delete: value["deleteWhileInactive"] == true,
            caught_up: value["inactiveTopicDeleteMode"] == Self::CAUGHT_UP,
            after_ms: seconds.saturating_mul(1000),
        })
    }
}

/// What the first use of a missing topic creates.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub struct AutoCreation {
    /// Topics are created on first use.
    pub allowed: bool,
    /// The partitions of new topics; 0 = they are not partitioned.
    pub partitions: u32,
}

impl AutoCreation {
    pub(super) const SHAPE: Shape = Record(&[
        ("allowAutoTopicCreation", Flag, Some(0)),
        ("topicType", Text, None),
        ("defaultNumPartitions", Whole, None),
    ]);

    /// The same with at most so many partitions; 0 = no limit.
    pub fn capped(mut self, most: u32) -> Self {
        if most > 0 {
            self.partitions = self.partitions.min(most);
        }
        self
    }
}

impl PolicyValue for AutoCreation {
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

/// Delayed delivery. Each member is inherited by itself.
#[derive(Copy, Clone, Default, Eq, PartialEq, Debug)]
pub struct DelayedDelivery {
    /// Messages are kept back until their time.
    pub active: Option<bool>,
    /// The precision of delays, milliseconds; 0 = inherited.
    pub tick_ms: u64,
    /// The longest delay, milliseconds; 0 = no limit.
    pub max_ms: Option<u64>,
}

impl DelayedDelivery {
    pub(super) const SHAPE: Shape = Record(&[
        ("tickTime", Whole, Some(0)),
        ("active", Flag, Some(0)),
        ("maxDeliveryDelayInMillis", Whole, Some(0)),
    ]);
}

impl PolicyValue for DelayedDelivery {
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
/// The bucket that the other members name is not used.
pub(super) const OFFLOAD_SHAPE: Shape = Open(&[
    (BYTES_MEMBER, Whole, None),
    (SECONDS_MEMBER, Whole, None),
    (LAG_MEMBER, Whole, None),
]);

/// A broker with a bucket has checked the settings.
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
