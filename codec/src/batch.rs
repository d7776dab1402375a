//! Reads and writes batches, the payloads of entries that hold several messages. The broker unpacks
//! a batch only to peek at, compact or display it.

use std::ops::RangeInclusive;

use bytes::{BufMut, BytesMut};
use prost::Message as _;
use thiserror::Error;
use vela_proto::{SingleMessageMetadata, tables};

use crate::required::decode_single;
use crate::weight::abridge;
use crate::wire::{LEN, Malformed, NESTING, ProtobufWireReader, VARINT, key};

/// An error from reading a malformed batch, or from adding a message to a full batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum BatchError {
    /// A message has fewer bytes than its sizes announce.
    #[error("message {index} of the batch is cut off")]
    Truncated {
        /// The message's index in the batch, from 0.
        index: usize,
    },
    /// The metadata of a message cannot be read.
    #[error("metadata of message {index} of the batch: {cause}")]
    Metadata {
        /// The message's index in the batch, from 0.
        index: usize,
        /// The reason why the metadata is malformed.
        cause: Malformed,
    },
    /// The batch is full.
    #[error("the batch has reached its limit of {messages} messages or {bytes} bytes")]
    Full {
        /// The batch's limit in messages.
        messages: usize,
        /// The batch's limit in bytes.
        bytes: usize,
    },
}

/// One message of a batch.
#[derive(Debug, Clone, PartialEq)]
pub struct BatchMessage<'a> {
    /// The message's metadata.
    pub metadata: SingleMessageMetadata,
    /// The message's payload.
    pub payload: &'a [u8],
}

/// An iterator over the messages of an uncompressed batch. It ends after the first error.
#[derive(Debug, Clone)]
pub struct BatchReader<'a> {
    rest: &'a [u8],
    index: usize,
    count: usize,
}

impl<'a> BatchReader<'a> {
    /// Creates a reader of the first `count` messages, normally the metadata's
    /// `num_messages_in_batch`. A negative value counts as 0.
    ///
    /// `count` is untrusted input, so nothing is allocated for it in advance.
    #[must_use]
    pub fn new(payload: &'a [u8], count: i32) -> Self {
        Self {
            rest: payload,
            index: 0,
            count: usize::try_from(count).unwrap_or(0),
        }
    }

    /// Returns the unread bytes, starting at the next message.
    #[must_use]
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Iterates over the messages for display. Oversized metadata is shortened as by
    /// [`decode_abridged`](crate::weight::decode_abridged), and each message comes with a flag that
    /// says whether it was.
    pub fn abridged(
        mut self,
        most: usize,
    ) -> impl Iterator<Item = Result<(BatchMessage<'a>, bool), BatchError>> {
        std::iter::from_fn(move || {
            let mut is_cut = false;
            let message = self.next_with(|metadata| {
                let kept = abridge(&tables::SINGLE_MESSAGE_METADATA, metadata, most)?;
                is_cut = kept.len() < metadata.len();
                decode_single(&kept)
            })?;
            Some(message.map(|message| (message, is_cut)))
        })
    }

    /// Moves past the next message, and reads only its size. Returns `None` at the end.
    pub fn skip_message(&mut self) -> Option<Result<(), BatchError>> {
        let skipped = self.next_with(|metadata| {
            let size = BatchedMessageFields::read(metadata).and_then(|it| it.size.try_into().ok());
            let Some(payload_size) = size else {
                return decode_single(&abridge(&tables::SINGLE_MESSAGE_METADATA, metadata, 1024)?);
            };
            Ok(SingleMessageMetadata {
                payload_size,
                ..SingleMessageMetadata::default()
            })
        });
        Some(skipped?.map(drop))
    }

    fn next_with(
        &mut self,
        decode: impl FnOnce(&[u8]) -> Result<SingleMessageMetadata, Malformed>,
    ) -> Option<Result<BatchMessage<'a>, BatchError>> {
        if self.index >= self.count {
            return None;
        }
        let message = self.read(decode);
        if message.is_err() {
            self.count = 0;
        }
        Some(message)
    }

    fn read(
        &mut self,
        decode: impl FnOnce(&[u8]) -> Result<SingleMessageMetadata, Malformed>,
    ) -> Result<BatchMessage<'a>, BatchError> {
        let truncated = BatchError::Truncated { index: self.index };
        let (size, rest) = self.rest.split_first_chunk().ok_or(truncated)?;
        let (metadata, rest) = rest
            .split_at_checked(u32::from_be_bytes(*size) as usize)
            .ok_or(truncated)?;
        let metadata = decode(metadata).map_err(|cause| BatchError::Metadata {
            index: self.index,
            cause,
        })?;
        let size = usize::try_from(metadata.payload_size).map_err(|_| truncated)?;
        let (payload, rest) = rest.split_at_checked(size).ok_or(truncated)?;
        self.rest = rest;
        self.index += 1;
        Ok(BatchMessage { metadata, payload })
    }
}

impl<'a> Iterator for BatchReader<'a> {
    type Item = Result<BatchMessage<'a>, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_with(decode_single)
    }
}

/// Returns the metadata of a batch's first message, and the bytes of the remaining messages. The
/// latter are empty if the first payload is truncated.
pub(crate) fn split_message(batch: &[u8]) -> Option<(&[u8], &[u8])> {
    let (size, rest) = batch.split_first_chunk()?;
    let (metadata, rest) = rest.split_at_checked(u32::from_be_bytes(*size) as usize)?;
    let after = BatchedMessageFields::read(metadata).and_then(|single| rest.get(single.size..));
    Some((metadata, after.unwrap_or_default()))
}

