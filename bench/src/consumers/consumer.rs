//! The state of one consumer (permits and pending acknowledgments) and the commands that it sends.

use bytes::BytesMut;
use vela_codec::encode;
use vela_proto::base_command::Type;
use vela_proto::command_ack::AckType;
use vela_proto::{BaseCommand, CommandAck, CommandCloseConsumer, CommandFlow, CommandUnsubscribe};

#[derive(Debug)]
pub(super) struct LoadGenConsumer {
    /// Index of the consumer's connection among the connections of its executor thread.
    pub(super) link: usize,
    /// Index of the state that verifies the deliveries of this consumer's subscription.
    pub(super) book: usize,
    /// Number of used permits that have not yet been granted to the broker again.
    pub(super) owed: u64,
    /// Rate limit in messages per second; 0 means unlimited.
    pub(super) slow: u64,
    /// Total number of permits granted so far.
    pub(super) given: u64,
    /// The ACK command that collects message ids. It is reused for every group of acknowledgments.
    pub(super) ack: BaseCommand,
    pub(super) acked_at: u64,
    pub(super) closing: bool,
    pub(super) closed: bool,
}

impl LoadGenConsumer {
    pub(super) fn acks(&self) -> usize {
        self.ack.ack.as_ref().map_or(0, |ack| ack.message_id.len())
    }

    /// Returns the number of permits to grant now: all used permits once half of the receiver queue
    /// size is used or, for a rate-limited consumer, as many as its rate allows.
    pub(super) fn permits_due(&self, queue: u64, elapsed_ns: u64) -> u64 {
        if self.slow == 0 {
            return if self.owed * 2 >= queue { self.owed } else { 0 };
        }
        let allowed = u128::from(self.slow) * u128::from(elapsed_ns) / 1_000_000_000;
        let allowed = u64::try_from(allowed).unwrap_or(u64::MAX);
        self.owed.min(allowed.saturating_sub(self.given))
    }

    pub(super) fn give(&mut self, id: u64, permits: u64, out: &mut BytesMut) {
        flow(id, permits, out);
        self.owed -= permits.min(self.owed);
        self.given += permits;
    }

    pub(super) fn send_ack(&mut self, out: &mut BytesMut, now: u64) {
        if self.acks() > 0 {
            encode::command(&self.ack, out);
        }
        if let Some(ack) = &mut self.ack.ack {
            ack.message_id.clear();
        }
        self.acked_at = now;
    }
}

pub(super) fn new_ack(consumer_id: u64) -> BaseCommand {
    BaseCommand {
        r#type: Type::Ack as i32,
        ack: Some(CommandAck {
            consumer_id,
            ack_type: AckType::Individual as i32,
            ..CommandAck::default()
        }),
        ..BaseCommand::default()
    }
}

/// Encodes UNSUBSCRIBE or CLOSE_CONSUMER, with the consumer id as the request id.
pub(super) fn end(id: u64, unsubscribe: bool, out: &mut BytesMut) {
    let command = if unsubscribe {
        BaseCommand {
            r#type: Type::Unsubscribe as i32,
            unsubscribe: Some(CommandUnsubscribe {
                consumer_id: id,
                request_id: id,
                ..CommandUnsubscribe::default()
            }),
            ..BaseCommand::default()
        }
    } else {
        BaseCommand {
            r#type: Type::CloseConsumer as i32,
            close_consumer: Some(CommandCloseConsumer {
                consumer_id: id,
                request_id: id,
                ..CommandCloseConsumer::default()
            }),
            ..BaseCommand::default()
        }
    };
    encode::command(&command, out);
}

pub(super) fn flow(consumer_id: u64, permits: u64, out: &mut BytesMut) {
    encode::command(
        &BaseCommand {
            r#type: Type::Flow as i32,
            flow: Some(CommandFlow {
                consumer_id,
                message_permits: u32::try_from(permits).unwrap_or(u32::MAX),
            }),
            ..BaseCommand::default()
        },
        out,
    );
}
