//! The messages that the load generator sends. A frame is encoded once and patched for each send.
//!
//! Every payload begins with a header that lets the receiver verify order, completeness and age.
//! Its big-endian fields are: send time (8 bytes, monotonic nanoseconds), sequence id (8), run id
//! (4), producer (4), device (4), the device's sequence number (8), and the CRC-32C of all other
//! bytes of the payload (4). A fixed pattern follows.

use std::sync::Arc;

use bytes::BytesMut;
use vela_codec::batch::BatchWriter;
use vela_codec::{checksum, encode};
use vela_proto::base_command::Type;
use vela_proto::prost::Message as _;
use vela_proto::{BaseCommand, CommandSend, MessageMetadata, SingleMessageMetadata};

use crate::error::{BenchErrorContext as _, Result};

/// Size of the payload header in bytes, which is also the minimum payload size.
pub(crate) const HEADER_LEN: usize = 40;
/// Size of the payload header without its checksum.
const HEAD_LEN: usize = HEADER_LEN - 4;

/// Length of every message key: `d` followed by the seven-digit device number.
pub(crate) const KEY_LEN: usize = 8;
/// Number of simulated devices that the seven-digit keys can distinguish.
pub(crate) const MAX_DEVICES: u32 = 10_000_000;

/// The first sequence id of every producer. Ids from here to [`LAST_SEQUENCE`] all encode as
/// four-byte varints, so patching a frame never changes its length.
pub(crate) const FIRST_SEQUENCE: u64 = 1 << 21;
/// The largest sequence id that encodes as a four-byte varint.
pub(crate) const LAST_SEQUENCE: u64 = (1 << 28) - 1;

/// Minimum length in bytes of the constant filler at the end of a frame for which its precomputed
/// checksum is used instead of checksumming it for each send.
const COMBINE_FROM: usize = 512;

/// The header at the start of every generated payload, from which the consumer verifies order and
/// measures latency.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BenchPayloadHeader {
    /// When the message was sent, or was due, in nanoseconds of the sending machine's monotonic clock.
    pub(crate) time: u64,
    pub(crate) sequence: u64,
    pub(crate) run: u32,
    pub(crate) producer: u32,
    pub(crate) device: u32,
    /// Sequence number of the message among those with the same key, starting at 0. Each key
    /// simulates one device.
    pub(crate) device_sequence: u64,
}

/// The result of parsing and verifying a received payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ParsedBenchPayload {
    Whole(BenchPayloadHeader),
    /// The checksum does not match, so the header may be corrupt too.
    Altered(BenchPayloadHeader),
    /// Too short for a header.
    Short,
}

impl ParsedBenchPayload {
    /// Reads a payload and verifies its checksum.
    pub(crate) fn read(payload: &[u8]) -> Self {
        let Some((header, sum, rest)) = BenchPayloadHeader::split(payload) else {
            return Self::Short;
        };
        let head = payload.get(..HEAD_LEN).unwrap_or_default();
        if crc32c::crc32c_append(checksum::crc32c(head), rest) == sum {
            Self::Whole(header)
        } else {
            Self::Altered(header)
        }
    }
}

impl BenchPayloadHeader {
    /// Splits a payload into its header, its checksum and the remaining bytes.
    fn split(payload: &[u8]) -> Option<(Self, u32, &[u8])> {
        let (time, rest) = payload.split_first_chunk()?;
        let (sequence, rest) = rest.split_first_chunk()?;
        let (run, rest) = rest.split_first_chunk()?;
        let (producer, rest) = rest.split_first_chunk()?;
        let (device, rest) = rest.split_first_chunk()?;
        let (device_sequence, rest) = rest.split_first_chunk()?;
        let (sum, rest) = rest.split_first_chunk()?;
        let header = Self {
            time: u64::from_be_bytes(*time),
            sequence: u64::from_be_bytes(*sequence),
            run: u32::from_be_bytes(*run),
            producer: u32::from_be_bytes(*producer),
            device: u32::from_be_bytes(*device),
            device_sequence: u64::from_be_bytes(*device_sequence),
        };
        Some((header, u32::from_be_bytes(*sum), rest))
    }

    fn encode(&self) -> [u8; HEAD_LEN] {
        let mut head = [0; HEAD_LEN];
        patch(&mut head, 0, self.time.to_be_bytes());
        patch(&mut head, 8, self.sequence.to_be_bytes());
        patch(&mut head, 16, self.run.to_be_bytes());
        patch(&mut head, 20, self.producer.to_be_bytes());
        patch(&mut head, 24, self.device.to_be_bytes());
        patch(&mut head, 28, self.device_sequence.to_be_bytes());
        head
    }
}

