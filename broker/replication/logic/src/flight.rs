//! Tracks the entries that a replicator's producer has sent but that are not yet acknowledged on
//! its cursor. Only their ids are kept.
//!
//! Pulsar responds immediately to duplicates and rejected entries, and later to stored entries, so
//! responses arrive in any order. A rejection names only a sequence id, which entries of different
//! original producers may share.

use std::collections::{BTreeSet, VecDeque};

use vela_codec::hot::ReceiptView;
use vela_codec::replication::MARKER_RECEIPT;
use vela_log::Position;

use crate::context::ReplicatorMemoryPools;
use crate::trust::{DeduplicationMethod, SourceEntryId};

/// Maximum bytes of a topic's entries that may be in flight without a receipt.
pub(crate) const WINDOW_BYTES: usize = 16 << 20;
/// Maximum number of a topic's entries that may be in flight without a receipt.
const WINDOW_ENTRIES: usize = 131_072;
/// Maximum number of in-flight entries when receipts must be matched by a linear search for their
/// sequence id.
const WINDOW_SEARCHED: usize = 1_000;
/// Maximum number of ledgers with in-flight entries for a Vela target. The target recognizes resent
/// entries of only its last ledgers, and the stored cursor may lag a window behind the receipts.
const WINDOW_LEDGERS: usize = 8;
const _: () = assert!(2 * WINDOW_LEDGERS <= vela_engine::REPLICATED_RANGES_MAX);
/// Number of entries that a topic may have in flight even if the memory pool for tracking them is
/// exhausted.
const WINDOW_MIN: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplicatedEntryKind {
    Message,
    Chunk,
    Marker,
}

#[derive(Clone, Copy)]
pub(crate) struct InFlightEntry {
    pub(crate) origin: SourceEntryId,
    pub(crate) sequence_id: u64,
    pub(crate) size: u32,
    pub(crate) kind: ReplicatedEntryKind,
    pub(crate) is_confirmed: bool,
}

impl InFlightEntry {
    fn shares_ledger(&self, other: Option<&Self>) -> bool {
        other.is_some_and(|it| it.origin.position.ledger == self.origin.position.ledger)
    }
}

#[derive(Default)]
pub(crate) struct InFlightEntries {
    entries: VecDeque<InFlightEntry>,
    bytes: usize,
    /// The number of different ledgers in `entries`.
    ledgers: usize,
    unanswered: usize,
    refused_ids: BTreeSet<u64>,
}

impl InFlightEntries {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn is_answered(&self) -> bool {
        self.unanswered == 0
    }

    pub(crate) fn last(&self) -> Option<&InFlightEntry> {
        self.entries.back()
    }

    pub(crate) fn has_room(
        &self,
        dialect: DeduplicationMethod,
        pools: &ReplicatorMemoryPools,
    ) -> bool {
        let most = match dialect {
            DeduplicationMethod::SequenceIds => WINDOW_SEARCHED,
            DeduplicationMethod::Stamps | DeduplicationMethod::Positions => WINDOW_ENTRIES,
        };
        let len = self.entries.len();
        let has_memory = len < self.entries.capacity().max(WINDOW_MIN)
            || pools.records + self.footprint() <= pools.size;
        let is_recognized = dialect != DeduplicationMethod::Stamps || self.ledgers < WINDOW_LEDGERS;
        self.bytes < WINDOW_BYTES && len < most && has_memory && is_recognized
    }

    pub(crate) fn footprint(&self) -> usize {
        self.entries.capacity() * size_of::<InFlightEntry>()
    }

    pub(crate) fn push(&mut self, sent: InFlightEntry, pools: &mut ReplicatorMemoryPools) {
        let before = self.footprint();
        self.bytes += sent.size as usize;
        self.unanswered += 1;
        self.ledgers += usize::from(!sent.shares_ledger(self.entries.back()));
        self.entries.push_back(sent);
        pools.records += self.footprint() - before;
    }

    /// Counts a receipt, and returns the matching in-flight entry if the match is unambiguous.
    pub(crate) fn receipt(
        &mut self,
        dialect: DeduplicationMethod,
        receipt: &ReceiptView,
    ) -> Option<&mut InFlightEntry> {
        self.unanswered = self.unanswered.checked_sub(1)?;
        // Fall back from matching the receipt by source position to matching by sequence id, or
        // vice versa, because behind a proxy the target broker may have negotiated different
        // feature flags.
        let index = match dialect {
            DeduplicationMethod::SequenceIds => {
                (self.by_sequence_id(receipt)).or_else(|| self.by_position(receipt))
            }
            DeduplicationMethod::Stamps | DeduplicationMethod::Positions => {
                (self.by_position(receipt)).or_else(|| self.by_sequence_id(receipt))
            }
        };
        self.entries.get_mut(index?)
    }

