//! The blocks that are submitted and not committed, and the rule that commits them.
//!
//! A synced write is a write into the disk's cache and then a flush of that cache. If another flush fails between the
//! two and the disk drops its cache, the write's own flush succeeds although the block is lost. So a block is committed
//! only when every write and flush of the log that began before its write ended has ended without a disk failure.
//!
//! Those writes have to end, not to be committed, and writes that begin later do not count. So waits do not chain, and
//! a write that overlaps nothing waits for nothing.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use super::shared::WriteJob;
use vela_base::invariant::subtract;
use vela_log::block::Block;

/// Counts the flushes of a log's housekeeper and its jobs, which are made one at a time.
#[derive(Debug, Default)]
pub(super) struct Flushes {
    begun: AtomicU64,
    /// Stays below the number of the first flush that met a disk failure.
    ended: AtomicU64,
    /// A commit waits for the flush in progress.
    awaited: AtomicBool,
}

impl Flushes {
    /// Returns the number of the flush, for [`Self::end`].
    pub(super) fn begin(&self) -> u64 {
        self.begun.fetch_add(1, SeqCst) + 1
    }

    /// Notes that flush `number` has ended without a disk failure. Returns whether a commit waits for that.
    pub(super) fn end(&self, number: u64) -> bool {
        let counted = self
            .ended
            .compare_exchange(number - 1, number, SeqCst, SeqCst);
        counted.is_ok() && self.awaited.swap(false, SeqCst)
    }

    /// Whether the first `count` flushes have ended. If not, [`Self::end`] will return true.
    fn have_ended(&self, count: u64) -> bool {
        self.ended.load(SeqCst) >= count || {
            self.awaited.store(true, SeqCst);
            self.ended.load(SeqCst) >= count
        }
    }
}

/// Who carries out a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Writer {
    /// The log's caller, through the core's ring.
    Caller,
    Thread,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The block has no location yet, or its write has to be repeated.
    Waiting,
    /// `number` counts the log's writes from 0.
    Writing { number: u64, by: Writer },
    /// The block waits for the first so many writes and flushes to end.
    Written { writes: u64, flushes: u64 },
}

/// The block's memory is held until it is committed, so that it can be written again.
struct PendingBlock {
    block: Block,
    /// `None` until the block has a location in a segment.
    job: Option<WriteJob>,
    state: State,
}

/// All blocks after the committed ones, in order.
pub(super) struct Pending {
    blocks: VecDeque<PendingBlock>,
    bytes: usize,
    committed: u64,
    /// The first block that has no location; [`Self::next_seq`] if all have one.
    unplaced: u64,
    writes_begun: u64,
    /// Whether a commit promises that the block is synced. If not, overlaps do not matter.
    synced_writes: bool,
}

impl Pending {
    pub(super) fn new(committed: u64, synced_writes: bool) -> Self {
        Self {
            blocks: VecDeque::new(),
            bytes: 0,
            committed,
            unplaced: committed + 1,
            writes_begun: 0,
            synced_writes,
        }
    }

    pub(super) fn committed(&self) -> u64 {
        self.committed
    }

    pub(super) fn next_seq(&self) -> u64 {
        self.committed + 1 + self.blocks.len() as u64
    }

    pub(super) fn unplaced(&self) -> u64 {
        self.unplaced
    }

    pub(super) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds the block numbered [`Self::next_seq`].
    pub(super) fn push(&mut self, block: Block) {
        self.bytes += block.bytes().len();
        let (job, state) = (None, State::Waiting);
        self.blocks.push_back(PendingBlock { block, job, state });
    }

    fn get(&mut self, seq: u64) -> Option<&mut PendingBlock> {
        let index = seq.checked_sub(self.committed + 1)?;
        self.blocks.get_mut(usize::try_from(index).ok()?)
    }

    /// The first block that has no location.
    pub(super) fn next_unplaced(&mut self) -> Option<&Block> {
        self.get(self.unplaced).map(|pending| &pending.block)
    }

    /// Gives that block its location.
    pub(super) fn place(&mut self, job: WriteJob) {
        if let Some(pending) = self.get(self.unplaced) {
            pending.job = Some(job);
            self.unplaced += 1;
        }
    }

    /// The write of a block that has its location.
    pub(super) fn job(&mut self, seq: u64) -> Option<&WriteJob> {
        self.get(seq)?.job.as_ref()
    }

    /// Notes that a write of block `seq` begins. `None` if the block is not pending or has no location.
    pub(super) fn begin_write(&mut self, seq: u64, by: Writer) -> Option<WriteJob> {
        let number = self.writes_begun;
        self.writes_begun += 1;
        let pending = self.get(seq)?;
        pending.state = State::Writing { number, by };
        pending.job.clone()
    }

    /// Notes that the write of block `seq` has succeeded. False if no such write was in flight.
    pub(super) fn written(&mut self, seq: u64, flushes: &Flushes) -> bool {
        let (writes, flushes) = match self.synced_writes {
            true => (self.writes_begun, flushes.begun.load(SeqCst)),
            false => (0, 0),
        };
        self.end_write(seq, State::Written { writes, flushes })
    }

    /// Notes that the write of block `seq` has ended with an error that is no disk failure.
    pub(super) fn refused(&mut self, seq: u64) -> bool {
        self.end_write(seq, State::Waiting)
    }

    fn end_write(&mut self, seq: u64, state: State) -> bool {
        let writing = |pending: &&mut PendingBlock| matches!(pending.state, State::Writing { .. });
        let pending = self.get(seq).filter(writing);
        pending.map(|pending| pending.state = state).is_some()
    }

    /// The blocks to write again if the caller will not report the outcomes of its writes: those blocks, and the
    /// written ones, which a failure of those writes may have destroyed.
    pub(super) fn in_doubt(&self) -> Vec<u64> {
        let with_caller =
            |state| matches!(state, State::Writing { by, .. } if by == Writer::Caller);
        if !self.blocks.iter().any(|pending| with_caller(pending.state)) {
            return Vec::new();
        }
        let states = (self.committed + 1..).zip(self.blocks.iter().map(|pending| pending.state));
        states
            .filter(|(_, state)| with_caller(*state) || matches!(state, State::Written { .. }))
            .map(|(seq, _)| seq)
            .collect()
    }

    /// Commits blocks in order, as far as the rule of this module allows. Blocks are committed nowhere else.
    /// Returns whether any was.
    pub(super) fn commit(&mut self, housekeeper: &Flushes) -> bool {
        let before = self.committed;
        while let Some(first) = self.blocks.front()
            && let State::Written { writes, flushes } = first.state
            && !self.is_writing_any_of(writes)
            && housekeeper.have_ended(flushes)
        {
            let len = first.block.bytes().len();
            subtract!(self.bytes, len, "bytes of uncommitted blocks");
            self.blocks.pop_front();
            self.committed += 1;
        }
        self.committed > before
    }

    /// Whether one of the log's first `writes` writes is still in flight.
    fn is_writing_any_of(&self, writes: u64) -> bool {
        let mut states = self.blocks.iter().map(|pending| pending.state);
        states.any(|state| matches!(state, State::Writing { number, .. } if number < writes))
    }
}
