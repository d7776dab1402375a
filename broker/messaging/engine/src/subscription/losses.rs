//! Counts deliveries that end with a lost connection, for example because a message crashes its
//! consumer.
//!
//! A consumer's pending entries also include messages that it has only prefetched or has just
//! finished. So its oldest entries become *suspects*, and a consumer that receives a suspect gets
//! no further entry until it has handled that one (a *trial*). A loss is counted only for a message
//! that was the consumer's only pending message. A trial times out, because a consumer may wait for
//! several messages. If the connection is lost after that, the next trial of that suspect is longer.

use std::collections::BTreeMap;

use vela_log::{Position, TopicState};

use super::Subscription;
use super::memory::POSITION_BYTES;
use super::redeliveries::RedeliveryCause;
use crate::admin::diagnosis::{WaitDiagnosis, WaitReason, WaitSeverity, WorkQueueProblemKind};
use crate::base::keys::ConsumerKey;

/// Number of a lost consumer's oldest pending entries that become suspected of having crashed it.
const SUSPECTS_EACH: usize = 32;
/// Maximum number of entries per subscription that are suspected of crashing consumers. At the
/// limit, only those of the latest lost connection are kept.
const SUSPECTS_MAX: usize = 4096;
/// Number of lost connections with the same oldest pending entry after which the diagnosis reports
/// that entry.
const NAMED_FROM: u32 = 3;

/// The period of the timer that ends trials, in milliseconds. A first trial lasts for one to two
/// periods.
const TRIAL_MS: u64 = 15_000;
/// Maximum number of periods by which a trial is extended: one hour. The lost deliveries of a
/// message that takes longer to crash its consumer count only if no other message is available.
const EXTENSION_MAX: u8 = 240;

#[derive(Copy, Clone)]
struct PoisonEntryProbeState {
    entry: Position,
    /// The number of [`TRIAL_MS`] timer periods until the trial times out.
    periods_left: u8,
}

impl PoisonEntryProbeState {
    fn is_over(self) -> bool {
        self.periods_left == 0
    }
}

/// The latest delivery of an entry that is suspected of crashing consumers.
#[derive(Copy, Clone, Default)]
struct PoisonEntryDeliveryRecord {
    serial: u64,
    sent_ms: u64,
    /// The number of [`TRIAL_MS`] periods by which the entry's trials are extended.
    extension: u8,
}

#[derive(Default)]
pub(crate) struct PoisonEntryDetector {
    /// The oldest pending entry of the last lost consumer, and how many consecutive lost consumers
    /// had that same oldest entry.
    oldest: Option<(Position, u32)>,
    /// The last entry that was sent although it exceeds `maxMessageSize`. The Java client drops its connection then.
    oversized: Option<Position>,
    suspects: BTreeMap<Position, PoisonEntryDeliveryRecord>,
    /// The total number of deliveries of entries that are suspected of crashing consumers.
    deliveries: u64,
    /// The last entry suspected of crashing consumers that each consumer has received.
    trials: BTreeMap<ConsumerKey, PoisonEntryProbeState>,
    has_timer: bool,
}

impl PoisonEntryDetector {
    /// Returns the deadline for a new timer, if a consumer is blocked on an entry that is suspected
    /// of crashing consumers and no timer is set.
    #[cold]
    pub(crate) fn start_timer(&mut self, now_ms: u64) -> Option<u64> {
        let starts = !self.has_timer && self.trials.values().any(|it| !it.is_over());
        self.has_timer |= starts;
        starts.then_some(now_ms + TRIAL_MS)
    }

    pub(crate) fn end_timer(&mut self) {
        self.has_timer = false;
        self.trials
            .values_mut()
            .for_each(|it| it.periods_left = it.periods_left.saturating_sub(1));
    }

    /// Stops suspecting an entry of crashing consumers, because a consumer that negatively
    /// acknowledges it has survived it. If the consumer had only part of the batch, the rest stays
    /// suspected.
    pub(super) fn acquit(&mut self, entry: Position, consumer: ConsumerKey, is_part: bool) {
        if !is_part {
            self.suspects.remove(&entry);
        }
        self.trials
            .retain(|key, it| it.entry != entry || (is_part && *key != consumer));
    }

