//! Cursors: which entries of a topic one subscription has acknowledged.
//!
//! A cursor is a mark-delete position (everything up to it is acknowledged), the acknowledged entries beyond it as
//! a set, and for entries that are acknowledged in part the set of batch indexes still open. All methods take the
//! topic's [`Ledgers`], because only they know which entry follows which. Calls must be made in the order of the log's
//! records; then replaying the records gives the same state.

mod partials;
mod redeliveries;
mod stored;

use std::borrow::Cow;

use self::partials::Partials;
pub use self::redeliveries::Redeliveries;
use super::positions::{Counted, following};
use super::{Ledgers, Position, PositionSet};
use vela_base::invariant::invariant;

/// With debug assertions, a cursor with up to this many ack sets is verified after each change.
const CHECKED_MAX: usize = 64;

/// Batch indexes of an entry: bit 1 is still unacknowledged, as `CommandAck.message_id.ack_set` counts them. Zero words
/// at the end are left out.
pub type AckSet = Box<[i64]>;

/// What an acknowledgment changed.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq)]
pub struct Outcome {
    /// Something became acknowledged for good: the entry, or for a cumulative acknowledgment at least one position.
    pub newly_acked: bool,
    /// Batch indexes that this call cleared in an entry acknowledged in part; the rest of the batch when it became
    /// whole by [`AckState::ack_partial`].
    pub cleared: u32,
}

/// A cumulative acknowledgment of a position before the mark-delete position.
#[derive(Copy, Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "Mark deleting an already mark-deleted position. Current mark-delete: {mark_delete} -- attempted mark delete: {to}"
)]
pub struct AlreadyMarkDeleted {
    /// The cursor's mark-delete position.
    pub mark_delete: Position,
    /// The requested position.
    pub to: Position,
}

/// What one cursor has acknowledged, and how often the other entries were redelivered.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct AckState {
    mark_delete: Position,
    /// The acknowledged entries beyond the mark-delete position. All of them exist.
    acked: PositionSet,
    /// Open batch indexes of entries beyond the mark-delete position that are not in `acked`.
    partial: Partials,
    /// Only of entries that exist and are not acknowledged as a whole.
    redeliveries: Redeliveries,
}

impl AckState {
    /// A cursor that has acknowledged everything up to `mark_delete` and nothing else.
    pub const fn new(mark_delete: Position) -> Self {
        Self {
            mark_delete,
            acked: PositionSet::new(),
            partial: Partials::new(),
            redeliveries: Redeliveries::NONE,
        }
    }

    /// Everything up to here is acknowledged.
    pub const fn mark_delete(&self) -> Position {
        self.mark_delete
    }

    /// Approximate bytes on the heap, in constant time.
    #[inline]
    pub fn bytes(&self) -> usize {
        let counts = self.redeliveries.pages().map_or(0, Partials::bytes);
        self.acked.bytes() + self.partial.bytes() + counts
    }

    /// The redelivery counts. As in Pulsar, that of a batch begins anew when another part of it is acknowledged.
    pub const fn redeliveries(&self) -> &Redeliveries {
        &self.redeliveries
    }

    /// Sets the redelivery count of an entry. False, and nothing changes, if the count is 0, or the entry is acknowledged
    /// or does not exist.
    pub fn set_redeliveries(&mut self, ledgers: &Ledgers, at: Position, count: u32) -> bool {
        let is_valid = count > 0 && !self.is_acked(at) && ledgers.contains(at);
        if is_valid {
            self.redeliveries.set(at, count);
        }
        is_valid
    }

    /// Drops all redelivery counts, for a format that has none.
    pub fn forget_redeliveries(&mut self) {
        self.redeliveries = Redeliveries::NONE;
    }

    /// Acknowledges one entry. The mark-delete position moves over all adjacent acknowledged entries, across ledger
    /// ends and trimmed gaps. A position that is no entry changes nothing.
    pub fn ack(&mut self, ledgers: &Ledgers, at: Position) -> Outcome {
        if at <= self.mark_delete || !ledgers.contains(at) {
            return Outcome::default();
        }
        // The common case, an acknowledgment in order without ranges, touches no map.
        let newly_acked = if ledgers.next(self.mark_delete) == Some(at) {
            self.mark_delete = at;
            self.settle(ledgers);
            true
        } else {
            self.insert(at, at)
        };
        Outcome {
            newly_acked,
            cleared: 0,
        }
    }

    /// Acknowledges the entries from `first` to `last` of one ledger, as [`Self::ack`] of each would. False, and nothing
    /// changes, unless all of them exist and none is acknowledged as a whole.
    pub fn ack_run(&mut self, ledgers: &Ledgers, first: Position, last: Position) -> bool {
        if first <= self.mark_delete
            || first.ledger != last.ledger
            || last < first
            || !ledgers.contains(first)
            || !ledgers.contains(last)
        {
            return false;
        }
        if ledgers.next(self.mark_delete) != Some(first) {
            return self.insert(first, last);
        }
        let is_new = self.acked.first().is_none_or(|acked| acked > last);
        if is_new {
            self.mark_delete = last;
            self.settle(ledgers);
        }
        is_new
    }

