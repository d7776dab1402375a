//! The commit log of a shard: the writing side of its log, and the queue of responses that wait for a commit.
//!
//! The queue is in the order of the log. So receipts are in order, and nothing is answered early, by construction.

pub(crate) mod attributes;
pub(crate) mod catch_up;
mod checkpoint;
mod diagnosis;
pub(crate) mod full_disk;
mod health;
mod idle;
mod index_size;
mod merger;
mod offload;
mod pacing;
mod purge;
mod recent_discards;
pub(crate) mod resends;
mod retired;
mod schedules;
mod survey;
mod write_times;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::base::error_code;
use bytes::Bytes;
use vela_limiter::{Account, Kind, Owner};

use self::catch_up::CatchUpReadBudget;
pub(crate) use self::checkpoint::{Checkpoint, CopyOnWriteTopicState};
pub use self::health::{ShardHealth, ShardStats, SortedTableStats};
use self::idle::IdleTopicLoader;
pub(crate) use self::idle::TopicLoadAction;
pub(crate) use self::index_size::InMemoryEntryIndexSize;
pub(crate) use self::merger::SortedTableJobScheduler;
pub(crate) use self::offload::ShardOffloadState;
pub(crate) use self::recent_discards::RecentDiscards;
pub(crate) use self::survey::EntryIndexScanState;
use self::write_times::BlockWriteHistory;
use super::admin;
use super::message::{
    ClientSessionRef, ProducerConsumerEvent, ProducerOrConsumerRef, PublishReceipt,
    SendReceiptContext, StaticServerError,
};
use crate::base::keys::{ProducerKey, TopicKey};
use crate::base::time::Now;
use crate::base::timers::ShardTimerQueue;
use crate::context::idle_totals::ShardIdleTopicStats;
use crate::context::runs::ReusableVecPool;
use crate::context::settings::Settings;
use vela_base::invariant::{broken, invariant, subtract};
use vela_log::transactions::{TxnId, TxnStateChange};
use vela_log::wal::{DiskSpaceState, OffloadCandidates, WalError};
use vela_log::{AckedId, CursorId, LogRecord, Position, ShardLog, TopicId, TopicState};

/// Approximate maximum number of message ids and ack set words in one `Acked` log record. This is far below the record size limit.
const IDS_PER_RECORD: usize = 4096;
/// Maximum number of responses waiting for a commit in one shard. Beyond that, connections that add more are throttled.
pub(crate) const MAX_PENDING: usize = 65_536;
/// How long acknowledgments that nobody awaits wait for other records to share their write, in
/// milliseconds. After a crash within this time, their messages are delivered again.
const ACK_DELAY_MS: u64 = 10;
/// The error message for a shard that has failed permanently.
pub(crate) const BROKEN: &str = "the log cannot be written; the broker's own log names the cause";
const DISK_FULL: &str =
    "the disk of the data directory is full; free space, or delete what is no longer needed";
/// Minimum number of log bytes between checkpoints while disk space is low. This is half of the reduced size that log
/// segment files have then.
const SHORT_INTERVAL: u64 = 1 << 20;

/// An action that is deferred until the preceding log records are committed.
#[derive(Debug)]
pub(crate) enum AfterCommitAction {
    /// Send receipts for consecutive SENDs of one producer.
    Receipts {
        topic: TopicKey,
        producer: ProducerKey,
        client: ProducerOrConsumerRef,
        run: Vec<PublishReceipt>,
        /// Arrival time of the first SEND, in monotonic milliseconds.
        arrived_ms: u64,
        /// Whether the SENDs were stored, and not recognized as duplicates.
        are_new: bool,
    },
    /// Send the error for a rejected SEND, in order with the producer's receipts.
    Refused {
        send: SendReceiptContext,
        topic: TopicKey,
        producer: ProducerKey,
        refusal: StaticServerError,
    },
    /// An answer to the admin API that belongs to no single topic.
    Admin(admin::AdminResponder, Box<admin::AdminResponse>),
    /// Write the pending definition of a partitioned or scalable topic to the metadata store, now that the log confirms
    /// that its name is unused. Holds the definition's id.
    Definition(u64),
    /// A response that belongs to one topic and is not the answer to a SEND.
    Response(TopicKey, AfterCommitResponse),
    /// Delete these log segment files, now that the records which freed them are committed.
    Drop { segments: Vec<u64> },
    /// Offload these files, now that the records which made them eligible are committed.
    Offloadable(Box<OffloadCandidates>),
}

