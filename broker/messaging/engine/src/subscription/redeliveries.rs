//! Counting redeliveries. The counts are in the cursor and in the log, but no delivery waits for their commit.

use std::collections::VecDeque;

use vela_base::invariant::broken;
use vela_log::{Feature, Position, Record};

use super::{Log, Subscription};
use crate::context::Context;
use crate::keys::ConsumerKey;
use crate::lapses::Lapse;
use crate::time::Now;

/// Entries that are counted at a time. Dispatch waits for the rest, as for a [recall](super::recall).
const STEP_ENTRIES: usize = 128;
/// Counts that a cursor takes although it gets no more memory. Further entries have none until some of these are
/// acknowledged, as dead letters are.
const ASSURED_COUNTS: usize = 1024;

/// Why the count of an entry rises.
#[derive(Copy, Clone)]
pub(super) enum Failure {
    /// This consumer has rejected or lost the entry, or its excerpt.
    Of(ConsumerKey),
    /// A transaction has aborted. The entry had been redelivered this many times.
    Aborted(u32),
}

/// Entries that were given back, and whose counts have yet to rise. All were pending, which bounds them.
#[derive(Default)]
pub(crate) struct Uncounted(VecDeque<(Position, Failure)>);

impl Uncounted {
    pub(super) fn push(&mut self, position: Position, failure: Failure) {
        self.0.push_back((position, failure));
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.capacity() * size_of::<(Position, Failure)>()
    }

    fn take_step(&mut self) -> Vec<(Position, Failure)> {
        match self.0.len() > STEP_ENTRIES {
            true => self.0.drain(..STEP_ENTRIES).collect(),
            false => std::mem::take(&mut self.0).into(),
        }
    }
}

/// Raises the counts of the next [`Uncounted`] entries.
#[cold]
pub(crate) fn count(sub: &mut Subscription, cx: &mut Context, log: &mut Log<'_>, now: Now) {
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
    // The last room of a disk is for acknowledgments, and rejections have no end.
    let lacks_disk = sub.cursor.is_some() && log.commits.is_short_of_room();
    let mut counts = Vec::new();
    for (at, failure) in failures {
        let known = acks.redeliveries().get(at);
        let (before, of_part) = match failure {
            Failure::Of(holder) => (
                0,
                sub.selection
                    .as_mut()
                    .and_then(|it| it.count_failure(at, holder, may_grow)),
            ),
            Failure::Aborted(before) => (before, None),
        };
        let lacks_memory = known == 0 && !may_grow && acks.redeliveries().len() >= ASSURED_COUNTS;
        let count = known.max(before).saturating_add(1);
        if of_part == Some(true) {
            sub.memory.note(usize::MAX);
        } else if lacks_disk || lacks_memory || of_part.is_some() {
            let who = format_args!("{} of {}", sub.name, state.name);
            cx.counters.lapses.report(Lapse::RedeliveryCounts, who, now);
        } else if acks.set_redeliveries(&state.ledgers, at, count) {
            counts.push((at, count));
        }
    }
    sub.memory.note(counts.len());
    if let Some(cursor) = sub.cursor
        && !counts.is_empty()
        && log.commits.log.format().allows(Feature::RedeliveryCounts)
    {
        log.commits.append(&Record::Redelivered {
            topic: state.id,
            cursor,
            counts: counts.into(),
        });
    }
}
