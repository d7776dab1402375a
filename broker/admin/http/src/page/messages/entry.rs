//! Unpacks a stored entry into its messages. The broker stores what producers send without
//! validating it, so any part may be malformed. A malformed part is listed with a description of
//! the problem.

use super::query::MessageSearchQuery;
use crate::pool::HttpMemoryReservation;
use crate::response::ApiError;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Value, json};
use std::borrow::Cow;
use vela_codec::batch::BatchReader;
use vela_codec::compress::decompress;
use vela_codec::entry::Entry;
use vela_codec::headers::Headers;
use vela_codec::weight::decode_abridged;
use vela_engine::name::TopicName;
use vela_log::Position;
use vela_proto::{CompressionType, MessageMetadata, SingleMessageMetadata};
use vela_schema::read_version;
use vela_selector::{Selector, SelectorEvalBudget};

/// Maximum payload size that is decompressed. A larger payload is listed as stored.
const UNPACKED_MAX: usize = 16 << 20;
/// Memory limit for one field of a message's metadata, enough for about 2,500 short properties. The
/// rest is neither shown nor searched.
const FIELD_BYTES: usize = 512 << 10;
const ABRIDGED: &str = "the properties or the key are too large, and are not shown in full";

/// The bytes of an entry, or the reason why the entry cannot be read.
pub(super) type EntryBytesOrReadError = Result<Bytes, String>;

/// A parsed entry, with its payload decompressed where possible.
#[derive(Default)]
pub(super) struct DecodedEntry<'a> {
    metadata: MessageMetadata,
    payload: Cow<'a, [u8]>,
    /// The timestamp that a seek by time uses for the entry, in milliseconds since the Unix epoch.
    pub(super) time_ms: Option<u64>,
    /// The reason why the payload cannot be split into whole messages, if any.
    problem: Option<String>,
    is_abridged: bool,
}

/// One message of an entry.
#[derive(Default)]
pub(super) struct SingleMessageInEntry<'a> {
    metadata: SingleMessageMetadata,
    payload: &'a [u8],
    problem: Option<String>,
}

impl<'a> DecodedEntry<'a> {
    /// Parses an entry. `lease` grows to the memory that this needs, and must outlive the result.
    pub(super) fn of(
        stored: &'a EntryBytesOrReadError,
        lease: &'a mut HttpMemoryReservation,
    ) -> Result<Self, ApiError> {
        let parsed = stored.as_ref().map_err(String::clone).and_then(|data| {
            let entry = Entry::parse(data).map_err(|error| error.to_string())?;
            let metadata = decode_abridged(entry.metadata.unwrap_or_default(), FIELD_BYTES);
            let unreadable = |error| format!("the metadata cannot be read: {error}");
            Ok((entry, metadata.map_err(unreadable)?))
        });
        Ok(match parsed {
            Ok((entry, (metadata, is_abridged))) => {
                let size =
                    Some(metadata.uncompressed_size() as usize).filter(|it| *it <= UNPACKED_MAX);
                // Reserve twice the payload's size: a text search may copy the payload to decode
                // its JSON escapes.
                lease.grow_to(2 * size.unwrap_or(0).max(entry.payload.len()) as u64)?;
                let payload = payload(&metadata, entry.payload);
                Self {
                    metadata,
                    is_abridged,
                    time_ms: entry.timestamp(),
                    problem: payload.as_ref().err().cloned(),
                    payload: payload.unwrap_or(Cow::Borrowed(entry.payload)),
                }
            }
            Err(problem) => Self {
                problem: Some(problem),
                ..Self::default()
            },
        })
    }

    /// Returns the number of messages, if the entry is a batch that can be unpacked.
    fn batch(&self) -> Option<i32> {
        let count = self.metadata.num_messages_in_batch;
        count.filter(|count| *count > 0 && self.problem.is_none())
    }

