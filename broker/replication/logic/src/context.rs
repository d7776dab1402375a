//! The state that all replicators share, and the types that their components exchange.

use std::collections::BTreeSet;
use std::sync::Arc;

use vela_base::backoff::Backoff;
use vela_engine::admin::replication::{ReplicationFailureStage, ReplicatorState};
use vela_engine::name::{TopicDomain, TopicName};
use vela_log::Position;
use vela_proto::{BaseCommand, CommandCloseProducer, ServerError};

use crate::links::ReplicationConnPool;
use crate::wire::command;
use crate::{ReplicationConnId, ReplicationIoAction};

/// The timeout of a request in milliseconds, after which its replicator restarts.
pub(crate) const REQUEST_MS: u64 = 30_000;
/// The initial and the maximum backoff after a failure, in milliseconds.
const PAUSE_MIN_MS: u64 = 100;
const PAUSE_MAX_MS: u64 = 3_000;
/// Number of low bits in each request id that hold the replicator's slot (its index among the
/// active replicators), so that responses are routed without a table of requests.
pub(crate) const SLOT_BITS: u32 = 18;
/// Maximum number of extra connections per target broker for rate-limited replicators. Further such
/// replicators share these connections.
const SLOW_LINKS: usize = 8;
/// Maximum number of characters kept from a peer's error message.
const TEXT_MAX: usize = 400;

/// Returns the backoff in milliseconds after `failures` consecutive failures.
pub(crate) fn pause_ms(failures: u32) -> u64 {
    Backoff::new(PAUSE_MIN_MS, PAUSE_MAX_MS).delay_after(failures.saturating_sub(1))
}

pub(crate) fn slot_of(id: u64) -> usize {
    (id & ((1 << SLOT_BITS) - 1)) as usize
}

/// Identifies a replicator by its topic and target cluster.
pub(crate) struct ReplicatorIdentity {
    pub(crate) topic: TopicName,
    pub(crate) cluster: Arc<str>,
    pub(crate) slot: usize,
    /// Whether the target cluster rate-limits this replicator, which then uses a connection shared
    /// only with other rate-limited replicators.
    pub(crate) is_slowed: bool,
}

impl ReplicatorIdentity {
    /// Returns the index of the extra connection that a rate-limited replicator uses, or `None` for
    /// the normal connection.
    pub(crate) fn lane(&self) -> Option<usize> {
        self.is_slowed.then_some(self.slot % SLOW_LINKS)
    }

    pub(crate) fn is_persistent(&self) -> bool {
        self.topic.domain() == TopicDomain::Persistent
    }
}

/// Identifies a request, producer or consumer on a replication connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ConnectionScopedId {
    pub(crate) link: ReplicationConnId,
    pub(crate) id: u64,
}

/// A failure that makes a replicator restart.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ReplicatorFailure {
    pub(crate) cause: ReplicationFailureStage,
    pub(crate) text: String,
    pub(crate) entry: Option<Position>,
    is_over_quota: bool,
}

impl ReplicatorFailure {
    pub(crate) fn new(cause: ReplicationFailureStage, text: impl AsRef<str>) -> Self {
        Self {
            cause,
            text: text.as_ref().chars().take(TEXT_MAX).collect(),
            entry: None,
            is_over_quota: false,
        }
    }

    pub(crate) fn refused(
        cause: ReplicationFailureStage,
        code: ServerError,
        message: &str,
    ) -> Self {
        Self {
            is_over_quota: matches!(
                code,
                ServerError::ProducerBlockedQuotaExceededError
                    | ServerError::ProducerBlockedQuotaExceededException
            ),
            ..Self::new(cause, format!("{}: {message}", code.as_str_name()))
        }
    }

    /// Creates the failure for an error or other unexpected command that arrived instead of the
    /// expected response.
    pub(crate) fn answered(cause: ReplicationFailureStage, command: &BaseCommand) -> Self {
        match &command.error {
            Some(error) => Self::refused(cause, error.error(), &error.message),
            None => {
                let kind = command.r#type().as_str_name();
                Self::new(cause, format!("the broker sent {kind}"))
            }
        }
    }

    pub(crate) fn overdue(cause: ReplicationFailureStage, request: &str, ms: u64) -> Self {
        let seconds = ms / 1000;
        Self::new(cause, format!("no answer to {request} in {seconds} s"))
    }

    pub(crate) fn at(self, entry: Position) -> Self {
        let entry = Some(entry);
        Self { entry, ..self }
    }

    pub(crate) fn into_state(self) -> ReplicatorState {
        ReplicatorState::Waiting {
            cause: self.cause,
            text: self.text,
            entry: self.entry,
            is_over_quota: self.is_over_quota,
        }
    }
}

/// The usage of the two memory pools that all replicators share, in bytes.
#[derive(Default)]
pub(crate) struct ReplicatorMemoryPools {
    /// The capacity in bytes of each of the two memory pools that replicators share: one for unsent
    /// entries, and one for tracking sent entries.
    pub(crate) size: usize,
    /// The bytes used by entries that were read but cannot be sent yet.
    pub(crate) held: usize,
    /// The bytes used to track sent entries that are waiting for a receipt.
    pub(crate) records: usize,
}

#[derive(Default)]
pub(crate) struct ReplicatorContext {
    /// The name of the local cluster.
    pub(crate) source: String,
    /// The current monotonic time in milliseconds.
    pub(crate) now: u64,
    pub(crate) links: ReplicationConnPool,
    pub(crate) pools: ReplicatorMemoryPools,
    pub(crate) actions: Vec<ReplicationIoAction>,
    /// A scratch buffer for the metadata of the entry being sent.
    pub(crate) metadata: Vec<u8>,
    /// Set during shutdown: the ids of CLOSE_CONSUMER requests that have no response yet. Each
    /// request follows the last ACK of a replicator's consumer on the local broker.
    pub(crate) draining: Option<BTreeSet<u64>>,
    /// The number of warnings that replicators have logged in the current second.
    pub(crate) warnings: u32,
    ids: u64,
}

impl ReplicatorContext {
    pub(crate) fn new(source: String) -> Self {
        Self {
            source,
            ..Self::default()
        }
    }

    /// Returns a new request id. Ids are never reused, so a late response matches no request.
    pub(crate) fn id(&mut self, pair: &ReplicatorIdentity) -> u64 {
        self.ids += 1;
        self.ids << SLOT_BITS | pair.slot as u64
    }

    /// Sends a command with a new request id, and returns the request's handle.
    pub(crate) fn request(
        &mut self,
        pair: &ReplicatorIdentity,
        link: ReplicationConnId,
        command: impl FnOnce(u64) -> BaseCommand,
    ) -> ConnectionScopedId {
        let id = self.id(pair);
        self.links.send(link, &command(id));
        ConnectionScopedId { link, id }
    }

    pub(crate) fn close_producer(
        &mut self,
        pair: &ReplicatorIdentity,
        producer: ConnectionScopedId,
    ) {
        self.request(pair, producer.link, |request_id| {
            let close = CommandCloseProducer {
                producer_id: producer.id,
                request_id,
                ..Default::default()
            };
            command!(CloseProducer, close_producer, close)
        });
    }

    /// Returns the producer name by which a target cluster recognizes a replicator.
    pub(crate) fn producer_name(&self, pair: &ReplicatorIdentity) -> String {
        format!("pulsar.repl.{}-->{}", self.source, pair.cluster)
    }
}
