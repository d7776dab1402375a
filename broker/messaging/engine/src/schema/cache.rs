//! The schemas that a core keeps in memory.

use std::collections::{BTreeMap, VecDeque};

use vela_base::invariant::subtract;
use vela_proto::ServerError;

use super::request::{SchemaCheckResult, SchemaQuery, SchemaRequest};
use super::{SchemaId, SchemaPolicy, SchemaRecord, StoredSchema};

/// Number of recent checks whose result a record remembers. A client asks once for each partition,
/// and a check may compare all versions.
const VERDICTS_MAX: usize = 4;

#[derive(Debug)]
struct SchemaVerdict {
    query: SchemaQuery,
    policy: SchemaPolicy,
    result: SchemaCheckResult,
    size: usize,
}

#[derive(Debug)]
pub(super) struct CachedSchemaRecord {
    pub(super) record: SchemaRecord,
    /// The version of the schema record's key in the metadata store, 0 if the key is absent; `None`
    /// (unknown) after a change notification.
    pub(super) stored: Option<u64>,
    /// The last checks against this record, oldest first; at most [`VERDICTS_MAX`].
    verdicts: VecDeque<SchemaVerdict>,
    size: usize,
    used: u64,
}

impl CachedSchemaRecord {
    /// Returns the result of an equal check against this record, if it is remembered.
    pub(super) fn verdict(
        &self,
        query: &SchemaQuery,
        policy: SchemaPolicy,
    ) -> Option<SchemaCheckResult> {
        let mut verdicts = self.verdicts.iter();
        let found = verdicts.find(|it| it.policy == policy && it.query == *query)?;
        Some(found.result.clone())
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
        let cached = CachedSchemaRecord {
            record,
            stored,
            verdicts: VecDeque::new(),
            size,
            used: self.clock,
        };
        self.known.insert(id, cached);
    }

    /// Remembers the result of a check until the record changes.
    pub(super) fn remember(
        &mut self,
        request: &SchemaRequest,
        policy: SchemaPolicy,
        result: &SchemaCheckResult,
    ) {
        let Some(known) = self.known.get_mut(&request.id) else {
            return;
        };
        // Other results may depend on the free memory, and other requests are cheap.
        let is_final = matches!(result, Ok(_) | Err((ServerError::IncompatibleSchema, _)));
        if !is_final
            || request.schema().is_none()
            || known.verdict(&request.query, policy).is_some()
        {
            return;
        }
        let text = result.as_ref().err().map_or(0, |(_, text)| text.len());
        let size = size_of::<SchemaVerdict>() + request.bytes() + text;
        let is_full = known.verdicts.len() == VERDICTS_MAX;
        let oldest = known.verdicts.pop_front_if(|_| is_full);
        let freed = oldest.map_or(0, |it| it.size);
        known.verdicts.push_back(SchemaVerdict {
            query: request.query.clone(),
            policy,
            result: result.clone(),
            size,
        });
        known.size = known.size + size - freed;
        self.bytes = self.bytes + size - freed;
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
        subtract!(self.bytes, gone.size, "bytes of cached schemas");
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
