//! The routes for a topic's transaction state: Pulsar's transaction buffer and pending
//! acknowledgments.

use super::{coordinators, number, path_number, transaction_of};
use crate::answer::{self, LazyJsonObject, LazyJsonValue};
use crate::params::{self, QueryParams};
use crate::pool::HttpMemoryReservation;
use crate::response::{self, ApiError};
use crate::routes::Operation::InspectTopic;
use crate::routes::{AuthorizedRoutes, get};
use crate::stats::internal::internal;
use crate::target::{TRANSACTIONS, TopicPathParams};
use crate::{ApiResult, ApiState, reports};
use serde_json::{Value, json};
use vela_engine::admin::transactions::{
    EntryTransactionState, TopicTransactionCounts, TopicTransactionStats, TransactionRequest,
    TransactionResponse,
};
use vela_engine::admin::{AdminResponse, InternalStats, TopicRequest};
use vela_engine::name::TopicName;
use vela_log::Position;

const PARTITIONED: &str =
    "A partitioned topic has its transactions in its partitions: ask about one of them";

/// Pulsar's snapshot type for a transaction buffer whose state is not segmented.
const SNAPSHOT_TYPE: &str = "Single";

pub(super) fn routes() -> AuthorizedRoutes {
    let topic = "{tenant}/{namespace}/{topic}";
    let (subscription, id) = (
        format!("{topic}/{{subscription}}"),
        "{mostSigBits}/{leastSigBits}",
    );
    let all = [
        (
            format!("/transactionBufferStats/{topic}"),
            get(InspectTopic, buffer),
        ),
        (
            format!("/transactionInBufferStats/{topic}/{id}"),
            get(InspectTopic, in_buffer),
        ),
        (
            format!("/transactionBufferInternalStats/{topic}"),
            get(InspectTopic, buffer_log),
        ),
        (
            format!("/pendingAckStats/{subscription}"),
            get(InspectTopic, pending_acks),
        ),
        (
            format!("/transactionInPendingAckStats/{subscription}/{id}"),
            get(InspectTopic, in_pending_acks),
        ),
        (
            format!("/positionStatsInPendingAck/{subscription}/{{ledgerId}}/{{entryId}}"),
            get(InspectTopic, position),
        ),
        (
            format!("/pendingAckInternalStats/{subscription}"),
            get(InspectTopic, pending_acks_log),
        ),
    ];
    let all = all.into_iter();
    all.fold(
        AuthorizedRoutes::under(TRANSACTIONS),
        |routes, (path, methods)| routes.route(&path, methods),
    )
}

/// Adds the transaction counters to a topic's stats.
pub(crate) fn put_counts(tally: &TopicTransactionCounts, put: &mut impl FnMut(&str, Value)) {
    put("ongoingTxnCount", tally.open.into());
    put("abortedTxnCount", tally.aborted.into());
    put("committedTxnCount", tally.committed.into());
}

async fn ask(
    api: &ApiState,
    target: &TopicPathParams,
    request: TopicRequest,
) -> Result<AdminResponse, ApiError> {
    target.reject_partitioned(PARTITIONED)?;
    Ok(api.cores.ask(&target.name, request).await?)
}

/// Returns an entry's transaction state, including its acknowledgment state on `subscription` if
/// one is given.
pub(crate) async fn entry_state(
    api: &ApiState,
    target: &TopicPathParams,
    position: Position,
    subscription: Option<&str>,
    batch_index: Option<u32>,
) -> Result<EntryTransactionState, ApiError> {
    target.reject_partitioned(PARTITIONED)?;
    let state = describe_entry(api, &target.name, position, subscription, batch_index).await?;
    state.map_err(|other| target.error(other))
}

/// Returns the transaction state of an entry of one partition.
pub(crate) async fn partition_entry_state(
    api: &ApiState,
    partition: &TopicName,
    position: Position,
) -> Result<EntryTransactionState, ApiError> {
    let state = describe_entry(api, partition, position, None, None).await?;
    state.map_err(|other| crate::target::error(partition, "", other))
}

/// The inner error is the topic's refusal.
async fn describe_entry(
    api: &ApiState,
    topic: &TopicName,
    position: Position,
    subscription: Option<&str>,
    batch_index: Option<u32>,
) -> Result<Result<EntryTransactionState, AdminResponse>, ApiError> {
    let request = TopicRequest::Transaction(TransactionRequest::DescribeEntry {
        position,
        subscription: subscription.map(str::to_owned),
        batch_index,
    });
    Ok(match api.cores.ask(topic, request).await? {
        AdminResponse::Transaction(TransactionResponse::Entry(state)) => Ok(state),
        other => Err(other),
    })
}

/// Fails with 404 if the path names a subscription that the topic does not have.
async fn check_subscription(api: &ApiState, target: &TopicPathParams) -> Result<(), ApiError> {
    if let Some(name) = target.path.get("subscription") {
        entry_state(api, target, Position::EARLIEST, Some(name), None).await?;
    }
    Ok(())
}

async fn describe(
    api: &ApiState,
    target: &TopicPathParams,
) -> Result<TopicTransactionStats, ApiError> {
    check_subscription(api, target).await?;
    match ask(
        api,
        target,
        TopicRequest::Transaction(TransactionRequest::DescribeTopic),
    )
    .await?
    {
        AdminResponse::Transaction(TransactionResponse::Topic(topic)) => Ok(*topic),
        other => Err(target.error(other)),
    }
}

