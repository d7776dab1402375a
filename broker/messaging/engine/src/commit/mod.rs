//! The commit log of a shard: the writing side of its log, and the queue of responses that wait for a commit.
//!
//! The queue is in the order of the log. So receipts are in order, and nothing is answered early, by construction.

pub(crate) mod catch_up;
mod checkpoint;
mod diagnosis;
pub(crate) mod full_disk;
mod health;
mod idle;
mod merger;
mod offload;
mod purge;
mod retired;
mod schedules;
mod survey;
mod write_times;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use vela_limiter::{Account, Charge, Kind, Owner};
use vela_proto::ServerError;

use self::catch_up::CatchUp;
pub(crate) use self::checkpoint::{Checkpoint, Checkpointed};
pub use self::health::{ShardHealth, ShardStats, TableStats};
use self::idle::Idle;
pub(crate) use self::idle::NextLoad;
pub(crate) use self::merger::Merger;
pub(crate) use self::offload::Offload;
pub(crate) use self::survey::Survey;
use self::write_times::WriteTimes;
use super::admin;
use super::idle_totals::IdleTotals;
use super::keys::{ProducerKey, TopicKey};
use super::message::{ClientEvent, ClientRef, Receipt, Refusal, SendId, SessionRef};
use super::runs::Pool;
use vela_base::invariant::{broken, invariant, subtract};
use vela_log::transactions::{Change, TxnId};
use vela_log::wal::{Offloadable, Space, WalError};
use vela_log::{AckedId, CursorId, Extent, Position, Record, ShardLog, TopicId, TopicState};

/// Ids and ack set words in one Acked record, about. That is far below the largest record.
const IDS_PER_RECORD: usize = 4096;
/// Responses that may wait for the disk in one shard. Beyond that, sessions that add more are held.
pub(crate) const MAX_PENDING: usize = 65_536;
/// The error text when a shard has failed for good.
pub(crate) const BROKEN: &str = "the log cannot be written; the broker's own log names the cause";
const DISK_FULL: &str =
    "the disk of the data directory is full; free space, or delete what is no longer needed";
/// Log bytes between checkpoints while the disk is short of room, at least: half of a short segment.
const SHORT_INTERVAL: u64 = 1 << 20;

/// What follows when a part of the log is committed.
#[derive(Debug)]
pub(crate) enum Pending {
    /// SENDs of one producer get their receipts.
    Receipts {
        topic: TopicKey,
        producer: ProducerKey,
        client: ClientRef,
        run: Vec<Receipt>,
        /// When the first of them arrived, monotonic milliseconds.
        arrived_ms: u64,
    },
    /// A SEND that was refused gets its error in its turn.
    Refused {
        send: SendId,
        topic: TopicKey,
        producer: ProducerKey,
        refusal: Refusal,
    },
    /// An answer to the admin API that belongs to no single topic.
    Admin(admin::Responder, Box<admin::Answer>),
    /// The definition with this id can be stored: its name is free in the log.
    Definition(u64),
    /// Any other response.
    Response(TopicKey, Response),
    /// These segments can be deleted: the records that freed them come before this.
    Drop { segments: Vec<u64> },
    /// These files can be offloaded, for the same reason.
    Offloadable(Box<Offloadable>),
}

impl Pending {
    /// The number of responses in it.
    fn answers(&self) -> usize {
        match self {
            Pending::Receipts { run, .. } => run.len(),
            Pending::Refused { .. }
            | Pending::Admin(..)
            | Pending::Definition(_)
            | Pending::Response(..)
            | Pending::Drop { .. }
            | Pending::Offloadable(_) => 1,
        }
    }
}

/// A response that is sent when the log has committed what it reports.
#[derive(Debug)]
pub(crate) enum Response {
    /// To PRODUCER, SUBSCRIBE and their ends.
    Client {
        client: ClientRef,
        event: ClientEvent,
    },
    /// To an ACK that wants one.
    Acked {
        client: ClientRef,
        request_id: u64,
        error: Option<Refusal>,
    },
    /// To SEEK and UNSUBSCRIBE.
    Done { client: ClientRef, request_id: u64 },
    /// To the termination of a topic, with its last position.
    Terminated {
        at: Position,
        responder: admin::Responder,
    },
    /// No response: the decision about a transaction may be told to its topics.
    Decided(TxnId),
    /// No response: a marker that the broker has written may be read.
    Marker(Position),
    /// No response: the metadata store may be told whether a subscription has drained a segment.
    Mark(crate::keys::SubscriptionKey, bool),
    /// To the admin API.
    Admin {
        responder: admin::Responder,
        answer: admin::Answer,
    },
}

