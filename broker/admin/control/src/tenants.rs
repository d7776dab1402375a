//! Creating, changing and deleting tenants.

use crate::audit::AdminCaller;
use crate::deletion::{check_namespace, namespaces_of};
use crate::geo::lists;
use crate::intents::{AdminOperationScope, MultiStepAdminOperation, ScopedMetadataLock};
use crate::{ControlPlane, Result, error};
use serde_json::{Map, Value};
use vela_metadata::{JsonDocument, Table};

async fn check_clusters(control: &ControlPlane, tenant: &JsonDocument) -> Result<()> {
    let known = control.store.names(Table::Cluster.all()).await?;
    match lists::names(tenant.get("allowedClusters"))
        .iter()
        .all(|it| known.contains(it))
    {
        true => Ok(()),
        false => Err(error::precondition("Clusters do not exist")),
    }
}

/// Creates a tenant with its admin roles and allowed clusters.
pub async fn create(
    control: &ControlPlane,
    actor: &AdminCaller,
    name: &str,
    stored: JsonDocument,
) -> Result<()> {
    let _turn = ScopedMetadataLock::take(control, AdminOperationScope::named(name)).await?;
    check_clusters(control, &stored).await?;
    let text = Value::Object(stored.clone()).to_string();
    let key = Table::Tenant.key(name);
    if !control.store.put(key, text, Some(0)).await? {
        return Err(error::conflict("Tenant already exist"));
    }
    actor.log_changes("tenant", name, &Map::new(), &stored);
    Ok(())
}

/// Replaces a tenant's admin roles and allowed clusters.
pub async fn update(
    control: &ControlPlane,
    actor: &AdminCaller,
    name: &str,
    stored: JsonDocument,
) -> Result<()> {
    let _changing = control.lock().await?;
    check_clusters(control, &stored).await?;
    let Some(before) = control.store.tenant(name).await? else {
        return Err(error::not_found(&format!("Tenant {name} not found")));
    };
    let allowed = lists::names(stored.get("allowedClusters"));
    lists::check_narrowing(control, &format!("{name}/"), &allowed).await?;
    let text = Value::Object(stored.clone()).to_string();
    control
        .store
        .put(Table::Tenant.key(name), text, None)
        .await?;
    actor.log_changes("tenant", name, &before, &stored);
    Ok(())
}

/// Deletes a tenant. With `force`, also deletes its namespaces.
pub async fn delete(control: &ControlPlane, name: String, force: bool) -> Result<()> {
    if force && !control.settings().force_delete_tenant_allowed {
        return Err(error::not_allowed(
            "Broker doesn't allow forced deletion of tenants",
        ));
    }
    let turn = ScopedMetadataLock::for_deletion(control, AdminOperationScope::named(&name)).await?;
    if control.store.tenant(&name).await?.is_none() {
        return Err(error::not_found("Tenant doesn't exist"));
    }
    let namespaces = namespaces_of(control, &name).await?;
    if !namespaces.is_empty() && !force {
        return Err(error::conflict("The tenant still has active namespaces"));
    }
    if let Some(text) = lists::find_use(control, &format!("{name}/"), |_| true).await? {
        return Err(error::precondition(&text));
    }
    for namespace in &namespaces {
        check_namespace(control, namespace, true).await?;
    }
    turn.run(MultiStepAdminOperation::DeleteTenant(name)).await
}
