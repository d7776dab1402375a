//! Moving running clients to another cluster (PIP-188). Calls only store what is wanted; a job acts.

pub(crate) mod task;

use crate::store::document;
use crate::{Control, Refusal, Result, clusters, error};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use vela_base::format::Feature;
use vela_engine::metadata::migration::{FIELD, Migration, NewCluster};
use vela_metadata::{Document, Table};

/// The field of a namespace's document that its route sets. `migrated` may have come with a copy of another's policies.
const REQUESTED: &str = "migration_requested";

/// Namespaces that an answer names as pending. Further ones are left out.
const PENDING_MAX: usize = 100;

/// What scalable topics cannot do.
const CANNOT: &str = "migrate to another cluster";

/// Pulsar's `ClusterPolicies`.
#[derive(PartialEq, Serialize, Deserialize)]
pub struct MigrationPlan {
    /// All namespaces are to move.
    pub migrated: bool,
    /// The URLs of the new cluster.
    #[serde(rename = "migratedClusterUrl")]
    pub urls: Map<String, Value>,
}

impl MigrationPlan {
    /// The plan of a cluster. One that was stored under an earlier `clusterName` has no effect.
    pub async fn load(control: &Control, cluster: &str) -> Result<Option<Self>> {
        let stored = control
            .store
            .get(Table::ClusterMigration.key(cluster))
            .await?;
        let plan = stored
            .map(|it| serde_json::from_slice(&it.value))
            .transpose();
        plan.map_err(|error| error::internal(&error.to_string()))
    }

    /// Where clients are sent.
    pub fn new_cluster(&self) -> NewCluster {
        let url = |field: &str| Some(self.urls.get(field)?.as_str()?.to_owned());
        NewCluster {
            plain: url("brokerServiceUrl"),
            tls: url("brokerServiceUrlTls"),
        }
    }

    fn includes(&self, namespace: &str, policies: &Document) -> bool {
        (self.migrated || policies.contains_key(REQUESTED)) && namespace != "pulsar/system"
    }
}

/// The namespaces that are to move and have not, each with the reason.
pub async fn pending(control: &Control, plan: &MigrationPlan) -> Result<Map<String, Value>> {
    let all = control.store.list(Table::Namespace.all().into()).await?;
    let pending = all.iter().filter_map(|(key, stored)| {
        let (name, policies) = (Table::Namespace.name(key)?, document(stored));
        let why = match Migration::read(policies.get(FIELD)) {
            Some(Migration::Moved(_)) => return None,
            Some(Migration::Failed(why)) => why,
            Some(Migration::Copying) => "its topics and subscriptions are being created".into(),
            None => "it is waiting for its turn".into(),
        };
        (plan.includes(name, &policies)).then(|| (name.to_owned(), Value::String(why)))
    });
    Ok(pending.take(PENDING_MAX).collect())
}

/// Whether the clients of a namespace with these policies are to go to another cluster.
pub(crate) async fn is_wanted(control: &Control, name: &str, policies: &Document) -> Result<bool> {
    let plan = MigrationPlan::load(control, &control.cluster).await?;
    Ok(plan.is_some_and(|plan| plan.includes(name, policies)))
}

/// Stores the plan of this cluster.
pub async fn set_plan(control: &Control, cluster: &str, plan: MigrationPlan) -> Result<()> {
    if let Err(too_old) = control.format().require(Feature::Replication) {
        return Err(error::precondition(&format!("A migration {too_old}")));
    }
    let _changing = control.lock().await?;
    if *cluster != *control.cluster {
        clusters::known(control, cluster, Refusal::Missing).await?;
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

/// Asks for the migration of `tenant/namespace`, or takes that back.
pub async fn set_namespace(control: &Control, name: &str, migrated: bool) -> Result<()> {
    let _changing = control.lock().await?;
    control.store.policies_of(name).await?;
    if migrated
        && MigrationPlan::load(control, &control.cluster)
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
    let change = |policies: &mut Document| {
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