/// Returns the message key of a simulated device.
pub(crate) fn key(device: u32) -> [u8; KEY_LEN] {
    let mut key = [b'd'; KEY_LEN];
    let mut rest = device;
    for digit in key.iter_mut().skip(1).rev() {
        *digit = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
    key
}

/// The constant filler bytes that follow the header in all generated payloads of one size, with
/// their precomputed checksum.
#[derive(Debug)]
pub(crate) struct PayloadPaddingBytes {
    bytes: Vec<u8>,
    crc: u32,
    shift: CrcShiftTable,
}

impl PayloadPaddingBytes {
    /// Creates the filler bytes for payloads of `size` bytes. `size` must be at least
    /// [`HEADER_LEN`].
    pub(crate) fn new(size: usize) -> Self {
        let bytes = pattern(size.saturating_sub(HEADER_LEN));
        Self {
            crc: checksum::crc32c(&bytes),
            shift: CrcShiftTable::new(bytes.len()),
            bytes,
        }
    }
}

/// Generates the `len` filler bytes that follow the header in every payload.
fn pattern(len: usize) -> Vec<u8> {
    // Pseudo-random bytes, which compress poorly and do not repeat from word to word.
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    (0..len)
        .map(|_| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (state >> 56) as u8
        })
        .collect()
}

/// Offsets, within a pre-encoded SEND frame, of one message's fields that are overwritten for each
/// send.
#[derive(Debug, Clone, Copy)]
struct MessageFieldOffsets {
    /// Offset of the sequence id in `SingleMessageMetadata`. Only set in a batch.
    single_sequence: Option<usize>,
    key: Option<usize>,
    header: usize,
}

/// A pre-encoded SEND frame of one producer, which is patched for each send.
#[derive(Debug)]
pub(crate) struct SendFrameTemplate {
    frame: Vec<u8>,
    /// The offsets in the frame at which the first message's four-byte sequence id is written.
    /// `last_sequence` has the offsets for the last message of a batch.
    first_sequence: [usize; 2],
    last_sequence: Option<[usize; 2]>,
    publish_time: usize,
    metadata_key: Option<usize>,
    checksum: usize,
    slots: Vec<MessageFieldOffsets>,
    /// Offset in the frame of the filler bytes that follow the last message's payload header, if
    /// they are long enough to use their precomputed checksum.
    tail: Option<usize>,
    body: Arc<PayloadPaddingBytes>,
    run: u32,
    producer: u32,
}

impl SendFrameTemplate {
    /// Encodes a SEND frame with `batch` messages, which have a key if `keyed` is set.
    ///
    /// # Errors
    /// If the batch cannot be encoded.
    pub(crate) fn new(
        producer_id: u64,
        producer_name: &str,
        (run, producer): (u32, u32),
        body: &Arc<PayloadPaddingBytes>,
        batch: usize,
        keyed: bool,
        now_ms: u64,
    ) -> Result<Self> {
        let mut payload = vec![0; HEADER_LEN];
        payload.extend(&body.bytes);
        let size = payload.len();
        let any_key = keyed.then(|| String::from_utf8_lossy(&key(0)).into_owned());
        let shared = Arc::clone(body);

        let batched = batch > 1;
        let count = i32::try_from(batch).context(|| format!("--batch {batch}"))?;
        let command = BaseCommand {
            r#type: Type::Send as i32,
            send: Some(CommandSend {
                producer_id,
                sequence_id: FIRST_SEQUENCE,
                num_messages: batched.then_some(count),
                highest_sequence_id: batched.then_some(FIRST_SEQUENCE),
                ..CommandSend::default()
            }),
            ..BaseCommand::default()
        };
        let single = SingleMessageMetadata {
            payload_size: i32::try_from(size).context(|| format!("--size {size}"))?,
            sequence_id: Some(FIRST_SEQUENCE),
            partition_key: any_key.clone(),
            ..SingleMessageMetadata::default()
        };
        let body = if batched {
            let mut writer = BatchWriter::new(batch, usize::MAX);
            for _ in 0..batch {
                writer
                    .push(single.clone(), &payload)
                    .context(|| "cannot encode the batch".into())?;
            }
            writer.finish().to_vec()
        } else {
            payload
        };
        let body_len = u32::try_from(body.len())
            .context(|| format!("a batch of {batch} messages of {size} bytes"))?;
        let metadata = MessageMetadata {
            producer_name: producer_name.into(),
            sequence_id: FIRST_SEQUENCE,
            publish_time: now_ms,
            partition_key: any_key,
            uncompressed_size: batched.then_some(body_len),
            num_messages_in_batch: batched.then_some(count),
            highest_sequence_id: batched.then_some(FIRST_SEQUENCE),
            ..MessageMetadata::default()
        };
        let metadata = metadata.encode_to_vec();
        let entry_len = 6 + 4 + metadata.len() + body.len();
        let mut out = BytesMut::new();
        encode::command_with_rest(&command, entry_len, &mut out);
        let entry = out.len();
        let metadata_at = entry + 6 + 4;
        out.extend_from_slice(&vela_codec::entry::MAGIC_CHECKSUM.to_be_bytes());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&(metadata.len() as u32).to_be_bytes());
        out.extend_from_slice(&metadata);
        let body_at = out.len();
        out.extend_from_slice(&body);

