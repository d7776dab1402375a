//! Transaction commands. Any broker accepts them for any coordinator, and forwards them.

use std::collections::{BTreeMap, BTreeSet};

use vela_codec::{Frame, decode_command};
use vela_limiter::{Charge, Kind, Owner};
use vela_log::transactions::{TxnDecision, TxnId};
use vela_proto::{self as proto, BaseCommand, ServerError, base_command::Type};

use super::{ClientRequestRejection, Session, addresses, authorization};
use crate::access::authorization::{Operation, ProtectedResource};
use crate::admin::transactions::{
    COORDINATORS, TransactionRequest, TransactionResponse, coordinator_topic,
};
use crate::admin::{AdminResponse, InternalAdminCaller};
use crate::base::error_code;
use crate::context::EngineContext;
use crate::layout::ordinary;
use crate::message::{AckedId, SendTransactionInfo, StaticServerError, TransactionalAck};
use crate::name::TopicName;
use crate::wire::reply;

/// Maximum number of transaction requests to coordinators and topics that one connection may have
/// in flight. At the limit, further frames wait.
const MAX_REQUESTS: usize = 1000;

const OFF: StaticServerError = (
    ServerError::NotAllowedError,
    "transactions are off: transactionCoordinatorEnabled",
);
const UNKNOWN: StaticServerError = (ServerError::NotAllowedError, "there is no such transaction");
const NOT_PERSISTENT: StaticServerError = (
    ServerError::NotAllowedError,
    "a non-persistent topic cannot be used in transactions",
);

/// The fields of a transaction command that its response must echo.
#[derive(Copy, Clone, Debug)]
struct TxnCommandIds {
    kind: Type,
    request_id: u64,
    /// The most and the least significant bits of the transaction id.
    bits: (u64, u64),
}

/// A transaction command that has not been answered yet.
#[derive(Debug)]
struct PendingTxnCommand {
    asked: TxnCommandIds,
    /// The topics that must join the transaction once the coordinator has registered them.
    topics: Vec<TopicName>,
    /// Whether the coordinator has answered, so that the command now waits for the topics to join.
    is_joining: bool,
    /// Number of responses from the coordinator or the joining topics that are still outstanding.
    awaited: usize,
    failure: Option<ClientRequestRejection>,
    _charge: Charge,
}

/// A connection's pending transaction commands, by the id of the internal request made for each.
#[derive(Debug, Default)]
pub(super) struct PendingTxnCommands {
    pending: BTreeMap<u64, PendingTxnCommand>,
    /// The size of the pending transaction commands, as counted against the connection's limit
    /// (`MAX_REQUESTS`): one for each command, and one for each of its topics.
    weight: usize,
}

impl PendingTxnCommands {
    pub(super) fn is_full(&self) -> bool {
        self.weight >= MAX_REQUESTS
    }
}

/// The transaction that a SEND or an ACK names.
fn named(
    cx: &EngineContext,
    non_persistent: bool,
    (most, least): (u64, u64),
) -> Result<TxnId, StaticServerError> {
    match () {
        () if !cx.settings.transaction_coordinator_enabled => Err(OFF),
        () if non_persistent => Err(NOT_PERSISTENT),
        () => TxnId::new(most, least).ok_or(UNKNOWN),
    }
}

/// Extracts the transaction of a transactional SEND. The id is read from the command, because the
/// Go client does not put it into the message metadata.
#[cold]
pub(super) fn of_send(
    session: &Session,
    cx: &EngineContext,
    non_persistent: bool,
    frame: &Frame,
) -> Result<Box<SendTransactionInfo>, StaticServerError> {
    let send = decode_command(frame.command())
        .ok()
        .and_then(|command| command.send)
        .ok_or(UNKNOWN)?;
    let bits = (send.txnid_most_bits(), send.txnid_least_bits());
    let (txn, role) = (named(cx, non_persistent, bits)?, owner(session, cx));
    Ok(Box::new(SendTransactionInfo { txn, role }))
}

