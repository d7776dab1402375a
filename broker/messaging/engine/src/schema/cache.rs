//! The schemas that a core keeps in memory.

use std::collections::{BTreeMap, VecDeque};

use vela_base::invariant::subtract;

use super::{SchemaCheck, SchemaId, SchemaRecord, StoredSchema};

/// Number of recent checks whose progress or result a record remembers. A client asks once for each
/// partition, and a check may compare all versions.
const VERDICTS_MAX: usize = 4;

#[derive(Debug)]
pub(super) struct CachedSchemaRecord {
    pub(super) record: SchemaRecord,
    /// The version of the schema record's key in the metadata store, 0 if the key is absent; `None`
    /// (unknown) after a change notification.
    pub(super) stored: Option<u64>,
    /// A number that changes whenever the record is replaced.
    pub(super) edition: u64,
    /// The last checks against this record, oldest first; at most [`VERDICTS_MAX`].
    checks: VecDeque<SchemaCheck>,
    /// The bytes of the record, without those of the checks.
    size: usize,
    used: u64,
}

impl CachedSchemaRecord {
    /// Removes and returns a remembered check that is like `new`, or else returns `new`.
    pub(super) fn take_check(&mut self, new: SchemaCheck) -> SchemaCheck {
        let like = self.checks.iter().position(|it| it.is_like(&new));
        like.and_then(|it| self.checks.remove(it)).unwrap_or(new)
    }

    pub(super) fn remember(&mut self, check: SchemaCheck) {
        if self.checks.len() == VERDICTS_MAX {
            self.checks.pop_front();
        }
        self.checks.push_back(check);
    }

    fn size(&self) -> usize {
        self.size + self.checks.iter().map(SchemaCheck::size).sum::<usize>()
    }
}

#[derive(Debug, Default)]
pub(super) struct SchemaCache {
    known: BTreeMap<SchemaId, CachedSchemaRecord>,
    bytes: usize,
    clock: u64,
}

impl SchemaCache {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the cached record of a schema, and marks it as recently used.
    pub(super) fn get(&mut self, id: &SchemaId) -> Option<&CachedSchemaRecord> {
        let known = self.known.get_mut(id)?;
        self.clock += 1;
        known.used = self.clock;
        Some(known)
    }

    /// Caches a schema's metadata record, keeping the earlier schema versions that were already
    /// read for the record that it replaces.
    pub(super) fn keep(&mut self, mut record: SchemaRecord, stored: Option<u64>) {
        let id = record.id().clone();
        if let Some(old) = self.remove(&id) {
            record.inherit(&old.record);
        }
        let size = record.versions().size() + 2 * id.as_str().len();
        self.bytes += size;
        self.clock += 1;
        let cached = CachedSchemaRecord {
            record,
            stored,
            edition: self.clock,
            checks: VecDeque::new(),
            size,
            used: self.clock,
        };
        self.known.insert(id, cached);
    }

    /// Runs `work`, which may change the remembered checks, on a cached record, and
    /// marks the record as recently used.
    pub(super) fn with<T>(
        &mut self,
        id: &SchemaId,
        work: impl FnOnce(&mut CachedSchemaRecord) -> T,
    ) -> Option<T> {
        let before = self.get(id)?.size();
        let known = self.known.get_mut(id)?;
        let result = work(known);
        self.bytes = self.bytes + known.size() - before;
        Some(result)
    }

    /// Adds the schema version that was read from metadata key `key` to the cached schema record,
    /// unless the record has changed and now needs a different key.
    pub(super) fn fill(&mut self, id: &SchemaId, key: &str, found: Option<StoredSchema>) {
        if let Some(mut known) = self.remove(id) {
            if known.record.missing().is_some_and(|it| it.1 == key) {
                known.record.fill(found);
            }
            self.keep(known.record, known.stored);
        }
    }

    pub(super) fn remove(&mut self, id: &SchemaId) -> Option<CachedSchemaRecord> {
        let gone = self.known.remove(id)?;
        subtract!(self.bytes, gone.size(), "bytes of cached schemas");
        Some(gone)
    }

    /// If the cache exceeds `limit` bytes, evicts the least recently used schemas, down to half of
    /// the limit.
    pub(super) fn evict(&mut self, limit: usize, stays: impl Fn(&SchemaId) -> bool) {
        if self.bytes <= limit {
            return;
        }
        let known = self.known.iter().filter(|(id, _)| !stays(id));
        let mut by_use: Vec<_> = known.map(|(id, known)| (known.used, id.clone())).collect();
        by_use.sort_unstable();
        for (_, id) in by_use {
            if self.bytes <= limit / 2 {
                break;
            }
            self.remove(&id);
        }
    }
}
