//! A frame-level connection to the broker that owns one topic, used by `vela-client copy`.
//!
//! The client's producers and consumers unpack entries, and resend after reconnecting. The `copy`
//! command must do neither: it forwards entries unchanged, and after any failure first checks which
//! entries the target topic has stored.

use super::positions::LedgerEntryPosition;
use crate::cli::cluster::{CliClusterClient, REDIRECTS_MAX};
use crate::cli::fault::{ClusterOperationError, Result};
use crate::core::connection::{ConnectionPoolKey, PooledBrokerConnection, base};
use crate::core::{AuthData, MachineConfig};
use crate::{Error, TopicName, net};
use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use vela_codec::{Cumulation, Sizes, decode_command, encode};
use vela_proto::base_command::Type;
use vela_proto::command_ack::AckType;
use vela_proto::command_lookup_topic_response::LookupType;
use vela_proto::command_subscribe::SubType;
use vela_proto::{
    BaseCommand, CommandAck, CommandCloseConsumer, CommandGetLastMessageId, CommandLookupTopic,
    CommandSubscribe, ServerError,
};

/// The request id, producer id and consumer id. A connection has at most one of each at a time.
pub(super) const ID: u64 = 1;

pub(super) struct RawTopicConnection<'a> {
    pub(super) cluster: &'a CliClusterClient,
    pub(super) topic: &'a TopicName,
    connection: PooledBrokerConnection,
    reader: net::BoxedReadHalf,
    writer: net::BoxedWriteHalf,
    received: Cumulation,
    /// The unwritten remainder of the output buffer currently being sent.
    writing: Bytes,
    /// The data of an AUTH_CHALLENGE that has not been answered yet.
    challenge: Option<Bytes>,
    pub(super) is_vela: bool,
}

impl<'a> RawTopicConnection<'a> {
    /// Looks up and connects to the topic's owner, trying each service URL in turn.
    pub(super) async fn open(cluster: &'a CliClusterClient, topic: &'a TopicName) -> Result<Self> {
        let mut last = ClusterOperationError::permanent("there is no service URL");
        for url in &cluster.urls {
            match Self::look_up(cluster, topic, url).await {
                Ok(link) => return Ok(link),
                Err(fault) => last = fault,
            }
        }
        Err(last)
    }

    async fn look_up(
        cluster: &'a CliClusterClient,
        topic: &'a TopicName,
        service: &str,
    ) -> Result<Self> {
        let mut link = Self::connect(cluster, topic, service, None).await?;
        let mut authoritative = None;
        for _ in 0..=REDIRECTS_MAX {
            let lookup_topic = Some(CommandLookupTopic {
                topic: topic.to_string(),
                request_id: ID,
                authoritative,
                advertised_listener_name: cluster.listener.clone(),
                ..Default::default()
            });
            link.send(&BaseCommand {
                lookup_topic,
                ..base(Type::Lookup)
            });
            let answer = link.answer(|command| command.lookup_topic_response).await?;
            if answer.response() == LookupType::Failed {
                return Err(link.refused(answer.error(), answer.message()));
            }
            let owner = match link.connection.is_secure() {
                true => answer
                    .broker_service_url_tls()
                    .strip_prefix("pulsar+ssl://")
                    .zip(Some("pulsar+ssl")),
                false => answer
                    .broker_service_url()
                    .strip_prefix("pulsar://")
                    .zip(Some("pulsar")),
            };
            let (owner, scheme) = owner.ok_or_else(|| link.lost("the lookup named no broker"))?;
            link = match answer.proxy_through_service_url() {
                true => Self::connect(cluster, topic, service, Some(owner.to_owned())).await?,
                false => {
                    Self::connect(cluster, topic, &format!("{scheme}://{owner}"), None).await?
                }
            };
            if answer.response() == LookupType::Connect {
                return Ok(link);
            }
            authoritative = answer.authoritative;
        }
        Err(link.lost("too many redirects"))
    }

