//! What is known of an idle topic without its state: enough for metrics, and to tell whether a policy has work for it.

use crate::{AckState, CursorRole, CursorState, LedgerInfo, Ledgers, Position, TopicState};

/// The cursor that keeps a topic's entries until they are compacted.
pub const COMPACTION_CURSOR: &str = "__compaction";
/// Individually acknowledged ranges whose sizes are added up. With more, their entries count with the average size.
const RANGES_MAX: usize = 1024;

/// The ranges that [`backlog_size`] visits.
pub(crate) fn summed_ranges(acks: &AckState) -> usize {
    Some(acks.ranges().len())
        .filter(|count| *count <= RANGES_MAX)
        .unwrap_or(0)
}

/// Bytes of the entries up to `confirmed` that are not acknowledged.
pub fn backlog_size(acks: &AckState, ledgers: &Ledgers, confirmed: Position) -> u64 {
    let from = acks.mark_delete();
    let total = ledgers.bytes_between(from, confirmed);
    if acks.ranges().len() <= RANGES_MAX {
        let size = |(first, last): (Position, Position)| {
            ledgers.bytes_between(first.before(), last.min(confirmed))
        };
        return total.saturating_sub(acks.ranges().map(size).sum());
    }
    let all = ledgers.entries_between(from, confirmed).max(1);
    (u128::from(total) * u128::from(acks.backlog(ledgers, confirmed)) / u128::from(all)) as u64
}

/// A function of a [`TopicState`] alone, so no change of a policy outdates it. Times are milliseconds since 1970.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq)]
pub struct Summary {
    /// Durable cursors, with that of compaction and without those of replicators.
    pub cursors: u64,
    /// Ledgers. All but the newest are closed.
    pub ledgers: u64,
    /// Bytes of all entries.
    pub bytes: u64,
    /// Unacknowledged entries, added up over the cursors and the replicators.
    pub backlog: u64,
    /// Bytes of the largest backlog.
    pub backlog_bytes: u64,
    /// Bytes of the ledgers from the one in which the backlog of the slowest subscription begins.
    pub held_bytes: u64,
    /// When that ledger was opened.
    pub held_since_ms: u64,
    /// Bytes of the backlog of compaction.
    pub uncompacted_bytes: u64,
    /// Entries of the newest ledger.
    pub newest_entries: u64,
    /// Their bytes.
    pub newest_bytes: u64,
    /// When the newest ledger was opened.
    pub newest_opened_ms: u64,
    /// Bytes of the oldest closed ledger.
    pub oldest_bytes: u64,
    /// When that was closed.
    pub oldest_closed_ms: u64,
    /// The last sort with entries of the newest closed ledger.
    pub closed_sort: u64,
    /// The last block with an unsorted entry of that ledger; 0 if all are sorted.
    pub closed_block: u64,
    /// A subscription other than that of compaction has a backlog.
    pub is_held: bool,
    /// Every cursor has passed the oldest closed ledger.
    pub is_oldest_passed: bool,
    /// It takes no more entries.
    pub is_terminated: bool,
    /// It has the cursor of compaction.
    pub is_compacted: bool,
    /// Deduplication remembers producers.
    pub has_sequences: bool,
    /// [`Ledgers::ever_had_entries`].
    pub ever_had_entries: bool,
    /// A replicator has a backlog, or acknowledgments are on their way between clusters.
    pub is_behind: bool,
}

impl Summary {
    /// Whether a topic can be left alone: it is no compacted view and no coordinator, and has no open transaction.
    pub fn may_idle(state: &TopicState) -> bool {
        let TopicState {
            transactions,
            // Nothing has to watch these: the summary tells a policy when they need work.
            id: _,
            name: _,
            created_ms: _,
            ledgers: _,
            cursors: _,
            next_cursor: _,
            terminated: _,
            properties: _,
            sequences: _,
            next_index: _,
        } = state;
        let transactions = transactions.as_deref();
        state.is_served()
            && transactions
                .is_none_or(|it| it.coordinator.last() == 0 && it.participant.open().is_empty())
    }

