//! Checkpoints of a shard. A checkpoint captures the state as of one log block (the *cut*), is
//! encoded incrementally over many event loop iterations, and is written once that block is
//! committed.
//!
//! Topics keep changing during encoding. A topic that the encoder has not reached is added just
//! before its first change, so the checkpoint has every topic as it was at the cut. Unloaded topics
//! whose state was in memory (packed) at the cut are taken from a snapshot. Unloaded topics whose
//! state is in a catalog file are only referenced.

use std::ops::Deref;

use bytes::Bytes;

use vela_base::invariant::invariant;
use vela_limiter::{Account, Charge, Promise};
use vela_log::checkpoint::CheckpointEncoder;
use vela_log::idle::{IdleTopic, IdleTopics, IdleTopicsSnapshot, TopicIds};
use vela_log::recent_sends::RecentSends;
use vela_log::{ShardLog, TopicId, TopicState};

/// Checkpoint encoding has a byte budget per millisecond. An event loop iteration that runs late
/// may use the budget of at most this many milliseconds.
const CATCH_UP_MS: u64 = 2;
/// Number of log bytes by which the next checkpoint is postponed after an internal error.
const BROKEN_PENALTY: u64 = 64 << 20;
/// The fixed cost of visiting a topic, in bytes of the checkpoint encoding budget.
const VISIT_BYTES: usize = 128;
/// The fixed cost of decoding an unloaded topic's compact state, in bytes of the checkpoint
/// encoding budget.
const UNPACK_BYTES: usize = 1024;
/// Approximate size of a small topic in a checkpoint, in bytes.
const TOPIC_BYTES: u64 = 320;
/// Granularity of the memory reserved for checkpoints, in bytes. Coarse steps limit updates to the
/// memory accounting, which all threads share.
const ROOM_STEP: u64 = 16 << 10;

/// A topic's state, guarded for checkpointing. Reads are unrestricted, but a change first lets the
/// running checkpoint copy the old state.
#[derive(Debug)]
pub(crate) struct CopyOnWriteTopicState {
    state: TopicState,
    /// The number of the last checkpoint that already contains this topic state, or does not need
    /// it.
    cut: u64,
}

impl CopyOnWriteTopicState {
    /// Wraps the state of a persistent topic.
    pub(crate) fn new(state: TopicState) -> Self {
        Self { state, cut: 0 }
    }

    /// Wraps the state of a topic that is never included in a checkpoint.
    pub(crate) fn unlogged(state: TopicState) -> Self {
        Self {
            state,
            cut: u64::MAX,
        }
    }

    /// Returns the state for modification, after adding it to the shard's running `checkpoint` if
    /// necessary.
    #[inline]
    pub(crate) fn change(&mut self, checkpoint: &mut Checkpoint) -> &mut TopicState {
        if self.cut < checkpoint.cuts {
            checkpoint.add(self);
        }
        &mut self.state
    }

    pub(crate) fn into_state(self) -> TopicState {
        self.state
    }

    /// Marks the topic as deleted. A running checkpoint still includes the topic, but later
    /// checkpoints do not.
    pub(crate) fn delete(&mut self, checkpoint: &mut Checkpoint) {
        checkpoint.add(self);
        self.cut = u64::MAX;
    }
}

impl Deref for CopyOnWriteTopicState {
    type Target = TopicState;

    #[inline]
    fn deref(&self) -> &TopicState {
        &self.state
    }
}

#[derive(Debug)]
struct CheckpointEncodingState {
    encoder: CheckpointEncoder,
    /// Topics with this id or a higher id were created after the checkpoint began.
    next_topic: TopicId,
    /// Number of topics that belong in the checkpoint and are not added yet.
    missing: i64,
    /// All loaded topics with an id below this have been added to the checkpoint.
    from: TopicId,
    /// `idle` is a snapshot of the topics that were unloaded when the checkpoint began. `packed`
    /// lists those with in-memory state that are not added yet.
    idle: IdleTopicsSnapshot,
    packed: TopicIds,
    /// The loaded topics that were already added to the checkpoint. This set is needed because a
    /// topic's own record of that (`cut`) is lost when it is unloaded and loaded again.
    added: TopicIds,
    /// Time when the next encoding step is due, in monotonic milliseconds.
    due_ms: u64,
}

