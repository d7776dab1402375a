//! The steps of `vela repair` for a cluster.

use prost::Message;
use vela_log::repair::{LOST_AND_FOUND, LostEntryRange, ShardIntegrityReport};
use vela_object_store::{Bucket, ObjectStoreError};

use super::claim::{ClusterRepairLock, RepairRequestToBrokers};
use super::examine::{ShardIntegrityChecker, check_shards};
use super::logs::ShardStateReader;
use super::rewrite::rewrite;
use super::{ClusterIntegrityResult, ClusterStorageClients, RepairCommandHooks, catalog, local};
use crate::format::{META, SHARDS, ShardRecord, key};
use crate::points::{ClusterRestorePoint, RestorePointDeletionLock};
use crate::store::{CoordinationStore, MetadataTxnCheck, MetadataTxnOp};

/// Maximum number of attempts to repair a shard whose record keeps changing concurrently.
const ATTEMPTS: usize = 5;
/// Number of restore points that a repair stores. Two are needed because a restore can fall back to
/// the second-newest point.
const POINTS: usize = 2;

/// Asks the running owners of damaged shards to store their in-memory state, and checks those
/// shards again. This discards no data and interrupts no client.
///
/// # Errors
/// Returns `Refused` if another repair is running, or if a broker does not respond or writes to
/// another bucket. Otherwise returns the error of a failed request.
pub async fn save<B: Bucket + 'static>(
    access: &ClusterStorageClients<B, impl CoordinationStore>,
    command: &dyn RepairCommandHooks,
    findings: &mut ClusterIntegrityResult,
) -> Result<(), ObjectStoreError> {
    let owned = || findings.damaged().filter(|(_, it)| it.has_owner);
    let mut damage = Vec::from_iter(owned().flat_map(|(_, it)| it.report.damage.clone()));
    let request = RepairRequestToBrokers {
        save: owned().map(|(shard, _)| shard).collect(),
        take: None,
    };
    if request.save.is_empty() {
        return Ok(());
    }
    let before = ShardStateReader::read(access).await?.replica;
    ClusterRepairLock::during(&access.etcd, &access.storage.0, async |claim| {
        claim.ask(&request).await
    })
    .await?;
    catalog::refuse_copy(
        &access.storage,
        &before,
        &ShardStateReader::read(access).await?.replica,
    )
    .await?;
    Box::pin(check_shards(access, command, request.save, findings)).await?;
    damage.retain(|what| {
        findings
            .damaged()
            .all(|(_, it)| !it.report.damage.contains(what))
    });
    findings.saved.extend(damage);
    Ok(())
}

/// Repairs the damage in `findings`, one shard at a time. Stores restore points even if nothing is
/// damaged, because an earlier run may have stopped just before that step.
///
/// # Errors
/// Fails like [`save`], and with `Refused` if the command does not accept an additional loss. The
/// repair can be run again.
pub async fn repair<B: Bucket + 'static>(
    access: &ClusterStorageClients<B, impl CoordinationStore>,
    command: &dyn RepairCommandHooks,
    findings: &ClusterIntegrityResult,
) -> Result<(), ObjectStoreError> {
    let (etcd, storage) = (&access.etcd, &*access.storage);
    ClusterRepairLock::during(etcd, &storage.0, async |claim| {
        let mut logs = ShardStateReader::read(access).await?.for_command(command);
        // Check the stores again, because the operator may have taken hours to confirm the repair.
        catalog::check_stores(access, &logs.replica).await?;
        if crate::upgrade::raise_outdated(etcd, &logs.replica.cluster.0).await? {
            logs.refresh().await?;
        }
        let examiner =
            ShardIntegrityChecker::new(&access.storage, command, logs.replica.cluster.0.shards);
        let shards = Box::pin(repair_shards(&examiner, &mut logs, claim, findings));
        RestorePointDeletionLock::all(storage, command.random())
            .await?
            .during(storage, shards)
            .await??;
        logs.end_journals(claim).await?;
        // Check the write-ahead journals of terminated brokers again, because the repair has just
        // closed some.
        logs.refresh().await?;
        let ended = catalog::check_ended(access, &logs.replica).await?;
        for _ in 0..POINTS {
            ClusterRestorePoint::store_now(etcd, storage).await?;
        }
        // Fix the damaged objects that belong to no shard last: while a bucket's cluster marker is
        // missing, no broker mistakes an emptied bucket for empty journals.
        for (flaw, _) in ended.iter().chain(&findings.flaws) {
            catalog::fix_damaged_object(access, flaw).await?;
        }
        Ok(())
    })
    .await
}

