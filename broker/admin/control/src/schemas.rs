//! Reads and writes schemas in the metadata store. The engine threads also modify schemas, so
//! writes are conditional on the key's version and need no lock.

use crate::store::MetadataStoreClient;
use crate::{ControlPlane, ControlPlaneError, Result, error};
use vela_schema::{SchemaError, SchemaId, SchemaRecord, SchemaVersions, StoredSchema};

fn unreadable(error: SchemaError) -> ControlPlaneError {
    error::internal(&error.to_string())
}

/// Returns a schema's record (its list of versions) and the version of its key in the metadata
/// store.
pub async fn read_record(store: &MetadataStoreClient, id: SchemaId) -> Result<(SchemaRecord, u64)> {
    let found = store.get(id.key()).await?;
    let (value, stored) = found.map(|it| (it.value, it.version)).unwrap_or_default();
    Ok((SchemaRecord::read(id, value).map_err(unreadable)?, stored))
}

/// Returns one version of a schema, even if that version is deleted.
pub async fn read_version(
    store: &MetadataStoreClient,
    record: &SchemaRecord,
    version: u64,
) -> Result<Option<StoredSchema>> {
    let Some(key) = record.key_of(version) else {
        return Ok(record.versions().get(version).cloned());
    };
    let found = store.get(key).await?;
    let found = found.map(|it| SchemaRecord::read_version(version, it.value));
    found.transpose().map_err(unreadable)
}

/// Stores `to` as a schema's list of versions. Returns false if the list's metadata key no longer
/// has version `stored`, because another writer has changed it.
pub async fn save(
    control: &ControlPlane,
    record: &SchemaRecord,
    stored: u64,
    to: &SchemaVersions,
) -> Result<bool> {
    let change = record.change(to, stored);
    // Skip the memory check for a deletion, which only moves schema versions to other keys.
    let store = match to.latest().is_none() && !change.copies.is_empty() {
        true => control.store.without_memory_check(),
        false => control.store.clone(),
    };
    for (key, value) in change.copies {
        store.put(key, value, None).await?;
    }
    let id = record.id();
    let is_stored = store.put(id.key(), change.record, Some(stored)).await?;
    if !is_stored {
        delete_leftovers(&store, id).await?;
    }
    Ok(is_stored)
}

/// Deletes the schema version keys left over from erased schema records. Keys of a new schema
/// record, which a producer may have started in the meantime, are kept.
pub async fn delete_leftovers(store: &MetadataStoreClient, id: &SchemaId) -> Result<()> {
    let prefix = id.version_prefix();
    let names = store.names(&prefix).await?;
    let (record, stored) = read_record(store, id.clone()).await?;
    for name in names {
        let key = format!("{prefix}{name}");
        if record.is_leftover(&key, stored) {
            store.delete(key).await?;
        }
    }
    Ok(())
}
