//! Tracks why one connection is paused. Each cause that pauses it adds a *hold*. Each reason has a
//! count of holds, and each hold is undone only by its own release. So the late release of an old
//! hold can never clear a newer one.

/// A reason for which the broker pauses reading from a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum Reason {
    /// Inbound frames retain too much memory. Several pauses can apply at once: for the memory
    /// limit, for exceeding the connection's fair share of it, and while a partially received frame
    /// waits for memory. The connection's thread sets and clears them when it reads the memory
    /// limiter's state. Settings: `maxMessagePublishBufferSizeInMB`,
    /// `inProgressRequestFrameMemoryLimitEnabled`, `--memory-fairness`.
    Memory,
    /// The connection has reached its limit of publishes without a receipt. This pause applies at
    /// most once, and ends when receipts bring the number down to half. Setting:
    /// `maxPendingPublishRequestsPerConnection`.
    PendingRequests,
    /// The publishes without a receipt on one broker thread exceed that thread's share of the
    /// publish buffer. This pause applies once to every connection of the thread, and ends at half
    /// of the share. Setting: `maxMessagePublishBufferSizeInMB`.
    PendingBytes,
    /// A topic's publish rate limit is exceeded. Several topics may pause one connection. A publish
    /// starts the pause, and that topic's [`RateLimiter`](crate::RateLimiter) ends it. Settings:
    /// the publish rate policies of the topic and its namespace,
    /// `maxPublishRatePerTopicInMessages`, `maxPublishRatePerTopicInBytes`.
    TopicRate,
    /// The broker's publish rate limit is exceeded. As with `TopicRate`, several pauses can apply
    /// at once, and the rate limiter ends each separately. Settings:
    /// `brokerPublisherThrottlingMaxMessageRate`, `brokerPublisherThrottlingMaxByteRate`.
    BrokerRate,
    /// A resource group's publish rate limit is exceeded. Several resource groups may pause one
    /// connection. A publish starts the pause, and the group's rate limiter ends it. Settings: the
    /// group's `publishRateInMsgs` and `publishRateInBytes`.
    ResourceGroupRate,
    /// The client is not reading its output. This pause applies at most once. It starts when the
    /// outbound bytes exceed the high watermark, and ends at the low watermark. Settings:
    /// `pulsarChannelPauseReceivingRequestsIfUnwritable`, `pulsarChannelWriteBufferHighWaterMark`.
    OutboundFull,
    /// The client has recently resumed reading, and its requests are rate-limited during a
    /// cooldown. Several pauses can apply at once. A pause starts when `OutboundFull` clears or the
    /// cooldown rate is exceeded, and a timer ends it. Setting:
    /// `pulsarChannelPauseReceivingCooldownMs`.
    OutboundCooldown,
    /// A publish to a topic that another broker thread serves has not yet been counted against that
    /// topic's rate limits. Several pauses can apply at once. The publish starts the pause, which
    /// ends after one round trip to the other thread. There is no setting.
    PublishCharge,
}

impl Reason {
    /// All reasons for pausing a connection, in the order of their declaration.
    pub const ALL: [Self; 9] = [
        Self::Memory,
        Self::PendingRequests,
        Self::PendingBytes,
        Self::TopicRate,
        Self::BrokerRate,
        Self::ResourceGroupRate,
        Self::OutboundFull,
        Self::OutboundCooldown,
        Self::PublishCharge,
    ];

    /// Returns the pause reason's name in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::PendingRequests => "pending-requests",
            Self::PendingBytes => "pending-bytes",
            Self::TopicRate => "topic-rate",
            Self::BrokerRate => "broker-rate",
            Self::ResourceGroupRate => "resource-group-rate",
            Self::OutboundFull => "outbound-full",
            Self::OutboundCooldown => "outbound-cooldown",
            Self::PublishCharge => "publish-charge",
        }
    }

    const fn bit(self) -> u16 {
        1 << self as u16
    }
}

