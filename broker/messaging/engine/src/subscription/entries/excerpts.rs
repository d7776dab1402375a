//! *Excerpts*: deliveries of a batch that have only the messages that match a consumer's selector.

use std::collections::BTreeMap;

use vela_log::Position;

use super::batch_mask::BatchIndexBitSet;
use crate::base::keys::ConsumerKey;
use crate::subscription::leftovers::DeferredDropQueue;

/// Approximate bytes for one excerpt and its pending ack, excluding their bit sets.
const EXCERPT_BYTES: usize = 320;

pub(crate) struct Excerpt {
    pub(crate) consumer: ConsumerKey,
    /// The consumer's arrival number, which distinguishes it from a later consumer that reuses its
    /// handle.
    pub(crate) arrival: u64,
    /// The message id under which the filtered batch was delivered.
    pub(crate) id: Position,
    pub(crate) mask: BatchIndexBitSet,
    /// Whether the entry has further messages that are retained for other consumers.
    pub(crate) is_shared: bool,
    /// The ack set that acknowledges the entry's filtered-out messages, and their number. It is
    /// applied only with the consumer's first acknowledgment. Otherwise a consumer with a broader
    /// selector could get a partly acknowledged batch, which a client without batch index
    /// acknowledgment could never complete.
    pub(crate) rejection: Option<(Vec<i64>, u32)>,
}

/// The excerpts that are pending at consumers, or were requeued
/// since their entry was last delivered.
#[derive(Default)]
pub(crate) struct Excerpts {
    all: BTreeMap<Position, Vec<Excerpt>>,
    bytes: usize,
}

impl Excerpt {
    fn bytes(&self) -> usize {
        EXCERPT_BYTES + 16 * self.mask.words().len()
    }
}

impl Excerpts {
    pub(super) fn insert(&mut self, at: Position, excerpt: Excerpt) {
        self.bytes += excerpt.bytes();
        self.all
            .entry(at)
            .or_insert_with(|| Vec::with_capacity(1))
            .push(excerpt);
    }

    pub(crate) fn of_entry(&self, at: Position) -> &[Excerpt] {
        self.all.get(&at).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn get(&self, at: Position, consumer: ConsumerKey) -> Option<&Excerpt> {
        self.of_entry(at).iter().find(|it| it.consumer == consumer)
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = Position> {
        self.all.keys().copied()
    }

    /// Removes and returns the excerpts of an entry.
    pub(super) fn remove(&mut self, at: Position) -> Vec<Excerpt> {
        let gone = self.all.remove(&at).unwrap_or_default();
        self.bytes -= gone.iter().map(Excerpt::bytes).sum::<usize>();
        gone
    }

    pub(super) fn retain(&mut self, at: Position, keeps: impl Fn(ConsumerKey) -> bool) {
        let mut kept = self.remove(at);
        kept.retain(|it| keeps(it.consumer));
        if !kept.is_empty() {
            kept.shrink_to(2 * kept.len());
            self.bytes += kept.iter().map(Excerpt::bytes).sum::<usize>();
            self.all.insert(at, kept);
        }
    }

    pub(super) fn take_rejection(&mut self, at: Position, arrival: u64) -> Option<(Vec<i64>, u32)> {
        let mut excerpts = self.all.get_mut(&at)?.iter_mut();
        excerpts.find(|it| it.arrival == arrival)?.rejection.take()
    }

    pub(super) fn remove_through(&mut self, last: Position) {
        while let Some(first) = self.all.keys().next().filter(|at| **at <= last) {
            self.remove(*first);
        }
    }

    pub(super) fn clear(&mut self, leftovers: &mut DeferredDropQueue) {
        leftovers.take(&mut self.all);
        self.bytes = 0;
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}