/// Responds with `stats`, adding an empty `lowWaterMarks` if requested. A Vela topic tracks its
/// open transactions directly, and so has no low watermarks.
fn with_marks(mut stats: Value, params: &QueryParams) -> ApiResult {
    if let Some(fields) = stats
        .as_object_mut()
        .filter(|_| params.flag("lowWaterMarks"))
    {
        fields.insert("lowWaterMarks".into(), json!({}));
    }
    Ok(response::value(&stats))
}

async fn buffer(api: ApiState, target: TopicPathParams, params: QueryParams) -> ApiResult {
    let topic = describe(&api, &target).await?;
    let stats = json!({
        "state": "Ready",
        "maxReadPosition": topic.readable.to_string(),
        "lastSnapshotTimestamps": 0,
        "ongoingTxnSize": topic.open.len(),
        "recoverStartTime": 0,
        "recoverEndTime": 0,
        "totalAbortedTransactions": topic.counts.aborted,
        "snapshotType": SNAPSHOT_TYPE,
    });
    with_marks(stats, &params)
}

pub(super) fn in_buffer_json(first: Option<Position>, is_aborted: bool) -> Value {
    let first = first.map(|at| ("startPosition", json!(at.to_string())));
    first
        .into_iter()
        .chain([("aborted", json!(is_aborted))])
        .collect()
}

/// Returns a transaction's state in a topic's buffer. A topic forgets a transaction when it ends,
/// so the coordinator is asked whether it was aborted.
async fn in_buffer(api: ApiState, target: TopicPathParams) -> ApiResult {
    let (id, topic) = (
        transaction_of(&target.path)?,
        describe(&api, &target).await?,
    );
    let (mut first, mut is_committed) = (None, None);
    if let Some(id) = id {
        match topic.open.iter().find(|it| it.txn == id.0) {
            Some(open) => first = open.first,
            None => is_committed = coordinators::find(&api, &id).await?.1,
        }
    }
    Ok(response::value(&in_buffer_json(
        first,
        is_committed == Some(false),
    )))
}

async fn pending_acks(api: ApiState, target: TopicPathParams, params: QueryParams) -> ApiResult {
    let (topic, name) = (
        describe(&api, &target).await?,
        target.path_param("subscription"),
    );
    let open = topic
        .open
        .iter()
        .filter(|it| it.acknowledged.contains_key(name));
    let stats = json!({ "state": "Ready", "ongoingTxnSize": open.count(), "recoverStartTime": 0, "recoverEndTime": 0 });
    with_marks(stats, &params)
}

pub(super) fn in_pending_ack_json(cumulative: Option<Position>) -> Value {
    cumulative
        .map(|at| ("cumulativeAckPosition", at.to_string()))
        .into_iter()
        .collect()
}

async fn in_pending_acks(api: ApiState, target: TopicPathParams) -> ApiResult {
    let txn = transaction_of(&target.path)?.map(|(txn, _)| txn);
    let topic = describe(&api, &target).await?;
    let open = topic.open.iter().find(|it| Some(it.txn) == txn);
    let cumulative = open.and_then(|it| *it.acknowledged.get(target.path_param("subscription"))?);
    Ok(response::value(&in_pending_ack_json(cumulative)))
}

async fn position(api: ApiState, target: TopicPathParams, params: QueryParams) -> ApiResult {
    let at = Position::new(
        path_number(&target.path, "ledgerId")?,
        path_number(&target.path, "entryId")?,
    );
    // A batch index of -1 means that the message is not in a batch.
    let index = params.get("batchIndex").filter(|index| *index != "-1");
    let index = index.map(|index| number("batchIndex", index)).transpose()?;
    let state = match entry_state(
        &api,
        &target,
        at,
        Some(target.path_param("subscription")),
        index,
    )
    .await?
    {
        EntryTransactionState {
            is_passed: true, ..
        } => "MarkDelete",
        EntryTransactionState {
            is_reserved: true, ..
        } => "PendingAck",
        _ => "NotInPendingAck",
    };
    Ok(response::value(&json!({ "state": state })))
}

/// Describes a transaction log in Pulsar's format. Vela stores transaction state with the topic
/// rather than in separate logs, so the topic's own log is reported.
pub(super) fn log_json<'a>(name: &TopicName, stats: &'a InternalStats) -> LazyJsonObject<'a> {
    let name = format!(
        "{}/persistent/{}",
        name.namespace(),
        params::encode(name.local())
    );
    LazyJsonObject::of(json!({ "managedLedgerName": name }))
        .with("managedLedgerInternalStats", internal(stats, true))
}

async fn log(
    api: &ApiState,
    target: &TopicPathParams,
) -> Result<(Box<InternalStats>, HttpMemoryReservation), ApiError> {
    check_subscription(api, target).await?;
    target.reject_partitioned(PARTITIONED)?;
    match reports::ask_one(api, &target.name, TopicRequest::InternalStats).await? {
        (AdminResponse::Internal(stats), lease) => Ok((stats, lease)),
        (other, _) => Err(target.error(other)),
    }
}

async fn buffer_log(api: ApiState, target: TopicPathParams) -> ApiResult {
    answer::of(&api, log(&api, &target).await?, move |(stats, _)| {
        let log = log_json(&target.name, stats);
        LazyJsonObject::of(json!({ "snapshotType": SNAPSHOT_TYPE }))
            .with("singleSnapshotSystemTopicInternalStats", log)
            .into()
    })
    .await
}

async fn pending_acks_log(api: ApiState, target: TopicPathParams) -> ApiResult {
    answer::of(&api, log(&api, &target).await?, move |(stats, _)| {
        LazyJsonValue::member("pendingAckLogStats", log_json(&target.name, stats))
    })
    .await
}
