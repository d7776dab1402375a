//! A shard and its log: writes, commits, failures, reads, and checkpoints.

use std::collections::BTreeMap;

use vela_base::invariant::{broken, invariant, subtract};
use vela_limiter::Reason;
use vela_log::block::Block;
use vela_log::sorted::BackgroundIoTask;
use vela_log::wal::{DiskSpaceState, WalError, WalSegment};
use vela_log::{REMEDY, TopicId};
use vela_metadata::Table;

use super::damage::DamagedDataLocation;
use super::directory::LoadedTopicMap;
use super::{Shard, ShardContext, definitions, loading};
use crate::admin::AdminResponse;
use crate::base::error_code;
use crate::base::timers::ShardTimerAction;
use crate::commit::{AfterCommitAction, BROKEN, CopyOnWriteTopicState, TopicLoadAction};
use crate::context::{MetadataRequest, MetadataWriteRequester};
use crate::message::SessionMessage;
use crate::topic::admin::metrics::note_age;
use crate::topic::commands::{respond, respond_failed};

/// Delay before a failed block read is retried, in milliseconds.
const REREAD_MS: u64 = 1000;
/// The factor by which checkpoint encoding speeds up while disk space is low. Log segment files are
/// freed only after a checkpoint, and no publish is waiting meanwhile.
const SHORT_OF_ROOM_HASTE: usize = 32;
/// Maximum number of responses and receipt batches that a shard sends at a time. One commit in a
/// cluster can release tens of thousands; the rest follow in later event loop iterations.
const ANSWERS_AT_ONCE: usize = 1024;

/// A shard's usage of the resources that it shares with the core's other shards.
#[derive(Copy, Clone, Default, Debug)]
pub(crate) struct ShardResourceUsage {
    /// Bytes of log blocks that are not committed.
    pub(crate) log: usize,
    /// Bytes of log blocks and entries in the read cache.
    pub(crate) cache: usize,
    /// Number of checkpoints being encoded.
    pub(crate) encoding: usize,
}

impl ShardResourceUsage {
    #[inline]
    pub(crate) fn plus(self, other: ShardResourceUsage) -> ShardResourceUsage {
        ShardResourceUsage {
            log: self.log + other.log,
            cache: self.cache + other.cache,
            encoding: self.encoding + other.encoding,
        }
    }

    #[inline]
    pub(crate) fn minus(self, part: ShardResourceUsage) -> ShardResourceUsage {
        ShardResourceUsage {
            log: self.log - part.log,
            cache: self.cache - part.cache,
            encoding: self.encoding - part.encoding,
        }
    }
}

/// Returns the lowest id at or above `from` among the loaded topics and the hidden topics of
/// compacted views.
pub(super) fn first_id(
    topics: &LoadedTopicMap,
    companions: &BTreeMap<TopicId, CopyOnWriteTopicState>,
    from: TopicId,
) -> Option<TopicId> {
    let topic = topics.logged().range(from..).next().map(|(id, _)| *id);
    topic
        .into_iter()
        .chain(companions.range(from..).next().map(|(id, _)| *id))
        .min()
}

impl Shard {
    #[inline]
    pub(crate) fn resource_usage(&self) -> ShardResourceUsage {
        ShardResourceUsage {
            log: self.commits.log.uncommitted_bytes(),
            cache: self.commits.log.cached_bytes(),
            encoding: usize::from(self.commits.checkpoint.is_being_encoded()),
        }
    }

    /// Frees `bytes` of the shard's read cache.
    pub(crate) fn shrink_cache(&mut self, bytes: usize) {
        self.commits.log.shrink(bytes);
    }

    /// Returns whether all appended records are committed and answered, or the log has failed.
    pub(crate) fn is_quiet(&self) -> bool {
        self.commits.is_quiet()
    }

    /// Whether the log block `seq` is being written, and its commit can be expected.
    pub(crate) fn is_writing(&self, seq: u64) -> bool {
        let log = &self.commits.log;
        log.committed() < seq && seq <= log.submitted() && !self.commits.is_stuck()
    }

