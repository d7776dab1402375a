//! The routes for transaction coordinators and their transactions. A coordinator whose topic does
//! not exist has not opened any transaction yet.

use super::{PathParams, number, path_number, topics, transaction_of};
use crate::answer::{self, LazyJsonValue};
use crate::body::{self, RequestBody};
use crate::params::QueryParams;
use crate::response::{self, ApiError};
use crate::routes::Operation::ManageBroker;
use crate::routes::{AuthorizedRoutes, get, post};
use crate::target::{self, TRANSACTIONS};
use crate::urls::BrokerUrls;
use crate::{ApiResult, ApiState, wall_ms};
use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use futures_util::{StreamExt as _, stream};
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};
use vela_control::audit::AdminCaller;
use vela_control::forward;
use vela_engine::admin::transactions::{
    ActiveTransaction, COORDINATORS, TopicOpenTxnInfo, TransactionRequest, TransactionResponse,
    TxnCoordinatorStats, TxnDecision, TxnId, coordinator_topic,
};
use vela_engine::admin::{AdminResponse, InternalStats, TopicRequest};
use vela_engine::name::TopicName;

/// Maximum number of items in a list of slow transactions, counting each transaction and each of
/// its topics. The oldest transactions are listed.
const SLOW_ITEMS: usize = 10_000;
/// In the limit on a list of slow transactions (`SLOW_ITEMS`), a name counts as one extra item for
/// every this many bytes.
const ITEM_BYTES: usize = 256;
/// Maximum number of a role's transactions that are aborted concurrently.
const ABORTS: usize = 128;

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::under(TRANSACTIONS)
        .route("/coordinators", get(ManageBroker, list))
        .route("/coordinatorStats", get(ManageBroker, stats))
        .route(
            "/coordinatorInternalStats/{coordinatorId}",
            get(ManageBroker, internal_stats),
        )
        .route(
            "/transactionMetadata/{mostSigBits}/{leastSigBits}",
            get(ManageBroker, metadata),
        )
        .route("/slowTransactions/{timeout}", get(ManageBroker, slow))
        .route(
            "/abortTransaction/{mostSigBits}/{leastSigBits}",
            post(ManageBroker, abort),
        )
        .route("/abortTransactions", post(ManageBroker, abort_role))
        .route(
            "/transactionCoordinator/replicas",
            post(ManageBroker, scale),
        )
}

fn topic_of(id: u64) -> Result<TopicName, ApiError> {
    coordinator_topic(id).ok_or_else(|| {
        let last = COORDINATORS - 1;
        response::not_found(&format!(
            "Transaction coordinator {id} not found: they are 0 to {last}"
        ))
    })
}

fn all_topics() -> Vec<TopicName> {
    (0..u64::from(COORDINATORS))
        .filter_map(coordinator_topic)
        .collect()
}

/// Returns the `coordinatorId` query parameter, if it is present.
fn named(params: &QueryParams) -> Result<Option<u64>, ApiError> {
    let id = params.get("coordinatorId");
    id.map(|id| number("coordinatorId", id)).transpose()
}

/// Returns the stats of coordinator `id`, or of all coordinators if `id` is `None`, each with its
/// id.
pub(super) async fn describe(
    api: &ApiState,
    id: Option<u64>,
) -> Result<Vec<(i32, TxnCoordinatorStats)>, ApiError> {
    let names = match id {
        Some(id) => vec![topic_of(id)?],
        None => all_topics(),
    };
    let request = || TopicRequest::Transaction(TransactionRequest::DescribeCoordinator);
    let answers = api.cores.ask_topics(&names, request).await?.into_iter();
    let all = answers.map(|(name, answer)| match answer {
        AdminResponse::Transaction(TransactionResponse::Coordinator(stats)) => {
            Ok((name.partition(), *stats))
        }
        AdminResponse::NoTopic => Ok((name.partition(), TxnCoordinatorStats::default())),
        other => Err(target::error(name, "", other)),
    });
    all.collect()
}

