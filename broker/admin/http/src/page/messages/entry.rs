//! Unpacks a stored entry into its messages. The broker stores what producers send without
//! validating it, so any part may be malformed. A malformed part is listed with a description of
//! the problem.

use crate::pool::HttpMemoryReservation;
use crate::response::ApiError;
use bytes::Bytes;
use vela_codec::batch::BatchReader;
use vela_codec::compress::decompress;
use vela_codec::entry::Entry;
use vela_codec::weight::decode_abridged;
use vela_proto::{CompressionType, MessageMetadata, SingleMessageMetadata};

/// Maximum size of a payload that is decompressed, or joined from chunks. A larger payload is
/// listed as stored.
pub(super) const UNPACKED_MAX: usize = 16 << 20;
/// Memory limit for one field of a message's metadata, enough for about 2,500 short properties. The
/// rest is neither shown nor searched.
const FIELD_BYTES: usize = 512 << 10;
const ABRIDGED: &str = "the properties or the key are too large, and are not shown in full";

/// The bytes of an entry, or the reason why the entry cannot be read.
pub(super) type EntryBytesOrReadError = Result<Bytes, String>;

/// A parsed entry.
#[derive(Default)]
pub(super) struct StoredEntry {
    pub(super) metadata: MessageMetadata,
    pub(super) payload: Bytes,
    /// The timestamp that a seek by time uses for the entry, in milliseconds since the Unix epoch.
    pub(super) time_ms: Option<u64>,
    /// The reason why the payload is not the one that the application sent, if any.
    pub(super) problem: Option<String>,
    is_abridged: bool,
    /// Where each message of an unpacked batch begins in the payload.
    starts: Vec<u32>,
    /// What is wrong with the last of those messages, if anything.
    damage: Option<String>,
}

/// One message of an entry.
#[derive(Default)]
pub(super) struct MessageInEntry<'a> {
    pub(super) metadata: SingleMessageMetadata,
    pub(super) payload: &'a [u8],
    pub(super) problem: Option<&'a str>,
}

impl StoredEntry {
    pub(super) fn parse(stored: &EntryBytesOrReadError) -> Self {
        let parsed = stored.as_ref().map_err(String::clone).and_then(|data| {
            let entry = Entry::parse(data).map_err(|error| error.to_string())?;
            let metadata = decode_abridged(entry.metadata.unwrap_or_default(), FIELD_BYTES);
            let unreadable = |error| format!("the metadata cannot be read: {error}");
            let (metadata, is_abridged) = metadata.map_err(unreadable)?;
            Ok(Self {
                metadata,
                is_abridged,
                payload: data.slice_ref(entry.payload),
                time_ms: entry.timestamp(),
                ..Self::default()
            })
        });
        parsed.unwrap_or_else(|problem| Self {
            problem: Some(problem),
            ..Self::default()
        })
    }

    /// Returns the entry's index among the chunks of a message, and their number.
    pub(super) fn chunk(&self) -> Option<(i32, i32)> {
        let chunks = self.metadata.num_chunks_from_msg.filter(|it| *it > 1)?;
        Some((self.metadata.chunk_id(), chunks))
    }

    /// Decompresses the payload, and finds the messages of a batch. `lease` grows to the memory
    /// that this needs, and must outlive the entry's use.
    pub(super) fn unpack(&mut self, lease: &mut HttpMemoryReservation) -> Result<(), ApiError> {
        let size =
            Some(self.metadata.uncompressed_size() as usize).filter(|it| *it <= UNPACKED_MAX);
        // Reserve twice the payload's size, for `starts` or a copy that a text search unescapes.
        lease.grow_to(2 * size.unwrap_or(0).max(self.payload.len()) as u64)?;
        if self.problem.is_none() {
            self.problem = self.decompress().err();
        }
        let mut batch = BatchReader::new(&self.payload, self.batch().unwrap_or(0));
        loop {
            let start = self.payload.len() - batch.rest().len();
            let Some(skipped) = batch.skip_message() else {
                return Ok(());
            };
            self.starts.push(start as u32);
            self.damage = skipped.err().map(|error| error.to_string());
        }
    }

    fn decompress(&mut self) -> Result<(), String> {
        if !self.metadata.encryption_keys.is_empty() {
            return Err("the payload is encrypted".to_owned());
        }
        let kind = CompressionType::try_from(self.metadata.compression.unwrap_or(0));
        let kind = kind.map_err(|error| format!("the compression is not known: {error}"))?;
        if kind != CompressionType::None {
            let size = self.metadata.uncompressed_size() as usize;
            let unpacked = decompress(kind, &self.payload, size, UNPACKED_MAX);
            self.payload = unpacked.map_err(|error| error.to_string())?.into();
        }
        Ok(())
    }

    /// Returns the announced number of messages, if the entry is a batch that can be unpacked.
    pub(super) fn batch(&self) -> Option<i32> {
        let count = self.metadata.num_messages_in_batch;
        count.filter(|count| *count > 0 && self.problem.is_none() && self.chunk().is_none())
    }

    /// Returns the number of messages that an unpacked entry has.
    pub(super) fn count(&self) -> usize {
        self.starts.len().max(1)
    }

    pub(super) fn message(&self, index: usize) -> MessageInEntry<'_> {
        let start = self.starts.get(index);
        let Some(rest) = start.and_then(|it| self.payload.get(*it as usize..)) else {
            return self.whole();
        };
        match BatchReader::new(rest, 1).abridged(FIELD_BYTES).next() {
            Some(Ok((message, is_abridged))) => MessageInEntry {
                metadata: message.metadata,
                payload: message.payload,
                problem: is_abridged.then_some(ABRIDGED),
            },
            _ => MessageInEntry {
                problem: self
                    .damage
                    .as_deref()
                    .or(Some("the metadata cannot be read")),
                ..MessageInEntry::default()
            },
        }
    }

    fn whole(&self) -> MessageInEntry<'_> {
        let entry = &self.metadata;
        let metadata = SingleMessageMetadata {
            properties: entry.properties.clone(),
            partition_key: entry.partition_key.clone(),
            partition_key_b64_encoded: entry.partition_key_b64_encoded,
            event_time: entry.event_time,
            sequence_id: Some(entry.sequence_id),
            null_value: entry.null_value,
            ..SingleMessageMetadata::default()
        };
        MessageInEntry {
            metadata,
            payload: &self.payload,
            problem: (self.problem.as_deref()).or(self.is_abridged.then_some(ABRIDGED)),
        }
    }
}