    /// Acknowledges batch indexes of one entry: what is open afterwards is what was open *and* is set in `ack_set`,
    /// whose missing words count as zero. With nothing left open the entry is acknowledged.
    ///
    /// `batch_size` is the number of messages in the entry; bits beyond it are ignored. Pass it for any set that a
    /// client sent: it also bounds the memory the set takes. Without it a first set counts as cleared only what lies
    /// below its highest open bit.
    pub fn ack_partial(
        &mut self,
        ledgers: &Ledgers,
        at: Position,
        ack_set: &[i64],
        batch_size: Option<u32>,
    ) -> Outcome {
        if at <= self.mark_delete || !ledgers.contains(at) || self.acked.contains(at) {
            return Outcome::default();
        }
        let (open, cleared) = match self.partial.get(at) {
            Some(stored) => {
                let open = clip(ack_set, Some(stored), batch_size);
                // Every bit that is open now was open before.
                let cleared = count(stored) - count(&open);
                (open, cleared)
            }
            None => {
                let open = clip(ack_set, None, batch_size);
                let all = batch_size.map_or_else(|| bit_len(&open), u64::from);
                // The ack set was clipped to `all` bits.
                let cleared = all - count(&open);
                (open, cleared)
            }
        };
        let newly_acked = if open.is_empty() {
            self.ack(ledgers, at).newly_acked
        } else {
            if cleared > 0 {
                self.redeliveries.remove(at, at);
            }
            // A set that clears nothing is not worth keeping.
            if cleared > 0 || batch_size.is_none() {
                self.partial.insert(at, &open);
                self.check();
            }
            false
        };
        Outcome {
            newly_acked,
            cleared: u32::try_from(cleared).unwrap_or(u32::MAX),
        }
    }

    /// Acknowledges everything up to `to`; of entry `to` itself only what `ack_set` leaves out, if it is not empty.
    ///
    /// The mark-delete position never moves past the last existing entry, so future entries are never acknowledged in
    /// advance.
    ///
    /// # Errors
    /// [`AlreadyMarkDeleted`] if `to` is before the mark-delete position. Repeating the mark-delete position changes
    /// nothing and is no error.
    pub fn ack_cumulative(
        &mut self,
        ledgers: &Ledgers,
        to: Position,
        ack_set: &[i64],
    ) -> Result<Outcome, AlreadyMarkDeleted> {
        if to < self.mark_delete {
            return Err(AlreadyMarkDeleted {
                mark_delete: self.mark_delete,
                to,
            });
        }
        if to == self.mark_delete {
            return Ok(Outcome::default());
        }
        let mut outcome = Outcome::default();
        let whole = ack_set.iter().all(|word| *word == 0);
        let mark = if whole { to } else { to.before() };
        let mark = mark.min(ledgers.end());
        if mark > self.mark_delete {
            self.mark_delete = mark;
            self.settle(ledgers);
            outcome.newly_acked = true;
        }
        if !whole {
            let partial = self.ack_partial(ledgers, to, ack_set, None);
            outcome.newly_acked |= partial.newly_acked;
            outcome.cleared = partial.cleared;
        }
        Ok(outcome)
    }

    /// Sets the cursor: everything up to `mark_delete` is acknowledged, nothing else is, and of `next_entry` only the
    /// set bits are open. A set without open bits counts as none.
    pub fn reset(&mut self, mark_delete: Position, next_entry: Option<(Position, &[i64])>) {
        *self = Self::new(mark_delete);
        if let Some((at, ack_set)) = next_entry
            && at > mark_delete
        {
            let open = clip(ack_set, None, None);
            if !open.is_empty() {
                self.partial.insert(at, &open);
            }
        }
    }

    /// To be called after ledgers were trimmed: drops the state of the deleted entries.
    pub fn trimmed(&mut self, ledgers: &Ledgers) {
        self.settle(ledgers);
    }

    /// Whether the whole entry is acknowledged.
    pub fn is_acked(&self, at: Position) -> bool {
        at <= self.mark_delete || self.acked.contains(at)
    }

    /// The open batch indexes of an entry acknowledged in part.
    pub fn ack_set(&self, at: Position) -> Option<&[i64]> {
        self.partial.get(at)
    }

    /// The first entry after `after` that is not acknowledged as a whole.
    pub fn next_unacked(&self, ledgers: &Ledgers, after: Position) -> Option<Position> {
        let mut at = ledgers.next(after.max(self.mark_delete))?;
        while self.acked.contains(at) {
            at = ledgers.next(self.acked.range_from(at)?.1)?;
        }
        Some(at)
    }

