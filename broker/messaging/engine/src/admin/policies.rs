//! The state of a topic's backlog quotas and of its subscriptions' dispatch rates.

use std::fmt;

use serde::{Deserialize, Serialize};
use vela_config::{QuotaPolicy, Value};

/// The quantity that a backlog quota limits.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Serialize, Deserialize)]
pub enum BacklogQuotaKind {
    /// Bytes after the mark-delete position of the slowest subscription.
    Size,
    /// Seconds since the oldest entry in the slowest subscription's backlog was published.
    Age,
}

impl BacklogQuotaKind {
    /// All quota kinds, in the order in which they are checked.
    pub const ALL: [BacklogQuotaKind; 2] = [BacklogQuotaKind::Size, BacklogQuotaKind::Age];

    /// The quota kind's name in the admin API.
    pub fn name(self) -> &'static str {
        match self {
            BacklogQuotaKind::Size => "destination_storage",
            BacklogQuotaKind::Age => "message_age",
        }
    }

    /// Returns the unit of the quota's limit, for use in messages.
    pub fn unit(self) -> &'static str {
        match self {
            BacklogQuotaKind::Size => "bytes",
            BacklogQuotaKind::Age => "seconds of age",
        }
    }
}

/// A backlog that has reached its quota.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct QuotaExceeded {
    /// The kind of quota that was exceeded.
    pub kind: BacklogQuotaKind,
    /// The action to take when the backlog reaches the quota.
    #[serde(with = "super::wire::setting")]
    pub policy: QuotaPolicy,
    /// The quota, bytes or seconds.
    pub limit: u64,
    /// The actual backlog, in bytes or seconds like `limit`.
    pub actual: u64,
    /// Time when a quota check first found the quota exceeded, in Unix milliseconds; the current
    /// time if no check has yet.
    pub since_ms: u64,
    /// The slowest subscription.
    pub subscription: String,
}

impl fmt::Display for QuotaExceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (limit, actual, subscription) = (self.limit, self.actual, &self.subscription);
        let (unit, policy) = (self.kind.unit(), self.policy.show());
        write!(
            f,
            "the backlog of subscription '{subscription}' has {actual} {unit}, the quota is {limit} ({policy})"
        )
    }
}

/// The backlog quotas of a topic.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct BacklogQuotaStats {
    /// The backlog quota's size limit, in bytes.
    pub limit_bytes: Option<u64>,
    /// The backlog quota's age limit, in seconds.
    pub limit_seconds: Option<u64>,
    /// Number of quota checks that evicted entries, for the size quota and the age quota.
    pub evictions: [u64; 2],
    /// Number of entries evicted by a backlog quota, counted once for each subscription.
    pub evicted_entries: u64,
    /// With an age quota: the slowest subscription, and the publish time of its oldest entry as of
    /// the last check.
    pub oldest: Option<(String, u64)>,
    /// The quota that is exceeded. If both are exceeded, a quota that rejects producers takes
    /// precedence.
    pub exceeded: Option<QuotaExceeded>,
}

impl BacklogQuotaStats {
    /// Adds another topic's counts of backlog quota evictions.
    pub fn add(&mut self, other: &BacklogQuotaStats) {
        self.evictions[0] += other.evictions[0];
        self.evictions[1] += other.evictions[1];
        self.evicted_entries += other.evicted_entries;
    }
}

/// The scope of a dispatch rate.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Serialize, Deserialize)]
pub enum DispatchRateScope {
    /// The rate of one subscription.
    Subscription,
    /// The rate of all subscriptions of a topic.
    Topic,
    /// The rate of all namespaces of a resource group.
    ResourceGroup,
    /// The rate of the whole broker.
    Broker,
}

impl DispatchRateScope {
    /// Returns the name of this dispatch rate scope, as shown in diagnosis results.
    pub fn name(self) -> &'static str {
        match self {
            DispatchRateScope::Subscription => "subscription",
            DispatchRateScope::Topic => "topic",
            DispatchRateScope::ResourceGroup => "resource group",
            DispatchRateScope::Broker => "broker",
        }
    }
}

/// The dispatch rate limit that throttles a subscription which has both entries and permits.
#[derive(Copy, Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct ExceededDispatchRate {
    /// The scope of the rate.
    pub level: DispatchRateScope,
    /// The limit is in bytes, not in messages.
    pub bytes: bool,
    /// The number of messages or bytes allowed per period.
    pub limit: u64,
    /// The length of the rate limit's period, in seconds.
    pub period_seconds: u32,
    /// Time since which only rate limits have restricted delivery, in milliseconds since the Unix
    /// epoch.
    pub since_ms: u64,
}

impl fmt::Display for ExceededDispatchRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (level, limit, period) = (self.level.name(), self.limit, self.period_seconds);
        let unit = if self.bytes { "bytes" } else { "messages" };
        write!(
            f,
            "the dispatch rate of the {level} is {limit} {unit} in {period} s"
        )
    }
}

/// Statistics of a subscription's dispatch rate throttling.
#[derive(Copy, Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct DispatchThrottleStats {
    /// How often the subscription was throttled, by messages and by bytes: by its own rate, its topic's, and the
    /// broker's. Pulsar has no counter for resource groups, so they count as the broker.
    pub events: [[u64; 2]; 3],
    /// The rate limit that currently throttles the subscription.
    pub held: Option<ExceededDispatchRate>,
}

impl DispatchThrottleStats {
    /// Counts the start of a throttling event. As in Pulsar, the event counts once for each unit
    /// (messages, bytes) that the rate limits.
    pub(crate) fn count(&mut self, level: DispatchRateScope, in_messages: bool, in_bytes: bool) {
        let [messages, bytes] = match level {
            DispatchRateScope::Subscription => &mut self.events[0],
            DispatchRateScope::Topic => &mut self.events[1],
            DispatchRateScope::ResourceGroup | DispatchRateScope::Broker => &mut self.events[2],
        };
        *messages += u64::from(in_messages);
        *bytes += u64::from(in_bytes);
    }

    /// Adds the throttling statistics of the same subscription on another partition.
    pub fn add(&mut self, other: &DispatchThrottleStats) {
        let sums = self.events.as_flattened_mut().iter_mut();
        for (sum, more) in sums.zip(other.events.as_flattened()) {
            *sum += more;
        }
        self.held = self.held.or(other.held);
    }
}

/// Counters of a resource group: messages and bytes published, then messages and bytes delivered.
pub type ResourceGroupUsage = [u64; 4];

/// The recent usage of a resource group's rate limits by the other brokers of the cluster.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct RemoteResourceGroupUsage {
    /// The resource group's name.
    pub group: String,
    /// The usage summed over the other brokers.
    pub used: ResourceGroupUsage,
    /// For each counter of `used`, the number of brokers that contributed to the sum.
    pub brokers: [u64; 4],
    /// The time span that the usage covers, in milliseconds.
    pub span_ms: u64,
}
