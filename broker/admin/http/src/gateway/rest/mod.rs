//! REST produce: `POST /topics/DOMAIN/TENANT/NAMESPACE/TOPIC`. A request opens producers and
//! publishes its messages. The response is sent once every message has a receipt or an error.

mod kept_link;
mod names;
mod request;
mod schema;

pub(crate) use self::names::{NAME_LOCK, ProducerNameLockManager};

use self::kept_link::KeptLink;
use self::names::ProducerNameLockGuard;
use self::request::{RestProduceMessage, RestProduceRequest, failed};
pub(super) use self::schema::PassThroughSchema;
use self::schema::RestPayloadEncoder;
use super::memory::GatewayRequestMemoryAccount;
use super::{
    CLOSE_TIMEOUT, GatewayHttpCaller, OPEN_TIMEOUT, REOPEN_FIRST, reason_of, refusal, status_of,
};
use crate::body::RequestBody;
use crate::response::{self, ApiError};
use crate::routes::Operation::Produce;
use crate::routes::{AuthorizedRoutes, post};
use crate::server::ConnectionState;
use crate::target::TopicPathParams;
use crate::{ApiResult, ApiState};
use axum::Extension;
use axum::http::StatusCode;
use bytes::Bytes;
use futures_util::future::join_all;
use serde::Serialize;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};
use vela_base::backoff::Backoff;
use vela_client::{Client, Error, MessageId, Producer, SchemaInfo, SendFuture};
use vela_control::partitioned::partition;
use vela_engine::PRODUCER_NAME_IN_USE;
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::name::TopicName;
use vela_proto::ServerError;

/// Values of the `errorCode` field in a message's result.
const MAY_RETRY: u8 = 1;
const FAILED: u8 = 2;

/// Time that a REST produce request waits for its producer name, while an earlier producer with
/// that name is still connected to the topic.
const NAME_GRACE: Duration = Duration::from_secs(2);

pub(super) fn routes() -> AuthorizedRoutes {
    let of = |domain| {
        AuthorizedRoutes::under(&format!(
            "/topics/{domain}/{{tenant}}/{{namespace}}/{{topic}}"
        ))
        .route("", post(Produce, produce))
        .route("/partitions/{partition}", post(Produce, produce))
    };
    of("persistent").merge(of("non-persistent"))
}

/// The response body of a REST produce request.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RestProduceResponse {
    message_publish_results: Vec<RestPublishResult>,
    schema_version: i64,
}

/// The publish result of one message.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RestPublishResult {
    error_code: u8,
    #[serde(skip_serializing_if = "Option::is_none")]
    error_msg: Option<String>,
    message_id: String,
    schema_version: u8,
}

/// A topic or partition to which the request publishes, with its producer.
struct RestPartitionProducer {
    partition: i64,
    producer: Result<Producer<Bytes>, Error>,
}

async fn produce(
    api: ApiState,
    caller: GatewayHttpCaller,
    connection: Option<Extension<ConnectionState>>,
    mut target: TopicPathParams,
    body: RequestBody,
) -> ApiResult {
    let gateway = &api.gateway;
    let account = GatewayRequestMemoryAccount::new(&gateway.inbound, caller.owner);
    // Parse only to measure the size. Parsed messages take far more memory than their text, so they
    // are not kept while the request waits for memory.
    let size = RestProduceRequest::read(&body)?.size();
    let admitted = timeout(OPEN_TIMEOUT, account.admit(size)).await;
    let _charge = admitted.map_err(|_| crowded(&account))?;
    let request = RestProduceRequest::read(&body)?;
    let topics = confirmed_topics(&api, &mut target, request.messages.len()).await?;
    let name = claim_name(&gateway.producer_names, target.name.base(), &request).await?;
    let kept: KeptLink = connection.unwrap_or_default().get();
    let link = (kept.take(&caller)).map_or_else(|| gateway.link(&caller, "REST"), Ok);
    let link = link.map_err(|error| refusal(&error))?;
    let schema = schema_of(&link.client, &target.name, &request).await?;
    let leases = [(); 2].map(|()| api.answers.empty(caller.owner));
    let encoder = RestPayloadEncoder::of(&schema, request.notation, leases);
    let encoder = encoder.map_err(|text| failed(&text))?;
    let destinations = open(
        &link.client,
        topics,
        Some(&schema).filter(|_| !request.schemaless),
        name.as_ref().map(ProducerNameLockGuard::name),
    )
    .await;
    let results = match check_opened(&destinations) {
        Ok(()) => Ok(publish(request.messages, encoder, &destinations).await),
        Err(refusal) => Err(refusal),
    };
    let producers = || {
        destinations
            .iter()
            .filter_map(|each| each.producer.as_ref().ok())
    };
    let version = producers().find_map(|producer| {
        Some(i64::from_be_bytes(
            *producer.schema_version().first_chunk()?,
        ))
    });
    // Close the producers, so that the topic releases the producer name before the next request
    // uses it.
    let closed = timeout(CLOSE_TIMEOUT, join_all(producers().map(Producer::close))).await;
    let closed = closed.as_deref();
    if !closed.is_ok_and(|each| each.iter().all(Result::is_ok)) {
        tracing::debug!(topic = %target.name, ?closed, "a REST producer is closed with its connection");
    } else if producers().count() == destinations.len() {
        kept.put(&api.settings(), caller, link);
    }
    response::json(&RestProduceResponse {
        message_publish_results: results?,
        schema_version: version.unwrap_or(-1),
    })
}

