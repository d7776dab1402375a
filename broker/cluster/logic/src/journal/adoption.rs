//! Initializes the store at `journalUrl`, unless the cluster has recorded that URL as initialized.
//!
//! A database that later lacks the journal table is probably being restored from a dump, and
//! creating the table would make that restore fail. So the key [`JOURNAL_STORE`] records the URL of
//! the initialized store. The key holds only the latest URL, so a broker that starts with any other
//! URL initializes its store again.

use std::cell::Cell;

use vela_object_store::{Bucket, ObjectStoreError};

use crate::format::JOURNAL_STORE;
use crate::host::ClusterNodeEnvironment;
use crate::node::ClusterNode;
use crate::store::{CoordinationStore, MetadataTxnOp};
use crate::tasks::LocalTaskNotifier;

/// Whether this broker knows that the store at `journalUrl` has been initialized, for example by
/// creating its SQL table.
#[derive(Default)]
pub(super) struct Adoption {
    is_initialized: Cell<bool>,
    initialized: LocalTaskNotifier,
}

impl Adoption {
    /// Initializes the store at `url`, unless this broker has done so or the URL is recorded.
    pub(super) async fn initialize<H: ClusterNodeEnvironment>(
        &self,
        node: &ClusterNode<H>,
        store: &H::Bucket,
        url: &str,
    ) -> Result<(), ObjectStoreError> {
        if !self.is_initialized.get() && !is_recorded(node, Some(url)) {
            store.initialize().await?;
        }
        self.is_initialized.set(true);
        self.initialized.notify();
        Ok(())
    }

    /// Records in the metadata store that the `journalUrl` store at `url` is initialized, once it
    /// is. Log writes do not wait for this, so they do not depend on the metadata store.
    pub(super) async fn record<H: ClusterNodeEnvironment>(&self, node: &ClusterNode<H>, url: &str) {
        self.initialized.until(|| self.is_initialized.get()).await;
        set_record(node, Some(url)).await;
    }
}

/// Deletes the recorded URL of the initialized journal store if this broker has no `journalUrl`,
/// because the operator may then drop the journal's SQL table.
pub(super) async fn forget<H: ClusterNodeEnvironment>(node: &ClusterNode<H>) {
    set_record(node, None).await;
}

fn is_recorded<H: ClusterNodeEnvironment>(node: &ClusterNode<H>, url: Option<&str>) -> bool {
    node.replica.borrow().journal_store.as_deref() == url.map(str::as_bytes)
}

/// Sets or deletes the key that records which `journalUrl` store is initialized. Commits at most
/// once, since brokers have different URLs during a rolling restart.
async fn set_record<H: ClusterNodeEnvironment>(node: &ClusterNode<H>, url: Option<&str>) {
    while !is_recorded(node, url) {
        let op = match url {
            Some(url) => MetadataTxnOp::Put(JOURNAL_STORE.into(), url.to_owned().into(), None),
            None => MetadataTxnOp::Delete(JOURNAL_STORE.into()),
        };
        let seen = node.replica.borrow().revision;
        match node.etcd.commit(&[], &[op]).await {
            Ok(Some(_)) => return,
            outcome => node.wait_after_commit(seen, &outcome).await,
        }
    }
}
