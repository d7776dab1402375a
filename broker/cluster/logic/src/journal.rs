//! Writing a broker's journal: the blocks and manifests of all its shards, in numbered objects.
//!
//! An object is created only if it is absent, and counts when it and all before it are stored. So once somebody has put
//! a fence at a number, nothing from that number on is ever committed.
//!
//! The journal also has the metadata, for a restore without etcd. Changes go ahead of all blocks that wait, even when the
//! journal is full, so no message is committed before its schema.
//!
//! During a [`detour`] the blocks go to a faster store, and the bucket gets all the rest within a second.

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
use vela_object_store::Error;

use self::backlog::{Backlog, Load, Tickets};
use self::changes::Changes;
pub use self::detour::DetourConfig;
use self::pace::{Demand, Pace};
use self::rows::Rows;
use self::times::Times;
use self::upload::Attempts;
use crate::files::packed;
use crate::format::{Detour, JournalObject, Kind, Manifest};
use crate::host::Host;
use crate::node::{Config, End, Node};
use crate::reader::create_fence;
use crate::rounds::Rounds;
use crate::shard::Shard;
use crate::tasks::{Limit, Signal};

/// Objects that may be under way beyond the committed ones. The fence relies on it, so it is a part of the format.
pub(crate) const WINDOW: u64 = 8;
/// Bytes of blocks in an object, about; and no more than an eighth of what the journal may hold.
const OBJECT_BYTES: u64 = 8 << 20;
/// A full journal takes this part more. The cores read no floods then, so it is left to those who send little.
const RESERVE_PART: u64 = 8;
/// No object is larger, whatever its last block.
pub(crate) const OBJECT_BYTES_MAX: u64 = 1 << 30;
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
    load: Load,
    /// The last [`Journal::flush`] that it serves.
    flush: u64,
    detour: Option<Detour>,
    /// When the oldest row with blocks was sent that it is the first to count.
    counts_since_ms: Option<u64>,
    /// With it the journal has the metadata up to this revision; 0 if it ends no batch.
    revision: u64,
}

#[derive(Default)]
struct State {
    backlog: Backlog,
    rows: Rows,
    flushes: Tickets,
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
    /// The last manifest of each shard in them.
    manifests: BTreeMap<u32, Manifest>,
    probed_ms: u64,
    /// The objects before this one are committed.
    committed: u64,
    /// Those from `committed` on.
    writes: VecDeque<Write>,
    /// The objects before this one are not needed any more.
    first: u64,
    /// Bytes of blocks in the objects and rows that are not let go.
    held: u64,
    /// Those of them in committed objects.
    held_committed: u64,
    /// When the first of those was committed.
    held_since_ms: Option<u64>,
    /// What the host was last told.
    is_full: bool,
    /// Since when floods wait for a round.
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

    /// When the oldest committed row with blocks was sent that no committed object counts.
    fn uncounted_since_ms(&self) -> Option<u64> {
        let under_way = self.writes.iter().find_map(|it| it.counts_since_ms);
        under_way.or(self.rows.uncounted_since_ms)
    }

    /// Bytes of the blocks that wait, unless they wait for a round.
    fn admitted_bytes(&self, config: &Config) -> u64 {
        match self.held < config.held_bytes + config.held_bytes / RESERVE_PART {
            true => self.backlog.bytes(),
            false => 0,
        }
    }

    fn is_large(&self, config: &Config) -> bool {
        let is_full = self.held_committed > 0 && self.held >= config.held_bytes;
        is_full || self.held_committed >= config.held_bytes / 2
    }

    /// The load of the next object or row, with about so many bytes of blocks if the journal has room.
    fn take_load<H: Host>(&mut self, node: &Node<H>, most: u64, now_ms: u64) -> Load {
        let most = most.min(self.admitted_bytes(&node.config));
        let load = self.backlog.take(&node.shards.borrow(), most);
        self.held += load.bytes;
        if self.held >= node.config.held_bytes {
            self.full_since_ms.get_or_insert(now_ms);
        }
        node.host.holds(self.held);
        load
    }

