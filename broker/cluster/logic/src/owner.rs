//! The lifecycle of a shard on its owner: loading, serving and handing over.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use futures_channel::mpsc;
use futures_util::future::join;
use prost::Message;
use vela_base::backoff::Backoff;
use vela_log::idle::RecoveryMemoryLimits;
use vela_log::wal::WalError;
use vela_log::{CLUSTER_REMEDY, LedgerIdAllocator, REMEDY, ShardRecoveryError};

use crate::files::{BucketFileService, LiveShardFileSet, RecoveredBucketShardState, load_bytes};
use crate::format::{
    BrokerLoadRecord, LOADS, NamespaceBloomFilter, SHARDS, ShardRecord, ShardStorageManifest, key,
};
use crate::host::ClusterNodeEnvironment;
use crate::node::{ClusterNode, RETRY_MS, RecoveredTopicShard};
use crate::replica::MetadataMirror;
use crate::shard::{self, OwnedTopicShard};
use crate::store::{CoordinationStore, MetadataTxnCheck, MetadataTxnOp};
use crate::{BrokerId, BucketWal, rollback, stuck};

/// Maximum number of shards that are loaded concurrently. Fewer are loaded if their downloads would
/// need more than a quarter of the memory.
const LOADS_MAX: u64 = 32;
/// Each shard load uses connections, so a broker allows one concurrent load per this many bytes of
/// memory, but at least `LOADS_MIN`.
const MEMORY_PER_LOAD: u64 = 32 << 20;
const LOADS_MIN: u64 = 8;
/// Minimum number of ledger ids that a new owner reserves for a shard.
const LEDGERS_MIN: u64 = 1024;
/// Delay before retrying a shard that failed to load, in milliseconds.
const RELOAD_MS: u64 = 1000;
/// Maximum retry delay in milliseconds for a damaged shard. The delay doubles with each attempt
/// that finds damage.
const STUCK_RELOAD_MS: u64 = 15_000;
/// Interval between measurements of the shards' write rates, in milliseconds.
const RATE_MS: u64 = 10_000;
/// A shard's write rate is averaged over about this many measurements.
const RATE_SAMPLES: u64 = 6;
/// Shard write rates are rounded to multiples of this many bytes per second, so that a quiet
/// cluster writes nothing to the metadata store.
const RATE_UNIT: u64 = 4096;

/// Starts a task for each shard that the metadata store assigns to this broker.
pub(crate) async fn own_all<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let owned = Rc::new(RefCell::new(BTreeSet::new()));
    loop {
        let mut new = Vec::new();
        let find_new = |replica: &MetadataMirror| {
            let records = replica.records().map(|(record, _)| record);
            let own = records.filter(|it| {
                it.owner == node.me.get() && owned.borrow_mut().insert(it.manifest.shard)
            });
            new.extend(own.map(|record| record.manifest.clone()));
            !new.is_empty()
        };
        node.until(find_new).await;
        for manifest in new {
            let (owned, number) = (Rc::clone(&owned), manifest.shard);
            node.spawn(async move |node| {
                own(&node, manifest).await;
                owned.borrow_mut().remove(&number);
                node.changed.notify();
            });
        }
    }
}

/// Returns `Some` if the shard must leave this broker. The inner value is the next owner, if there
/// is one.
fn destination<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    replica: &MetadataMirror,
    shard: u32,
) -> Option<Option<BrokerId>> {
    let next = replica
        .shard(shard)
        .and_then(|(record, _)| replica.move_target(record));
    let is_last = node.lease.leaving.get()
        && replica
            .brokers_accepting_shards()
            .all(|id| id == node.me.get());
    (next.is_some() || is_last || replica.is_under_repair(shard)).then_some(next)
}

