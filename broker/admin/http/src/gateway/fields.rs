//! Reads the fields of a client's JSON object, as leniently as Pulsar does. Errors are messages for
//! that client.

use crate::body::texts_by_name;
use crate::given::{RawJson, RawJsonItemIter, RawJsonObject};
use base64::Engine as _;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use vela_client::Outgoing;

/// Standard base64, whose padding is optional in the input.
pub(super) const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);
/// Memory overhead of one list item or property in bytes, in addition to its text.
const ITEM_OVERHEAD: usize = 96;

/// The fields of a client's JSON object. A field that is `null` counts as absent.
pub(super) struct JsonRequestFields<'a>(RawJsonObject<'a>);

/// Returns a scalar as a string. Numbers and booleans are converted to their text.
fn scalar(value: RawJson<'_>) -> Option<String> {
    value.lenient_text().map(String::from)
}

impl<'a> JsonRequestFields<'a> {
    pub(super) fn parse(text: &'a str) -> Result<Self, String> {
        RawJson::parse(text)
            .map_err(|error| format!("Not JSON: {error}"))
            .and_then(Self::of)
    }

    pub(super) fn of(value: RawJson<'a>) -> Result<Self, String> {
        value
            .object()
            .map(Self)
            .ok_or_else(|| "Expected a JSON object".to_owned())
    }

    fn take<T>(
        &mut self,
        name: &str,
        what: &str,
        read: impl FnOnce(RawJson<'a>) -> Option<T>,
    ) -> Result<Option<T>, String> {
        let value = self.0.get(name);
        value
            .map(|value| read(value).ok_or_else(|| format!("{name} must be {what}")))
            .transpose()
    }

    pub(super) fn text(&mut self, name: &str) -> Result<Option<String>, String> {
        self.take(name, "a string", scalar)
    }

    pub(super) fn integer(&mut self, name: &str) -> Result<Option<i64>, String> {
        self.take(name, "a whole number", |value| scalar(value)?.parse().ok())
    }

    /// Returns an integer field if it is greater than 0. Other numbers count as absent.
    pub(super) fn positive(&mut self, name: &str) -> Result<Option<u64>, String> {
        Ok(self
            .integer(name)?
            .filter(|number| *number > 0)
            .map(i64::unsigned_abs))
    }

    pub(super) fn flag(&mut self, name: &str) -> Result<bool, String> {
        let flag = self.take(name, "true or false", |value| scalar(value)?.parse().ok())?;
        Ok(flag.unwrap_or(false))
    }

    pub(super) fn base64(&mut self, name: &str) -> Result<Option<Bytes>, String> {
        self.take(name, "base64", |value| {
            Some(BASE64.decode(&*value.lenient_text()?).ok()?.into())
        })
    }

    pub(super) fn list(&mut self, name: &str) -> Result<Option<RawJsonItemIter<'a>>, String> {
        self.take(name, "a list", RawJson::items)
    }

    pub(super) fn pairs(&mut self, name: &str) -> Result<Vec<(String, String)>, String> {
        let pairs = self.take(name, "an object of strings", texts_by_name)?;
        Ok(Vec::from_iter(pairs.unwrap_or_default()))
    }
}

/// The message metadata fields that the WebSocket and REST produce APIs have in common.
pub(super) struct ProduceMessageFields {
    pub(super) key: Option<String>,
    properties: Vec<(String, String)>,
    clusters: Vec<String>,
    deliver_at: Option<u64>,
    deliver_after: Option<u64>,
}

impl ProduceMessageFields {
    pub(super) fn take(fields: &mut JsonRequestFields) -> Result<Self, String> {
        let clusters = fields.list("replicationClusters")?;
        let clusters: Option<Vec<String>> = clusters.into_iter().flatten().map(scalar).collect();
        Ok(Self {
            key: fields.text("key")?,
            properties: fields.pairs("properties")?,
            clusters: clusters.ok_or("replicationClusters must be a list of strings")?,
            deliver_at: fields.positive("deliverAt")?,
            deliver_after: fields.positive("deliverAfterMs")?,
        })
    }

    /// Returns the memory overhead in bytes, beyond the size of the JSON text.
    pub(super) fn overhead(&self) -> usize {
        (self.properties.len() + self.clusters.len()) * ITEM_OVERHEAD
    }

    /// Builds the outgoing message with this payload. `deliverAfterMs` is relative to `start_ms`.
    pub(super) fn wrap(self, payload: Bytes, start_ms: u64) -> Outgoing<Bytes> {
        let mut message = Outgoing::new(payload)
            .properties(self.properties)
            .replicate_to(self.clusters);
        if let Some(key) = self.key {
            message = message.key(key);
        }
        let after = self
            .deliver_after
            .map(|delay| start_ms.saturating_add(delay));
        match after.or(self.deliver_at) {
            Some(at) => message.deliver_at(time_at(at)),
            None => message,
        }
    }
}

/// Converts milliseconds since the Unix epoch to a time, clamped to the protocol's maximum.
pub(super) fn time_at(millis: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(millis.min(i64::MAX.unsigned_abs()))
}
