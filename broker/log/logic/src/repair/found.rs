//! The entries that a check has found intact: one bit for each entry, and 32 bytes for each ledger.

use std::collections::BTreeMap;

use super::search::Run;
use super::topics::Topics;
use crate::{Position, TopicId};

#[derive(Debug)]
struct Ledger {
    topic: TopicId,
    id: i64,
    /// The first entry that is not trimmed, the first that is not sorted, and the one after the last.
    first: u32,
    unsorted: u32,
    end: u32,
    /// The bit of the first.
    bit: usize,
}

impl Ledger {
    /// The word and the mask of an entry's bit, if the ledger has the entry.
    fn place(&self, entry: i64) -> Option<(usize, u64)> {
        let entry = u32::try_from(entry).ok().filter(|it| *it < self.end)?;
        let bit = self.bit + entry.checked_sub(self.first)? as usize;
        Some((bit / 64, 1 << (bit % 64)))
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Found {
    /// All ledgers of the shard, in order.
    ledgers: Vec<Ledger>,
    bits: Vec<u64>,
    /// Bytes of the entries that are not sorted, by the rank of their ledger.
    log_bytes: BTreeMap<usize, u64>,
    /// Their number, without the empty ones that stand for lost entries.
    pub(super) entries: u64,
}

impl Found {
    /// None of the entries of these topics.
    pub(super) fn new(topics: &Topics) -> Self {
        let (mut ledgers, mut bit) = (Vec::new(), 0);
        for topic in topics.outlines() {
            for ledger in topic.ledgers.ledgers() {
                ledgers.push(Ledger {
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

    /// The number of all ledgers.
    pub(super) fn ledgers(&self) -> usize {
        self.ledgers.len()
    }

    /// The number of ledgers before this one.
    pub(super) fn rank(&self, topic: TopicId, ledger: i64) -> Option<usize> {
        self.ledgers
            .binary_search_by_key(&(topic, ledger), |it| (it.topic, it.id))
            .ok()
    }

    /// False if the entry was found before, or no topic has it.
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

    fn is_set(&self, ledger: &Ledger, entry: i64) -> bool {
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

    /// Bytes of a ledger's entries that are not sorted.
    pub(super) fn log_bytes(&self, topic: TopicId, ledger: i64) -> u64 {
        let bytes = self
            .rank(topic, ledger)
            .and_then(|it| self.log_bytes.get(&it));
        bytes.copied().unwrap_or(0)
    }

    /// The entries that were not found, in order.
    pub(super) fn missing(&self) -> Vec<Run> {
        let mut runs: Vec<Run> = Vec::new();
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
