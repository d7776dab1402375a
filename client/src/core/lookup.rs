//! The steps by which a producer, consumer, topic list watcher or request reaches its broker: topic
//! lookup, connecting, sending its first command and retrying.

use super::backoff::{Backoff, BackoffConfig};
use super::{CallKey, ConnKey, ConsumerKey, Nanos, ProducerKey, WatchKey};
use crate::error::Error;
use vela_proto::ServerError;

/// A producer, consumer, topic list watcher, one-off request, or watcher of a scalable topic's
/// segment layout, which needs a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum ConnectionRequester {
    Producer(ProducerKey),
    Consumer(ConsumerKey),
    Watch(WatchKey),
    Call(CallKey),
    Layout(WatchKey),
}

/// The command to send on a connection once it is ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PostConnectAction {
    /// Send LOOKUP.
    Lookup { authoritative: bool, redirects: u32 },
    /// Send PRODUCER, SUBSCRIBE, or the command of a one-off request.
    Open,
}

/// The current stage of looking up a broker, connecting to it, and sending it PRODUCER, SUBSCRIBE
/// or another request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BrokerConnectStage {
    /// Not connected. A new attempt starts at time `at`.
    Retry { at: Nanos },
    /// Waiting for the connection to become ready.
    Connecting {
        conn: ConnKey,
        step: PostConnectAction,
    },
    /// Waiting for the response to LOOKUP.
    LookingUp { conn: ConnKey, redirects: u32 },
    /// Waiting for the response to PRODUCER, SUBSCRIBE, or a one-off request.
    Opening { conn: ConnKey },
    /// The broker has queued the producer until it gets exclusive access (WaitForExclusive).
    Queued { conn: ConnKey },
    /// The broker has accepted the producer, consumer or watcher on this connection.
    Attached { conn: ConnKey },
}

/// The lookup, connection and retry state of one producer, consumer, watcher or request.
#[derive(Debug)]
pub(crate) struct BrokerConnectState {
    pub(crate) place: BrokerConnectStage,
    pub(crate) backoff: Backoff,
    /// Whether the producer, consumer or watcher has been opened at a broker before. If so,
    /// reconnection is retried without a time limit.
    pub(crate) established: bool,
    /// The deadline for opening the producer, consumer, watcher or request at a broker for the
    /// first time.
    pub(crate) give_up_at: Nanos,
    /// The error of the last failed attempt.
    pub(crate) last_error: Option<Error>,
    /// The URL of the topic's new broker, if the previous broker named it when closing the producer
    /// or consumer. The next attempt uses it and skips the lookup.
    pub(crate) assigned: Option<String>,
    /// The time at which a broker last closed this producer or consumer.
    pub(crate) moved_at: Option<Nanos>,
    /// The service URL of the cluster to which the topic has migrated, used for later lookups.
    pub(crate) service: Option<String>,
    /// The deadline of the earliest timer set for this producer, consumer, watcher or request.
    pub(crate) armed: Nanos,
}

impl BrokerConnectState {
    pub(crate) fn new(backoff: BackoffConfig, now: Nanos, timeout: Nanos) -> Self {
        Self {
            place: BrokerConnectStage::Retry { at: now },
            backoff: Backoff::new(backoff),
            established: false,
            give_up_at: now.saturating_add(timeout),
            last_error: None,
            assigned: None,
            moved_at: None,
            service: None,
            armed: Nanos::MAX,
        }
    }

    /// Returns the connection that is in use or being waited for.
    pub(crate) fn conn(&self) -> Option<ConnKey> {
        match self.place {
            BrokerConnectStage::Retry { .. } => None,
            BrokerConnectStage::Connecting { conn, .. }
            | BrokerConnectStage::LookingUp { conn, .. }
            | BrokerConnectStage::Opening { conn }
            | BrokerConnectStage::Queued { conn }
            | BrokerConnectStage::Attached { conn } => Some(conn),
        }
    }

    pub(crate) fn attached(&self) -> Option<ConnKey> {
        match self.place {
            BrokerConnectStage::Attached { conn } => Some(conn),
            _ => None,
        }
    }

    /// Returns whether the operation timeout applies. It does until a broker first accepts the
    /// producer, consumer, watcher or request, except while a producer is queued for exclusive
    /// access.
    fn is_limited(&self) -> bool {
        !self.established
            && !matches!(
                self.place,
                BrokerConnectStage::Queued { .. } | BrokerConnectStage::Attached { .. }
            )
    }

    pub(crate) fn poll_timeout(&self) -> Option<Nanos> {
        let retry = match self.place {
            BrokerConnectStage::Retry { at } => Some(at),
            _ => None,
        };
        let limit = self.is_limited().then_some(self.give_up_at);
        match (retry, limit) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        }
    }

    /// Returns whether the first creation of the producer, consumer or watcher, or the request, has
    /// timed out.
    pub(crate) fn is_over(&self, now: Nanos) -> bool {
        self.is_limited() && self.give_up_at <= now
    }

    /// Records that the broker has accepted the producer, consumer or watcher on `conn`, and resets
    /// the backoff.
    pub(crate) fn succeeded(&mut self, conn: ConnKey) {
        self.place = BrokerConnectStage::Attached { conn };
        self.established = true;
        self.last_error = None;
        self.backoff.reset();
    }
}

/// Returns whether an attempt that failed with `error` should be retried.
pub(crate) fn is_retriable(error: &Error, established: bool) -> bool {
    let Error::Broker { code, .. } = error else {
        let passing = matches!(
            error,
            Error::Connection(_) | Error::Timeout { .. } | Error::Protocol(_)
        );
        return established || passing;
    };
    let terminal = matches!(
        code,
        ServerError::TopicNotFound
            | ServerError::TopicTerminatedError
            | ServerError::ProducerFenced
            | ServerError::InvalidTopicName
    );
    let fatal_at_first = matches!(
        code,
        ServerError::AuthenticationError
            | ServerError::AuthorizationError
            | ServerError::ConsumerBusy
            | ServerError::UnsupportedVersionError
            | ServerError::SubscriptionNotFound
            | ServerError::ProducerBusy
            | ServerError::IncompatibleSchema
            | ServerError::ConsumerAssignError
            | ServerError::NotAllowedError
            | ServerError::ProducerBlockedQuotaExceededException
    );
    !terminal && (established || !fatal_at_first)
}
