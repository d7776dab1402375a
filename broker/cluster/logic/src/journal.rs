//! Writes a broker's journal: the log blocks and manifests of all its shards, in numbered objects.
//!
//! An object is created only if it does not exist, and is committed once it and all earlier objects
//! are stored. After another process has put a fence at some number, no object from that number on
//! can be committed.
//!
//! The journal also contains the metadata, so that a restore does not need the metadata store.
//! Metadata changes are written ahead of all queued blocks, even when the journal is full, so no
//! message is committed before its schema.
//!
//! During a [`detour`], blocks go to a faster store such as PostgreSQL, where the objects are
//! called *rows*. The bucket receives everything else within a second.

mod adoption;
mod backlog;
mod changes;
pub(crate) mod detour;
mod fitness;
mod pace;
mod rows;
mod times;
mod upload;

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use vela_base::invariant::{invariant, subtract};
use vela_log::block::Block;
use vela_object_store::ObjectStoreError;

use self::backlog::{JournalCommitWaitList, JournalPayload, JournalWriteQueue};
use self::changes::PendingMetadataChangeSet;
pub use self::detour::LowLatencyStoreConfig;
use self::pace::{JournalWriteQueueStats, JournalWriteRateLimiter};
use self::rows::JournalRowTracker;
use self::times::RecentWriteLatencies;
use self::upload::JournalWriteRetryState;
use crate::files::packed;
use crate::format::{
    JournalObject, JournalObjectKind, LowLatencyJournalRange, ShardStorageManifest,
};
use crate::host::ClusterNodeEnvironment;
use crate::node::{ClusterNode, ClusterNodeConfig, ClusterNodeExitReason};
use crate::reader::create_fence;
use crate::rounds::SegmentUploadState;
use crate::shard::OwnedTopicShard;
use crate::tasks::{LocalSemaphore, LocalTaskNotifier};

/// Maximum number of concurrent, uncommitted writes to a broker's write-ahead journal. Other
/// brokers rely on this value when they stop a failed broker's writes, so it is part of the storage
/// format.
pub(crate) const WINDOW: u64 = 8;
/// Approximate size in bytes of the log blocks in one object of the broker's write-ahead journal.
/// Also limited to an eighth of the journal's memory limit.
const OBJECT_BYTES: u64 = 8 << 20;
/// When the log blocks in memory reach their limit, an extra `1 / RESERVE_PART` of the limit is
/// still accepted. The core threads then stop reading from high-volume producers, so this reserve
/// goes to low-volume producers.
const RESERVE_PART: u64 = 8;
/// Hard upper bound in bytes on one object of the broker's write-ahead journal, however large its
/// last log block is.
pub(crate) const OBJECT_BYTES_MAX: u64 = 1 << 30;
/// Interval in milliseconds between the empty writes to the broker's write-ahead journal that
/// detect whether another broker has taken over its shards.
pub(crate) const PROBE_MS: u64 = 1000;
/// Maximum delay in milliseconds until another object of the write-ahead journal follows one with
/// metadata changes or log blocks. Only a later object proves that an object was committed. Until
/// then, losing the object would look like the end of the journal.
const FOLLOW_MS: u64 = 1000;

/// An in-flight write of one object of the broker's write-ahead journal.
struct PendingJournalWrite {
    began_ms: u64,
    attempts: JournalWriteRetryState,
    is_stored: bool,
    load: JournalPayload,
    /// The sequence number of the last [`JournalWriter::flush`] call that completes when this write
    /// is committed.
    flush: u64,
    detour: Option<LowLatencyJournalRange>,
    /// The send time of the oldest write of log blocks to the low-latency store (such as
    /// PostgreSQL) that this bucket object is the first to record as committed.
    counts_since_ms: Option<u64>,
    /// The metadata store revision up to which the journal has all changes once this object is
    /// committed, or 0 if the object completes no batch of changes.
    revision: u64,
}