    /// The summary of a state.
    pub fn of(state: &TopicState) -> Self {
        let TopicState {
            ledgers,
            cursors,
            terminated,
            sequences,
            properties,
            // No policy or metric of an idle topic depends on these.
            id: _,
            name: _,
            created_ms: _,
            next_cursor: _,
            next_index: _,
            transactions: _,
        } = state;
        let mut this = Summary {
            ledgers: ledgers.ledgers().len() as u64,
            bytes: ledgers.bytes(),
            is_oldest_passed: ledgers.trimmable(state.slowest()).is_some(),
            is_terminated: terminated.is_some(),
            has_sequences: sequences.expiring().next().is_some(),
            ever_had_entries: ledgers.ever_had_entries(),
            is_behind: properties.contains_key(crate::replicators::UNSETTLED_PROPERTY),
            ..Summary::default()
        };
        let holders = cursors
            .values()
            .filter_map(|it| this.add_cursor(it, ledgers));
        let slowest = holders.min().unwrap_or(Position::LATEST);
        if let Some(first) = ledgers.next(slowest) {
            let held = || ledgers.starting_at(first.ledger);
            this.is_held = true;
            this.held_bytes = held().map(LedgerInfo::kept_bytes).sum();
            this.held_since_ms = held().next().map_or(0, |ledger| ledger.opened_ms);
        }
        if let Some(newest) = ledgers.current() {
            this.newest_entries = newest.entries.unsigned_abs();
            (this.newest_bytes, this.newest_opened_ms) = (newest.bytes, newest.opened_ms);
        }
        let last_closed = ledgers.ledgers().len().checked_sub(2);
        let last_closed = last_closed.and_then(|index| ledgers.ledgers().nth(index));
        if let Some((oldest, last)) = ledgers.ledgers().next().zip(last_closed) {
            (this.oldest_bytes, this.oldest_closed_ms) = (oldest.kept_bytes(), oldest.closed_ms);
            this.closed_sort = last.sorts.1;
            this.closed_block = last
                .extents
                .iter()
                .next_back()
                .map_or(0, |extent| extent.seq);
        }
        this
    }

    /// Counts a cursor. Returns its mark-delete position, if TTL and quotas apply to its backlog.
    fn add_cursor(&mut self, cursor: &CursorState, ledgers: &Ledgers) -> Option<Position> {
        let CursorState {
            acks,
            name: _,
            properties: _,
        } = cursor;
        let bytes = backlog_size(acks, ledgers, ledgers.end());
        let backlog = acks.backlog(ledgers, ledgers.end());
        self.backlog += backlog;
        self.backlog_bytes = self.backlog_bytes.max(bytes);
        match cursor.role() {
            CursorRole::Durable | CursorRole::Reader => self.cursors += 1,
            CursorRole::Replicator => self.is_behind |= backlog > 0,
            CursorRole::Compaction => {
                self.cursors += 1;
                (self.is_compacted, self.uncompacted_bytes) = (true, bytes);
                return None;
            }
        }
        Some(acks.mark_delete())
    }

    /// The fields in their stored order.
    #[inline]
    fn fields(&mut self) -> ([&mut bool; 7], [&mut u64; 15]) {
        let Self {
            is_held,
            is_oldest_passed,
            is_terminated,
            is_compacted,
            has_sequences,
            ever_had_entries,
            is_behind,
            cursors,
            ledgers,
            bytes,
            backlog,
            backlog_bytes,
            held_bytes,
            held_since_ms,
            uncompacted_bytes,
            newest_entries,
            newest_bytes,
            newest_opened_ms,
            oldest_bytes,
            oldest_closed_ms,
            closed_sort,
            closed_block,
        } = self;
        let flags = [
            is_held,
            is_oldest_passed,
            is_terminated,
            is_compacted,
            has_sequences,
            ever_had_entries,
            is_behind,
        ];
        let numbers = [
            cursors,
            ledgers,
            bytes,
            backlog,
            backlog_bytes,
            held_bytes,
            held_since_ms,
            uncompacted_bytes,
            newest_entries,
            newest_bytes,
            newest_opened_ms,
            oldest_bytes,
            oldest_closed_ms,
            closed_sort,
            closed_block,
        ];
        (flags, numbers)
    }

    /// Appends it: a byte of flags, then the numbers as varints.
    pub fn put(mut self, out: &mut Vec<u8>) {
        let (flags, numbers) = self.fields();
        out.push((flags.into_iter()).rfold(0, |bits, flag| bits << 1 | u8::from(*flag)));
        for number in numbers {
            while *number >= 0x80 {
                out.push(*number as u8 | 0x80);
                *number >>= 7;
            }
            out.push(*number as u8);
        }
    }

    /// Reads one off the front of untrusted bytes.
    pub fn take(bytes: &mut &[u8]) -> Option<Self> {
        let mut this = Summary::default();
        let (flags, numbers) = this.fields();
        let bits = *bytes.split_off_first()?;
        for (index, flag) in flags.into_iter().enumerate() {
            *flag = bits >> index & 1 == 1;
        }
        for number in numbers {
            for shift in (0..).step_by(7) {
                let byte = *bytes.split_off_first()?;
                *number |= u64::from(byte & 0x7f).checked_shl(shift)?;
                if byte < 0x80 {
                    break;
                }
            }
        }
        Some(this)
    }
}
