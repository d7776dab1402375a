//! A producer for messages that the broker itself publishes, such as topic policy events.

use super::rest::PassThroughSchema;
use super::{GatewayHttpCaller, InternalPulsarClient, OPEN_TIMEOUT, reason_of};
use async_trait::async_trait;
use bytes::Bytes;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use vela_client::{Outgoing, Producer, SchemaInfo};
use vela_config::Settings;
use vela_control::host::PolicyEventProducer;
use vela_control::{ControlPlaneError, ControlPlaneErrorKind};
use vela_engine::name::TopicName;
use vela_engine::principal::Principal;
use vela_limiter::Owner;

/// An internal producer that uses the role of the first super user. Dropping the producer closes
/// its connection.
pub(crate) struct InternalSuperUserProducer {
    producer: Producer<Bytes>,
    _link: InternalPulsarClient,
}

impl InternalSuperUserProducer {
    pub(crate) async fn open(
        gateway: &Arc<super::WebSocketRestGateway>,
        settings: &Settings,
        topic: &TopicName,
        schema: SchemaInfo,
    ) -> Result<Self, ControlPlaneError> {
        let role = settings
            .super_user_roles
            .0
            .first()
            .map_or("vela", String::as_str);
        let caller = GatewayHttpCaller {
            peer: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            principal: Some(Principal::new(role)),
            expiry: None,
            owner: Owner::tenant(topic.tenant()),
            payer: Owner::tenant(topic.tenant()),
        };
        let link = gateway.link(&caller, "Broker").map_err(failure)?;
        let builder = link
            .client
            .producer(topic.as_str())
            .batching(false)
            .send_timeout(OPEN_TIMEOUT);
        let built = builder
            .schema(PassThroughSchema(Some(schema)))
            .build()
            .await;
        Ok(Self {
            producer: built.map_err(failure)?,
            _link: link,
        })
    }
}

fn failure(error: vela_client::Error) -> ControlPlaneError {
    ControlPlaneErrorKind::Unavailable.with(&reason_of(&error))
}

#[async_trait]
impl PolicyEventProducer for InternalSuperUserProducer {
    async fn send(
        &self,
        key: String,
        payload: Bytes,
        event_ms: u64,
    ) -> Result<(), ControlPlaneError> {
        let message = Outgoing::new(payload)
            .key(key)
            .event_time(UNIX_EPOCH + Duration::from_millis(event_ms));
        let receipt = self.producer.send(message).await.map_err(failure)?;
        receipt.await.map(drop).map_err(failure)
    }
}
