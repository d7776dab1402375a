//! The bucket audit: each broker compares bucket listings with the objects that its shards and its
//! journal need. Missing objects are rewritten or reported. If there are obsolete objects, the
//! broker stores an inventory of the needed files, which the leader later uses to delete the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use vela_object_store::ObjectStoreError;

use super::inventory::{INVENTORIES, LiveShardFileList, LiveShardFileListId};
use super::keeper::{failure, report, report_failures};
use super::{has, list, losses};
use crate::files::LiveShardFileSet;
use crate::format::{BucketFileId, journal_name};
use crate::host::ClusterNodeEnvironment;
use crate::node::{ClusterNode, record_retry_outcome};
use crate::shard::OwnedTopicShard;
use crate::{reader, rounds};

/// The state of the check for lost and orphaned bucket objects, for one ownership epoch of a shard.
#[derive(Default)]
struct ShardObjectAuditState {
    due_ms: u64,
    lost: BTreeMap<String, BucketFileId>,
    /// The last inventory (list of needed files) that was stored for the shard.
    stored: Option<(LiveShardFileListId, LiveShardFileSet)>,
}

#[derive(Default)]
struct BucketAuditor {
    /// The audit state of each owned shard, keyed by shard number and epoch.
    shards: BTreeMap<(u32, u64), ShardObjectAuditState>,
    journal_due_ms: u64,
}

/// Checks each shard for lost and orphaned bucket objects soon after this broker acquires it, and
/// then once per cleanup interval.
pub(crate) async fn audit<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    node.spawn(audit_rows);
    let mut audit = BucketAuditor::default();
    loop {
        node.sleep(node.points.schedule.get().pause_ms(false)).await;
        if node.lease.leaving.get() {
            return;
        }
        let outcome = audit.journal(&node).await.and(audit.shards(&node).await);
        report_failures(&node, |it| {
            record_retry_outcome(&mut it.audit, "audit the bucket", failure(&outcome))
        });
    }
}

/// Triggers an upload of the log blocks in memory as log segments if the low-latency journal store
/// (such as PostgreSQL) has lost rows. A busy broker uploads regularly anyway, but an idle broker
/// would keep the gap.
async fn audit_rows<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let mut error = None;
    loop {
        node.sleep(node.points.schedule.get().pause_ms(false)).await;
        let outcome = lost_row(&node).await;
        record_retry_outcome(&mut error, "audit the journal's rows", failure(&outcome));
        if let Ok(Some(name)) = outcome {
            // This blocks if another broker has taken over, so no false loss is reported.
            rounds::wait_for_published_round(&node, 0).await;
            tracing::error!(
                "journalUrl has lost the row {name}: an upload round has stored its content again"
            );
            report(&node, |status| status.lost_objects += 1);
        }
    }
}

