//! Cursors: the record of which entries of a topic a subscription has acknowledged.
//!
//! A cursor consists of a mark-delete position (everything up to it is acknowledged), the set of
//! individually acknowledged entries after it, and the unacknowledged batch indexes of partly
//! acknowledged entries. All methods take the topic's [`TopicLedgerList`], which define the order of
//! entries. Calls must be made in the order of the log's records, so that replaying the records
//! produces the same state.

mod partials;
mod redeliveries;
mod stored;

use std::borrow::Cow;

use self::partials::PartialAckMap;
pub use self::redeliveries::RedeliveryCountMap;
use super::positions::{KnownLengthIter, following};
use super::{Position, PositionSet, TopicLedgerList};
use vela_base::invariant::invariant;

/// With debug assertions, a cursor with at most this many ack sets is verified after each change.
const CHECKED_MAX: usize = 64;

/// A bitset of an entry's batch indexes in which a set bit means unacknowledged, as in
/// `CommandAck.message_id.ack_set`. Trailing zero words are omitted.
pub type AckSet = Box<[i64]>;

/// The effect of an acknowledgment on a cursor.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq)]
pub struct CursorAckOutcome {
    /// Whether the entry became fully acknowledged or, for a cumulative acknowledgment, at least
    /// one entry did.
    pub newly_acked: bool,
    /// Number of batch indexes that this call newly acknowledged. If [`CursorAckState::ack_partial`]
    /// completed the entry, this is the remainder of the batch.
    pub cleared: u32,
}

/// The error for a cumulative acknowledgment of a position before the mark-delete position.
#[derive(Copy, Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "Mark deleting an already mark-deleted position. Current mark-delete: {mark_delete} -- attempted mark delete: {to}"
)]
pub struct AlreadyMarkDeletedError {
    /// The cursor's mark-delete position.
    pub mark_delete: Position,
    /// The requested position.
    pub to: Position,
}

/// The acknowledgment state of a cursor, and the redelivery counts of its unacknowledged entries.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CursorAckState {
    mark_delete: Position,
    /// The individually acknowledged entries after the mark-delete position. Contains only entries
    /// that exist.
    acked: PositionSet,
    /// The unacknowledged batch indexes of partly acknowledged entries, which are after the
    /// mark-delete position and not in `acked`.
    partial: PartialAckMap,
    /// Redelivery counts, kept only for entries that exist and are not fully acknowledged.
    redeliveries: RedeliveryCountMap,
}

impl CursorAckState {
    /// Creates a cursor that has acknowledged exactly the entries up to `mark_delete`.
    pub const fn new(mark_delete: Position) -> Self {
        Self {
            mark_delete,
            acked: PositionSet::new(),
            partial: PartialAckMap::new(),
            redeliveries: RedeliveryCountMap::NONE,
        }
    }

    /// Returns the mark-delete position, up to which all entries are acknowledged.
    pub const fn mark_delete(&self) -> Position {
        self.mark_delete
    }

    /// Returns the approximate heap usage in bytes, in constant time.
    #[inline]
    pub fn bytes(&self) -> usize {
        let counts = self.redeliveries.pages().map_or(0, PartialAckMap::bytes);
        self.acked.bytes() + self.partial.bytes() + counts
    }

    /// Returns the redelivery counts. As in Pulsar, a batch's count is reset when more of its
    /// messages are acknowledged.
    pub const fn redeliveries(&self) -> &RedeliveryCountMap {
        &self.redeliveries
    }

    /// Sets the redelivery count of an entry. Returns false and changes nothing if the count is 0,
    /// or if the entry is acknowledged or does not exist.
    pub fn set_redeliveries(
        &mut self,
        ledgers: &TopicLedgerList,
        at: Position,
        count: u32,
    ) -> bool {
        let is_valid = count > 0 && !self.is_acked(at) && ledgers.contains(at);
        if is_valid {
            self.redeliveries.set(at, count);
        }
        is_valid
    }

    /// Acknowledges one entry. The mark-delete position advances over all adjacent acknowledged
    /// entries, across ledger boundaries and trimmed gaps. A position without an entry is ignored.
    pub fn ack(&mut self, ledgers: &TopicLedgerList, at: Position) -> CursorAckOutcome {
        if at <= self.mark_delete || !ledgers.contains(at) {
            return CursorAckOutcome::default();
        }
        // Fast path: an in-order acknowledgment on a cursor without individually acknowledged
        // ranges touches no map.
        let newly_acked = if ledgers.next(self.mark_delete) == Some(at) {
            self.mark_delete = at;
            self.advance_mark_delete(ledgers);
            true
        } else {
            self.insert(at, at)
        };
        CursorAckOutcome {
            newly_acked,
            cleared: 0,
        }
    }