/// Decodes an ACK that is part of a transaction.
#[cold]
pub(super) fn of_ack(
    session: &Session,
    cx: &EngineContext,
    non_persistent: bool,
    frame: &Frame,
) -> Result<Box<TransactionalAck>, StaticServerError> {
    let ack = decode_command(frame.command())
        .ok()
        .and_then(|command| command.ack)
        .ok_or(UNKNOWN)?;
    let txn = named(
        cx,
        non_persistent,
        (ack.txnid_most_bits(), ack.txnid_least_bits()),
    )?;
    let id = |id: &proto::MessageIdData| {
        let size = u32::try_from(id.batch_size()).unwrap_or(0);
        (
            AckedId {
                position: reply::position(id),
                ack_set: id.ack_set.clone(),
            },
            size,
        )
    };
    let cumulative = ack.ack_type() == proto::command_ack::AckType::Cumulative;
    Ok(Box::new(TransactionalAck {
        txn,
        role: owner(session, cx),
        ids: ack.message_id.iter().map(id).collect(),
        cumulative,
    }))
}

/// Returns whether this is a transaction command type that [`command`] handles.
pub(super) fn handles(cx: &EngineContext, kind: Type) -> bool {
    use Type::{
        AddPartitionToTxn, AddSubscriptionToTxn, EndTxn, NewTxn, TcClientConnectRequest,
        WatchTcAssignments,
    };
    matches!(
        kind,
        TcClientConnectRequest
            | WatchTcAssignments
            | NewTxn
            | AddPartitionToTxn
            | AddSubscriptionToTxn
            | EndTxn
    ) && cx.settings.transaction_coordinator_enabled
}

/// Handles a transaction command. Returns `None` if it lacks the body of its type.
pub(super) fn command(
    session: &mut Session,
    cx: &mut EngineContext,
    kind: Type,
    command: BaseCommand,
) -> Option<()> {
    let asked = |request_id, bits| TxnCommandIds {
        kind,
        request_id,
        bits,
    };
    let (asked, request) = match kind {
        Type::WatchTcAssignments => {
            let update = assignments(session, cx, command.watch_tc_assignments?.watch_id);
            session.conn.send(cx, &update);
            return Some(());
        }
        Type::TcClientConnectRequest => {
            let connect = command.tc_client_connect_request?;
            let found = coordinator(connect.tc_id)
                .map(drop)
                .map_err(|(_, text)| (error_code::TEMPORARY, text));
            let response = response(asked(connect.request_id, (0, 0)), found);
            session.conn.send(cx, &response);
            return Some(());
        }
        Type::NewTxn => {
            let new = command.new_txn?;
            let (role, timeout_ms) = (role(session).to_owned(), new.txn_ttl_millis());
            let open = TransactionRequest::Open { role, timeout_ms };
            let asked = asked(new.request_id, (new.tc_id(), 0));
            (asked, Ok((open, Vec::new())))
        }
        Type::AddPartitionToTxn => {
            let add = command.add_partition_to_txn?;
            let bits = (add.txnid_most_bits(), add.txnid_least_bits());
            let asked = asked(add.request_id, bits);
            let named = add.partitions.iter().map(|topic| (&**topic, None));
            (asked, adding(session, cx, asked, named))
        }
        Type::AddSubscriptionToTxn => {
            let add = command.add_subscription_to_txn?;
            let bits = (add.txnid_most_bits(), add.txnid_least_bits());
            let (asked, named) = (asked(add.request_id, bits), add.subscription.iter());
            let named = named.map(|it| (&*it.topic, Some(&*it.subscription)));
            (asked, adding(session, cx, asked, named))
        }
        _ => {
            let end = command.end_txn?;
            let bits = (end.txnid_most_bits(), end.txnid_least_bits());
            let asked = asked(end.request_id, bits);
            (asked, ending(session, cx, asked, end.txn_action))
        }
    };
    match coordinator(asked.bits.0).and_then(|coordinator| Ok((coordinator, request?))) {
        Ok((coordinator, request)) => ask(session, cx, asked, coordinator, request),
        Err(failure) => session.conn.send(cx, &response(asked, Err(failure))),
    }
    Some(())
}

