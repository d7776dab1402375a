//! Chooses the consumer for the next entry, by the type of the subscription.
//!
//! A dispatcher only decides. Permits and the states of entries are the same for all types ([`super::permits`],
//! [`super::entries`], [`super::consumers`]).

use super::consumers::{Consumer, ConsumerSet};
use super::content::DispatchHashKind;
use super::entries::EntryTable;
use super::key_shared::{self, KeySharedDispatcher};
use super::single::SingleActiveDispatcher;
use super::sticky::{HashSlotAssignmentError, HashSlotAssignmentMode, HashSlotAssignmentPolicy};
use crate::base::keys::ConsumerKey;
use crate::context::settings::Settings;
use crate::message::{OpenConsumer, SubType};
use vela_log::Position;

/// The properties of an entry that a dispatcher uses to choose a consumer.
#[derive(Copy, Clone, Debug)]
pub(crate) struct EntryDispatchKeys {
    pub(crate) position: Position,
    /// The hash of the key; 0 if the dispatcher ignores keys.
    pub(crate) key_hash: u32,
}

/// The dispatcher's decision for an entry.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) enum DispatchDecision {
    /// The entry goes to this consumer.
    Send(ConsumerKey),
    /// The entry waits for the consumer of its key, and dispatch continues with later entries.
    Park,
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
    Shared,
    KeyShared(HashSlotAssignmentPolicy),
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
            SubType::Shared => Dispatcher::Shared,
            SubType::KeyShared => {
                let meta = open.key_shared.as_ref();
                KeySharedDispatcher::new(meta, settings).check(meta)?;
                Dispatcher::KeyShared(key_shared::policy(meta))
            }
        })
    }

    /// The policies of two Key_Shared dispatchers, if they differ.
    pub(crate) fn policy_mismatch(&self, other: &Dispatcher) -> Option<(String, String)> {
        match (self, other) {
            (Dispatcher::KeyShared(one), Dispatcher::KeyShared(other)) if one != other => {
                Some((one.to_string(), other.to_string()))
            }
            _ => None,
        }
    }

    /// Returns the kind of hash by which this dispatcher routes entries.
    #[inline]
    pub(crate) fn hash_kind(&self) -> DispatchHashKind {
        match self {
            Dispatcher::Single { single, .. } if single.filters() => DispatchHashKind::Key,
            Dispatcher::Single { .. } | Dispatcher::Shared => DispatchHashKind::Nothing,
            Dispatcher::KeyShared(policy) if policy.mode == HashSlotAssignmentMode::Buckets => {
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
            Dispatcher::Shared | Dispatcher::KeyShared(_) => true,
        }
    }

    pub(crate) fn sub_type(&self) -> SubType {
        match self {
            Dispatcher::Single { failover: true, .. } => SubType::Failover,
            Dispatcher::Single { .. } => SubType::Exclusive,
            Dispatcher::Shared => SubType::Shared,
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
            Dispatcher::Shared | Dispatcher::KeyShared(_) => true,
        }
    }

    /// Whether this consumer receives messages now.
    pub(crate) fn is_served(&self, index: ConsumerKey) -> bool {
        match self {
            Dispatcher::Single { single, .. } => {
                single.active() == Some(index) && single.takeover_at().is_none()
            }
            Dispatcher::Shared | Dispatcher::KeyShared(_) => true,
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
        if let Dispatcher::Single { failover, single } = self {
            single.join(index, consumer, topic);
            if !*failover {
                single.want(index, open);
                single.elect(partition, settings);
            }
        }
    }

    pub(crate) fn left(&mut self, index: ConsumerKey) {
        if let Dispatcher::Single { single, .. } = self {
            single.leave(index);
        }
    }

    /// Whether a consumer can receive an entry.
    #[inline]
    pub(crate) fn is_ready(&self, consumers: &ConsumerSet) -> bool {
        match self {
            Dispatcher::Single { single, .. } => single.is_ready(consumers),
            Dispatcher::Shared | Dispatcher::KeyShared(_) => consumers.is_ready(),
        }
    }

    /// Chooses the consumer for an entry.
    #[inline(always)]
    pub(crate) fn choose(
        &mut self,
        entries: &EntryTable,
        consumers: &mut ConsumerSet,
        candidate: &EntryDispatchKeys,
        settings: &Settings,
    ) -> DispatchDecision {
        let to = match (self, entries.keys()) {
            (Dispatcher::Single { single, .. }, _) => single.choose(consumers, settings),
            (_, Some(keys)) => return keys.choose(consumers, candidate),
            (_, None) => consumers.pick(settings.dispatcher_max_round_robin_batch_size),
        };
        to.map_or(DispatchDecision::Nobody, DispatchDecision::Send)
    }

    pub(crate) fn end_pass(&mut self) {
        if let Dispatcher::Single { single, .. } = self {
            single.end_pass();
        }
    }
}
