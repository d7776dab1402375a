//! The versions of a topic's schema that one search has needed so far.

use super::entry::StoredEntry;
use crate::ApiState;
use crate::pool::HttpMemoryReservation;
use crate::response::ApiError;
use std::collections::BTreeMap;
use std::sync::Arc;
use vela_control::schemas::{read_record, read_version};
use vela_engine::name::TopicName;
use vela_payload::PayloadSchema;
use vela_schema::{SchemaId, SchemaRecord, StoredSchema};

/// The schema with which a message is decoded.
#[derive(Default)]
pub(super) struct MessageSchema {
    /// The default, if the topic has no schema or the schema cannot be used.
    pub(super) parsed: PayloadSchema,
    /// The type and the version, in words.
    pub(super) label: Option<String>,
    pub(super) problem: Option<String>,
    _lease: Option<HttpMemoryReservation>,
}

pub(super) struct SchemaCache<'a> {
    api: &'a ApiState,
    record: SchemaRecord,
    /// Holds only versions that exist, so the limits of a topic's schemas bound it.
    versions: BTreeMap<u64, Arc<MessageSchema>>,
    none: Arc<MessageSchema>,
}

impl<'a> SchemaCache<'a> {
    pub(super) async fn open(api: &'a ApiState, topic: &TopicName) -> Result<Self, ApiError> {
        let (record, _) = read_record(&api.store, SchemaId::of(topic)).await?;
        Ok(Self {
            api,
            record,
            versions: BTreeMap::new(),
            none: Arc::default(),
        })
    }

    /// Returns the schema of an entry. One that names no version gets the latest, as in a consumer.
    pub(super) async fn of(&mut self, entry: &StoredEntry) -> Result<Arc<MessageSchema>, ApiError> {
        let named = entry.metadata.schema_version.as_deref();
        let latest = || self.record.versions().latest().map(|it| it.version);
        let version = named.and_then(vela_schema::read_version).or_else(latest);
        let Some(version) = version.filter(|_| entry.problem.is_none()) else {
            return Ok(self.none.clone());
        };
        if let Some(known) = self.versions.get(&version) {
            return Ok(known.clone());
        }
        let Some(stored) = read_version(&self.api.store, &self.record, version).await? else {
            return Ok(Arc::new(MessageSchema {
                problem: Some(format!("the topic's schema has no version {version}")),
                ..MessageSchema::default()
            }));
        };
        let schema = Arc::new(self.parse(&stored));
        Ok(self.versions.entry(version).or_insert(schema).clone())
    }

    fn parse(&self, stored: &StoredSchema) -> MessageSchema {
        let mut lease = self.api.answers.empty(self.api.owner());
        let parsed = PayloadSchema::parse(&stored.schema, &mut lease.reserver());
        let problem = parsed.as_ref().err();
        MessageSchema {
            label: Some(format!(
                "{}, version {}",
                stored.schema.kind.name(),
                stored.version
            )),
            problem: problem.map(|error| format!("the schema cannot be used: {error}")),
            parsed: parsed.unwrap_or_default(),
            _lease: Some(lease),
        }
    }
}
