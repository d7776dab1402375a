//! Opens the consumer or reader described by a WebSocket request's path and query parameters.

use super::consumer::WebSocketConsumer;
use super::credit::{ConsumerFlowControlMode, UnackedMessageWindow};
use super::dead_letters::DeadLetterForwarder;
use super::socket::WebSocketUpgradeRequest;
use super::wire::WebSocketMessageId;
use super::{WebSocketTopic, options};
use crate::gateway::unpacking::UNCOMPRESSED_MAX;
use crate::gateway::{InternalPulsarClient, refusal};
use crate::params::QueryParams;
use crate::response::{self, ApiError};
use crate::{ApiResult, ApiState};
use axum::extract::Path;
use axum::http::StatusCode;
use bytes::Bytes;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;
use tokio::time::timeout;
use vela_client::{
    Consumer, ConsumerBuilder, CryptoFailureAction, InitialPosition, RegexSubscriptionMode,
    StartPosition, SubscriptionType,
};

/// Default and maximum of `receiverQueueSize`, the number of unacknowledged deliveries per socket.
/// At the limit, delivery pauses.
const WINDOW_MAX: u32 = 1000;
/// Time that a WebSocket upgrade waits for the consumer's first permits to reach a non-persistent
/// topic.
const PERMITS_WAIT: Duration = Duration::from_millis(500);
const ACK_TIMEOUT: &str = "ackTimeoutMillis";

