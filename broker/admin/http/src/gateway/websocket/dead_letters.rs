//! Moves a WebSocket consumer's messages that were redelivered too often to the dead letter topic.
//!
//! The internal Pulsar client's own dead letter policy is not used, because it would keep such
//! messages in memory while their send receipts are queued behind deliveries that flow control
//! holds back. Instead, one message at a time is moved over a second connection.

use super::{WebSocketCloseReason, options};
use crate::ApiState;
use crate::authorization::authorize;
use crate::gateway::memory::GatewayRequestMemoryAccount;
use crate::gateway::{GatewayHttpCaller, InternalPulsarClient, WebSocketRestGateway};
use crate::params::QueryParams;
use crate::response::{self, ApiError};
use crate::routes::Operation::OpenProducerSocket;
use bytes::Bytes;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use vela_client::core::consumer::origin_properties;
use vela_client::{Encryption, Error, Message, Outgoing, Producer};
use vela_engine::authorization::ProtectedResource;
use vela_engine::name::TopicName;

/// How long a socket's deliveries wait for a producer of dead letters to open.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a socket stores no dead letter after a failure, so that its other messages go on.
const PAUSE: Duration = Duration::from_secs(30);

pub(super) struct DeadLetterForwarder {
    /// The `maxRedeliverCount` query parameter.
    pub(super) redeliveries: u32,
    /// The `deadLetterTopic` query parameter.
    topic: Option<String>,
    subscription: String,
    gateway: Arc<WebSocketRestGateway>,
    caller: GatewayHttpCaller,
    outlet: Mutex<DeadLetterOutlet>,
}

#[derive(Default)]
struct DeadLetterOutlet {
    /// The connection and producers for dead letters, opened on first use.
    open: Option<DeadLetterProducers>,
    paused_until: Option<Instant>,
}

struct DeadLetterProducers {
    link: InternalPulsarClient,
    /// Producers by dead letter topic: at most one for each topic that the socket consumes.
    producers: HashMap<String, Producer<Bytes>>,
}

impl DeadLetterForwarder {
    /// Builds the dead letter policy from the query parameters, if they specify one. The caller
    /// must be allowed to produce to the dead letter topics of `topics`. The topics of a pattern
    /// are not yet known, and are not checked here.
    pub(super) async fn of(
        api: &ApiState,
        caller: &GatewayHttpCaller,
        params: &QueryParams,
        topics: &[&str],
        subscription: &str,
    ) -> Result<Option<Self>, ApiError> {
        let topic = params
            .get("deadLetterTopic")
            .filter(|topic| !topic.is_empty());
        let redeliveries = match (options::number(params, "maxRedeliverCount")?, topic) {
            (None, None) => return Ok(None),
            (Some(count @ 1..), _) => count,
            _ => {
                return Err(response::invalid(
                    "For dead letters maxRedeliverCount must be at least 1",
                ));
            }
        };
        let letters = Self {
            redeliveries,
            topic: topic.map(str::to_owned),
            subscription: subscription.to_owned(),
            gateway: Arc::clone(&api.gateway),
            caller: caller.clone(),
            outlet: Mutex::default(),
        };
        for origin in topic.as_ref().map_or(topics, std::slice::from_ref) {
            let name = letters
                .topic_for(origin)
                .ok()
                .and_then(|name| TopicName::parse(&name).ok());
            let name = name.ok_or_else(|| {
                response::invalid("The name of the dead-letter topic is not valid")
            })?;
            authorize(
                api,
                caller.principal.as_ref(),
                OpenProducerSocket,
                ProtectedResource::topic(&name, None),
            )
            .await?;
        }
        Ok(Some(letters))
    }

    fn topic_for(&self, origin: &str) -> Result<String, Error> {
        Ok(match &self.topic {
            Some(topic) => topic.clone(),
            None => format!(
                "{}-{}-DLQ",
                vela_client::TopicName::parse(origin)?.base().as_str(),
                self.subscription
            ),
        })
    }

    /// Publishes a copy of the message to the dead letter topic, and waits until it is stored.
    /// Returns `false` if that has failed, now or recently.
    pub(super) async fn store(
        &self,
        message: &Message<Bytes>,
        account: &GatewayRequestMemoryAccount,
    ) -> bool {
        let mut outlet = self.outlet.lock().await;
        if outlet.paused_until.is_some_and(|it| Instant::now() < it) {
            return false;
        }
        let reason = match self.publish(&mut outlet.open, message, account).await {
            Ok(()) => return true,
            Err(WebSocketCloseReason::Lost(error)) => error.to_string(),
            Err(WebSocketCloseReason::Close(_, text)) => text,
        };
        tracing::warn!(
            topic = message.topic(),
            subscription = self.subscription,
            dead_letter_topic = self.topic_for(message.topic()).ok(),
            reason,
            "a WebSocket's dead letter cannot be stored, so its message stays in the backlog"
        );
        (outlet.open, outlet.paused_until) = (None, Some(Instant::now() + PAUSE));
        false
    }

    async fn publish(
        &self,
        outlet: &mut Option<DeadLetterProducers>,
        message: &Message<Bytes>,
        account: &GatewayRequestMemoryAccount,
    ) -> Result<(), WebSocketCloseReason> {
        let DeadLetterProducers { link, producers } = match &mut *outlet {
            Some(outlet) => outlet,
            None => outlet.insert(DeadLetterProducers {
                link: self.gateway.link(&self.caller, "WebSocket")?,
                producers: HashMap::new(),
            }),
        };
        let producer = match producers.entry(self.topic_for(message.topic())?) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(place) => {
                let builder = link
                    .client
                    .producer(place.key())
                    .batching(false)
                    .chunking(true);
                let opened = timeout(OPEN_TIMEOUT, builder.build()).await;
                place.insert(opened.map_err(io::Error::from)??)
            }
        };
        let (payload, _charge) = match message.raw().compressed() {
            Some(stream) => {
                let (charge, mut whole) = (account.reserve(stream.size())?, vec![0; stream.size()]);
                stream.reader()?.read_exact(&mut whole)?;
                (whole.into(), Some(charge))
            }
            None => (message.payload().clone(), None),
        };
        let copy = self.copy(message, payload);
        let receipt = match Encryption::of(&message.raw().metadata) {
            Some(encryption) => producer.send_encrypted(copy, encryption).await?,
            None => producer.send(copy).await?,
        };
        Ok(receipt.await.map(drop)?)
    }

    fn copy(&self, message: &Message<Bytes>, payload: Bytes) -> Outgoing<Bytes> {
        let mut copy = match message.is_null() {
            true => Outgoing::null(),
            false => Outgoing::new(payload),
        };
        copy = match message.key_bytes() {
            Some(key) if message.raw().key_is_base64() => copy.key_bytes(key),
            Some(key) => copy.key_string(key),
            None => copy,
        };
        if let Some(key) = message.ordering_key() {
            copy = copy.ordering_key(key.clone());
        }
        if let Some(time) = message.event_time() {
            copy = copy.event_time(time);
        }
        let properties = origin_properties(message.raw(), &self.subscription, None, None);
        copy.properties(properties.into_iter().map(|pair| (pair.key, pair.value)))
    }
}