/// Returns the lowest and highest sequence id among the first `count` messages of an uncompressed
/// batch, as the signed numbers that clients use. Returns `None` if a message has no id or cannot
/// be read.
///
/// Also returns `None` if the ids have gaps and all messages have the same key or no key. A client
/// that batches by key has the missing ids in its other batches.
#[must_use]
pub fn sequence_ids(payload: &[u8], count: i32) -> Option<RangeInclusive<i64>> {
    let mut rest = payload;
    let mut first: Option<Option<&[u8]>> = None;
    let (mut lowest, mut highest) = (i64::MAX, i64::MIN);
    let (mut last, mut gaps, mut keys_differ) = (0, false, false);
    for _ in 0..count {
        let (size, after) = rest.split_first_chunk()?;
        let (metadata, after) = after.split_at_checked(u32::from_be_bytes(*size) as usize)?;
        let single = BatchedMessageFields::read(metadata)?;
        rest = after.get(single.size..)?;
        let id = single.id?;
        match first {
            None => first = Some(single.key),
            Some(key) => {
                keys_differ |= single.key != key;
                gaps |= id != last && Some(id) != last.checked_add(1);
            }
        }
        last = id;
        lowest = lowest.min(last);
        highest = highest.max(last);
    }
    first?;
    (keys_differ || !gaps).then_some(lowest..=highest)
}

/// Returns the sequence id of each of the first `count` messages of an uncompressed batch, or
/// `None` if a message has no id or cannot be read.
#[must_use]
pub fn all_sequence_ids(mut payload: &[u8], count: i32) -> Option<Vec<i64>> {
    let next = |_| {
        let metadata;
        (metadata, payload) = split_message(payload)?;
        BatchedMessageFields::read(metadata)?.id
    };
    (0..count).map(next).collect()
}

/// The metadata fields of a batched message that [`sequence_ids`] needs.
struct BatchedMessageFields<'a> {
    size: usize,
    id: Option<i64>,
    /// The key by which clients batch: the ordering key, or else the partition key.
    key: Option<&'a [u8]>,
}

impl<'a> BatchedMessageFields<'a> {
    fn read(metadata: &'a [u8]) -> Option<Self> {
        const PARTITION_KEY: u32 = key(2, LEN);
        const PAYLOAD_SIZE: u32 = key(3, VARINT);
        const ORDERING_KEY: u32 = key(7, LEN);
        const SEQUENCE_ID: u32 = key(8, VARINT);

        let mut reader = ProtobufWireReader::new(metadata);
        let (mut size, mut id, mut partition, mut ordering) = (None, None, None, None);
        while let Some(key) = reader.key().ok()? {
            match key {
                PARTITION_KEY => partition = Some(reader.bytes().ok()?),
                PAYLOAD_SIZE => size = Some(reader.varint().ok()? as i32),
                ORDERING_KEY => ordering = Some(reader.bytes().ok()?),
                SEQUENCE_ID => id = Some(reader.varint().ok()? as i64),
                other => reader.skip(other, NESTING).ok()?,
            }
        }
        Some(BatchedMessageFields {
            size: usize::try_from(size?).ok()?,
            id,
            key: ordering.or(partition),
        })
    }
}

/// Builds a batch payload within limits on its message count and size.
#[derive(Debug)]
pub struct BatchWriter {
    out: BytesMut,
    messages: usize,
    max_messages: usize,
    max_bytes: usize,
}

impl BatchWriter {
    /// Creates an empty batch that holds at most `max_messages` messages and `max_bytes` bytes.
    #[must_use]
    pub fn new(max_messages: usize, max_bytes: usize) -> Self {
        Self::with_capacity(max_messages, max_bytes, 0)
    }

    /// Like [`new`](Self::new), but preallocates `capacity` bytes.
    #[must_use]
    pub fn with_capacity(max_messages: usize, max_bytes: usize, capacity: usize) -> Self {
        Self {
            out: BytesMut::with_capacity(capacity),
            messages: 0,
            max_messages,
            max_bytes,
        }
    }

    /// Appends a message, and sets `payload_size` in its metadata.
    ///
    /// # Errors
    /// If the message does not fit. The batch is then unchanged.
    pub fn push(
        &mut self,
        mut metadata: SingleMessageMetadata,
        payload: &[u8],
    ) -> Result<(), BatchError> {
        let full = BatchError::Full {
            messages: self.max_messages,
            bytes: self.max_bytes,
        };
        metadata.payload_size = i32::try_from(payload.len()).map_err(|_| full)?;
        let size = metadata.encoded_len();
        let len = 4 + size + payload.len();
        if self.messages >= self.max_messages || len > self.max_bytes.saturating_sub(self.out.len())
        {
            return Err(full);
        }
        self.out.reserve(len);
        self.out.put_u32(size as u32);
        // BytesMut grows, so writing cannot fail.
        let _ = metadata.encode(&mut self.out);
        self.out.put_slice(payload);
        self.messages += 1;
        Ok(())
    }

    /// Returns the number of messages in the batch.
    #[must_use]
    pub fn messages(&self) -> usize {
        self.messages
    }

    /// Returns the encoded batch payload.
    #[must_use]
    pub fn finish(self) -> BytesMut {
        self.out
    }
}

#[cfg(test)]
mod tests;
