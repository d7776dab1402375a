//! Reading frames and the commands that arrive per message, in place and without allocating.

use vela_codec::hot::MessageView;
use vela_proto::base_command::Type;

use crate::error::{Result, fail};

/// Maximum accepted frame size in bytes, well above the default `maxMessageSize` plus padding, to
/// allow larger settings.
const MAX_FRAME: usize = 64 * 1024 * 1024;

/// Initial size of a socket read in bytes.
pub(crate) const READ_SIZE: usize = 16 * 1024;
/// Size in bytes up to which an input buffer grows merely because reads keep filling it.
pub(crate) const BUSY_MAX: usize = 256 * 1024;

/// A frame that borrows from the connection's input buffer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RawFrame<'a> {
    /// The encoded `BaseCommand`.
    pub(crate) command: &'a [u8],
    /// The bytes after the command: the entry of a SEND or MESSAGE.
    pub(crate) rest: &'a [u8],
}

impl RawFrame<'_> {
    /// Returns whether the command starts with a type field of value `wanted`. All types are below
    /// 128 and fit in one byte.
    pub(crate) fn type_is(&self, wanted: Type) -> bool {
        matches!(self.command, [0x08, number, ..] if i32::from(*number) == wanted as i32)
    }
}

/// A connection's buffer of received bytes that have not yet been consumed.
#[derive(Debug)]
pub(crate) struct FrameInputBuffer {
    buffer: Vec<u8>,
    capacity: usize,
    start: usize,
    end: usize,
    /// Whether the last read filled the buffer, which indicates that it should grow.
    busy: bool,
}

impl FrameInputBuffer {
    /// Creates a buffer that initially reads `capacity` bytes at a time and grows for busy
    /// connections and long frames. Nothing is allocated before the first read.
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            buffer: Vec::new(),
            capacity,
            start: 0,
            end: 0,
            busy: false,
        }
    }

    /// Returns the free space for the next read, which is never empty.
    pub(crate) fn space(&mut self) -> &mut [u8] {
        if self.buffer.is_empty() {
            self.buffer.resize(self.capacity, 0);
        }
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
        } else if self.start > 0 && self.buffer.len() - self.end < self.buffer.len() / 2 {
            self.buffer.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        if self.end == self.buffer.len() || (self.busy && self.buffer.len() < BUSY_MAX) {
            self.busy = false;
            self.buffer.resize(self.buffer.len() * 2, 0);
        }
        self.buffer.get_mut(self.end..).unwrap_or_default()
    }

    /// Records that `n` bytes were read into the slice from `space`.
    pub(crate) fn filled(&mut self, n: usize) {
        self.end = (self.end + n).min(self.buffer.len());
        self.busy = self.end == self.buffer.len();
    }

    /// Removes and returns the next complete frame, if any.
    pub(crate) fn next(&mut self) -> Result<Option<RawFrame<'_>>> {
        let bytes = self.buffer.get(self.start..self.end).unwrap_or_default();
        let Some((total, body)) = split_u32(bytes) else {
            return Ok(None);
        };
        if !(4..=MAX_FRAME).contains(&total) {
            // The start of a TLS alert.
            if bytes.starts_with(&[0x15, 0x03]) {
                return fail("this port expects TLS; write the URL with pulsar+ssl://");
            }
            return fail(format!(
                "a frame announces {total} bytes; the allowed range is 4 to {MAX_FRAME}"
            ));
        }
        let Some(body) = body.get(..total) else {
            return Ok(None);
        };
        let parts = split_u32(body).and_then(|(size, rest)| rest.split_at_checked(size));
        let Some((command, rest)) = parts else {
            return fail("a frame is shorter than its command");
        };
        self.start += 4 + total;
        Ok(Some(RawFrame { command, rest }))
    }
}

fn split_u32(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let (size, rest) = bytes.split_first_chunk()?;
    Some((u32::from_be_bytes(*size) as usize, rest))
}

/// The fields of a MESSAGE command that the load generator needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ParsedMessageCommand {
    pub(crate) consumer_id: u64,
    pub(crate) ledger: u64,
    pub(crate) entry: u64,
    pub(crate) redelivery_count: u64,
    /// The number of permits that the broker charged for the delivery, if reported (PIP-491).
    pub(crate) permits: Option<u64>,
}

