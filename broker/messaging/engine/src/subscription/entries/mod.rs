//! The table of a subscription's entries that are in flight: read, but not acknowledged.
//!
//! An entry is held by a consumer, or waits in exactly one [`Queue`]. Only a batch that selectors
//! have split can be both, in different parts. Each queue is stored in the form that finds its next
//! entry fastest, and only the [transitions] write them. ARCHITECTURE.md has the diagram.

mod audit;
pub(super) mod batch_mask;
mod bindings;
pub(crate) mod chunks;
pub(super) mod excerpts;
pub(super) mod masked;
mod pending_acks;
pub(super) mod positions;
mod transitions;
pub(super) mod unselected;

use std::collections::{BTreeMap, BTreeSet};

use vela_log::Position;

use self::bindings::Bindings;
use self::chunks::ChunkTable;
use self::excerpts::Excerpts;
use self::masked::MaskedBatches;
pub(crate) use self::pending_acks::{PendingAckEntry, PendingAckRequeueReason, PendingAcks};
pub(super) use self::transitions::{Delivery, Released};
use self::unselected::UnmatchedEntryQueue;
use super::consumers::ConsumerSet;
use super::delayed::DelayedDeliveryTracker;
use super::dispatch::{Search, Transfer};
use super::key_shared::KeySharedDispatcher;
use super::memory::POSITION_BYTES;
use crate::base::chunk::Chunk;
use crate::base::keys::ConsumerKey;

/// What an entry waits for.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) enum Queue {
    /// The consumer of its key.
    Parked,
    /// Any consumer, because it is to be delivered again.
    Returned,
    /// Any consumer, because its delivery time has come.
    Due,
    /// A consumer whose selector matches it.
    Unselected,
}

/// Where an entry of a Shared or Key_Shared subscription is.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) enum EntryState {
    Acknowledged,
    /// Dispatch has not reached the entry.
    Unread,
    /// A consumer has received the entry, or a part of it.
    Held,
    Queued(Queue),
    /// A chunk that follows the last chunk of its message, or waits for it.
    Gathered,
    /// Open transactions have acknowledged the entry.
    Reserved,
    /// The entry waits for its delivery time. Most such entries are not in memory.
    Delayed,
}

/// The state that only chunks, selectors and transactions need.
#[derive(Default)]
struct Extension {
    chunks: ChunkTable,
    search: Option<Box<Search>>,
    transfers: BTreeMap<ConsumerKey, Transfer>,
    bindings: Bindings,
    unselected: UnmatchedEntryQueue,
    excerpts: Excerpts,
    masked: MaskedBatches,
}

/// The entries in flight. Exclusive and Failover subscriptions redeliver by rewinding, so their
/// table has only chunks and parts of batches.
#[derive(Default)]
pub(crate) struct EntryTable {
    held: PendingAcks,
    /// The limits on pending acks bound this queue too, because no new entry is read while it has any.
    returned: BTreeSet<Position>,
    /// On a Key_Shared subscription: the holder and the parked entries of each key.
    keys: Option<Box<KeySharedDispatcher>>,
    /// The entries that wait for their delivery time, or are due.
    pub(crate) delayed: DelayedDeliveryTracker,
    extension: Option<Box<Extension>>,
}

impl EntryTable {
    #[inline]
    pub(crate) fn held(&self) -> &PendingAcks {
        &self.held
    }

    #[inline]
    pub(crate) fn keys(&self) -> Option<&KeySharedDispatcher> {
        self.keys.as_deref()
    }

    #[inline]
    pub(crate) fn chunks(&self) -> Option<&ChunkTable> {
        Some(&self.extension.as_ref()?.chunks).filter(|it| !it.is_empty())
    }

    /// Returns the entry that stands for the message of `at`: its last chunk, or else `at` itself.
    pub(crate) fn message_of(&self, at: Position) -> Position {
        self.chunks().map_or(at, |it| it.last_of(at))
    }

    /// Returns whether chunks may be missing from the table, because memory was short.
    pub(super) fn has_forgotten_chunks(&self) -> bool {
        self.chunks().is_some_and(|it| it.has_forgotten)
    }

    /// Returns whether a transfer or a search is in progress.
    #[inline]
    pub(super) fn is_within_chunks(&self) -> bool {
        (self.extension.as_ref()).is_some_and(|it| !it.transfers.is_empty() || it.search.is_some())
    }

    /// Returns whether a search is in progress that a shortage of memory can pause.
    pub(super) fn has_large_search(&self) -> bool {
        let search = self.extension.as_ref().and_then(|it| it.search.as_ref());
        search.is_some_and(|it| it.excess_bytes() > 0)
    }

