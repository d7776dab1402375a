//! Schemas in the metadata store, where the cores change them too. Writes are conditional, and need no lock.

use crate::store::StoreClient;
use crate::{Control, ControlError, Result, error};
use vela_schema::{SchemaError, SchemaId, SchemaRecord, StoredSchema, Versions};

fn unreadable(error: SchemaError) -> ControlError {
    error::internal(&error.to_string())
}

/// The record of a schema, and its version in the store.
pub async fn read_record(store: &StoreClient, id: SchemaId) -> Result<(SchemaRecord, u64)> {
    let found = store.get(id.key()).await?;
    let (value, stored) = found.map(|it| (it.value, it.version)).unwrap_or_default();
    Ok((SchemaRecord::read(id, value).map_err(unreadable)?, stored))
}

/// One version of a schema, also a deleted one.
pub async fn read_version(
    store: &StoreClient,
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

/// Stores the versions. Returns false if another writer has changed them since the version `stored`.
pub async fn save(
    control: &Control,
    record: &SchemaRecord,
    stored: u64,
    to: &Versions,
) -> Result<bool> {
    let change = record.change(to, stored, control.format());
    // A deletion only moves versions to other keys.
    let store = match to.latest().is_none() && !change.copies.is_empty() {
        true => control.store.admitted(),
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

/// Deletes the versions of erased records. A producer may have begun a new record meanwhile.
pub async fn delete_leftovers(store: &StoreClient, id: &SchemaId) -> Result<()> {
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
