//! A model of the local broker: its logs, cursors and flow permits.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use vela_codec::encode::{self, MessageHead};
use vela_proto::command_ack::AckType;
use vela_proto::*;

use crate::wire::command;

pub(super) const LEDGER: u64 = 7;
/// The schema version that the source has deleted.
pub(super) const DELETED: u64 = 99;

#[derive(Default)]
pub(super) struct Log {
    pub(super) entries: Vec<Bytes>,
    pub(super) unacknowledged: BTreeSet<u64>,
}

pub(super) struct Consumer {
    topic: String,
    next: u64,
    permits: i64,
}

#[derive(Default)]
pub(super) struct Source {
    pub(super) logs: BTreeMap<String, Log>,
    pub(super) consumers: BTreeMap<u64, Consumer>,
    pub(super) delivered: usize,
    out: BytesMut,
}

impl Source {
    pub(super) fn command(&mut self, command: BaseCommand) {
        let out = &mut self.out;
        if command.connect.is_some() {
            encode::command(&command!(Connected, connected, Default::default()), out);
        } else if let Some(it) = command.subscribe {
            if !self.logs.contains_key(&it.topic) {
                return encode::error(out, it.request_id, ServerError::SubscriptionNotFound, "");
            }
            let consumer = Consumer {
                topic: it.topic,
                next: 0,
                permits: 0,
            };
            self.consumers.insert(it.consumer_id, consumer);
            encode::success(out, it.request_id);
        } else if let Some(it) = command.flow
            && let Some(consumer) = self.consumers.get_mut(&it.consumer_id)
        {
            consumer.permits += i64::from(it.message_permits);
        } else if let Some(it) = command.ack
            && let Some(consumer) = self.consumers.get(&it.consumer_id)
        {
            let open = &mut self.logs.get_mut(&consumer.topic).unwrap().unacknowledged;
            for id in &it.message_id {
                open.remove(&id.entry_id);
                if it.ack_type() == AckType::Cumulative {
                    *open = open.split_off(&id.entry_id);
                }
            }
        } else if let Some(it) = command.close_consumer {
            self.consumers.remove(&it.consumer_id);
            encode::success(out, it.request_id);
        } else if let Some(it) = command.get_schema {
            let mut got = CommandGetSchemaResponse {
                request_id: it.request_id,
                ..Default::default()
            };
            if it.schema_version() == DELETED.to_be_bytes() {
                got.error_code = Some(ServerError::TopicNotFound as i32);
            } else {
                got.schema = Some(Schema {
                    r#type: schema::Type::Json as i32,
                    schema_data: it.schema_version.unwrap(),
                    ..Default::default()
                });
            }
            encode::command(&command!(GetSchemaResponse, get_schema_response, got), out);
        }
    }

    pub(super) fn close_consumers(&mut self) {
        for consumer_id in std::mem::take(&mut self.consumers).into_keys() {
            let close = CommandCloseConsumer {
                consumer_id,
                ..Default::default()
            };
            encode::command(
                &command!(CloseConsumer, close_consumer, close),
                &mut self.out,
            );
        }
    }

    /// Returns the pending responses, and all entries for which the consumers have permits.
    pub(super) fn output(&mut self) -> Bytes {
        for (&consumer_id, consumer) in &mut self.consumers {
            while consumer.permits > 0
                && let Some(log) = self.logs.get(&consumer.topic)
                && let Some(&entry) = log.unacknowledged.range(consumer.next..).next()
            {
                let data = &log.entries[entry as usize];
                let head = MessageHead {
                    consumer_id,
                    ledger: LEDGER,
                    entry,
                    partition: -1,
                    redelivery_count: 0,
                    ack_set: &[],
                    consumer_epoch: Some(1234),
                    permits: data.len() as u32,
                };
                encode::message_head(&mut self.out, &head, data.len());
                self.out.extend_from_slice(data);
                consumer.permits -= data.len() as i64;
                consumer.next = entry + 1;
                self.delivered += 1;
            }
        }
        self.out.split().freeze()
    }
}
