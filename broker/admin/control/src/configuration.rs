//! Changes of the whole installation.

use crate::{Control, Result, error};
use std::sync::Arc;
use vela_metadata::Table;

/// Overrides a setting, or with `None` ends that. False if there was nothing to end.
pub async fn set_dynamic(control: &Control, name: &str, value: Option<String>) -> Result<bool> {
    let (key, _changing) = (Table::DynamicSetting.key(name), control.lock().await?);
    match value {
        Some(value) => control.store.put(key, value, None).await,
        None => control.store.delete(key).await,
    }
}

/// Raises the format of the stored data.
pub async fn raise_format(control: &Control) -> Result<()> {
    // The task keeps the lock if the client goes, so at most one upgrade waits for the disk or for etcd.
    let (changing, host) = (control.lock().await?, Arc::clone(&control.host));
    let work = async move {
        let outcome = host.upgrade().await;
        drop(changing);
        outcome.map_err(|why| error::unavailable(&format!("The upgrade is not complete: {why}")))
    };
    control.detach(Box::pin(work)).await
}