/// Returns the name of a needed row that the low-latency journal store (such as PostgreSQL) has
/// lost. Checking two rows suffices: an emptied SQL table lacks the first row, and a rolled-back
/// one lacks the last.
async fn lost_row<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
) -> Result<Option<String>, ObjectStoreError> {
    let Some(detour) = node.journal.stated_detour().filter(|it| it.is_open) else {
        return Ok(None);
    };
    let store = node.open(&detour.url)?;
    for number in [detour.first, detour.committed.saturating_sub(1)] {
        let name = journal_name(node.me.get(), number);
        let is_needed = || {
            node.journal
                .stated_detour()
                .is_some_and(|it| it.first <= number)
        };
        if !has(&store, &name).await? && is_needed() {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

fn key(needed: &LiveShardFileSet) -> (u32, u64) {
    (needed.manifest.shard, needed.manifest.epoch)
}

impl BucketAuditor {
    async fn journal<H: ClusterNodeEnvironment>(
        &mut self,
        node: &ClusterNode<H>,
    ) -> Result<(), ObjectStoreError> {
        if node.now() < self.journal_due_ms {
            return Ok(());
        }
        let (me, journal) = (node.me.get(), &node.journal);
        let committed = journal.cut().number;
        let listed = reader::list(&node.bucket, me, journal.first()).await?;
        let lost = (journal.first()..committed).filter(|it| !listed.contains(it));
        let lost = Vec::from_iter(lost.map(|number| journal_name(me, number)));
        if !lost.is_empty() {
            // This blocks if another broker has taken over, so no false loss is reported.
            rounds::wait_for_published_round(node, 0).await;
            losses::found(node, &lost, "an upload round has stored its content again");
        }
        self.journal_due_ms = node.now() + node.points.schedule.get().pause_ms(true);
        Ok(())
    }

    async fn shards<H: ClusterNodeEnvironment>(
        &mut self,
        node: &ClusterNode<H>,
    ) -> Result<(), ObjectStoreError> {
        let (began, schedule) = (node.now(), node.points.schedule.get());
        let shards = Vec::from_iter(node.shards.borrow().values().cloned());
        let owned = BTreeSet::from_iter(shards.iter().filter_map(|it| Some(key(&it.needed()?))));
        self.shards.retain(|key, _| owned.contains(key));
        let (mut untidy, mut outcome) = (Vec::new(), Ok(()));
        for (shard, needed) in shards.iter().filter_map(|it| Some((it, it.needed()?))) {
            let audited = self.shards.entry(key(&needed)).or_default();
            if began < audited.due_ms {
                continue;
            }
            match audited.compare(node, shard, needed.clone()).await {
                Ok(has_orphans) => {
                    audited.due_ms = began + schedule.pause_ms(audited.lost.is_empty());
                    untidy.extend(has_orphans.then_some(needed));
                }
                Err(error) => outcome = Err(error),
            }
        }
        // A lost checkpoint is not counted as missing, because it can be rewritten from memory.
        let lost = self.shards.values().flat_map(|it| &it.lost);
        let missing = lost.filter(|(_, file)| !matches!(file, BucketFileId::Checkpoint(..)));
        let missing = Vec::from_iter(missing.map(|(name, _)| name));
        node.points.losses.set_of_shards(node, &missing);
        if !untidy.is_empty() {
            self.store_inventory(node, untidy).await?;
        }
        outcome
    }

    /// Stores an inventory of the files that `shards` need. Omits shards that are unchanged since
    /// an inventory that is still in the bucket.
    async fn store_inventory<H: ClusterNodeEnvironment>(
        &mut self,
        node: &ClusterNode<H>,
        mut shards: Vec<LiveShardFileSet>,
    ) -> Result<(), ObjectStoreError> {
        let listed = (node.writes)
            .run(async |files| list(files.bucket(), INVENTORIES, LiveShardFileListId::parse).await);
        let listed = listed.await?;
        shards.retain(|needed| {
            let stored = self
                .shards
                .get(&key(needed))
                .and_then(|it| it.stored.as_ref());
            stored.is_none_or(|(id, stored)| stored != needed || !listed.contains(id))
        });
        if shards.is_empty() {
            return Ok(());
        }
        let revision = rounds::wait_for_published_round(node, node.config.round_ms).await;
        let id = LiveShardFileListId {
            generation: node.replica.borrow().counter.0.generation,
            revision,
            broker: node.me.get(),
        };
        let content = shards.clone();
        let put = node.writes.run(async move |files| {
            let (name, inventory) = (id.to_string(), LiveShardFileList::of(content));
            files.bucket().put_sealed(&name, &inventory, false).await
        });
        put.await?;
        for needed in shards {
            let audited = self.shards.entry(key(&needed)).or_default();
            audited.stored = Some((id, needed));
        }
        Ok(())
    }
}

impl ShardObjectAuditState {
    /// Compares a shard's needed files with the bucket listing and handles lost objects. Returns
    /// whether the shard has orphaned objects.
    async fn compare<H: ClusterNodeEnvironment>(
        &mut self,
        node: &ClusterNode<H>,
        shard: &OwnedTopicShard,
        needed: LiveShardFileSet,
    ) -> Result<bool, ObjectStoreError> {
        let listing = node.writes.run(async move |files| {
            let is_orphan = |file| needed.is_orphan(file);
            files
                .compare(needed.manifest.shard, needed.files(), is_orphan)
                .await
        });
        let mut listing = listing.await?.spare_a_checkpoint(shard.number);
        listing.missing.retain(|_, file| shard.needs(*file));
        let new = listing
            .missing
            .keys()
            .filter(|it| !self.lost.contains_key(*it));
        let new = Vec::from_iter(new.cloned());
        if !new.is_empty() {
            // This blocks if another broker has taken over, so no false loss is reported.
            node.journal.commit_manifests([]).await;
            let consequence = "the shard writes a checkpoint, so that it still loads. `vela why` says if messages are lost";
            losses::found(node, &new, consequence);
        }
        let is_lost = |(file, _)| listing.missing.values().any(|it| *it == file);
        if !new.is_empty() || shard.manifest().files().any(is_lost) {
            shard.ask_for_checkpoint();
        }
        // Restore points refer to a lost file until the next upload round (of log segments and
        // manifests) replaces it. Request one, because an idle broker runs none.
        if self.lost.keys().any(|it| !listing.missing.contains_key(it)) {
            rounds::request_upload_round(node, 0);
        }
        self.lost = listing.missing;
        Ok(!listing.orphans.is_empty())
    }
}
