//! Per-message redelivery counts, for batches whose parts go to different consumers. The cursor has
//! one count per entry, so one consumer's failures would turn another consumer's messages into dead
//! letters. These counts are not persisted.

use std::collections::BTreeMap;

use vela_log::Position;

use crate::subscription::entries::batch_mask::BatchIndexBitSet;

/// Memory overhead per entry in bytes, excluding its per-message redelivery counts.
const ENTRY_BYTES: usize = 96;

#[derive(Default)]
pub(super) struct MessageRetryCounts {
    counts: BTreeMap<Position, Vec<u16>>,
    messages: usize,
}

impl MessageRetryCounts {
    pub(super) fn contains(&self, at: Position) -> bool {
        self.counts.contains_key(&at)
    }

    pub(super) fn raise(&mut self, at: Position, messages: &BatchIndexBitSet) {
        let counts = self.counts.entry(at).or_insert_with(|| {
            self.messages += messages.size() as usize;
            vec![0; messages.size() as usize]
        });
        for (count, has_failed) in counts.iter_mut().zip(messages.bits()) {
            *count = count.saturating_add(has_failed.into());
        }
    }

    /// Returns the lowest redelivery count among the delivered messages, because a MESSAGE carries
    /// only one count.
    pub(super) fn lowest(&self, at: Position, delivered: impl Iterator<Item = bool>) -> u32 {
        let counts = self.counts.get(&at).into_iter().flatten().zip(delivered);
        counts
            .filter(|it| it.1)
            .map(|it| u32::from(*it.0))
            .min()
            .unwrap_or(0)
    }

    pub(super) fn remove(&mut self, at: Position) {
        self.messages -= self.counts.remove(&at).map_or(0, |it| it.len());
    }

    pub(super) fn remove_through(&mut self, last: Position) {
        while let Some(first) = self.counts.keys().next().filter(|at| **at <= last) {
            self.remove(*first);
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.counts.len() * ENTRY_BYTES + self.messages * size_of::<u16>()
    }
}