/// Returns the error for a request that timed out waiting for memory.
fn crowded(account: &GatewayRequestMemoryAccount) -> ApiError {
    if !account.is_over_share() {
        return response::unavailable("Other messages are using the available memory; try again");
    }
    let text = "Earlier messages of this tenant are using its share of the memory; try again";
    response::reason(StatusCode::TOO_MANY_REQUESTS, text).into()
}

/// Like [`topics_of`], but in a cluster retries with up-to-date metadata before reporting a missing
/// topic or partition.
async fn confirmed_topics(
    api: &ApiState,
    target: &mut TopicPathParams,
    messages: usize,
) -> Result<Vec<(i64, Option<TopicName>)>, ApiError> {
    let topics = topics_of(api, target, messages).await;
    let is_complete = (topics.as_ref()).is_ok_and(|all| all.iter().all(|(_, name)| name.is_some()));
    if is_complete || !crate::cluster::sync_metadata(api).await {
        return topics;
    }
    let before = target.partitions.as_ref().map(|it| it.topic.count);
    target.partitions = api.store.partitions(&target.name).await?;
    match before == target.partitions.as_ref().map(|it| it.topic.count)
        && target.name.partition() < 0
    {
        true => topics,
        false => topics_of(api, target, messages).await,
    }
}

/// Returns the topics to which the messages are published round-robin, with their partition
/// indexes. The name is `None` for a partition that does not exist.
async fn topics_of(
    api: &ApiState,
    target: &TopicPathParams,
    messages: usize,
) -> Result<Vec<(i64, Option<TopicName>)>, ApiError> {
    let (name, chosen) = (&target.name, target.path.contains_key("partition"));
    match &target.partitions {
        Some(partitions) if chosen => {
            let index: i32 = target.number("partition")?;
            let valid = u32::try_from(index)
                .ok()
                .filter(|index| *index < partitions.topic.count);
            Ok(vec![(
                index.into(),
                valid.and_then(|index| partition(name, index)),
            )])
        }
        Some(partitions) => {
            let indexes = (0..partitions.topic.count).take(messages.max(1));
            Ok(indexes
                .map(|index| (index.into(), partition(name, index)))
                .collect())
        }
        None if chosen => Err(failed(&format!("Topic {name} is not partitioned"))),
        None => {
            let exists = match api.cores.ask(name, TopicRequest::Clients).await? {
                AdminResponse::Clients { .. } => true,
                AdminResponse::NoTopic => {
                    api.store.parent(name).await?.is_some()
                        && !api.store.is_partition_out_of_range(name).await?
                }
                other => return Err(target.error(other)),
            };
            match exists {
                true => Ok(vec![(name.partition().into(), Some(name.clone()))]),
                false => Err(failed(&format!(
                    "Topic {name} not found; REST produce does not create topics"
                ))),
            }
        }
    }
}

/// Locks a producer name for the request. Returns `None` if the broker should generate a unique
/// name: when a request has sequence ids but no producer name, its ids must not collide with those
/// of other requests, or deduplication would drop its messages.
async fn claim_name(
    names: &ProducerNameLockManager,
    topic: &str,
    request: &RestProduceRequest,
) -> Result<Option<ProducerNameLockGuard>, ApiError> {
    Ok(match &request.producer_name {
        Some(name) => Some(names.claim(topic, name).await?),
        None if request
            .messages
            .iter()
            .any(|message| message.sequence_id.is_some()) =>
        {
            None
        }
        None => Some(names.claim_default(topic)),
    })
}

async fn schema_of(
    client: &Client,
    topic: &TopicName,
    request: &RestProduceRequest,
) -> Result<SchemaInfo, ApiError> {
    let Some(version) = request.schema_version else {
        let declared = schema::declared(
            request.key_schema.as_deref(),
            request.value_schema.as_deref(),
        );
        return declared.map_err(|text| failed(&text));
    };
    let wanted = Bytes::copy_from_slice(&version.to_be_bytes());
    match client.schema(topic.as_str(), Some(wanted)).await {
        Ok((schema, _)) => Ok(schema),
        Err(error) => Err(failed(&format!(
            "Cannot load schema version {version} of {topic}: {}",
            reason_of(&error)
        ))),
    }
}

