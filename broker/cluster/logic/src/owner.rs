//! The life of a shard at its owner: loading it, serving it, and handing it over.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use futures_channel::mpsc;
use futures_util::future::join;
use prost::Message;
use vela_base::backoff::Backoff;
use vela_log::idle::Packing;
use vela_log::wal::WalError;
use vela_log::{CLUSTER_REMEDY, Feature, LedgerIds, REMEDY, RecoverError};

use crate::files::{Files, Needed, Recovered, load_bytes};
use crate::format::{LOADS, LoadRecord, Manifest, Namespaces, SHARDS, ShardRecord, key};
use crate::host::Host;
use crate::node::{Loaded, Node, RETRY_MS};
use crate::replica::Replica;
use crate::shard::{self, Shard};
use crate::store::{Check, CoordinationStore, Op};
use crate::{BrokerId, BucketWal, rollback, stuck};

/// Shards that are loaded at once; further ones wait. Fewer, if their downloads would take more than a quarter of the memory.
const LOADS_MAX: u64 = 32;
/// Each load has connections, so a broker loads one shard at once for so many bytes of its memory, and at least `LOADS_MIN`.
const MEMORY_PER_LOAD: u64 = 32 << 20;
const LOADS_MIN: u64 = 8;
/// Ledger ids that a new owner reserves for a shard, at least.
const LEDGERS_MIN: u64 = 1024;
/// Until a shard that could not be loaded is tried again, milliseconds.
const RELOAD_MS: u64 = 1000;
/// With each attempt that meets damage the pause doubles, up to this.
const STUCK_RELOAD_MS: u64 = 15_000;
/// A new owner sweeps after this time, when the last one's requests have ended, milliseconds.
const SWEEP_MS: u64 = 60_000;
/// Time between two measurements of the shards' rates, milliseconds.
const RATE_MS: u64 = 10_000;
/// A rate is an average over about so many measurements.
const RATE_SAMPLES: u64 = 6;
/// Rates are reported in units of so many bytes per second, so that a quiet cluster writes nothing to etcd.
const RATE_UNIT: u64 = 4096;