/// Reserves memory for a command's topic names, which are stored here and in the forwarded request.
/// END_TXN has no names, so it is never rejected.
fn reserve(
    session: &Session,
    cx: &EngineContext,
    topics: &[TopicName],
) -> Result<Charge, ClientRequestRejection> {
    if topics.is_empty() {
        return Ok(Charge::default());
    }
    let sizes = topics.iter().map(|it| size_of_val(it) + it.as_str().len());
    let (owner, bytes) = (Owner::role(role(session)), 2 * sizes.sum::<usize>() as u64);
    let charge = cx.account.reserve(Kind::Transactions, owner, bytes);
    charge.map_err(|it| (ServerError::TransactionCoordinatorNotFound, it.to_string()))
}

/// Passes a transaction command on to its transaction coordinator.
fn ask(
    session: &mut Session,
    cx: &mut EngineContext,
    asked: TxnCommandIds,
    coordinator: TopicName,
    (request, topics): (TransactionRequest, Vec<TopicName>),
) {
    let _charge = match reserve(session, cx, &topics) {
        Ok(charge) => charge,
        Err(failure) => return session.conn.send(cx, &response(asked, Err(failure))),
    };
    // Make the internal request id unique across cores, because the session may move to another
    // core before the responses arrive.
    let call = cx.next_id() * u64::from(cx.cores) + u64::from(cx.core);
    let requests = session.transactions.get_or_insert_default();
    requests.weight += 1 + topics.len();
    let pending = PendingTxnCommand {
        asked,
        topics,
        is_joining: false,
        awaited: 1,
        failure: None,
        _charge,
    };
    requests.pending.insert(call, pending);
    let session = session.conn.me;
    cx.ask_topic(
        coordinator,
        request,
        InternalAdminCaller::Session { session, call },
    );
}

fn coordinator(number: u64) -> Result<TopicName, ClientRequestRejection> {
    let text =
        || format!("There is no transaction coordinator {number}: the broker has {COORDINATORS}");
    coordinator_topic(number).ok_or_else(|| (ServerError::TransactionCoordinatorNotFound, text()))
}

fn transaction(asked: TxnCommandIds) -> Result<TxnId, ClientRequestRejection> {
    let (most, least) = asked.bits;
    TxnId::new(most, least).ok_or_else(|| {
        (
            ServerError::TransactionNotFound,
            format!("Transaction ({most},{least}) is not known"),
        )
    })
}

/// Returns the role that owns the transactions this connection opens. Behind a proxy, that is the
/// original client's role.
fn role(session: &Session) -> &str {
    session
        .principal()
        .map_or("", |it| it.original.as_ref().unwrap_or(&it.role))
}

/// Returns the role whose transactions this connection may use, or `None` for a super user, who may
/// use all.
fn owner(session: &Session, cx: &EngineContext) -> Option<String> {
    let is_super_user = authorization::permits(
        session,
        cx,
        Operation::ManageBroker,
        ProtectedResource::default(),
    )
    .is_ok();
    (!is_super_user).then(|| role(session).to_owned())
}

/// Authorizes the topics to add to a transaction, and builds the coordinator request. Each topic is
/// paired with the subscription to acknowledge on, if any.
fn adding<'a>(
    session: &Session,
    cx: &mut EngineContext,
    asked: TxnCommandIds,
    named: impl Iterator<Item = (&'a str, Option<&'a str>)>,
) -> Result<(TransactionRequest, Vec<TopicName>), ClientRequestRejection> {
    let (txn, mut names, mut topics) = (transaction(asked)?, BTreeSet::new(), Vec::new());
    for (topic, subscription) in named {
        let topic = ordinary(topic).map_err(|(_, text)| (ServerError::NotAllowedError, text))?;
        let operation = subscription.map_or(Operation::Produce, |_| Operation::UseSubscription);
        let checked = authorization::check_and_record(
            session,
            cx,
            operation,
            ProtectedResource::topic(&topic, subscription),
        );
        checked.map_err(|text| (ServerError::AuthorizationError, text))?;
        if names.insert(topic.to_string()) {
            topics.push(topic);
        }
        if topics.len() > MAX_REQUESTS {
            return Err((
                ServerError::NotAllowedError,
                format!("One command adds {MAX_REQUESTS} topics at most"),
            ));
        }
    }
    Ok((
        TransactionRequest::Add {
            txn,
            role: owner(session, cx),
            topics: names.into_iter().collect(),
        },
        topics,
    ))
}

