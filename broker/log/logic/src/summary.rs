//! The summary of an idle topic, which is available without loading its state. It is enough for
//! metrics, and for deciding whether a policy needs to act on the topic.

use crate::{
    CursorAckState, CursorRole, CursorState, LedgerInfo, Position, TopicLedgerList, TopicState,
};

/// The name of the cursor that retains a topic's entries until they are compacted.
pub const COMPACTION_CURSOR: &str = "__compaction";
/// Maximum number of individually acknowledged ranges whose exact sizes are summed. With more
/// ranges, the average entry size is used instead.
const RANGES_MAX: usize = 1024;

/// Returns the number of acknowledged ranges that [`backlog_size`] iterates over.
pub(crate) fn summed_ranges(acks: &CursorAckState) -> usize {
    Some(acks.ranges().len())
        .filter(|count| *count <= RANGES_MAX)
        .unwrap_or(0)
}

/// Returns the size in bytes of the unacknowledged entries up to `confirmed`.
pub fn backlog_size(acks: &CursorAckState, ledgers: &TopicLedgerList, confirmed: Position) -> u64 {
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

/// Statistics of an idle topic, for metrics and policy checks. They depend only on the
/// [`TopicState`], so a policy change never invalidates them. Times are in milliseconds since the
/// Unix epoch.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq)]
pub struct IdleTopicSummary {
    /// Number of durable cursors, including the compaction cursor and excluding replicators.
    pub cursors: u64,
    /// Number of ledgers. All but the newest are closed.
    pub ledgers: u64,
    /// Total size of all entries, in bytes.
    pub bytes: u64,
    /// Number of unacknowledged entries, summed over all cursors including replicators.
    pub backlog: u64,
    /// Size of the largest backlog, in bytes.
    pub backlog_bytes: u64,
    /// Total size in bytes of the ledger in which the slowest subscription's backlog begins, and of
    /// all later ledgers.
    pub held_bytes: u64,
    /// The opening time of the ledger in which the slowest subscription's backlog begins.
    pub held_since_ms: u64,
    /// Size of the compaction cursor's backlog, in bytes.
    pub uncompacted_bytes: u64,
    /// Number of entries in the newest ledger.
    pub newest_entries: u64,
    /// Size of the newest ledger, in bytes.
    pub newest_bytes: u64,
    /// When the newest ledger was opened.
    pub newest_opened_ms: u64,
    /// Size of the oldest closed ledger, in bytes.
    pub oldest_bytes: u64,
    /// The closing time of the oldest closed ledger.
    pub oldest_closed_ms: u64,
    /// The sequence number of the last background job that moved entries of the newest closed
    /// ledger into a sorted table.
    pub closed_sort: u64,
    /// The last log block with an entry of the newest closed ledger that is not yet in a sorted
    /// table, or 0 if there is none.
    pub closed_block: u64,
    /// Whether any subscription other than compaction has a backlog.
    pub is_held: bool,
    /// Whether every cursor has passed the oldest closed ledger.
    pub is_oldest_passed: bool,
    /// Whether the topic is terminated.
    pub is_terminated: bool,
    /// Whether the topic has a compaction cursor.
    pub is_compacted: bool,
    /// Whether deduplication tracks any producer that can expire.
    pub has_sequences: bool,
    /// Whether the topic has ever had an entry; see [`TopicLedgerList::ever_had_entries`].
    pub ever_had_entries: bool,
    /// Whether a replicator has a backlog, or acknowledgments are still being replicated between
    /// clusters.
    pub is_behind: bool,
}

impl IdleTopicSummary {
    /// Returns whether a topic may be unloaded: it is neither a compacted view nor a transaction
    /// coordinator, and has no open transaction.
    pub fn may_idle(state: &TopicState) -> bool {
        let TopicState {
            transactions,
            // These fields never require the topic to stay loaded, because the idle topic's
            // statistics show when a policy such as retention must act on them.
            id: _,
            name: _,
            created_ms: _,
            ledgers: _,
            cursors: _,
            next_cursor: _,
            terminated: _,
            attributes: _,
            sequences: _,
            next_index: _,
        } = state;
        let transactions = transactions.as_deref();
        state.is_served()
            && transactions
                .is_none_or(|it| it.coordinator.last() == 0 && it.participant.open().is_empty())
    }

    /// Computes the summary of a topic's state.
    pub fn of(state: &TopicState) -> Self {
        let TopicState {
            ledgers,
            cursors,
            terminated,
            sequences,
            attributes,
            // No policy or metric of an idle topic depends on the remaining fields.
            id: _,
            name: _,
            created_ms: _,
            next_cursor: _,
            next_index: _,
            transactions: _,
        } = state;
        let mut this = IdleTopicSummary {
            ledgers: ledgers.ledgers().len() as u64,
            bytes: ledgers.bytes(),
            is_oldest_passed: ledgers
                .last_trimmable_ledger(state.slowest_mark_delete())
                .is_some(),
            is_terminated: terminated.is_some(),
            has_sequences: sequences.expiring().next().is_some(),
            ever_had_entries: ledgers.ever_had_entries(),
            is_behind: attributes.topic().unsettled.is_some(),
            ..IdleTopicSummary::default()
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

    /// Adds a cursor to the summary. Returns its mark-delete position if TTL and backlog quotas
    /// apply to its backlog.
    fn add_cursor(&mut self, cursor: &CursorState, ledgers: &TopicLedgerList) -> Option<Position> {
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

    /// Returns the flags and the numeric fields, each in encoding order.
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

    /// Encodes the summary into `out`: one byte of flags, followed by the numbers as varints.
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

    /// Decodes a summary from the front of untrusted bytes.
    pub fn take(bytes: &mut &[u8]) -> Option<Self> {
        let mut this = IdleTopicSummary::default();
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
