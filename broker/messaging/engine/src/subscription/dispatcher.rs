//! Chooses the consumer for the next entry, by the type of the subscription.
//!
//! A dispatcher only decides. Permits, pending acks and redelivery are the same for all types ([`super::permits`],
//! [`super::pending_acks`], [`super::consumers`]).

use super::chunks::{Chunk, ChunkRouter};
use super::consumers::{Consumer, ConsumerSet};
use super::content::DispatchHashKind;
use super::key_shared::KeySharedDispatcher;
use super::leftovers::DeferredDropQueue;
use super::single::SingleActiveDispatcher;
use super::sticky::{HashSlot, HashSlotAssignmentError, HashSlotAssignmentMode};
use crate::base::keys::ConsumerKey;
use crate::context::settings::Settings;
use crate::message::{OpenConsumer, SubType};
use vela_log::Position;

/// The properties of an entry that a dispatcher uses to choose a consumer.
#[derive(Copy, Clone, Debug)]
pub(crate) struct EntryDispatchKeys {
    pub(crate) position: Position,
    /// Set if the entry is a chunk.
    pub(crate) chunk: Option<Chunk>,
    /// The hash of the key; 0 if the dispatcher ignores keys.
    pub(crate) key_hash: u32,
}

/// The dispatcher's decision for an entry.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) enum DispatchDecision {
    /// The entry goes to this consumer.
    Send(ConsumerKey),
    /// The entry waits for a consumer that cannot take it now. The dispatcher keeps it and offers it again, and
    /// dispatch continues with later entries.
    Aside,
    /// No consumer can take the entry, so the subscription waits.
    Nobody,
}

/// The part of a subscription that depends on its type.
#[derive(Debug)]
pub(crate) enum Dispatcher {
    /// Exclusive and Failover.
    Single {
        failover: bool,
        single: SingleActiveDispatcher,
    },
    Shared(ChunkRouter),
    KeyShared(Box<KeySharedDispatcher>),
}

impl Default for Dispatcher {
    fn default() -> Self {
        Dispatcher::Single {
            failover: false,
            single: SingleActiveDispatcher::default(),
        }
    }
}

impl Dispatcher {
    /// Creates an empty dispatcher of the subscription type that the consumer requests.
    ///
    /// # Errors
    /// The consumer's hash ranges are invalid.
    pub(crate) fn new(
        open: &OpenConsumer,
        settings: &Settings,
    ) -> Result<Self, HashSlotAssignmentError> {
        Ok(match open.sub_type {
            SubType::Exclusive | SubType::Failover => {
                SingleActiveDispatcher::check(open)?;
                Dispatcher::Single {
                    failover: open.sub_type == SubType::Failover,
                    single: SingleActiveDispatcher::default(),
                }
            }
            SubType::Shared => Dispatcher::Shared(ChunkRouter::default()),
            SubType::KeyShared => {
                let keys = KeySharedDispatcher::new(open.key_shared.as_ref(), settings);
                keys.check(open.key_shared.as_ref())?;
                Dispatcher::KeyShared(Box::new(keys))
            }
        })
    }

    /// The policies of two Key_Shared dispatchers, if they differ.
    pub(crate) fn policy_mismatch(&self, other: &Dispatcher) -> Option<(String, String)> {
        match (self, other) {
            (Dispatcher::KeyShared(one), Dispatcher::KeyShared(other))
                if one.policy() != other.policy() =>
            {
                Some((one.policy().to_string(), other.policy().to_string()))
            }
            _ => None,
        }
    }

    /// Checks that one more consumer may join.
    ///
    /// # Errors
    /// The consumer cannot have the hash ranges that it asks for.
    pub(crate) fn check(&self, open: &OpenConsumer) -> Result<(), HashSlotAssignmentError> {
        match self {
            Dispatcher::KeyShared(keys) => keys.check(open.key_shared.as_ref()),
            _ => Ok(()),
        }
    }

    /// The Key_Shared state, if the subscription has that type.
    #[inline]
    pub(crate) fn keys(&self) -> Option<&KeySharedDispatcher> {
        match self {
            Dispatcher::KeyShared(keys) => Some(keys),
            _ => None,
        }
    }