    fn whole(&self) -> SingleMessageInEntry<'_> {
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
        SingleMessageInEntry {
            metadata,
            payload: &self.payload,
            problem: self
                .problem
                .clone()
                .or(self.is_abridged.then(|| ABRIDGED.into())),
        }
    }

    /// Returns the messages that match `query`, each with its batch index.
    pub(super) fn matching(
        &self,
        query: &MessageSearchQuery,
    ) -> impl Iterator<Item = (usize, SingleMessageInEntry<'_>)> {
        let batch = BatchReader::new(&self.payload, self.batch().unwrap_or(0));
        let batch = batch.abridged(FIELD_BYTES).map(|read| match read {
            Ok((message, is_abridged)) => SingleMessageInEntry {
                metadata: message.metadata,
                payload: message.payload,
                problem: is_abridged.then(|| ABRIDGED.into()),
            },
            Err(error) => SingleMessageInEntry {
                problem: Some(error.to_string()),
                ..SingleMessageInEntry::default()
            },
        });
        let all = batch.chain(self.batch().is_none().then(|| self.whole()));
        let in_time = self.time_ms.is_none_or(|time| query.includes_time(time));
        let only = query.id.and_then(|(_, index)| index);
        let mut budget = SelectorEvalBudget::default();
        all.enumerate().filter(move |(index, message)| {
            in_time
                && only.is_none_or(|only| only == *index)
                && message.matches(query)
                && query
                    .selector
                    .as_ref()
                    .is_none_or(|it| message.is_selected(it, &mut budget))
        })
    }

    pub(super) fn json(
        &self,
        topic: &TopicName,
        position: Position,
        index: usize,
        message: &SingleMessageInEntry<'_>,
        query: &MessageSearchQuery,
    ) -> Value {
        let (entry, own, payload) = (&self.metadata, &message.metadata, message.payload);
        let properties = own.properties.iter();
        let properties: Vec<_> = properties.map(|each| [&each.key, &each.value]).collect();
        let shown = payload.get(..query.payload_bytes()).unwrap_or(payload);
        json!({
            "topic": topic.as_str(),
            "id": position.to_string(),
            "batchIndex": self.batch().map(|_| index),
            "batchSize": self.batch(),
            "producer": entry.producer_name,
            "publishTime": self.time_ms.map(|_| entry.publish_time),
            "eventTime": own.event_time.filter(|time| *time > 0),
            "deliverAt": entry.deliver_at_time,
            "key": own.partition_key,
            "keyIsBase64": own.partition_key_b64_encoded(),
            "properties": properties,
            "schemaVersion": entry.schema_version.as_deref().and_then(read_version),
            "size": payload.len(),
            "payload": (!own.null_value()).then(|| STANDARD.encode(shown)),
            "problem": message.problem,
        })
    }
}

/// Returns the payload as the producer's application sent it, or the reason why it cannot be
/// recovered.
fn payload<'a>(metadata: &MessageMetadata, stored: &'a [u8]) -> Result<Cow<'a, [u8]>, String> {
    if !metadata.encryption_keys.is_empty() {
        return Err("the payload is encrypted".to_owned());
    }
    if let Some(chunks) = metadata.num_chunks_from_msg.filter(|chunks| *chunks > 1) {
        let number = i64::from(metadata.chunk_id()) + 1;
        return Err(format!("this is chunk {number} of {chunks} of a message"));
    }
    match CompressionType::try_from(metadata.compression.unwrap_or(0)) {
        Ok(CompressionType::None) => Ok(Cow::Borrowed(stored)),
        Ok(kind) => {
            let size = metadata.uncompressed_size() as usize;
            let unpacked = decompress(kind, stored, size, UNPACKED_MAX);
            unpacked.map(Cow::Owned).map_err(|error| error.to_string())
        }
        Err(error) => Err(format!("the compression is not known: {error}")),
    }
}

impl SingleMessageInEntry<'_> {
    fn matches(&self, query: &MessageSearchQuery) -> bool {
        let has_property = |(name, value): &(String, Option<String>)| {
            let mut all = self.metadata.properties.iter();
            all.any(|each| each.key == *name && value.as_ref().is_none_or(|v| each.value == *v))
        };
        let has_text = |text: &String| super::text::contains(self.payload, text);
        query.key.as_ref().is_none_or(|key| self.has_key(key))
            && query.property.as_ref().is_none_or(has_property)
            && query.text.as_ref().is_none_or(has_text)
    }

    /// Returns whether the message matches `selector`. As in dispatch, a message counts as a match
    /// if evaluating the selector on its entry exceeds the work limit `budget`.
    fn is_selected(&self, selector: &Selector, budget: &mut SelectorEvalBudget) -> bool {
        let (own, mut headers) = (&self.metadata, Headers::default());
        headers.properties.extend(
            own.properties
                .iter()
                .map(|it| (it.key.as_bytes(), it.value.as_bytes())),
        );
        headers.key = own.partition_key.as_deref().map(str::as_bytes);
        (headers.event_time, headers.sequence_id) = (own.event_time(), own.sequence_id());
        selector.matches(&headers, budget).unwrap_or(true)
    }

    /// Returns whether the message has the key `wanted`. A binary key is stored in base64, and
    /// matches in either form.
    fn has_key(&self, wanted: &str) -> bool {
        let is_encoded = self.metadata.partition_key_b64_encoded();
        let key = self.metadata.partition_key.as_ref();
        key.is_some_and(|key| key == wanted || is_encoded && *key == STANDARD.encode(wanted))
    }
}
