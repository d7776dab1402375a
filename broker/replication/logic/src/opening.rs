//! The steps for opening a producer on a remote cluster: checking the topic, the lookup, fetching
//! the topic's schema, and PRODUCER.

use vela_codec::replication::{STAMPS_ACCEPTED, STAMPS_OFFERED};
use vela_engine::admin::replication::{
    GREETING_WANTED, ReplicationFailureStage, ReplicationTargetTopicState, SHARES_LINK,
};
use vela_proto::command_lookup_topic_response::LookupType;
use vela_proto::{
    BaseCommand, CommandGetSchema, CommandLookupTopic, CommandLookupTopicResponse, CommandProducer,
    KeyValue, Schema, schema,
};

use crate::context::{
    ConnectionScopedId, REQUEST_MS, ReplicatorContext, ReplicatorFailure, ReplicatorIdentity,
};
use crate::link::RemoteBrokerAddress;
use crate::schemas::{SchemaFingerprint, SourceToTargetSchemaVersions, fingerprint};
use crate::sender::ReplicatorProducer;
use crate::target::LookupServiceUrl;
use crate::trust::{DeduplicationMethod, ReplicatorDedupState};
use crate::wire::command;
use crate::{RemoteTopicCheckId, ReplicationConnId, ReplicationIoAction};

/// Maximum number of redirects per lookup, after which the replicator restarts.
const REDIRECTS_MAX: u32 = 20;
/// Maximum length in bytes of a broker URL that is followed.
const URL_MAX: usize = 512;

/// Selects the broker's plain or TLS URL to match the scheme of `service`, so that credentials are
/// never downgraded from TLS to plain text.
pub(crate) fn matching_url<'a>(
    service: &str,
    plain: &'a str,
    tls: &'a str,
) -> Result<&'a str, ReplicatorFailure> {
    let (url, scheme) = match service.starts_with("pulsar+ssl://") {
        true => (tls, "pulsar+ssl://"),
        false => (plain, "pulsar://"),
    };
    if url.starts_with(scheme) && url.len() <= URL_MAX {
        return Ok(url);
    }
    let text = format!("the topic's broker advertises no {scheme} address");
    Err(ReplicatorFailure::new(
        ReplicationFailureStage::Connection,
        text,
    ))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ProducerOpenStep {
    Check(RemoteTopicCheckId),
    Lookup(ConnectionScopedId),
    Schema(ConnectionScopedId),
    Producer(ConnectionScopedId),
}

pub(crate) struct ProducerOpenAttempt {
    service: LookupServiceUrl,
    step: ProducerOpenStep,
    redirects: u32,
    /// The fingerprint of the topic's newest schema on the target cluster.
    latest: Option<SchemaFingerprint>,
    deadline: u64,
}

impl ProducerOpenAttempt {
    /// Starts opening a producer. Every attempt first checks the topic, because otherwise PRODUCER
    /// could recreate a deleted topic with different partitions.
    pub(crate) fn begin(
        cx: &mut ReplicatorContext,
        pair: &ReplicatorIdentity,
        service: LookupServiceUrl,
    ) -> Self {
        let check = RemoteTopicCheckId(cx.id(pair));
        cx.actions.push(ReplicationIoAction::CheckTopic {
            check,
            cluster: pair.cluster.clone(),
            topic: pair.topic.clone(),
        });
        Self {
            service,
            step: ProducerOpenStep::Check(check),
            redirects: 0,
            latest: None,
            deadline: cx.now + REQUEST_MS,
        }
    }

    /// Returns the pending request on a connection, if any.
    pub(crate) fn request(&self) -> Option<ConnectionScopedId> {
        match self.step {
            ProducerOpenStep::Check(_) => None,
            ProducerOpenStep::Lookup(request)
            | ProducerOpenStep::Schema(request)
            | ProducerOpenStep::Producer(request) => Some(request),
        }
    }

    pub(crate) fn deadline(&self) -> u64 {
        self.deadline
    }