impl AfterCommitAction {
    /// Returns the number of responses that this deferred action sends.
    fn answers(&self) -> usize {
        match self {
            AfterCommitAction::Receipts { run, .. } => run.len(),
            AfterCommitAction::Refused { .. }
            | AfterCommitAction::Admin(..)
            | AfterCommitAction::Definition(_)
            | AfterCommitAction::Response(..)
            | AfterCommitAction::Drop { .. }
            | AfterCommitAction::Offloadable(_) => 1,
        }
    }
}

/// A response that is sent once the change it reports is committed to the log.
#[derive(Debug)]
pub(crate) enum AfterCommitResponse {
    /// The response to PRODUCER, SUBSCRIBE, or the closing of a producer or consumer.
    Client {
        client: ProducerOrConsumerRef,
        event: ProducerConsumerEvent,
    },
    /// The response to an ACK that requested a receipt.
    Acked {
        client: ProducerOrConsumerRef,
        request_id: u64,
        error: Option<StaticServerError>,
    },
    /// The response to SEEK or UNSUBSCRIBE.
    Done {
        client: ProducerOrConsumerRef,
        request_id: u64,
    },
    /// The response to a topic termination, with the topic's last position.
    Terminated {
        at: Position,
        responder: admin::AdminResponder,
    },
    /// Internal event: the transaction's decision is committed, so the participating topics may be notified.
    Decided(TxnId),
    /// Internal event: a marker entry written by the broker is committed and may be read.
    Marker(Position),
    /// Internal event: the metadata store may now record whether a subscription has drained a scalable topic's segment.
    Mark(crate::base::keys::SubscriptionKey, bool),
    /// The response to an admin request.
    Admin {
        responder: admin::AdminResponder,
        answer: admin::AdminResponse,
    },
}

impl AfterCommitResponse {
    /// Returns the session that is waiting for this response, if any.
    pub(crate) fn session(&self) -> Option<ClientSessionRef> {
        match self {
            AfterCommitResponse::Client { client, .. }
            | AfterCommitResponse::Acked { client, .. }
            | AfterCommitResponse::Done { client, .. } => Some(client.session),
            AfterCommitResponse::Terminated { .. }
            | AfterCommitResponse::Admin { .. }
            | AfterCommitResponse::Decided(_)
            | AfterCommitResponse::Mark(..)
            | AfterCommitResponse::Marker(_) => None,
        }
    }
}

