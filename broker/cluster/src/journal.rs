//! Writing a broker's journal: the blocks and manifests of all its shards, in numbered objects.
//!
//! An object is created only if it is absent, and counts when it and all before it are stored. So once somebody has put
//! a fence at a number, nothing from that number on is ever committed.
//!
//! The journal also has the metadata, for a restore without etcd. Changes go ahead of all blocks that wait, even when the
//! journal is full, so no message is committed before its schema.

mod changes;
mod times;
mod upload;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use prost::Message;
use vela_base::invariant::{invariant, subtract};
use vela_log::block::Block;
use vela_objects::{Clock, Error};

use self::changes::Changes;
use self::times::Times;
use self::upload::Attempts;
use crate::files::packed;
use crate::format::{JournalObject, Kind, Manifest};
use crate::node::{End, Host, Node};
use crate::reader::create_fence;
use crate::rounds::Rounds;
use crate::shard::Shard;
use crate::tasks::{Signal, within};

/// Objects that may be under way beyond the committed ones. The fence relies on it, so it is a part of the format.
pub(crate) const WINDOW: u64 = 8;
/// Bytes of blocks in an object, about; and no more than an eighth of what the journal may hold.
const OBJECT_BYTES: u64 = 8 << 20;
/// No object is larger, whatever its last block.
pub(crate) const OBJECT_BYTES_MAX: u64 = 1 << 30;
/// How long after a beat the cores' blocks are waited for, milliseconds.
const GATHER_MS: u64 = 2;
/// Time between two empty objects that look for a fence.
pub(crate) const PROBE_MS: u64 = 1000;
/// Within this time an object follows a change of metadata or a commit of blocks, milliseconds. Only a later object
/// shows that one was committed, so until then its loss would look like the journal's end.
const FOLLOW_MS: u64 = 1000;

/// An object that is not committed.
struct Write {
    began_ms: u64,
    attempts: Attempts,
    is_stored: bool,
    blocks: Vec<(Rc<Shard>, Bytes)>,
    manifests: Vec<Manifest>,
    /// With it the journal has the metadata up to this revision; 0 if it ends no batch.
    revision: u64,
}

#[derive(Default)]
struct State {
    /// Blocks that are in no object yet. Each shard has a bounded number uncommitted.
    waiting: VecDeque<(Rc<Shard>, Block)>,
    waiting_bytes: u64,
    /// The shards whose manifests go into the next object.
    changed: BTreeSet<u32>,
    /// The next object is wanted even if it is empty.
    is_wanted: bool,
    /// It does not wait for the beat.
    is_urgent: bool,
    /// It is wanted from this time on.
    due_ms: Option<u64>,
    /// No further object is written.
    is_closed: bool,
    metadata: Changes,
    /// The committed objects have the metadata up to this revision.
    revision: u64,
    /// The last committed manifest of each shard.
    manifests: BTreeMap<u32, Manifest>,
    probed_ms: u64,
    /// The objects before this one are committed.
    committed: u64,
    /// Those from `committed` on.
    writes: VecDeque<Write>,
    /// The objects before this one are not needed any more.
    first: u64,
    /// Bytes of blocks in the objects from `first` on.
    held: u64,
    /// Those of them in committed objects.
    held_committed: u64,
    /// When the first of those was committed.
    held_since_ms: Option<u64>,
    /// Since when blocks wait for a round.
    full_since_ms: Option<u64>,
    /// How much of that time went to rounds that failed.
    wasted_ms: u64,
    /// When an object was last committed, or the bucket has last shown that the oldest write is only slow.
    progress_ms: u64,
    times: Times,
}

impl State {
    fn write(&mut self, number: u64) -> Option<&mut Write> {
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
}

/// The committed part of the journal at the beginning of a round.
#[derive(Clone, Copy)]
pub(crate) struct Cut {
    pub(crate) number: u64,
    pub(crate) bytes: u64,
}

#[derive(Default)]
pub(crate) struct Journal {
    state: RefCell<State>,
    /// There may be something to write.
    work: Signal,
    /// Objects were committed, or let go, or a round was asked for or published.
    pub(crate) progress: Signal,
    pub(crate) rounds: Rounds,
}

impl Journal {
    pub(crate) fn append(&self, shard: Rc<Shard>, block: Block) {
        let mut state = self.state.borrow_mut();
        state.waiting_bytes += u64::from(block.payload_len());
        state.waiting.push_back((shard, block));
        self.work.notify();
    }

    /// Has the manifests of these shards written, before any block that is appended later. Returns the object's number.
    pub(crate) fn note_manifests(&self, shards: impl IntoIterator<Item = u32>) -> u64 {
        let mut state = self.state.borrow_mut();
        state.changed.extend(shards);
        state.is_wanted = true;
        self.work.notify();
        state.next()
    }

    /// The same, and returns when they are committed. Whoever takes over has them then.
    pub(crate) async fn commit_manifests(&self, shards: impl IntoIterator<Item = u32>) {
        let number = self.note_manifests(shards);
        self.progress
            .until(|| self.state.borrow().committed > number)
            .await;
    }

