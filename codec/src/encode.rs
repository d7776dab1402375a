//! Encodes frames. The most frequent commands are written directly into the output without building
//! a protobuf message first, and produce the same bytes.

mod short;

use bytes::{BufMut, BytesMut};
use prost::Message as _;
use vela_proto::base_command::Type;
use vela_proto::{BaseCommand, CommandMessage, MessageIdData, ServerError};

pub use self::short::SHORT_ROOM;

/// Bytes of the two size fields in front of a command.
const SIZES_LEN: usize = 8;

/// Writes a frame that holds just `command`.
pub fn command(command: &BaseCommand, out: &mut BytesMut) {
    command_with_rest(command, 0, out);
}

/// Writes the size fields and the command of a frame. The caller then appends `rest_len` more
/// bytes.
///
/// The caller must keep frames within the limit announced to the peer. Sizes are 32 bits on the
/// wire.
pub fn command_with_rest(command: &BaseCommand, rest_len: usize, out: &mut BytesMut) {
    let len = command.encoded_len();
    out.reserve(SIZES_LEN + len);
    out.extend_from_slice(&sizes(len, rest_len));
    // BytesMut grows, so writing cannot fail.
    let _ = command.encode(out);
}

/// The fields of a MESSAGE command, which describe the entry that follows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MessageHead<'a> {
    /// The consumer id that the client chose on this connection.
    pub consumer_id: u64,
    /// The ledger id of the entry.
    pub ledger: u64,
    /// The entry id within the ledger.
    pub entry: u64,
    /// The partition index, or −1 if the topic is not partitioned. Always written.
    pub partition: i32,
    /// Number of times that the entry was redelivered. Written if above 0.
    pub redelivery_count: u32,
    /// The bitset of the batch's unacknowledged messages. Written if not empty.
    pub ack_set: &'a [i64],
    /// The consumer's epoch, if the consumer sent one.
    pub consumer_epoch: Option<u64>,
    /// Number of permits that this delivery uses. Always written (PIP-491).
    pub permits: u32,
}

/// Writes a MESSAGE frame up to its entry. The caller then appends the entry's `rest_len` bytes.
#[inline]
pub fn message_head(out: &mut BytesMut, head: &MessageHead<'_>, rest_len: usize) {
    if !head.ack_set.is_empty() {
        return message_head_with_ack_set(out, head, rest_len);
    }
    short::frame(out, Type::Message, rest_len, |fields| {
        fields.uint(1, head.consumer_id);
        fields.nested(2, |id| {
            id.uint(1, head.ledger);
            id.uint(2, head.entry);
            id.uint(3, i64::from(head.partition) as u64);
        });
        if head.redelivery_count > 0 {
            fields.uint(3, head.redelivery_count.into());
        }
        if let Some(epoch) = head.consumer_epoch {
            fields.uint(5, epoch);
        }
        fields.uint(6, head.permits.into());
    });
}

#[cold]
fn message_head_with_ack_set(out: &mut BytesMut, head: &MessageHead<'_>, rest_len: usize) {
    let message = CommandMessage {
        consumer_id: head.consumer_id,
        message_id: MessageIdData {
            ledger_id: head.ledger,
            entry_id: head.entry,
            partition: Some(head.partition),
            ..MessageIdData::default()
        },
        redelivery_count: (head.redelivery_count > 0).then_some(head.redelivery_count),
        ack_set: head.ack_set.to_vec(),
        consumer_epoch: head.consumer_epoch,
        message_permits: Some(head.permits),
    };
    let command = BaseCommand {
        r#type: Type::Message as i32,
        message: Some(message),
        ..BaseCommand::default()
    };
    command_with_rest(&command, rest_len, out);
}

/// The fields of a SEND command, which describe the entry that follows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SendHead {
    /// The producer id that the client chose on this connection.
    pub producer_id: u64,
    /// Sequence id of the message, or of the first message of a batch.
    pub sequence_id: u64,
    /// Number of messages in the entry. Written if above 1.
    pub num_messages: i32,
    /// Sequence id of the last message of a batch.
    pub highest_sequence_id: Option<u64>,
    /// Whether the entry is one chunk of a larger message.
    pub is_chunk: bool,
    /// Whether the entry is a marker, an internal control message that consumers never see.
    pub marker: bool,
}

/// Writes a SEND frame up to its entry. The caller then appends the entry's `rest_len` bytes.
#[inline]
pub fn send_head(out: &mut BytesMut, head: &SendHead, rest_len: usize) {
    short::frame(out, Type::Send, rest_len, |fields| {
        fields.uint(1, head.producer_id);
        fields.uint(2, head.sequence_id);
        if head.num_messages > 1 {
            fields.uint(3, head.num_messages as u64);
        }
        if let Some(highest) = head.highest_sequence_id {
            fields.uint(6, highest);
        }
        if head.is_chunk {
            fields.uint(7, 1);
        }
        if head.marker {
            fields.uint(8, 1);
        }
    });
}

/// Writes a SEND_RECEIPT: the entry is stored at `ledger`:`entry`.
#[inline]
pub fn send_receipt(
    out: &mut BytesMut,
    producer_id: u64,
    sequence_id: u64,
    highest_sequence_id: u64,
    ledger: u64,
    entry: u64,
) {
    short::frame(out, Type::SendReceipt, 0, |fields| {
        fields.uint(1, producer_id);
        fields.uint(2, sequence_id);
        fields.nested(3, |id| {
            id.uint(1, ledger);
            id.uint(2, entry);
        });
        fields.uint(4, highest_sequence_id);
    });
}