/// Opens a producer on each topic.
async fn open(
    client: &Client,
    topics: Vec<(i64, Option<TopicName>)>,
    schema: Option<&SchemaInfo>,
    name: Option<&str>,
) -> Vec<RestPartitionProducer> {
    let opening = topics.into_iter().map(|(partition, topic)| async move {
        let producer = match topic {
            Some(topic) => open_one(client, &topic, schema, name).await,
            None => Err(Error::Broker {
                code: ServerError::TopicNotFound,
                message: format!("The topic has no partition {partition}"),
            }),
        };
        RestPartitionProducer {
            partition,
            producer,
        }
    });
    join_all(opening).await
}

/// Opens a producer, and retries for up to [`NAME_GRACE`] while its name is in use. An abandoned
/// request releases its [`ProducerNameLockGuard`] immediately, but the topic releases the name only when that
/// request's connection closes.
async fn open_one(
    client: &Client,
    topic: &TopicName,
    schema: Option<&SchemaInfo>,
    name: Option<&str>,
) -> Result<Producer<Bytes>, Error> {
    let deadline = Instant::now() + NAME_GRACE;
    let mut backoff = Backoff::new(REOPEN_FIRST, NAME_GRACE);
    loop {
        let builder = client.producer(topic.as_str()).batching(false);
        let builder = builder.non_partitioned();
        let mut builder = builder.schema(PassThroughSchema(schema.cloned()));
        if let Some(name) = name {
            builder = builder.name(name);
        }
        match builder.build().await {
            // A topic's producer limit gives the same error code, and must fail without retries.
            Err(Error::Broker {
                code: ServerError::ProducerBusy,
                message,
            }) if message.contains(PRODUCER_NAME_IN_USE) && Instant::now() < deadline => {}
            outcome => return outcome,
        }
        sleep_until(deadline.min(Instant::now() + backoff.delay())).await;
        backoff.increase();
    }
}

/// Fails the whole request if a producer was rejected for its schema, role or name. Any other error
/// fails only the messages for that topic.
fn check_opened(destinations: &[RestPartitionProducer]) -> Result<(), ApiError> {
    for error in destinations
        .iter()
        .filter_map(|each| each.producer.as_ref().err())
    {
        let status = match error {
            Error::Broker {
                code: ServerError::IncompatibleSchema,
                ..
            } => StatusCode::INTERNAL_SERVER_ERROR,
            Error::Broker {
                code: ServerError::AuthorizationError,
                ..
            } => StatusCode::UNAUTHORIZED,
            Error::Broker {
                code: ServerError::ProducerBusy,
                ..
            } => StatusCode::CONFLICT,
            _ => continue,
        };
        return Err(response::reason(status, &reason_of(error)).into());
    }
    Ok(())
}

/// Publishes the messages round-robin to the destinations, and returns each message's result.
async fn publish(
    messages: Vec<RestProduceMessage>,
    mut encoder: RestPayloadEncoder,
    destinations: &[RestPartitionProducer],
) -> Vec<RestPublishResult> {
    let mut sends = Vec::with_capacity(messages.len());
    for (message, to) in messages.into_iter().zip(destinations.iter().cycle()) {
        sends.push((to, send(message, &mut encoder, to)));
        tokio::task::coop::consume_budget().await;
    }
    let mut results = Vec::with_capacity(sends.len());
    for (to, send) in sends {
        let stored = match send {
            Ok(receipt) => receipt.await.map_err(|error| failure(to, &error)),
            Err(failure) => Err(failure),
        };
        let (message_id, error_code, error_msg) = match stored {
            Ok(MessageId { ledger, entry, .. }) => (
                format!("{}:{}:{}", ledger as i64, entry as i64, to.partition),
                0,
                None,
            ),
            Err((code, text)) => (to.partition.to_string(), code, Some(text)),
        };
        results.push(RestPublishResult {
            error_code,
            error_msg,
            message_id,
            schema_version: 0,
        });
    }
    results
}

fn send(
    message: RestProduceMessage,
    encoder: &mut RestPayloadEncoder,
    to: &RestPartitionProducer,
) -> Result<SendFuture, (u8, String)> {
    let producer = to.producer.as_ref().map_err(|error| failure(to, error))?;
    let message = message.encode(encoder).map_err(|text| (FAILED, text))?;
    producer
        .try_send(message)
        .map_err(|error| failure(to, &error))
}

/// Returns the `errorCode` and `errorMsg` for a message that was not stored.
fn failure(to: &RestPartitionProducer, error: &Error) -> (u8, String) {
    // A producer retries rejected sends until they time out. Report the last rejection, which is
    // more informative than the timeout.
    let refused = to.producer.as_ref().ok().and_then(Producer::last_refusal);
    let error = refused
        .as_ref()
        .filter(|_| matches!(error, Error::Timeout { .. }))
        .unwrap_or(error);
    let is_passing =
        status_of(error) == StatusCode::SERVICE_UNAVAILABLE && *error != Error::TopicTerminated;
    (
        if is_passing { MAY_RETRY } else { FAILED },
        reason_of(error),
    )
}
