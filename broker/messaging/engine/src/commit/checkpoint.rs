//! The checkpoints of a shard: cut at a block, encoded a part in each turn, written when that block is committed.
//!
//! Topics keep changing meanwhile. A topic that the encoder has not reached is added just before its first change, so
//! the checkpoint has every topic as it was at the cut. Topics that were packed then come from a snapshot, whatever has
//! become of them. Stored ones are only named.

use std::ops::Deref;

use bytes::Bytes;

use vela_base::invariant::invariant;
use vela_limiter::{Account, Charge, Promise};
use vela_log::checkpoint::Encoder;
use vela_log::idle::{IdleTopic, IdleTopics, Snapshot, TopicIds};
use vela_log::{ShardLog, TopicId, TopicState};

/// A turn makes up for at most so many milliseconds since the last part.
const CATCH_UP_MS: u64 = 2;
/// Log bytes by which the next attempt is put off after a bug.
const BROKEN_PENALTY: u64 = 64 << 20;
/// What visiting a topic costs beside its bytes.
const VISIT_BYTES: usize = 128;
/// The same if it has to be unpacked.
const UNPACK_BYTES: usize = 1024;
/// Bytes of a small topic in a checkpoint, about.
const TOPIC_BYTES: u64 = 320;
/// Room is reserved in steps of so many bytes, since all cores share the account.
const ROOM_STEP: u64 = 16 << 10;

/// The state of a topic. It can be read freely, and changed only by way of the checkpoint that may still need it.
#[derive(Debug)]
pub(crate) struct Checkpointed {
    state: TopicState,
    /// The last checkpoint that has this state already, or does not need it.
    cut: u64,
}

impl Checkpointed {
    /// The state of a persistent topic.
    pub(crate) fn new(state: TopicState) -> Self {
        Self { state, cut: 0 }
    }

    /// The state of a topic that is in no checkpoint.
    pub(crate) fn unlogged(state: TopicState) -> Self {
        Self {
            state,
            cut: u64::MAX,
        }
    }

    /// The state, to be changed. `checkpoint` is that of the topic's shard.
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

    /// The topic is deleted: a checkpoint that is under way is the last to have it.
    pub(crate) fn delete(&mut self, checkpoint: &mut Checkpoint) {
        checkpoint.add(self);
        self.cut = u64::MAX;
    }
}

impl Deref for Checkpointed {
    type Target = TopicState;

    #[inline]
    fn deref(&self) -> &TopicState {
        &self.state
    }
}

#[derive(Debug)]
struct Encoding {
    encoder: Encoder,
    /// Topics from this id on were made after the cut.
    next_topic: TopicId,
    /// Topics of the cut that are not added yet.
    missing: i64,
    /// Those below this id are all added.
    from: TopicId,
    /// The topics that were idle at the cut, and the packed ones among them that are not added yet.
    idle: Snapshot,
    packed: TopicIds,
    /// The others that are added. One that is unloaded and loaded again has forgotten that it is.
    added: TopicIds,
    /// When the next part is due, monotonic milliseconds.
    due_ms: u64,
}

impl Encoding {
    /// Encodes packed topics within `budget`. True if none is left.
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
                // Some of its bitmaps may be left.
                return false;
            }
            *budget = budget.saturating_sub(UNPACK_BYTES);
        }
        self.packed.is_empty()
    }
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    Encoding(Box<Encoding>),
    /// The checkpoint waits for the commit of this block.
    Encoded(u64, Bytes),
    Writing,
}

#[derive(Debug, Default)]
pub(crate) struct Checkpoint {
    stage: Stage,
    /// The number of checkpoints begun.
    cuts: u64,
    pub(super) last_len: u64,
    /// For the bytes of the one under way.
    pub(super) charge: Charge,
    /// See [`Self::reserve`].
    room: Promise,
    /// Bytes that the log had sealed when the last checkpoint was cut.
    pub(super) cut_at: u64,
    /// A checkpoint is due at once, because files are deleted only after one: after a start, and after sorts and merges.
    pub(super) requested: bool,
    /// Additional log bytes before the next attempt, after one has failed.
    pub(super) penalty: u64,
    /// Topics that catalogs have taken since the last cut.
    pub(super) stored_since: u64,
}