        // Protobuf fields are encoded in field number order. CommandSend ends with: 2 sequence_id
        // [3 num_messages, 6 highest_sequence_id].
        let command_sequence = if batched {
            entry - 4 - 1 - (1 + varint_len(batch as u64)) - 4
        } else {
            entry - 4
        };
        // Field order in MessageMetadata: 1 producer_name, 2 sequence_id, 3 publish_time, 6
        // partition_key .. 24 highest_sequence_id (last).
        let name_len = producer_name.len();
        let metadata_sequence = metadata_at + 1 + varint_len(name_len as u64) + name_len + 1;
        let publish_time = metadata_sequence + 4 + 1;
        let metadata_key = publish_time + 6 + 2;
        let single_len = single.encoded_len();
        let slots = (0..batch)
            .map(|i| {
                if batched {
                    let at = body_at + i * (4 + single_len + size);
                    MessageFieldOffsets {
                        // Field order in SingleMessageMetadata: 2 partition_key, 3 payload_size, 8
                        // sequence_id (last).
                        single_sequence: Some(at + 4 + single_len - 4),
                        key: keyed.then_some(at + 4 + 2),
                        header: at + 4 + single_len,
                    }
                } else {
                    MessageFieldOffsets {
                        single_sequence: None,
                        key: None,
                        header: body_at,
                    }
                }
            })
            .collect::<Vec<_>>();
        let tail = (shared.bytes.len() >= COMBINE_FROM).then(|| out.len() - shared.bytes.len());
        Ok(Self {
            frame: out.to_vec(),
            first_sequence: [command_sequence, metadata_sequence],
            last_sequence: batched.then_some([entry - 4, body_at - 4]),
            publish_time,
            checksum: entry + 2,
            metadata_key: keyed.then_some(metadata_key),
            slots,
            tail,
            body: shared,
            run,
            producer,
        })
    }

    /// Returns the frame's length in bytes.
    pub(crate) fn len(&self) -> usize {
        self.frame.len()
    }

    /// Updates the pre-encoded frame for one send and appends it to `out`. `sequence` and
    /// `device_sequence` apply to the first message, and `time` is written into every payload
    /// header.
    ///
    /// The sequence ids must lie between [`FIRST_SEQUENCE`] and [`LAST_SEQUENCE`].
    pub(crate) fn write(
        &mut self,
        sequence: u64,
        now_ms: u64,
        time: u64,
        (device, device_sequence): (u32, u64),
        out: &mut BytesMut,
    ) {
        for at in self.first_sequence {
            patch(&mut self.frame, at, varint4(sequence));
        }
        if let Some(last) = self.last_sequence {
            let sequence = sequence + self.slots.len() as u64 - 1;
            for at in last {
                patch(&mut self.frame, at, varint4(sequence));
            }
        }
        patch(&mut self.frame, self.publish_time, varint6(now_ms));
        if let Some(at) = self.metadata_key {
            patch(&mut self.frame, at, key(device));
        }
        for (slot, i) in self.slots.iter().zip(0..) {
            let sequence = sequence + i;
            if let Some(at) = slot.single_sequence {
                patch(&mut self.frame, at, varint4(sequence));
            }
            if let Some(at) = slot.key {
                patch(&mut self.frame, at, key(device));
            }
            let head = BenchPayloadHeader {
                time,
                sequence,
                run: self.run,
                producer: self.producer,
                device,
                device_sequence: device_sequence + i,
            }
            .encode();
            let sum = self.body.shift.apply(checksum::crc32c(&head)) ^ self.body.crc;
            patch(&mut self.frame, slot.header, head);
            patch(&mut self.frame, slot.header + HEAD_LEN, sum.to_be_bytes());
        }
        // The checksum covers all bytes after the checksum field.
        let covered = self.checksum + 4;
        let crc = match self.tail {
            Some(tail) => {
                let head = self.frame.get(covered..tail).unwrap_or_default();
                self.body.shift.apply(checksum::crc32c(head)) ^ self.body.crc
            }
            None => checksum::crc32c(self.frame.get(covered..).unwrap_or_default()),
        };
        patch(&mut self.frame, self.checksum, crc.to_be_bytes());
        out.extend_from_slice(&self.frame);
    }
}

