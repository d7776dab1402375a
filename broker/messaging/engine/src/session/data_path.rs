//! The data path of a session: SEND, FLOW and ACK come in; SEND_RECEIPT, MESSAGE and ACK_RESPONSE go out.

use bytes::Buf;
use vela_base::sparse::ConstEmptyCollection;
use vela_codec::entry::{self, Entry};
use vela_codec::{Frame, encode, hot};
use vela_proto::{ServerError, command_ack::AckType};

use super::long_ack::{LargeAckProgress, SHORT_BYTES};
use super::rechecks::{self, ClientChosenId};
use super::{
    ConnectionStage, ProducerOrConsumerLifecycleStage, ProducerOrConsumerSlot, Session,
    transactions,
};
use crate::base::lapses::DroppedGuaranteeReason;
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::{
    AckedId, DispatchedEntry, ProducerOrConsumerRef, PublishReceipt, PublishRequest,
    SendPayloadKind, SendReceiptContext, ShardAndCoreId, StaticServerError, TopicCommand,
};
use crate::subscription::ENTRY_COST;
use vela_log::Position;

/// The smallest message in a batch, in bytes: the size of its metadata, and metadata with only the payload size.
const SMALLEST_IN_BATCH: u32 = 6;

impl Session {
    /// Handles a SEND: validates it and forwards it to its topic. Responses are sent in the order
    /// of the SENDs.
    pub(super) fn publish(&mut self, cx: &mut EngineContext, frame: Frame, now: Now) {
        let Ok(send) = hot::SendView::parse(frame.command()) else {
            return self.conn.protocol_error(cx);
        };
        let Some(client) = self.producers.get(&send.producer_id) else {
            // Drop a SEND that raced with the broker's CLOSE_PRODUCER. The client resends it after
            // reconnecting.
            if self
                .closed_by_broker
                .get(&send.producer_id)
                .is_some_and(|closed| closed.until > now.ms && !closed.open_again)
            {
                return;
            }
            return self.conn.protocol_error(cx);
        };
        if matches!(client.state, ProducerOrConsumerLifecycleStage::Closing) {
            return self.conn.protocol_error(cx);
        }
        let Ok(entry) = Entry::parse(frame.rest()) else {
            return self.conn.protocol_error(cx);
        };
        let (mut refused, mut txn) = (validate_send(&send, &entry, client), None);
        if send.has_txn {
            let named = transactions::of_send(self, cx, client.non_persistent, &frame);
            (refused, txn) = (refused.or(named.as_ref().err().copied()), named.ok());
        }
        let (client_ref, route) = (self.client_ref(client, send.producer_id), client.route);
        let bytes = frame.rest().len() as u32;
        self.holds.send_begun(cx, bytes, now);
        // Publish rate limits are charged the message count that the client states, capped at the
        // messages that fit into the largest batch.
        let most = cx.settings.max_message_size / SMALLEST_IN_BATCH;
        let num_messages = (send.num_messages.max(1) as u32).min(most.max(1));
        let surplus = client.non_persistent && !self.holds.admit_non_persistent(cx);
        let awaits = cx.rate_limited && route.core != cx.core;
        if awaits {
            self.holds.await_charge(cx);
        }
        cx.publish(
            route,
            PublishRequest {
                send: SendReceiptContext {
                    client: client_ref,
                    sequence_id: send.sequence_id,
                    highest_sequence_id: send
                        .highest_sequence_id
                        .filter(|highest| *highest >= send.sequence_id),
                    bytes,
                    kind: match (send.marker, send.is_chunk) {
                        (true, _) => SendPayloadKind::Marker,
                        (_, true) => SendPayloadKind::Chunk,
                        _ => SendPayloadKind::Message,
                    },
                    non_persistent: client.non_persistent && !surplus,
                },
                num_messages,
                awaits,
                surplus,
                refused,
                txn,
                frame,
            },
        );
    }

    /// Handles a FLOW. Unknown consumers are ignored, and an invalid number of permits closes the
    /// connection.
    pub(super) fn flow(&mut self, cx: &mut EngineContext, frame: &Frame) {
        let Ok(flow) = hot::FlowView::parse(frame.command()) else {
            return self.conn.protocol_error(cx);
        };
        if flow.permits == 0 || flow.permits > i32::MAX as u32 {
            return self.conn.protocol_error(cx);
        }
        if !self.conn.rechecks.is_empty() {
            rechecks::cancel(self, cx, ClientChosenId::Consumer(flow.consumer_id));
        }
        if let Some(client) = self.consumers.get(&flow.consumer_id)
            && !matches!(client.state, ProducerOrConsumerLifecycleStage::Closing)
        {
            let client_ref = self.client_ref(client, flow.consumer_id);
            cx.post_to_topic(
                client.route,
                TopicCommand::Flow {
                    client: client_ref,
                    permits: flow.permits,
                },
            );
        }
    }