#[derive(Default)]
struct JournalWriterState {
    backlog: JournalWriteQueue,
    rows: JournalRowTracker,
    flushes: JournalCommitWaitList,
    /// Whether the next object of the write-ahead journal must be written even if it is empty.
    is_wanted: bool,
    /// Whether the next object of the write-ahead journal must be written without waiting for the
    /// write interval.
    is_urgent: bool,
    /// The time at which another object must be appended to the write-ahead journal, even if it is
    /// empty.
    due_ms: Option<u64>,
    /// Whether the write-ahead journal is closed, so that no further object is written.
    is_closed: bool,
    metadata: PendingMetadataChangeSet,
    /// The metadata store revision up to which the committed journal objects contain all metadata
    /// changes.
    revision: u64,
    /// The latest manifest of each shard in the committed journal objects.
    manifests: BTreeMap<u32, ShardStorageManifest>,
    probed_ms: u64,
    /// All objects of the write-ahead journal below this number are committed.
    committed: u64,
    /// The in-flight writes to the write-ahead journal, starting with object number `committed`.
    writes: VecDeque<PendingJournalWrite>,
    /// Objects of the write-ahead journal below this number are no longer needed.
    first: u64,
    /// Bytes of log blocks that were written to the write-ahead journal and are kept in memory
    /// until they are uploaded as per-shard log segments.
    held: u64,
    /// The part of `held`, the bytes of log blocks in memory, whose write to the write-ahead
    /// journal is committed.
    held_committed: u64,
    /// The start time of the oldest committed journal write whose log blocks are still kept in
    /// memory.
    held_since_ms: Option<u64>,
    /// Whether the memory for log blocks that await their upload was last reported to the rest of
    /// the broker as full.
    is_full: bool,
    /// The time since which the journal's memory has been full, so that high-volume producers wait
    /// for its blocks to be uploaded as log segments.
    full_since_ms: Option<u64>,
    /// Milliseconds spent on failed uploads of log segments while the memory for log blocks was
    /// full.
    wasted_ms: u64,
    /// The time of the last progress: a journal object was committed, or a small test read showed
    /// that the bucket is reachable and only slow.
    progress_ms: u64,
    times: RecentWriteLatencies,
}

impl JournalWriterState {
    fn write(&mut self, number: u64) -> Option<&mut PendingJournalWrite> {
        let index = number.checked_sub(self.committed);
        let write = index.and_then(|index| self.writes.get_mut(index as usize));
        let write = write.filter(|write| !write.is_stored);
        invariant!(
            write.is_some(),
            "object {number} of the journal is not under way"
        );
        write
    }

    fn next(&self) -> u64 {
        self.committed + self.writes.len() as u64
    }

    /// Returns the send time of the oldest write of log blocks that is committed in the low-latency
    /// store (such as PostgreSQL) but not yet recorded by a committed object in the bucket.
    fn uncounted_since_ms(&self) -> Option<u64> {
        let under_way = self.writes.iter().find_map(|it| it.counts_since_ms);
        under_way.or(self.rows.uncounted_since_ms)
    }

    /// Returns the bytes of queued log blocks, or 0 if the journal's memory is exhausted and the
    /// blocks must wait until earlier blocks are uploaded as log segments.
    fn admitted_bytes(&self, config: &ClusterNodeConfig) -> u64 {
        match self.held < config.held_bytes + config.held_bytes / RESERVE_PART {
            true => self.backlog.bytes(),
            false => 0,
        }
    }

    fn is_large(&self, config: &ClusterNodeConfig) -> bool {
        let is_full = self.held_committed > 0 && self.held >= config.held_bytes;
        is_full || self.held_committed >= config.held_bytes / 2
    }

    /// Takes the payload of the next write to the write-ahead journal from the queue, with about
    /// `most` bytes of log blocks if there is memory for them.
    fn take_load<H: ClusterNodeEnvironment>(
        &mut self,
        node: &ClusterNode<H>,
        most: u64,
        now_ms: u64,
    ) -> JournalPayload {
        let most = most.min(self.admitted_bytes(&node.config));
        let load = self.backlog.take(&node.shards.borrow(), most);
        self.held += load.bytes;
        if self.held >= node.config.held_bytes {
            self.full_since_ms.get_or_insert(now_ms);
        }
        node.host.holds(self.held);
        load
    }