/// A shard's write-ahead log, and the queue of responses waiting for a commit. The limit on uncommitted bytes and
/// [`MAX_PENDING`] bound the queue.
pub(crate) struct CommitLog {
    /// The shard's number.
    pub(crate) number: u32,
    pub(crate) log: ShardLog,
    /// The number of uncommitted bytes at which publishing connections are throttled.
    budget: usize,
    pending: VecDeque<(u64, AfterCommitAction)>,
    /// Number of responses that wait for a log commit in `pending`.
    answers: usize,
    /// The sequence number of the log block that contains the newest record.
    last_seq: u64,
    /// The last block that held only acknowledgments, and the time until which it stays open.
    deferred_acks: (u64, u64),
    held: BTreeSet<ClientSessionRef>,
    failure: Option<WalError>,
    /// The last block in flight when a log write failed. A transient failure is over once that block is committed.
    failed_at: u64,
    pub(crate) next_topic: TopicId,
    /// Topics in the log that clients cannot address: the storage of compacted views, and topics whose stored name is invalid.
    pub(crate) companions: BTreeMap<TopicId, CopyOnWriteTopicState>,
    idle: IdleTopicLoader,
    pub(crate) idle_totals: ShardIdleTopicStats,
    pub(crate) checkpoint: Checkpoint,
    /// How much free space the disk has.
    pub(crate) space: DiskSpaceState,
    pub(crate) disk: full_disk::FullDiskTracker,
    pub(crate) discards: RecentDiscards,
    pub(crate) resends: resends::Resends,
    pub(crate) index: InMemoryEntryIndexSize,
    pub(crate) offload: ShardOffloadState,
    schedules: schedules::DelayIndexRequests,
    pub(crate) purge: purge::PurgeCandidateTopics,
    pub(crate) write_times: BlockWriteHistory,
    pub(crate) catch_up: CatchUpReadBudget,
    /// Topics that wait for a log block to be read from the disk.
    pub(crate) readers: BTreeSet<TopicKey>,
    /// Until when the clients from before the shard's start or move are expected to reconnect, in
    /// monotonic milliseconds.
    pub(crate) clients_expected_until: u64,
    /// Whether another core or broker may have served the shard just before this one.
    pub(crate) has_moved: bool,
}

/// The responses and throttled sessions left over when a log fails permanently.
pub(crate) struct CommitWaitersAfterWalFailure {
    /// The responses that were waiting for a commit, in order.
    pub(crate) pending: Vec<AfterCommitAction>,
    /// The sessions that the log has throttled, once for each of their holds.
    pub(crate) held: Vec<ClientSessionRef>,
}

impl CommitLog {
    pub(crate) fn new(number: u32, log: ShardLog, next_topic: TopicId, budget: usize) -> Self {
        let mut checkpoint = Checkpoint::default();
        if log.committed() > 0 {
            checkpoint.request();
        }
        CommitLog {
            number,
            last_seq: log.committed(),
            log,
            budget,
            pending: VecDeque::new(),
            answers: 0,
            deferred_acks: (0, 0),
            held: BTreeSet::new(),
            failure: None,
            failed_at: 0,
            next_topic,
            companions: BTreeMap::new(),
            idle: IdleTopicLoader::default(),
            idle_totals: ShardIdleTopicStats::default(),
            checkpoint,
            catch_up: CatchUpReadBudget::default(),
            readers: BTreeSet::new(),
            clients_expected_until: 0,
            has_moved: false,
            space: DiskSpaceState::Ok,
            disk: full_disk::FullDiskTracker::default(),
            discards: RecentDiscards::default(),
            resends: resends::Resends::default(),
            index: InMemoryEntryIndexSize::new(0),
            offload: ShardOffloadState::default(),
            schedules: schedules::DelayIndexRequests::default(),
            purge: purge::PurgeCandidateTopics::default(),
            write_times: BlockWriteHistory::default(),
        }
    }

    /// Whether the clients from before a move of the shard may still be reconnecting.
    pub(crate) fn has_just_moved(&self, now: Now) -> bool {
        self.has_moved && now.ms < self.clients_expected_until
    }

    /// Charges the memory of the in-memory entry index and of checkpoints to the broker's memory account.
    pub(crate) fn charge_to(&mut self, account: &Account) {
        self.checkpoint.charge = account.charge(Kind::Checkpoints, Owner::BROKER, 0);
        self.index.charge = account.charge(Kind::Index, Owner::BROKER, self.index.bytes());
        self.reserve_checkpoint(account);
    }