/// Returns one coordinator's unfinished transactions.
async fn active(api: &ApiState, id: u64) -> Result<Vec<ActiveTransaction>, ApiError> {
    let found = describe(api, Some(id)).await?.pop();
    Ok(found.map(|(_, stats)| stats.active).unwrap_or_default())
}

/// Looks up a transaction at its coordinator. Returns the transaction if it is unfinished, and
/// whether it was committed if its outcome is known.
pub(super) async fn find(
    api: &ApiState,
    (txn, coordinator): &(TxnId, TopicName),
) -> Result<(Option<Box<ActiveTransaction>>, Option<bool>), ApiError> {
    let request = TopicRequest::Transaction(TransactionRequest::DescribeTransaction(*txn));
    match api.cores.ask(coordinator, request).await? {
        AdminResponse::Transaction(TransactionResponse::Transaction {
            active,
            is_committed,
        }) => Ok((active, is_committed)),
        AdminResponse::NoTopic => Ok((None, None)),
        other => Err(target::error(coordinator, "", other)),
    }
}

async fn list(api: ApiState, headers: HeaderMap) -> ApiResult {
    let mut all = Vec::new();
    for name in all_topics() {
        let urls = match forward::locate(&api, &name).await? {
            Some(owner) => BrokerUrls::of_peer(&owner),
            None => api.urls(&headers),
        };
        all.push(
            json!({ "id": name.partition(), "brokerServiceUrl": urls.broker.or(urls.broker_tls) }),
        );
    }
    Ok(response::value(&all.into()))
}

fn stats_json(stats: &TxnCoordinatorStats) -> Value {
    // The low watermark: every transaction up to this number is finished.
    let done = stats
        .active
        .first()
        .map_or(stats.last, |oldest| oldest.txn.number() - 1);
    json!({
        "state": "Ready",
        "leastSigBits": stats.last,
        "lowWaterMark": if done == 0 { json!(-1) } else { json!(done) },
        "ongoingTxnSize": stats.active.len(),
        "recoverStartTime": 0,
        "recoverEndTime": 0,
    })
}

async fn stats(api: ApiState, params: QueryParams) -> ApiResult {
    let id = named(&params)?;
    let all = describe(&api, id).await?;
    let mut all = all
        .iter()
        .map(|(id, stats)| (id.to_string(), stats_json(stats)));
    Ok(response::value(&match id {
        Some(_) => all.next().map(|(_, stats)| stats).unwrap_or_default(),
        None => all.collect(),
    }))
}

async fn internal_stats(api: ApiState, Path(path): Path<PathParams>) -> ApiResult {
    let name = topic_of(path_number(&path, "coordinatorId")?)?;
    let log = match api.cores.ask(&name, TopicRequest::InternalStats).await? {
        AdminResponse::Internal(stats) => *stats,
        AdminResponse::NoTopic => InternalStats::default(),
        other => return Err(target::error(&name, "", other)),
    };
    answer::of(&api, log, move |log| {
        LazyJsonValue::member("transactionLogStats", topics::log_json(&name, log))
    })
    .await
}

/// The topic-side state of open transactions, by topic and transaction id.
type TopicTransactionMap = BTreeMap<String, BTreeMap<TxnId, TopicOpenTxnInfo>>;

/// Fetches the state of the given transactions from the topics that they involve. Each topic is
/// queried once.
async fn parts_of(
    api: &ApiState,
    all: &[ActiveTransaction],
) -> Result<TopicTransactionMap, ApiError> {
    let wanted: BTreeSet<TxnId> = all.iter().map(|it| it.txn).collect();
    let names: BTreeSet<&String> = all.iter().flat_map(|it| &it.topics).collect();
    let names: Vec<_> = names
        .into_iter()
        .filter_map(|name| TopicName::parse(name).ok())
        .collect();
    let request = || TopicRequest::Transaction(TransactionRequest::DescribeTopic);
    let mut parts = TopicTransactionMap::new();
    for (name, answer) in api.cores.ask_topics(&names, request).await? {
        match answer {
            AdminResponse::Transaction(TransactionResponse::Topic(topic)) => {
                let open = topic.open.into_iter().filter(|it| wanted.contains(&it.txn));
                parts.insert(name.to_string(), open.map(|it| (it.txn, it)).collect());
            }
            // List a deleted or damaged topic without positions. A damaged topic may be the reason
            // why a commit or abort is stuck.
            AdminResponse::NoTopic | AdminResponse::Failed(_) => {}
            other => return Err(target::error(name, "", other)),
        }
    }
    Ok(parts)
}

