//! Estimates how much memory metadata would use when decoded, without decoding it.
//!
//! An 8-byte property decodes to two strings in a list, so a small compressed batch can expand to
//! hundreds of MiB.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::BytesMut;
use vela_proto::MessageMetadata;
use vela_proto::tables::{self, Kind, Message};

use crate::batch::split_message;
use crate::encode::varint;
use crate::wire::{LEN, Malformed, NESTING, ProtobufWireReader};

/// Overhead in bytes of a decoded string or nested message: its slot in a growing list, and the
/// allocator's header.
const ITEM: usize = 64;
/// Bytes used by a decoded number in a repeated field.
const NUMBER: usize = 8;
/// Memory used per input byte when a non-UTF-8 string is decoded: two copies of its [escaped
/// form](crate::text), plus the original.
const ESCAPED: usize = 11;

/// Estimates the bytes that an entry's metadata uses when decoded. Returns 0 for malformed
/// metadata, which is never decoded.
#[must_use]
pub fn of_metadata(metadata: &[u8]) -> usize {
    weigh(&tables::MESSAGE_METADATA, metadata).unwrap_or(0)
}

/// Estimates the largest decoded metadata size among the first `count` messages of an uncompressed
/// batch.
#[must_use]
pub fn of_heaviest_in_batch(mut batch: &[u8], count: i32) -> usize {
    let mut heaviest = 0;
    for _ in 0..count {
        let Some((metadata, after)) = split_message(batch) else {
            break;
        };
        heaviest = heaviest.max(weigh(&tables::SINGLE_MESSAGE_METADATA, metadata).unwrap_or(0));
        batch = after;
    }
    heaviest
}

/// Decodes an entry's metadata for display. Each field keeps only the values that fit into `most`
/// bytes of memory. The returned flag is set if any were omitted.
///
/// # Errors
/// As [`decode_metadata`](crate::decode_metadata).
pub fn decode_abridged(metadata: &[u8], most: usize) -> Result<(MessageMetadata, bool), Malformed> {
    let kept = abridge(&tables::MESSAGE_METADATA, metadata, most)?;
    Ok((crate::decode_metadata(&kept)?, kept.len() < metadata.len()))
}

pub(crate) fn abridge<'a>(
    message: &Message,
    bytes: &'a [u8],
    most: usize,
) -> Result<Cow<'a, [u8]>, Malformed> {
    if weigh(message, bytes)? <= most {
        return Ok(Cow::Borrowed(bytes));
    }
    let (mut reader, mut kept, mut weights) = (
        ProtobufWireReader::new(bytes),
        BytesMut::new(),
        BTreeMap::new(),
    );
    loop {
        let start = reader.rest();
        let Some(key) = reader.key()? else {
            return Ok(Cow::Owned(kept.into()));
        };
        let weight = weigh_field(message, key, &mut reader)?;
        if weight == 0 || *weights.entry(key).or_insert(0) + weight <= most {
            weights.entry(key).and_modify(|sum| *sum += weight);
            kept.extend_from_slice(
                start
                    .get(..start.len() - reader.rest().len())
                    .unwrap_or_default(),
            );
        } else if message
            .field(key >> 3)
            .is_some_and(|field| field.required != 0)
        {
            varint(&mut kept, key.into());
            varint(&mut kept, 0);
        }
    }
}

/// Estimates the memory that a protobuf message uses when decoded. The recursion is bounded,
/// because the metadata types are not recursive.
fn weigh(message: &Message, bytes: &[u8]) -> Result<usize, Malformed> {
    let (mut reader, mut sum) = (ProtobufWireReader::new(bytes), 0);
    while let Some(key) = reader.key()? {
        sum += weigh_field(message, key, &mut reader)?;
    }
    Ok(sum)
}

fn weigh_field(
    message: &Message,
    key: u32,
    reader: &mut ProtobufWireReader<'_>,
) -> Result<usize, Malformed> {
    let field = message.field(key >> 3);
    let Some(field) = field.filter(|_| key & 7 == LEN) else {
        reader.skip(key, NESTING)?;
        return Ok(field.filter(|field| field.repeated).map_or(0, |_| NUMBER));
    };
    let value = reader.bytes()?;
    let is_plain = || str::from_utf8(value).is_ok() && !value.iter().any(u8::is_ascii_control);
    let content = match &field.kind {
        Kind::Message(nested) => weigh(nested, value)?,
        Kind::String if !is_plain() => ESCAPED * value.len(),
        Kind::String | Kind::Bytes => value.len(),
        _ => NUMBER * value.len(),
    };
    Ok(ITEM + content)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::indexing_slicing)]
mod tests {
    use prost::Message as _;
    use vela_proto::{KeyValue, SingleMessageMetadata};

    use super::*;
    use crate::batch::{BatchReader, BatchWriter};

    fn properties(count: usize) -> Vec<KeyValue> {
        vec![
            KeyValue {
                key: "k".into(),
                value: "v".into()
            };
            count
        ]
    }

    #[test]
    fn abridged_metadata_keeps_the_fields_after_a_heavy_one() {
        let whole = MessageMetadata {
            producer_name: "p".repeat(5000),
            properties: properties(1000),
            partition_key: Some("key".into()),
            ..MessageMetadata::default()
        };
        let bytes = whole.encode_to_vec();
        let expected = MessageMetadata {
            producer_name: String::new(),
            properties: properties(10),
            ..whole.clone()
        };
        assert_eq!(decode_abridged(&bytes, 2000), Ok((expected, true)));
        assert_eq!(
            decode_abridged(&bytes, of_metadata(&bytes)),
            Ok((whole, false))
        );
    }

    #[test]
    fn a_heavy_message_is_weighed_even_if_its_payload_is_cut_off() {
        let mut writer = BatchWriter::new(2, usize::MAX);
        for count in [1, 1000] {
            let metadata = SingleMessageMetadata {
                properties: properties(count),
                ..SingleMessageMetadata::default()
            };
            writer.push(metadata, b"x").unwrap();
        }
        let batch = writer.finish();
        assert!(of_heaviest_in_batch(&batch, 1) < 1000);
        assert!(of_heaviest_in_batch(&batch[..batch.len() - 1], 2) > 1000 * size_of::<KeyValue>());
        let read = BatchReader::new(&batch, 2)
            .abridged(2000)
            .map(Result::unwrap);
        let read: Vec<_> = read
            .map(|(it, is_cut)| (it.metadata.properties.len(), is_cut))
            .collect();
        assert_eq!(read, [(1, false), (10, true)]);
    }
}
