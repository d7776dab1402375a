//! Locates the journals of a cluster. While `journalUrl` is being changed, the journals are spread
//! over two buckets.

use std::collections::BTreeMap;

use vela_object_store::{Bucket, BucketClient, ObjectStoreError};

use super::{brokers_after, find, list};
use crate::BrokerId;
use crate::format::{ClusterRecord, JournalObjectKind, JournalRecord};
use crate::journal::WINDOW;

/// The buckets that may contain journals of a cluster.
pub(crate) struct JournalBuckets<'a, B> {
    storage: &'a BucketClient<B>,
    /// The bucket of [`ClusterRecord::journal_url`], which the cluster was created with.
    founding: Option<&'a BucketClient<B>>,
}

/// Creates a placeholder record for a journal that exists in a bucket but has no record in the
/// metadata store.
fn unknown(broker: BrokerId, in_storage: bool) -> JournalRecord {
    JournalRecord {
        name: format!("broker {broker}"),
        in_storage,
        ..JournalRecord::default()
    }
}

impl<'a, B: Bucket> JournalBuckets<'a, B> {
    /// Selects the cluster's buckets. `journal` is used only if the cluster has a separate journal
    /// bucket.
    pub(crate) fn new(
        cluster: &ClusterRecord,
        storage: &'a BucketClient<B>,
        journal: &'a BucketClient<B>,
    ) -> Self {
        let founding = (!cluster.journal_url.is_empty()).then_some(journal);
        Self { storage, founding }
    }

    /// Returns the bucket of a journal, given its [`JournalRecord::in_storage`].
    pub(crate) fn of(&self, in_storage: bool) -> &'a BucketClient<B> {
        self.founding
            .filter(|_| !in_storage)
            .unwrap_or(self.storage)
    }

    /// Returns each bucket with a flag that is true for the storage bucket. The storage bucket
    /// comes first.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&'a BucketClient<B>, bool)> {
        std::iter::once((self.storage, true)).chain(self.founding.map(|it| (it, false)))
    }

    /// Finds the journals of all brokers with an id above `known`, and returns records that cover
    /// each journal from its start.
    pub(crate) async fn after(
        &self,
        known: BrokerId,
    ) -> Result<BTreeMap<BrokerId, JournalRecord>, ObjectStoreError> {
        let mut journals = BTreeMap::new();
        for (bucket, in_storage) in self.all() {
            for broker in brokers_after(bucket, known).await? {
                journals
                    .entry(broker)
                    .or_insert_with(|| unknown(broker, in_storage));
            }
        }
        Ok(journals)
    }

    /// Reconstructs a broker's [`JournalRecord`] from the last object of its write-ahead journal.
    /// Returns `None` if the journal is empty or has an end marker (fence), the only cases in which
    /// brokers delete the record.
    pub(crate) async fn rebuild_record(
        &self,
        cluster: &ClusterRecord,
        broker: BrokerId,
    ) -> Result<Option<JournalRecord>, ObjectStoreError> {
        for (bucket, in_storage) in self.all() {
            let numbers = list(bucket, broker, 0).await?;
            // Only writes that were already in flight (fewer than `WINDOW`) can follow the
            // journal's end marker, so only the tail needs to be searched for the marker.
            let tail = || numbers.iter().rev().copied().take(WINDOW as usize);
            if find(bucket, broker, tail(), |it| {
                it.kind() == JournalObjectKind::Fence
            })
            .await?
            .is_some()
            {
                return Ok(None);
            }
            if let Some(last) = find(bucket, broker, tail(), |_| true).await? {
                // The last upload of log segments may not be recorded in any journal object yet,
                // although the objects that it made obsolete are already deleted.
                let listed = numbers.first().copied().unwrap_or(0);
                return Ok(Some(JournalRecord {
                    first: last.first.max(listed),
                    committed: last.committed,
                    format: cluster.format,
                    keeps_files: true,
                    ..unknown(broker, in_storage)
                }));
            }
        }
        Ok(None)
    }
}