async fn own<H: ClusterNodeEnvironment>(
    node: &Rc<ClusterNode<H>>,
    mut manifest: ShardStorageManifest,
) {
    let number = manifest.shard;
    let is_to_leave = |replica: &MetadataMirror| destination(node, replica, number).is_some();
    // A stopping broker must not load the shard, because it may be about to close its journal.
    let is_wanted = || !node.lease.leaving.get() && !is_to_leave(&node.replica.borrow());
    let (loaded, ()) = join(load(node, &manifest, &is_wanted), rollback::anchor(node)).await;
    if let Some(recovered) = loaded.filter(|_| is_wanted()) {
        let shard = attach(node, manifest, recovered).await;
        node.until(|replica| is_to_leave(replica) || shard.is_closed())
            .await;
        while !shard.is_closed() {
            let to = destination(node, &node.replica.borrow(), number);
            node.host.release(number, to.flatten());
            node.until_within(RETRY_MS, |_| shard.is_closed()).await;
        }
        node.journal.progress.until(|| shard.is_quiet()).await;
        while let Err(error) = shard::upload(node, &shard).await {
            tracing::warn!(shard = number, %error, "the shard cannot be handed over yet");
            node.sleep(RETRY_MS).await;
        }
        manifest = shard.manifest();
        node.status.borrow_mut().shards_released += 1;
    }
    hand_over(node, manifest).await;
    // With the shard's final manifest in the write-ahead journal, a takeover can skip the shard's
    // log blocks. This write also records the metadata store revision of the handover.
    if node.shards.borrow().contains_key(&number) {
        node.journal.commit_manifests([number]).await;
    }
    // Remove the shard only now: until the metadata store has the shard's final manifest, a broker
    // that takes over must find it in the journal.
    node.shards.borrow_mut().remove(&number);
}

/// Loads a shard from the bucket with [`BucketFileService::load`], retrying for as long as
/// `is_wanted` returns true.
async fn load<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    manifest: &ShardStorageManifest,
    is_wanted: impl Fn() -> bool,
) -> Option<RecoveredBucketShardState> {
    let (number, mut loaded) = (manifest.shard, None);
    let mut backoff = Backoff::new(RELOAD_MS, STUCK_RELOAD_MS);
    let forget_error = || {
        let errors = &mut node.status.borrow_mut().load_errors;
        errors.extract_if(.., |(shard, _)| *shard == number).count() > 0
    };
    let packing =
        RecoveryMemoryLimits::within(node.host.memory(), node.config.shards).beside_clients();
    let most = (node.host.memory() / MEMORY_PER_LOAD).clamp(LOADS_MIN, LOADS_MAX);
    let place = (node.host.memory() / 4 / most).max(1);
    let places = load_bytes(manifest).div_ceil(place) as usize;
    while is_wanted() {
        let own = manifest.clone();
        let load = node
            .reads
            .run_for(number, async move |files: Rc<BucketFileService<_>>| {
                files.load(&own, packing).await
            });
        let error = match node.loads.run_as(places, most as usize, load).await {
            Ok(found) => {
                loaded = Some(found);
                break;
            }
            Err(error) => error,
        };
        let is_stuck = !matches!(error, ShardRecoveryError::Log(WalError::Bucket(_)));
        let error = error.to_string();
        if !forget_error() || (is_stuck && backoff.delay() == RELOAD_MS) {
            let error = error.replace(REMEDY, CLUSTER_REMEDY);
            tracing::error!(
                shard = number,
                "the shard cannot be loaded, will retry: {error}"
            );
        }
        node.status
            .borrow_mut()
            .load_errors
            .push((number, error.replace(&format!(". {REMEDY}"), "")));
        if is_stuck {
            stuck::note_load(node, manifest, true);
            backoff.increase();
        } else {
            // Test the bucket with a write: if the write stalls, the broker gives up its lease, and
            // another broker gets the shard.
            node.journal.probe(node.now());
        }
        node.until_within(backoff.delay(), |_| !is_wanted()).await;
    }
    forget_error();
    stuck::note_load(node, manifest, false);
    loaded
}