    /// Appends a record to the log. A rejected record is a bug and stops the shard, so that no later response reports the record as stored.
    pub(crate) fn append(&mut self, record: &LogRecord<'_>) {
        if self.is_broken() {
            // The record would never be written. It would only use memory, and at the limit throttle acknowledging consumers forever.
            return;
        }
        if let LogRecord::CursorCreated {
            topic,
            mark_delete: to,
            ..
        }
        | LogRecord::CursorReset { topic, to, .. } = record
        {
            self.purge.revoke(*topic, *to);
        }
        if let LogRecord::TopicDeleted { topic } = record {
            self.resends.forget_topic(*topic);
        }
        match self.log.append(record) {
            Ok(appended) => self.last_seq = appended.seq,
            // This cannot happen: names and lists are bounded by the size of their frame, and the log's record limit allows for that.
            Err(error) => {
                broken!("shard {} refuses a record: {error}", self.number);
                self.failure = Some(WalError::Unavailable(error.to_string()));
            }
        }
    }

    /// Applies a change to a topic's transaction state, and appends the change to the log.
    pub(crate) fn change_transactions(&mut self, state: &mut TopicState, change: &TxnStateChange) {
        let mut bytes = Vec::with_capacity(64);
        change.encode(&mut bytes);
        self.append(&LogRecord::Transaction {
            topic: state.id,
            change: &bytes,
        });
        state.change_transactions(change);
    }

    /// Appends acknowledged message ids to the log, split into small records regardless of the size of the ACK command.
    pub(crate) fn append_acks(&mut self, topic: TopicId, cursor: CursorId, ids: &[AckedId<'_>]) {
        let mut rest = ids;
        while !rest.is_empty() {
            let mut weight = 0;
            let fits = |id: &&AckedId<'_>| {
                let before = weight;
                weight += 1 + id.ack_set.len();
                before < IDS_PER_RECORD
            };
            let (part, behind) = rest.split_at(rest.iter().take_while(fits).count().max(1));
            self.append(&LogRecord::Acked {
                topic,
                cursor,
                ids: part.into(),
            });
            rest = behind;
        }
    }

    /// Returns the time until which the open block stays open, if it holds only acknowledgments that
    /// nobody awaits.
    pub(crate) fn defer_acks(&mut self, now_ms: u64) -> Option<u64> {
        let open = self.log.open_seq();
        let is_awaited = self.pending.back().is_some_and(|(seq, _)| *seq == open);
        if !self.log.has_only_acks() || is_awaited || self.log.is_worth_a_write() {
            return None;
        }
        if self.deferred_acks.0 != open {
            self.deferred_acks = (open, now_ms + ACK_DELAY_MS);
        }
        Some(self.deferred_acks.1).filter(|until| now_ms < *until)
    }

    /// Lets the acknowledgments in the open block be written without waiting for other records.
    pub(crate) fn hasten_acks(&mut self) {
        if self.log.has_only_acks() {
            self.deferred_acks = (self.log.open_seq(), 0);
        }
    }

    /// Queues the receipt of a SEND whose entry is in block `seq`. The receipt also waits for any attributes logged after the entry.
    #[inline]
    pub(crate) fn push_receipt(
        &mut self,
        seq: u64,
        topic: TopicKey,
        producer: ProducerKey,
        receipt: PublishReceipt,
        runs: &mut ReusableVecPool<PublishReceipt>,
        now_ms: u64,
    ) {
        let client = receipt.send.client;
        invariant!(
            seq >= self.last_seq || self.pending.back().is_none_or(|it| it.0 <= seq),
            "a receipt waits for block {seq}, behind others for {}",
            self.last_seq
        );
        let seq = seq.max(self.last_seq);
        self.answers += 1;
        if let Some((
            last,
            AfterCommitAction::Receipts {
                client: of,
                run,
                are_new: true,
                ..
            },
        )) = self.pending.back_mut()
            && *last == seq
            && of.key() == client.key()
        {
            return run.push(receipt);
        }
        let run = runs.run([receipt]);
        self.last_seq = seq;
        self.pending.push_back((
            seq,
            AfterCommitAction::Receipts {
                topic,
                producer,
                client,
                run,
                arrived_ms: now_ms,
                are_new: true,
            },
        ));
    }

