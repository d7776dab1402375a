//! Tracks submitted but uncommitted blocks, and decides when they commit.
//!
//! A synced write is a write into the disk's cache followed by a flush of that cache. If another
//! flush fails between the two and the disk drops its cache, the write's own flush succeeds
//! although the block is lost. So a block is committed only when every write and flush of the log
//! that began before the block's write ended has completed without a disk failure.
//!
//! Those overlapping writes must complete but need not be committed, and writes that begin later do
//! not count. Waits therefore do not chain, and a write that overlaps no other commits immediately.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use super::shared::BlockWriteJob;
use vela_base::invariant::subtract;
use vela_log::block::Block;

/// Counts the started and completed disk flushes of a log's file maintenance and background jobs.
/// Only one such flush runs at a time.
#[derive(Debug, Default)]
pub(super) struct FlushCounter {
    begun: AtomicU64,
    /// Number of completed flushes. It stops advancing at the first flush that hits a disk failure.
    ended: AtomicU64,
    /// Whether a commit is waiting for the flush in progress.
    awaited: AtomicBool,
}

impl FlushCounter {
    /// Records the start of a flush, and returns its number for [`Self::end`].
    pub(super) fn begin(&self) -> u64 {
        self.begun.fetch_add(1, SeqCst) + 1
    }

    /// Records that flush `number` completed without a disk failure. Returns whether a commit is
    /// waiting for it.
    pub(super) fn end(&self, number: u64) -> bool {
        let counted = self
            .ended
            .compare_exchange(number - 1, number, SeqCst, SeqCst);
        counted.is_ok() && self.awaited.swap(false, SeqCst)
    }

    /// Returns whether the first `count` disk flushes have completed. If not, arranges for
    /// [`Self::end`] to report that a block commit is waiting.
    fn have_ended(&self, count: u64) -> bool {
        self.ended.load(SeqCst) >= count || {
            self.awaited.store(true, SeqCst);
            self.ended.load(SeqCst) >= count
        }
    }
}

/// The component that performs a block write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BlockWriteExecutor {
    /// The thread that uses the log, through its core's io_uring.
    Caller,
    Thread,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BlockWriteState {
    /// The block has no file offset yet, or its write must be retried.
    Waiting,
    /// The write is in flight. `number` is its sequence number among the log's writes, starting at
    /// 0.
    Writing { number: u64, by: BlockWriteExecutor },
    /// The block is written, and commits once the log's first `writes` writes and first `flushes`
    /// flushes have completed.
    Written { writes: u64, flushes: u64 },
}

/// An uncommitted block. Its memory is retained until it commits, so that its write can be retried.
struct PendingBlock {
    block: Block,
    /// `None` until the block has a location in a segment.
    job: Option<BlockWriteJob>,
    state: BlockWriteState,
}

/// The queue of submitted but uncommitted blocks, in order.
pub(super) struct UncommittedBlocks {
    blocks: VecDeque<PendingBlock>,
    bytes: usize,
    committed: u64,
    /// The number of the first block without an assigned file offset, or [`Self::next_seq`] if all
    /// blocks have one.
    unplaced: u64,
    writes_begun: u64,
    /// Whether a commit guarantees that the block is synced. If not, overlapping writes do not
    /// delay commits.
    synced_writes: bool,
}

impl UncommittedBlocks {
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
        let (job, state) = (None, BlockWriteState::Waiting);
        self.blocks.push_back(PendingBlock { block, job, state });
    }

    fn get(&mut self, seq: u64) -> Option<&mut PendingBlock> {
        let index = seq.checked_sub(self.committed + 1)?;
        self.blocks.get_mut(usize::try_from(index).ok()?)
    }

    /// Returns the first block that has no assigned file offset.
    pub(super) fn next_unplaced(&mut self) -> Option<&Block> {
        self.get(self.unplaced).map(|pending| &pending.block)
    }

    /// Assigns a file and offset to the block returned by `next_unplaced`.
    pub(super) fn place(&mut self, job: BlockWriteJob) {
        if let Some(pending) = self.get(self.unplaced) {
            pending.job = Some(job);
            self.unplaced += 1;
        }
    }

    /// Returns the write job of block `seq`, if the block has an assigned file offset.
    pub(super) fn job(&mut self, seq: u64) -> Option<&BlockWriteJob> {
        self.get(seq)?.job.as_ref()
    }

    /// Records the start of a write of block `seq`, and returns its job. Returns `None` if the
    /// block is not pending or has no file offset.
    pub(super) fn begin_write(
        &mut self,
        seq: u64,
        by: BlockWriteExecutor,
    ) -> Option<BlockWriteJob> {
        let number = self.writes_begun;
        self.writes_begun += 1;
        let pending = self.get(seq)?;
        pending.state = BlockWriteState::Writing { number, by };
        pending.job.clone()
    }

    /// Records that the write of block `seq` succeeded. Returns false if no such write was in
    /// flight.
    pub(super) fn written(&mut self, seq: u64, flushes: &FlushCounter) -> bool {
        let (writes, flushes) = match self.synced_writes {
            true => (self.writes_begun, flushes.begun.load(SeqCst)),
            false => (0, 0),
        };
        self.end_write(seq, BlockWriteState::Written { writes, flushes })
    }

    /// Records that the write of block `seq` failed with a transient error. Returns false if no
    /// such write was in flight.
    pub(super) fn refused(&mut self, seq: u64) -> bool {
        self.end_write(seq, BlockWriteState::Waiting)
    }

    fn end_write(&mut self, seq: u64, state: BlockWriteState) -> bool {
        let writing =
            |pending: &&mut PendingBlock| matches!(pending.state, BlockWriteState::Writing { .. });
        let pending = self.get(seq).filter(writing);
        pending.map(|pending| pending.state = state).is_some()
    }

    /// Returns the blocks to rewrite if the core's io_uring will never report the results of its
    /// writes: the blocks that it was writing, and the written but uncommitted blocks that a
    /// failure of those writes may have destroyed.
    pub(super) fn blocks_to_rewrite(&self) -> Vec<u64> {
        let with_caller = |state| matches!(state, BlockWriteState::Writing { by, .. } if by == BlockWriteExecutor::Caller);
        if !self.blocks.iter().any(|pending| with_caller(pending.state)) {
            return Vec::new();
        }
        let states = (self.committed + 1..).zip(self.blocks.iter().map(|pending| pending.state));
        states
            .filter(|(_, state)| {
                with_caller(*state) || matches!(state, BlockWriteState::Written { .. })
            })
            .map(|(seq, _)| seq)
            .collect()
    }

    /// Commits written blocks in order, each once all writes and flushes that began before its
    /// write ended have completed. This is the only place where blocks are committed. Returns
    /// whether any block was committed.
    pub(super) fn commit(&mut self, housekeeper: &FlushCounter) -> bool {
        let before = self.committed;
        while let Some(first) = self.blocks.front()
            && let BlockWriteState::Written { writes, flushes } = first.state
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
        states.any(
            |state| matches!(state, BlockWriteState::Writing { number, .. } if number < writes),
        )
    }
}
