//! The versions of one topic's schema, and the rules for adding one.

use bytes::Bytes;
use prost::Message;

use super::progress::{AcceptedSchema, CheckStage, SchemaCheck};
use super::{
    MAX_ALL_VERSIONS, MAX_VERSIONS, Schema, SchemaError, SchemaPolicy, SchemaType, Strategy,
};

/// One stored version of a topic's schema.
#[derive(Clone, Eq, PartialEq, Debug)]
pub struct StoredSchema {
    /// The version's number, from 0.
    pub version: u64,
    /// The schema of this version.
    pub schema: Schema,
    /// When the schema version was added, in milliseconds since the Unix epoch.
    pub added_ms: u64,
    /// CRC-64-AVRO of the canonical form, for an Avro definition. Schemas with different fingerprints differ. `None` =
    /// unknown.
    pub fingerprint: Option<u64>,
}

/// The outcome of [`SchemaVersions::put`].
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum SchemaPutOutcome {
    /// The schema exists with this version.
    Exists(u64),
    /// The schema was added with this version. The caller must store the change.
    Added(u64),
}

impl SchemaPutOutcome {
    /// Returns the schema's version number, whether it was found or added.
    pub fn version(self) -> u64 {
        match self {
            SchemaPutOutcome::Exists(version) | SchemaPutOutcome::Added(version) => version,
        }
    }
}

/// The versions of a topic's schema since its last deletion. New schemas are checked for
/// compatibility against these versions.
///
/// A deletion uses up a version number. Numbers are never reused, unless the schema's metadata key
/// is deleted.
#[derive(Clone, Eq, PartialEq, Debug, Default)]
pub struct SchemaVersions {
    next: u64,
    all: Vec<StoredSchema>,
}

#[derive(Clone, PartialEq, Message)]
struct SchemaVersionsProto {
    #[prost(uint64, tag = "1")]
    next: u64,
    #[prost(message, repeated, tag = "2")]
    versions: Vec<SchemaVersionProto>,
}

#[derive(Clone, PartialEq, Message)]
struct SchemaVersionProto {
    #[prost(uint64, tag = "1")]
    version: u64,
    #[prost(int32, tag = "2")]
    kind: i32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
    #[prost(message, repeated, tag = "4")]
    properties: Vec<SchemaPropertyProto>,
    #[prost(uint64, tag = "5")]
    added_ms: u64,
    #[prost(uint64, optional, tag = "6")]
    fingerprint: Option<u64>,
}

#[derive(Clone, PartialEq, Message)]
struct SchemaPropertyProto {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
}

pub(super) fn unreadable(cause: impl std::fmt::Display) -> SchemaError {
    SchemaError::Invalid(format!("The stored schemas cannot be read: {cause}"))
}

impl SchemaVersions {
    /// Reads a value of the metadata store.
    ///
    /// # Errors
    /// The value is damaged, or from a newer broker.
    pub fn read(value: Bytes) -> Result<SchemaVersions, SchemaError> {
        let document = SchemaVersionsProto::decode(value).map_err(unreadable)?;
        let mut all = Vec::with_capacity(document.versions.len());
        for entry in document.versions {
            let kind = SchemaType::from_number(entry.kind)
                .ok_or_else(|| unreadable(format!("there is no type {}", entry.kind)))?;
            let properties = entry.properties.into_iter();
            all.push(StoredSchema {
                version: entry.version,
                schema: Schema {
                    kind,
                    data: entry.data,
                    properties: properties.map(|pair| (pair.key, pair.value)).collect(),
                },
                added_ms: entry.added_ms,
                fingerprint: entry.fingerprint,
            });
        }
        let ordered = all.is_sorted_by(|a, b| a.version < b.version);
        if !ordered || all.last().is_some_and(|last| last.version >= document.next) {
            return Err(unreadable("its versions are out of order"));
        }
        Ok(SchemaVersions {
            next: document.next,
            all,
        })
    }

    /// Serializes all versions as a metadata store value.
    pub fn write(&self) -> Bytes {
        Self::encode(self.next, &self.all).into()
    }

