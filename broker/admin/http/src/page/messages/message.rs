//! Compares a message with the criteria of a search, and formats it for the response.

use super::entry::{MessageInEntry, StoredEntry};
use super::query::MessageSearchQuery;
use super::schemas::MessageSchema;
use crate::pool::HttpMemoryReservation;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use std::borrow::Cow;
use std::sync::Arc;
use vela_codec::headers::Headers;
use vela_engine::admin::transactions::EntryTransactionState;
use vela_engine::name::TopicName;
use vela_log::Position;
use vela_payload::{DecodedMessage, contains_text};
use vela_selector::{Selector, SelectorEvalBudget};

/// An unpacked entry, with what is needed to judge and show its messages.
pub(super) struct SearchedEntry<'a> {
    pub(super) query: &'a MessageSearchQuery,
    pub(super) entry: StoredEntry,
    pub(super) position: Position,
    pub(super) schema: Arc<MessageSchema>,
    /// If the searched subscription has acknowledged a part of the batch: a bit for each message,
    /// which is set while the message is unacknowledged.
    pub(super) ack_set: Option<&'a [i64]>,
    pub(super) transaction: EntryTransactionState,
    pub(super) selector_budget: SelectorEvalBudget,
    /// The memory for decoding one message.
    pub(super) lease: &'a mut HttpMemoryReservation,
}

impl SearchedEntry<'_> {
    pub(super) fn matches(&mut self, index: usize) -> bool {
        let query = self.query;
        let is_waiting = |set: &[i64]| {
            set.get(index / 64)
                .is_some_and(|it| it >> (index % 64) & 1 == 1)
        };
        let only = query.id.and_then(|(_, index)| index);
        if only.is_some_and(|only| only != index) || !self.ack_set.is_none_or(is_waiting) {
            return false;
        }
        let (message, schema) = (self.entry.message(index), &self.schema.parsed);
        let has_property = |(name, value): &(String, Option<String>)| {
            let mut all = message.metadata.properties.iter();
            all.any(|each| each.key == *name && value.as_ref().is_none_or(|v| each.value == *v))
        };
        let is_selected = |it: &Selector| message.is_selected(it, &mut self.selector_budget);
        if !query.property.as_ref().is_none_or(has_property)
            || !query.selector.as_ref().is_none_or(is_selected)
        {
            return false;
        }
        // Decode only if the stored bytes leave the answer open.
        let key = query.key.as_deref().filter(|it| !message.has_key(it));
        let text = query.text.as_deref();
        let text = text.filter(|it| !contains_text(message.payload, it));
        if key.is_none() && text.is_none() {
            return true;
        }
        if self.schema.label.is_none() || key.is_some() && !schema.has_key() {
            return false;
        }
        let key_bytes = message.key_bytes();
        let decoded = message.decode(key_bytes.as_deref(), &self.schema, self.lease);
        let value = decoded.value.unwrap_or_default();
        key.is_none_or(|key| decoded.key.as_deref() == Some(key))
            && text.is_none_or(|text| contains_text(value.as_bytes(), text))
    }

    pub(super) fn json(&mut self, topic: &TopicName, index: usize) -> Value {
        let (message, limit) = (self.entry.message(index), self.query.max_bytes);
        let (entry, own, payload) = (&self.entry.metadata, &message.metadata, message.payload);
        let key_bytes = message.key_bytes();
        let decoded = message.decode(key_bytes.as_deref(), &self.schema, self.lease);
        let cut = |text: &str| {
            text.get(..text.floor_char_boundary(limit))
                .map(str::to_owned)
        };
        let properties = own.properties.iter();
        let properties: Vec<_> = properties.map(|each| [&each.key, &each.value]).collect();
        let problem = message.problem.or(self.schema.problem.as_deref());
        let longest = [&decoded.key, &decoded.value].into_iter().flatten();
        let longest = longest.map(|it| it.len()).fold(payload.len(), usize::max);
        json!({
            "topic": topic.as_str(),
            "id": self.position.to_string(),
            "batchIndex": self.entry.batch().map(|_| index),
            "batchSize": self.entry.batch(),
            "chunks": self.entry.chunk().map(|(_, chunks)| chunks),
            "producer": entry.producer_name,
            "publishTime": self.entry.time_ms.map(|_| entry.publish_time),
            "eventTime": own.event_time.filter(|time| *time > 0),
            "deliverAt": entry.deliver_at_time,
            "key": own.partition_key,
            "keyIsBase64": own.partition_key_b64_encoded(),
            "keyText": decoded.key.as_deref().and_then(cut).or(own.partition_key.clone()),
            "properties": properties,
            "schemaVersion": entry.schema_version.as_deref().and_then(vela_schema::read_version),
            "schema": self.schema.label,
            "size": payload.len(),
            "payload": (!own.null_value()).then(|| STANDARD.encode(payload.get(..limit).unwrap_or(payload))),
            "value": decoded.value.as_deref().and_then(cut),
            "transaction": (self.transaction.is_aborted.then_some("aborted"))
                .or(self.transaction.is_open.then_some("open")),
            "isNull": decoded.is_null,
            "truncated": longest > limit,
            "problem": problem.or(decoded.problem.as_deref()),
        })
    }
}

impl MessageInEntry<'_> {
    fn key_bytes(&self) -> Option<Cow<'_, [u8]>> {
        let key = self.metadata.partition_key.as_ref()?;
        let encoded = Some(key).filter(|_| self.metadata.partition_key_b64_encoded());
        let decoded = encoded.and_then(|it| STANDARD.decode(it).ok());
        Some(decoded.map_or(key.as_bytes().into(), Cow::from))
    }

    fn decode<'a>(
        &'a self,
        key: Option<&'a [u8]>,
        schema: &MessageSchema,
        lease: &mut HttpMemoryReservation,
    ) -> DecodedMessage<'a> {
        let payload = Some(self.payload).filter(|_| !self.metadata.null_value());
        schema.parsed.decode(key, payload, &mut lease.reserver())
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
        self.metadata.partition_key.as_deref() == Some(wanted)
            || self.key_bytes().as_deref() == Some(wanted.as_bytes())
    }
}