impl ParsedMessageCommand {
    /// Reads an encoded `BaseCommand`; `None` if it is no well-formed MESSAGE.
    pub(crate) fn parse(command: &[u8]) -> Option<Self> {
        let view = MessageView::parse(command).ok()?;
        let (ledger, entry) = view.message_id;
        Some(Self {
            consumer_id: view.consumer_id,
            ledger,
            entry,
            redelivery_count: view.redelivery_count.into(),
            permits: view.permits.map(u64::from),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing)]
    use bytes::BytesMut;
    use vela_codec::encode::{self, MessageHead};
    use vela_codec::hot::ReceiptView;

    use super::*;

    fn input_of(bytes: &[u8]) -> FrameInputBuffer {
        let mut input = FrameInputBuffer::new(16);
        let mut rest = bytes;
        while !rest.is_empty() {
            let space = input.space();
            let n = space.len().min(rest.len());
            space[..n].copy_from_slice(&rest[..n]);
            input.filled(n);
            rest = &rest[n..];
        }
        input
    }

    #[test]
    fn receipts_are_read_as_the_codec_writes_them() {
        let mut out = BytesMut::new();
        encode::send_receipt(&mut out, 3, 300, u64::MAX, 70_000, 9);
        let mut input = input_of(&out);
        let frame = input.next().unwrap().unwrap();
        assert!(frame.type_is(Type::SendReceipt));
        let expected = ReceiptView {
            producer_id: 3,
            sequence_id: 300,
            message_id: Some((70_000, 9)),
            highest_sequence_id: u64::MAX,
        };
        assert_eq!(ReceiptView::parse(frame.command).ok(), Some(expected));
        assert!(input.next().unwrap().is_none());
    }

    #[test]
    fn deliveries_are_read_as_the_codec_writes_them() {
        let mut out = BytesMut::new();
        let head = MessageHead {
            consumer_id: 2,
            ledger: 7,
            entry: 1 << 40,
            partition: -1,
            redelivery_count: 1,
            ack_set: &[-1],
            consumer_epoch: Some(4),
            permits: 10,
        };
        encode::message_head(&mut out, &head, 3);
        out.extend_from_slice(b"abc");
        let mut input = input_of(&out);
        let frame = input.next().unwrap().unwrap();
        let delivery = ParsedMessageCommand::parse(frame.command).unwrap();
        assert_eq!(
            (delivery.consumer_id, delivery.ledger, delivery.entry),
            (2, 7, 1 << 40)
        );
        assert_eq!((delivery.redelivery_count, delivery.permits), (1, Some(10)));
        assert_eq!(frame.rest, b"abc");
    }

    #[test]
    fn other_commands_and_damage_are_not_taken_for_receipts() {
        let mut out = BytesMut::new();
        encode::send_receipt(&mut out, 3, 300, 0, 7, 9);
        let whole = &out[8..];
        for cut in 0..whole.len() {
            assert_eq!(ReceiptView::parse(&whole[..cut]).ok(), None, "{cut}");
        }
        out.clear();
        encode::ping(&mut out);
        assert_eq!(ReceiptView::parse(&out[8..]).ok(), None);
    }

    #[test]
    fn frames_in_any_pieces() {
        let mut bytes = BytesMut::new();
        for sequence in 0..100 {
            encode::send_receipt(&mut bytes, 1, sequence, 0, 5, sequence);
        }
        for piece in [1, 3, 7, 64, 4096] {
            let (mut input, mut seen) = (FrameInputBuffer::new(32), 0);
            for chunk in bytes.chunks(piece) {
                let mut rest = chunk;
                while !rest.is_empty() {
                    let space = input.space();
                    let n = space.len().min(rest.len());
                    space[..n].copy_from_slice(&rest[..n]);
                    input.filled(n);
                    rest = &rest[n..];
                    while let Some(frame) = input.next().unwrap() {
                        assert_eq!(ReceiptView::parse(frame.command).unwrap().sequence_id, seen);
                        seen += 1;
                    }
                }
            }
            assert_eq!(seen, 100);
        }
    }

    #[test]
    fn impossible_sizes_are_refused() {
        assert!(input_of(&[0, 0, 0, 3, 0, 0, 0]).next().is_err());
        assert!(input_of(&[0xff; 8]).next().is_err());
        assert!(input_of(&[0, 0, 0, 4, 0, 0, 0, 1]).next().is_err());
    }
}