    /// Notifies the shards that the log blocks in `load` are committed. Returns whether a task of
    /// the cluster node may be waiting for this commit.
    fn commit_load(&mut self, load: &JournalPayload, began_ms: u64) -> bool {
        let mut is_awaited = self.backlog.tickets.serve(load.ticket);
        self.held_committed += load.bytes;
        if load.bytes > 0 && self.held_since_ms.is_none() {
            (self.held_since_ms, is_awaited) = (Some(began_ms), true);
        }
        for (shard, block) in &load.blocks {
            shard.commit(block.clone());
            is_awaited |= shard.is_closed();
        }
        load.blocks.iter().for_each(|(it, _)| it.report_commits());
        is_awaited
    }
}

/// The committed position of the write-ahead journal at the moment when an upload of its log blocks
/// as per-shard log segments begins.
#[derive(Clone, Copy)]
pub(crate) struct JournalUploadPosition {
    pub(crate) number: u64,
    row: u64,
    bytes: u64,
}

#[derive(Default)]
pub(crate) struct JournalWriter {
    state: RefCell<JournalWriterState>,
    /// Notified when there may be data to write to the write-ahead journal in the bucket.
    work: LocalTaskNotifier,
    /// Notified when there may be data to write to the write-ahead journal in the low-latency
    /// store, such as PostgreSQL.
    row_work: LocalTaskNotifier,
    /// Held by the task that switches the write-ahead journal between the bucket and the
    /// low-latency store (such as PostgreSQL), for as long as the journal may have rows in that
    /// store.
    switch: LocalSemaphore,
    /// Notified when journal objects are committed or released, or when an upload of log segments
    /// is requested or its result is published in the metadata store.
    pub(crate) progress: LocalTaskNotifier,
    pub(crate) rounds: SegmentUploadState,
}

impl JournalWriter {
    pub(crate) fn append(&self, shard: Rc<OwnedTopicShard>, block: Block) {
        let mut state = self.state.borrow_mut();
        state.backlog.push(shard, packed(&block));
        self.notify_writer(&state);
    }

    /// Notifies the rest of the broker when the journal's memory becomes full, including queued log
    /// blocks, or has capacity again.
    pub(crate) fn report_journal_full<H: ClusterNodeEnvironment>(&self, node: &ClusterNode<H>) {
        let mut state = self.state.borrow_mut();
        let is_full = state.held + state.backlog.bytes() >= node.config.held_bytes;
        if state.held >= node.config.held_bytes {
            state.full_since_ms.get_or_insert(node.now());
        }
        if std::mem::replace(&mut state.is_full, is_full) != is_full {
            node.host.journal_filled(is_full);
        }
    }

    /// Wakes the task that currently consumes the write queue: the writer for the low-latency store
    /// (such as PostgreSQL) or the writer for the bucket.
    fn notify_writer(&self, state: &JournalWriterState) {
        match state.rows.is_open() {
            true => self.row_work.notify(),
            false => self.work.notify(),
        }
    }

    /// Schedules the manifests of `shards` to be written to the write-ahead journal before any log
    /// block that is appended later. Returns a sequence number for awaiting the commit.
    pub(crate) fn note_manifests(&self, shards: impl IntoIterator<Item = u32>) -> u64 {
        let mut state = self.state.borrow_mut();
        self.notify_writer(&state);
        state.backlog.note_manifests(shards)
    }

    /// Writes the manifests of `shards` to the write-ahead journal and waits until they are
    /// committed, so that a broker that takes over these shards will find them.
    pub(crate) async fn commit_manifests(&self, shards: impl IntoIterator<Item = u32>) {
        let ticket = self.note_manifests(shards);
        let is_served = || self.state.borrow().backlog.tickets.is_served(ticket);
        self.progress.until(is_served).await;
    }

