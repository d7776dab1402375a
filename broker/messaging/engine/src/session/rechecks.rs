//! Rechecks rejected requests in a cluster, where this broker's copy of the metadata may lag behind
//! the store.
//!
//! The connection keeps each request that depends on metadata until it is answered. If the response
//! is an error that clients do not retry, the connection withholds it. Once the metadata copy has
//! caught up, the request is handled a second time, and the client gets that second response. The
//! connection's other commands continue meanwhile.

use std::collections::{BTreeMap, VecDeque};

use vela_base::invariant::broken;
use vela_base::sparse::ConstEmptyCollection;
use vela_codec::{Frame, decode_command};
use vela_limiter::{Charge, Kind};
use vela_proto::{BaseCommand, ServerError, base_command::Type};

use super::{ClientRequestRejection, ConnectionStage, PerCoreSessions, Session, SessionConnection};
use super::{authorization, memory, transactions, turns};
use crate::base::error_code;
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::wire::reply;

/// Maximum number of error responses that one connection holds back until their requests are
/// rechecked with fresh metadata. Further requests are answered at once, usually with a retriable
/// error (see [`refuse_unconfirmed`]), so that other commands never wait.
const MAX_WITHHELD: usize = 4096;
/// Estimated memory of a request that is kept so it can be rechecked with fresh metadata, in bytes:
/// without its frame, but with a typical error message.
const REQUEST_BYTES: u64 = 512;

/// A client-chosen id. Each variant is a separate id space.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd)]
pub(super) enum ClientChosenId {
    Request(u64),
    Producer(u64),
    Consumer(u64),
    Member(u64),
    Layout(u64),
    TopicWatcher(u64),
    ScalableWatcher(u64),
}

struct RequestAwaitingMetadataSync {
    kind: Type,
    /// The id that the request's response carries.
    number: u64,
    /// The id of the producer, consumer, topic layout watch (V5 API) or topic list watcher that the
    /// request opens.
    subject: Option<ClientChosenId>,
    /// The transaction id that the request's response must include.
    transaction: Option<(u64, u64)>,
    /// The request asks whether something exists, so clients treat `TopicNotFound` as a normal answer.
    is_probe: bool,
    /// A copy of the request's frame, for handling it again; `None` if there was no memory for the
    /// copy.
    frame: Option<(Frame, Charge)>,
}

struct DeferredRequestRejection {
    request: RequestAwaitingMetadataSync,
    refusal: ClientRequestRejection,
    /// The number of the metadata cache synchronization that must finish before the rejected
    /// request is handled again.
    round: u64,
}

/// The requests of one connection that are handled again with fresh metadata if they are rejected.
#[derive(Default)]
pub(super) struct StaleMetadataRetries {
    /// The pending requests, keyed by the id of their response.
    unanswered: BTreeMap<ClientChosenId, RequestAwaitingMetadataSync>,
    /// Maps each producer, consumer or watcher being opened to the id of its pending request's
    /// response.
    by_subject: BTreeMap<ClientChosenId, ClientChosenId>,
    /// The rejected requests that wait for this broker's metadata cache to catch up with the store,
    /// oldest first.
    withheld: VecDeque<DeferredRequestRejection>,
}

impl ConstEmptyCollection for StaleMetadataRetries {
    const EMPTY: &'static Self = &Self {
        unanswered: BTreeMap::new(),
        by_subject: BTreeMap::new(),
        withheld: VecDeque::new(),
    };

    fn is_empty(&self) -> bool {
        self.unanswered.is_empty() && self.withheld.is_empty()
    }
}

impl StaleMetadataRetries {
    #[inline]
    pub(super) fn has_withheld(&self) -> bool {
        !self.withheld.is_empty()
    }

    fn remove(&mut self, id: ClientChosenId) -> Option<RequestAwaitingMetadataSync> {
        let request = self.unanswered.remove(&id)?;
        if let Some(subject) = &request.subject {
            self.by_subject.remove(subject);
        }
        Some(request)
    }
}