/// The topics that a WebSocket consumes: one topic, a list or a pattern.
enum ConsumerTopicSelection<'a> {
    Topic(&'a str),
    Topics(Vec<&'a str>),
    Pattern(&'a str),
}

pub(super) async fn consumer(
    api: ApiState,
    upgrade: WebSocketUpgradeRequest,
    WebSocketTopic(target): WebSocketTopic,
    params: QueryParams,
) -> ApiResult {
    subscribe(
        &api,
        upgrade,
        ConsumerTopicSelection::Topic(target.name.as_str()),
        target.path_param("subscription"),
        &params,
    )
    .await
}

pub(super) async fn several_topics(
    api: ApiState,
    upgrade: WebSocketUpgradeRequest,
    Path(subscription): Path<String>,
    params: QueryParams,
) -> ApiResult {
    let given = |name| params.get(name).filter(|text| !text.is_empty());
    let source = match (given("topics"), given("topicsPattern")) {
        (Some(topics), None) => {
            ConsumerTopicSelection::Topics(topics.split(',').map(str::trim).collect())
        }
        (None, Some(pattern)) => ConsumerTopicSelection::Pattern(pattern),
        _ => {
            return Err(response::invalid(
                "Exactly one of topics and topicsPattern must be given",
            ));
        }
    };
    subscribe(&api, upgrade, source, &subscription, &params).await
}

pub(super) async fn reader(
    api: ApiState,
    upgrade: WebSocketUpgradeRequest,
    WebSocketTopic(target): WebSocketTopic,
    params: QueryParams,
) -> ApiResult {
    let start = match params.get("messageId").unwrap_or_default() {
        "" | "latest" => StartPosition::Latest,
        "earliest" => StartPosition::Earliest,
        // A base64 id contains no spaces, so any space is a `+` that was not URL-encoded.
        text => {
            let given = WebSocketMessageId::parse(&text.replace(' ', "+"))
                .map_err(|text| response::invalid(&text))?;
            StartPosition::Message {
                id: given.id,
                inclusive: false,
            }
        }
    };
    let number = RandomState::new().hash_one(upgrade.caller.peer) >> 24;
    let reader = |prefix: &str| {
        let (link, builder, window) = connect(&api, &upgrade, &params, "readerName")?;
        let builder = builder
            .topic(target.name.as_str())
            .subscription(format!("{prefix}reader-{number:010x}"))
            .non_durable(start);
        Ok::<_, ApiError>(async move { open(builder).await.map(|it| (link, it, window)) })
    };
    let plain = reader("")?;
    let (link, consumer, window) = match (plain.await, &upgrade.caller.principal) {
        // With `subscriptionAuthMode` Prefix, a subscription's name must begin with the role.
        (Err(error), Some(caller)) if error.status() == StatusCode::FORBIDDEN => {
            let role = caller.original.as_ref().unwrap_or(&caller.role);
            let prefixed = reader(&format!("{role}-"))?;
            prefixed.await.map_err(|_| error)?
        }
        (opened, _) => opened?,
    };
    let credit = ConsumerFlowControlMode::Reader {
        unanswered: 0,
        most: window.into(),
    };
    let endpoint = WebSocketConsumer::new(consumer, &link, credit);
    Ok(upgrade.accept(&api, link, endpoint))
}

/// Returns a connected internal Pulsar client, a consumer builder with the parameters common to
/// consumers and readers, and the limit on unacknowledged deliveries.
fn connect(
    api: &ApiState,
    upgrade: &WebSocketUpgradeRequest,
    params: &QueryParams,
    name: &str,
) -> Result<(InternalPulsarClient, ConsumerBuilder<Bytes>, u32), ApiError> {
    let window = options::number::<u32>(params, "receiverQueueSize")?
        .unwrap_or(WINDOW_MAX)
        .clamp(1, WINDOW_MAX);
    let crypto = match params.get("cryptoFailureAction") {
        Some("CONSUME") => CryptoFailureAction::Consume,
        Some("DISCARD") => CryptoFailureAction::Discard,
        _ => CryptoFailureAction::Fail,
    };
    let link = api
        .gateway
        .link(&upgrade.caller, "WebSocket")
        .map_err(|error| refusal(&error))?;
    link.client.unpack_lazily();
    let mut builder = link.client.consumer();
    if let Some(name) = params.get(name) {
        builder = builder.consumer_name(name);
    }
    let builder = builder
        .receiver_queue_size(window)
        .crypto_failure_action(crypto)
        .max_uncompressed_size(UNCOMPRESSED_MAX);
    Ok((link, builder, window))
}

async fn open(builder: ConsumerBuilder<Bytes>) -> Result<Consumer<Bytes>, ApiError> {
    // Start paused. Otherwise an entry from the first partition would be blocked by flow control,
    // and the subscribe responses for the other partitions would be stuck behind it.
    let consumer = builder
        .start_paused(true)
        .build()
        .await
        .map_err(|error| refusal(&error))?;
    consumer.resume();
    // A non-persistent topic drops messages published before it has the consumer's permits. Send a
    // request after the permits and wait for its response. If that response is stuck behind
    // entries, the permits have arrived too.
    if let Some(topic) = consumer
        .topics()
        .iter()
        .find(|topic| topic.starts_with("non-persistent://"))
        && let Ok(Err(error)) = timeout(PERMITS_WAIT, consumer.client().partitions(topic)).await
    {
        return Err(refusal(&error));
    }
    Ok(consumer)
}

async fn subscribe(
    api: &ApiState,
    upgrade: WebSocketUpgradeRequest,
    source: ConsumerTopicSelection<'_>,
    subscription: &str,
    params: &QueryParams,
) -> ApiResult {
    let kinds = [
        ("Exclusive", SubscriptionType::Exclusive),
        ("Failover", SubscriptionType::Failover),
        ("Shared", SubscriptionType::Shared),
        ("Key_Shared", SubscriptionType::KeyShared),
    ];
    let kind = options::choice(params, "subscriptionType", &kinds)?;
    let named = match &source {
        ConsumerTopicSelection::Topic(topic) => std::slice::from_ref(topic),
        ConsumerTopicSelection::Topics(topics) => topics,
        ConsumerTopicSelection::Pattern(_) => &[],
    };
    // Only Shared and Key_Shared subscriptions count redeliveries.
    let dead_letters = match kind.is_shared() {
        true => DeadLetterForwarder::of(api, &upgrade.caller, params, named, subscription).await?,
        false => None,
    };
    let (link, builder, window) = connect(api, &upgrade, params, "consumerName")?;
    let builder = configure(
        builder.subscription(subscription).subscription_type(kind),
        params,
    )?;
    let builder = match &source {
        ConsumerTopicSelection::Pattern(pattern) if pattern.starts_with("non-persistent://") => {
            builder
                .pattern(*pattern)
                .regex_subscription_mode(RegexSubscriptionMode::NonPersistentOnly)
        }
        ConsumerTopicSelection::Pattern(pattern) => builder.pattern(*pattern),
        ConsumerTopicSelection::Topic(_) | ConsumerTopicSelection::Topics(_) => {
            builder.topics(named.iter().copied())
        }
    };
    let consumer = open(builder).await?;
    let credit = match params.flag("pullMode") {
        true => ConsumerFlowControlMode::Pull { permits: 0 },
        false => ConsumerFlowControlMode::Push(UnackedMessageWindow::new(
            window,
            options::millis(params, ACK_TIMEOUT)?,
        )),
    };
    let mut endpoint = WebSocketConsumer::new(consumer, &link, credit);
    endpoint.several_topics = !matches!(source, ConsumerTopicSelection::Topic(_));
    endpoint.dead_letters = dead_letters;
    Ok(upgrade.accept(api, link, endpoint))
}

fn configure(
    mut builder: ConsumerBuilder<Bytes>,
    params: &QueryParams,
) -> Result<ConsumerBuilder<Bytes>, ApiError> {
    let positions = [
        ("Latest", (InitialPosition::Latest, StartPosition::Latest)),
        (
            "Earliest",
            (InitialPosition::Earliest, StartPosition::Earliest),
        ),
    ];
    let (initial, start) = options::choice(params, "subscriptionInitialPosition", &positions)?;
    builder = match options::choice(
        params,
        "subscriptionMode",
        &[("Durable", true), ("NonDurable", false)],
    )? {
        true => builder.subscription_initial_position(initial),
        false => builder.non_durable(start),
    };
    if let Some(level) = options::number::<u16>(params, "priorityLevel")? {
        builder = builder.priority_level(level.into());
    }
    if let Some(time) = options::millis(params, ACK_TIMEOUT)? {
        builder = builder.ack_timeout(time);
    }
    if let Some(delay) = options::millis(params, "negativeAckRedeliveryDelay")? {
        builder = builder.negative_ack_redelivery_delay(delay);
    }
    Ok(builder)
}