/// Starts a task for each shard that etcd gives this broker.
pub(crate) async fn own_all<H: Host>(node: Rc<Node<H>>) {
    let owned = Rc::new(RefCell::new(BTreeSet::new()));
    loop {
        let mut new = Vec::new();
        let find_new = |replica: &Replica| {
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

/// Whether a shard is to leave this broker, and for which one.
fn destination<H: Host>(node: &Node<H>, replica: &Replica, shard: u32) -> Option<Option<BrokerId>> {
    let next = replica
        .shard(shard)
        .and_then(|(record, _)| replica.next(record));
    let is_last = node.lease.leaving.get() && replica.takers().all(|id| id == node.me.get());
    (next.is_some() || is_last || replica.is_under_repair(shard)).then_some(next)
}

async fn own<H: Host>(node: &Rc<Node<H>>, mut manifest: Manifest) {
    let number = manifest.shard;
    let is_to_leave = |replica: &Replica| destination(node, replica, number).is_some();
    // A broker that is stopping may be about to give up its journal.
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
    // The last manifest lets a reader of the journal drop the shard's blocks, and the object has the hand-over's stamp.
    if node.shards.borrow().contains_key(&number) {
        node.journal.commit_manifests([number]).await;
    }
    // Only now: until etcd has the manifest, a take-over must find it in the journal.
    node.shards.borrow_mut().remove(&number);
}

/// [`Files::load`], again and again while the shard is wanted here.
async fn load<H: Host>(
    node: &Node<H>,
    manifest: &Manifest,
    is_wanted: impl Fn() -> bool,
) -> Option<Recovered> {
    let (number, mut loaded) = (manifest.shard, None);
    let mut backoff = Backoff::new(RELOAD_MS, STUCK_RELOAD_MS);
    let forget_error = || {
        let errors = &mut node.status.borrow_mut().load_errors;
        errors.extract_if(.., |(shard, _)| *shard == number).count() > 0
    };
    let packing = Packing::within(node.host.memory(), node.config.shards).beside_clients();
    let most = (node.host.memory() / MEMORY_PER_LOAD).clamp(LOADS_MIN, LOADS_MAX);
    let place = (node.host.memory() / 4 / most).max(1);
    let places = load_bytes(manifest).div_ceil(place) as usize;
    while is_wanted() {
        let own = manifest.clone();
        let load = node
            .reads
            .run_for(number, async move |files: Rc<Files<_>>| {
                files.load(&own, packing).await
            });
        let error = match node.loads.run_as(places, most as usize, load).await {
            Ok(found) => {
                loaded = Some(found);
                break;
            }
            Err(error) => error,
        };
        let is_stuck = !matches!(error, RecoverError::Log(WalError::Bucket(_)));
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
            // If it cannot reach the bucket, the write that this begins costs it the lease, and another broker gets the shard.
            node.journal.probe(node.now());
        }
        node.until_within(backoff.delay(), |_| !is_wanted()).await;
    }
    forget_error();
    stuck::note_load(node, manifest, false);
    loaded
}

/// Gives a shard to a core, once the journal has its manifest. That proves that nobody has taken this broker over.
async fn attach<H: Host>(
    node: &Rc<Node<H>>,
    mut manifest: Manifest,
    recovered: Recovered,
) -> Rc<Shard> {
    let (number, epoch, last, state) = (
        manifest.shard,
        manifest.epoch,
        manifest.last,
        recovered.state,
    );
    // Each topic opens a ledger with its first message.
    let reserve = LEDGERS_MIN.max(2 * state.topic_count() as u64);
    let floor = state.last_ledger().max(node.config.ledger_floor) + 1;
    let (ids, mark) = LedgerIds::begin(
        number,
        node.config.shards,
        Some(&manifest.ledger_mark),
        floor,
        reserve,
    );
    manifest.ledger_mark = mark;
    manifest.namespaces = Some(Namespaces::of(&state, last));
    let needed = Needed {
        manifest,
        segments: Arc::new(recovered.segments),
        sizes: Arc::new(state.tables.sizes().collect()),
        jobs: Vec::new(),
    };

    let (sender, notices) = mpsc::unbounded();
    let shard = Rc::new(Shard::new(&needed, &state, sender));
    node.shards.borrow_mut().insert(number, Rc::clone(&shard));
    node.journal.commit_manifests([number]).await;
    tracing::debug!(
        shard = number,
        epoch,
        topics = state.topic_count(),
        "shard loaded"
    );
    let mut format = node.replica.borrow().cluster.0.written_format();
    // A restore may have continued a point from before the upgrade with journals from after it.
    if !state.tables.catalog_list().is_empty() {
        format = format.max(Feature::Catalogs.format());
    }
    let wal = BucketWal::new(node.handle(), notices, number, epoch, last, format);
    node.host.attach(Loaded { state, ids, wal });
    node.status.borrow_mut().shards_loaded += 1;
    shard.ask_for_checkpoint_if_due();
    if epoch > 1 {
        node.spawn(|node| sweep(node, Rc::clone(&shard), needed));
    }
    shard
}

async fn sweep<H: Host>(node: Rc<Node<H>>, shard: Rc<Shard>, needed: Needed) {
    let needed = Arc::new(needed);
    while !node
        .until_within(SWEEP_MS, |it| shard.is_closed() || it.has_points())
        .await
    {
        let needed = Arc::clone(&needed);
        match node
            .writes
            .run_for(shard.number, async move |files: Rc<Files<_>>| {
                files.sweep(&needed).await
            })
            .await
        {
            Ok(()) => return,
            Err(error) => {
                tracing::warn!(shard = shard.number, %error, "cannot look for leftover objects")
            }
        }
    }
}

/// Gives the shard to its next owner, or to nobody. Returns when the replica shows that this epoch is over.
async fn hand_over<H: Host>(node: &Node<H>, manifest: Manifest) {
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
            let check = Check::Revision(key(SHARDS, number), *revision);
            (
                replica.revision,
                check,
                record.given_to(replica.next(&record)),
            )
        };
        let put = Op::Put(key(SHARDS, number), record.encode_to_vec().into(), None);
        node.settle(seen, &node.etcd.commit(&[check], &[put]).await)
            .await;
    }
}

/// Tells the leader how much each shard of this broker writes.
pub(crate) async fn report_load<H: Host>(node: Rc<Node<H>>) {
    let mut averages = BTreeMap::<u32, u64>::new();
    loop {
        node.sleep(RATE_MS).await;
        let (mut record, mut has_changed) = (LoadRecord::default(), false);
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
        let put = Op::Put(
            key(LOADS, node.me.get()),
            record.encode_to_vec().into(),
            Some(node.lease.id.get()),
        );
        if has_changed && let Err(error) = node.etcd.commit(&[], &[put]).await {
            tracing::debug!(%error, "cannot report the load, will retry");
        }
    }
}
