//! Checks a cluster's current state or a restore point for damage. The only write is a bucket
//! object that keeps restore points from expiring during the check.

use std::rc::Rc;

use vela_log::repair::{self, ShardIntegrityCheckResult, ShardRepairContext};
use vela_object_store::{Bucket, BucketClient, ObjectStoreError};

use super::catalog::{self, DamagedClusterObject};
use super::create_only::{CreateOnlyBucket, files};
use super::logs::{ShardStateForRepair, ShardStateReader};
use super::{
    BucketShardReader, ClusterIntegrityResult, ClusterStorageClients, RepairCommandHooks,
    ShardIntegrityResult, local, or_loss,
};
use crate::points::{self, RestorePointDeletionLock};
use crate::store::CoordinationStore;

/// Maximum number of times that a shard is checked while brokers are running, if each check finds
/// different damage.
const PASSES: usize = 4;

/// The context for checking the shards of a cluster.
pub(super) struct ShardIntegrityChecker<'a, B> {
    pub(super) storage: &'a Rc<BucketClient<B>>,
    pub(super) command: &'a dyn RepairCommandHooks,
    /// The number of shards in the cluster.
    pub(super) shards: u32,
}

/// A shard that has been fully read and checked.
pub(super) struct InspectedBucketShard<B> {
    pub(super) stored: BucketShardReader<CreateOnlyBucket<B>>,
    pub(super) checked: ShardIntegrityCheckResult,
    topics: usize,
}

impl<'a, B: Bucket + 'static> ShardIntegrityChecker<'a, B> {
    pub(super) fn new(
        storage: &'a Rc<BucketClient<B>>,
        command: &'a dyn RepairCommandHooks,
        shards: u32,
    ) -> Self {
        Self {
            storage,
            command,
            shards,
        }
    }

    pub(super) async fn with_context<T>(
        &self,
        shard: u32,
        work: impl AsyncFnOnce(&ShardRepairContext<'_>) -> T,
    ) -> T {
        let cx = ShardRepairContext {
            now_ms: self.storage.0.wall_ms(),
            memory: self.command.memory(),
            shard_of: &|topic| self.command.shard_of(topic, self.shards),
            progress: &|work, done, all| {
                self.command
                    .progress(&format!("shard {shard}, {work}"), done, all)
            },
        };
        work(&cx).await
    }

    pub(super) async fn examine(
        &self,
        present: &ShardStateForRepair,
    ) -> Result<InspectedBucketShard<B>, ObjectStoreError> {
        let shard = present.log.manifest.shard;
        let check = async |stored: &BucketShardReader<_>| {
            let checked = self.with_context(shard, async |cx| repair::check(stored, cx).await);
            checked.await.map_err(local)
        };
        let mut stored =
            BucketShardReader::of_log(files(self.storage, self.command.memory()), &present.log)
                .await?;
        let mut checked = check(&stored).await?;
        if !checked.report.lost.is_empty() && stored.add_retired().await? {
            drop(checked);
            checked = check(&stored).await?;
        }
        let (absent, topics) = (
            stored.absent(checked.topics()),
            self.command.review(&mut checked),
        );
        let causes = present.damage.iter().chain(&present.gaps).cloned();
        checked.report.damage.splice(..0, causes.chain(absent));
        stored.condense(&mut checked.report.damage);
        if !present.gaps.is_empty() {
            checked.report.may_lose_more = true;
            checked.report.changes.push(format!(
                "its log ends with block {}. Later entries and acknowledgments are lost, if the journal had any",
                checked.next_seq() - 1
            ));
        }
        Ok(InspectedBucketShard {
            stored,
            checked,
            topics,
        })
    }

    async fn finding(
        &self,
        present: &ShardStateForRepair,
    ) -> Result<ShardIntegrityResult, ObjectStoreError> {
        let examined = self.examine(present).await?;
        Ok(ShardIntegrityResult {
            report: examined.checked.report,
            topics: examined.topics,
            has_owner: present.has_owner,
            empty_detour: present.empty_detour.clone(),
        })
    }
}

