//! Deliveries that end with a lost connection, as when a job kills its worker.
//!
//! A consumer also holds what it has only prefetched, and what it has finished a moment ago. So its oldest entries become
//! *suspects*, and whoever gets one of those gets no further entry until it is done. A loss is counted only for a message that was
//! held alone.

use std::collections::BTreeMap;

use vela_log::{Position, TopicState};

use super::Subscription;
use super::chunks::Chunk;
use super::dispatcher::Candidate;
use super::memory::POSITION_BYTES;
use super::redeliveries::Failure;
use crate::admin::diagnosis::{Cause, JobCause, Severity, Wait};
use crate::keys::ConsumerKey;

/// Entries that one loss makes suspects.
const SUSPECTS_EACH: usize = 32;
/// Suspects of a subscription. Then it begins again with those of the last loss.
const SUSPECTS_MAX: usize = 4096;
/// Losses with the same oldest entry from which a diagnosis names it.
const NAMED_FROM: u32 = 3;

/// A trial ends after one to two of these periods, milliseconds. Its consumer may acknowledge only when it has several messages.
const TRIAL_MS: u64 = 15_000;

#[derive(Copy, Clone)]
struct Trial {
    entry: Position,
    /// The periods that have ended since.
    age: u8,
}

impl Trial {
    fn is_over(self) -> bool {
        self.age >= 2
    }
}

/// The last delivery of a suspect.
#[derive(Copy, Clone, Default)]
struct Suspect {
    serial: u64,
    chunk: Option<Chunk>,
}

#[derive(Default)]
pub(crate) struct Losses {
    /// The oldest entry of the last lost consumer, and of how many in a row.
    oldest: Option<(Position, u32)>,
    /// The last entry that was sent although it exceeds `maxMessageSize`. The Java client drops its connection then.
    oversized: Option<Position>,
    suspects: BTreeMap<Position, Suspect>,
    /// Deliveries of suspects so far.
    deliveries: u64,
    /// The last suspect that each consumer has got.
    trials: BTreeMap<ConsumerKey, Trial>,
    has_timer: bool,
}

impl Losses {
    /// The time for a new timer, if a trial needs one.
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
            .for_each(|it| it.age = it.age.saturating_add(1));
    }

    /// A consumer has rejected an entry, and so has survived it. If it had only a part, the rest stays suspect.
    pub(super) fn acquit(&mut self, entry: Position, consumer: ConsumerKey, is_part: bool) {
        if !is_part {
            self.suspects.remove(&entry);
        }
        self.trials
            .retain(|key, it| it.entry != entry || (is_part && *key != consumer));
    }

    /// The entries of the suspect message that a consumer has got first. It may have only prefetched the others.
    fn first_message(&self, held: &[Position]) -> Vec<Position> {
        let suspects = held
            .iter()
            .filter_map(|at| Some((*at, self.suspects.get(at)?)));
        let Some((_, first)) = suspects.clone().min_by_key(|it| it.1.serial) else {
            return Vec::new();
        };
        let belongs = |it: &Suspect| {
            it.serial == first.serial
                || it
                    .chunk
                    .zip(first.chunk)
                    .is_some_and(|(a, b)| a.has_message_of(b))
        };
        suspects.filter(|it| belongs(it.1)).map(|it| it.0).collect()
    }

    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + (2 * self.suspects.len() + self.trials.len()) * POSITION_BYTES
    }
}

/// The connection of a consumer is lost. With `counts`, the caller then raises the counts of the uncounted entries.
pub(crate) fn note(
    sub: &mut Subscription,
    state: &TopicState,
    consumer: ConsumerKey,
    counts: bool,
) {
    let held = sub.pending_acks.oldest_of(consumer, SUSPECTS_EACH + 1);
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
    // A suspect that was held for so long was not merely prefetched.
    let trial = losses
        .trials
        .remove(&consumer)
        .filter(|it| it.is_over() || Some(&it.entry) == held.last());
    let tried = trial.and_then(|it| held.get(..=held.binary_search(&it.entry).ok()?));
    let is_tried = tried.is_some_and(|it| it.iter().all(|at| losses.suspects.contains_key(at)));
    let counted = match held.len() {
        1 => vec![first],
        _ if is_tried => losses.first_message(&held),
        _ => Vec::new(),
    };
    counted
        .iter()
        .for_each(|at| sub.uncounted.push(*at, Failure::Of(consumer)));
    losses
        .trials
        .retain(|key, _| sub.consumers.find(*key).is_some());
    let is_full = losses.suspects.len() >= SUSPECTS_MAX;
    losses.suspects.retain(|at, _| *at > passed && !is_full);
    losses.suspects.extend(
        held.into_iter()
            .take(SUSPECTS_EACH)
            .map(|at| (at, Suspect::default())),
    );
}

/// A consumer gets an entry. True if it must get no more for now.
#[inline(always)]
pub(super) fn tries_suspect(
    sub: &mut Subscription,
    consumer: ConsumerKey,
    entry: &Candidate,
) -> bool {
    let Some(losses) = &mut sub.losses else {
        return false;
    };
    let Some(suspect) = losses.suspects.get_mut(&entry.position) else {
        return false;
    };
    losses.deliveries += 1;
    (suspect.serial, suspect.chunk) = (losses.deliveries, entry.chunk);
    let is_trial = entry.chunk.is_none_or(|it| it.is_last());
    losses.trials.extend(is_trial.then_some((
        consumer,
        Trial {
            entry: entry.position,
            age: 0,
        },
    )));
    // The next measurement sets its timer.
    sub.memory.note(if is_trial { usize::MAX } else { 0 });
    is_trial
}

#[inline]
pub(super) fn holds_suspect(sub: &Subscription, consumer: ConsumerKey) -> bool {
    let held = sub.losses.as_ref().and_then(|it| {
        sub.pending_acks.held_by(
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

/// The finding of an entry that is too large, or whose losses are not counted.
pub(super) fn wait(sub: &Subscription, state: &TopicState) -> Option<Wait> {
    if let Some(at) = sub
        .losses
        .as_ref()?
        .oversized
        .filter(|at| !sub.acks(state).is_acked(*at))
    {
        return Some(Wait::new(
            Cause::Job(JobCause::Oversized(at)),
            Severity::Slowed,
            0,
        ));
    }
    let (position, times) = sub.losses.as_ref()?.oldest?;
    let is_named = times >= NAMED_FROM && !sub.acks(state).is_acked(position);
    is_named.then(|| {
        Wait::new(
            Cause::Job(JobCause::LostDeliveries(position, times)),
            Severity::Slowed,
            0,
        )
    })
}