fn ending(
    session: &Session,
    cx: &EngineContext,
    asked: TxnCommandIds,
    action: Option<i32>,
) -> Result<(TransactionRequest, Vec<TopicName>), ClientRequestRejection> {
    let decision = match action.map(proto::TxnAction::try_from) {
        Some(Ok(proto::TxnAction::Commit)) => TxnDecision::Committed,
        Some(Ok(proto::TxnAction::Abort)) => TxnDecision::Aborted,
        _ => {
            return Err((
                ServerError::NotAllowedError,
                "END_TXN must say COMMIT or ABORT".into(),
            ));
        }
    };
    Ok((
        TransactionRequest::End {
            txn: transaction(asked)?,
            role: owner(session, cx),
            decision,
        },
        Vec::new(),
    ))
}

/// Handles a response from the coordinator, or from a topic that was asked to join the transaction.
pub(super) fn answered(
    session: &mut Session,
    cx: &mut EngineContext,
    call: u64,
    answer: AdminResponse,
) {
    let Some(requests) = &mut session.transactions else {
        return;
    };
    let Some(pending) = requests.pending.get_mut(&call) else {
        return;
    };
    pending.awaited -= 1;
    let (most, least) = pending.asked.bits;
    match (answer, TxnId::new(most, least)) {
        (AdminResponse::Done, _) => {}
        // A topic that does not exist is simply left out of the transaction.
        (AdminResponse::NoTopic, _) if pending.is_joining => {}
        (AdminResponse::Transaction(TransactionResponse::Opened(txn)), _) => {
            pending.asked.bits = (txn.coordinator(), txn.number())
        }
        (
            AdminResponse::Transaction(TransactionResponse::Added { role, deadline_ms }),
            Some(txn),
        ) => {
            pending.is_joining = true;
            for topic in pending.topics.iter().cloned() {
                let join = TransactionRequest::Join {
                    txn,
                    role: role.clone(),
                    deadline_ms,
                };
                cx.ask_topic(
                    topic,
                    join,
                    InternalAdminCaller::Session {
                        session: session.conn.me,
                        call,
                    },
                );
                pending.awaited += 1;
            }
        }
        (answer, _) => pending.failure = Some(failure(answer, pending.asked)),
    }
    if pending.awaited == 0
        && let Some(PendingTxnCommand {
            asked,
            topics,
            failure,
            ..
        }) = requests.pending.remove(&call)
    {
        requests.weight -= 1 + topics.len();
        session
            .transactions
            .take_if(|requests| requests.pending.is_empty());
        session
            .conn
            .send(cx, &response(asked, failure.map_or(Ok(()), Err)));
    }
}