    /// Acknowledges the entries from `first` to `last` of one ledger, like calling [`Self::ack`]
    /// for each. Returns false and changes nothing unless all of them exist and none is fully
    /// acknowledged.
    pub fn ack_range(
        &mut self,
        ledgers: &TopicLedgerList,
        first: Position,
        last: Position,
    ) -> bool {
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
            self.advance_mark_delete(ledgers);
        }
        is_new
    }

    /// Acknowledges batch indexes of one entry. An index stays unacknowledged only if it was
    /// unacknowledged before *and* its bit is set in `ack_set`, whose missing words count as zero.
    /// If no index remains, the whole entry is acknowledged.
    ///
    /// `batch_size` is the number of messages in the entry; bits beyond it are ignored. Pass it for
    /// any set received from a client, because it also bounds the set's memory. Without it, the
    /// first set for an entry counts as cleared only the bits below its highest set bit.
    pub fn ack_partial(
        &mut self,
        ledgers: &TopicLedgerList,
        at: Position,
        ack_set: &[i64],
        batch_size: Option<u32>,
    ) -> CursorAckOutcome {
        if at <= self.mark_delete || !ledgers.contains(at) || self.acked.contains(at) {
            return CursorAckOutcome::default();
        }
        let (open, cleared) = match self.partial.get(at) {
            Some(stored) => {
                let open = mask_ack_set(ack_set, Some(stored), batch_size);
                // The subtraction cannot underflow, because every bit set in `open` is also set in
                // `stored`.
                let cleared = count(stored) - count(&open);
                (open, cleared)
            }
            None => {
                let open = mask_ack_set(ack_set, None, batch_size);
                let all = batch_size.map_or_else(|| bit_len(&open), u64::from);
                // The subtraction cannot underflow, because the ack set was clipped to `all` bits.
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
            // Do not store an ack set that acknowledges no batch index.
            if cleared > 0 || batch_size.is_none() {
                self.partial.insert(at, &open);
                self.check();
            }
            false
        };
        CursorAckOutcome {
            newly_acked,
            cleared: u32::try_from(cleared).unwrap_or(u32::MAX),
        }
    }

    /// Cumulatively acknowledges all entries up to `to`. If `ack_set` is not empty, entry `to` is
    /// acknowledged only for the batch indexes whose bits are clear.
    ///
    /// The mark-delete position never moves past the last existing entry, so future entries are
    /// never acknowledged in advance.
    ///
    /// # Errors
    /// Returns [`AlreadyMarkDeletedError`] if `to` is before the mark-delete position. Acknowledging the
    /// mark-delete position again is a no-op.
    pub fn ack_cumulative(
        &mut self,
        ledgers: &TopicLedgerList,
        to: Position,
        ack_set: &[i64],
    ) -> Result<CursorAckOutcome, AlreadyMarkDeletedError> {
        if to < self.mark_delete {
            return Err(AlreadyMarkDeletedError {
                mark_delete: self.mark_delete,
                to,
            });
        }
        if to == self.mark_delete {
            return Ok(CursorAckOutcome::default());
        }
        let mut outcome = CursorAckOutcome::default();
        let whole = ack_set.iter().all(|word| *word == 0);
        let mark = if whole { to } else { to.before() };
        let mark = mark.min(ledgers.end());
        if mark > self.mark_delete {
            self.mark_delete = mark;
            self.advance_mark_delete(ledgers);
            outcome.newly_acked = true;
        }
        if !whole {
            let partial = self.ack_partial(ledgers, to, ack_set, None);
            outcome.newly_acked |= partial.newly_acked;
            outcome.cleared = partial.cleared;
        }
        Ok(outcome)
    }

    /// Resets the cursor so that exactly the entries up to `mark_delete` are acknowledged.
    /// `next_entry` optionally gives a partly acknowledged entry with its unacknowledged batch
    /// indexes; an empty set is ignored.
    pub fn reset(&mut self, mark_delete: Position, next_entry: Option<(Position, &[i64])>) {
        *self = Self::new(mark_delete);
        if let Some((at, ack_set)) = next_entry
            && at > mark_delete
        {
            let open = mask_ack_set(ack_set, None, None);
            if !open.is_empty() {
                self.partial.insert(at, &open);
            }
        }
    }

    /// Drops the state of deleted entries. Call this after ledgers were trimmed.
    pub fn drop_trimmed_entries(&mut self, ledgers: &TopicLedgerList) {
        self.advance_mark_delete(ledgers);
    }

    /// Whether the whole entry is acknowledged.
    pub fn is_acked(&self, at: Position) -> bool {
        at <= self.mark_delete || self.acked.contains(at)
    }

    /// Returns the unacknowledged batch indexes of a partly acknowledged entry.
    pub fn ack_set(&self, at: Position) -> Option<&[i64]> {
        self.partial.get(at)
    }

    /// Returns the first entry after `after` that is not fully acknowledged.
    pub fn next_unacked(&self, ledgers: &TopicLedgerList, after: Position) -> Option<Position> {
        let mut at = ledgers.next(after.max(self.mark_delete))?;
        while self.acked.contains(at) {
            at = ledgers.next(self.acked.range_from(at)?.1)?;
        }
        Some(at)
    }

    /// Returns the end of the range that starts at `first`, stays in its ledger, and contains no
    /// fully or partly acknowledged entry. The result is before `first` if that entry is partly
    /// acknowledged. `first` must not be fully acknowledged.
    pub fn untouched_through(&self, first: Position) -> Position {
        let range = self.acked.next_present(first);
        let part = self.partial.next(first).map(|(at, _)| at);
        let touched = range.into_iter().chain(part).min();
        let touched = touched.filter(|at| at.ledger == first.ledger);
        touched.map_or(Position::new(first.ledger, i64::MAX), Position::before)
    }

    /// Returns the last entry after the mark-delete position that is fully or partly acknowledged
    /// or has a redelivery count. There are no acknowledgment holes after it.
    pub fn last_touched(&self) -> Option<Position> {
        let counted = self.redeliveries.pages().and_then(PartialAckMap::last);
        self.acked.last().max(self.partial.last()).max(counted)
    }

    /// Returns the number of entries up to and including `last_confirmed` that are not fully
    /// acknowledged.
    pub fn backlog(&self, ledgers: &TopicLedgerList, last_confirmed: Position) -> u64 {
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

    /// Iterates in order over the individually acknowledged ranges, as first and last entry. Each
    /// range lies within one ledger.
    pub fn ranges(&self) -> impl ExactSizeIterator<Item = (Position, Position)> {
        self.acked.ranges()
    }

    /// Iterates in order over the partly acknowledged entries and their unacknowledged batch
    /// indexes.
    pub fn partials(&self) -> impl ExactSizeIterator<Item = (Position, &[i64])> {
        KnownLengthIter(self.partial.iter(), self.partial.len())
    }

    /// Marks a range of existing entries in one ledger, after the mark-delete position, as
    /// acknowledged. Returns false if any of them already was.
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

    /// Advances the mark-delete position over adjacent acknowledged ranges, and drops the state of
    /// entries that are now behind it or deleted.
    #[inline]
    fn advance_mark_delete(&mut self, ledgers: &TopicLedgerList) {
        if !self.acked.is_empty() || !self.partial.is_empty() || !self.redeliveries.is_empty() {
            self.pass_acked(ledgers);
        }
    }

    fn pass_acked(&mut self, ledgers: &TopicLedgerList) {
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

/// Masks an ack set: clears the bits not set in `stored` and the bits from `batch_size` on, and
/// drops trailing zero words. Usually nothing changes, so the input is borrowed.
#[inline]
fn mask_ack_set<'a>(
    set: &'a [i64],
    stored: Option<&[i64]>,
    batch_size: Option<u32>,
) -> Cow<'a, [i64]> {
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

/// Returns the number of set bits, which are the unacknowledged batch indexes.
fn count(words: &[i64]) -> u64 {
    words.iter().map(|word| u64::from(word.count_ones())).sum()
}

/// Returns the index of the highest set bit plus one, or 0 for an empty set.
fn bit_len(words: &[i64]) -> u64 {
    words.last().map_or(0, |word| {
        words.len() as u64 * 64 - u64::from(word.leading_zeros())
    })
}

#[cfg(test)]
mod tests;