    /// The number of committed objects, and the last manifests in them of the shards that the broker still has.
    pub(crate) fn committed_manifests(&self, has: impl Fn(u32) -> bool) -> (u64, Vec<Manifest>) {
        let mut state = self.state.borrow_mut();
        state.manifests.retain(|shard, _| has(*shard));
        (state.committed, state.manifests.values().cloned().collect())
    }

    /// These keys of the replica's metadata have changed at these revisions. `is_whole`: any other may have, too.
    pub(crate) fn note_metadata<'a>(
        &self,
        keys: impl Iterator<Item = (&'a str, u64)>,
        is_whole: bool,
        now_ms: u64,
    ) {
        let mut state = self.state.borrow_mut();
        match is_whole {
            true => state.metadata.note_all(),
            false => keys.for_each(|(key, revision)| state.metadata.note(key, revision)),
        }
        state.due_ms.get_or_insert(now_ms + FOLLOW_MS);
        self.work.notify();
    }

    /// Returns when a change of metadata that was noted is committed. An admin call makes its changes one after another,
    /// so they do not wait for the beat.
    pub(crate) async fn commit_metadata(&self, revision: u64) {
        if !self.state.borrow().metadata.is_empty() {
            self.state.borrow_mut().is_urgent = true;
            self.note_manifests([]);
        }
        let is_committed = || self.state.borrow().revision >= revision;
        self.progress.until(is_committed).await;
    }

    /// Has an object written now and then, although there may be nothing to write.
    pub(crate) fn probe(&self, now_ms: u64) {
        let mut state = self.state.borrow_mut();
        if now_ms >= state.probed_ms + PROBE_MS && state.writes.is_empty() {
            (state.probed_ms, state.is_wanted) = (now_ms, true);
            self.work.notify();
        }
    }

    pub(crate) fn held(&self) -> u64 {
        self.state.borrow().held
    }

    pub(crate) fn first(&self) -> u64 {
        self.state.borrow().first
    }

    pub(crate) fn wait_ms(&self, now_ms: u64) -> u64 {
        self.state
            .borrow()
            .writes
            .front()
            .map_or(0, |write| now_ms - write.began_ms)
    }

    /// For how long the writes, or the rounds that publishes wait for, have made no progress. Slow ones make some.
    pub(crate) fn stalled_ms(&self, now_ms: u64) -> u64 {
        let state = self.state.borrow();
        let writes = self
            .wait_ms(now_ms)
            .min(now_ms.saturating_sub(state.progress_ms));
        // A round has far more requests that can fail.
        writes.max(state.wasted_ms / WINDOW)
    }

    pub(crate) fn note_failed_round(&self, began_ms: u64, now_ms: u64) {
        let mut state = self.state.borrow_mut();
        state.wasted_ms += state
            .full_since_ms
            .map_or(0, |since| now_ms - since.max(began_ms));
    }

    pub(crate) fn cut(&self) -> Cut {
        let state = self.state.borrow();
        Cut {
            number: state.committed,
            bytes: state.held_committed,
        }
    }

    pub(crate) fn held_since_ms(&self) -> Option<u64> {
        self.state.borrow().held_since_ms
    }

