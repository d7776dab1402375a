//! Handles batches that are partial duplicates: finds the sequence ids inside a batch, and extracts
//! its new messages.
//!
//! Such a batch comes from an application that restarts at an earlier message, so that one batch
//! spans the point where it had stopped. Treating the batch as a duplicate would lose the new
//! messages, and storing it whole would duplicate the old ones. If it were rejected, the C++,
//! Python and Go clients would resend it until they give up. So the new messages are stored as a
//! separate batch.

use std::ops::RangeInclusive;

use bytes::BytesMut;
use vela_codec::batch::{self, BatchReader, BatchWriter};
use vela_codec::entry::{self, Entry};
use vela_codec::{compress, weight};
use vela_proto::{
    CompressionType, Exact, MessageMetadata, ServerError, SingleMessageMetadata, Strings,
};

use crate::base::error_code;
use crate::context::EngineContext;
use crate::message::StaticServerError;

/// Bytes of an unpacked batch that count as one unit of an event loop iteration's budget for
/// expensive commands.
const UNIT: usize = 64 << 10;
/// A batch is unpacked to read its sequence ids only if it expands to at most `CHEAP` bytes (twice
/// the clients' batch size) or to `TIMES` times its own size. This bounds the decompression work by
/// the amount of data that a producer sends.
const CHEAP: usize = 256 << 10;
const TIMES: usize = 32;

/// Returns the lowest and highest sequence id in a batch. Returns `None` if its messages have no
/// ids, or the batch is encrypted, malformed or expands too much.
pub(super) fn ids_inside(data: &[u8], limit: usize) -> Option<RangeInclusive<i64>> {
    look_inside(data, limit, batch::sequence_ids)
}

pub(super) fn look_inside<T>(
    data: &[u8],
    limit: usize,
    look: fn(&[u8], i32) -> Option<T>,
) -> Option<T> {
    let entry = Entry::parse(data).ok()?;
    let (payload, count) = entry.unpack_batch(unpack_limit(&entry, limit))?;
    look(&payload, count)
}

/// Returns the size, at most `limit`, up to which an entry is decompressed to look at it.
pub(super) fn unpack_limit(entry: &Entry<'_>, limit: usize) -> usize {
    limit.min(CHEAP.max(entry.payload.len().saturating_mul(TIMES)))
}

/// Returns a batch of only the messages with sequence ids above `known`, or the error for the
/// producer. Unpacking is expensive, so it is limited per event loop iteration.
pub(super) fn take_new(
    cx: &mut EngineContext,
    data: &[u8],
    known: i64,
) -> Result<BytesMut, StaticServerError> {
    if cx.turn_units == 0 {
        // Clients open the producer again on this error, and resend from this batch on.
        let text = "too many batches were already stored in part: send this one again";
        return Err((error_code::TEMPORARY, text));
    }
    let limit = cx.settings.max_message_size as usize;
    let part = new_part(data, known, limit, cx.decoded_max());
    let size = part.as_ref().map_or(limit, |(_, size)| *size);
    let units = u32::try_from(1 + size / UNIT).unwrap_or(u32::MAX);
    cx.turn_units = cx.turn_units.saturating_sub(units);
    part.map(|(part, _)| part).ok_or((
        ServerError::NotAllowedError,
        "a part of the batch was stored before, and the batch cannot be split: send only its new messages",
    ))
}

/// Returns the entry without the messages whose sequence ids are at most `known`, and the unpacked
/// size of the whole batch. Returns `None` if the batch cannot be split.
fn new_part(
    data: &[u8],
    known: i64,
    limit: usize,
    decoded_max: usize,
) -> Option<(BytesMut, usize)> {
    let entry = Entry::parse(data).ok()?;
    let (payload, count) = entry.unpack_batch(limit)?;
    let own = weight::of_metadata(entry.metadata?);
    if own + weight::of_heaviest_in_batch(&payload, count) > decoded_max {
        return None;
    }
    let metadata = entry.decode_metadata().ok()?;
    let (keyed, ordered) = (
        metadata.partition_key.is_some(),
        metadata.ordering_key.is_some(),
    );
    let mut metadata = metadata.faithful();
    let mut kept = BatchWriter::with_capacity(usize::MAX, usize::MAX, payload.len());
    let mut first = None;
    for message in BatchReader::new(&payload, count) {
        let message = message.ok()?;
        let id = message.metadata.sequence_id?;
        first.get_or_insert(id);
        if id as i64 <= known {
            continue;
        }
        let single = message.metadata.faithful();
        if kept.messages() == 0 {
            // The metadata of a batch repeats that of its first message.
            if keyed {
                set_key(&mut metadata, &single);
            }
            if ordered {
                metadata.ordering_key.clone_from(&single.ordering_key);
            }
            if Some(metadata.sequence_id) == first {
                metadata.sequence_id = id;
            }
        }
        kept.push(single, message.payload).ok()?;
    }
    let messages = i32::try_from(kept.messages()).ok()?;
    if messages == 0 {
        return None;
    }
    metadata.num_messages_in_batch = Some(messages);
    let size = payload.len();
    let payload = kept.finish();
    if metadata.uncompressed_size.is_some() {
        metadata.uncompressed_size = u32::try_from(payload.len()).ok();
    }
    let mut out = BytesMut::new();
    match CompressionType::try_from(metadata.compression.unwrap_or(0)).ok()? {
        CompressionType::None => entry::write(&metadata, &payload, &mut out),
        compression => entry::write(
            &metadata,
            &compress::compress(compression, &payload).ok()?,
            &mut out,
        ),
    }
    Some((out, size))
}

/// Gives a batch the key of its first message, as it was sent.
fn set_key(metadata: &mut MessageMetadata, first: &SingleMessageMetadata) {
    metadata.partition_key.clone_from(&first.partition_key);
    metadata.partition_key_b64_encoded = first.partition_key_b64_encoded;
    let exact = first.exact.as_ref();
    let sent = exact.and_then(|exact| exact.strings().partition_key.clone());
    match &mut metadata.exact {
        Some(Exact::ToSend(strings)) => strings.partition_key = sent,
        _ => {
            metadata.exact = sent.map(|key| {
                Exact::ToSend(Box::new(Strings {
                    partition_key: Some(key),
                    ..Strings::default()
                }))
            });
        }
    }
}