/// Returns the id of the producer, consumer, topic layout watch (V5 API) or topic list watcher that
/// a command opens or closes.
pub(super) fn subject_of(kind: Type, command: &BaseCommand) -> Option<ClientChosenId> {
    Some(match kind {
        Type::Producer => ClientChosenId::Producer(command.producer.as_ref()?.producer_id),
        Type::CloseProducer => {
            ClientChosenId::Producer(command.close_producer.as_ref()?.producer_id)
        }
        Type::Subscribe => ClientChosenId::Consumer(command.subscribe.as_ref()?.consumer_id),
        Type::CloseConsumer => {
            ClientChosenId::Consumer(command.close_consumer.as_ref()?.consumer_id)
        }
        Type::ScalableTopicSubscribe => {
            ClientChosenId::Member(command.scalable_topic_subscribe.as_ref()?.consumer_id)
        }
        Type::ScalableTopicUnsubscribe => {
            ClientChosenId::Member(command.scalable_topic_unsubscribe.as_ref()?.consumer_id)
        }
        Type::ScalableTopicLookup => {
            ClientChosenId::Layout(command.scalable_topic_lookup.as_ref()?.session_id)
        }
        Type::ScalableTopicClose => {
            ClientChosenId::Layout(command.scalable_topic_close.as_ref()?.session_id)
        }
        Type::WatchTopicList => {
            ClientChosenId::TopicWatcher(command.watch_topic_list.as_ref()?.watcher_id)
        }
        Type::WatchTopicListClose => {
            ClientChosenId::TopicWatcher(command.watch_topic_list_close.as_ref()?.watcher_id)
        }
        Type::WatchScalableTopics => {
            ClientChosenId::ScalableWatcher(command.watch_scalable_topics.as_ref()?.watch_id)
        }
        Type::WatchScalableTopicsClose => {
            ClientChosenId::ScalableWatcher(command.watch_scalable_topics_close.as_ref()?.watch_id)
        }
        _ => return None,
    })
}

/// Returns the request id and the transaction id, if any, of a request that names a topic or a
/// namespace.
fn request_of(kind: Type, command: &BaseCommand) -> Option<(u64, Option<(u64, u64)>)> {
    Some(match kind {
        Type::AddPartitionToTxn => {
            let add = command.add_partition_to_txn.as_ref()?;
            (
                add.request_id,
                Some((add.txnid_most_bits(), add.txnid_least_bits())),
            )
        }
        Type::AddSubscriptionToTxn => {
            let add = command.add_subscription_to_txn.as_ref()?;
            (
                add.request_id,
                Some((add.txnid_most_bits(), add.txnid_least_bits())),
            )
        }
        _ => (authorization::response_id(kind, command)?, None),
    })
}

/// Returns the id that the response to a request carries.
pub(super) fn id_of(kind: Type, number: u64) -> ClientChosenId {
    match kind {
        Type::ScalableTopicLookup => ClientChosenId::Layout(number),
        Type::WatchScalableTopics => ClientChosenId::ScalableWatcher(number),
        _ => ClientChosenId::Request(number),
    }
}

/// Whether a request asks if something exists, so that `TopicNotFound` is a normal answer.
pub(super) fn is_probe(kind: Type, command: &BaseCommand) -> bool {
    let lookup = command.partition_metadata.as_ref();
    kind == Type::GetSchema
        || lookup.is_some_and(|it| it.metadata_auto_creation_enabled == Some(false))
}

/// Extracts the id, the error code and the error message from a response to a metadata-dependent
/// request.
pub(super) fn response_of(command: &BaseCommand) -> Option<(ClientChosenId, Option<i32>, &str)> {
    macro_rules! fields {
        ($body:ident) => {
            fields!($body, Request, request_id, error, message)
        };
        ($body:ident, $range:ident, $id:ident, $error:ident, $text:ident) => {
            (command.$body.as_ref())
                .map(|it| (ClientChosenId::$range(it.$id), it.$error, it.$text()))
        };
    }
    let plain = |request_id| (ClientChosenId::Request(request_id), None, "");
    match Type::try_from(command.r#type).ok()? {
        Type::Error => (command.error.as_ref()).map(|it| {
            (
                ClientChosenId::Request(it.request_id),
                Some(it.error),
                &*it.message,
            )
        }),
        Type::Success => Some(plain(command.success.as_ref()?.request_id)),
        Type::ProducerSuccess => Some(plain(command.producer_success.as_ref()?.request_id)),
        Type::GetTopicsOfNamespaceResponse => Some(plain(
            command
                .get_topics_of_namespace_response
                .as_ref()?
                .request_id,
        )),
        Type::WatchTopicListSuccess => {
            Some(plain(command.watch_topic_list_success.as_ref()?.request_id))
        }
        Type::LookupResponse => fields!(lookup_topic_response),
        Type::PartitionedMetadataResponse => fields!(partition_metadata_response),
        Type::ScalableTopicSubscribeResponse => fields!(scalable_topic_subscribe_response),
        Type::AddPartitionToTxnResponse => fields!(add_partition_to_txn_response),
        Type::AddSubscriptionToTxnResponse => fields!(add_subscription_to_txn_response),
        Type::GetSchemaResponse => fields!(
            get_schema_response,
            Request,
            request_id,
            error_code,
            error_message
        ),
        Type::GetOrCreateSchemaResponse => fields!(
            get_or_create_schema_response,
            Request,
            request_id,
            error_code,
            error_message
        ),
        Type::ScalableTopicUpdate => {
            fields!(scalable_topic_update, Layout, session_id, error, message)
        }
        Type::WatchScalableTopicsUpdate => fields!(
            watch_scalable_topics_update,
            ScalableWatcher,
            watch_id,
            error,
            message
        ),
        _ => None,
    }
}

