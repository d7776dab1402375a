//! Tracks the entries that a check has found intact, using one bit per entry and 32 bytes per
//! ledger.

use std::collections::BTreeMap;

use super::search::TopicEntryRange;
use super::topics::IntegrityCheckTopicStates;
use crate::{Position, TopicId};

#[derive(Debug)]
struct LedgerRangeInEntryBitmap {
    topic: TopicId,
    id: i64,
    /// The ids of the first untrimmed entry, the first entry that is not in a sorted table, and the
    /// entry after the last.
    first: u32,
    unsorted: u32,
    end: u32,
    /// The index of the first untrimmed entry's bit in the bitmap.
    bit: usize,
}

impl LedgerRangeInEntryBitmap {
    /// Returns the word index and mask of an entry's bit, or `None` if the ledger does not contain
    /// the entry.
    fn place(&self, entry: i64) -> Option<(usize, u64)> {
        let entry = u32::try_from(entry).ok().filter(|it| *it < self.end)?;
        let bit = self.bit + entry.checked_sub(self.first)? as usize;
        Some((bit / 64, 1 << (bit % 64)))
    }
}

/// A bitmap of the entries that a check has found intact.
#[derive(Debug)]
pub(super) struct IntactEntryBitmap {
    /// All ledgers of the shard, sorted by topic and ledger id.
    ledgers: Vec<LedgerRangeInEntryBitmap>,
    bits: Vec<u64>,
    /// Total size in bytes of the intact entries that are not in a sorted table, keyed by the
    /// ledger's index in `ledgers`.
    log_bytes: BTreeMap<usize, u64>,
    /// Number of intact entries, not counting the empty placeholders for lost entries.
    pub(super) entries: u64,
}

impl IntactEntryBitmap {
    /// Creates a bitmap for the ledgers of `topics`, with no entry marked as found.
    pub(super) fn new(topics: &IntegrityCheckTopicStates) -> Self {
        let (mut ledgers, mut bit) = (Vec::new(), 0);
        for topic in topics.outlines() {
            for ledger in topic.ledgers.ledgers() {
                ledgers.push(LedgerRangeInEntryBitmap {
                    topic: topic.id,
                    id: ledger.id,
                    first: ledger.trimmed.entries as u32,
                    unsorted: ledger.sorted.entries as u32,
                    end: ledger.entries as u32,
                    bit,
                });
                bit += ledger.entries.abs_diff(ledger.trimmed.entries) as usize;
            }
        }
        Self {
            ledgers,
            bits: vec![0; bit.div_ceil(64)],
            log_bytes: BTreeMap::new(),
            entries: 0,
        }
    }

    /// Returns the total number of ledgers in the shard.
    pub(super) fn ledgers(&self) -> usize {
        self.ledgers.len()
    }

    /// Returns the index (rank) of a ledger in the sorted list of all ledgers of the shard.
    pub(super) fn rank(&self, topic: TopicId, ledger: i64) -> Option<usize> {
        self.ledgers
            .binary_search_by_key(&(topic, ledger), |it| (it.topic, it.id))
            .ok()
    }

    /// Marks an entry as found intact. Returns false if it was already marked, or if no topic has
    /// that entry.
    pub(super) fn add(&mut self, topic: TopicId, at: Position, len: usize) -> bool {
        if let Some(rank) = self.rank(topic, at.ledger)
            && let Some(ledger) = self.ledgers.get(rank)
            && let Some((word, mask)) = ledger.place(at.entry)
            && let Some(word) = self.bits.get_mut(word).filter(|it| **it & mask == 0)
        {
            *word |= mask;
            if at.entry >= ledger.unsorted.into() {
                *self.log_bytes.entry(rank).or_default() += len as u64;
            }
            self.entries += u64::from(len > 0);
            return true;
        }
        false
    }

    fn is_set(&self, ledger: &LedgerRangeInEntryBitmap, entry: i64) -> bool {
        let bit = ledger
            .place(entry)
            .and_then(|(word, mask)| Some(self.bits.get(word)? & mask));
        bit.is_some_and(|it| it != 0)
    }

    pub(super) fn has(&self, topic: TopicId, at: Position) -> bool {
        let ledger = self
            .rank(topic, at.ledger)
            .and_then(|it| self.ledgers.get(it));
        ledger.is_some_and(|it| self.is_set(it, at.entry))
    }

    /// Returns the total size in bytes of a ledger's intact entries that are not in a sorted table.
    pub(super) fn log_bytes(&self, topic: TopicId, ledger: i64) -> u64 {
        let bytes = self
            .rank(topic, ledger)
            .and_then(|it| self.log_bytes.get(&it));
        bytes.copied().unwrap_or(0)
    }

    /// Returns the ranges of entries that were not found intact, in order.
    pub(super) fn missing(&self) -> Vec<TopicEntryRange> {
        let mut runs: Vec<TopicEntryRange> = Vec::new();
        for ledger in &self.ledgers {
            let entries = (ledger.first..ledger.end).map(i64::from);
            for entry in entries.filter(|it| !self.is_set(ledger, *it)) {
                let at = Position::new(ledger.id, entry);
                match runs.last_mut() {
                    Some((of, _, last)) if (*of, *last) == (ledger.topic, at.before()) => {
                        *last = at
                    }
                    _ => runs.push((ledger.topic, at, at)),
                }
            }
        }
        runs
    }
}