    async fn connect(
        cluster: &'a CliClusterClient,
        topic: &'a TopicName,
        url: &str,
        proxy_to: Option<String>,
    ) -> Result<Self> {
        let stream =
            tokio::time::timeout(cluster.timeout, net::connect(cluster.client.shared(), url)).await;
        let stream = stream.map_or_else(|_| Err(cluster.timed_out()), |stream| Ok(stream?));
        let (reader, writer) = stream.map_err(|fault| fault.at(url).at(cluster.role))?;
        let mut connection = PooledBrokerConnection::new(
            0,
            ConnectionPoolKey {
                url: url.to_owned(),
                proxy_to,
                slot: 0,
            },
        );
        connection.hello(&MachineConfig::default(), credentials(cluster, None).await?);
        let mut link = Self {
            cluster,
            topic,
            connection,
            reader,
            writer,
            received: Cumulation::new(Sizes::default(), None),
            writing: Bytes::new(),
            challenge: None,
            is_vela: false,
        };
        let connected = link.answer(|command| command.connected).await?;
        link.is_vela = connected.server_version.contains("Vela");
        link.connection.max_message_size = connected
            .max_message_size
            .and_then(|limit| limit.try_into().ok())
            .unwrap_or(5 << 20);
        Ok(link)
    }

    /// Returns the broker's `maxMessageSize` in bytes.
    pub(super) fn max_message_size(&self) -> usize {
        self.connection.max_message_size
    }

    /// Queues a command, which is written during the next wait for a frame.
    pub(super) fn send(&mut self, command: &BaseCommand) {
        self.connection.output.command(command);
    }

    pub(super) fn send_with_entry(&mut self, command: &BaseCommand, entry: Bytes) {
        let mut head = BytesMut::new();
        encode::command_with_rest(command, entry.len(), &mut head);
        self.connection.output.push(head.freeze());
        self.connection.output.push(entry);
    }

    /// Waits for the first command for which `pick` returns `Some`. An ERROR that `pick` does not
    /// accept fails the call.
    pub(super) async fn answer<T>(&mut self, pick: impl Fn(BaseCommand) -> Option<T>) -> Result<T> {
        let cluster = self.cluster;
        let wait = async {
            loop {
                let (command, _) = self.next().await?;
                let error = command.error.clone();
                match (pick(command), error) {
                    (Some(answer), _) => return Ok(answer),
                    (None, Some(error)) => return Err(self.refused(error.error(), &error.message)),
                    (None, None) => {}
                }
            }
        };
        let answer = tokio::time::timeout(cluster.timeout, wait).await;
        answer.unwrap_or_else(|_| Err(cluster.timed_out().at(cluster.role)))
    }