async fn repair_shards<B: Bucket + 'static, E: CoordinationStore>(
    examiner: &ShardIntegrityChecker<'_, B>,
    logs: &mut ShardStateReader<'_, B, E>,
    claim: &ClusterRepairLock<'_, E, B>,
    findings: &ClusterIntegrityResult,
) -> Result<(), ObjectStoreError> {
    let shards = logs.by_owner(findings.damaged().map(|(shard, _)| shard));
    'shards: for (shard, finding) in shards
        .iter()
        .filter_map(|it| findings.shards.get_key_value(it))
    {
        for _ in 0..ATTEMPTS {
            if attempt(examiner, logs, claim, *shard, &finding.report).await? {
                continue 'shards;
            }
        }
        return Err(local(format!("the record of shard {shard} keeps changing")));
    }
    claim.give_back().await
}

/// Returns whether all losses and changes in `report` are also in the `listed` report.
fn is_within(report: &ShardIntegrityReport, listed: &ShardIntegrityReport) -> bool {
    let is_listed = |run: &LostEntryRange| {
        (listed.lost.iter())
            .any(|it| it.first <= run.first && run.last <= it.last && it.topic == run.topic)
    };
    report.lost.iter().all(is_listed) && report.changes.iter().all(|it| listed.changes.contains(it))
}

/// Takes a shard out of service, checks it again, and repairs it. Returns false if the metadata
/// store has changed concurrently, for example because of a takeover.
async fn attempt<B: Bucket + 'static, E: CoordinationStore>(
    examiner: &ShardIntegrityChecker<'_, B>,
    logs: &mut ShardStateReader<'_, B, E>,
    claim: &ClusterRepairLock<'_, E, B>,
    shard: u32,
    listed: &ShardIntegrityReport,
) -> Result<bool, ObjectStoreError> {
    claim
        .ask(&RepairRequestToBrokers {
            save: Vec::new(),
            take: Some(shard),
        })
        .await?;
    logs.refresh().await?;
    // A broker that has regained its lease may still own the shard.
    if claim.silent_broker().await?.is_some() || !logs.fence(shard, claim).await? {
        return Ok(false);
    }
    let (present, command) = (logs.present(shard).await?, examiner.command);
    if present.has_owner {
        return Ok(false);
    }
    let mut examined = examiner.examine(&present).await?;
    examined.checked.format = logs.replica.cluster.0.written_format();
    let report = &examined.checked.report;
    if report.is_sound() {
        return Ok(true);
    }
    // Check the storage again, because a file system that was unmounted in the meantime reports
    // every object as missing.
    catalog::check_storage(examiner.storage, &logs.replica).await?;
    if !is_within(report, listed) && !command.accepts(shard, report) {
        return Err(ObjectStoreError::Refused(format!(
            "shard {shard} has lost more than was listed, and is left unchanged"
        )));
    }
    let nameless = format!("persistent://{LOST_AND_FOUND}/");
    if examined
        .checked
        .topics()
        .any(|it| it.name.starts_with(&nameless))
    {
        for (key, value) in command.lost_and_found() {
            let key = format!("{META}{key}");
            claim
                .commit(
                    &[MetadataTxnCheck::Revision(key.clone(), 0)],
                    MetadataTxnOp::Put(key, value, None),
                )
                .await?;
        }
    }
    let manifest = Box::pin(rewrite(examiner, examined, &present.log)).await?;
    let record = ShardRecord {
        repaired: manifest.epoch,
        manifest,
        ..ShardRecord::default()
    };
    let put = MetadataTxnOp::Put(key(SHARDS, shard), record.encode_to_vec().into(), None);
    claim
        .commit(
            &[MetadataTxnCheck::Revision(
                key(SHARDS, shard),
                present.revision,
            )],
            put,
        )
        .await
}