    fn by_position(&self, receipt: &ReceiptView) -> Option<usize> {
        let entry = receipt.highest_sequence_id.cast_signed();
        if receipt.highest_sequence_id == MARKER_RECEIPT {
            let is_open_marker = |sent: &InFlightEntry| {
                sent.kind == ReplicatedEntryKind::Marker && !sent.is_confirmed
            };
            return self.entries.iter().position(is_open_marker);
        }
        let position = Position::new(receipt.sequence_id.cast_signed(), entry);
        if self.entries.front()?.origin.position == position {
            return Some(0);
        }
        let key = |sent: &InFlightEntry| sent.origin.position;
        self.entries.binary_search_by_key(&position, key).ok()
    }

    fn by_sequence_id(&self, receipt: &ReceiptView) -> Option<usize> {
        if self.refused_ids.contains(&receipt.sequence_id) {
            return None;
        }
        let fits =
            |sent: &InFlightEntry| sent.sequence_id == receipt.sequence_id && !sent.is_confirmed;
        match is_duplicate(receipt) {
            // Match a receipt that reports a duplicate to the last entry with this sequence id,
            // because an earlier entry with that id may not be stored yet. That earlier entry is
            // confirmed only when both receipts have arrived.
            true => self.entries.iter().rposition(fits),
            false => self.entries.iter().position(fits),
        }
    }

    /// Records that the target cluster has rejected an in-flight entry with SEND_ERROR.
    pub(crate) fn refusal(&mut self, sequence_id: u64) {
        if let Some(unanswered) = self.unanswered.checked_sub(1) {
            self.unanswered = unanswered;
            self.refused_ids.insert(sequence_id);
        }
    }

    /// Removes the oldest in-flight entries for which the target cluster has sent receipts, and
    /// returns the source position of the last removed entry.
    pub(crate) fn pop_confirmed(
        &mut self,
        pools: &mut ReplicatorMemoryPools,
    ) -> Option<SourceEntryId> {
        let mut last = None;
        while let Some(sent) = self.entries.pop_front_if(|sent| sent.is_confirmed) {
            self.bytes -= sent.size as usize;
            self.ledgers -= usize::from(!sent.shares_ledger(self.entries.front()));
            last = Some(sent.origin);
        }
        let needed = (2 * self.entries.len()).max(WINDOW_MIN);
        if self.entries.capacity() > 2 * needed {
            let before = self.footprint();
            self.entries.shrink_to(needed);
            pools.records -= before - self.footprint();
        }
        last
    }

    /// Returns the entries that may have been rejected. A Vela target (`DeduplicationMethod::Stamps`) responds
    /// in order, and rejects all entries after the first rejected entry.
    pub(crate) fn refused(
        &self,
        dialect: DeduplicationMethod,
    ) -> impl Iterator<Item = &InFlightEntry> {
        let open = self.entries.iter().filter(|sent| !sent.is_confirmed);
        open.filter(move |sent| {
            dialect == DeduplicationMethod::Stamps || self.refused_ids.contains(&sent.sequence_id)
        })
    }

    /// Returns the positions of the entries that the target cluster has stored although an earlier
    /// entry has no receipt.
    pub(crate) fn passed(&self, dialect: DeduplicationMethod) -> Vec<Position> {
        // A receipt that was matched by sequence id may belong to an earlier entry with the same
        // id, so such entries do not count as stored.
        let mut open_ids = BTreeSet::new();
        let mut passed = Vec::new();
        for sent in &self.entries {
            if sent.is_confirmed && !open_ids.contains(&sent.sequence_id) {
                passed.push(sent.origin.position);
            } else if dialect == DeduplicationMethod::SequenceIds {
                open_ids.insert(sent.sequence_id);
            }
        }
        passed
    }
}

pub(crate) fn is_duplicate(receipt: &ReceiptView) -> bool {
    receipt.message_id == Some((u64::MAX, u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_ledgers_are_in_flight_than_a_vela_target_recognizes() {
        let (mut flight, mut pools) =
            (InFlightEntries::default(), ReplicatorMemoryPools::default());
        pools.size = 1 << 20;
        let mut positions = (0..).map(|it| Position::new(it / 7, it % 7));
        for round in 0..20 {
            while flight.has_room(DeduplicationMethod::Stamps, &pools)
                && let Some(position) = positions.next()
            {
                let sent = InFlightEntry {
                    origin: SourceEntryId { position, stamp: 0 },
                    sequence_id: 0,
                    size: 1,
                    kind: ReplicatedEntryKind::Message,
                    is_confirmed: false,
                };
                flight.push(sent, &mut pools);
            }
            let ledgers = flight.entries.iter().map(|it| it.origin.position.ledger);
            assert_eq!(BTreeSet::from_iter(ledgers).len(), WINDOW_LEDGERS);
            assert!(flight.has_room(DeduplicationMethod::Positions, &pools));
            (flight.entries.iter_mut().take(5 * round)).for_each(|it| it.is_confirmed = true);
            flight.pop_confirmed(&mut pools);
        }
    }
}
