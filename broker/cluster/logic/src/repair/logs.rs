//! Determines the current state of shards from the metadata store and the journals.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use vela_log::stored::header_in;
use vela_object_store::{Bucket, ObjectStoreError};

use super::claim::ClusterRepairLock;
use super::{
    ClusterStorageClients, RepairCommandHooks, ShardManifestAndJournalBlocks, catalog, frames,
};
use crate::format::{
    BROKERS, CLUSTER, JOURNALS, JournalObject, JournalRecord, SHARDS, ShardRecord,
    ShardStorageManifest, journal_folder, journal_name, key, shard_folder,
};
use crate::join::{etcd_error, has_objects, read_record};
use crate::journal::OBJECT_BYTES_MAX;
use crate::reader::{JournalReader, ShardDataInJournal};
use crate::replica::MetadataMirror;
use crate::store::{CoordinationStore, MetadataTxnCheck, MetadataTxnOp};
use crate::{BrokerId, strays};

/// Maximum memory in bytes for reading ahead in a journal.
const JOURNAL_BYTES: u64 = 64 << 20;

/// The current state of a shard, according to the metadata store and its owner's journal.
#[derive(Default)]
pub(super) struct ShardStateForRepair {
    pub(super) log: ShardManifestAndJournalBlocks,
    /// One message for each problem with the shard's record.
    pub(super) damage: Vec<String>,
    /// One message for each gap in the journal of the shard's owner.
    pub(super) gaps: Vec<String>,
    /// The URL of the fast store (such as PostgreSQL) of the shard owner's journal, if that store
    /// has none of the journal's rows. See [`JournalReader::empty_detour`].
    pub(super) empty_detour: Option<String>,
    /// Whether the shard's owner is alive, that is, has a lease.
    pub(super) has_owner: bool,
    /// The revision of the shard's key in the metadata store.
    pub(super) revision: u64,
}

/// The data that could be read or salvaged from a broker's journal.
struct SalvagedJournal {
    broker: BrokerId,
    is_fenced: bool,
    shards: BTreeMap<u32, ShardDataInJournal>,
    /// The log blocks salvaged from damaged objects of the write-ahead journal, keyed by shard,
    /// ownership epoch and sequence number.
    salvaged: BTreeMap<(u32, u64, u64), Bytes>,
    gaps: Vec<String>,
    empty_detour: Option<String>,
}

impl SalvagedJournal {
    /// Adds to `log` the log blocks and the manifest that this write-ahead journal has for the same
    /// shard and ownership epoch.
    fn continue_log(&self, log: &mut ShardManifestAndJournalBlocks) {
        let (shard, epoch) = (log.manifest.shard, log.manifest.epoch);
        let salvaged = self
            .salvaged
            .range((shard, epoch, 0)..(shard, epoch + 1, 0));
        log.blocks
            .extend(salvaged.map(|((.., seq), block)| (*seq, block.clone())));
        log.is_open_ended |= !self.gaps.is_empty();
        if let Some(found) = self.shards.get(&shard).filter(|it| it.epoch == epoch) {
            log.is_open_ended |= found.missing_block(&log.manifest).is_some();
            log.blocks.extend(found.blocks.iter().cloned());
            if let Some(newer) = found
                .manifest
                .as_ref()
                .filter(|it| it.last >= log.manifest.last)
            {
                log.manifest = newer.clone();
            }
        }
    }
}

/// Reads the state of shards from a snapshot of the metadata store and from the journals, caching
/// one journal at a time.
pub(super) struct ShardStateReader<'a, B, E> {
    access: &'a ClusterStorageClients<B, E>,
    pub(super) replica: MetadataMirror,
    /// The revisions of the shards' keys, including keys whose value cannot be decoded.
    revisions: BTreeMap<String, u64>,
    journal: Option<SalvagedJournal>,
    is_journal_lost: bool,
    journal_bytes: u64,
}

impl<'a, B: Bucket, E: CoordinationStore> ShardStateReader<'a, B, E> {
    pub(super) async fn read(
        access: &'a ClusterStorageClients<B, E>,
    ) -> Result<Self, ObjectStoreError> {
        let mut logs = Self {
            access,
            replica: MetadataMirror::new(read_record(&access.etcd).await?.shards),
            revisions: BTreeMap::new(),
            journal: None,
            is_journal_lost: false,
            journal_bytes: JOURNAL_BYTES,
        };
        logs.refresh().await.map(|()| logs)
    }

    pub(super) fn for_command(mut self, command: &dyn RepairCommandHooks) -> Self {
        self.is_journal_lost = command.is_journal_lost();
        self.journal_bytes = JOURNAL_BYTES.min(command.memory() / 4);
        self
    }