    /// Returns the consumers that can receive the next chunk of a transfer.
    pub(super) fn ready_transfers(&self, all: &ConsumerSet) -> impl Iterator<Item = ConsumerKey> {
        let consumers = self.extension.iter().flat_map(|it| it.transfers.keys());
        consumers.copied().filter(|it| all[*it].accepts_chunk())
    }

    pub(super) fn unselected(&self) -> Option<&UnmatchedEntryQueue> {
        Some(&self.extension.as_ref()?.unselected)
    }

    /// Returns the batches that consumers have received in part, if there are any.
    pub(super) fn excerpts(&self) -> Option<&Excerpts> {
        Some(&self.extension.as_ref()?.excerpts).filter(|it| it.bytes() > 0)
    }

    /// Returns the consumer to which a chunk of a non-persistent topic must follow the earlier ones.
    pub(crate) fn bound_consumer(&self, chunk: Chunk) -> Option<ConsumerKey> {
        self.extension.as_ref()?.bindings.consumer_of(chunk)
    }

    fn queues_of(&self, at: Position) -> impl Iterator<Item = Queue> {
        let is_parked = self.keys().is_some_and(|it| it.waits(at));
        let is_unselected = (self.unselected()).is_some_and(|it| it.entries().contains(at));
        let queues = [
            (Queue::Parked, is_parked),
            (Queue::Returned, self.returned.contains(&at)),
            (Queue::Due, self.delayed.is_due(at)),
            (Queue::Unselected, is_unselected),
        ];
        queues.into_iter().filter(|it| it.1).map(|it| it.0)
    }

    pub(super) fn queue_of(&self, at: Position) -> Option<Queue> {
        self.queues_of(at).next()
    }

    /// Returns the state of an entry that is in flight.
    pub(super) fn state(&self, at: Position) -> Option<EntryState> {
        match self.held.get(at) {
            Some(_) => Some(EntryState::Held),
            None => (self.queue_of(at).map(EntryState::Queued))
                .or_else(|| self.chunks()?.contains(at).then_some(EntryState::Gathered)),
        }
    }

    /// Returns the entries of a queue, in log order.
    pub(super) fn queued(&self, queue: Queue) -> Box<dyn Iterator<Item = Position> + '_> {
        match queue {
            Queue::Parked => Box::new(self.keys().into_iter().flat_map(|it| it.all_waiting())),
            Queue::Returned => Box::new(self.returned.iter().copied()),
            Queue::Due => Box::new(self.delayed.all_due()),
            Queue::Unselected => {
                Box::new((self.unselected().into_iter()).flat_map(|it| it.entries().iter()))
            }
        }
    }

    /// Returns the number of queued entries from `first` on.
    pub(super) fn queued_from(&self, first: Position) -> usize {
        let unselected = (self.unselected()).map_or(0, |it| it.entries().len_after(first.before()));
        self.returned.len() - self.returned.range(..first).count()
            + self.keys().map_or(0, |it| it.waiting_from(first))
            + self.delayed.due_from(first)
            + unselected
    }

    #[inline]
    pub(super) fn first_returned(&self) -> Option<Position> {
        self.returned.first().copied()
    }

    /// Returns the next parked entry that can be delivered now.
    #[inline(always)]
    pub(super) fn next_parked(&mut self, consumers: &ConsumerSet) -> Option<Position> {
        self.keys.as_mut()?.next(consumers)
    }

    /// Returns whether a parked entry could be delivered now. Scans all of them.
    pub(super) fn has_deliverable_parked(&self, consumers: &ConsumerSet) -> bool {
        self.keys().is_some_and(|it| it.has_next(consumers))
    }

    /// Whether few enough entries are parked for new ones to be read.
    #[inline]
    pub(super) fn may_read_new(&self) -> bool {
        self.keys().is_none_or(KeySharedDispatcher::reads_on)
    }

    /// Returns the approximate memory in bytes: what a pause of dispatch keeps from growing, and
    /// the tables that stay allocated when nothing is in flight.
    #[inline]
    pub(super) fn bytes(&self) -> (usize, usize) {
        let mut in_flight = self.held.bytes() + self.returned.len() * POSITION_BYTES;
        let mut tables = 0;
        if let Some(keys) = &self.keys {
            (in_flight, tables) = (in_flight + keys.bytes(), keys.table_bytes());
        }
        if let Some(it) = &self.extension {
            let (search, excess) =
                (it.search.as_ref()).map_or((0, 0), |it| (it.bytes(), it.excess_bytes()));
            in_flight += excess
                + it.transfers.values().map(Transfer::bytes).sum::<usize>()
                + it.unselected.bytes()
                + it.excerpts.bytes();
            // A pause would keep dispatch from the chunks that complete these.
            tables += it.chunks.bytes() + search - excess;
            tables += size_of::<Extension>() + it.bindings.bytes() + it.masked.bytes();
        }
        (in_flight, tables)
    }
}