    /// The last position of `first`'s ledger up to which nothing from `first` on is acknowledged, not even in part. It
    /// is before `first` if a part of that is. `first` must not be acknowledged as a whole.
    pub fn untouched_through(&self, first: Position) -> Position {
        let range = self.acked.next_present(first);
        let part = self.partial.next(first).map(|(at, _)| at);
        let touched = range.into_iter().chain(part).min();
        let touched = touched.filter(|at| at.ledger == first.ledger);
        touched.map_or(Position::new(first.ledger, i64::MAX), Position::before)
    }

    /// The last entry beyond the mark-delete position that is acknowledged, as a whole or in part, or has a redelivery
    /// count. No hole lies after it.
    pub fn last_touched(&self) -> Option<Position> {
        let counted = self.redeliveries.pages().and_then(Partials::last);
        self.acked.last().max(self.partial.last()).max(counted)
    }

    /// Entries up to and including `last_confirmed` that are not acknowledged as a whole.
    pub fn backlog(&self, ledgers: &Ledgers, last_confirmed: Position) -> u64 {
        let all = ledgers.entries_between(self.mark_delete, last_confirmed);
        let beyond = following(last_confirmed)..=Position::LATEST;
        let acked = self.acked.len() - self.acked.count(beyond);
        invariant!(
            acked <= all,
            "of {all} entries behind {} up to {last_confirmed} {acked} are acknowledged",
            self.mark_delete
        );
        all.saturating_sub(acked)
    }

    /// The acknowledged entries beyond the mark-delete position.
    pub fn acked(&self) -> &PositionSet {
        &self.acked
    }

    /// The acknowledged ranges beyond the mark-delete position, in order: first and last entry of each, in one ledger.
    pub fn ranges(&self) -> impl ExactSizeIterator<Item = (Position, Position)> {
        self.acked.ranges()
    }

    /// The entries acknowledged in part, in order, with their open batch indexes.
    pub fn partials(&self) -> impl ExactSizeIterator<Item = (Position, &[i64])> {
        Counted(self.partial.iter(), self.partial.len())
    }

    /// Adds existing entries of one ledger beyond the mark-delete position. False if one of them is acknowledged.
    fn insert(&mut self, first: Position, last: Position) -> bool {
        let is_new = self.acked.insert_new(first, last.entry);
        if is_new {
            self.partial.remove(first, last);
            self.redeliveries.remove(first, last);
            self.check();
        }
        is_new
    }

    /// Verifies that no entry is acknowledged in two ways, if debug assertions are on.
    fn check(&self) {
        if !cfg!(debug_assertions) || self.partial.len() > CHECKED_MAX {
            return;
        }
        invariant!(
            self.acked.first().is_none_or(|at| at > self.mark_delete)
                && !self.partial.iter().any(|(at, _)| self.is_acked(at)),
            "an entry is acknowledged twice: {self:?}"
        );
    }

    /// Moves the mark-delete position over adjacent ranges, and drops the state of entries that it has passed or that
    /// are deleted.
    #[inline]
    fn settle(&mut self, ledgers: &Ledgers) {
        if !self.acked.is_empty() || !self.partial.is_empty() || !self.redeliveries.is_empty() {
            self.pass_acked(ledgers);
        }
    }

    fn pass_acked(&mut self, ledgers: &Ledgers) {
        let after = |at| ledgers.next(at).unwrap_or(Position::LATEST);
        // The first entry that is not known to be acknowledged.
        let mut next = after(self.mark_delete);
        while let Some(first) = self.acked.first().filter(|first| *first <= next) {
            if first < next {
                self.acked.remove_before(next);
            } else if let Some(last) = self.acked.pop_range() {
                self.mark_delete = last;
                next = after(last);
            }
        }
        self.partial.remove(Position::EARLIEST, next.before());
        self.redeliveries.remove(Position::EARLIEST, next.before());
        self.check();
    }
}

/// Drops the bits that `stored` lacks, those from `batch_size` on, and zero words at the end. Usually there are none.
#[inline]
fn clip<'a>(set: &'a [i64], stored: Option<&[i64]>, batch_size: Option<u32>) -> Cow<'a, [i64]> {
    let size = batch_size.map_or(u64::MAX, u64::from);
    let open = set.iter().enumerate().map(|(index, word)| {
        let left = size.saturating_sub(64 * index as u64);
        let batch = if left >= 64 { -1 } else { !(-1_i64 << left) };
        word & batch & stored.map_or(-1, |stored| stored.get(index).copied().unwrap_or(0))
    });
    let len = open
        .clone()
        .rposition(|word| word != 0)
        .map_or(0, |last| last + 1);
    match set.get(..len) {
        Some(same) if same.iter().zip(open.clone()).all(|(a, b)| *a == b) => Cow::Borrowed(same),
        _ => open.take(len).collect(),
    }
}

/// Open bits.
fn count(words: &[i64]) -> u64 {
    words.iter().map(|word| u64::from(word.count_ones())).sum()
}

/// Bits up to and including the highest open one.
fn bit_len(words: &[i64]) -> u64 {
    words.last().map_or(0, |word| {
        words.len() as u64 * 64 - u64::from(word.leading_zeros())
    })
}

#[cfg(test)]
mod tests;