    /// Returns the kind of hash by which this dispatcher routes entries.
    #[inline]
    pub(crate) fn hash_kind(&self) -> DispatchHashKind {
        match self {
            Dispatcher::Single { single, .. } if single.filters() => DispatchHashKind::Key,
            Dispatcher::Single { .. } | Dispatcher::Shared(_) => DispatchHashKind::Nothing,
            Dispatcher::KeyShared(keys)
                if keys.policy().mode == HashSlotAssignmentMode::Buckets =>
            {
                DispatchHashKind::Bucket
            }
            Dispatcher::KeyShared(_) => DispatchHashKind::Key,
        }
    }

    /// Whether any consumer wants an entry with this key hash. Otherwise the entry is skipped, and not offered again.
    #[inline]
    pub(crate) fn wants(&self, key_hash: u32) -> bool {
        match self {
            Dispatcher::Single { single, .. } => single.wants(key_hash),
            Dispatcher::Shared(_) | Dispatcher::KeyShared(_) => true,
        }
    }

    pub(crate) fn sub_type(&self) -> SubType {
        match self {
            Dispatcher::Single { failover: true, .. } => SubType::Failover,
            Dispatcher::Single { .. } => SubType::Exclusive,
            Dispatcher::Shared(_) => SubType::Shared,
            Dispatcher::KeyShared(_) => SubType::KeyShared,
        }
    }

    /// Whether delivered entries are tracked as pending acks. Otherwise only the cursor knows what is unacknowledged.
    #[inline]
    pub(crate) fn tracks_pending(&self) -> bool {
        !matches!(self, Dispatcher::Single { .. })
    }

    /// Whether this consumer receives messages, now or once a change of the active consumer has taken effect.
    pub(crate) fn is_active(&self, index: ConsumerKey) -> bool {
        match self {
            Dispatcher::Single { single, .. } => single.active() == Some(index),
            Dispatcher::Shared(_) | Dispatcher::KeyShared(_) => true,
        }
    }

    /// Whether this consumer receives messages now.
    pub(crate) fn is_served(&self, index: ConsumerKey) -> bool {
        match self {
            Dispatcher::Single { single, .. } => {
                single.active() == Some(index) && single.takeover_at().is_none()
            }
            Dispatcher::Shared(_) | Dispatcher::KeyShared(_) => true,
        }
    }

    /// The Failover state, if the subscription has that type.
    pub(crate) fn failover(&mut self) -> Option<&mut SingleActiveDispatcher> {
        match self {
            Dispatcher::Single {
                failover: true,
                single,
            } => Some(single),
            _ => None,
        }
    }

    /// Adds a consumer. `topic` is the topic's full name, and `partition` its partition index.
    pub(crate) fn joined(
        &mut self,
        index: ConsumerKey,
        consumer: &Consumer,
        open: &OpenConsumer,
        topic: &str,
        partition: i32,
        settings: &Settings,
    ) {
        match self {
            Dispatcher::Single { failover, single } => {
                single.join(index, consumer, topic);
                if !*failover {
                    single.want(index, open);
                    single.elect(partition, settings);
                }
            }
            Dispatcher::Shared(_) => {}
            Dispatcher::KeyShared(keys) => keys.joined(index, consumer, open.key_shared.as_ref()),
        }
    }

    /// Removes a consumer. Returns the entries that waited for it, which are to be replayed.
    pub(crate) fn left(&mut self, index: ConsumerKey) -> Vec<Position> {
        match self {
            Dispatcher::Single { single, .. } => single.leave(index),
            Dispatcher::Shared(chunks) => return chunks.left(index),
            Dispatcher::KeyShared(keys) => keys.left(index),
        }
        Vec::new()
    }

    /// Drops the Key_Shared draining statistics that a consumer's entries produced after the
    /// consumer left.
    pub(crate) fn forget_drained(&mut self, index: ConsumerKey) {
        if let Dispatcher::KeyShared(keys) = self {
            keys.forget_drained(index);
        }
    }