    /// Returns the next command and its entry bytes, if any. This method is cancel safe.
    pub(super) async fn next(&mut self) -> Result<(BaseCommand, Bytes)> {
        loop {
            if let Some(challenge) = self.challenge.clone() {
                if let Some(auth) = credentials(self.cluster, Some(challenge)).await? {
                    self.connection.respond(&MachineConfig::default(), auth);
                }
                self.challenge = None;
            }
            let Some(frame) = self
                .connection
                .decoder
                .next_frame()
                .map_err(|error| self.lost(error))?
            else {
                self.connection.decoder.settle(None);
                self.transfer().await.map_err(|error| self.lost(error))?;
                continue;
            };
            let command = decode_command(frame.command()).map_err(|error| self.lost(error))?;
            if let Some(error) = &command.send_error {
                return Err(self.refused(error.error(), &error.message));
            }
            match command.r#type() {
                Type::Ping => self.connection.pong(),
                Type::AuthChallenge => {
                    let data = command
                        .auth_challenge
                        .and_then(|command| command.challenge?.auth_data);
                    self.challenge = Some(data.unwrap_or_default());
                }
                Type::CloseProducer | Type::CloseConsumer => {
                    return Err(self.lost("the broker closed the topic"));
                }
                _ => return Ok((command, frame.rest_bytes())),
            }
        }
    }

    /// Writes pending output until some input has been read. Both run concurrently, because a
    /// broker stops reading when its responses are not read.
    async fn transfer(&mut self) -> std::io::Result<()> {
        let write = async {
            loop {
                self.writer.write_all_buf(&mut self.writing).await?;
                match self.connection.output.take() {
                    Some(piece) => self.writing = piece,
                    None => return self.writer.flush().await,
                }
            }
        };
        let read = tokio::select! {
            biased;
            Err(error) = write => return Err(error),
            read = self.reader.read(self.received.space()) => read?,
        };
        if read == 0 {
            return Err(std::io::Error::other("the broker closed the connection"));
        }
        self.connection.decoder.push(self.received.read(read));
        Ok(())
    }

    /// Subscribes with the first subscription type that the topic allows, and returns that type.
    /// Returns `None` if the topic or subscription accepts no more consumers.
    pub(super) async fn subscribe(
        &mut self,
        subscribe: CommandSubscribe,
    ) -> Result<Option<SubType>> {
        let mut first_refusal = None;
        for kind in [
            SubType::Exclusive,
            SubType::Failover,
            SubType::Shared,
            SubType::KeyShared,
        ] {
            let subscribe = Some(CommandSubscribe {
                topic: self.topic.to_string(),
                consumer_id: ID,
                request_id: ID,
                sub_type: kind.into(),
                consumer_name: Some(super::NAME.to_owned()),
                force_topic_creation: Some(false),
                ..subscribe.clone()
            });
            self.send(&BaseCommand {
                subscribe,
                ..base(Type::Subscribe)
            });
            let answer =
                self.answer(|command| command.error.map(Some).or(command.success.map(|_| None)));
            let Some(error) = answer.await? else {
                return Ok(Some(kind));
            };
            match error.error() {
                ServerError::ConsumerBusy => return Ok(None),
                ServerError::NotAllowedError => {
                    first_refusal = first_refusal.or(Some(error.message))
                }
                code => return Err(self.refused(code, &error.message)),
            }
        }
        Err(self.refused(
            ServerError::NotAllowedError,
            &first_refusal.unwrap_or_default(),
        ))
    }

    pub(super) async fn close_consumer(&mut self) -> Result<()> {
        let close_consumer = Some(CommandCloseConsumer {
            consumer_id: ID,
            request_id: ID,
            ..Default::default()
        });
        self.send(&BaseCommand {
            close_consumer,
            ..base(Type::CloseConsumer)
        });
        self.answer(|command| command.success).await.map(drop)
    }

    pub(super) fn ask_last_message_id(&mut self) {
        let get_last_message_id = Some(CommandGetLastMessageId {
            consumer_id: ID,
            request_id: ID,
        });
        self.send(&BaseCommand {
            get_last_message_id,
            ..base(Type::GetLastMessageId)
        });
    }

    pub(super) fn acknowledge(&mut self, kind: AckType, entries: &[LedgerEntryPosition]) {
        let ack = Some(CommandAck {
            consumer_id: ID,
            ack_type: kind.into(),
            message_id: entries.iter().map(|at| at.id()).collect(),
            request_id: Some(ID),
            ..Default::default()
        });
        self.send(&BaseCommand {
            ack,
            ..base(Type::Ack)
        });
    }

    pub(super) async fn acknowledge_and_wait(
        &mut self,
        kind: AckType,
        entries: &[LedgerEntryPosition],
    ) -> Result<()> {
        self.acknowledge(kind, entries);
        let answer = self.answer(|command| command.ack_response).await?;
        match answer.error {
            None => Ok(()),
            Some(_) => Err(self.refused(answer.error(), answer.message())),
        }
    }

    pub(super) fn refused(&self, code: ServerError, message: &str) -> ClusterOperationError {
        ClusterOperationError::from(Error::Broker {
            code,
            message: message.to_owned(),
        })
        .at(self.cluster.role)
    }

    fn lost(&self, why: impl std::fmt::Display) -> ClusterOperationError {
        ClusterOperationError::transient(why).at(self.cluster.role)
    }
}

async fn credentials(
    cluster: &CliClusterClient,
    challenge: Option<Bytes>,
) -> Result<Option<AuthData>> {
    let Some(auth) = &cluster.client.shared().auth else {
        return Ok(None);
    };
    let data = challenge
        .map_or_else(|| auth.data(), |data| auth.challenge(data))
        .await;
    let data = data.map_err(|error| ClusterOperationError::from(error).at(cluster.role))?;
    Ok(Some(AuthData {
        method: auth.method().to_owned(),
        data,
    }))
}
