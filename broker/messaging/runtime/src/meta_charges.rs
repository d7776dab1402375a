//! Charges each metadata key to the broker's memory account.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, PoisonError};

use vela_config::Settings;
use vela_engine::metadata::footprint;
use vela_limiter::{Account, Charge, Kind};
use vela_log_io::meta::{LocalMetadataError, LocalMetadataStore};
use vela_metadata::keys::{MetadataCacheLocation, Table};

/// Holds a charge in the broker's memory account for each metadata key that uses memory.
pub(super) struct MetadataMemoryCharges {
    account: Account,
    /// Whether all metadata keys are charged for memory. A cluster keeps all keys in memory, and a
    /// backup reads them all at once.
    has_all_keys: bool,
    hasher: RandomState,
    /// The charge of each key, indexed by the key's hash.
    charges: Mutex<BTreeMap<u64, Charge>>,
}

impl MetadataMemoryCharges {
    pub(super) fn new(account: Account, settings: &Settings) -> Self {
        Self {
            account,
            has_all_keys: settings.storage_url.is_some(),
            hasher: RandomState::new(),
            charges: Mutex::default(),
        }
    }

    fn is_charged(&self, table: Table) -> bool {
        match table.residence() {
            MetadataCacheLocation::Cores | MetadataCacheLocation::Listed => true,
            MetadataCacheLocation::Disk => self.has_all_keys,
        }
    }

    /// Charges the memory of a data directory's existing metadata keys to the memory account. A
    /// cluster does not need this, because it announces all its keys as changes.
    pub(super) fn load(&self, meta: &impl LocalMetadataStore) -> Result<(), LocalMetadataError> {
        for table in Table::ALL.iter().filter(|table| self.is_charged(**table)) {
            for (key, found) in meta.list(table.all())? {
                self.changed(&key, Some(found.value.len()));
            }
        }
        Ok(())
    }

    /// Updates the memory charged for a metadata key. `length` is the new length of its value, or
    /// `None` if the key was deleted.
    pub(super) fn changed(&self, key: &str, length: Option<usize>) {
        let hash = self.hasher.hash_one(key);
        let mut charges = self.charges.lock().unwrap_or_else(PoisonError::into_inner);
        charges.remove(&hash);
        let is_charged = Table::of(key).is_none_or(|(table, _)| self.is_charged(table));
        if let Some(length) = length.filter(|_| is_charged) {
            let (owner, bytes) = (footprint::owner(key), footprint::bytes(key, length));
            charges.insert(hash, self.account.charge(Kind::Metadata, owner, bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use vela_log_io::meta::MemoryMetadataStore;

    #[test]
    fn a_start_charges_the_same_keys_as_their_writes_did() {
        let [running, started] =
            [(); 2].map(|()| MetadataMemoryCharges::new(Account::default(), &Settings::default()));
        let mut meta = MemoryMetadataStore::default();
        for key in Table::ALL.iter().map(|table| table.key("t/n/x")) {
            meta.put(&key, "{}".into(), None).unwrap();
            running.changed(&key, Some(2));
        }
        started.load(&meta).unwrap();
        let count = |it: &MetadataMemoryCharges| it.charges.lock().unwrap().len();
        assert_eq!(count(&started), count(&running));
    }
}
