//! The error codes of refusals, by the kind of their cause.
//!
//! A client decides by the code whether it retries, and the libraries disagree:
//!
//! | library | retries | source |
//! |---|---|---|
//! | Java | all but a list that has `NotAllowedError` | `PulsarClientException.isRetriableError` |
//! | C++, Python, Node | all but a list that has `NotAllowedError` and `TooManyRequests` | `isResultRetryable` |
//! | Go | nothing at first; almost everything once it has been connected | `reconnectToBroker` |
//! | .NET | only `ServiceNotReady`, `TooManyRequests`, `ConsumerNotFound` and the two busy codes | `DefaultExceptionHandler` |
//!
//! So a cause that passes gets [`TEMPORARY`]. One that the application must remove gets
//! `NotAllowedError`, unless the protocol has a code for it. [`for_client`] makes the exceptions that
//! single libraries need. The simulator checks every error against these rules.

use vela_proto::{BaseCommand, ServerError};

/// The same request can succeed later: after a move, a restart or a repair, or once there is room.
pub(crate) const TEMPORARY: ServerError = ServerError::ServiceNotReady;
/// A request names a consumer that is not open. The broker may have closed it just before.
pub(crate) const NO_CONSUMER: ServerError = ServerError::ConsumerNotFound;
/// An UNSUBSCRIBE, SEEK or GET_LAST_MESSAGE_ID cannot succeed. No library repeats these requests
/// after this code, which is Pulsar's.
pub(crate) const FAILED_CALL: ServerError = ServerError::MetadataError;
/// A replicator is refused, for whatever cause. After any other code it may give up its entry.
pub(crate) const OF_REPLICATOR: ServerError = ServerError::PersistenceError;
/// The refusal of a Go batch that names a transaction. The reopening of its producer gets it too,
/// because after this code the client fails its pending sends instead of resending them.
pub(crate) const BATCH_IN_TRANSACTION: (ServerError, &str) = (
    ServerError::ProducerFenced,
    "a batch of the Go client does not say which of its messages belong to a transaction: \
     set DisableBatching on producers that send in transactions",
);

/// The part of a `ProducerBusy` message which says that the producer's name is in use. The protocol
/// has the same code for a topic's limits, and no other field. The REST gateway of another broker
/// may read it, so it is part of the protocol and must not be reworded.
pub const PRODUCER_NAME_IN_USE: &str = "is already connected to topic";

/// The part of a message which says that the cause of a [`TEMPORARY`] error is the memory limit.
pub(crate) const MEMORY_LIMIT: &str = "(memoryLimit)";

/// Returns whether a client reopens its producer after a SEND_ERROR, and resends from that message on.
pub(crate) fn causes_resend(error: ServerError) -> bool {
    matches!(error, TEMPORARY | OF_REPLICATOR)
}

/// The library that a client is built on.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) enum ClientLibrary {
    Java,
    /// Also the Python and Node clients.
    Cpp,
    Go,
    DotNet,
    Other,
}

/// Returns the form of a refusal that `library` needs, or `None` if it needs no other.
pub(crate) fn for_client(library: ClientLibrary, response: &BaseCommand) -> Option<BaseCommand> {
    let lookup = response.lookup_topic_response.as_ref();
    let partitions = response.partition_metadata_response.as_ref();
    let of_lookup = (lookup.and_then(|it| it.error)).or(partitions.and_then(|it| it.error));
    let code = of_lookup.or(response.error.as_ref().map(|it| it.error))?;
    let (code, prefix) = exception(library, code.try_into().ok()?, of_lookup.is_some())?;
    let text = |it: &str| format!("{prefix}{it}");
    let mut response = response.clone();
    if let Some(it) = &mut response.error {
        (it.error, it.message) = (code as i32, text(&it.message));
    } else if let Some(it) = &mut response.lookup_topic_response {
        (it.error, it.message) = (Some(code as i32), Some(text(it.message())));
    } else if let Some(it) = &mut response.partition_metadata_response {
        (it.error, it.message) = (Some(code as i32), Some(text(it.message())));
    }
    Some(response)
}

/// Returns the code that a library gets in place of `code`, and a prefix for the text.
fn exception(
    library: ClientLibrary,
    code: ServerError,
    is_lookup: bool,
) -> Option<(ServerError, &'static str)> {
    use ClientLibrary::{Cpp, DotNet, Go, Java, Other};
    Some(match (library, code) {
        // These three would close the connection, with all topics on it (`checkServerError`). The
        // C++ client keeps it if the text has this phrase of Pulsar's.
        (Java | Go, TEMPORARY) if is_lookup => (ServerError::MetadataError, ""),
        (Cpp, TEMPORARY) if is_lookup => (TEMPORARY, "Failed to acquire ownership: "),
        // They would retry until their timeout, and report only that.
        (Java | Cpp, ServerError::InvalidTopicName) | (Cpp, ServerError::SubscriptionNotFound) => {
            (ServerError::NotAllowedError, "")
        }
        // The quota policy asks the producer to wait, but this client would give up.
        (DotNet, ServerError::ProducerBlockedQuotaExceededError) => (TEMPORARY, ""),
        // Pulsar's code, by which the Rust client knows that its request has crossed a close.
        (Java | Cpp | Go | Other, NO_CONSUMER) => (FAILED_CALL, ""),
        _ => return None,
    })
}