    /// Ends the shard's event loop iteration: seals the appended records, hands writes and reads to
    /// the runtime, and begins a checkpoint if one is due.
    pub(crate) fn flush(&mut self, cx: &mut ShardContext<'_>) {
        if self.commits.has_committed_answers() {
            self.answer_committed(cx);
        }
        let is_draining = self.is_draining();
        if self.commits.has_idle_news() && !is_draining {
            self.flush_idle(cx);
        }
        let reads = !is_draining || self.reads_in_drain(cx.now.ms);
        self.write_blocks(cx, is_draining);
        let (number, log) = (self.commits.number, &mut self.commits.log);
        let effects = &mut cx.engine.effects;
        // A shard that is about to move leaves its read requests queued in the log, where its next
        // core picks them up.
        if !reads {
            return;
        }
        for seq in log.take_reads() {
            self.requests += 1;
            effects.reads.push((number, seq));
        }
        while let Some(read) = log.next_range_read() {
            self.requests += 1;
            effects.work.push((number, BackgroundIoTask::Ranges(read)));
        }
        while (is_draining || self.commits.catch_up.wants_reads())
            && let Some(query) = log.next_query()
        {
            self.requests += 1;
            effects.work.push((number, BackgroundIoTask::Read(query)));
        }
        if is_draining {
            return;
        }
        if let Some(mark) = log.ids.wanted() {
            self.requests += 1;
            let (token, key) = (
                MetadataWriteRequester::LedgerIds(number),
                Table::Ledgers.key(number),
            );
            effects.metadata.push(MetadataRequest {
                token,
                key,
                value: Some(mark),
                expected: None,
            });
        }
        if std::mem::take(&mut self.commits.offload.has_news) {
            self.merger.survey_soon(cx.now);
        }
        if self
            .commits
            .wants_checkpoint(cx.engine.settings.checkpoint_interval_bytes)
            && !self.merger.is_applying()
        {
            self.commits
                .begin_checkpoint(self.topics.logged().len(), cx.now.ms);
        }
    }

    /// Seals the open block unless it waits for more records, and submits the sealed blocks.
    #[inline]
    fn write_blocks(&mut self, cx: &mut ShardContext<'_>, is_draining: bool) {
        let deferred_until = self.commits.defer_acks(cx.now.ms);
        let (number, log) = (self.commits.number, &mut self.commits.log);
        if is_draining {
            log.end_turn();
        } else if deferred_until.is_some() {
            log.end_turn_unsealed();
            self.beat_at = deferred_until;
        } else {
            self.beat_at = cx.engine.sealing.end_turn(number, log, cx.now);
        }
        while let Some(block) = log.next_write_within(cx.engine.sealing.window_bytes()) {
            cx.engine.effects.writes.push((number, block));
        }
    }

    /// Starts the queued disk reads of unloaded topics' state, and reports newly unloaded topics to
    /// the scheduler of background storage jobs.
    #[cold]
    fn flush_idle(&mut self, cx: &mut ShardContext<'_>) {
        while let Some(next) = self.commits.next_load() {
            match next {
                TopicLoadAction::Read(load) => {
                    self.requests += 1;
                    cx.engine
                        .effects
                        .work
                        .push((self.commits.number, BackgroundIoTask::Load(load)));
                }
                TopicLoadAction::Gone(id) => loading::topic_read(self, cx, id, Ok(())),
            }
        }
        let packed = self.commits.take_newly_packed();
        self.merger.note_packed(packed, &cx.engine.settings, cx.now);
        self.commits.reserve_checkpoint(&cx.engine.account);
    }

    /// Handles the log's request for a checkpoint.
    pub(crate) fn checkpoint_due(&mut self) {
        self.commits.checkpoint.request();
    }

    /// Raises the log's storage format version. Also schedules a check for background jobs, even on
    /// a quiet shard, because the state of unloaded topics may now move to catalog files on disk.
    pub(crate) fn format_raised(&mut self, cx: &ShardContext<'_>, to: vela_log::Format) {
        if to > self.commits.log.format() {
            self.commits.log.set_format(to);
            self.merger.plan_check(&cx.engine.settings, cx.now);
        }
    }

    /// The metadata store has reserved more ledger ids, or could not.
    pub(crate) fn ids_reserved(&mut self, done: bool) {
        subtract!(self.requests, 1, "requests of a shard");
        self.commits.log.ids.reserved(done);
    }

