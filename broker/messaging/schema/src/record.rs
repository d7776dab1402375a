//! The layout of a schema's versions in the metadata store.
//!
//! The schema's main key, the *record*, holds the latest version, and a single compare-and-set on
//! it commits each change. Before that, the versions that leave the record are copied to their own
//! keys, named `SERIES-NUMBER`. Only committed versions are copied, so racing or retrying writers
//! store the same bytes. The *series* is the record's store version at the time of the first copy,
//! so a late writer cannot affect a schema that was erased and recreated.
//!
//! A record from before format 11 holds all versions until its next change.

use std::ops::Range;

use bytes::Bytes;
use prost::Message;

use super::versions::unreadable;
use super::{MAX_VERSIONS, SchemaError, SchemaId, SchemaVersions, StoredSchema};

/// The protobuf fields that a stored schema record has in addition to [`SchemaVersions`]. All are 0 until
/// a version gets its own metadata key.
#[derive(Clone, PartialEq, Message)]
struct SchemaVersionKeyRange {
    #[prost(uint64, tag = "3")]
    series: u64,
    /// Schema versions below this number are deleted.
    #[prost(uint64, tag = "4")]
    first: u64,
    /// Schema versions below this number are stored under their own metadata keys.
    #[prost(uint64, tag = "5")]
    end: u64,
}

/// A schema's main metadata record, with the earlier versions that have been read so far.
#[derive(Clone, Debug)]
pub struct SchemaRecord {
    id: SchemaId,
    versions: SchemaVersions,
    series: u64,
    /// The numbers of the schema versions not yet read into `versions`. All versions below the
    /// range's end are stored under their own metadata keys.
    unread: Range<u64>,
}

/// The metadata writes that make up one schema change.
#[derive(Clone, Debug)]
pub struct SchemaMetadataWrites {
    /// The metadata keys and values of earlier schema versions, to store first, in any order and
    /// without a condition.
    pub copies: Vec<(String, Bytes)>,
    /// The new value of the schema's main metadata key, to store last and only if the old value is
    /// unchanged.
    pub record: Bytes,
}

impl SchemaRecord {
    /// Whether a version belongs to a schema that has since been deleted.
    pub fn is_deleted(&self, version: u64) -> bool {
        version < self.unread.start && self.versions.get(version).is_none()
    }

    /// Parses the value of the schema's main metadata key ([`SchemaId::key`]). `value` is empty if
    /// the key is absent.
    ///
    /// # Errors
    ///
    /// The value is damaged.
    pub fn read(id: SchemaId, value: Bytes) -> Result<Self, SchemaError> {
        let SchemaVersionKeyRange { series, first, end } =
            SchemaVersionKeyRange::decode(&*value).map_err(unreadable)?;
        let versions = SchemaVersions::read(value)?;
        let own = versions
            .all()
            .first()
            .map_or(versions.next(), |it| it.version);
        if first > end || end > own || end - first > MAX_VERSIONS as u64 {
            return Err(unreadable(format!(
                "it names the versions {first} to {end}"
            )));
        }
        Ok(Self {
            id,
            versions,
            series,
            unread: first..end,
        })
    }

    /// Parses the value of an earlier schema version's own metadata key ([`Self::key_of`]).
    ///
    /// # Errors
    ///
    /// The value is damaged.
    pub fn read_version(version: u64, value: Bytes) -> Result<StoredSchema, SchemaError> {
        let found = SchemaVersions::read(value)?.get(version).cloned();
        found.ok_or_else(|| unreadable(format!("the key of version {version} has another")))
    }

    /// The schema's id.
    pub fn id(&self) -> &SchemaId {
        &self.id
    }

    /// Returns the versions read so far, which always include the latest. A compatibility check
    /// needs all versions, so none may be [missing](Self::missing).
    pub fn versions(&self) -> &SchemaVersions {
        &self.versions
    }

    /// Returns the metadata key of an earlier version, even a deleted one. The key does not exist
    /// if the number was used by a deletion.
    pub fn key_of(&self, version: u64) -> Option<String> {
        (version < self.unread.end).then(|| format!("{}{version}", self.prefix(self.series)))
    }

    /// Returns the last version of a deleted schema and its metadata key; `None` if the schema is
    /// not deleted.
    pub fn last_deleted(&self) -> Option<(u64, String)> {
        // Go back two numbers, because the deletion itself used up a version number.
        let version = self.versions.next().checked_sub(2)?;
        self.versions
            .latest()
            .is_none()
            .then_some(version)
            .zip(self.key_of(version))
    }

    /// Returns the next schema version that has not been read into [`Self::versions`] yet, and its
    /// metadata key.
    pub fn missing(&self) -> Option<(u64, String)> {
        Some((self.unread.start, self.key_of(self.unread.start)?))
    }

    /// Adds the next [missing](Self::missing) version. `found` is `None` if that version has been
    /// erased in the meantime.
    pub fn fill(&mut self, found: Option<StoredSchema>) {
        if let Some((_, stored)) = self.unread.next().zip(found) {
            self.versions.insert(stored);
        }
    }

    /// Copies the schema versions that this record has not read yet from `old`, an earlier state of
    /// the same record.
    pub fn inherit(&mut self, old: &Self) {
        while self.series == old.series
            && !self.unread.is_empty()
            && let Some(stored) = old.versions.get(self.unread.start)
        {
            self.fill(Some(stored.clone()));
        }
    }

    /// Returns the metadata writes that make `to` the schema's versions. `stored` is the version of
    /// the schema's main key in the metadata store.
    pub fn change(&self, to: &SchemaVersions, stored: u64) -> SchemaMetadataWrites {
        let (series, end) = (
            self.series_at(stored),
            to.latest().map_or(to.next(), |it| it.version),
        );
        let copy = |it: &StoredSchema| {
            let key = format!("{}{}", self.prefix(series), it.version);
            (key, SchemaVersions::encode(it.version + 1, [it]).into())
        };
        let leaves = |it: &&StoredSchema| (self.unread.end..end).contains(&it.version);
        let mut leaving = self.versions.all().iter().filter(leaves).peekable();
        if self.series == 0 && leaving.peek().is_none() {
            return SchemaMetadataWrites {
                copies: Vec::new(),
                record: to.write(),
            };
        }
        let first = to.all().first().map_or(end, |it| it.version);
        let first = first.max(end.saturating_sub(MAX_VERSIONS as u64));
        let mut record = SchemaVersions::encode(to.next(), to.latest());
        record.extend(SchemaVersionKeyRange { series, first, end }.encode_to_vec());
        SchemaMetadataWrites {
            copies: leaving.map(copy).collect(),
            record: record.into(),
        }
    }

    /// Returns whether a schema version's metadata key is an orphan that no schema record will ever
    /// refer to. The key must have existed before this record was read.
    pub fn is_leftover(&self, key: &str, stored: u64) -> bool {
        !key.starts_with(&self.prefix(self.series_at(stored)))
    }

    fn series_at(&self, stored: u64) -> u64 {
        match self.series {
            0 => stored,
            series => series,
        }
    }

    fn prefix(&self, series: u64) -> String {
        format!("{}{series}-", self.id.version_prefix())
    }
}