impl CheckpointEncodingState {
    /// Encodes unloaded topics whose state is packed in memory, within `budget` bytes. Returns
    /// `true` if none is left.
    fn add_packed(&mut self, budget: &mut usize) -> bool {
        while *budget > 0
            && let Some(id) = self.packed.min()
        {
            self.packed.remove(id);
            if let Some(mut state) = self.idle.get(id).and_then(IdleTopic::state) {
                self.encoder.add_shared(&mut state);
                self.missing -= 1;
            }
            self.encoder.write(budget);
            if *budget == 0 {
                // Some of the topic's large bitmaps may not be encoded into the checkpoint yet.
                return false;
            }
            *budget = budget.saturating_sub(UNPACK_BYTES);
        }
        self.packed.is_empty()
    }
}

#[derive(Debug, Default)]
enum CheckpointStage {
    #[default]
    Idle,
    Encoding(Box<CheckpointEncodingState>),
    /// The checkpoint is encoded, and waits for the commit of the log block with this sequence
    /// number.
    Encoded(u64, Bytes),
    Writing,
}

#[derive(Debug, Default)]
pub(crate) struct Checkpoint {
    stage: CheckpointStage,
    /// The number of checkpoints begun.
    cuts: u64,
    pub(super) last_len: u64,
    /// The running checkpoint's bytes, as counted against the broker's memory limit.
    pub(super) charge: Charge,
    /// Memory reserved for checkpointing unloaded topics, whose compact in-memory state grows when
    /// it is encoded. See [`Self::reserve`].
    room: Promise,
    /// The total bytes of the log's sealed blocks when the last checkpoint began.
    pub(super) cut_at: u64,
    /// Whether a checkpoint is due immediately. Set after startup and after background jobs have
    /// written or merged sorted tables, because obsolete files can be deleted only after a
    /// checkpoint.
    pub(super) requested: bool,
    /// Additional log bytes to wait for before retrying a failed checkpoint.
    pub(super) penalty: u64,
    /// Number of unloaded topics whose state was moved from memory to catalog files on disk since
    /// the last checkpoint began.
    pub(super) stored_since: u64,
}

