//! Counting redeliveries. The counts are in the cursor and in the log, but no delivery waits for their commit.

use std::collections::VecDeque;

use vela_base::invariant::broken;
use vela_log::{LogRecord, Position};

use super::{Subscription, TopicLogView};
use crate::base::keys::ConsumerKey;
use crate::base::lapses::DroppedGuaranteeReason;
use crate::base::time::Now;
use crate::context::EngineContext;

/// Number of redelivery counts updated per step. Dispatch waits for the remaining steps, as it does
/// while a consumer's pending entries are [requeued](super::recall).
const STEP_ENTRIES: usize = 128;
/// Number of redelivery counts that a cursor may store even when memory is full. Further entries
/// are not counted until some counted entries are acknowledged, for example as dead letters.
const ASSURED_COUNTS: usize = 1024;

/// The reason why an entry's redelivery count increases.
#[derive(Copy, Clone)]
pub(super) enum RedeliveryCause {
    /// This consumer negatively acknowledged the entry or its part of the batch, or lost its
    /// connection while holding it.
    Of(ConsumerKey),
    /// A transaction has aborted. The entry had been redelivered this many times.
    Aborted(u32),
}

/// Requeued entries whose redelivery counts have not been incremented yet. Bounded, because all of
/// them were pending acks.
#[derive(Default)]
pub(crate) struct PendingRedeliveryCounts(VecDeque<(Position, RedeliveryCause)>);

impl PendingRedeliveryCounts {
    pub(super) fn push(&mut self, position: Position, failure: RedeliveryCause) {
        self.0.push_back((position, failure));
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.capacity() * size_of::<(Position, RedeliveryCause)>()
    }

    fn take_step(&mut self) -> Vec<(Position, RedeliveryCause)> {
        match self.0.len() > STEP_ENTRIES {
            true => self.0.drain(..STEP_ENTRIES).collect(),
            false => std::mem::take(&mut self.0).into(),
        }
    }
}

/// Increments the redelivery counts of the next batch of [`PendingRedeliveryCounts`] entries.
#[cold]
pub(crate) fn count(
    sub: &mut Subscription,
    cx: &mut EngineContext,
    log: &mut TopicLogView<'_>,
    now: Now,
) {
    let (failures, state) = (sub.uncounted.take_step(), &mut *log.state);
    let acks = match sub.cursor {
        Some(cursor) => state.cursors.get_mut(&cursor).map(|it| &mut it.acks),
        None => Some(&mut sub.own),
    };
    let Some(acks) = acks else {
        broken!("{} has no cursor", sub.name);
        return;
    };
    let may_grow = sub.memory.may_cursor_grow(&cx.account);
    // The last free disk space is reserved for acknowledgments, and negative acks could keep
    // writing records without limit.
    let lacks_disk = sub.cursor.is_some() && log.commits.is_disk_space_low();
    let mut counts = Vec::new();
    for (at, failure) in failures {
        let known = acks.redeliveries().get(at);
        let (before, of_part) = match failure {
            RedeliveryCause::Of(holder) => (
                0,
                sub.entries.excerpts().and_then(|all| {
                    (sub.selection.as_mut()?).count_failure(at, all.get(at, holder)?, may_grow)
                }),
            ),
            RedeliveryCause::Aborted(before) => (before, None),
        };
        let lacks_memory = known == 0 && !may_grow && acks.redeliveries().len() >= ASSURED_COUNTS;
        let count = known.max(before).saturating_add(1);
        if of_part == Some(true) {
            sub.memory.note(usize::MAX);
        } else if lacks_disk || lacks_memory || of_part.is_some() {
            let who = format_args!("{} of {}", sub.name, state.name);
            cx.counters
                .lapses
                .report(DroppedGuaranteeReason::RedeliveryCounts, who, now);
        } else if acks.set_redeliveries(&state.ledgers, at, count) {
            counts.push((at, count));
        }
    }
    sub.memory.note(counts.len());
    if let Some(cursor) = sub.cursor
        && !counts.is_empty()
    {
        log.commits.append(&LogRecord::Redelivered {
            topic: state.id,
            cursor,
            counts: counts.into(),
        });
    }
}