    /// Makes the next trial of the first delivered suspect among `held` twice as long as its consumer
    /// has held it. The consumer may have only prefetched the later ones.
    fn extend_trial(&mut self, held: &[Position], now_ms: u64) {
        let suspects = held
            .iter()
            .filter_map(|at| Some((self.suspects.get(at)?.serial, at)));
        let first = suspects.min().filter(|it| it.0 > 0);
        if let Some(suspect) = first.and_then(|it| self.suspects.get_mut(it.1)) {
            let periods = 2 * now_ms.saturating_sub(suspect.sent_ms) / TRIAL_MS;
            let periods = periods.min(EXTENSION_MAX.into()) as u8;
            suspect.extension = suspect.extension.max(periods);
        }
    }

    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + (3 * self.suspects.len() + self.trials.len()) * POSITION_BYTES
    }
}

/// Records that a consumer's connection was lost. If `counts` is set, the caller must then raise
/// the redelivery counts of the entries that this puts into `sub.uncounted`.
pub(crate) fn note(
    sub: &mut Subscription,
    state: &TopicState,
    consumer: ConsumerKey,
    counts: bool,
    now_ms: u64,
) {
    let held = sub.entries.held().oldest_of(consumer, SUSPECTS_EACH + 1);
    let (Some(&first), passed) = (held.first(), sub.mark_delete(state)) else {
        return;
    };
    let losses = sub.losses.get_or_insert_default();
    let before = losses
        .oldest
        .filter(|it| it.0 == first)
        .map_or(0, |it| it.1);
    losses.oldest = (!counts).then_some((first, before.saturating_add(1)));
    if !counts {
        return;
    }
    losses.trials.remove(&consumer);
    if held.len() == 1 {
        sub.uncounted.push(first, RedeliveryCause::Of(consumer));
    }
    losses.extend_trial(&held, now_ms);
    losses
        .trials
        .retain(|key, _| sub.consumers.find(*key).is_some());
    let is_full = losses.suspects.len() >= SUSPECTS_MAX;
    losses.suspects.retain(|at, _| *at > passed && !is_full);
    for at in held.into_iter().take(SUSPECTS_EACH) {
        let suspect = losses.suspects.entry(at).or_default();
        *suspect = PoisonEntryDeliveryRecord {
            extension: suspect.extension,
            ..PoisonEntryDeliveryRecord::default()
        };
    }
}

/// Records a delivery. Returns `true` if the entry is suspected of crashing consumers, so that this
/// consumer must be blocked for now.
#[inline(always)]
pub(super) fn tries_suspect(
    sub: &mut Subscription,
    consumer: ConsumerKey,
    entry: Position,
    now_ms: u64,
) -> bool {
    let Some(losses) = &mut sub.losses else {
        return false;
    };
    let Some(suspect) = losses.suspects.get_mut(&entry) else {
        return false;
    };
    losses.deliveries += 1;
    (suspect.serial, suspect.sent_ms) = (losses.deliveries, now_ms);
    let periods_left = 2 + suspect.extension;
    let trial = PoisonEntryProbeState {
        entry,
        periods_left,
    };
    losses.trials.insert(consumer, trial);
    // Force a memory measurement, because it also starts the timer that unblocks this consumer.
    sub.memory.note(usize::MAX);
    true
}

#[inline]
pub(super) fn holds_suspect(sub: &Subscription, consumer: ConsumerKey) -> bool {
    let held = sub.losses.as_ref().and_then(|it| {
        sub.entries.held().held_by(
            it.trials.get(&consumer).filter(|it| !it.is_over())?.entry,
            consumer,
        )
    });
    held.is_some()
}

#[cold]
pub(super) fn note_oversized(sub: &mut Subscription, at: Position) {
    sub.losses.get_or_insert_default().oversized = Some(at);
}

/// Returns a diagnosis for an entry that exceeds `maxMessageSize`, or for an entry that is
/// repeatedly pending when a connection is lost, without that raising its redelivery count.
pub(super) fn wait(sub: &Subscription, state: &TopicState) -> Option<WaitDiagnosis> {
    if let Some(at) = sub
        .losses
        .as_ref()?
        .oversized
        .filter(|at| !sub.acks(state).is_acked(*at))
    {
        return Some(WaitDiagnosis::new(
            WaitReason::Job(WorkQueueProblemKind::Oversized(at)),
            WaitSeverity::Slowed,
            0,
        ));
    }
    let (position, times) = sub.losses.as_ref()?.oldest?;
    let is_named = times >= NAMED_FROM && !sub.acks(state).is_acked(position);
    is_named.then(|| {
        WaitDiagnosis::new(
            WaitReason::Job(WorkQueueProblemKind::LostDeliveries(position, times)),
            WaitSeverity::Slowed,
            0,
        )
    })
}