/// Assigns a shard to a core thread after committing its manifest to the write-ahead journal. The
/// commit proves that no other broker has taken over from this broker.
async fn attach<H: ClusterNodeEnvironment>(
    node: &Rc<ClusterNode<H>>,
    mut manifest: ShardStorageManifest,
    recovered: RecoveredBucketShardState,
) -> Rc<OwnedTopicShard> {
    let (number, epoch, last, state) = (
        manifest.shard,
        manifest.epoch,
        manifest.last,
        recovered.state,
    );
    // Each topic opens a ledger with its first message.
    let reserve = LEDGERS_MIN.max(2 * state.topic_count() as u64);
    let floor = state.last_ledger().max(node.config.ledger_floor) + 1;
    let (ids, mark) = LedgerIdAllocator::begin(
        number,
        node.config.shards,
        Some(&manifest.ledger_mark),
        floor,
        reserve,
    );
    manifest.ledger_mark = mark;
    manifest.namespaces = Some(NamespaceBloomFilter::of(&state, last));
    let needed = LiveShardFileSet {
        manifest,
        segments: Arc::new(recovered.segments),
        sizes: Arc::new(state.tables.sizes().collect()),
        jobs: Vec::new(),
    };

    let (sender, notices) = mpsc::unbounded();
    let shard = Rc::new(OwnedTopicShard::new(&needed, &state, sender));
    node.shards.borrow_mut().insert(number, Rc::clone(&shard));
    node.journal.commit_manifests([number]).await;
    tracing::debug!(
        shard = number,
        epoch,
        topics = state.topic_count(),
        "shard loaded"
    );
    let format = node.replica.borrow().cluster.0.written_format();
    let wal = BucketWal::new(node.handle(), notices, number, epoch, last, format);
    node.host.attach(RecoveredTopicShard { state, ids, wal });
    node.status.borrow_mut().shards_loaded += 1;
    shard.ask_for_checkpoint_if_due();
    shard
}

/// Transfers the shard to its next owner, or leaves it unassigned. Returns once the local copy of
/// the metadata shows that this ownership epoch has ended.
async fn hand_over<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    manifest: ShardStorageManifest,
) {
    let (number, me) = (manifest.shard, node.me.get());
    loop {
        let (seen, check, record) = {
            let replica = node.replica.borrow();
            let is_mine = |(it, _): &&(ShardRecord, u64)| {
                (it.owner, it.manifest.epoch) == (me, manifest.epoch)
            };
            let Some((record, revision)) = replica.shard(number).filter(is_mine) else {
                return;
            };
            let record = ShardRecord {
                manifest: manifest.clone(),
                ..record.clone()
            };
            let check = MetadataTxnCheck::Revision(key(SHARDS, number), *revision);
            (
                replica.revision,
                check,
                record.given_to(replica.move_target(&record)),
            )
        };
        let put = MetadataTxnOp::Put(key(SHARDS, number), record.encode_to_vec().into(), None);
        node.wait_after_commit(seen, &node.etcd.commit(&[check], &[put]).await)
            .await;
    }
}

/// Periodically reports the write rate of each of this broker's shards to the leader.
pub(crate) async fn report_load<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let mut averages = BTreeMap::<u32, u64>::new();
    loop {
        node.sleep(RATE_MS).await;
        let (mut record, mut has_changed) = (BrokerLoadRecord::default(), false);
        let before = std::mem::take(&mut averages);
        for (number, shard) in node.shards.borrow().iter() {
            let reported = node
                .replica
                .borrow()
                .rates
                .get(*number as usize)
                .copied()
                .unwrap_or(0);
            let average = before.get(number).copied().unwrap_or(reported);
            let average = (average * (RATE_SAMPLES - 1) + shard.written.take() * 1000 / RATE_MS)
                / RATE_SAMPLES;
            averages.insert(*number, average);
            record
                .rates
                .insert(*number, average / RATE_UNIT * RATE_UNIT);
            has_changed |= average / RATE_UNIT != reported / RATE_UNIT;
        }
        let put = MetadataTxnOp::Put(
            key(LOADS, node.me.get()),
            record.encode_to_vec().into(),
            Some(node.lease.id.get()),
        );
        if has_changed && let Err(error) = node.etcd.commit(&[], &[put]).await {
            tracing::debug!(%error, "cannot report the load, will retry");
        }
    }
}