    /// Handles the commit of the log blocks up to `upto`. The blocks up to `synced` would survive a
    /// power loss.
    pub(crate) fn committed(&mut self, cx: &mut ShardContext<'_>, upto: u64, synced: u64) {
        self.commits.commit(upto, synced);
        self.commits.write_times.note(upto, cx.now.ms);
        self.wake_compaction(cx);
        self.answer_committed(cx);
        self.merger.plan_check(&cx.engine.settings, cx.now);
        if self.merger.must_sort(&self.commits, &cx.engine.settings) {
            self.merger.request_survey();
            self.merge(cx);
        }
    }

    /// Runs a bounded batch of the actions that waited for the committed blocks. Later event loop
    /// iterations run the rest.
    fn answer_committed(&mut self, cx: &mut ShardContext<'_>) {
        for _ in 0..ANSWERS_AT_ONCE {
            let Some(pending) = self.commits.next_committed() else {
                break;
            };
            self.complete(cx, pending);
        }
        self.release_sessions(cx);
    }

    fn wake_compaction(&mut self, cx: &mut ShardContext<'_>) {
        if let Some(topic) = cx.common.limits.compactor.write_ended(self.commits.number) {
            self.mark_dirty(topic);
        }
    }

    /// Runs an action that was waiting for a commit. Its topic may have been deleted in the
    /// meantime.
    fn complete(&mut self, shard_cx: &mut ShardContext<'_>, pending: AfterCommitAction) {
        let (topics, mut cx) = self.split(shard_cx);
        match pending {
            AfterCommitAction::Receipts {
                topic,
                producer,
                client,
                run,
                arrived_ms,
                are_new,
            } => {
                let (mut topic, sends) = (topics.find_mut(topic), run.len());
                if let Some(topic) = topic.as_mut().filter(|_| are_new) {
                    topic.confirm(&mut cx, &run, arrived_ms);
                }
                cx.engine
                    .post_to_session(client.session, SessionMessage::Receipts { client, run });
                if let Some(topic) = topic {
                    topic.sends_answered(&mut cx, producer, sends);
                }
            }
            AfterCommitAction::Refused {
                send,
                topic,
                producer,
                refusal,
            } => {
                cx.engine.refuse_send(send, refusal);
                if let Some(topic) = topics.find_mut(topic) {
                    topic.sends_answered(&mut cx, producer, 1);
                }
            }
            AfterCommitAction::Response(topic, response) => {
                respond(topics.find_mut(topic), &mut cx, response)
            }
            AfterCommitAction::Admin(responder, answer) => cx.engine.answer(responder, *answer),
            AfterCommitAction::Definition(id) => definitions::write(self, shard_cx, id),
            AfterCommitAction::Offloadable(files) => {
                let effects = &mut cx.engine.effects;
                effects.offloadable.push((cx.commits.number, *files));
            }
            AfterCommitAction::Drop { segments } => cx
                .engine
                .effects
                .drop_segments
                .push((cx.commits.number, segments)),
        }
    }

    /// Handles a failed log write. A full disk or a lack of file descriptors is transient. Any
    /// other error stops the shard, and fails all requests waiting for its log.
    pub(crate) fn write_failed(&mut self, cx: &mut ShardContext<'_>, error: WalError) {
        cx.engine.counters.log_write_errors += 1;
        self.wake_compaction(cx);
        while self.commits.has_committed_answers() {
            self.answer_committed(cx);
        }
        if let Some(drained) = self.commits.fail(error) {
            // Fail SENDs before open requests, because a client whose PRODUCER is rejected may
            // reuse the producer id immediately.
            let is_send = |pending: &AfterCommitAction| {
                matches!(
                    pending,
                    AfterCommitAction::Receipts { .. } | AfterCommitAction::Refused { .. }
                )
            };
            let (sends, others): (Vec<_>, Vec<_>) = drained.pending.into_iter().partition(is_send);
            for pending in sends.into_iter().chain(others) {
                self.fail_pending(cx, pending);
            }
            for session in drained.held {
                cx.engine
                    .unthrottle_connection(session, Reason::PendingBytes);
            }
            // Wake the topics that wait for reads, because a truncation may be among them, waiting
            // for its last entry.
            self.wake_readers();
        }
        self.cancel_drain(cx);
    }