    /// Queues an event for the commit of the marker entry in log block `seq`, which must be the newest block.
    pub(crate) fn push_marker(&mut self, seq: u64, topic: TopicKey, position: Position) {
        self.last_seq = seq;
        self.push_after(AfterCommitAction::Response(
            topic,
            AfterCommitResponse::Marker(position),
        ));
    }

    /// Queues an action to run once all records appended so far are committed.
    pub(crate) fn push_after(&mut self, pending: AfterCommitAction) {
        self.answers += 1;
        self.pending.push_back((self.last_seq, pending));
    }

    /// Whether the first queued response or action can run, because the log block that it waits for is committed.
    #[inline]
    pub(crate) fn has_committed_answers(&self) -> bool {
        (self.pending.front()).is_some_and(|(seq, _)| *seq <= self.log.committed())
    }

    /// Removes the first queued response or action if the log block that it waits for is committed.
    pub(crate) fn next_committed(&mut self) -> Option<AfterCommitAction> {
        if !self.has_committed_answers() {
            return None;
        }
        let (_, pending) = self.pending.pop_front()?;
        subtract!(self.answers, pending.answers(), "answers that wait");
        Some(pending)
    }

    /// Returns whether the log is at one of its limits, so that sessions which append to it must be throttled.
    pub(crate) fn is_full(&self) -> bool {
        !self.is_broken()
            && (self.log.is_full() || self.answers >= MAX_PENDING || self.index.is_full())
    }

    /// Registers a session as throttled if the log is full. Returns `true` if the session was newly registered.
    pub(crate) fn throttle_if_full(&mut self, session: ClientSessionRef) -> bool {
        self.is_full() && self.held.insert(session)
    }

    /// Takes the throttled sessions that may resume, once for each of their holds. Those that a full
    /// log has stopped resume when its usage has dropped to half of its limits.
    pub(crate) fn take_released(&mut self, now_ms: u64) -> Vec<ClientSessionRef> {
        let extents = self.index.extents();
        let mut released = Vec::new();
        if self.index.pacer.is_pausing() {
            released.extend(self.index.pacer.take_released(extents, now_ms));
        }
        if !self.held.is_empty()
            && self.log.uncommitted_bytes() <= self.budget / 2
            && self.answers <= MAX_PENDING / 2
            && !self.index.is_full()
        {
            released.extend(std::mem::take(&mut self.held));
        }
        released
    }

    /// Records that the blocks up to `upto` are committed, and that the blocks up to `synced` would survive a power loss.
    pub(crate) fn commit(&mut self, upto: u64, synced: u64) {
        self.log.commit(upto, synced);
        let over = self.log.committed() >= self.failed_at;
        if over && self.failure.as_ref().is_some_and(WalError::is_transient) {
            self.failure = None;
        }
    }

    /// Handles a failed log write. If the failure is permanent, drains and returns the queue of responses that wait for
    /// a commit.
    pub(crate) fn fail(&mut self, error: WalError) -> Option<CommitWaitersAfterWalFailure> {
        let lasts = !error.is_transient();
        self.failure = Some(error);
        self.failed_at = self.log.submitted();
        lasts.then(|| {
            self.answers = 0;
            let pending = std::mem::take(&mut self.pending).into_iter();
            let held = std::mem::take(&mut self.held).into_iter();
            CommitWaitersAfterWalFailure {
                pending: pending.map(|(_, pending)| pending).collect(),
                held: held.chain(self.index.pacer.take_paused()).collect(),
            }
        })
    }

    /// Returns whether only the disk's reserved space is left. The log then accepts all records except new entries.
    #[inline]
    pub(crate) fn is_disk_space_low(&self) -> bool {
        self.space.is_low()
    }