    /// Requests that an object be appended to the write-ahead journal in the bucket, even if it is
    /// empty.
    pub(crate) fn want_object(&self) {
        self.state.borrow_mut().is_wanted = true;
        self.work.notify();
    }

    /// Waits until the write-ahead journal in the bucket has the current metadata, and records
    /// which of its rows are in the low-latency store (such as PostgreSQL).
    pub(crate) async fn flush(&self) {
        let ticket = self.state.borrow_mut().flushes.issue();
        self.state.borrow_mut().is_urgent = true;
        self.want_object();
        let is_served = || self.state.borrow().flushes.is_served(ticket);
        self.progress.until(is_served).await;
    }

    /// Returns the number of committed objects in the write-ahead journal, and the latest committed
    /// manifest of each shard for which `has` returns true.
    pub(crate) fn committed_manifests(
        &self,
        has: impl Fn(u32) -> bool,
    ) -> (u64, Vec<ShardStorageManifest>) {
        let mut state = self.state.borrow_mut();
        state.manifests.retain(|shard, _| has(*shard));
        (state.committed, state.manifests.values().cloned().collect())
    }

    /// Queues metadata keys, each with the revision of its change, to be written to the journal. If
    /// `is_whole` is set, any other key may have changed too.
    pub(crate) fn note_metadata<'a>(
        &self,
        keys: impl Iterator<Item = (&'a str, u64)> + Clone,
        is_whole: bool,
        now_ms: u64,
    ) {
        let mut state = self.state.borrow_mut();
        let note = |changes: &mut PendingMetadataChangeSet| match is_whole {
            true => changes.note_all(),
            false => (keys.clone()).for_each(|(key, revision)| changes.note(key, revision)),
        };
        note(&mut state.metadata);
        if state.rows.is_open() {
            note(&mut state.rows.metadata);
        }
        state.due_ms.get_or_insert(now_ms + FOLLOW_MS);
        self.work.notify();
    }

    /// Waits until the recorded metadata change at `revision` is in the bucket. The write skips the
    /// write interval, because an admin call makes its changes sequentially.
    pub(crate) async fn commit_metadata(&self, revision: u64) {
        if !self.state.borrow().metadata.is_empty() {
            self.state.borrow_mut().is_urgent = true;
            self.want_object();
        }
        let is_committed = || self.state.borrow().revision >= revision;
        self.progress.until(is_committed).await;
    }

    /// Requests a write to the write-ahead journal, possibly empty, to detect that another broker
    /// has taken over or that the bucket is down. Rate-limited to one per `PROBE_MS`.
    pub(crate) fn probe(&self, now_ms: u64) {
        let mut state = self.state.borrow_mut();
        if now_ms >= state.probed_ms + PROBE_MS && state.writes.is_empty() {
            (state.probed_ms, state.is_wanted) = (now_ms, true);
            self.work.notify();
        }
    }

    pub(crate) fn bytes_in_memory(&self) -> u64 {
        self.state.borrow().held
    }

    pub(crate) fn first(&self) -> u64 {
        self.state.borrow().first
    }

    /// Returns the range of the write-ahead journal's rows in the low-latency store (such as
    /// PostgreSQL), as recorded by the last committed object in the bucket.
    pub(crate) fn stated_detour(&self) -> Option<LowLatencyJournalRange> {
        self.state.borrow().rows.stated()
    }

    pub(crate) fn wait_ms(&self, now_ms: u64) -> u64 {
        self.state
            .borrow()
            .writes
            .front()
            .map_or(0, |write| now_ms - write.began_ms)
    }

    /// Returns for how many milliseconds the journal writes, or the log segment uploads that block
    /// publishes, have made no progress. Slow writes count as progress.
    pub(crate) fn stalled_ms(&self, now_ms: u64) -> u64 {
        let state = self.state.borrow();
        let writes = self
            .wait_ms(now_ms)
            .min(now_ms.saturating_sub(state.progress_ms));
        // Give less weight to time lost in failed log segment uploads: uploading all shards takes
        // far more requests that can fail than one write to the write-ahead journal.
        writes.max(state.wasted_ms / WINDOW)
    }