    /// Tells the shards that their blocks are committed. Returns whether a task of the node may wait for this load.
    fn commit_load(&mut self, load: &Load, began_ms: u64) -> bool {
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

/// The committed part of the journal at the beginning of a round.
#[derive(Clone, Copy)]
pub(crate) struct Cut {
    pub(crate) number: u64,
    row: u64,
    bytes: u64,
}

#[derive(Default)]
pub(crate) struct Journal {
    state: RefCell<State>,
    /// There may be something to write.
    work: Signal,
    /// The same for rows.
    row_work: Signal,
    /// Held for as long as there may be rows.
    switch: Limit,
    /// Objects were committed, or let go, or a round was asked for or published.
    pub(crate) progress: Signal,
    pub(crate) rounds: Rounds,
}

impl Journal {
    pub(crate) fn append(&self, shard: Rc<Shard>, block: Block) {
        let mut state = self.state.borrow_mut();
        state.backlog.push(shard, packed(&block));
        self.notify_writer(&state);
    }

    /// Tells the host if the journal has become full, counting the blocks that wait, or has room again.
    pub(crate) fn report_room<H: Host>(&self, node: &Node<H>) {
        let mut state = self.state.borrow_mut();
        let is_full = state.held + state.backlog.bytes() >= node.config.held_bytes;
        if state.held >= node.config.held_bytes {
            state.full_since_ms.get_or_insert(node.now());
        }
        if std::mem::replace(&mut state.is_full, is_full) != is_full {
            node.host.journal_filled(is_full);
        }
    }

    /// Wakes the task that takes the backlog.
    fn notify_writer(&self, state: &State) {
        match state.rows.is_open() {
            true => self.row_work.notify(),
            false => self.work.notify(),
        }
    }

    /// Has the manifests of these shards written, before any block that is appended later. Returns a ticket.
    pub(crate) fn note_manifests(&self, shards: impl IntoIterator<Item = u32>) -> u64 {
        let mut state = self.state.borrow_mut();
        self.notify_writer(&state);
        state.backlog.note_manifests(shards)
    }

    /// The same, and returns when they are committed. Whoever takes over has them then.
    pub(crate) async fn commit_manifests(&self, shards: impl IntoIterator<Item = u32>) {
        let ticket = self.note_manifests(shards);
        let is_served = || self.state.borrow().backlog.tickets.is_served(ticket);
        self.progress.until(is_served).await;
    }

    /// Has an object written to the bucket, even if it is empty.
    pub(crate) fn want_object(&self) {
        self.state.borrow_mut().is_wanted = true;
        self.work.notify();
    }

    /// Returns when the bucket has the metadata and the state of the detour as they are now.
    pub(crate) async fn flush(&self) {
        let ticket = self.state.borrow_mut().flushes.issue();
        self.state.borrow_mut().is_urgent = true;
        self.want_object();
        let is_served = || self.state.borrow().flushes.is_served(ticket);
        self.progress.until(is_served).await;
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
        keys: impl Iterator<Item = (&'a str, u64)> + Clone,
        is_whole: bool,
        now_ms: u64,
    ) {
        let mut state = self.state.borrow_mut();
        let note = |changes: &mut Changes| match is_whole {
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

    /// Returns when a change of metadata that was noted is in the bucket. An admin call makes its changes one after another,
    /// so they do not wait for the beat.
    pub(crate) async fn commit_metadata(&self, revision: u64) {
        if !self.state.borrow().metadata.is_empty() {
            self.state.borrow_mut().is_urgent = true;
            self.want_object();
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

    /// The detour as of the last committed object in the bucket.
    pub(crate) fn stated_detour(&self) -> Option<Detour> {
        self.state.borrow().rows.stated()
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
            row: state.rows.committed(),
            bytes: state.held_committed,
        }
    }

    /// Whether the blocks in memory call for a round.
    pub(crate) fn is_large(&self, config: &Config) -> bool {
        self.state.borrow().is_large(config)
    }

    /// All blocks before the cut are in segments, and the manifests are committed. Returns when the bucket has those,
    /// and needs no row before the cut.
    pub(crate) async fn release_rows(&self, cut: Cut) {
        if self.state.borrow().rows.is_needed() {
            self.state.borrow_mut().rows.note_uploaded(cut.row);
            self.flush().await;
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
        self.notify_writer(&state);
        self.progress.notify();
    }
}

fn object_bytes(config: &Config) -> u64 {
    OBJECT_BYTES.min(config.held_bytes / 8).max(1)
}

/// Writes the objects in the bucket.
pub(crate) async fn write<H: Host>(node: Rc<Node<H>>) {
    let (journal, config) = (&node.journal, &node.config);
    let (most, mut pace) = (object_bytes(config), Pace::new(config.beat_ms));
    let demand = || {
        let state = journal.state.borrow();
        let (takes_load, bytes) = (!state.rows.is_open(), state.admitted_bytes(config));
        let has_load = bytes > 0 || state.backlog.tickets.wants_object();
        Demand {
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

/// Asks for an object when one is due, and none has been written for another reason.
async fn follow_up<H: Host>(node: Rc<Node<H>>) {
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

/// Ends the journal of a broker that has no shards any more, after its detour. Returns the number of its fence.
pub(crate) async fn close<H: Host>(node: &Node<H>) -> Result<u64, Error> {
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

/// Begins the next object, with about so many bytes of metadata, and as many of blocks if the journal has room. Returns
/// its number and its content.
fn build<H: Host>(node: &Node<H>, most: u64) -> (u64, Bytes) {
    let mut state = node.journal.state.borrow_mut();
    let (number, began_ms) = (state.next(), node.now());
    let metadata = state.metadata.take(&node.replica.borrow(), most);
    let revision = (metadata.iter().rfind(|it| it.is_last)).map_or(0, |it| it.upto);
    let is_behind = !state.metadata.is_empty();
    let mut load = match state.rows.is_open() {
        true => Load::default(),
        false => state.take_load(node, if is_behind { 0 } else { most }, began_ms),
    };
    let detour = state.rows.state_in(&mut load, !is_behind);
    let content = load.encode(JournalObject {
        committed: state.committed,
        first: state.first,
        stamp: node.etcd.guard().stamp(),
        metadata,
        detour: detour.clone(),
        kind: Kind::Data.into(),
        ..JournalObject::default()
    });
    let flush = if is_behind { 0 } else { state.flushes.take() };
    let counts_since_ms = state.rows.uncounted_since_ms.take();
    state.writes.push_back(Write {
        began_ms,
        attempts: Attempts::new(began_ms),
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

/// After a broken invariant nothing more is confirmed. Whoever takes over goes by what the bucket has.
pub(crate) fn give_up<H: Host>(node: &Node<H>) {
    node.end(End::Fenced("its journal has broken an invariant".into()));
}

/// An object is stored. Commits those that have no gap before them now; true if there are any.
fn commit<H: Host>(node: &Node<H>, number: u64) -> bool {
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