/// Checks `shards` and replaces their entries in `findings`.
///
/// A `RestorePointDeletionLock` protects neither journals nor the files of a cluster in storage format 1
/// from deletion. While brokers are running, damage therefore counts only if a later state of the
/// shard has the same damage.
pub(super) async fn check_shards<B: Bucket + 'static>(
    access: &ClusterStorageClients<B, impl CoordinationStore>,
    command: &dyn RepairCommandHooks,
    mut shards: Vec<u32>,
    findings: &mut ClusterIntegrityResult,
) -> Result<(), ObjectStoreError> {
    for _ in 0..PASSES {
        let mut logs = ShardStateReader::read(access).await?.for_command(command);
        let examiner =
            ShardIntegrityChecker::new(&access.storage, command, logs.replica.cluster.0.shards);
        let (starts, was_stopped) = (logs.replica.starts, logs.replica.brokers.is_empty());
        for shard in logs.by_owner(shards.drain(..)) {
            logs.turn_to(shard).await?;
            let finding = examiner.finding(&logs.present(shard).await?).await?;
            let is_repeated = |it: &ShardIntegrityResult| {
                it.report.damage.first() == finding.report.damage.first()
            };
            if !finding.report.is_sound() && !findings.shards.get(&shard).is_some_and(is_repeated) {
                shards.push(shard);
            }
            findings.shards.insert(shard, finding);
        }
        logs.refresh().await?;
        if shards.is_empty() || (was_stopped && logs.replica.starts == starts) {
            return Ok(());
        }
    }
    Err(local(format!(
        "the files of the shards {shards:?} change faster than they are read"
    )))
}

/// Verifies all objects that the cluster currently needs, and its restore points.
///
/// # Errors
/// Returns `Refused` if the metadata store and the buckets belong to different clusters, or the
/// error of a failed request. Damage is reported in the findings, not as an error.
pub async fn check<B: Bucket + 'static>(
    access: &ClusterStorageClients<B, impl CoordinationStore>,
    command: &dyn RepairCommandHooks,
) -> Result<ClusterIntegrityResult, ObjectStoreError> {
    let replica = ShardStateReader::read(access).await?.replica;
    let mut findings = ClusterIntegrityResult {
        flaws: catalog::check_stores(access, &replica).await?,
        is_behind: catalog::is_behind(&access.storage, &replica).await?,
        ..ClusterIntegrityResult::default()
    };
    findings
        .flaws
        .extend(catalog::check_history(access, &replica).await?);
    let all = (0..replica.cluster.0.shards).collect();
    let work = Box::pin(check_shards(access, command, all, &mut findings));
    match RestorePointDeletionLock::all(&access.storage, command.random()).await {
        Ok(hold) => hold.during(&access.storage, work).await??,
        Err(error) => {
            tracing::warn!(%error, "files may be deleted during the check, which then reads their shards again");
            work.await?;
        }
    }
    Ok(findings)
}

/// Verifies all objects that the newest restore point needs, or the last point not after the time
/// `at`.
///
/// # Errors
/// Returns `Refused` if there is no such point or it expires during the check, or the error of a
/// failed request. Damage is reported in the findings, not as an error.
pub async fn check_point<B: Bucket + 'static>(
    storage: &Rc<BucketClient<B>>,
    at: Option<u64>,
    command: &dyn RepairCommandHooks,
) -> Result<ClusterIntegrityResult, ObjectStoreError> {
    let id = points::choose(storage, at).await?;
    let mut findings = ClusterIntegrityResult {
        point_ms: Some(id.wall_ms),
        ..ClusterIntegrityResult::default()
    };
    let (hold, point) = match RestorePointDeletionLock::take(storage, id, command.random()).await {
        Err(ObjectStoreError::Absent(_)) => {
            return Err(ObjectStoreError::Refused(format!(
                "{id} has expired just now"
            )));
        }
        outcome => match or_loss(outcome)? {
            Ok(held) => held,
            Err(loss) => {
                findings
                    .flaws
                    .push((DamagedClusterObject::Points(vec![id]), loss));
                return Ok(findings);
            }
        },
    };
    let work = async {
        let mark = catalog::check_mark(storage, "storageUrl", point.cluster.id).await?;
        findings
            .flaws
            .extend(mark.map(|it| (DamagedClusterObject::StorageMark, it)));
        findings
            .flaws
            .extend(catalog::check_points(storage, &[id]).await?);
        let examiner = ShardIntegrityChecker::new(storage, command, point.cluster.shards);
        for (shard, record) in (0..).zip(point.shards) {
            let mut present = ShardStateForRepair::default();
            present.log.manifest = record.manifest;
            findings
                .shards
                .insert(shard, examiner.finding(&present).await?);
        }
        Ok(findings)
    };
    hold.during(storage, Box::pin(work)).await?
}