fn metadata_json(transaction: &ActiveTransaction, parts: &TopicTransactionMap) -> Value {
    let (mut produced, mut acked) = (Map::new(), Map::new());
    for name in &transaction.topics {
        let part = parts.get(name).and_then(|it| it.get(&transaction.txn));
        let (first, acks) = (
            part.and_then(|it| it.first),
            part.map(|it| &it.acknowledged),
        );
        let acks = acks.filter(|acks| !acks.is_empty());
        if first.is_some() || acks.is_none() {
            let is_aborted = transaction.is_committed == Some(false);
            produced.insert(name.clone(), topics::in_buffer_json(first, is_aborted));
        }
        if let Some(acks) = acks {
            let acks = acks
                .iter()
                .map(|(name, at)| (name, topics::in_pending_ack_json(*at)));
            acked.insert(name.clone(), acks.collect());
        }
    }
    let mut json = json!({
        "txnId": transaction.txn.to_string(),
        "status": match transaction.is_committed {
            None => "OPEN",
            Some(true) => "COMMITTING",
            Some(false) => "ABORTING",
        },
        "openTimestamp": transaction.opened_ms,
        // Despite its name, `timeoutAt` is a duration, as in Pulsar.
        "timeoutAt": transaction.deadline_ms.saturating_sub(transaction.opened_ms),
        "producedPartitions": produced,
        "ackedPartitions": acked,
    });
    if let Some(fields) = json
        .as_object_mut()
        .filter(|_| !transaction.role.is_empty())
    {
        fields.insert("owner".into(), transaction.role.as_str().into());
    }
    json
}

fn unknown(path: &PathParams) -> ApiError {
    let part = |name| path.get(name).map_or("", String::as_str);
    let (most, least) = (part("mostSigBits"), part("leastSigBits"));
    response::not_found(&format!("Transaction ({most},{least}) is not known"))
}

async fn metadata(api: ApiState, Path(path): Path<PathParams>) -> ApiResult {
    let id = transaction_of(&path)?.ok_or_else(|| unknown(&path))?;
    match find(&api, &id).await? {
        (Some(active), _) => {
            let parts = parts_of(&api, std::slice::from_ref(&active)).await?;
            Ok(response::value(&metadata_json(&active, &parts)))
        }
        (None, Some(is_committed)) => {
            let (txn, outcome) = (
                id.0,
                if is_committed {
                    "committed"
                } else {
                    "aborted, or never begun"
                },
            );
            Err(response::not_found(&format!(
                "Transaction {txn} has ended: it was {outcome}"
            )))
        }
        (None, None) => Err(unknown(&path)),
    }
}

async fn slow(api: ApiState, Path(path): Path<PathParams>, params: QueryParams) -> ApiResult {
    let before_ms = wall_ms().saturating_sub(path_number(&path, "timeout")?);
    let ids = named(&params)?.map_or(0..=u64::from(COORDINATORS) - 1, |id| id..=id);
    let mut slow = Vec::new();
    for id in ids {
        slow.append(&mut active(&api, id).await?);
        slow.sort_by_key(|it| it.opened_ms);
        let mut items = 0;
        slow.retain(|it| {
            let is_oldest = items == 0;
            items += 1 + it
                .topics
                .iter()
                .map(|name| 1 + name.len() / ITEM_BYTES)
                .sum::<usize>();
            it.opened_ms <= before_ms && (is_oldest || items <= SLOW_ITEMS)
        });
    }
    let parts = parts_of(&api, &slow).await?;
    answer::of(&api, (slow, parts), |(slow, parts)| {
        LazyJsonValue::object(
            slow.iter()
                .map(|it| (it.txn.to_string(), metadata_json(it, parts))),
        )
    })
    .await
}

