//! Migrates running clients to another cluster (PIP-188). Admin calls only store the desired state,
//! and a background job applies it.

pub(crate) mod task;

use crate::store::document;
use crate::{AdminRejectionReason, ControlPlane, Result, clusters, error};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use vela_engine::metadata::migration::{ClusterMigrationState, FIELD, MigrationTargetCluster};
use vela_metadata::{JsonDocument, Table};

/// Namespace policy field that the namespace migration endpoint sets. Pulsar's `migrated` field is
/// not used, because it may have been copied with another cluster's policies.
const REQUESTED: &str = "migration_requested";

/// Maximum number of pending namespaces listed in a response. Further namespaces are omitted.
const PENDING_MAX: usize = 100;

/// Completes the error message "Scalable topics cannot ...".
const CANNOT: &str = "migrate to another cluster";

/// A cluster's migration settings (Pulsar's `ClusterPolicies`).
#[derive(PartialEq, Serialize, Deserialize)]
pub struct ClusterMigrationConfig {
    /// True if all namespaces are to be migrated.
    pub migrated: bool,
    /// The URLs of the new cluster.
    #[serde(rename = "migratedClusterUrl")]
    pub urls: Map<String, Value>,
}

impl ClusterMigrationConfig {
    /// Loads a cluster's migration settings. Settings stored under an earlier `clusterName` have no
    /// effect.
    pub async fn load(control: &ControlPlane, cluster: &str) -> Result<Option<Self>> {
        let stored = control
            .store
            .get(Table::ClusterMigration.key(cluster))
            .await?;
        let plan = stored
            .map(|it| serde_json::from_slice(&it.value))
            .transpose();
        plan.map_err(|error| error::internal(&error.to_string()))
    }

    /// Returns the service URLs to which clients are redirected.
    pub fn new_cluster(&self) -> MigrationTargetCluster {
        let url = |field: &str| Some(self.urls.get(field)?.as_str()?.to_owned());
        MigrationTargetCluster {
            plain: url("brokerServiceUrl"),
            tls: url("brokerServiceUrlTls"),
        }
    }

    fn includes(&self, namespace: &str, policies: &JsonDocument) -> bool {
        (self.migrated || policies.contains_key(REQUESTED)) && namespace != "pulsar/system"
    }
}

/// Returns the namespaces that are still waiting to be migrated, each with the reason.
pub async fn pending(
    control: &ControlPlane,
    plan: &ClusterMigrationConfig,
) -> Result<Map<String, Value>> {
    let all = control.store.list(Table::Namespace.all().into()).await?;
    let pending = all.iter().filter_map(|(key, stored)| {
        let (name, policies) = (Table::Namespace.name(key)?, document(stored));
        let why = match ClusterMigrationState::read(policies.get(FIELD)) {
            Some(ClusterMigrationState::Moved(_)) => return None,
            Some(ClusterMigrationState::Failed(why)) => why,
            Some(ClusterMigrationState::Copying) => {
                "its topics and subscriptions are being created".into()
            }
            None => "it is waiting for its turn".into(),
        };
        (plan.includes(name, &policies)).then(|| (name.to_owned(), Value::String(why)))
    });
    Ok(pending.take(PENDING_MAX).collect())
}

/// Returns whether the clients of a namespace with these policies should be migrated to another
/// cluster.
pub(crate) async fn is_wanted(
    control: &ControlPlane,
    name: &str,
    policies: &JsonDocument,
) -> Result<bool> {
    let plan = ClusterMigrationConfig::load(control, &control.cluster).await?;
    Ok(plan.is_some_and(|plan| plan.includes(name, policies)))
}

/// Stores the settings for migrating the local cluster's clients to another cluster.
pub async fn set_plan(
    control: &ControlPlane,
    cluster: &str,
    plan: ClusterMigrationConfig,
) -> Result<()> {
    let _changing = control.lock().await?;
    if *cluster != *control.cluster {
        clusters::known(control, cluster, AdminRejectionReason::Missing).await?;
        return Err(error::precondition(&format!(
            "The path must name the cluster that the clients leave, which is [{}]",
            control.cluster
        )));
    }
    if plan.migrated {
        crate::scalable::refuse_within(control, "", CANNOT).await?;
    }
    let text = json!(plan).to_string();
    control
        .store
        .put(Table::ClusterMigration.key(cluster), text, None)
        .await?;
    control.migration_changed.raise();
    Ok(())
}

/// Requests or cancels the migration of `tenant/namespace`.
pub async fn set_namespace(control: &ControlPlane, name: &str, migrated: bool) -> Result<()> {
    let _changing = control.lock().await?;
    control.store.policies_of(name).await?;
    if migrated
        && ClusterMigrationConfig::load(control, &control.cluster)
            .await?
            .is_none()
    {
        return Err(error::precondition(&format!(
            "The new cluster is not known: POST its URLs to /admin/v2/clusters/{}/migrate?migrated=false first",
            control.cluster
        )));
    }
    if migrated {
        crate::scalable::refuse_within(control, &format!("{name}/"), CANNOT).await?;
    }
    let change = |policies: &mut JsonDocument| {
        for field in ["migrated", REQUESTED] {
            match migrated {
                true => policies.insert(field.into(), true.into()),
                false => policies.remove(field),
            };
        }
    };
    let done = control.store.change_policies(name, change).await;
    control.migration_changed.raise();
    done
}
