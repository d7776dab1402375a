//! What all replicators share, and the terms in which their parts talk to each other.

use std::collections::BTreeSet;
use std::sync::Arc;

use vela_base::backoff::Backoff;
use vela_engine::admin::replication::WaitCause;
use vela_engine::name::{Domain, TopicName};
use vela_log::Position;
use vela_proto::{BaseCommand, CommandCloseProducer, ServerError};

use crate::links::Links;
use crate::wire::command;
use crate::{Action, LinkId};

/// How long a request may take, milliseconds. Then its replicator starts again.
pub(crate) const REQUEST_MS: u64 = 30_000;
/// The first and the longest pause after a failure, milliseconds.
const PAUSE_MIN_MS: u64 = 100;
const PAUSE_MAX_MS: u64 = 3_000;
/// The low bits of each id are the slot of its replicator, so an answer needs no table of requests.
pub(crate) const SLOT_BITS: u32 = 18;
/// Links to one broker for the replicators that it slows. More of those share them.
const SLOW_LINKS: usize = 8;
/// Characters of a peer's error that are kept. The rest is cut off.
const TEXT_MAX: usize = 400;

/// The pause after so many failures in a row, milliseconds.
pub(crate) fn pause_ms(failures: u32) -> u64 {
    Backoff::new(PAUSE_MIN_MS, PAUSE_MAX_MS).delay_after(failures.saturating_sub(1))
}

pub(crate) fn slot_of(id: u64) -> usize {
    (id & ((1 << SLOT_BITS) - 1)) as usize
}

/// What identifies a replicator.
pub(crate) struct Pair {
    pub(crate) topic: TopicName,
    pub(crate) cluster: Arc<str>,
    pub(crate) slot: usize,
    /// Its target slows it, so it sends on a link that only such replicators share.
    pub(crate) is_slowed: bool,
}

impl Pair {
    /// Which of the links to a broker it uses.
    pub(crate) fn lane(&self) -> Option<usize> {
        self.is_slowed.then_some(self.slot % SLOW_LINKS)
    }

    pub(crate) fn is_persistent(&self) -> bool {
        self.topic.domain() == Domain::Persistent
    }
}

/// A request, producer or consumer on a link.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Handle {
    pub(crate) link: LinkId,
    pub(crate) id: u64,
}

/// Why a replicator has to start again.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) cause: WaitCause,
    pub(crate) text: String,
    pub(crate) entry: Option<Position>,
}

impl Fault {
    pub(crate) fn new(cause: WaitCause, text: impl AsRef<str>) -> Self {
        Self {
            cause,
            text: text.as_ref().chars().take(TEXT_MAX).collect(),
            entry: None,
        }
    }

    pub(crate) fn refused(cause: WaitCause, code: ServerError, message: &str) -> Self {
        Self::new(cause, format!("{}: {message}", code.as_str_name()))
    }

    /// A command came in place of the expected answer.
    pub(crate) fn answered(cause: WaitCause, command: &BaseCommand) -> Self {
        match &command.error {
            Some(error) => Self::refused(cause, error.error(), &error.message),
            None => {
                let kind = command.r#type().as_str_name();
                Self::new(cause, format!("the broker sent {kind}"))
            }
        }
    }

    pub(crate) fn overdue(cause: WaitCause, request: &str, ms: u64) -> Self {
        let seconds = ms / 1000;
        Self::new(cause, format!("no answer to {request} in {seconds} s"))
    }

    pub(crate) fn at(self, entry: Position) -> Self {
        let entry = Some(entry);
        Self { entry, ..self }
    }
}

/// The two pools that replicators share, bytes.
#[derive(Default)]
pub(crate) struct Pools {
    /// The size of each.
    pub(crate) size: usize,
    /// Entries that were read and cannot be sent yet.
    pub(crate) held: usize,
    /// The records of entries that wait for a receipt.
    pub(crate) records: usize,
}

#[derive(Default)]
pub(crate) struct Context {
    /// The name of the own cluster.
    pub(crate) source: String,
    /// Monotonic milliseconds.
    pub(crate) now: u64,
    pub(crate) links: Links,
    pub(crate) pools: Pools,
    pub(crate) actions: Vec<Action>,
    /// The metadata of the entry that is being sent.
    pub(crate) metadata: Vec<u8>,
    /// Once the broker stops: the CLOSE_CONSUMERs without an answer. Each follows its reader's last ACK.
    pub(crate) draining: Option<BTreeSet<u64>>,
    /// Warnings that replicators have logged in this second.
    pub(crate) warnings: u32,
    ids: u64,
}

impl Context {
    pub(crate) fn new(source: String) -> Self {
        Self {
            source,
            ..Self::default()
        }
    }

    /// An id that was never used, so that a late answer matches nothing.
    pub(crate) fn id(&mut self, pair: &Pair) -> u64 {
        self.ids += 1;
        self.ids << SLOT_BITS | pair.slot as u64
    }

    /// Sends a command under a new id.
    pub(crate) fn request(
        &mut self,
        pair: &Pair,
        link: LinkId,
        command: impl FnOnce(u64) -> BaseCommand,
    ) -> Handle {
        let id = self.id(pair);
        self.links.send(link, &command(id));
        Handle { link, id }
    }

    pub(crate) fn close_producer(&mut self, pair: &Pair, producer: Handle) {
        self.request(pair, producer.link, |request_id| {
            let close = CommandCloseProducer {
                producer_id: producer.id,
                request_id,
                ..Default::default()
            };
            command!(CloseProducer, close_producer, close)
        });
    }

    /// The name by which a target recognises a replicator.
    pub(crate) fn producer_name(&self, pair: &Pair) -> String {
        format!("pulsar.repl.{}-->{}", self.source, pair.cluster)
    }
}