    pub(crate) fn note_failed_round(&self, began_ms: u64, now_ms: u64) {
        let mut state = self.state.borrow_mut();
        state.wasted_ms += state
            .full_since_ms
            .map_or(0, |since| now_ms - since.max(began_ms));
    }

    pub(crate) fn cut(&self) -> JournalUploadPosition {
        let state = self.state.borrow();
        JournalUploadPosition {
            number: state.committed,
            row: state.rows.committed(),
            bytes: state.held_committed,
        }
    }

    /// Returns whether enough log blocks have accumulated in memory to start uploading them as log
    /// segments.
    pub(crate) fn needs_upload_round(&self, config: &ClusterNodeConfig) -> bool {
        self.state.borrow().is_large(config)
    }

    /// Marks the write-ahead journal's rows before `cut` in the low-latency store as obsolete, and
    /// waits until the bucket has the shard manifests and no longer refers to those rows. Requires
    /// that all log blocks before `cut` are in log segments and the manifests are committed.
    pub(crate) async fn release_rows(&self, cut: JournalUploadPosition) {
        if self.state.borrow().rows.is_needed() {
            self.state.borrow_mut().rows.note_uploaded(cut.row);
            self.flush().await;
        }
    }

    pub(crate) fn held_since_ms(&self) -> Option<u64> {
        self.state.borrow().held_since_ms
    }

    /// Frees the memory of the write-ahead journal before `cut`, and marks those objects as
    /// obsolete. Requires that all log blocks before `cut` are in log segments, and that all shard
    /// manifests were written again after `cut`.
    pub(crate) fn release_before(&self, cut: JournalUploadPosition, began_ms: u64) {
        let mut state = self.state.borrow_mut();
        let (number, held) = (cut.number, state.first..=state.committed);
        if !invariant!(
            held.contains(&number),
            "the journal is cut at {number}, outside of {held:?}"
        ) {
            return;
        }
        (state.first, state.wasted_ms) = (number, 0);
        subtract!(state.held, cut.bytes, "bytes of the journal");
        subtract!(
            state.held_committed,
            cut.bytes,
            "committed bytes of the journal"
        );
        state.held_since_ms = (state.held_committed > 0).then_some(began_ms);
        state.full_since_ms = None;
        self.notify_writer(&state);
        self.progress.notify();
    }
}

fn object_bytes(config: &ClusterNodeConfig) -> u64 {
    OBJECT_BYTES.min(config.held_bytes / 8).max(1)
}

/// Runs the task that writes the broker's write-ahead journal to the bucket.
pub(crate) async fn write<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let (journal, config) = (&node.journal, &node.config);
    let (most, mut pace) = (
        object_bytes(config),
        JournalWriteRateLimiter::new(config.beat_ms),
    );
    let demand = || {
        let state = journal.state.borrow();
        let (takes_load, bytes) = (!state.rows.is_open(), state.admitted_bytes(config));
        let has_load = bytes > 0 || state.backlog.tickets.wants_object();
        JournalWriteQueueStats {
            has_work: state.is_wanted || (takes_load && has_load),
            is_urgent: state.is_urgent || (takes_load && bytes >= most),
            under_way: state.writes.len(),
        }
    };
    node.spawn(upload::watch);
    node.spawn(follow_up);
    loop {
        pace.next(node.clock(), &journal.work, &demand).await;
        if journal.state.borrow().is_closed {
            return;
        }
        let (number, content) = build(&node, most);
        let end = journal.cut().number + WINDOW;
        if !invariant!(
            number < end,
            "object {number} of the journal is beyond its window, which ends at {end}"
        ) {
            return give_up(&node);
        }
        node.spawn(|node| upload::put(node, number, content));
        journal.work.notify();
    }
}