    /// All blocks before the cut are in segments, and all manifests after it.
    pub(crate) fn let_go(&self, cut: Cut, began_ms: u64) {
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
        self.work.notify();
        self.progress.notify();
    }
}

/// Writes an object at each beat that has something, and at once when one is full.
pub(crate) async fn write<H: Host>(node: Rc<Node<H>>) {
    let (journal, config) = (&node.journal, &node.config);
    let object_bytes = OBJECT_BYTES.min(config.held_bytes / 8).max(1);
    let takes_blocks = |state: &State| state.held < config.held_bytes;
    let has_work = || {
        let state = journal.state.borrow();
        let has_blocks = !state.waiting.is_empty() && takes_blocks(&state);
        (has_blocks || state.is_wanted) && (state.writes.len() as u64) < WINDOW
    };
    let is_urgent = || {
        let state = journal.state.borrow();
        state.is_urgent || (state.waiting_bytes >= object_bytes && takes_blocks(&state))
    };
    let (beat, mut due) = (config.beat_ms.max(1), 0_u64);
    node.spawn(upload::watch);
    node.spawn(follow_up);
    loop {
        journal.work.until(has_work).await;
        if let wait @ 1.. = due.saturating_sub(node.now()) {
            within(node.clock(), wait, journal.work.until(is_urgent)).await;
        }
        if journal.state.borrow().is_closed {
            return;
        }
        let has_room = takes_blocks(&journal.state.borrow());
        let (number, content) = build(&node, object_bytes, has_room);
        let end = journal.cut().number + WINDOW;
        if !invariant!(
            number < end,
            "object {number} of the journal is beyond its window, which ends at {end}"
        ) {
            return give_up(&node);
        }
        node.spawn(|node| upload::put(node, number, content));
        journal.work.notify();
        due = node.now() + beat - (node.clock().wall_ms() - GATHER_MS.min(beat / 2)) % beat;
    }
}

/// Asks for an object when one is due, and none has been written for another reason.
async fn follow_up<H: Host>(node: Rc<Node<H>>) {
    let journal = &node.journal;
    let due = || journal.state.borrow().due_ms;
    loop {
        match due().map(|due| due.saturating_sub(node.now())) {
            None => journal.work.until(|| due().is_some()).await,
            Some(0) => {
                journal.state.borrow_mut().due_ms = None;
                journal.note_manifests([]);
            }
            Some(wait) => node.sleep(wait).await,
        }
    }
}

/// Ends the journal of a broker that has no shards any more. Returns the number of its fence.
pub(crate) async fn close<H: Host>(node: &Node<H>) -> Result<u64, Error> {
    let journal = &node.journal;
    journal.state.borrow_mut().is_closed = true;
    let is_quiet = || journal.state.borrow().writes.is_empty();
    journal.progress.until(is_quiet).await;
    let end = journal.cut().number;
    let fence = JournalObject::fence(end, node.etcd.guard().stamp());
    create_fence(&node.bucket, node.me.get(), end, &fence).await?;
    Ok(end)
}

/// Begins the next object, with about so many bytes of metadata, and as many of blocks if the journal has room. Returns
/// its number and its content.
fn build<H: Host>(node: &Node<H>, most: u64, has_room: bool) -> (u64, Bytes) {
    let (mut state, shards) = (node.journal.state.borrow_mut(), node.shards.borrow());
    let changed = std::mem::take(&mut state.changed);
    let mut object = JournalObject {
        // A shard may have been handed over since.
        manifests: changed
            .iter()
            .filter_map(|shard| Some(shards.get(shard)?.manifest()))
            .collect(),
        blocks: Vec::new(),
        committed: state.committed,
        first: state.first,
        stamp: node.etcd.guard().stamp(),
        metadata: state.metadata.take(&node.replica.borrow(), most),
        kind: Kind::Data.into(),
    };
    let (mut owners, mut bytes) = (Vec::new(), 0);
    let is_behind = !state.metadata.is_empty();
    while has_room
        && !is_behind
        && bytes < most
        && let Some((shard, block)) = state.waiting.pop_front()
    {
        state.waiting_bytes -= u64::from(block.payload_len());
        bytes += packed(&block).len() as u64;
        object.blocks.push(packed(&block));
        owners.push(shard);
    }
    // The blocks are kept as slices of the content, which has no padding, so the core's buffers are free again.
    let content = Bytes::from(object.encode_to_vec());
    let blocks = JournalObject::decode(content.clone()).map(|object| object.blocks);
    let blocks = owners
        .into_iter()
        .zip(blocks.unwrap_or(object.blocks))
        .collect();
    let (number, began_ms) = (state.next(), node.now());
    state.writes.push_back(Write {
        began_ms,
        attempts: Attempts::new(began_ms),
        is_stored: false,
        blocks,
        manifests: object.manifests,
        revision: (object.metadata.iter().rfind(|it| it.is_last)).map_or(0, |it| it.upto),
    });
    (state.is_wanted, state.is_urgent, state.due_ms) = (is_behind, is_behind, None);
    state.held += bytes;
    if state.held >= node.config.held_bytes {
        state.full_since_ms.get_or_insert(began_ms);
    }
    node.host.holds(state.held);
    (number, content)
}

/// After a broken invariant nothing more is confirmed. Whoever takes over goes by what the bucket has.
pub(crate) fn give_up<H: Host>(node: &Node<H>) {
    node.end(End::Fenced("its journal has broken an invariant".into()));
}

/// An object is stored. Commits those that have no gap before them now; true if there are any.
fn commit<H: Host>(node: &Node<H>, number: u64) -> bool {
    let mut state = node.journal.state.borrow_mut();
    let (before, mut shards) = (state.committed, Vec::new());
    match state.write(number) {
        Some(write) => write.is_stored = true,
        None => give_up(node),
    }
    while let Some(write) = state.writes.pop_front_if(|write| write.is_stored) {
        state.committed += 1;
        state.progress_ms = node.now();
        state.revision = state.revision.max(write.revision);
        let manifests = write.manifests.into_iter();
        state.manifests.extend(manifests.map(|it| (it.shard, it)));
        if !write.blocks.is_empty() {
            state.due_ms.get_or_insert(node.now() + FOLLOW_MS);
        }
        for (shard, block) in write.blocks {
            state.held_committed += block.len() as u64;
            state.held_since_ms.get_or_insert(write.began_ms);
            shard.commit(block);
            shards.push(shard);
        }
    }
    shards.iter().for_each(|shard| shard.report_commits());
    node.journal.work.notify();
    node.journal.progress.notify();
    state.committed > before
}