fn failure(
    answer: AdminResponse,
    TxnCommandIds {
        bits: (most, least),
        ..
    }: TxnCommandIds,
) -> ClientRequestRejection {
    match answer {
        AdminResponse::NoTopic => (
            ServerError::TransactionNotFound,
            format!("Transaction ({most},{least}) is not known"),
        ),
        AdminResponse::Transaction(TransactionResponse::NotFound(text)) => {
            (ServerError::TransactionNotFound, text)
        }
        AdminResponse::Transaction(TransactionResponse::WrongState(text)) => {
            (ServerError::InvalidTxnStatus, text)
        }
        AdminResponse::NotAllowed(text) => (ServerError::NotAllowedError, text),
        // `TransactionCoordinatorNotFound` is the only error after which the Java client retries
        // the command.
        AdminResponse::Crowded(text)
        | AdminResponse::Conflict(text)
        | AdminResponse::Failed(text) => (ServerError::TransactionCoordinatorNotFound, text),
        AdminResponse::NotOwner => (
            ServerError::TransactionCoordinatorNotFound,
            "The shard has moved; try again".into(),
        ),
        other => {
            vela_base::broken!("{other:?} answers a command of a transaction");
            (
                ServerError::UnknownError,
                "The request was not handled; the broker's own log names the cause".into(),
            )
        }
    }
}

/// Builds the response to a transaction command. Errors also include the transaction id, because
/// the Java client uses it to find the request.
fn response(
    TxnCommandIds {
        kind,
        request_id,
        bits,
    }: TxnCommandIds,
    outcome: Result<(), ClientRequestRejection>,
) -> BaseCommand {
    let (error, message) = outcome
        .err()
        .map(|(error, text)| (error as i32, text))
        .unzip();
    let (txnid_most_bits, txnid_least_bits) = (Some(bits.0), Some(bits.1));
    macro_rules! with_id {
        ($kind:ident, $field:ident, $body:ident) => {
            BaseCommand {
                $field: Some(proto::$body {
                    request_id,
                    txnid_least_bits,
                    txnid_most_bits,
                    error,
                    message,
                }),
                ..reply::base(Type::$kind)
            }
        };
    }
    match kind {
        Type::NewTxn => with_id!(NewTxnResponse, new_txn_response, CommandNewTxnResponse),
        Type::AddPartitionToTxn => with_id!(
            AddPartitionToTxnResponse,
            add_partition_to_txn_response,
            CommandAddPartitionToTxnResponse
        ),
        Type::AddSubscriptionToTxn => with_id!(
            AddSubscriptionToTxnResponse,
            add_subscription_to_txn_response,
            CommandAddSubscriptionToTxnResponse
        ),
        Type::EndTxn => with_id!(EndTxnResponse, end_txn_response, CommandEndTxnResponse),
        _ => BaseCommand {
            tc_client_connect_response: Some(proto::CommandTcClientConnectResponse {
                request_id,
                error,
                message,
            }),
            ..reply::base(Type::TcClientConnectResponse)
        },
    }
}

/// Builds the error response to a transaction command. `bits` is the transaction id.
pub(super) fn refusal(
    kind: Type,
    request_id: u64,
    bits: (u64, u64),
    failure: ClientRequestRejection,
) -> BaseCommand {
    let asked = TxnCommandIds {
        kind,
        request_id,
        bits,
    };
    response(asked, Err(failure))
}

/// Builds the response that assigns all transaction coordinators to this broker, for a V5 client.
/// The assignment never changes, so no update follows.
fn assignments(session: &Session, cx: &EngineContext, watch_id: u64) -> BaseCommand {
    let listener =
        addresses::listener(&session.conn, cx, "").unwrap_or(&cx.service.listeners.internal);
    let assignment = |tc_id: u32| {
        let shard =
            coordinator_topic(tc_id.into()).map_or(0, |topic| topic.shard(cx.routing.shards()));
        let (urls, _) = addresses::of_this_broker(&session.conn, cx, listener, shard);
        proto::TcAssignment {
            tc_id: tc_id.into(),
            broker_service_url: urls.plain,
            broker_service_url_tls: urls.tls,
        }
    };
    let snapshot = proto::TcAssignmentsSnapshot {
        parallelism: COORDINATORS,
        assignments: (0..COORDINATORS).map(assignment).collect(),
    };
    BaseCommand {
        watch_tc_assignments_update: Some(proto::CommandWatchTcAssignmentsUpdate {
            watch_id,
            snapshot: Some(snapshot),
            ..Default::default()
        }),
        ..reply::base(Type::WatchTcAssignmentsUpdate)
    }
}