    /// Reloads the metadata store, and discards all cached state that may have changed.
    pub(super) async fn refresh(&mut self) -> Result<(), ObjectStoreError> {
        let (entries, _) = self.access.etcd.read("").await.map_err(etcd_error)?;
        self.replica = MetadataMirror::new(self.replica.shards.len() as u32);
        entries.iter().for_each(|entry| self.replica.apply(entry));
        for owner in BTreeSet::from_iter(strays::all(&self.replica).map(|(it, _)| it.owner)) {
            let (cluster, name) = (&self.replica.cluster.0, key(JOURNALS, owner));
            let record = self
                .access
                .buckets(cluster)
                .rebuild_record(cluster, owner)
                .await?;
            let revision = entries
                .iter()
                .find(|it| it.key == name)
                .map_or(0, |it| it.revision);
            self.replica
                .journals
                .extend(record.map(|it| (owner, (it, revision))));
        }
        let shards = entries.into_iter().filter(|it| it.key.starts_with(SHARDS));
        self.revisions = shards.map(|it| (it.key, it.revision)).collect();
        self.journal.take_if(|it| !it.is_fenced);
        Ok(())
    }

    /// Returns a shard's record, or `None` if the record is missing or damaged.
    fn record(&self, shard: u32) -> Option<&ShardRecord> {
        let (record, revision) = self.replica.shard(shard)?;
        (*revision > 0 && record.manifest.shard == shard).then_some(record)
    }

    /// Returns the brokers whose journals may contain newer data of `shard`.
    fn writers(&self, shard: u32) -> Vec<BrokerId> {
        let (record, ids) = (self.record(shard), self.replica.journals.keys().copied());
        ids.filter(|id| record.is_none_or(|it| it.owner == *id))
            .collect()
    }

    /// Sorts `shards` by owner, so that each journal needs to be read only once.
    pub(super) fn by_owner(&self, shards: impl Iterator<Item = u32>) -> Vec<u32> {
        let mut shards = Vec::from_iter(shards);
        shards.sort_by_key(|shard| self.record(*shard).map(|it| it.owner));
        shards
    }

    /// Rereads the metadata store if `shard` needs another broker's write-ahead journal than the
    /// cached one, because the start of that journal may have been deleted since.
    pub(super) async fn turn_to(&mut self, shard: u32) -> Result<(), ObjectStoreError> {
        let known = self.journal.as_ref().map(|it| it.broker);
        match self.writers(shard).into_iter().all(|it| Some(it) == known) {
            true => Ok(()),
            false => self.refresh().await,
        }
    }

    async fn journal(
        &mut self,
        broker: BrokerId,
        fences: bool,
    ) -> Result<&SalvagedJournal, ObjectStoreError> {
        let known = self.journal.take();
        let journal = match known.filter(|it| it.broker == broker && (it.is_fenced || !fences)) {
            Some(journal) => journal,
            None => self.read_journal(broker, fences).await?,
        };
        Ok(self.journal.insert(journal))
    }

    async fn read_journal(
        &self,
        broker: BrokerId,
        fences: bool,
    ) -> Result<SalvagedJournal, ObjectStoreError> {
        let (record, _) = self
            .replica
            .journals
            .get(&broker)
            .cloned()
            .unwrap_or_default();
        let bucket = self
            .access
            .buckets(&self.replica.cluster.0)
            .of(record.in_storage);
        let mut reader = JournalReader::new(broker, &record, self.journal_bytes)
            .with_waiver("--journal-is-lost", self.is_journal_lost);
        match fences {
            true => reader.fence(bucket).await?,
            false => reader.read(bucket).await?,
        }
        let mut gaps = Vec::from_iter(reader.gaps().map(ToString::to_string));
        // Before the broker's first upload of log segments, only the bucket's cluster marker object
        // distinguishes an emptied bucket from a journal that was never written.
        if reader.end() == 0 && !bucket.retry(async || bucket.0.has(CLUSTER).await).await? {
            gaps.push(format!(
                "all objects of {} are lost",
                journal_folder(broker)
            ));
        }
        let mut salvaged = BTreeMap::new();
        for loss in reader.gaps().filter(|it| it.is_damaged) {
            let detour = loss.store(bucket)?;
            for name in loss.numbers.clone().map(|it| journal_name(broker, it)) {
                let left = frames::read(detour.as_ref().unwrap_or(bucket), &name, OBJECT_BYTES_MAX)
                    .await?;
                // Keep the log blocks that decode before the first error. Log blocks have their own
                // checksums, unlike shard manifests.
                let mut object = JournalObject::default();
                drop(object.merge(left.content));
                for block in object.blocks {
                    salvaged.extend(
                        header_in(&block).map(|(it, _)| ((it.shard, it.epoch, it.seq), block)),
                    );
                }
            }
        }
        Ok(SalvagedJournal {
            empty_detour: reader.empty_detour().map(str::to_owned),
            broker,
            is_fenced: reader.is_fenced(),
            shards: reader.finish().shards,
            salvaged,
            gaps,
        })
    }

