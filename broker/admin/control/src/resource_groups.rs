//! Resource groups: rate limits that several namespaces share.

use crate::host::VersionedBytes;
use crate::store::document;
use crate::{ControlPlane, Result, error, policies};
use serde_json::Value;
use vela_metadata::{JsonDocument, Table};

/// The namespace policy field that names the namespace's resource group.
pub const GROUP: &str = "resource_group_name";

/// Error message for a resource group that does not exist.
pub const NO_GROUP: &str = "ResourceGroup does not exist";

/// Assigns `tenant/namespace` to a resource group.
pub async fn join(control: &ControlPlane, name: &str, group: &str) -> Result<()> {
    let _changing = control.lock().await?;
    let found = control.store.get(Table::ResourceGroup.key(group)).await?;
    found.ok_or_else(|| error::precondition(NO_GROUP))?;
    let join = |policies: &mut JsonDocument| {
        policies.insert(GROUP.to_owned(), Value::from(group));
    };
    control.store.change_policies(name, join).await
}

/// Removes `tenant/namespace` from its resource group.
pub async fn leave(control: &ControlPlane, name: &str) -> Result<()> {
    let leave = |policies: &mut JsonDocument| {
        policies.remove(GROUP);
        Ok(())
    };
    policies::change_namespace(control, name, "Namespace policies does not exist", leave).await
}

/// Creates a resource group, or updates the given rate limits of an existing group.
pub async fn set(
    control: &ControlPlane,
    group: &str,
    changes: Vec<(&'static str, Option<i64>)>,
) -> Result<()> {
    let _changing = control.lock().await?;
    let key = Table::ResourceGroup.key(group);
    let mut stored = control
        .store
        .document(key.clone())
        .await?
        .unwrap_or_default();
    for (name, change) in changes {
        let value = match (change, stored.remove(name)) {
            (Some(new), _) => Value::from(new),
            (None, Some(old)) => old,
            (None, None) => Value::from(-1),
        };
        stored.insert(name.to_owned(), value);
    }
    // No version check is needed: resource groups change only under the metadata lock.
    control.store.set(key, stored).await?;
    Ok(())
}

/// Deletes a resource group. Fails if a namespace still uses the group.
pub async fn delete(control: &ControlPlane, group: &str) -> Result<()> {
    let _changing = control.lock().await?;
    let namespaces = control.store.list(Table::Namespace.all().into()).await?;
    let uses = |stored: &VersionedBytes| {
        document(stored).get(GROUP).and_then(Value::as_str) == Some(group)
    };
    if namespaces.iter().any(|(_, stored)| uses(stored)) {
        return Err(error::precondition("ResourceGroup is in use"));
    }
    if !control
        .store
        .delete(Table::ResourceGroup.key(group))
        .await?
    {
        return Err(error::internal(&format!(
            "path /admin/resourcegroups/{group} not found."
        )));
    }
    Ok(())
}
