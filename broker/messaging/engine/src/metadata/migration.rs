//! The progress of migrating a namespace's clients to another cluster (PIP-188).

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

/// The field of a namespace's policy document that holds its [`ClusterMigrationState`]. Clients do
/// not see it.
pub const FIELD: &str = "migration";

/// The service URLs of the cluster to which clients are migrated.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct MigrationTargetCluster {
    /// The target cluster's `brokerServiceUrl`.
    pub plain: Option<String>,
    /// The target cluster's `brokerServiceUrlTls`.
    pub tls: Option<String>,
}

impl MigrationTargetCluster {
    /// Returns one of the cluster's URLs for display, preferring the TLS URL.
    pub fn url(&self) -> &str {
        self.tls
            .as_ref()
            .or(self.plain.as_ref())
            .map_or("", |url| url)
    }
}

/// The stored state of migrating a namespace's clients to another cluster.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterMigrationState {
    /// The new cluster could not be prepared, for this reason. Clients are served as before.
    Failed(String),
    /// Subscriptions are being copied to the new cluster, so clients may not create new
    /// subscriptions.
    Copying,
    /// Clients are sent to the new cluster.
    #[serde(
        serialize_with = "MigrationTargetCluster::serialize",
        deserialize_with = "shared"
    )]
    Moved(Arc<MigrationTargetCluster>),
}

fn shared<'de, D: Deserializer<'de>>(input: D) -> Result<Arc<MigrationTargetCluster>, D::Error> {
    MigrationTargetCluster::deserialize(input).map(Arc::new)
}

impl ClusterMigrationState {
    /// Parses the migration state from the value of [`FIELD`] in a namespace's policy document.
    pub fn read(stored: Option<&Value>) -> Option<Self> {
        Self::deserialize(stored?).ok()
    }
}