fn patch<const N: usize>(frame: &mut [u8], at: usize, bytes: [u8; N]) {
    if let Some(place) = frame.get_mut(at..at + N) {
        place.copy_from_slice(&bytes);
    }
}

/// Encodes a value from 2^21 to 2^28 - 1 as a four-byte varint.
fn varint4(value: u64) -> [u8; 4] {
    let part = |shift: u32| (value >> shift) as u8;
    [
        part(0) | 0x80,
        part(7) | 0x80,
        part(14) | 0x80,
        part(21) & 0x7f,
    ]
}

/// Encodes a value from 2^35 to 2^42 - 1 as a six-byte varint. This covers Unix times in
/// milliseconds from 1971 to 2109.
fn varint6(value: u64) -> [u8; 6] {
    let part = |shift: u32| (value >> shift) as u8;
    [
        part(0) | 0x80,
        part(7) | 0x80,
        part(14) | 0x80,
        part(21) | 0x80,
        part(28) | 0x80,
        part(35) & 0x7f,
    ]
}

fn varint_len(value: u64) -> usize {
    (64 - (value | 1).leading_zeros() as usize).div_ceil(7)
}

/// Lookup tables that advance a CRC-32C over a fixed number of appended bytes, for combining
/// checksums. The map is linear, so there is one table per CRC byte.
struct CrcShiftTable([[u32; 256]; 4]);

impl std::fmt::Debug for CrcShiftTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Shift")
    }
}

impl CrcShiftTable {
    /// Builds the CRC lookup tables for `len` appended bytes. This takes tens of milliseconds, so
    /// all producers share the tables of their [`PayloadPaddingBytes`].
    fn new(len: usize) -> Self {
        let mut tables = [[0; 256]; 4];
        for (position, table) in tables.iter_mut().enumerate() {
            for (byte, value) in table.iter_mut().enumerate() {
                let crc = (byte as u32) << (8 * position);
                *value = crc32c::crc32c_combine(crc, 0, len);
            }
        }
        Self(tables)
    }

