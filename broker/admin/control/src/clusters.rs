//! Admin operations on cluster metadata and failure domains.

use crate::geo::lists;
use crate::intents::{AdminOperationScope, MultiStepAdminOperation, ScopedMetadataLock};
use crate::store::document;
use crate::{AdminRejectionReason, ControlPlane, ControlPlaneError, Result, error};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use vela_metadata::{JsonDocument, Table};

/// Error message for a cluster that does not exist.
pub const NO_CLUSTER: &str = "Cluster does not exist";

/// Returns a cluster's stored metadata. Fails if the cluster does not exist.
pub async fn load(control: &ControlPlane, name: &str) -> Result<Map<String, Value>> {
    let found = control.store.document(Table::Cluster.key(name)).await?;
    found.ok_or_else(|| error::not_found(NO_CLUSTER))
}

/// Fails with `refusal` if the cluster does not exist.
pub async fn known(
    control: &ControlPlane,
    name: &str,
    refusal: AdminRejectionReason,
) -> Result<()> {
    match control.store.get(Table::Cluster.key(name)).await? {
        Some(_) => Ok(()),
        None => Err(refusal.with(NO_CLUSTER)),
    }
}

/// Stores the metadata of a new cluster.
pub async fn create(control: &ControlPlane, name: &str, data: JsonDocument) -> Result<()> {
    let text = Value::Object(data).to_string();
    let key = Table::Cluster.key(name);
    let _turn = ScopedMetadataLock::take(control, AdminOperationScope::cluster(name)).await?;
    if !control.store.put(key, text, Some(0)).await? {
        return Err(error::conflict("Cluster already exists"));
    }
    Ok(())
}

/// Replaces a cluster's metadata with the result of `change`.
pub async fn update<E: From<ControlPlaneError>>(
    control: &ControlPlane,
    name: &str,
    change: impl FnOnce(JsonDocument) -> Result<JsonDocument, E>,
) -> Result<(), E> {
    let _changing = control.lock().await?;
    let data = change(load(control, name).await?)?;
    control.store.set(Table::Cluster.key(name), data).await?;
    Ok(())
}

/// Deletes a cluster. Fails if any namespace or topic is replicated to that cluster.
pub async fn delete(control: &ControlPlane, name: String) -> Result<()> {
    let turn = ScopedMetadataLock::take(control, AdminOperationScope::cluster(&name)).await?;
    known(control, &name, AdminRejectionReason::Missing).await?;
    if let Some(text) = lists::find_use(control, "", |cluster| cluster == name).await? {
        return Err(error::precondition(&format!("Cluster not empty: {text}")));
    }
    turn.run(MultiStepAdminOperation::DeleteCluster(name)).await
}

/// Sets or removes the list of a cluster's peers.
pub async fn set_peers(
    control: &ControlPlane,
    name: &str,
    peers: Option<Vec<String>>,
) -> Result<()> {
    let _changing = control.lock().await?;
    let known = control.store.names(Table::Cluster.all()).await?;
    for peer in peers.iter().flatten() {
        if *peer == name {
            return Err(error::precondition(
                "Cluster itself can't be part of peer-list",
            ));
        }
        if !known.contains(peer) {
            return Err(error::precondition(&format!(
                "Peer cluster {peer} does not exist"
            )));
        }
    }
    let mut stored = load(control, name).await?;

    stored.insert("peerClusterNames".into(), Value::from(peers));
    control.store.set(Table::Cluster.key(name), stored).await?;
    Ok(())
}

/// Fails if any of `brokers` already belongs to another failure domain of the cluster.
async fn check_unassigned(
    control: &ControlPlane,
    cluster: &str,
    domain: &str,
    brokers: &[String],
) -> Result<()> {
    let prefix = Table::FailureDomain.below(cluster);
    let wanted: BTreeSet<&str> = brokers.iter().map(String::as_str).collect();
    for (key, stored) in control.store.list(prefix.clone()).await? {
        let other = key.strip_prefix(&prefix).unwrap_or_default();
        let stored = document(&stored);
        let members = stored.get("brokers").and_then(Value::as_array);
        let mut members = members.into_iter().flatten().filter_map(Value::as_str);
        if other != domain
            && let Some(broker) = members.find(|each| wanted.contains(each))
        {
            let text = format!("Broker {broker} already exists in failure domain {other}");
            return Err(error::conflict(&text));
        }
    }
    Ok(())
}

/// Sets the brokers of a failure domain.
pub async fn set_domain(
    control: &ControlPlane,
    name: &str,
    domain: &str,
    brokers: &[String],
) -> Result<()> {
    let _changing = control.lock().await?;
    known(control, name, AdminRejectionReason::Precondition).await?;
    check_unassigned(control, name, domain, brokers).await?;
    let text = json!({ "brokers": brokers }).to_string();
    control
        .store
        .put(
            Table::FailureDomain.key(format!("{name}/{domain}")),
            text,
            None,
        )
        .await?;
    Ok(())
}