const MEMORY: u16 = Reason::Memory.bit();
const CHARGE: u16 = Reason::PublishCharge.bit();
const RATES: u16 =
    Reason::TopicRate.bit() | Reason::BrokerRate.bit() | Reason::ResourceGroupRate.bit() | CHARGE;

/// One broker thread's monotonic counters of how often its connections were paused and resumed, in
/// total and per reason. The difference between the two is the number of connections currently
/// paused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HoldCounts {
    holds: [u64; Reason::ALL.len()],
    releases: [u64; Reason::ALL.len()],
    /// Number of times that an unpaused connection was paused. Waiting only for another broker
    /// thread to count a publish against its topic's rate limits ([`Reason::PublishCharge`]) is not
    /// included.
    pub paused: u64,
    /// Number of times that a paused connection was resumed or closed.
    pub resumed: u64,
}

impl HoldCounts {
    /// Returns how often a connection started being paused for `reason`.
    #[must_use]
    pub fn holds(&self, reason: Reason) -> u64 {
        self.holds.get(reason as usize).copied().unwrap_or(0)
    }

    /// Returns how often a connection stopped being paused for `reason`, including by being closed.
    #[must_use]
    pub fn releases(&self, reason: Reason) -> u64 {
        self.releases.get(reason as usize).copied().unwrap_or(0)
    }

    /// Returns the number of connections currently paused for `reason`.
    #[must_use]
    pub fn held(&self, reason: Reason) -> u64 {
        self.holds(reason) - self.releases(reason)
    }

    /// Returns the number of connections currently paused for any reason.
    #[must_use]
    pub fn paused_now(&self) -> u64 {
        self.paused - self.resumed
    }

    fn note(&mut self, before: u16, after: u16) {
        let paused = |held: u16| held & !CHARGE != 0;
        match (paused(before), paused(after)) {
            (false, true) => self.paused += 1,
            (true, false) => self.resumed += 1,
            _ => {}
        }
    }
}

/// The operations that are newly allowed on a connection after one cause of its pause (a hold) has
/// ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct Released {
    /// Whether the socket may be read again.
    pub reads_free: bool,
    /// Whether queued decoded frames may be processed again. Memory pressure may still block socket
    /// reads.
    pub delivery_free: bool,
    /// Whether no other pause of the connection remains for the same reason as the one that has
    /// just ended.
    pub reason_free: bool,
}

/// The reasons for which one connection is paused, each with a count of its causes (holds). Only
/// the thread that serves the connection accesses this state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Throttle {
    /// A bitmask of the reasons for which the connection is currently paused, that is, whose count
    /// is not zero.
    held: u16,
    counts: [u32; Reason::ALL.len()],
}

impl Throttle {
    /// Creates the state of a connection that is not paused.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a hold (one counted cause to pause the connection) for `reason`. Returns `true`, and
    /// updates `counts`, if it is the first hold for that reason.
    pub fn hold(&mut self, reason: Reason, counts: &mut HoldCounts) -> bool {
        let (before, first) = (self.held, !self.is_held(reason));
        if let Some(count) = self.counts.get_mut(reason as usize) {
            *count = count.saturating_add(1);
        }
        self.held |= reason.bit();
        if first {
            if let Some(holds) = counts.holds.get_mut(reason as usize) {
                *holds += 1;
            }
            counts.note(before, self.held);
        }
        first
    }