impl Checkpoint {
    /// Returns whether no checkpoint is in progress.
    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.stage, CheckpointStage::Idle)
    }

    pub(crate) fn is_being_encoded(&self) -> bool {
        matches!(self.stage, CheckpointStage::Encoding(_))
    }

    pub(crate) fn is_being_written(&self) -> bool {
        matches!(self.stage, CheckpointStage::Writing)
    }

    /// Requests a checkpoint, unless one is already in progress.
    pub(crate) fn request(&mut self) {
        self.requested |= self.is_idle();
    }

    /// Returns whether much of the last checkpoint consists of unloaded topics whose state has
    /// since moved to catalog files on disk. Reading such a checkpoint would slow down startup
    /// needlessly.
    pub(super) fn is_outweighed(&self) -> bool {
        2 * self.stored_since * TOPIC_BYTES > self.last_len
    }

    pub(crate) fn next_wakeup(&self) -> Option<u64> {
        match &self.stage {
            CheckpointStage::Encoding(encoding) => Some(encoding.due_ms),
            CheckpointStage::Idle | CheckpointStage::Encoded(..) | CheckpointStage::Writing => None,
        }
    }

    /// Reserves the memory by which the compact state of unloaded topics grows when a checkpoint
    /// encodes it, unless the running checkpoint is already charged for that. The broker's memory
    /// accounting otherwise reserves only the compact size.
    pub(super) fn reserve(&mut self, idle: &IdleTopics, account: &Account) {
        let covered = self.charge.bytes().max(idle.state_bytes() as u64);
        let growth = (idle.checkpoint_bytes() as u64).saturating_sub(covered);
        self.room.set(account, growth - growth % ROOM_STEP);
    }

    /// Begins a checkpoint as of block `seq`, covering `topics` loaded topics and the `idle`
    /// topics. Replaces any checkpoint that is still being encoded.
    pub(super) fn begin(
        &mut self,
        seq: u64,
        next_topic: TopicId,
        log: &ShardLog,
        topics: usize,
        idle: &IdleTopics,
        now_ms: u64,
    ) {
        // Preallocate generously: growing the buffer would copy the whole checkpoint in one event
        // loop iteration.
        let estimate = topics as u64 * TOPIC_BYTES + idle.checkpoint_bytes() as u64;
        let expected = self.last_len.max(estimate);
        let capacity = usize::try_from(expected + expected / 2).unwrap_or(0);
        self.charge.set(expected);
        self.cuts += 1;
        (self.requested, self.stored_since) = (false, 0);
        self.stage = CheckpointStage::Encoding(Box::new(CheckpointEncodingState {
            encoder: CheckpointEncoder::with_format(
                log.format(),
                seq,
                next_topic,
                log.tables(),
                capacity,
            ),
            next_topic,
            missing: (topics + idle.packed()) as i64,
            from: 0,
            idle: idle.snapshot(),
            packed: idle.packed_ids(),
            added: TopicIds::new(),
            due_ms: now_ms,
        }));
    }

    pub(super) fn add_sends(&mut self, sends: &RecentSends) {
        if let CheckpointStage::Encoding(encoding) = &mut self.stage {
            encoding.encoder.add_sends(sends);
            self.charge.set(self.charge.bytes() + sends.bytes() as u64);
        }
    }

    /// Adds a topic, if the checkpoint that is being encoded lacks it.
    pub(crate) fn add(&mut self, topic: &mut CopyOnWriteTopicState) {
        if topic.cut >= self.cuts {
            return;
        }
        topic.cut = self.cuts;
        if let CheckpointStage::Encoding(encoding) = &mut self.stage
            && topic.id < encoding.next_topic
            && encoding.idle.get(topic.id).is_none()
            && encoding.added.insert(topic.id)
        {
            encoding.encoder.add_shared(&mut topic.state);
            encoding.missing -= 1;
        }
    }

    /// Returns the number of checkpoint bytes that may be encoded now at `bytes_per_ms`, or `None`
    /// if no encoding step is due.
    pub(crate) fn begin_part(&mut self, bytes_per_ms: usize, now_ms: u64) -> Option<usize> {
        let CheckpointStage::Encoding(encoding) = &mut self.stage else {
            return None;
        };
        let late_ms = now_ms.checked_sub(encoding.due_ms)?;
        encoding.due_ms = now_ms + 1;
        Some(bytes_per_ms * (late_ms + 1).min(CATCH_UP_MS) as usize)
    }

    /// Encodes the added topics within `budget`. If budget remains, returns the topic to
    /// [add](Self::add) next. `first` must return the shard's lowest topic id at or above its
    /// argument. The checkpoint is complete after the last topic.
    pub(crate) fn next_topic(
        &mut self,
        budget: &mut usize,
        first: impl FnOnce(TopicId) -> Option<TopicId>,
    ) -> Option<TopicId> {
        let CheckpointStage::Encoding(encoding) = &mut self.stage else {
            return None;
        };
        encoding.encoder.write(budget);
        if *budget == 0 {
            return None;
        }
        *budget = budget.saturating_sub(VISIT_BYTES);
        if let Some(id) = first(encoding.from).filter(|id| *id < encoding.next_topic) {
            encoding.from = id + 1;
            return Some(id);
        }
        encoding.from = encoding.next_topic;
        if encoding.add_packed(budget)
            && let CheckpointStage::Encoding(encoding) = std::mem::take(&mut self.stage)
        {
            self.complete(*encoding);
        }
        None
    }

    fn complete(&mut self, encoding: CheckpointEncodingState) {
        let (seq, missing) = (encoding.encoder.seq(), encoding.missing);
        if invariant!(
            missing == 0,
            "the checkpoint up to block {seq} lacks {missing} topics"
        ) {
            let bytes = encoding.encoder.finish();
            self.last_len = bytes.len() as u64;
            self.charge.set(self.last_len);
            self.stage = CheckpointStage::Encoded(seq, Bytes::from(bytes));
        } else {
            // The log continues without this checkpoint, as it does after a failed checkpoint
            // write.
            self.end(Some(BROKEN_PENALTY));
        }
    }

    /// Takes the encoded checkpoint for writing, with the last block that it covers, once that
    /// block is `committed`.
    pub(super) fn take(&mut self, committed: u64) -> Option<(u64, Bytes)> {
        let CheckpointStage::Encoded(seq, bytes) = &mut self.stage else {
            return None;
        };
        let due = (*seq <= committed).then(|| (*seq, std::mem::take(bytes)))?;
        self.stage = CheckpointStage::Writing;
        Some(due)
    }

    /// Ends the checkpoint. After a failure, `penalty` is the number of additional log bytes to
    /// wait for before the next attempt.
    pub(crate) fn end(&mut self, penalty: Option<u64>) {
        self.stage = CheckpointStage::Idle;
        self.charge.set(0);
        self.penalty = penalty.map_or(0, |more| self.penalty + more.max(1));
    }
}
