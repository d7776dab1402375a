//! Restore generations, which keep the brokers and the metadata store from before a restore out of
//! the restored cluster.
//!
//! A restore creates `generations/G` and then lists the journals to fence them. A broker writes to
//! its journal and then lists the generations. So either the restore sees the broker, or the broker
//! sees the restore.

use std::rc::Rc;

use vela_object_store::{Bucket, BucketClient, ObjectStoreError, object};

use crate::format::key;
use crate::host::ClusterNodeEnvironment;
use crate::node::{ClusterNode, ClusterNodeExitReason, RETRY_MS, record_retry_outcome};

const GENERATIONS: &str = "generations";

fn name(generation: u64) -> String {
    format!("{GENERATIONS}/{generation:08}")
}

/// Returns the key that marks a restore generation (the period between two `vela restore` runs) as
/// ended. Its existence fails all metadata store transactions of that generation's brokers. Their
/// revision checks are not enough, because a revision from before the restore may match by chance.
pub(crate) fn ended_key(generation: u64) -> String {
    key("ended/", generation)
}

/// Returns the last restore generation (a counter of in-place restores) that a `vela restore` has
/// claimed, or 0 if the cluster was never restored.
pub(crate) async fn last(storage: &BucketClient<impl Bucket>) -> Result<u64, ObjectStoreError> {
    let mut last = None;
    let mut found = |object: &str| {
        let number = object.rsplit('/').next().and_then(|it| it.parse().ok());
        last = last.max(number.filter(|it| name(*it) == object));
    };
    (storage.retry(async || storage.0.list(GENERATIONS, &mut found).await)).await?;
    Ok(last.unwrap_or(0))
}

/// Claims a restore generation (the number of one `vela restore` run) for the process identified by
/// the random `nonce`. Returns false if another process has claimed it.
pub(crate) async fn claim(
    storage: &BucketClient<impl Bucket>,
    generation: u64,
    nonce: u64,
) -> Result<bool, ObjectStoreError> {
    let name = name(generation);
    let stored = object::encode(&name, &nonce.to_le_bytes());
    let create = async || match storage.0.put(&name, stored.clone(), true).await {
        Err(ObjectStoreError::Exists(_)) => Ok(storage.get(&name, None).await? == stored),
        outcome => outcome.map(|()| true),
    };
    storage.retry(create).await
}

/// Fails with `Refused` if a `vela restore` has claimed a later restore generation than
/// `generation`.
pub(crate) async fn check(
    storage: &BucketClient<impl Bucket>,
    generation: u64,
) -> Result<(), ObjectStoreError> {
    match last(storage).await? > generation {
        false => Ok(()),
        true => Err(ObjectStoreError::Refused(
            "the metadata store is older than the bucket: a `vela restore` has begun since. Set metadataStoreUrl \
             to the metadata store that it has filled, or run `vela restore --force` if it has not finished"
                .into(),
        )),
    }
}

/// Ensures that any later `vela restore` will find this broker and block its writes, and that no
/// earlier restore has replaced its metadata store. Otherwise stops the node and returns false.
pub(crate) async fn confirm<H: ClusterNodeEnvironment>(node: &Rc<ClusterNode<H>>) -> bool {
    let (generation, mut failure) = (node.etcd.guard().generation.get(), None);
    node.journal.commit_manifests([]).await;
    loop {
        let look = node
            .reads
            .run(async move |files| check(&files.bucket, generation).await);
        match look.await {
            Ok(()) => return true,
            Err(ObjectStoreError::Refused(text)) => {
                node.end(ClusterNodeExitReason::Fenced(text));
                return false;
            }
            Err(error) => {
                record_retry_outcome(&mut failure, "list the bucket", Some(error.to_string()))
            }
        }
        // Test the bucket with a write. If the write stalls, the broker gives up its lease, so that
        // metadata changes stop waiting for this broker.
        node.journal.probe(node.now());
        node.sleep(RETRY_MS).await;
    }
}
