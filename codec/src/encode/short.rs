//! Single-pass encoding of short commands that consist of a few numbers.
//!
//! Such a command is shorter than 128 bytes, so each length prefix is one byte and can be filled in
//! after its content.

use bytes::BytesMut;
use vela_proto::base_command::Type;

use super::{SIZES_LEN, sizes};
use crate::wire::VARINT_MAX;

/// Free bytes that the output buffer needs for writing a MESSAGE or a SEND_RECEIPT. The frames
/// themselves are shorter, at most 81 bytes.
pub const SHORT_ROOM: usize = 128;
/// Maximum length of a numeric field with its protobuf tag, in bytes.
const FIELD_MAX: usize = 1 + VARINT_MAX;

/// Appends a frame whose command fields are written by `write`. The caller then appends `rest_len`
/// more bytes.
#[inline(always)]
pub(super) fn frame(
    out: &mut BytesMut,
    command_type: Type,
    rest_len: usize,
    write: impl FnOnce(&mut FixedBufferProtobufWriter<'_>),
) {
    let start = out.len();
    out.extend_from_slice(&[0; SHORT_ROOM]);
    let Some(bytes) = out.last_chunk_mut() else {
        unreachable!("the room was just added");
    };
    let mut fields = FixedBufferProtobufWriter {
        bytes,
        len: SIZES_LEN,
    };
    fields.uint(1, command_type as u64);
    fields.nested(command_type as u8, write);
    let len = fields.len;
    if let Some(head) = fields.bytes.first_chunk_mut() {
        *head = sizes(len - SIZES_LEN, rest_len);
    }
    out.truncate(start + len);
}

/// A writer of protobuf fields with numbers below 16 into a fixed-size buffer.
pub(super) struct FixedBufferProtobufWriter<'a> {
    bytes: &'a mut [u8; SHORT_ROOM],
    len: usize,
}

impl FixedBufferProtobufWriter<'_> {
    #[inline(always)]
    pub(super) fn uint(&mut self, field: u8, value: u64) {
        let [key, varint @ ..] = self.field_at(self.len);
        *key = field << 3;
        self.len += 1 + write_varint(varint, value);
    }

    #[inline(always)]
    pub(super) fn nested(&mut self, field: u8, write: impl FnOnce(&mut Self)) {
        let start = self.len;
        self.len += 2;
        write(self);
        let len = (self.len - start - 2) as u8;
        let [key, prefix, ..] = self.field_at(start);
        (*key, *prefix) = (field << 3 | 2, len);
    }

    /// Returns the room for the field that starts at index `at`, so that a field needs only one
    /// bounds check.
    #[inline(always)]
    fn field_at(&mut self, at: usize) -> &mut [u8; FIELD_MAX] {
        let room = self.bytes.get_mut(at..).and_then(<[u8]>::first_chunk_mut);
        room.unwrap_or_else(|| unreachable!("a short command exceeds its room"))
    }
}

/// Writes `value` at the start of `room`, and returns its length in bytes.
#[inline(always)]
fn write_varint(room: &mut [u8; VARINT_MAX], mut value: u64) -> usize {
    // The value -1 occurs in most frames, and has the maximum length.
    if value == u64::MAX {
        *room = *b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01";
        return VARINT_MAX;
    }
    for (at, byte) in room.iter_mut().enumerate() {
        *byte = value as u8;
        if value < 0x80 {
            return at + 1;
        }
        *byte |= 0x80;
        value >>= 7;
    }
    VARINT_MAX
}