impl Checkpoint {
    /// Whether no checkpoint is under way.
    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.stage, Stage::Idle)
    }

    pub(crate) fn is_being_encoded(&self) -> bool {
        matches!(self.stage, Stage::Encoding(_))
    }

    pub(crate) fn is_being_written(&self) -> bool {
        matches!(self.stage, Stage::Writing)
    }

    /// Requests a checkpoint, unless one is under way.
    pub(crate) fn request(&mut self) {
        self.requested |= self.is_idle();
    }

    /// Whether a start would spend much of its time on topics that are stored by now.
    pub(super) fn is_outweighed(&self) -> bool {
        2 * self.stored_since * TOPIC_BYTES > self.last_len
    }

    pub(crate) fn next_wakeup(&self) -> Option<u64> {
        match &self.stage {
            Stage::Encoding(encoding) => Some(encoding.due_ms),
            Stage::Idle | Stage::Encoded(..) | Stage::Writing => None,
        }
    }

    /// Reserves the bytes by which packed topics grow in a checkpoint, unless the one under way is charged for them. The
    /// account itself keeps room only for a copy of their packed size.
    pub(super) fn reserve(&mut self, idle: &IdleTopics, account: &Account) {
        let covered = self.charge.bytes().max(idle.state_bytes() as u64);
        let growth = (idle.checkpoint_bytes() as u64).saturating_sub(covered);
        self.room.set(account, growth - growth % ROOM_STEP);
    }

    /// Begins a checkpoint of so many `topics` and the `idle` ones as of block `seq`. It replaces one that is being encoded.
    pub(super) fn begin(
        &mut self,
        seq: u64,
        next_topic: TopicId,
        log: &ShardLog,
        topics: usize,
        idle: &IdleTopics,
        now_ms: u64,
    ) {
        // Growing would copy all of it in one turn.
        let estimate = topics as u64 * TOPIC_BYTES + idle.checkpoint_bytes() as u64;
        let expected = self.last_len.max(estimate);
        let capacity = usize::try_from(expected + expected / 2).unwrap_or(0);
        self.charge.set(expected);
        self.cuts += 1;
        (self.requested, self.stored_since) = (false, 0);
        self.stage = Stage::Encoding(Box::new(Encoding {
            encoder: Encoder::with_format(log.format(), seq, next_topic, log.tables(), capacity),
            next_topic,
            missing: (topics + idle.packed()) as i64,
            from: 0,
            idle: idle.snapshot(),
            packed: idle.packed_ids(),
            added: TopicIds::new(),
            due_ms: now_ms,
        }));
    }

    /// Adds a topic, if the checkpoint that is being encoded lacks it.
    pub(crate) fn add(&mut self, topic: &mut Checkpointed) {
        if topic.cut >= self.cuts {
            return;
        }
        topic.cut = self.cuts;
        if let Stage::Encoding(encoding) = &mut self.stage
            && topic.id < encoding.next_topic
            && encoding.idle.get(topic.id).is_none()
            && encoding.added.insert(topic.id)
        {
            encoding.encoder.add_shared(&mut topic.state);
            encoding.missing -= 1;
        }
    }

    /// The bytes that may be encoded now, at so many a millisecond; `None` if no part is due.
    pub(crate) fn begin_part(&mut self, bytes_per_ms: usize, now_ms: u64) -> Option<usize> {
        let Stage::Encoding(encoding) = &mut self.stage else {
            return None;
        };
        let late_ms = now_ms.checked_sub(encoding.due_ms)?;
        encoding.due_ms = now_ms + 1;
        Some(bytes_per_ms * (late_ms + 1).min(CATCH_UP_MS) as usize)
    }

    /// Encodes what was added, within `budget`. If budget is left, returns the topic to [add](Self::add) next: the
    /// `first` of the shard from an id on. After the last topic the checkpoint is complete.
    pub(crate) fn next_topic(
        &mut self,
        budget: &mut usize,
        first: impl FnOnce(TopicId) -> Option<TopicId>,
    ) -> Option<TopicId> {
        let Stage::Encoding(encoding) = &mut self.stage else {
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
            && let Stage::Encoding(encoding) = std::mem::take(&mut self.stage)
        {
            self.complete(*encoding);
        }
        None
    }

    fn complete(&mut self, encoding: Encoding) {
        let (seq, missing) = (encoding.encoder.seq(), encoding.missing);
        if invariant!(
            missing == 0,
            "the checkpoint up to block {seq} lacks {missing} topics"
        ) {
            let bytes = encoding.encoder.finish();
            self.last_len = bytes.len() as u64;
            self.charge.set(self.last_len);
            self.stage = Stage::Encoded(seq, Bytes::from(bytes));
        } else {
            // The log continues without it, as when it cannot be written.
            self.end(Some(BROKEN_PENALTY));
        }
    }

    /// The checkpoint to write now, and the last block that it covers, if blocks up to that one are `committed`.
    pub(super) fn take(&mut self, committed: u64) -> Option<(u64, Bytes)> {
        let Stage::Encoded(seq, bytes) = &mut self.stage else {
            return None;
        };
        let due = (*seq <= committed).then(|| (*seq, std::mem::take(bytes)))?;
        self.stage = Stage::Writing;
        Some(due)
    }

    /// The checkpoint was written, or could not be: then the next is tried when so many bytes more were logged.
    pub(crate) fn end(&mut self, penalty: Option<u64>) {
        self.stage = Stage::Idle;
        self.charge.set(0);
        self.penalty = penalty.map_or(0, |more| self.penalty + more.max(1));
    }
}