    pub(super) fn encode<'a>(
        next: u64,
        all: impl IntoIterator<Item = &'a StoredSchema>,
    ) -> Vec<u8> {
        let versions = all.into_iter().map(|stored| SchemaVersionProto {
            version: stored.version,
            kind: stored.schema.kind as i32,
            data: stored.schema.data.clone(),
            properties: stored
                .schema
                .properties
                .iter()
                .map(|(key, value)| SchemaPropertyProto {
                    key: key.clone(),
                    value: value.clone(),
                })
                .collect(),
            added_ms: stored.added_ms,
            fingerprint: stored.fingerprint,
        });
        let document = SchemaVersionsProto {
            next,
            versions: versions.collect(),
        };
        document.encode_to_vec()
    }

    /// The number that the next version or deletion gets.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Inserts an earlier version that was stored under its own metadata key.
    pub fn insert(&mut self, stored: StoredSchema) {
        let at = self.all.partition_point(|it| it.version < stored.version);
        self.all.insert(at, stored);
    }

    /// All versions since the last deletion, oldest first.
    pub fn all(&self) -> &[StoredSchema] {
        &self.all
    }

    /// The newest version.
    pub fn latest(&self) -> Option<&StoredSchema> {
        self.all.last()
    }

    /// A version by its number.
    pub fn get(&self, version: u64) -> Option<&StoredSchema> {
        let at = self.all.binary_search_by_key(&version, |it| it.version);
        self.all.get(at.ok()?)
    }

    /// Returns the version number of `schema`, if an equal schema is stored.
    pub fn find(&self, schema: &Schema) -> Option<u64> {
        let check = SchemaCheck::new(schema, &[CheckStage::Find], Strategy::default());
        check.finish(self).ok()?.version
    }

    /// Approximate bytes in memory.
    pub fn size(&self) -> usize {
        let each = |stored: &StoredSchema| stored.schema.size() + 128;
        128 + self.all.iter().map(each).sum::<usize>()
    }

    /// Checks that the schema is valid for this topic. A topic with a stored version that Avro's Java parser refuses
    /// accepts more such definitions, so that its producers and consumers keep working.
    ///
    /// # Errors
    /// [`SchemaError::Invalid`] with the reason.
    pub fn validate(&self, schema: &Schema) -> Result<(), SchemaError> {
        let check = SchemaCheck::new(schema, &[CheckStage::Validate], Strategy::default());
        check.finish(self).map(drop)
    }

    /// Checks that this schema may be the next version.
    ///
    /// # Errors
    /// [`SchemaError::Incompatible`] with the reason.
    pub fn check(&self, schema: &Schema, strategy: Strategy) -> Result<(), SchemaError> {
        let check = SchemaCheck::new(schema, &[CheckStage::Compare], strategy);
        check.finish(self).map(drop)
    }

    /// Adds a schema regardless of the auto-update policy. A known schema keeps its version.
    ///
    /// # Errors
    /// The schema is invalid, incompatible with earlier versions, or would exceed a limit.
    pub fn put(
        &mut self,
        schema: Schema,
        strategy: Strategy,
        now_ms: u64,
    ) -> Result<SchemaPutOutcome, SchemaError> {
        let policy = SchemaPolicy {
            strategy,
            ..SchemaPolicy::default()
        };
        self.bring(schema, policy, now_ms)
    }

    /// Adds a schema that [`SchemaCheck::of_producer`] has accepted for these versions, unless it is
    /// known.
    ///
    /// # Errors
    /// The schema would exceed a limit.
    pub fn add(
        &mut self,
        schema: Schema,
        accepted: AcceptedSchema,
        now_ms: u64,
    ) -> Result<SchemaPutOutcome, SchemaError> {
        if let Some(version) = accepted.version {
            return Ok(SchemaPutOutcome::Exists(version));
        }
        let bytes = self.size() + schema.size() + 128;
        if self.all.len() >= MAX_VERSIONS || bytes > MAX_ALL_VERSIONS {
            return Err(SchemaError::TooMany(format!(
                "The topic has {} versions of its schema, and would have {bytes} bytes of them; the limits are {MAX_VERSIONS} and {MAX_ALL_VERSIONS}. Delete its schema to start over; stored messages keep their versions",
                self.all.len()
            )));
        }
        let version = self.next;
        self.next = self.next.saturating_add(1);
        self.all.push(StoredSchema {
            version,
            schema,
            added_ms: now_ms,
            fingerprint: accepted.fingerprint,
        });
        Ok(SchemaPutOutcome::Added(version))
    }

    /// Registers the schema of a producer, or of the first consumer of an unused topic.
    ///
    /// # Errors
    /// As for [`SchemaVersions::put`]; also a new schema if the namespace accepts new ones only by REST calls.
    pub fn bring(
        &mut self,
        schema: Schema,
        policy: SchemaPolicy,
        now_ms: u64,
    ) -> Result<SchemaPutOutcome, SchemaError> {
        let accepted = SchemaCheck::of_producer(&schema, policy).finish(self)?;
        self.add(schema, accepted, now_ms)
    }

    /// Checks the schema of a consumer of a topic that is in use, without adding it.
    ///
    /// # Errors
    /// The schema is invalid, or cannot read the topic's messages.
    pub fn check_consumer(&self, schema: &Schema, policy: SchemaPolicy) -> Result<(), SchemaError> {
        let check = SchemaCheck::of_consumer(schema, policy);
        check.finish(self).map(drop)
    }

    /// Deletes all versions, and returns the version number that the deletion uses up.
    pub fn delete(&mut self) -> u64 {
        self.all.clear();
        let marker = self.next;
        self.next = self.next.saturating_add(1);
        marker
    }
}

#[cfg(test)]
#[path = "versions_tests.rs"]
mod tests;