    fn fail_pending(&mut self, cx: &mut ShardContext<'_>, pending: AfterCommitAction) {
        match pending {
            AfterCommitAction::Receipts {
                topic,
                producer,
                run,
                ..
            } => {
                let target = self.topics.find_mut(topic);
                let error = match target.is_some_and(|it| it.is_replicator(producer)) {
                    true => error_code::OF_REPLICATOR,
                    false => error_code::TEMPORARY,
                };
                for receipt in &run {
                    cx.engine.refuse_send(receipt.send, (error, BROKEN));
                }
                self.with_topic(cx, topic, |topic, cx| {
                    topic.sends_answered(cx, producer, run.len())
                });
            }
            AfterCommitAction::Response(topic, response) => {
                let (topics, mut cx) = self.split(cx);
                respond_failed(topics.find_mut(topic), &mut cx, response);
            }
            AfterCommitAction::Admin(responder, _) => cx
                .engine
                .answer(responder, AdminResponse::Failed(BROKEN.into())),
            AfterCommitAction::Definition(id) => {
                definitions::end(self, cx, id, AdminResponse::Failed(BROKEN.into()))
            }
            refused @ AfterCommitAction::Refused { .. } => self.complete(cx, refused),
            // Do nothing: the log records that allowed deleting or offloading these files may be
            // lost.
            AfterCommitAction::Drop { .. } | AfterCommitAction::Offloadable(_) => {}
        }
    }

    /// Handles the result of reading a log block from the disk.
    pub(crate) fn block_read(
        &mut self,
        cx: &mut ShardContext<'_>,
        seq: u64,
        block: Result<Block, WalError>,
    ) {
        subtract!(self.requests, 1, "requests of a shard");
        match &block {
            Err(error @ WalError::Corrupt { .. }) => {
                self.note_damage(cx, DamagedDataLocation::Block(seq), &error.to_string())
            }
            Ok(block) if block.is_salvaged() => {
                let error = format!(
                    "block {seq} is damaged, and only its intact entries are served. {REMEDY}"
                );
                self.note_damage(cx, DamagedDataLocation::Block(seq), &error);
            }
            _ => {}
        }
        if let Err(error) = self.commits.log.on_block_read(seq, block) {
            self.read_failed(cx, &error);
        }
        self.wake_completed_reads();
    }

    pub(super) fn note_damage(
        &mut self,
        cx: &mut ShardContext<'_>,
        place: DamagedDataLocation,
        error: &str,
    ) {
        self.damage
            .note(cx, &mut self.commits, &mut self.timers, place, error);
    }

    /// Schedules all topics that wait for a disk read to retry after a delay, because an immediate
    /// retry would fail again.
    pub(super) fn read_failed(&mut self, cx: &mut ShardContext<'_>, error: &WalError) {
        // Object store errors are reported by the object store's own thread, and say nothing about
        // the local disk.
        let is_disk = !matches!(error, WalError::Bucket(_));
        cx.engine.counters.log_read_errors += u64::from(is_disk);
        if !std::mem::replace(&mut self.rereading, true) {
            if is_disk {
                tracing::warn!(shard = self.commits.number, %error, "a block of the log cannot be read; it is retried every second");
            }
            self.timers
                .set(cx.now.ms + REREAD_MS, ShardTimerAction::Reread);
        }
    }

    /// Schedules polling of the topics whose reads have completed.
    pub(super) fn wake_completed_reads(&mut self) {
        for id in self.commits.log.take_woken() {
            let Some(key) = self.topics.logged().get(&id).copied() else {
                // The read may be for a compacted view, which does not know its topic, so wake all
                // waiting topics.
                self.wake_readers();
                continue;
            };
            // Record the backlog ages for metrics immediately, because the cache may evict the
            // entries before the event loop iteration ends.
            let (topic, commits) = (&mut self.topics[key], &mut self.commits);
            let mut used = Vec::new();
            self.age_reads
                .retain(|(of, sub)| *of != key || !note_age(topic, commits, *sub, &mut used));
            if commits.readers.remove(&key) {
                self.mark_dirty(key);
            } else {
                // Drop the cached entries that were read only for backlog ages, or metrics scrapes
                // would fill the cache with data that no consumer needs.
                (used.into_iter()).for_each(|at| commits.log.forget_piece(id, at));
            }
        }
    }

    /// Schedules polling of all topics that are waiting for a read.
    pub(super) fn wake_readers(&mut self) {
        for topic in std::mem::take(&mut self.commits.readers) {
            self.mark_dirty(topic);
        }
    }