/// Requests another write to the write-ahead journal at `due_ms`, unless one has happened by then.
/// The later object proves that the earlier objects were committed.
async fn follow_up<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let journal = &node.journal;
    let due = || journal.state.borrow().due_ms;
    loop {
        match due().map(|due| due.saturating_sub(node.now())) {
            None => journal.work.until(|| due().is_some()).await,
            Some(0) => {
                journal.state.borrow_mut().due_ms = None;
                journal.want_object();
            }
            Some(wait) => node.sleep(wait).await,
        }
    }
}

/// Closes the write-ahead journal of a broker that has no shards left, after it has stopped using
/// the low-latency store. Returns the object number of the journal's end marker (fence).
pub(crate) async fn close<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
) -> Result<u64, ObjectStoreError> {
    let journal = &node.journal;
    detour::until_ended(node).await;
    journal.state.borrow_mut().is_closed = true;
    let is_quiet = || journal.state.borrow().writes.is_empty();
    journal.progress.until(is_quiet).await;
    let end = journal.cut().number;
    let fence = JournalObject::fence(end, node.etcd.guard().stamp());
    create_fence(&node.bucket, node.me.get(), end, &fence).await?;
    Ok(end)
}

/// Builds the next journal object with about `most` bytes of metadata, and as many bytes of log
/// blocks if the journal has capacity. Returns the object's number and content.
fn build<H: ClusterNodeEnvironment>(node: &ClusterNode<H>, most: u64) -> (u64, Bytes) {
    let mut state = node.journal.state.borrow_mut();
    let (number, began_ms) = (state.next(), node.now());
    let metadata = state.metadata.take(&node.replica.borrow(), most);
    let revision = (metadata.iter().rfind(|it| it.is_last)).map_or(0, |it| it.upto);
    let is_behind = !state.metadata.is_empty();
    let mut load = match state.rows.is_open() {
        true => JournalPayload::default(),
        false => state.take_load(node, if is_behind { 0 } else { most }, began_ms),
    };
    let detour = state.rows.state_in(&mut load, !is_behind);
    let content = load.encode(JournalObject {
        committed: state.committed,
        first: state.first,
        stamp: node.etcd.guard().stamp(),
        metadata,
        detour: detour.clone(),
        kind: JournalObjectKind::Data.into(),
        ..JournalObject::default()
    });
    let flush = if is_behind { 0 } else { state.flushes.take() };
    let counts_since_ms = state.rows.uncounted_since_ms.take();
    state.writes.push_back(PendingJournalWrite {
        began_ms,
        attempts: JournalWriteRetryState::new(began_ms),
        is_stored: false,
        load,
        flush,
        detour,
        counts_since_ms,
        revision,
    });
    (state.is_wanted, state.is_urgent, state.due_ms) = (is_behind, is_behind, None);
    (number, content)
}

/// Stops the cluster node after a violated invariant, so that no further write is confirmed. The
/// broker that takes over its shards then relies only on the bucket's content.
pub(crate) fn give_up<H: ClusterNodeEnvironment>(node: &ClusterNode<H>) {
    node.end(ClusterNodeExitReason::Fenced(
        "its journal has broken an invariant".into(),
    ));
}

/// Marks object `number` of the write-ahead journal as stored, and commits all objects that no
/// longer have a gap before them. Returns whether any object was committed.
fn commit<H: ClusterNodeEnvironment>(node: &ClusterNode<H>, number: u64) -> bool {
    let mut state = node.journal.state.borrow_mut();
    let before = state.committed;
    match state.write(number) {
        Some(write) => write.is_stored = true,
        None => give_up(node),
    }
    while let Some(write) = state.writes.pop_front_if(|write| write.is_stored) {
        state.committed += 1;
        state.progress_ms = node.now();
        state.revision = state.revision.max(write.revision);
        state.flushes.serve(write.flush);
        state.rows.note_stated(write.detour);
        if write.load.bytes > 0 {
            state.due_ms.get_or_insert(node.now() + FOLLOW_MS);
        }
        state.commit_load(&write.load, write.began_ms);
        state.manifests.extend(write.load.manifests);
    }
    node.journal.row_work.notify();
    node.journal.work.notify();
    node.journal.progress.notify();
    state.committed > before
}