    pub(crate) fn overdue(&self) -> ReplicatorFailure {
        let (cause, request) = match self.step {
            ProducerOpenStep::Check(_) => (
                ReplicationFailureStage::Topic,
                "the check of the topic's partitions",
            ),
            ProducerOpenStep::Lookup(_) => (ReplicationFailureStage::Connection, "LOOKUP"),
            ProducerOpenStep::Schema(_) => (ReplicationFailureStage::Connection, "GET_SCHEMA"),
            ProducerOpenStep::Producer(_) => (ReplicationFailureStage::Connection, "PRODUCER"),
        };
        ReplicatorFailure::overdue(cause, request, REQUEST_MS)
    }

    /// Abandons the attempt. Closes a pending producer, because it could still be created and would
    /// block its name for the next attempt.
    pub(crate) fn abandon(self, cx: &mut ReplicatorContext, pair: &ReplicatorIdentity) {
        if let ProducerOpenStep::Producer(producer) = self.step {
            cx.close_producer(pair, producer);
        }
    }

    pub(crate) fn checked(
        &mut self,
        cx: &mut ReplicatorContext,
        pair: &ReplicatorIdentity,
        check: RemoteTopicCheckId,
        result: Result<(), String>,
    ) -> Result<(), ReplicatorFailure> {
        if self.step != ProducerOpenStep::Check(check) {
            return Ok(());
        }
        result.map_err(|text| ReplicatorFailure::new(ReplicationFailureStage::Topic, text))?;
        self.deadline = cx.now + REQUEST_MS;
        let link = reach(cx, pair, &self.service.url, None)?;
        self.look_up(cx, pair, link, false);
        Ok(())
    }

    /// Handles the response to [`Self::request`]. Returns the producer once it is open.
    pub(crate) fn answered(
        &mut self,
        cx: &mut ReplicatorContext,
        pair: &ReplicatorIdentity,
        trust: &ReplicatorDedupState,
        mut answer: BaseCommand,
    ) -> Result<Option<(ReplicatorProducer, ReplicationTargetTopicState)>, ReplicatorFailure> {
        let link = self.request().and_then(|it| cx.links.get(it.link));
        let peer = link.and_then(|link| link.peer());
        match (self.step, peer, &answer.lookup_topic_response) {
            (ProducerOpenStep::Lookup(_), _, Some(found)) => self.follow(cx, pair, found)?,
            (ProducerOpenStep::Schema(request), Some(peer), _) => {
                // An error response usually means that the topic has no schema. If a schema is
                // required, PRODUCER fails later.
                let schema = answer.get_schema_response.take().and_then(|it| it.schema);
                self.latest = schema.as_ref().map(fingerprint);
                let name = trust.name(cx.producer_name(pair), peer.by_position);
                self.open_producer(cx, pair, request.link, name, schema)?;
            }
            (ProducerOpenStep::Producer(producer), Some(peer), _) => {
                let Some(success) = &answer.producer_success else {
                    return Err(ReplicatorFailure::answered(
                        ReplicationFailureStage::Producer,
                        &answer,
                    ));
                };
                let dialect = match success.last_sequence_id() {
                    STAMPS_ACCEPTED => DeduplicationMethod::Stamps,
                    _ if peer.by_position => DeduplicationMethod::Positions,
                    _ => DeduplicationMethod::SequenceIds,
                };
                let greeting = ReplicationTargetTopicState::of(&success.producer_name);
                let schemas = SourceToTargetSchemaVersions::new(
                    dialect == DeduplicationMethod::Stamps,
                    self.latest,
                );
                return Ok(Some((
                    ReplicatorProducer::new(
                        producer,
                        peer,
                        dialect,
                        schemas,
                        greeting.created_ms.is_some(),
                        cx.now,
                    ),
                    greeting,
                )));
            }
            _ => {
                return Err(ReplicatorFailure::answered(
                    ReplicationFailureStage::Connection,
                    &answer,
                ));
            }
        }
        Ok(None)
    }