    /// Continues encoding a checkpoint with the shard's share of the core's encoding rate, and
    /// submits it for writing when ready. `encoding` is the number of checkpoints that share the
    /// rate.
    pub(crate) fn advance_checkpoint(&mut self, cx: &mut ShardContext<'_>, encoding: usize) {
        if self.commits.checkpoint.is_idle() || self.is_draining() {
            return;
        }
        let haste = if self.commits.is_disk_space_low() {
            SHORT_OF_ROOM_HASTE
        } else {
            1
        };
        let rate = cx
            .engine
            .settings
            .checkpoint_bytes_per_ms
            .div_ceil(encoding.max(1));
        let budget = self.commits.checkpoint.begin_part(rate * haste, cx.now.ms);
        self.encode_checkpoint(cx, budget);
        self.commits.reserve_checkpoint(&cx.engine.account);
    }

    /// Encodes a complete checkpoint in one step, as the last action of a graceful shutdown. Does
    /// nothing if the log has failed or a checkpoint is already encoded.
    pub(crate) fn checkpoint_now(&mut self, cx: &mut ShardContext<'_>) {
        self.apply_sort(&mut { usize::MAX });
        let checkpoint = &self.commits.checkpoint;
        if (checkpoint.is_idle() || checkpoint.is_being_encoded()) && !self.commits.is_stuck() {
            self.commits
                .begin_checkpoint(self.topics.logged().len(), cx.now.ms);
            self.encode_checkpoint(cx, Some(usize::MAX));
        }
        // In a cluster, the shard's next owner may already have reserved further ids.
        if cx.engine.is_stopping && cx.engine.cluster.is_none() {
            self.commits.log.ids.release();
        }
    }

    /// Encodes about `budget` more bytes of the running checkpoint, if any are due.
    fn encode_checkpoint(&mut self, cx: &mut ShardContext<'_>, mut budget: Option<usize>) {
        let (commits, topics) = (&mut self.commits, &mut self.topics);
        while let Some(budget) = &mut budget
            && let Some(id) = commits
                .checkpoint
                .next_topic(budget, |from| first_id(topics, &commits.companions, from))
        {
            match (
                topics.logged().get(&id).copied(),
                commits.companions.get_mut(&id),
            ) {
                (Some(key), None) => commits.checkpoint.add(&mut topics[key].state),
                (None, Some(companion)) => commits.checkpoint.add(companion),
                _ => broken!("shard {} has topic {id} twice", commits.number),
            }
        }
        if let Some((seq, bytes)) = commits.take_checkpoint() {
            cx.engine
                .effects
                .checkpoints
                .push((commits.number, seq, bytes));
        }
    }

    /// Handles a checkpoint that has become durable. The log segment files that it covers are
    /// deleted once no live entry is in them.
    pub(crate) fn checkpoint_done(
        &mut self,
        cx: &mut ShardContext<'_>,
        seq: u64,
        segments: &[WalSegment],
    ) {
        let commits = &mut self.commits;
        invariant!(
            commits.checkpoint.is_being_written(),
            "shard {} has a checkpoint of {seq} that it did not ask for",
            commits.number
        );
        commits.checkpoint.end(None);
        commits.log.checkpoint_done(seq);
        let files = self.merger.covered(seq, segments);
        if !files.is_empty() {
            cx.engine.effects.drop_files.push((commits.number, files));
        }
        self.merge(cx);
    }

    /// A checkpoint could not be written. The log continues without it, and the next one is made a little later.
    pub(crate) fn checkpoint_failed(&mut self, cx: &ShardContext<'_>) {
        self.commits
            .checkpoint
            .end(Some(cx.engine.settings.checkpoint_interval_bytes / 4));
        self.commits.reserve_checkpoint(&cx.engine.account);
    }

    /// Handles a change in the disk space available to the log.
    pub(crate) fn set_space(&mut self, cx: &mut ShardContext<'_>, space: DiskSpaceState) {
        self.commits.space = space;
        if self.note_full_disk(cx) {
            self.schedule(cx);
        }
        self.merger.space_changed();
        self.merge(cx);
    }

    /// Publishes whether this shard is short of disk space, and checks the other shards. Returns
    /// `true` if the disk has just become full.
    pub(super) fn note_full_disk(&mut self, cx: &ShardContext<'_>) -> bool {
        let (routing, commits) = (&cx.engine.routing, &mut self.commits);
        routing.set_short_of_room(commits.number, commits.is_disk_space_low());
        commits.disk.note(routing.is_disk_full(), cx.now.ms)
    }
}