/// Writes a SEND_ERROR: the entry is not stored.
pub fn send_error(
    out: &mut BytesMut,
    producer_id: u64,
    sequence_id: u64,
    error: ServerError,
    message: &str,
) {
    let code = error as u64;
    let len =
        uint_len(producer_id) + uint_len(sequence_id) + uint_len(code) + nested_len(message.len());
    let mut fields = body(out, Type::SendError, len, 0);
    fields.uint(1, producer_id);
    fields.uint(2, sequence_id);
    fields.uint(3, code);
    fields.text(4, message);
}

/// Writes an ACK_RESPONSE: the acknowledgement is durable, or failed with `error`.
pub fn ack_response(
    out: &mut BytesMut,
    consumer_id: u64,
    request_id: Option<u64>,
    error: Option<(ServerError, &str)>,
) {
    let mut len = uint_len(consumer_id) + request_id.map_or(0, uint_len);
    if let Some((code, message)) = error {
        len += uint_len(code as u64) + nested_len(message.len());
    }
    let mut fields = body(out, Type::AckResponse, len, 0);
    fields.uint(1, consumer_id);
    if let Some((code, message)) = error {
        fields.uint(4, code as u64);
        fields.text(5, message);
    }
    if let Some(request_id) = request_id {
        fields.uint(6, request_id);
    }
}

/// Writes a SUCCESS.
pub fn success(out: &mut BytesMut, request_id: u64) {
    let mut fields = body(out, Type::Success, uint_len(request_id), 0);
    fields.uint(1, request_id);
}

/// Writes an ERROR.
pub fn error(out: &mut BytesMut, request_id: u64, error: ServerError, message: &str) {
    let code = error as u64;
    let mut fields = body(
        out,
        Type::Error,
        uint_len(request_id) + uint_len(code) + nested_len(message.len()),
        0,
    );
    fields.uint(1, request_id);
    fields.uint(2, code);
    fields.text(3, message);
}

/// Writes a PING.
pub fn ping(out: &mut BytesMut) {
    body(out, Type::Ping, 0, 0);
}

/// Writes a PONG.
pub fn pong(out: &mut BytesMut) {
    body(out, Type::Pong, 0, 0);
}

/// Encodes a frame's `total_size` and `cmd_size` fields.
#[inline]
fn sizes(command_len: usize, rest_len: usize) -> [u8; SIZES_LEN] {
    let total = size(4 + command_len + rest_len);
    (u64::from(total) << 32 | u64::from(size(command_len))).to_be_bytes()
}

/// Converts a length to a 32-bit size field. It saturates, since every peer would reject such a
/// large frame anyway.
#[inline]
fn size(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

/// Appends a frame's size fields and the start of its `BaseCommand`, and returns a writer for the
/// `len` bytes of the nested command.
#[inline(always)]
fn body(
    out: &mut BytesMut,
    command_type: Type,
    len: usize,
    rest_len: usize,
) -> CommandFieldWriter<'_> {
    let number = command_type as u64;
    let key = number << 3 | 2;
    let command_len = uint_len(number) + varint_len(key) + varint_len(len as u64) + len;
    let start = out.len();
    out.resize(start + SIZES_LEN + command_len, 0);
    let mut fields = CommandFieldWriter(out.split_at_mut(start).1);
    fields.0.put_slice(&sizes(command_len, rest_len));
    fields.uint(1, number);
    fields.varint(key);
    fields.varint(len as u64);
    fields
}

/// A writer into the remaining space for a command's protobuf fields. It uses a slice, which stays
/// in registers, unlike the length of a `BytesMut`.
///
/// All field numbers are below 16, so each protobuf tag is one byte.
struct CommandFieldWriter<'a>(&'a mut [u8]);

impl CommandFieldWriter<'_> {
    #[inline(always)]
    fn varint(&mut self, value: u64) {
        varint(&mut self.0, value);
    }

    #[inline(always)]
    fn uint(&mut self, field: u8, value: u64) {
        self.0.put_u8(field << 3);
        self.varint(value);
    }

    #[inline(always)]
    fn nested(&mut self, field: u8, len: usize) {
        self.0.put_u8(field << 3 | 2);
        self.varint(len as u64);
    }

    fn text(&mut self, field: u8, text: &str) {
        self.nested(field, text.len());
        self.0.put_slice(text.as_bytes());
    }
}

fn uint_len(value: u64) -> usize {
    1 + varint_len(value)
}

fn nested_len(len: usize) -> usize {
    uint_len(len as u64) + len
}

#[inline(always)]
pub(crate) fn varint(out: &mut impl BufMut, mut value: u64) {
    while value >= 0x80 {
        out.put_u8(value as u8 | 0x80);
        value >>= 7;
    }
    out.put_u8(value as u8);
}

fn varint_len(value: u64) -> usize {
    // Each byte holds seven bits, and the value 0 also needs one byte.
    (64 - (value | 1).leading_zeros() as usize).div_ceil(7)
}

#[cfg(test)]
mod tests;
