//! The chunks that consumers hold. For a negative acknowledgment the official clients name only a message's last chunk, and cannot
//! use that alone. So the broker delivers the other chunks again too.

use std::collections::{BTreeMap, BTreeSet};

use vela_log::Position;

use super::Subscription;
use super::chunks::Chunk;
use super::memory::POSITION_BYTES;
use super::pending_acks::PendingAcks;
use crate::keys::ConsumerKey;
use crate::time::Now;

/// Entries that are checked for each delivery, and for each measurement of the subscription's memory.
const SWEEP_STEPS: usize = 4;
const SWEEP_STEPS_AT_REST: usize = 256;

/// Chunks of incomplete messages that the limits of unacknowledged messages leave out. No chunk is acknowledged before the last.
const CHUNKS_BEYOND: usize = 1024;

#[derive(Copy, Clone)]
struct Held {
    chunk: Chunk,
    /// The serial number of its last delivery.
    serial: u64,
    consumer: ConsumerKey,
}

/// Acknowledgments do not update this. A sweep removes their entries later.
#[derive(Default)]
pub(super) struct HeldChunks {
    chunks: BTreeMap<Position, Held>,
    /// The chunks before the last one, by message and serial number.
    inner: BTreeSet<(u64, u64, Position)>,
    /// The chunks whose consumer has not got the last one yet, by consumer and message.
    incomplete: BTreeSet<(ConsumerKey, u64, Position)>,
    deliveries: u64,
    swept: Option<Position>,
}

impl HeldChunks {
    fn sent(&mut self, at: Position, chunk: Chunk, consumer: ConsumerKey, pending: &PendingAcks) {
        self.sweep(pending, SWEEP_STEPS);
        self.remove(at);
        self.deliveries += 1;
        let serial = self.deliveries;
        self.chunks.insert(
            at,
            Held {
                chunk,
                serial,
                consumer,
            },
        );
        let key = |at| (consumer, chunk.message(), at);
        if chunk.is_last() {
            let completed = key(Position::EARLIEST)..key(at);
            self.incomplete
                .extract_if(completed, |_| true)
                .for_each(drop);
        } else {
            self.inner.insert((chunk.message(), serial, at));
            self.incomplete.insert(key(at));
        }
    }

    fn remove(&mut self, at: Position) {
        if let Some(held) = self.chunks.remove(&at) {
            let message = held.chunk.message();
            self.inner.remove(&(message, held.serial, at));
            self.incomplete.remove(&(held.consumer, message, at));
        }
    }

    /// If the consumer holds this entry as a last chunk: takes the chunks of its message that were delivered before it.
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
        let Some(&Held { chunk, serial, .. }) = last else {
            return Vec::new();
        };
        let key = |serial| (chunk.message(), serial, Position::EARLIEST);
        let delivered = self.inner.range(key(0)..key(serial)).map(|it| it.2);
        let mut earlier = Vec::from_iter(delivered.filter(|it| *it < at));
        // Chunks before the latest first chunk belong to another message with the same uuid.
        let is_first = |it: &&Position| self.chunks.get(it).is_some_and(|it| it.chunk.is_first());
        let first = earlier.iter().filter(is_first).max().copied();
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

    /// Continues the sweep, and returns the approximate memory.
    pub(super) fn measure(&mut self, pending: &PendingAcks) -> usize {
        self.sweep(pending, SWEEP_STEPS_AT_REST);
        (5 * self.chunks.len() + 2 * self.incomplete.len()) * POSITION_BYTES
    }
}

/// The unacknowledged messages of a consumer, or of the whole subscription, without the chunks of incomplete messages.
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

/// A consumer of any subscription type gets a chunk.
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
    if sub.dispatcher.tracks_pending() {
        sub.held_chunks
            .get_or_insert_default()
            .sent(at, chunk, consumer, &sub.pending_acks);
    }
}
