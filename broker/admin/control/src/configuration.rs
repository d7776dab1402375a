//! Cluster-wide changes: dynamic settings and storage format upgrades.

use crate::{ControlPlane, Result, error};
use std::sync::Arc;
use vela_metadata::Table;

/// Sets a dynamic override for a setting, or removes the override if `value` is `None`. Returns
/// false if there was no override to remove.
pub async fn set_dynamic(
    control: &ControlPlane,
    name: &str,
    value: Option<String>,
) -> Result<bool> {
    let (key, _changing) = (Table::DynamicSetting.key(name), control.lock().await?);
    match value {
        Some(value) => control.store.put(key, value, None).await,
        None => control.store.delete(key).await,
    }
}

/// Upgrades the storage format version.
pub async fn raise_format(control: &ControlPlane) -> Result<()> {
    // The detached task keeps the lock even if the client disconnects, so at most one upgrade waits
    // for the disk or for etcd.
    let (changing, host) = (control.lock().await?, Arc::clone(&control.host));
    let work = async move {
        let outcome = host.upgrade().await;
        drop(changing);
        outcome.map_err(|why| error::unavailable(&format!("The upgrade is not complete: {why}")))
    };
    control.detach(Box::pin(work)).await
}