impl Response {
    /// The session that waits for it, if one does.
    pub(crate) fn session(&self) -> Option<SessionRef> {
        match self {
            Response::Client { client, .. }
            | Response::Acked { client, .. }
            | Response::Done { client, .. } => Some(client.session),
            Response::Terminated { .. }
            | Response::Admin { .. }
            | Response::Decided(_)
            | Response::Mark(..)
            | Response::Marker(_) => None,
        }
    }
}

/// The number of extents that the topics of a shard have in memory. Trims show only after the next survey.
#[derive(Debug)]
pub(crate) struct IndexLoad {
    /// Extents ever added.
    pub(crate) added: usize,
    removed: usize,
    /// At this number sessions are held until a sort has ended.
    max: usize,
    /// As of the last step of the merger.
    charge: Charge,
}

impl IndexLoad {
    pub(crate) fn new(extents: usize) -> Self {
        Self {
            added: extents,
            removed: 0,
            max: usize::MAX,
            charge: Charge::default(),
        }
    }

    #[inline]
    pub(crate) fn extents(&self) -> usize {
        self.added - self.removed
    }

    #[inline]
    fn is_full(&self) -> bool {
        self.extents() >= self.max
    }

    /// Its memory, with the spare room of its queues.
    fn bytes(&self) -> u64 {
        (self.extents() * size_of::<Extent>() * 3 / 2) as u64
    }

    /// No sort is to be expected, so nothing waits for one.
    pub(crate) fn lift_bound(&mut self) {
        self.max = usize::MAX;
    }

    pub(crate) fn remove(&mut self, extents: usize) {
        self.removed += extents.min(self.extents());
    }

    /// A survey has counted so many extents. It began when [`Self::added`] was `added`, and may have seen later ones.
    fn counted(&mut self, extents: usize, added: usize) {
        self.removed = self.removed.max(added.saturating_sub(extents));
    }
}

/// A shard's log and its queue. The bound on uncommitted bytes and [`MAX_PENDING`] bound the queue.
pub(crate) struct CommitLog {
    /// The shard's number.
    pub(crate) number: u32,
    pub(crate) log: ShardLog,
    /// Uncommitted bytes at which sessions are held.
    budget: usize,
    pending: VecDeque<(u64, Pending)>,
    /// The responses in the queue.
    answers: usize,
    /// The block of the newest record.
    last_seq: u64,
    held: BTreeSet<SessionRef>,
    failure: Option<WalError>,
    /// The last block in flight at the failure. A failure that heals is over when that block is committed.
    failed_at: u64,
    pub(crate) next_topic: TopicId,
    /// Topics of the log that clients cannot name: compacted views, and topics whose stored name is invalid.
    pub(crate) companions: BTreeMap<TopicId, Checkpointed>,
    idle: Idle,
    pub(crate) idle_totals: IdleTotals,
    pub(crate) checkpoint: Checkpoint,
    /// The room on the disk.
    pub(crate) space: Space,
    pub(crate) disk: full_disk::FullDisk,
    pub(crate) index: IndexLoad,
    pub(crate) offload: Offload,
    schedules: schedules::Schedules,
    pub(crate) purge: purge::Purge,
    pub(crate) write_times: WriteTimes,
    pub(crate) catch_up: CatchUp,
    /// Topics that wait for a block to be read from the disk.
    pub(crate) readers: BTreeSet<TopicKey>,
    /// Until then, topics without cursors keep their ledgers for the readers that a move has closed; monotonic ms.
    pub(crate) readers_expected_until: u64,
}