    /// Removes one hold (counted cause to pause the connection) for `reason`, and updates `counts`
    /// if it was the last. A release without a hold changes nothing, and is a caller bug that debug
    /// builds report.
    pub fn release(&mut self, reason: Reason, counts: &mut HoldCounts) -> Released {
        debug_assert!(
            self.is_held(reason),
            "released {}, which is not held",
            reason.name()
        );
        let (reads, delivery, held) = (self.may_read(), self.may_deliver(), self.is_held(reason));
        let before = self.held;
        if let Some(count) = self.counts.get_mut(reason as usize) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                self.held &= !reason.bit();
            }
        }
        let reason_free = held && !self.is_held(reason);
        if reason_free {
            if let Some(releases) = counts.releases.get_mut(reason as usize) {
                *releases += 1;
            }
            counts.note(before, self.held);
        }
        Released {
            reads_free: !reads && self.may_read(),
            delivery_free: !delivery && self.may_deliver(),
            reason_free,
        }
    }

    /// Ends all pauses of a closed connection.
    pub fn end(&mut self, counts: &mut HoldCounts) {
        self.count_out(counts);
        *self = Self::default();
    }

    /// Adds the connection's current pauses to the statistics (`counts`) of the broker thread that
    /// it moves to.
    pub fn count_in(&self, counts: &mut HoldCounts) {
        for reason in self.reasons() {
            if let Some(holds) = counts.holds.get_mut(reason as usize) {
                *holds += 1;
            }
        }
        counts.note(0, self.held);
    }

    /// Records the connection's current pauses as ended in the statistics (`counts`) of the broker
    /// thread that it leaves.
    pub fn count_out(&self, counts: &mut HoldCounts) {
        for reason in self.reasons() {
            if let Some(releases) = counts.releases.get_mut(reason as usize) {
                *releases += 1;
            }
        }
        counts.note(self.held, 0);
    }

    /// Returns whether the socket may be read, which requires that the connection is not paused for
    /// any reason.
    #[must_use]
    pub fn may_read(&self) -> bool {
        self.held == 0
    }

    /// Returns whether a decoded frame may be processed, which requires that the connection is
    /// paused for no reason other than memory. Check again after every frame.
    #[must_use]
    pub fn may_deliver(&self) -> bool {
        self.held & !MEMORY == 0
    }

    /// Returns whether the connection is paused by rate limits and by nothing else.
    #[must_use]
    pub fn only_rate(&self) -> bool {
        self.held & RATES != 0 && self.held & !RATES == 0
    }

    /// Returns whether a decoded PING, PONG, FLOW, ACK or CLOSE may overtake the waiting publishes.
    /// This requires that the connection is paused for no reason other than rate limits and memory.
    #[must_use]
    pub fn may_serve_control(&self) -> bool {
        self.held & !(RATES | MEMORY) == 0
    }

    /// Returns whether the connection is paused for `reason`.
    #[must_use]
    pub fn is_held(&self, reason: Reason) -> bool {
        self.held & reason.bit() != 0
    }

    /// Returns the number of holds (counted causes to pause the connection) for `reason`.
    #[must_use]
    pub fn holds(&self, reason: Reason) -> u32 {
        self.counts.get(reason as usize).copied().unwrap_or(0)
    }

    /// Iterates over the reasons for which the connection is currently paused.
    pub fn reasons(&self) -> impl Iterator<Item = Reason> + '_ {
        Reason::ALL
            .into_iter()
            .filter(|reason| self.is_held(*reason))
    }
}

/// Turns an on/off condition, such as the memory limiter's throttling, into at most one counted
/// pause of a connection, however often the condition is applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Latch {
    on: bool,
}

impl Latch {
    /// Returns whether the tracked on/off condition currently pauses the connection.
    #[must_use]
    pub fn is_on(self) -> bool {
        self.on
    }

    /// Starts or ends the connection's pause for the tracked condition, according to `on`. Returns
    /// the operations, such as reading, that ending the pause has allowed.
    pub fn set(
        &mut self,
        throttle: &mut Throttle,
        reason: Reason,
        on: bool,
        counts: &mut HoldCounts,
    ) -> Released {
        let was = std::mem::replace(&mut self.on, on);
        match (was, on) {
            (false, true) => {
                throttle.hold(reason, counts);
                Released::default()
            }
            (true, false) => throttle.release(reason, counts),
            _ => Released::default(),
        }
    }
}

#[cfg(all(test, not(loom)))]
#[path = "throttle_tests.rs"]
mod tests;
