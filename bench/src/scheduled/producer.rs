//! Publishes all messages of the `scheduled` (delayed delivery) benchmark, each in its own entry.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use vela_codec::hot::ReceiptView;
use vela_codec::{encode, entry};
use vela_proto::base_command::Type;
use vela_proto::{BaseCommand, CommandSend, MessageMetadata};
use vela_system::wall_ms;

use super::DelayedBenchProgress;
use super::timetable::DeliveryTimeSchedule;
use crate::connection::{BlockingConnection, ResolvedBrokerAddress};
use crate::error::{Result, fail};
use crate::wire::BUSY_MAX;

/// Maximum number of SENDs without a receipt. Their receipts fit into the socket buffers, so a
/// blocking write cannot deadlock.
const WINDOW: u64 = 4000;
/// Maximum number of messages by which publishing may run ahead of the last delivered message that
/// has no delay.
const AHEAD: u64 = 100_000;
/// Number of buffered bytes at which SENDs are written to the socket.
const WRITE_BYTES: usize = 64 << 10;

/// Publishes all messages. Returns when all have receipts, or when the consumer has given up.
pub(super) fn publish(
    address: &ResolvedBrokerAddress,
    topic: &str,
    timetable: DeliveryTimeSchedule,
    shared: &DelayedBenchProgress,
    patience_ms: u64,
) -> Result<()> {
    let mut connection = BlockingConnection::open(address, BUSY_MAX)?;
    let mut encoder = DelayedSendEncoder::default();
    encoder.command.set_type(Type::Send);
    encoder.metadata.producer_name = connection.producer(topic, 0)?;
    connection.wait_at_most(Duration::from_millis(5))?;
    let (mut sent, mut stored, mut progress_ms) = (0, 0, wall_ms());
    let mut out = BytesMut::new();
    while stored < timetable.messages() && !shared.has_ended.load(Ordering::Relaxed) {
        let delivered = 2 * shared.plain.load(Ordering::Relaxed);
        let end = timetable
            .messages()
            .min(stored + WINDOW)
            .min(delivered + AHEAD);
        encoder.metadata.publish_time = wall_ms();
        while sent < end {
            encoder.send(&timetable, sent, &mut out);
            sent += 1;
            if sent == end || out.len() >= WRITE_BYTES {
                connection.write(&out)?;
                out.clear();
            }
        }
        let before = stored;
        connection.poll(|frame| {
            let receipt = ReceiptView::parse(frame.command);
            let is_next = receipt.is_ok_and(|receipt| receipt.sequence_id == stored);
            stored += u64::from(is_next);
            is_next
        })?;
        if stored > before || stored == sent {
            progress_ms = wall_ms();
        } else if wall_ms() > progress_ms + patience_ms {
            return fail(format!("message {stored} got no receipt within --patience"));
        }
    }
    Ok(())
}

/// Encodes SEND frames, reusing its buffers between messages.
#[derive(Default)]
struct DelayedSendEncoder {
    command: BaseCommand,
    metadata: MessageMetadata,
    payload: Vec<u8>,
    entry: BytesMut,
}

impl DelayedSendEncoder {
    fn send(&mut self, timetable: &DeliveryTimeSchedule, number: u64, out: &mut BytesMut) {
        let due_ms = timetable.write(number, &mut self.payload);
        self.metadata.deliver_at_time = due_ms.map(u64::cast_signed);
        self.metadata.sequence_id = number;
        self.command.send = Some(CommandSend {
            sequence_id: number,
            ..CommandSend::default()
        });
        self.entry.clear();
        entry::write(&self.metadata, &self.payload, &mut self.entry);
        encode::command_with_rest(&self.command, self.entry.len(), out);
        out.extend_from_slice(&self.entry);
    }
}