    pub(super) async fn present(
        &mut self,
        shard: u32,
    ) -> Result<ShardStateForRepair, ObjectStoreError> {
        let mut present = ShardStateForRepair {
            revision: self
                .revisions
                .get(&key(SHARDS, shard))
                .copied()
                .unwrap_or(0),
            ..ShardStateForRepair::default()
        };
        let Some(record) = self.record(shard) else {
            return self.without_record(shard, present).await;
        };
        present.log.manifest = record.manifest.clone();
        present.has_owner = self.replica.brokers.contains_key(&record.owner);
        for owner in self.writers(shard) {
            let journal = self.journal(owner, false).await?;
            journal.continue_log(&mut present.log);
            present.gaps.clone_from(&journal.gaps);
            present.empty_detour.clone_from(&journal.empty_detour);
        }
        Ok(present)
    }

    /// Reconstructs the state of a shard that has no valid record. Uses the highest ownership epoch
    /// found in the newest restore point or in any broker's write-ahead journal.
    async fn without_record(
        &mut self,
        shard: u32,
        mut present: ShardStateForRepair,
    ) -> Result<ShardStateForRepair, ObjectStoreError> {
        let (storage, log) = (&*self.access.storage, &mut present.log);
        let point = catalog::newest_point(storage).await?;
        let known = point.and_then(|it| it.shards.into_iter().nth(shard as usize));
        log.manifest = ShardStorageManifest {
            shard,
            ..known.unwrap_or_default().manifest
        };
        for broker in self.writers(shard) {
            let journal = self.journal(broker, false).await?;
            if let Some(found) = journal
                .shards
                .get(&shard)
                .filter(|it| it.epoch >= log.manifest.epoch)
            {
                log.manifest.epoch = found.epoch;
                log.blocks.clear();
                journal.continue_log(log);
                present.gaps.clone_from(&journal.gaps);
                present.empty_detour.clone_from(&journal.empty_detour);
            }
        }
        // A shard that never had an owner has no record.
        if present.revision > 0
            || log.manifest.epoch > 0
            || has_objects(storage, &shard_folder(shard)).await?
        {
            log.is_open_ended = true;
            present.damage.push(format!(
                "the record of shard {shard} in the metadata store is missing or cannot be read"
            ));
        }
        Ok(present)
    }

    /// Blocks further writes to `shard` by brokers without a lease, by storing an end marker
    /// (fence) in their write-ahead journals. Returns false if the metadata store has changed
    /// concurrently.
    pub(super) async fn fence(
        &mut self,
        shard: u32,
        claim: &ClusterRepairLock<'_, E, B>,
    ) -> Result<bool, ObjectStoreError> {
        for broker in self.writers(shard) {
            if self.replica.brokers.contains_key(&broker) {
                continue;
            }
            let (record, revision) = self
                .replica
                .journals
                .get(&broker)
                .cloned()
                .unwrap_or_default();
            if !record.taken {
                let checks = [
                    MetadataTxnCheck::Revision(key(JOURNALS, broker), revision),
                    MetadataTxnCheck::Revision(key(BROKERS, broker), 0),
                ];
                let taken = JournalRecord {
                    taken: true,
                    ..record
                }
                .encode_to_vec();
                if !claim
                    .commit(
                        &checks,
                        MetadataTxnOp::Put(key(JOURNALS, broker), taken.into(), None),
                    )
                    .await?
                {
                    return Ok(false);
                }
            }
            self.journal(broker, true).await?;
        }
        Ok(true)
    }

    /// Deletes from the metadata store the records of dead brokers' write-ahead journals that no
    /// shard needs any more.
    pub(super) async fn end_journals(
        &mut self,
        claim: &ClusterRepairLock<'_, E, B>,
    ) -> Result<(), ObjectStoreError> {
        let is_needed = |replica: &MetadataMirror, id| {
            replica
                .shards
                .iter()
                .any(|it| it.as_ref().is_none_or(|(it, _)| it.owner == id))
        };
        self.refresh().await?;
        for (broker, (record, revision)) in self.replica.journals.clone() {
            if record.taken && !is_needed(&self.replica, broker) {
                self.journal(broker, true).await?;
                // Reread the metadata store after blocking the broker's writes: only then does it
                // list every shard for which the broker has committed data.
                self.refresh().await?;
                if !is_needed(&self.replica, broker) {
                    // A conflict means that the leader has already deleted the journal's record.
                    let unchanged = MetadataTxnCheck::Revision(key(JOURNALS, broker), revision);
                    claim
                        .commit(&[unchanged], MetadataTxnOp::Delete(key(JOURNALS, broker)))
                        .await?;
                }
            }
        }
        Ok(())
    }
}
