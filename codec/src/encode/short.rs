//! Single-pass encoding of short commands that consist of a few numbers.
//!
//! Such a command is shorter than 128 bytes, so each length prefix is one byte and can be filled in
//! after its content.

use bytes::BytesMut;
use vela_proto::base_command::Type;

use super::{SIZES_LEN, sizes};

/// Free bytes that the output buffer needs for writing a MESSAGE or a SEND_RECEIPT. The frames
/// themselves are shorter, at most 81 bytes.
pub const SHORT_ROOM: usize = 128;

/// Appends a frame whose command fields are written by `write`. The caller then appends `rest_len`
/// more bytes.
#[inline(always)]
pub(super) fn frame(
    out: &mut BytesMut,
    command_type: Type,
    rest_len: usize,
    write: impl FnOnce(&mut ShortFieldWriter<'_>),
) {
    let start = out.len();
    out.extend_from_slice(&[0; SHORT_ROOM]);
    let Some(bytes) = out.last_chunk_mut() else {
        unreachable!("the room was just added");
    };
    let mut fields = ShortFieldWriter {
        bytes,
        len: SIZES_LEN,
    };
    fields.uint(1, command_type as u64);
    fields.nested(command_type as u8, write);
    let len = fields.len;
    debug_assert!(len <= SHORT_ROOM, "{command_type:?} has {len} bytes");
    fields.bytes[..SIZES_LEN].copy_from_slice(&sizes(len - SIZES_LEN, rest_len));
    out.truncate(start + len);
}

/// A writer of protobuf fields with numbers below 16 into a fixed-size buffer.
pub(super) struct ShortFieldWriter<'a> {
    bytes: &'a mut [u8; SHORT_ROOM],
    len: usize,
}

impl ShortFieldWriter<'_> {
    #[inline(always)]
    pub(super) fn uint(&mut self, field: u8, mut value: u64) {
        self.push(field << 3);
        // Fast path for the value -1, which occurs in most frames.
        if value == u64::MAX
            && let Some(room) = self.bytes.get_mut(self.len..self.len + 10)
        {
            room.copy_from_slice(b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01");
            self.len += 10;
            return;
        }
        while value >= 0x80 {
            self.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.push(value as u8);
    }

    #[inline(always)]
    pub(super) fn nested(&mut self, field: u8, write: impl FnOnce(&mut Self)) {
        self.push(field << 3 | 2);
        let at = self.len;
        self.len += 1;
        write(self);
        self.set(at, (self.len - at - 1) as u8);
    }

    #[inline(always)]
    fn push(&mut self, byte: u8) {
        self.set(self.len, byte);
        self.len += 1;
    }

    /// Sets the byte at index `at`. The modulo never changes a real index, but lets the compiler
    /// omit the bounds check.
    #[inline(always)]
    fn set(&mut self, at: usize, byte: u8) {
        if let Some(place) = self.bytes.get_mut(at % SHORT_ROOM) {
            *place = byte;
        }
    }
}