    /// Returns the approximate memory of the entries that wait (are parked) for a particular
    /// consumer, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Dispatcher::Single { .. } => 0,
            Dispatcher::Shared(chunks) => chunks.parked_bytes(),
            Dispatcher::KeyShared(keys) => keys.bytes(),
        }
    }

    /// Returns the approximate memory that stays allocated when nothing is in flight, in bytes.
    pub(crate) fn kept_bytes(&self) -> usize {
        match self {
            Dispatcher::Single { .. } => 0,
            Dispatcher::Shared(chunks) => chunks.bound_bytes(),
            Dispatcher::KeyShared(keys) => keys.table_bytes(),
        }
    }

    /// Prepares the dispatcher for a dispatch pass.
    pub(crate) fn begin_pass(
        &mut self,
        consumers: &ConsumerSet,
        mark_delete: Position,
        settings: &Settings,
    ) {
        if let Dispatcher::KeyShared(keys) = self {
            keys.begin_pass(consumers, mark_delete, settings);
        }
    }

    /// Whether a consumer can receive an entry.
    #[inline]
    pub(crate) fn is_ready(&self, consumers: &ConsumerSet) -> bool {
        match self {
            Dispatcher::Single { single, .. } => single.is_ready(consumers),
            Dispatcher::Shared(_) | Dispatcher::KeyShared(_) => consumers.is_ready(),
        }
    }

    /// Chooses the consumer for an entry. If the result is [`DispatchDecision::Aside`], the
    /// dispatcher keeps the entry until its consumer can receive it.
    #[inline(always)]
    pub(crate) fn choose(
        &mut self,
        consumers: &mut ConsumerSet,
        candidate: &EntryDispatchKeys,
        settings: &Settings,
    ) -> DispatchDecision {
        let to = match self {
            Dispatcher::Single { single, .. } => single.choose(consumers, settings),
            Dispatcher::Shared(chunks) => {
                // A chunk follows the earlier chunks of its message, regardless of the round robin.
                let owner = candidate
                    .chunk
                    .and_then(|chunk| chunks.owner(chunk, candidate.position));
                match owner.and_then(|owner| consumers.find(owner).map(|c| (owner, c))) {
                    Some((owner, consumer)) if consumer.available() => Some(owner),
                    Some((owner, _)) => {
                        return match chunks.park(candidate.position, owner) {
                            true => DispatchDecision::Aside,
                            false => DispatchDecision::Nobody,
                        };
                    }
                    None => consumers.pick(settings.dispatcher_max_round_robin_batch_size),
                }
            }
            Dispatcher::KeyShared(keys) => return keys.choose(consumers, candidate),
        };
        to.map_or(DispatchDecision::Nobody, DispatchDecision::Send)
    }

    /// Records that an entry was sent to the chosen consumer. Returns `true` if the dispatcher had
    /// to forget which consumer receives another chunked message.
    #[inline(always)]
    pub(crate) fn sent(&mut self, candidate: &EntryDispatchKeys, index: ConsumerKey) -> bool {
        match (self, candidate.chunk) {
            (Dispatcher::Shared(chunks), Some(chunk)) => {
                chunks.sent(chunk, candidate.position, index)
            }
            _ => false,
        }
    }

    /// Returns the Key_Shared hash slot of an entry's key, or 0 for other subscription types.
    #[inline]
    pub(crate) fn slot(&self, candidate: &EntryDispatchKeys) -> HashSlot {
        self.keys().map_or(0, |keys| keys.slot(candidate))
    }

    /// Records that an entry is pending at a consumer. Returns `false` if that would break per-key
    /// ordering.
    #[inline(always)]
    pub(crate) fn admit(
        &mut self,
        index: ConsumerKey,
        slot: HashSlot,
        chunk: Option<Chunk>,
    ) -> bool {
        match self {
            Dispatcher::KeyShared(keys) => keys.admit(index, slot, chunk),
            _ => true,
        }
    }

    /// Records that an entry is no longer pending at a consumer. Returns `true` if that unblocks
    /// another entry.
    #[inline(always)]
    pub(crate) fn released(&mut self, index: ConsumerKey, slot: HashSlot) -> bool {
        match self {
            Dispatcher::KeyShared(keys) => keys.released(index, slot),
            _ => false,
        }
    }

    /// Requeues an entry that is not pending at any consumer. Returns `false` if the caller must
    /// add it to the replay set instead.
    pub(crate) fn put_back(&mut self, position: Position, slot: HashSlot) -> bool {
        match self {
            Dispatcher::KeyShared(keys) => {
                keys.put_back(position, slot);
                true
            }
            _ => false,
        }
    }

    /// Whether new entries may be read.
    #[inline]
    pub(crate) fn may_read_new(&self) -> bool {
        self.keys().is_none_or(KeySharedDispatcher::reads_on)
    }

    /// Returns whether an entry that waits for a particular consumer could be delivered now.
    /// Intended for tests: it scans all such entries.
    pub(crate) fn has_aside(&self, consumers: &ConsumerSet) -> bool {
        match self {
            Dispatcher::Single { .. } => false,
            Dispatcher::Shared(chunks) => chunks
                .parked()
                .any(|(_, owner)| consumers.find(owner).is_some_and(Consumer::available)),
            Dispatcher::KeyShared(keys) => keys.has_next(consumers),
        }
    }

    /// Returns the first entry that was waiting (parked) for a particular consumer and can be
    /// delivered now.
    #[inline(always)]
    pub(crate) fn next_parked(&mut self, consumers: &ConsumerSet) -> Option<Position> {
        match self {
            Dispatcher::Single { .. } => None,
            Dispatcher::Shared(chunks) => chunks.parked().find_map(|(position, owner)| {
                consumers
                    .find(owner)
                    .is_some_and(Consumer::available)
                    .then_some(position)
            }),
            Dispatcher::KeyShared(keys) => keys.next(consumers),
        }
    }

    /// Returns the number of entries at or after `first` that wait (are parked) for a particular
    /// consumer.
    pub(crate) fn aside_from(&self, first: Position) -> usize {
        match self {
            Dispatcher::Single { .. } => 0,
            Dispatcher::Shared(chunks) => chunks.parked().filter(|(at, _)| *at >= first).count(),
            Dispatcher::KeyShared(keys) => keys.waiting_from(first),
        }
    }

    /// Returns the entries that wait (are parked) for a particular consumer, in log order.
    pub(super) fn all_aside(&self) -> Box<dyn Iterator<Item = Position> + '_> {
        match self {
            Dispatcher::Single { .. } => Box::new(std::iter::empty()),
            Dispatcher::Shared(chunks) => Box::new(chunks.parked().map(|(at, _)| at)),
            Dispatcher::KeyShared(keys) => Box::new(keys.all_waiting()),
        }
    }

    pub(crate) fn is_aside(&self, position: Position) -> bool {
        match self {
            Dispatcher::Single { .. } => false,
            Dispatcher::Shared(chunks) => chunks.is_parked(position),
            Dispatcher::KeyShared(keys) => keys.waits(position),
        }
    }

    /// Removes an entry that was waiting (parked) for a particular consumer, when it is delivered
    /// or acknowledged. Returns `true` if that frees capacity for new entries.
    pub(crate) fn remove_parked(&mut self, position: Position) -> bool {
        match self {
            Dispatcher::Single { .. } => false,
            Dispatcher::Shared(chunks) => {
                chunks.unpark(position);
                false
            }
            Dispatcher::KeyShared(keys) => keys.forget(position),
        }
    }

    pub(crate) fn rewind(&mut self, leftovers: &mut DeferredDropQueue) {
        match self {
            Dispatcher::Single { single, .. } => single.end_pass(),
            Dispatcher::Shared(chunks) => chunks.clear(),
            Dispatcher::KeyShared(keys) => keys.rewind(leftovers),
        }
    }

    pub(crate) fn end_pass(&mut self) {
        if let Dispatcher::Single { single, .. } = self {
            single.end_pass();
        }
    }
}
