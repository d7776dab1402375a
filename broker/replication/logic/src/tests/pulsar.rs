//! A model of Apache Pulsar as the replication target, including its behavior of letting entries
//! overtake a rejected entry.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use vela_codec::encode;
use vela_codec::entry::{Entry, SOURCE_POSITION};
use vela_proto::command_lookup_topic_response::LookupType;
use vela_proto::*;

use super::rig::SERVICE;
use crate::wire::command;

pub(super) const MAX_MESSAGE_SIZE: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Pulsar {
    /// Whether the model is a Pulsar version without deduplication by source position.
    pub(super) is_old: bool,
    pub(super) deduplicates: bool,
    pub(super) size_limit: Option<usize>,
    pub(super) refuses_schemas: bool,
    pub(super) challenges: bool,
    /// The responses to the next lookups, in reverse order: the lookup type, the broker URL, and
    /// whether the broker is behind a proxy.
    pub(super) lookups: Vec<(LookupType, &'static str, bool)>,
    /// The deduplication high-water marks, keyed by topic and producer name.
    pub(super) marks: BTreeMap<(String, String), (u64, u64)>,
    pub(super) producers: BTreeMap<u64, CommandProducer>,
    pub(super) stored: BTreeMap<String, Vec<MessageMetadata>>,
    pub(super) sends: Vec<CommandSend>,
    pub(super) schemas: Vec<Bytes>,
    pub(super) logins: Vec<CommandConnect>,
    /// The responses that are sent immediately, and the responses that are sent after a write has
    /// completed.
    pub(super) prompt: BytesMut,
    pub(super) late: BytesMut,
}

impl Pulsar {
    pub(super) fn command(&mut self, command: BaseCommand, rest: &[u8]) {
        let answer = if let Some(send) = command.send {
            return self.publish(send, rest);
        } else if let Some(connect) = command.connect {
            self.logins.push(connect);
            match self.challenges {
                true => command!(AuthChallenge, auth_challenge, Default::default()),
                false => self.connected(),
            }
        } else if let Some(it) = command.auth_response {
            assert_eq!(it.response.unwrap().auth_data(), b"second");
            self.connected()
        } else if let Some(it) = command.lookup_topic {
            let (kind, url, proxy) =
                self.lookups
                    .pop()
                    .unwrap_or((LookupType::Connect, SERVICE, false));
            let found = CommandLookupTopicResponse {
                request_id: it.request_id,
                response: Some(kind as i32),
                broker_service_url: Some(url.to_owned()),
                proxy_through_service_url: Some(proxy),
                ..Default::default()
            };
            command!(LookupResponse, lookup_topic_response, found)
        } else if let Some(it) = command.get_schema {
            return encode::error(
                &mut self.prompt,
                it.request_id,
                ServerError::TopicNotFound,
                "",
            );
        } else if let Some(it) = command.get_or_create_schema {
            self.register(it)
        } else if let Some(it) = command.producer {
            let success = CommandProducerSuccess {
                request_id: it.request_id,
                ..Default::default()
            };
            self.producers.insert(it.producer_id, it);
            command!(ProducerSuccess, producer_success, success)
        } else if let Some(it) = command.close_producer {
            self.producers.remove(&it.producer_id);
            return encode::success(&mut self.prompt, it.request_id);
        } else {
            assert!(command.ping.is_some(), "{command:?}");
            return encode::pong(&mut self.prompt);
        };
        encode::command(&answer, &mut self.prompt);
    }

    fn connected(&self) -> BaseCommand {
        let connected = CommandConnected {
            max_message_size: Some(MAX_MESSAGE_SIZE as i32),
            feature_flags: Some(FeatureFlags {
                supports_repl_dedup_by_lid_and_eid: Some(!self.is_old),
                ..Default::default()
            }),
            ..Default::default()
        };
        command!(Connected, connected, connected)
    }

    /// Registers a schema. The model's schema versions start at 11.
    fn register(&mut self, request: CommandGetOrCreateSchema) -> BaseCommand {
        let mut got = CommandGetOrCreateSchemaResponse {
            request_id: request.request_id,
            ..Default::default()
        };
        if self.refuses_schemas {
            got.error_code = Some(ServerError::IncompatibleSchema as i32);
        } else {
            self.schemas.push(request.schema.schema_data);
            got.schema_version = Some(version(10 + self.schemas.len() as u64));
        }
        command!(
            GetOrCreateSchemaResponse,
            get_or_create_schema_response,
            got
        )
    }

    fn publish(&mut self, send: CommandSend, data: &[u8]) {
        let (id, sequence_id) = (send.producer_id, send.sequence_id);
        self.sends.push(send);
        let entry = Entry::parse(data).unwrap();
        entry.verify_checksum().unwrap();
        if self.size_limit.is_some_and(|limit| data.len() > limit) {
            let code = ServerError::NotAllowedError;
            return encode::send_error(&mut self.prompt, id, sequence_id, code, "too large");
        }
        let (producer, metadata) = (&self.producers[&id], entry.decode_metadata().unwrap());
        let position = metadata
            .properties
            .iter()
            .find(|it| it.key == SOURCE_POSITION);
        let position = position.and_then(|it| it.value.split_once(':'));
        let (name, is_marker) = (producer.producer_name(), metadata.marker_type.is_some());
        let (name, key) = match position {
            _ if !name.starts_with("pulsar.repl.") => (name, (sequence_id, 0)),
            Some(_) if !self.is_old && is_marker => (name, (0, 1 << 63)),
            Some((ledger, entry)) if !self.is_old => {
                (name, (ledger.parse().unwrap(), entry.parse().unwrap()))
            }
            _ => (metadata.producer_name.as_str(), (sequence_id, 0)),
        };
        if self.deduplicates && !is_marker {
            let name = (producer.topic.clone(), name.to_owned());
            if Some(&key) <= self.marks.get(&name) {
                return encode::send_receipt(
                    &mut self.prompt,
                    id,
                    key.0,
                    key.1,
                    u64::MAX,
                    u64::MAX,
                );
            }
            self.marks.insert(name, key);
        }
        self.stored
            .entry(producer.topic.clone())
            .or_default()
            .push(metadata);
        encode::send_receipt(&mut self.late, id, key.0, key.1, 1, 1);
    }
}

pub(super) fn version(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}