    /// Handles an ACK. An ACK for an unknown consumer is ignored, even if it has a request id.
    pub(super) fn ack(&mut self, cx: &mut EngineContext, frame: Frame, now: Now) {
        if let Some(rest) = self.conn.long_ack.take() {
            return rest.advance(self, cx, frame);
        }
        let Ok(ack) = hot::AckView::parse(frame.command()) else {
            return self.conn.protocol_error(cx);
        };
        let Some(client) = self.consumers.get(&ack.consumer_id) else {
            return;
        };
        if matches!(client.state, ProducerOrConsumerLifecycleStage::Closing) {
            return;
        }
        let (client_ref, route) = (self.client_ref(client, ack.consumer_id), client.route);
        let (length, cumulative) = (frame.command().len(), ack.ack_type == AckType::Cumulative);
        if length > SHORT_BYTES && !cumulative && !ack.has_txn && ack.validation_error.is_none() {
            return LargeAckProgress::new(&ack, client_ref, route).advance(self, cx, frame);
        }
        if !super::memory::may_decode(&mut self.conn, cx, length) {
            return;
        }
        if ack.has_txn {
            let (named, request_id) = (
                transactions::of_ack(self, cx, client.non_persistent, &frame),
                ack.request_id,
            );
            return match (named, request_id) {
                (Ok(ack), _) => cx.post_to_topic(
                    route,
                    TopicCommand::Reserve {
                        client: client_ref,
                        ack,
                        request_id,
                    },
                ),
                (Err(refusal), Some(id)) => self.ack_response(cx, client_ref, id, Some(refusal)),
                (Err(_), None) => {}
            };
        }
        if let Some(error) = ack.validation_error
            && let Some(id) = ack.ids().next()
        {
            let at = Position::new(id.ledger as i64, id.entry as i64).stored();
            self.on_client_discard(cx, (client_ref, route), at, error, now);
        }
        let ids = ack.ids().map(|id| AckedId {
            position: Position::new(id.ledger as i64, id.entry as i64),
            ack_set: match id.ack_set.is_empty() {
                true => Vec::new(),
                false => id.ack_set.iter().collect(),
            },
        });
        let ids = cx.runs.acks.run(ids);
        cx.post_to_topic(
            route,
            TopicCommand::Ack {
                client: client_ref,
                ids,
                cumulative,
                request_id: ack.request_id,
            },
        );
    }

    /// Handles an ACK with a validation error, by which a consumer reports that it discarded an
    /// unreadable entry.
    #[cold]
    fn on_client_discard(
        &self,
        cx: &mut EngineContext,
        (client, route): (ProducerOrConsumerRef, ShardAndCoreId),
        at: Position,
        error: i32,
        now: Now,
    ) {
        let subject = format_args!("message {at} at {}", self.conn.peer.address);
        (cx.counters.lapses).report(DroppedGuaranteeReason::DiscardedMessages, subject, now);
        if !self.conn.peer.returns_permits_after(error) {
            cx.post_to_topic(route, TopicCommand::Discarded { client, at });
        }
    }

    /// Returns whether a receipt must be dropped because its producer was closed in the meantime.
    /// The C++ and Go clients would attribute it to the next producer with that id, and close the
    /// connection over the wrong sequence id.
    fn is_stale_receipt(&self, client: ProducerOrConsumerRef) -> bool {
        self.conn.peer.brittle
            && !self.closed_by_broker.is_empty()
            && self
                .producers
                .get(&client.id)
                .is_none_or(|producer| producer.incarnation != client.incarnation)
    }

    pub(super) fn write_receipts(&mut self, client: ProducerOrConsumerRef, run: &[PublishReceipt]) {
        if self.is_stale_receipt(client) {
            return;
        }
        self.conn.out.reserve(run.iter().map(|_| 0));
        self.conn.out.encode(|buf| {
            for PublishReceipt { send, position } in run {
                encode::send_receipt(
                    buf,
                    client.id,
                    send.sequence_id,
                    send.highest_sequence_id.unwrap_or(u64::MAX),
                    position.ledger as u64,
                    position.entry as u64,
                );
            }
        });
    }

    pub(super) fn ack_response(
        &mut self,
        cx: &mut EngineContext,
        client: ProducerOrConsumerRef,
        request_id: u64,
        error: Option<StaticServerError>,
    ) {
        self.conn
            .out
            .encode(|buf| encode::ack_response(buf, client.id, Some(request_id), error));
        self.conn.mark_output_pending(cx);
    }