/// Whether an error says that something is missing or forbidden.
fn is_denial(error: ServerError) -> bool {
    matches!(
        error,
        ServerError::AuthorizationError
            | ServerError::TopicNotFound
            | ServerError::SubscriptionNotFound
            | ServerError::NotAllowedError
            | ServerError::IncompatibleSchema
    )
}

/// Whether an error can say that the limit of a policy is reached.
fn is_limit(error: ServerError) -> bool {
    matches!(
        error,
        ServerError::ProducerBusy
            | ServerError::ConsumerBusy
            | ServerError::ProducerBlockedQuotaExceededError
            | ServerError::ProducerBlockedQuotaExceededException
    )
}

/// Keeps a command that is about to be handled for the first time, so that it can be retried with
/// fresh metadata, if its response depends on metadata. Returns the id of that response.
pub(super) fn keep(
    session: &mut Session,
    cx: &mut EngineContext,
    (kind, command): (Type, &BaseCommand),
    frame: &Frame,
) -> Option<ClientChosenId> {
    // The geo-replication sender retries after every error, so its rejected requests need not be
    // rechecked with fresh metadata.
    if cx.cluster.is_none() || session.conn.is_replication_sender() {
        return None;
    }
    let subject = subject_of(kind, command);
    if let Some(subject) = subject {
        cancel(session, cx, subject);
    }
    let (number, transaction) = request_of(kind, command)?;
    let id = id_of(kind, number);
    // The responses to two requests with the same id cannot be told apart.
    if session.conn.rechecks.change(|it| it.remove(id)).is_some() {
        return None;
    }
    let owner = memory::owner(session, Kind::Watchers);
    let bytes = REQUEST_BYTES + frame.len() as u64;
    let copy = || {
        (
            frame.compact(None),
            cx.account.charge(Kind::Watchers, owner, bytes),
        )
    };
    let request = RequestAwaitingMetadataSync {
        kind,
        number,
        subject,
        transaction,
        is_probe: is_probe(kind, command),
        frame: cx.account.has_room(Kind::Watchers, owner, bytes).then(copy),
    };
    session.conn.rechecks.change(|it| {
        it.by_subject.extend(subject.map(|subject| (subject, id)));
        it.unanswered.insert(id, request);
    });
    Some(id)
}

/// Forgets a request that was kept in case it is refused, when it gets no response through
/// [`SessionConnection::send`].
pub(super) fn forget(conn: &mut SessionConnection, id: ClientChosenId) {
    if !conn.unanswered.is_empty() {
        conn.unanswered.remove(&id);
    }
    if !conn.rechecks.is_empty() {
        conn.rechecks.change(|it| it.remove(id));
    }
}

/// Cancels the planned retry, with fresh metadata, of the request that opens `subject` (such as a
/// producer), because the client has closed, reopened or used `subject` without waiting for the
/// response. Repeating the request would make it take effect after the later command.
#[inline(never)]
pub(super) fn cancel(session: &mut Session, cx: &mut EngineContext, subject: ClientChosenId) {
    let withheld = session.conn.rechecks.change(|it| {
        if let Some(id) = it.by_subject.remove(&subject) {
            it.unanswered.remove(&id);
        }
        let index = (it.withheld.iter()).position(|it| it.request.subject == Some(subject))?;
        it.withheld.remove(index)
    });
    if let Some(withheld) = withheld {
        refuse(&mut session.conn, cx, &withheld.request, withheld.refusal);
    }
}

/// Intercepts an outgoing response. Returns `true` if it is an error that was held back until its
/// request is rechecked with fresh metadata, or was replaced by another error.
#[inline(never)]
pub(super) fn withholds(
    conn: &mut SessionConnection,
    cx: &mut EngineContext,
    response: &BaseCommand,
) -> bool {
    if let Some((id, error, text)) = response_of(response)
        && let Some(request) = conn.rechecks.change(|it| it.remove(id))
        && let Some(error) = error.and_then(|it| ServerError::try_from(it).ok())
        && (is_denial(error) || is_limit(error))
        && conn.stage == ConnectionStage::Connected
    {
        if request.frame.is_none() || conn.rechecks.withheld.len() >= MAX_WITHHELD {
            refuse_unconfirmed(conn, cx, &request, (error, text.into()), "is overloaded");
            return true;
        }
        let withheld = DeferredRequestRejection {
            request,
            // Truncate the error message, which can quote a name of any length.
            refusal: (error, text.chars().take(400).collect()),
            round: cx.metadata_sync.join(conn.me),
        };
        conn.rechecks.change(|it| it.withheld.push_back(withheld));
        return true;
    }
    false
}

