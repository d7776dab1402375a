//! The metadata store that the settings name.

use vela_cluster::store::{
    CoordinationStore, CoordinationStoreError, KeyValueEntry, LeaseId, MetadataTxnCheck,
    MetadataTxnOp,
};
use vela_config::Settings;
use vela_postgres::PostgresMetadataStore;

use crate::EtcdClient;
use crate::store::locate;

/// A client for the configured metadata store. It connects on first use, which must happen within a
/// Tokio runtime.
#[derive(Debug)]
pub enum MetadataStore {
    /// etcd, selected by an `etcd:` URL.
    Etcd(Box<EtcdClient>),
    /// PostgreSQL, selected by a `postgres://` URL.
    Postgres(Box<PostgresMetadataStore>),
}

impl MetadataStore {
    /// Creates the client without connecting.
    ///
    /// # Errors
    /// Returns a message for the operator that names the setting to correct.
    pub fn new(settings: &Settings) -> Result<Self, String> {
        let Some(url) = settings.metadata_store_url.database() else {
            return Ok(Self::Etcd(EtcdClient::new(settings)?.into()));
        };
        let location = locate("metadataStoreUrl", url).map_err(|error| error.to_string())?;
        Ok(Self::Postgres(
            PostgresMetadataStore::new(location, &settings.cluster_name).into(),
        ))
    }

    /// Expires overdue leases, and returns once the keys of long-dead brokers are deleted. etcd
    /// does this automatically.
    pub(crate) async fn end_overdue_leases(&self) -> Result<(), CoordinationStoreError> {
        match self {
            Self::Etcd(_) => Ok(()),
            Self::Postgres(it) => it.end_overdue_leases().await,
        }
    }
}

/// Forwards a request to either kind of metadata store. The future is boxed because it is nested in
/// many other futures.
macro_rules! ask {
    ($store:ident.$($request:tt)*) => {
        match $store {
            Self::Etcd(it) => Box::pin(it.$($request)*).await,
            Self::Postgres(it) => Box::pin(it.$($request)*).await,
        }
    };
}

#[deny(clippy::missing_trait_methods)]
impl CoordinationStore for MetadataStore {
    fn transaction_ops_max(&self) -> usize {
        match self {
            Self::Etcd(it) => it.transaction_ops_max(),
            Self::Postgres(it) => it.transaction_ops_max(),
        }
    }

    async fn initialize(&self) -> Result<(), CoordinationStoreError> {
        ask!(self.initialize())
    }

    async fn bind(&self) -> Result<Option<u64>, CoordinationStoreError> {
        ask!(self.bind())
    }

    async fn read(
        &self,
        prefix: &str,
    ) -> Result<(Vec<KeyValueEntry>, u64), CoordinationStoreError> {
        ask!(self.read(prefix))
    }

    async fn commit(
        &self,
        checks: &[MetadataTxnCheck],
        ops: &[MetadataTxnOp],
    ) -> Result<Option<u64>, CoordinationStoreError> {
        ask!(self.commit(checks, ops))
    }

    async fn watch(
        &self,
        from: u64,
        apply: &mut dyn FnMut(Vec<KeyValueEntry>),
    ) -> CoordinationStoreError {
        ask!(self.watch(from, apply))
    }

    async fn grant(&self, seconds: u64) -> Result<LeaseId, CoordinationStoreError> {
        ask!(self.grant(seconds))
    }

    async fn renew(&self, lease: LeaseId) -> Result<bool, CoordinationStoreError> {
        ask!(self.renew(lease))
    }

    async fn revoke(&self, lease: LeaseId) -> Result<(), CoordinationStoreError> {
        ask!(self.revoke(lease))
    }
}
