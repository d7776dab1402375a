//! A copy of the metadata store in memory, on which a dry run makes the checks of the real command.

use std::cell::Cell;

use vela_cluster::store::{
    CoordinationStore, CoordinationStoreError, KeyValueEntry, LeaseId, MetadataTxnCheck,
    MetadataTxnOp,
};
use vela_config::Settings;
use vela_object_store::ObjectStoreError;

use crate::MetadataStore;

/// A read-only, in-memory copy of the metadata store, which rejects every write.
pub(crate) struct DryRunMetadataStore {
    pub(crate) entries: Vec<KeyValueEntry>,
    revision: u64,
    has_refused: Cell<bool>,
    /// If set, `initialize` does nothing instead of failing.
    pub(crate) skips_initialize: bool,
}

impl DryRunMetadataStore {
    /// Copies all keys of the metadata store. A database without tables counts as empty.
    pub(crate) async fn take(settings: &Settings) -> Result<Self, ObjectStoreError> {
        let store = MetadataStore::new(settings).map_err(ObjectStoreError::Refused)?;
        let (entries, revision) = match store.read("").await {
            Err(CoordinationStoreError::Uninitialized(_)) => (Vec::new(), 0),
            read => read.map_err(vela_object_store_io::local_error)?,
        };
        Ok(Self {
            entries,
            revision,
            has_refused: Cell::new(false),
            skips_initialize: false,
        })
    }

    /// Converts the outcome of a dry run. An operation that failed at its first write to the
    /// snapshot has passed all its checks, so that failure becomes `Ok`.
    pub(crate) fn until_first_change<T>(
        &self,
        outcome: Result<T, ObjectStoreError>,
    ) -> Result<(), ObjectStoreError> {
        match outcome {
            Err(ObjectStoreError::Refused(_)) if self.has_refused.get() => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    fn refuse(&self) -> CoordinationStoreError {
        self.has_refused.set(true);
        CoordinationStoreError::Refused("a dry run does not change the metadata store".into())
    }
}

impl CoordinationStore for DryRunMetadataStore {
    async fn initialize(&self) -> Result<(), CoordinationStoreError> {
        self.skips_initialize
            .then_some(())
            .ok_or_else(|| self.refuse())
    }

    async fn read(
        &self,
        prefix: &str,
    ) -> Result<(Vec<KeyValueEntry>, u64), CoordinationStoreError> {
        let found = self.entries.iter().filter(|it| it.key.starts_with(prefix));
        Ok((found.cloned().collect(), self.revision))
    }

    async fn commit(
        &self,
        _: &[MetadataTxnCheck],
        _: &[MetadataTxnOp],
    ) -> Result<Option<u64>, CoordinationStoreError> {
        Err(self.refuse())
    }

    async fn watch(&self, _: u64, _: &mut dyn FnMut(Vec<KeyValueEntry>)) -> CoordinationStoreError {
        self.refuse()
    }

    async fn grant(&self, _: u64) -> Result<LeaseId, CoordinationStoreError> {
        Err(self.refuse())
    }

    async fn renew(&self, _: LeaseId) -> Result<bool, CoordinationStoreError> {
        Err(self.refuse())
    }

    async fn revoke(&self, _: LeaseId) -> Result<(), CoordinationStoreError> {
        Err(self.refuse())
    }
}