/// Resumes the sessions that waited for the metadata cache to catch up with the store, and starts
/// the next such synchronization.
pub(super) fn advance(sessions: &mut PerCoreSessions, cx: &mut EngineContext, now: Now) {
    while cx.turn_units > 0
        && let Some(target) = cx.metadata_sync.next_ready()
    {
        // The connection may have ended meanwhile.
        if let Some(session) = sessions.find(target) {
            session.resume_if_unblocked(cx, now);
        }
    }
    cx.effects.metadata_sync |= cx.metadata_sync.start();
}

/// Handles the rejected requests again for which the metadata cache has now caught up with the
/// store. A session that cannot handle a request now is retried later.
#[inline(never)]
pub(super) fn answer_due(session: &mut Session, cx: &mut EngineContext, now: Now) {
    while session.conn.stage == ConnectionStage::Connected
        && session.conn.held_frame.is_none()
        && !session.awaits_answer()
        && (session.conn.rechecks.withheld.front())
            .is_some_and(|it| cx.metadata_sync.has_ended(it.round))
    {
        if cx.turn_units == 0 {
            return cx.metadata_sync.postpone(session.conn.me);
        }
        if let Some(withheld) = session.conn.rechecks.change(|it| it.withheld.pop_front()) {
            let cost = turns::cost(withheld.request.kind).max(1);
            cx.turn_units = cx.turn_units.saturating_sub(cost);
            answer(session, cx, withheld, now);
        }
    }
}

fn answer(
    session: &mut Session,
    cx: &mut EngineContext,
    withheld: DeferredRequestRejection,
    now: Now,
) {
    let mut request = withheld.request;
    match request.frame.take() {
        Some((frame, _)) if cx.metadata_sync.has_succeeded(withheld.round) => {
            repeat(session, cx, request.kind, frame, now)
        }
        _ => {
            let cause = "cannot catch up with the metadata store";
            refuse_unconfirmed(&mut session.conn, cx, &request, withheld.refusal, cause);
        }
    }
}

/// Answers a rejected request that could not be rechecked with fresh metadata. Sends a retriable
/// error instead of the original, unless applications need the original error to keep working while
/// the metadata store is unavailable.
fn refuse_unconfirmed(
    conn: &mut SessionConnection,
    cx: &mut EngineContext,
    request: &RequestAwaitingMetadataSync,
    (error, text): ClientRequestRejection,
    cause: &str,
) {
    // While the Java client retries the schema of one message, all later messages of its producer wait.
    let blocks_sends = request.kind == Type::GetOrCreateSchema;
    if is_limit(error) || blocks_sends || (request.is_probe && error == ServerError::TopicNotFound)
    {
        return refuse(conn, cx, request, (error, text));
    }
    let retriable = match request.transaction {
        Some(_) => ServerError::TransactionCoordinatorNotFound,
        None => error_code::TEMPORARY,
    };
    // Omit the original error's name, because the Go client gives up if it finds that in the text.
    let text = format!(
        "This broker {cause}, so it cannot confirm the following refusal; try again. {text}"
    );
    refuse(conn, cx, request, (retriable, text));
}

fn repeat(session: &mut Session, cx: &mut EngineContext, kind: Type, frame: Frame, now: Now) {
    let Ok(command) = decode_command(frame.command()) else {
        broken!("a command of type {kind:?} cannot be decoded a second time");
        return session.conn.close(cx);
    };
    session.conn.is_repeating = true;
    if authorization::authorize(session, cx, kind, &command) {
        session.request(cx, kind, command, frame, now);
    }
    session.conn.is_repeating = false;
}

fn refuse(
    conn: &mut SessionConnection,
    cx: &mut EngineContext,
    request: &RequestAwaitingMetadataSync,
    (error, text): ClientRequestRejection,
) {
    let (kind, number) = (request.kind, request.number);
    match request.transaction {
        Some(bits) => conn.send(
            cx,
            &transactions::refusal(kind, number, bits, (error, text)),
        ),
        None => authorization::refuse_command(conn, cx, kind, number, error, text),
    }
    // After `ServiceNotReady`, the C++ client resubscribes only if it gets CLOSE_CONSUMER. See
    // `Session::refuse_consumer`.
    if let Some(ClientChosenId::Consumer(id)) = request.subject
        && error == error_code::TEMPORARY
        && conn.peer.is_cpp()
    {
        conn.send(
            cx,
            &reply::close_consumer(id, reply::BrokerServiceUrls::default()),
        );
    }
}