async fn cancel(
    api: &ApiState,
    txn: TxnId,
    coordinator: &TopicName,
) -> Result<AdminResponse, ApiError> {
    let (role, decision) = (None, TxnDecision::Cancelled);
    let request = TopicRequest::Transaction(TransactionRequest::End {
        txn,
        role,
        decision,
    });
    Ok(api.cores.ask(coordinator, request).await?)
}

fn role_of(actor: &AdminCaller) -> Option<&str> {
    let principal = actor.principal.as_ref()?;
    Some(principal.original.as_deref().unwrap_or(&principal.role))
}

/// Aborts all open transactions of a role. A failure at one coordinator does not stop the aborts at
/// the others.
async fn abort_role(api: ApiState, actor: AdminCaller, params: QueryParams) -> ApiResult {
    let missing = || response::invalid("role must be given; it is empty without authentication");
    let role = params.get("role").ok_or_else(missing)?;
    let (mut aborted, mut outcome) = (0, Ok(()));
    for id in 0..u64::from(COORDINATORS) {
        outcome = outcome.and(abort_at(&api, id, role, &mut aborted).await);
    }
    let by = role_of(&actor);
    tracing::info!(
        role,
        aborted,
        by,
        "the transactions of a role were aborted through the admin API"
    );
    let Err(error) = outcome else {
        return Ok(response::value(&json!({ "aborted": aborted })));
    };
    let (status, text) = response::status_and_text(error).await;
    let text = format!("{text}. {aborted} transactions were aborted; repeat the call for the rest");
    Ok(response::reason(status, &text))
}

async fn abort_at(api: &ApiState, id: u64, role: &str, aborted: &mut u64) -> Result<(), ApiError> {
    let (coordinator, mut open) = (topic_of(id)?, active(api, id).await?);
    open.retain(|it| it.role == role && it.is_committed.is_none());
    let answers = stream::iter(open).map(|it| cancel(api, it.txn, &coordinator));
    let mut answers = answers.buffer_unordered(ABORTS);
    while let Some(answer) = answers.next().await {
        match answer? {
            AdminResponse::Done => *aborted += 1,
            // The client committed the transaction in the meantime.
            AdminResponse::Transaction(TransactionResponse::WrongState(_)) => {}
            other => return Err(target::error(&coordinator, "", other)),
        }
    }
    Ok(())
}

/// Aborts a transaction. Aborting an already aborted transaction succeeds again.
async fn abort(api: ApiState, actor: AdminCaller, Path(path): Path<PathParams>) -> ApiResult {
    let (txn, coordinator) = transaction_of(&path)?.ok_or_else(|| unknown(&path))?;
    match cancel(&api, txn, &coordinator).await? {
        AdminResponse::Done => {
            let by = role_of(&actor);
            tracing::info!(%txn, by, "a transaction was aborted through the admin API");
            Ok(StatusCode::NO_CONTENT.into_response())
        }
        AdminResponse::Transaction(TransactionResponse::WrongState(text)) => {
            Err(response::conflict(&text))
        }
        AdminResponse::Transaction(TransactionResponse::NotFound(_)) | AdminResponse::NoTopic => {
            Err(unknown(&path))
        }
        other => Err(target::error(&coordinator, "", other)),
    }
}

async fn scale(api: ApiState, body: RequestBody) -> ApiResult {
    if !api.settings().transaction_coordinator_enabled {
        let text = "Transactions are off: transactionCoordinatorEnabled is false";
        return Err(response::unavailable(text));
    }
    let wanted = body::integer(body.json()?, "the number of coordinators")?;
    if wanted == i64::from(COORDINATORS) {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let text = format!("There are always {COORDINATORS} transaction coordinators, not {wanted}");
    Err(response::reason(StatusCode::NOT_ACCEPTABLE, &text).into())
}
