//! Tracks the chunks that are pending at consumers. The official clients name only a message's last
//! chunk in a negative acknowledgment, but need all chunks to reassemble it, so the broker
//! redelivers the other chunks too.

use std::collections::{BTreeMap, BTreeSet};

use vela_log::Position;

use super::Subscription;
use super::chunks::Chunk;
use super::memory::POSITION_BYTES;
use super::pending_acks::PendingAcks;
use crate::base::keys::ConsumerKey;
use crate::base::time::Now;

/// Number of tracked pending chunks that are checked for having been acknowledged on each delivery,
/// and (`SWEEP_STEPS_AT_REST`) on each measurement of the subscription's memory.
const SWEEP_STEPS: usize = 4;
const SWEEP_STEPS_AT_REST: usize = 256;

/// Maximum number of chunks of incomplete messages that are exempt from the unacked-message limits.
/// Clients acknowledge no chunk before they have all of them.
const CHUNKS_BEYOND: usize = 1024;

#[derive(Copy, Clone)]
struct UnackedMessageChunk {
    chunk: Chunk,
    /// The serial number of the chunk's latest delivery.
    serial: u64,
    consumer: ConsumerKey,
}

/// The chunks that are pending at consumers. Acknowledged chunks are removed lazily, by an
/// incremental sweep.
#[derive(Default)]
pub(super) struct UnackedMessageChunks {
    chunks: BTreeMap<Position, UnackedMessageChunk>,
    /// The pending chunks other than the last chunk of their message, ordered by message and then
    /// by delivery order.
    inner: BTreeSet<(u64, u64, Position)>,
    /// The chunks of messages whose first or last chunk their consumer has not received, ordered
    /// by consumer and message.
    incomplete: BTreeSet<(ConsumerKey, u64, Position)>,
    deliveries: u64,
    swept: Option<Position>,
}

impl UnackedMessageChunks {
    fn sent(&mut self, at: Position, chunk: Chunk, consumer: ConsumerKey, pending: &PendingAcks) {
        self.sweep(pending, SWEEP_STEPS);
        self.remove(at);
        self.deliveries += 1;
        let serial = self.deliveries;
        self.chunks.insert(
            at,
            UnackedMessageChunk {
                chunk,
                serial,
                consumer,
            },
        );
        let key = |at| (consumer, chunk.message(), at);
        let earlier = key(Position::EARLIEST)..key(at);
        let earliest = self.incomplete.range(earlier.clone()).next();
        if chunk.is_last() && earliest.is_some_and(|it| self.is_first(it.2)) {
            self.incomplete.extract_if(earlier, |_| true).for_each(drop);
        } else {
            self.incomplete.insert(key(at));
        }
        if !chunk.is_last() {
            self.inner.insert((chunk.message(), serial, at));
        }
    }

    fn is_first(&self, at: Position) -> bool {
        self.chunks.get(&at).is_some_and(|it| it.chunk.is_first())
    }

    fn remove(&mut self, at: Position) {
        if let Some(held) = self.chunks.remove(&at) {
            let message = held.chunk.message();
            self.inner.remove(&(message, held.serial, at));
            self.incomplete.remove(&(held.consumer, message, at));
        }
    }

    /// If `at` is a last chunk that is pending at the consumer, removes and returns the earlier
    /// chunks of its message.
    pub(super) fn take_earlier(
        &mut self,
        at: Position,
        consumer: ConsumerKey,
        pending: &PendingAcks,
    ) -> Vec<Position> {
        let last = self
            .chunks
            .get(&at)
            .filter(|it| it.chunk.is_last() && pending.held_by(at, consumer).is_some());
        let Some(&UnackedMessageChunk { chunk, serial, .. }) = last else {
            return Vec::new();
        };
        let key = |serial| (chunk.message(), serial, Position::EARLIEST);
        let delivered = self.inner.range(key(0)..key(serial)).map(|it| it.2);
        let mut earlier = Vec::from_iter(delivered.filter(|it| *it < at));
        // Chunks before the latest first chunk belong to another message with the same uuid.
        let first = earlier
            .iter()
            .copied()
            .filter(|it| self.is_first(*it))
            .max();
        earlier.retain(|it| Some(*it) >= first);
        earlier.iter().for_each(|it| self.remove(*it));
        earlier
    }

    fn sweep(&mut self, pending: &PendingAcks, steps: usize) {
        let mut rest = self
            .chunks
            .range(self.swept.unwrap_or(Position::EARLIEST)..)
            .map(|it| *it.0);
        let done = Vec::from_iter(
            rest.by_ref()
                .take(steps)
                .filter(|at| pending.get(*at).is_none()),
        );
        self.swept = rest.next();
        done.into_iter().for_each(|at| self.remove(at));
    }

    /// Removes some more chunks that are no longer pending, and returns the approximate memory in
    /// bytes.
    pub(super) fn measure(&mut self, pending: &PendingAcks) -> usize {
        self.sweep(pending, SWEEP_STEPS_AT_REST);
        (5 * self.chunks.len() + 2 * self.incomplete.len()) * POSITION_BYTES
    }
}

/// Returns the number of unacknowledged messages of a consumer, or of the whole subscription,
/// excluding the chunks of incomplete messages.
#[inline(never)]
pub(super) fn acknowledgeable(sub: &Subscription, consumer: Option<ConsumerKey>) -> u64 {
    let incomplete = sub.held_chunks.as_ref().map_or(0, |held| match consumer {
        None => held.incomplete.len().min(CHUNKS_BEYOND),
        Some(key) => {
            let from = held.incomplete.range((key, 0, Position::EARLIEST)..);
            from.take_while(|it| it.0 == key)
                .take(CHUNKS_BEYOND)
                .count()
        }
    });
    let pending = &sub.pending_acks;
    let unacked = consumer.map_or(pending.unacked(), |it| pending.unacked_of(it));
    unacked.saturating_sub(incomplete as u64)
}

/// Records that a chunk was sent to a consumer. Called for all subscription types.
#[cold]
pub(super) fn note_sent(
    sub: &mut Subscription,
    consumer: ConsumerKey,
    at: Position,
    chunk: Chunk,
    now: Now,
) {
    sub.consumers[consumer].sent_chunks.add(1, now.ms);
    sub.consumers.note_chunk(consumer, chunk);
    sub.memory.note_chunk();
    if let Some(selection) = &mut sub.selection {
        selection.note_chunk(at, chunk);
    }
    if sub.dispatcher.tracks_pending() {
        sub.held_chunks
            .get_or_insert_default()
            .sent(at, chunk, consumer, &sub.pending_acks);
    }
}