    /// Returns the error with which new entries must currently be rejected, or `None` if entries can be stored.
    #[inline]
    pub(crate) fn refusal(&self) -> Option<StaticServerError> {
        let text = match &self.failure {
            None if !self.is_disk_space_low() => return None,
            None | Some(WalError::Full(_)) => DISK_FULL,
            Some(WalError::Exhausted(_)) => {
                "the broker is out of open files or memory; its own log names the cause. Try again later"
            }
            Some(_) => BROKEN,
        };
        Some((error_code::TEMPORARY, text))
    }

    /// Returns whether the log has failed permanently.
    pub(crate) fn is_broken(&self) -> bool {
        self.failure
            .as_ref()
            .is_some_and(|failure| !failure.is_transient())
    }

    /// Returns whether the log could not be read at startup, in which case the shard has none of its topics.
    pub(crate) fn is_damaged(&self) -> bool {
        matches!(self.failure, Some(WalError::Corrupt { .. }))
    }

    /// Returns whether the log currently cannot commit. Error responses are then sent without waiting for earlier
    /// responses.
    pub(crate) fn is_stuck(&self) -> bool {
        self.failure.is_some()
    }

    pub(crate) fn is_committed(&self) -> bool {
        !self.is_broken() && self.pending.is_empty() && self.last_seq <= self.log.committed()
    }

    /// Returns whether all appended records are committed and answered, or the log has failed.
    pub(crate) fn is_quiet(&self) -> bool {
        self.is_stuck()
            || (self.log.is_idle()
                && self.pending.is_empty()
                && !self.checkpoint.is_being_written())
    }

    /// Whether enough was logged since the last checkpoint to begin a new one.
    pub(crate) fn wants_checkpoint(&self, interval: u64) -> bool {
        let due = interval.max(2 * self.checkpoint.last_len) + self.checkpoint.penalty;
        let due = self.checkpoint.requested || self.log.bytes_since_checkpoint() >= due;
        self.checkpoint.is_idle()
            && (due || self.must_free_segments())
            && !self.idle().is_adopting()
            && self.idle.returned == 0
    }

    /// Returns whether low disk space forces a checkpoint. The log then writes short segment files, which must be
    /// deleted as fast as they are written, and that requires checkpoints.
    fn must_free_segments(&self) -> bool {
        let every = || {
            self.checkpoint
                .last_len
                .min(self.log.segment_bytes() / 4)
                .max(SHORT_INTERVAL)
        };
        self.is_disk_space_low() && self.log.sealed_bytes() - self.checkpoint.cut_at >= every()
    }

    /// Seals the log's open block, and begins a checkpoint of the shard's current state.
    pub(crate) fn begin_checkpoint(&mut self, topics: usize, now_ms: u64) {
        // The in-memory entry index already includes the open log block's entries, so seal the block to let the
        // checkpoint cover all of it.
        let seq = self.log.seal_open_block();
        // If a large topic state is being appended to the log in parts, start it over, because a replay from this
        // checkpoint must find all parts.
        self.idle.returned = 0;
        let topics = topics + self.companions.len();
        self.checkpoint.cut_at = self.log.sealed_bytes();
        self.checkpoint.begin(
            seq,
            self.next_topic,
            &self.log,
            topics,
            &self.idle.topics,
            now_ms,
        );
        self.checkpoint.add_sends(self.resends.sends());
    }

    /// Sets the timer that makes the shard forget old entries of producers.
    pub(crate) fn plan_aging(
        &mut self,
        timers: &mut ShardTimerQueue,
        settings: &Settings,
        now: Now,
    ) {
        self.resends
            .plan_aging(timers, self.last_seq, settings, now.ms);
    }

    /// Takes the checkpoint that is ready to be written, with the last block that it covers, once that block is committed.
    pub(crate) fn take_checkpoint(&mut self) -> Option<(u64, Bytes)> {
        self.checkpoint.take(self.log.committed())
    }
}