    fn apply(&self, crc: u32) -> u32 {
        self.0
            .iter()
            .zip(crc.to_le_bytes())
            .fold(0, |sum, (table, byte)| {
                sum ^ table.get(usize::from(byte)).copied().unwrap_or(0)
            })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing)]
    use vela_codec::batch::BatchReader;
    use vela_codec::decode_command;
    use vela_codec::entry::Entry;

    use super::*;
    use crate::wire::FrameInputBuffer;

    fn frame_of(template: &mut SendFrameTemplate, sequence: u64) -> (BaseCommand, Vec<u8>) {
        let mut out = BytesMut::new();
        template.write(sequence, 1_800_000_000_123, 77, (1234, 5), &mut out);
        assert_eq!(out.len(), template.len());
        let mut input = FrameInputBuffer::new(out.len());
        input.space()[..out.len()].copy_from_slice(&out);
        input.filled(out.len());
        let frame = input.next().unwrap().unwrap();
        (decode_command(frame.command).unwrap(), frame.rest.to_vec())
    }

    fn template(
        producer_id: u64,
        name: &str,
        size: usize,
        batch: usize,
        keyed: bool,
    ) -> SendFrameTemplate {
        let body = Arc::new(PayloadPaddingBytes::new(size));
        SendFrameTemplate::new(
            producer_id,
            name,
            (9, 4),
            &body,
            batch,
            keyed,
            1_700_000_000_000,
        )
        .unwrap()
    }

    fn header(sequence: u64, device_sequence: u64) -> BenchPayloadHeader {
        BenchPayloadHeader {
            time: 77,
            sequence,
            run: 9,
            producer: 4,
            device: 1234,
            device_sequence,
        }
    }

    #[test]
    fn every_patched_frame_is_what_the_codec_would_write() {
        for (size, producer_id) in [(40, 0), (128, 7), (551, 200), (552, 1), (100_000, 1)] {
            for keyed in [false, true] {
                let mut template = template(producer_id, "standalone-3-14", size, 1, keyed);
                for sequence in [FIRST_SEQUENCE, FIRST_SEQUENCE + 12_345, LAST_SEQUENCE] {
                    let (command, entry) = frame_of(&mut template, sequence);
                    let send = command.send.unwrap();
                    assert_eq!(send.producer_id, producer_id);
                    assert_eq!(send.sequence_id, sequence);
                    let entry = Entry::parse(&entry).unwrap();
                    assert!(entry.checksum.is_some());
                    entry.verify_checksum().unwrap();
                    let metadata = entry.decode_metadata().unwrap();
                    assert_eq!(metadata.producer_name, "standalone-3-14");
                    assert_eq!(metadata.sequence_id, sequence);
                    assert_eq!(metadata.publish_time, 1_800_000_000_123);
                    assert_eq!(metadata.num_messages_in_batch, None);
                    let wanted = keyed.then_some("d0001234");
                    assert_eq!(metadata.partition_key.as_deref(), wanted);
                    assert_eq!(entry.payload.len(), size);
                    let found = ParsedBenchPayload::read(entry.payload);
                    assert_eq!(found, ParsedBenchPayload::Whole(header(sequence, 5)));
                }
            }
        }
    }

    #[test]
    fn every_message_of_a_batch_is_patched() {
        for (batch, keyed) in [(2, false), (100, true), (1000, false), (1000, true)] {
            let mut template = template(1, "p", 700, batch, keyed);
            let first = FIRST_SEQUENCE + 500;
            let last = first + batch as u64 - 1;
            let (command, entry) = frame_of(&mut template, first);
            let send = command.send.unwrap();
            assert_eq!(send.sequence_id, first);
            assert_eq!(send.highest_sequence_id, Some(last));
            assert_eq!(send.num_messages, Some(batch as i32));
            let entry = Entry::parse(&entry).unwrap();
            entry.verify_checksum().unwrap();
            let metadata = entry.decode_metadata().unwrap();
            assert_eq!(metadata.sequence_id, first);
            assert_eq!(metadata.highest_sequence_id, Some(last));
            assert_eq!(metadata.uncompressed_size, Some(entry.payload.len() as u32));
            let wanted = keyed.then_some("d0001234");
            assert_eq!(metadata.partition_key.as_deref(), wanted);
            let messages = BatchReader::new(entry.payload, metadata.num_messages_in_batch.unwrap())
                .collect::<std::result::Result<Vec<_>, _>>()
                .unwrap();
            assert_eq!(messages.len(), batch);
            for (message, i) in messages.iter().zip(0..) {
                assert_eq!(message.metadata.sequence_id, Some(first + i));
                assert_eq!(message.metadata.partition_key.as_deref(), wanted);
                let found = ParsedBenchPayload::read(message.payload);
                assert_eq!(found, ParsedBenchPayload::Whole(header(first + i, 5 + i)));
            }
        }
    }

    #[test]
    fn an_altered_payload_is_noticed_wherever_it_is() {
        let mut template = template(1, "p", 100, 1, false);
        let (_, entry) = frame_of(&mut template, FIRST_SEQUENCE);
        let mut payload = Entry::parse(&entry).unwrap().payload.to_vec();
        for at in 0..payload.len() {
            payload[at] ^= 1;
            assert!(
                matches!(
                    ParsedBenchPayload::read(&payload),
                    ParsedBenchPayload::Altered(_)
                ),
                "{at}"
            );
            payload[at] ^= 1;
        }
        assert!(matches!(
            ParsedBenchPayload::read(&payload),
            ParsedBenchPayload::Whole(_)
        ));
        assert!(matches!(
            ParsedBenchPayload::read(&payload[..99]),
            ParsedBenchPayload::Altered(_)
        ));
        assert_eq!(
            ParsedBenchPayload::read(&payload[..HEADER_LEN - 1]),
            ParsedBenchPayload::Short
        );
    }
}