    fn look_up(
        &mut self,
        cx: &mut ReplicatorContext,
        pair: &ReplicatorIdentity,
        link: ReplicationConnId,
        authoritative: bool,
    ) {
        self.step = ProducerOpenStep::Lookup(cx.request(pair, link, |request_id| {
            let lookup = CommandLookupTopic {
                topic: pair.topic.as_str().to_owned(),
                request_id,
                authoritative: Some(authoritative),
                advertised_listener_name: self.service.listener.clone(),
                ..Default::default()
            };
            command!(Lookup, lookup_topic, lookup)
        }));
    }

    fn follow(
        &mut self,
        cx: &mut ReplicatorContext,
        pair: &ReplicatorIdentity,
        found: &CommandLookupTopicResponse,
    ) -> Result<(), ReplicatorFailure> {
        let cause = ReplicationFailureStage::Connection;
        if found.response() == LookupType::Failed {
            return Err(ReplicatorFailure::refused(
                cause,
                found.error(),
                found.message(),
            ));
        }
        let (plain, tls) = (found.broker_service_url(), found.broker_service_url_tls());
        let url = matching_url(&self.service.url, plain, tls)?;
        let link = if found.proxy_through_service_url() && url != self.service.url {
            let broker = url.split_once("://").map(|(_, broker)| broker.to_owned());
            reach(cx, pair, &self.service.url, broker)?
        } else {
            reach(cx, pair, url, None)?
        };
        if found.response() == LookupType::Redirect {
            self.redirects += 1;
            if self.redirects > REDIRECTS_MAX {
                let text = format!("the lookup was redirected more than {REDIRECTS_MAX} times");
                return Err(ReplicatorFailure::new(cause, text));
            }
            self.look_up(cx, pair, link, found.authoritative());
            return Ok(());
        }
        // With `schemaValidationEnforced`, Pulsar requires a schema even from a replicator. Use the
        // target topic's own schema, which changes nothing there.
        self.step = ProducerOpenStep::Schema(cx.request(pair, link, |request_id| {
            let get = CommandGetSchema {
                request_id,
                topic: pair.topic.as_str().to_owned(),
                schema_version: None,
            };
            command!(GetSchema, get_schema, get)
        }));
        Ok(())
    }

    fn open_producer(
        &mut self,
        cx: &mut ReplicatorContext,
        pair: &ReplicatorIdentity,
        link: ReplicationConnId,
        name: String,
        schema: Option<Schema>,
    ) -> Result<(), ReplicatorFailure> {
        if schema.is_some() && cx.links.get(link).is_some_and(|link| link.is_congested()) {
            let text = "the connection's send queue is too full for the topic's schema";
            return Err(ReplicatorFailure::new(
                ReplicationFailureStage::Connection,
                text,
            ));
        }
        let offers = [STAMPS_OFFERED, GREETING_WANTED]
            .into_iter()
            .chain((!pair.is_slowed).then_some(SHARES_LINK));
        self.step = ProducerOpenStep::Producer(cx.request(pair, link, |id| {
            let producer = CommandProducer {
                topic: pair.topic.as_str().to_owned(),
                producer_id: id,
                request_id: id,
                producer_name: Some(name),
                // Declare encryption, because entries may be encrypted. A topic that requires
                // encryption still checks each entry.
                encrypted: Some(true),
                metadata: offers
                    .map(|key| KeyValue {
                        key: key.to_owned(),
                        value: "1".to_owned(),
                    })
                    .collect(),
                schema: schema.filter(|schema| schema.r#type() != schema::Type::None),
                ..Default::default()
            };
            command!(Producer, producer, producer)
        }));
        Ok(())
    }
}

fn reach(
    cx: &mut ReplicatorContext,
    pair: &ReplicatorIdentity,
    url: &str,
    proxy_to: Option<String>,
) -> Result<ReplicationConnId, ReplicatorFailure> {
    let address = RemoteBrokerAddress {
        cluster: pair.cluster.clone(),
        url: url.to_owned(),
        proxy_to,
        lane: pair.lane(),
    };
    cx.links.reach(Some(address), cx.now)
}