/// What is left in the queue of a log that has failed for good.
pub(crate) struct Drained {
    /// The responses that waited, in order.
    pub(crate) pending: Vec<Pending>,
    /// The sessions that the log held.
    pub(crate) held: BTreeSet<SessionRef>,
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
            held: BTreeSet::new(),
            failure: None,
            failed_at: 0,
            next_topic,
            companions: BTreeMap::new(),
            idle: Idle::default(),
            idle_totals: IdleTotals::default(),
            checkpoint,
            catch_up: CatchUp::default(),
            readers: BTreeSet::new(),
            readers_expected_until: 0,
            space: Space::Ok,
            disk: full_disk::FullDisk::default(),
            index: IndexLoad::new(0),
            offload: Offload::default(),
            schedules: schedules::Schedules::default(),
            purge: purge::Purge::default(),
            write_times: WriteTimes::default(),
        }
    }

    /// Has the index and the checkpoints charged to the broker's account.
    pub(crate) fn charge_to(&mut self, account: &Account) {
        self.checkpoint.charge = account.charge(Kind::Checkpoints, Owner::BROKER, 0);
        self.index.charge = account.charge(Kind::Index, Owner::BROKER, self.index.bytes());
        self.reserve_checkpoint(account);
    }

    /// Appends a record. If the log refuses it, that is a bug and stops the shard, so that no later response reports it
    /// as stored.
    pub(crate) fn append(&mut self, record: &Record<'_>) {
        if self.is_broken() {
            // The record would only take memory, and at the bound hold consumers that acknowledge for good.
            return;
        }
        if let Record::CursorCreated {
            topic,
            mark_delete: to,
            ..
        }
        | Record::CursorReset { topic, to, .. } = record
        {
            self.purge.revoke(*topic, *to);
        }
        match self.log.append(record) {
            Ok(appended) => self.last_seq = appended.seq,
            // Names and lists are bounded by the frame they came in, which is what the log's limit is made for.
            Err(error) => {
                broken!("shard {} refuses a record: {error}", self.number);
                self.failure = Some(WalError::Unavailable(error.to_string()));
            }
        }
    }

    /// Sets a named value of a topic, in the log and in its state; an empty one removes it.
    pub(crate) fn set_property(&mut self, state: &mut TopicState, key: &str, value: &[u8]) {
        /// The beginnings of the names of properties that formats before 11 do without.
        const HINTS: [&str; 8] = [
            "chunk/",
            "last-delayed/",
            "ordered-ids",
            "overtaken/",
            "refilled/",
            "replicated/deleted/",
            "replicated/interrupted/",
            "seen/",
        ];
        if !self.log.format().allows(vela_log::Feature::RegionState)
            && HINTS.iter().any(|it| key.starts_with(it))
        {
            return;
        }
        let topic = state.id;
        self.append(&Record::TopicProperty { topic, key, value });
        state.set_property(key, value);
    }

    /// Changes the transactions of a topic, in the log and in its state.
    pub(crate) fn change_transactions(&mut self, state: &mut TopicState, change: &Change) {
        let mut bytes = Vec::with_capacity(64);
        change.encode(&mut bytes);
        self.append(&Record::Transaction {
            topic: state.id,
            change: &bytes,
        });
        state.change_transactions(change);
    }

    /// Appends acknowledged ids, in records that stay small whatever one ACK brings.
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
            self.append(&Record::Acked {
                topic,
                cursor,
                ids: part.into(),
            });
            rest = behind;
        }
    }

    /// Queues the receipt of a SEND that is in block `seq`. It also waits for the properties that were logged after its entry.
    pub(crate) fn push_receipt(
        &mut self,
        seq: u64,
        topic: TopicKey,
        producer: ProducerKey,
        receipt: Receipt,
        runs: &mut Pool<Receipt>,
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
            Pending::Receipts {
                client: of, run, ..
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
            Pending::Receipts {
                topic,
                producer,
                client,
                run,
                arrived_ms: now_ms,
            },
        ));
    }

    /// Queues the confirmation of a marker that is in block `seq`, the newest.
    pub(crate) fn push_marker(&mut self, seq: u64, topic: TopicKey, position: Position) {
        self.last_seq = seq;
        self.push_after(Pending::Response(topic, Response::Marker(position)));
    }

    /// Queues something for when everything appended so far is committed.
    pub(crate) fn push_after(&mut self, pending: Pending) {
        self.answers += 1;
        self.pending.push_back((self.last_seq, pending));
    }

    /// Whether the block of the first item of the queue is committed.
    #[inline]
    pub(crate) fn has_committed_answers(&self) -> bool {
        (self.pending.front()).is_some_and(|(seq, _)| *seq <= self.log.committed())
    }

    /// Removes the first item of the queue if its block is committed.
    pub(crate) fn next_committed(&mut self) -> Option<Pending> {
        if !self.has_committed_answers() {
            return None;
        }
        let (_, pending) = self.pending.pop_front()?;
        subtract!(self.answers, pending.answers(), "answers that wait");
        Some(pending)
    }

    /// Whether sessions that add to the log must wait.
    pub(crate) fn is_full(&self) -> bool {
        !self.is_broken()
            && (self.log.is_full() || self.answers >= MAX_PENDING || self.index.is_full())
    }

    /// Records a session as held if the log is full. True if it was not held before.
    pub(crate) fn holds(&mut self, session: SessionRef) -> bool {
        self.is_full() && self.held.insert(session)
    }

    /// The sessions to release, if half of the room is free again.
    pub(crate) fn take_released(&mut self) -> BTreeSet<SessionRef> {
        if self.log.uncommitted_bytes() <= self.budget / 2
            && self.answers <= MAX_PENDING / 2
            && !self.index.is_full()
        {
            return std::mem::take(&mut self.held);
        }
        BTreeSet::new()
    }

    /// Blocks up to `upto` are committed; those up to `synced` survive a loss of power.
    pub(crate) fn commit(&mut self, upto: u64, synced: u64) {
        self.log.commit(upto, synced);
        let over = self.log.committed() >= self.failed_at;
        if over && self.failure.as_ref().is_some_and(WalError::heals) {
            self.failure = None;
        }
    }

    /// A write has failed. If the failure is permanent, drains the queue.
    pub(crate) fn fail(&mut self, error: WalError) -> Option<Drained> {
        let lasts = !error.heals();
        self.failure = Some(error);
        self.failed_at = self.log.submitted();
        lasts.then(|| {
            self.answers = 0;
            let pending = std::mem::take(&mut self.pending).into_iter();
            Drained {
                pending: pending.map(|(_, pending)| pending).collect(),
                held: std::mem::take(&mut self.held),
            }
        })
    }

    /// Whether the disk is down to its headroom: the log then takes all records except new entries.
    pub(crate) fn is_short_of_room(&self) -> bool {
        self.space.is_short()
    }

    /// Why no entry can be stored at the moment.
    #[inline]
    pub(crate) fn refusal(&self) -> Option<Refusal> {
        let text = match &self.failure {
            None if !self.is_short_of_room() => return None,
            None | Some(WalError::Full(_)) => DISK_FULL,
            Some(WalError::Exhausted(_)) => {
                "the broker is out of open files or memory; its own log names the cause. Try again later"
            }
            Some(_) => BROKEN,
        };
        Some((ServerError::PersistenceError, text))
    }

    /// Whether the log has failed for good.
    pub(crate) fn is_broken(&self) -> bool {
        self.failure
            .as_ref()
            .is_some_and(|failure| !failure.heals())
    }

    /// The start could not read the log, so the shard has none of its topics.
    pub(crate) fn is_damaged(&self) -> bool {
        matches!(self.failure, Some(WalError::Corrupt { .. }))
    }

    /// Whether the log commits nothing at present. Errors then need not wait for their turn.
    pub(crate) fn is_stuck(&self) -> bool {
        self.failure.is_some()
    }

    pub(crate) fn is_committed(&self) -> bool {
        !self.is_broken() && self.pending.is_empty() && self.last_seq <= self.log.committed()
    }

    /// Whether everything appended is committed and answered, or never will be.
    pub(crate) fn is_quiet(&self) -> bool {
        self.is_stuck()
            || (self.log.is_idle()
                && self.pending.is_empty()
                && !self.checkpoint.is_being_written())
    }

    /// Whether enough was logged for a new index checkpoint.
    pub(crate) fn wants_checkpoint(&self, interval: u64) -> bool {
        let due = interval.max(2 * self.checkpoint.last_len) + self.checkpoint.penalty;
        let due = self.checkpoint.requested || self.log.bytes_since_checkpoint() >= due;
        self.checkpoint.is_idle()
            && (due || self.must_free_segments())
            && !self.idle().is_adopting()
            && self.idle.returned == 0
    }

    /// Short segments must be deleted as fast as they are written, and that takes a checkpoint.
    fn must_free_segments(&self) -> bool {
        let every = || {
            self.checkpoint
                .last_len
                .min(self.log.segment_bytes() / 4)
                .max(SHORT_INTERVAL)
        };
        self.is_short_of_room() && self.log.sealed_bytes() - self.checkpoint.cut_at >= every()
    }

    /// Cuts the log, and begins a checkpoint of the state that it has now.
    pub(crate) fn begin_checkpoint(&mut self, topics: usize, now_ms: u64) {
        // The index holds what the open block holds, so the block ends here: the checkpoint covers it whole.
        let seq = self.log.cut();
        // A replay from this checkpoint has to find all parts of a state.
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
    }

    /// The checkpoint to write now, and the last block that it covers, once that block is committed.
    pub(crate) fn take_checkpoint(&mut self) -> Option<(u64, Bytes)> {
        self.checkpoint.take(self.log.committed())
    }
}