    pub(super) fn deliver(
        &mut self,
        cx: &mut EngineContext,
        client: ProducerOrConsumerRef,
        mut run: Vec<DispatchedEntry>,
        now: Now,
    ) {
        let Some(consumer) = self.consumers.get_mut(&client.id) else {
            return;
        };
        if consumer.incarnation != client.incarnation || self.conn.stage == ConnectionStage::Closing
        {
            return;
        }
        let (before, route, entries) = (self.conn.out.len(), consumer.route, run.len());
        let (mut cost, mut permits, is_stored) = (0, 0, !consumer.non_persistent);
        self.conn
            .out
            .reserve(run.iter().map(|delivery| delivery.data.len()));
        let exposed = self.conn.peer.reads_entry_metadata
            && cx.settings.exposing_broker_entry_metadata_to_client_enabled;
        for delivery in &mut run {
            // Use the entry's stored size, before stripping broker metadata, because that is what
            // was charged against the limit on the consumer's unsent output.
            cost += delivery.data.len() + ENTRY_COST;
            let metadata = entry::broker_metadata_len(&delivery.data);
            if metadata > 0 && !exposed {
                delivery.data.advance(metadata);
            }
            let head = encode::MessageHead {
                consumer_id: client.id,
                ledger: delivery.position.ledger as u64,
                entry: delivery.position.entry as u64,
                partition: delivery.partition,
                redelivery_count: delivery.redelivery_count,
                ack_set: &delivery.ack_set,
                consumer_epoch: delivery.epoch,
                permits: delivery.permits,
            };
            let bytes = delivery.data.len();
            self.conn
                .out
                .encode(|buf| encode::message_head(buf, &head, bytes));
            self.conn.out.push_entry(&delivery.data, is_stored);
            permits += u64::from(delivery.permits);
        }
        cx.runs.deliveries.recycle(run);
        if self.holds.outbound.blocked {
            self.conn.out.copy_borrowed_payloads();
        }
        if !self.conn.is_replication_sender() {
            cx.counters.messages_out += permits;
            cx.counters.bytes_out += (self.conn.out.len() - before) as u64;
        }
        if consumer.unwritten == 0 {
            self.unwritten.push(client.id);
        }
        consumer.unwritten = consumer.unwritten.saturating_add(cost as u32);
        self.conn.mark_output_pending(cx);
        if cx.cores > 1 {
            self.count_traffic(cx, route, entries, now);
        }
    }

    /// Returns how many bytes of the pending output are charged to the output memory pool.
    pub(super) fn pooled_bytes(&self) -> u64 {
        let consumers = self
            .unwritten
            .iter()
            .filter_map(|id| self.consumers.get(id));
        let admitted = consumers
            .filter(|it| !it.non_persistent)
            .map(|it| u64::from(it.unwritten));
        admitted.sum::<u64>().min(self.conn.out.len() as u64)
    }

    /// Tells the consumers' topics which delivered bytes were written to the socket, so that those
    /// consumers may be sent more. Bytes still in the output buffer are attributed to the consumers
    /// that were served last.
    pub(super) fn report_written(&mut self, cx: &mut EngineContext) {
        let mut written = match self.conn.out.len() as u64 {
            0 => u64::MAX,
            left => {
                let consumers = self
                    .unwritten
                    .iter()
                    .filter_map(|id| self.consumers.get(id));
                consumers
                    .map(|it| u64::from(it.unwritten))
                    .sum::<u64>()
                    .saturating_sub(left)
            }
        };
        self.unwritten.retain(|&id| {
            // The consumer may have been closed.
            let Some(consumer) = self.consumers.get_mut(&id) else {
                return false;
            };
            let bytes = written.min(consumer.unwritten.into()) as u32;
            if bytes > 0 {
                written -= u64::from(bytes);
                consumer.unwritten -= bytes;
                let client = ProducerOrConsumerRef {
                    session: self.conn.me,
                    incarnation: consumer.incarnation,
                    id,
                };
                cx.post_to_topic(consumer.route, TopicCommand::Written { client, bytes });
            }
            consumer.unwritten > 0
        });
    }
}

/// Returns the error for a SEND that is invalid regardless of its topic.
fn validate_send(
    send: &hot::SendView,
    entry: &Entry<'_>,
    client: &ProducerOrConsumerSlot,
) -> Option<StaticServerError> {
    if send.has_message_id {
        let text = "a SEND may name its message id on a shadow topic only";
        return Some((ServerError::NotAllowedError, text));
    }
    if entry.verify_checksum().is_err() {
        let text = "the checksum does not match the message";
        return Some((ServerError::ChecksumError, text));
    }
    let Some(is_replicated) = entry.metadata.and_then(has_replication_fields) else {
        // No consumer could be given this message, so it must not get a receipt.
        let text = "the metadata of the message cannot be read: a required field is missing, or it is cut off";
        return Some((ServerError::NotAllowedError, text));
    };
    let authorized = client.authorized.as_ref();
    if is_replicated && authorized.is_some_and(|it| !it.replicates()) {
        // Either field could move replicated subscriptions: other clusters would treat a marker as
        // written by this broker, and a replica's acknowledgment as that of its original.
        let text = "only replicators may send markers and replicas: leave marker_type and replicated_from unset";
        return Some((ServerError::NotAllowedError, text));
    }
    None
}

/// Returns whether an entry with this metadata is a marker or a replica, or `None` if the metadata
/// is malformed. It is a function of its own, so that the parser has all registers.
#[inline(never)]
fn has_replication_fields(metadata: &[u8]) -> Option<bool> {
    let metadata = hot::MetadataView::parse_inline(metadata).ok()?;
    Some(metadata.marker_type.is_some() || metadata.replicated_from.is_some())
}
