//! The versions of one topic's schema, and the rules for adding one.

use bytes::Bytes;
use prost::Message;
use vela_base::format::Feature;

use super::{
    MAX_ALL_VERSIONS, MAX_VERSIONS, Schema, SchemaError, SchemaPolicy, SchemaType, Strategy, check,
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
        self.find_compared(&check::LazilyParsedSchema::new(schema), schema)
    }

    /// Finds the version number of an equal schema. Searches by bytes first, which usually
    /// suffices; then by Avro canonical form, where the fingerprint allows a match.
    fn find_compared(
        &self,
        compared: &check::LazilyParsedSchema<'_>,
        schema: &Schema,
    ) -> Option<u64> {
        let all = || self.all.iter().rev();
        let by_bytes = |stored: &&StoredSchema| {
            stored.schema.kind == schema.kind && stored.schema.data == schema.data
        };
        if let Some(found) = all().find(by_bytes) {
            return Some(found.version);
        }
        let own = compared.fingerprint()?;
        let by_meaning = |stored: &&StoredSchema| {
            let alike = stored.fingerprint.is_none_or(|theirs| theirs == own);
            alike && compared.same(&stored.schema)
        };
        all().find(by_meaning).map(|stored| stored.version)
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
        let is_invalid = |stored: &StoredSchema| stored.schema.validate().is_err();
        match schema.validate() {
            Err(_) if check::is_readable(schema) && self.all.iter().any(is_invalid) => Ok(()),
            outcome => outcome,
        }
    }

    /// Checks that this schema may be the next version.
    ///
    /// # Errors
    /// [`SchemaError::Incompatible`] with the reason.
    pub fn check(&self, schema: &Schema, strategy: Strategy) -> Result<(), SchemaError> {
        if strategy.is_transitive() {
            let schema = check::LazilyParsedSchema::new(schema);
            let mut all = self.all.iter();
            all.try_for_each(|old| schema.follows(&old.schema, strategy))
        } else {
            let latest = self.latest();
            latest.map_or(Ok(()), |old| schema.check(&old.schema, strategy))
        }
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
        self.validate(&schema)?;
        let compared = check::LazilyParsedSchema::new(&schema);
        if let Some(version) = self.find_compared(&compared, &schema) {
            return Ok(SchemaPutOutcome::Exists(version));
        }
        let fingerprint = compared.fingerprint();
        self.check(&schema, strategy)?;
        let bytes = self.size() + schema.size() + 128;
        if self.all.len() >= MAX_VERSIONS || bytes > MAX_ALL_VERSIONS {
            return Err(SchemaError::TooMany(format!(
                "The topic has {} versions of its schema, and would have {bytes} bytes of them; the limits are {MAX_VERSIONS} and {MAX_ALL_VERSIONS}. Delete its schema to start over; from format {} on, stored messages keep their versions",
                self.all.len(),
                Feature::SchemaKeys.format()
            )));
        }
        let version = self.next;
        self.next = self.next.saturating_add(1);
        self.all.push(StoredSchema {
            version,
            schema,
            added_ms: now_ms,
            fingerprint,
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
        if policy.auto_update {
            return self.put(schema, policy.strategy, now_ms);
        }
        self.validate(&schema)?;
        match self.find(&schema) {
            Some(version) => Ok(SchemaPutOutcome::Exists(version)),
            None => Err(SchemaError::Incompatible(
                "Schema not found and schema auto updating is disabled.".into(),
            )),
        }
    }

    /// Checks the schema of a consumer of a topic that is in use, without adding it.
    ///
    /// # Errors
    /// The schema is invalid, or cannot read the topic's messages.
    pub fn check_consumer(&self, schema: &Schema, policy: SchemaPolicy) -> Result<(), SchemaError> {
        self.validate(schema)?;
        if policy.strategy == Strategy::AlwaysCompatible {
            return Ok(());
        }
        if self.all.is_empty() {
            return Err(SchemaError::Incompatible(format!(
                "Failed to add schema to an active topic with empty(BYTES) schema: new schema type {}",
                schema.kind.name()
            )));
        }
        let compared = check::LazilyParsedSchema::new(schema);
        if self.find_compared(&compared, schema).is_some() {
            compared.allow_any_defaults();
        }
        match policy.strategy {
            Strategy::Backward
            | Strategy::Forward
            | Strategy::ForwardTransitive
            | Strategy::Full => {
                let latest = self.latest();
                latest.map_or(Ok(()), |old| {
                    compared.follows(&old.schema, Strategy::Backward)
                })
            }
            strategy => {
                let mut all = self.all.iter();
                all.try_for_each(|old| compared.follows(&old.schema, strategy))
            }
        }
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
