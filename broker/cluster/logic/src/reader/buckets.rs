//! Finds journals. While `journalUrl` is being changed, a cluster has them in two buckets.

use std::collections::BTreeMap;

use vela_base::format::Feature;
use vela_object_store::{Bucket, Client, Error};

use super::{brokers_after, find, list};
use crate::BrokerId;
use crate::format::{ClusterRecord, JournalRecord, Kind};
use crate::journal::WINDOW;

/// The buckets that may have journals of a cluster.
pub(crate) struct Buckets<'a, B> {
    storage: &'a Client<B>,
    /// That of [`ClusterRecord::journal_url`].
    founding: Option<&'a Client<B>>,
}

/// The record of a journal that only a bucket knows.
fn unknown(broker: BrokerId, in_storage: bool) -> JournalRecord {
    JournalRecord {
        name: format!("broker {broker}"),
        in_storage,
        ..JournalRecord::default()
    }
}

impl<'a, B: Bucket> Buckets<'a, B> {
    /// `journal` counts only if the cluster has a journal bucket.
    pub(crate) fn new(
        cluster: &ClusterRecord,
        storage: &'a Client<B>,
        journal: &'a Client<B>,
    ) -> Self {
        let founding = (!cluster.journal_url.is_empty()).then_some(journal);
        Self { storage, founding }
    }

    /// The bucket of a journal, by its [`JournalRecord::in_storage`].
    pub(crate) fn of(&self, in_storage: bool) -> &'a Client<B> {
        self.founding
            .filter(|_| !in_storage)
            .unwrap_or(self.storage)
    }

    /// Each bucket, and whether it is the storage, which comes first.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&'a Client<B>, bool)> {
        std::iter::once((self.storage, true)).chain(self.founding.map(|it| (it, false)))
    }

    /// The journals of the brokers after `known`, from their beginning.
    pub(crate) async fn after(
        &self,
        known: BrokerId,
    ) -> Result<BTreeMap<BrokerId, JournalRecord>, Error> {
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

    /// What the record of a journal had, by its last object. `None` if the journal has a fence or no object: brokers
    /// remove a record only then.
    pub(crate) async fn rebuild_record(
        &self,
        cluster: &ClusterRecord,
        broker: BrokerId,
    ) -> Result<Option<JournalRecord>, Error> {
        for (bucket, in_storage) in self.all() {
            let numbers = list(bucket, broker, 0).await?;
            // Less than a window of objects can follow a fence.
            let tail = || numbers.iter().rev().copied().take(WINDOW as usize);
            if find(bucket, broker, tail(), |it| it.kind() == Kind::Fence)
                .await?
                .is_some()
            {
                return Ok(None);
            }
            if let Some(last) = find(bucket, broker, tail(), |_| true).await? {
                // No object may have stated the last round yet, whose objects are deleted all the same.
                let listed = numbers.first().copied().unwrap_or(0);
                return Ok(Some(JournalRecord {
                    first: last.first.max(listed),
                    committed: last.committed,
                    format: cluster.format,
                    keeps_files: cluster.allows(Feature::RestorePoints),
                    ..unknown(broker, in_storage)
                }));
            }
        }
        Ok(None)
    }
}
