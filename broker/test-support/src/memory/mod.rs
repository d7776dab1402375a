//! An in-memory write-ahead log for tests and the simulator. It follows the same rules as the
//! file-based log, but deterministically: no write is synced and no read completes until the test
//! triggers it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use vela_log::block::salvage::salvage_records;
use vela_log::block::{Block, BlockBuilder, BufferPool, HEADER_LEN, padded};
use vela_log::sorted::ShardFileId;
use vela_log::stored::header_in;
use vela_log::tail::{self, TailBlockHeader, WalTailIntegrity};
use vela_log::wal::{
    Checkpoint, DiskSpaceState, TruncatedLogTailInfo, WalError, WalEvent, WalRecoveryBlockSource,
    WalRecoveryData, WalSegment, WalWaker,
};

mod files;
mod wal;

use vela_base::invariant::invariant;

pub use self::files::WalBackgroundJobKind;
use self::files::{MemorySortedTableFile, MemoryWalTask};

/// Limits of a [`MemoryWal`].
#[derive(Debug, Clone, Copy)]
pub struct MemoryWalOptions {
    /// Maximum total size of the uncommitted blocks, in bytes.
    pub uncommitted_bytes_max: usize,
    /// Maximum number of pending reads.
    pub reads_max: usize,
    /// Bytes per segment.
    pub segment_bytes: usize,
}

impl Default for MemoryWalOptions {
    fn default() -> Self {
        Self {
            uncommitted_bytes_max: 32 << 20,
            reads_max: 64,
            segment_bytes: 64 << 20,
        }
    }
}

/// The part of an in-flight block write that survives a simulated crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TornWrite {
    /// No part of the block reaches the disk.
    Nothing,
    /// Only the given number of leading bytes reaches the disk.
    Prefix(usize),
    /// The whole block: it was synced, but its commit was not reported.
    All,
}

/// A handle to an in-memory log. Clones share the log, so a test can give one to the broker and
/// control it through another.
#[derive(Clone)]
pub struct MemoryWal {
    state: Arc<Mutex<MemoryWalState>>,
}

/// The simulated disk contents that survive a crash; see [`MemoryWal::crash`].
#[derive(Debug, Clone)]
pub struct MemoryDisk {
    shard: u32,
    epoch: u64,
    options: MemoryWalOptions,
    blocks: BTreeMap<u64, Bytes>,
    sealed: u64,
    segments: Vec<WalSegment>,
    /// The id of the newest segment, dropped or not.
    last_id: u64,
    /// Ranges of deleted log blocks, each as its first and last block number.
    holes: Vec<(u64, u64)>,
    checkpoint: Option<Checkpoint>,
    files: BTreeMap<ShardFileId, MemorySortedTableFile>,
    /// The id of the newest sorted table, including one whose job is still running.
    last_table: u64,
    /// A simulated bad sector: any read that covers this byte offset of this file fails.
    bad_sector: Option<(ShardFileId, u64)>,
}

struct MemoryWalState {
    disk: MemoryDisk,
    wake: Option<WalWaker>,
    next_seq: u64,
    committed: u64,

    /// Blocks that are submitted and whose writes have not completed.
    pending: VecDeque<Block>,
    /// Blocks whose writes have completed but that follow a block still being written.
    complete: BTreeSet<u64>,
    uncommitted: BTreeMap<u64, usize>,
    reads: VecDeque<(u64, u64)>,
    checkpoints: VecDeque<(u64, Checkpoint)>,
    events: Vec<WalEvent>,
    tasks: VecDeque<(WalBackgroundJobKind, MemoryWalTask)>,
    fail_work: Option<WalError>,
    fail_next: Option<WalError>,
    failed: Option<WalError>,
    space: DiskSpaceState,
    closed: bool,
}

impl std::fmt::Debug for MemoryWal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = self.lock();
        f.debug_struct("MemoryWal")
            .field("next_seq", &state.next_seq)
            .field("committed", &state.committed)
            .finish_non_exhaustive()
    }
}

impl MemoryDisk {
    /// Creates an empty simulated disk.
    pub fn new(shard: u32, options: MemoryWalOptions) -> Self {
        Self {
            shard,
            epoch: 0,
            options,
            blocks: BTreeMap::new(),
            sealed: 0,
            segments: Vec::new(),
            last_id: 0,
            holes: Vec::new(),
            checkpoint: None,
            files: BTreeMap::new(),
            last_table: 0,
            bad_sector: None,
        }
    }

    /// Opens the shard in a new epoch, which must exceed all earlier ones (otherwise the error is
    /// `Fenced`). Truncates a torn tail, and returns `Corrupt` if a synced block is damaged.
    pub fn reopen(
        mut self,
        epoch: u64,
        wake: Option<WalWaker>,
    ) -> Result<(MemoryWal, WalRecoveryData), WalError> {
        if epoch <= self.epoch {
            return Err(WalError::Fenced);
        }
        let torn = self.cut()?;
        let last_seq = self.sealed;
        self.epoch = epoch;
        let first_seq = self.blocks.keys().next().copied().unwrap_or(last_seq + 1);
        let partial = torn.as_ref().is_some_and(|t| t.seq == last_seq);
        self.checkpoint
            .take_if(|c| c.upto > last_seq || (partial && c.upto == last_seq));
        self.segments.retain_mut(|s| {
            s.open = false;
            s.last_seq = s.last_seq.min(last_seq);
            s.first_seq <= s.last_seq
        });
        let source = Box::new(MemoryWalBlockSource {
            shard: self.shard,
            blocks: self.blocks.clone(),
        });
        let recovery = WalRecoveryData {
            first_seq,
            last_seq,
            checkpoint: self.checkpoint.clone(),
            torn,
            source,
        };
        let state = Arc::new(Mutex::new(MemoryWalState::new(self, wake)));
        Ok((MemoryWal { state }, recovery))
    }

    /// Returns the bytes of a stored block, so that a test can corrupt them.
    pub fn block_mut(&mut self, seq: u64) -> Option<&mut Bytes> {
        self.blocks.get_mut(&seq)
    }

    /// Finds the end of the blocks written since the last recovery or clean close, and truncates a
    /// torn tail.
    fn cut(&mut self) -> Result<Option<TruncatedLogTailInfo>, WalError> {
        let mut seen = Vec::new();
        for (seq, bytes) in self.blocks.range(self.sealed + 1..) {
            if let Ok(parsed) = Block::parse(bytes.clone()) {
                let header = *parsed.block.header();
                let (payload_len, whole) = (header.payload_len, parsed.is_whole());
                seen.push(TailBlockHeader {
                    seq: *seq,
                    synced: header.synced,
                    payload_len,
                    whole,
                });
            }
        }
        let (last, payload_len, bad) =
            match tail::end(self.sealed + 1, self.sealed, &self.holes, &seen) {
                WalTailIntegrity::Whole { last } => (last, None, None),
                WalTailIntegrity::Torn {
                    last,
                    payload_len,
                    bad,
                } => (last, payload_len, Some(bad)),
                WalTailIntegrity::Corrupt { seq } => {
                    return Err(damage(self.shard, seq, "a synced block is damaged"));
                }
            };
        let given_up: usize = self.blocks.range(last + 1..).map(|(_, b)| b.len()).sum();
        // A bad block at the very end with no readable header is an incomplete final write too.
        let bad = bad.or((given_up > 0).then_some(last + 1));
        self.blocks.split_off(&(last + 1));
        if let (Some(len), Some(bytes)) = (payload_len, self.blocks.get(&last)) {
            let mut block = Block::parse(bytes.clone())
                .map_err(|e| damage(self.shard, last, &e.to_string()))?
                .block;
            block.truncate(len);
            let kept = rebuild(&block);
            self.blocks.insert(last, kept);
        }
        self.sealed = last.max(self.sealed);
        Ok(bad.map(|seq| TruncatedLogTailInfo {
            file: PathBuf::from(format!("lane-{}", self.shard)),
            offset: u64::from(payload_len.unwrap_or(0)),
            seq,
            bytes: given_up as u64,
            what: "the last write is not complete".into(),
        }))
    }
}

/// Re-encodes a truncated block with only its remaining records.
fn rebuild(block: &Block) -> Bytes {
    let header = block.header();
    // A torn write may end in the middle of a page, but the rebuilt block must consist of whole
    // pages.
    let mut builder = BlockBuilder::new(
        &BufferPool::new(header.epoch, 0),
        padded(block.bytes().len()),
    );
    for (_, body) in block.records() {
        builder.append(&[block.bytes().get(body).unwrap_or_default()]);
    }
    builder
        .seal(header.epoch, header.shard, header.seq, header.synced)
        .bytes()
        .clone()
}

fn damage(shard: u32, seq: u64, what: &str) -> WalError {
    WalError::Corrupt {
        file: PathBuf::from(format!("lane-{shard}")),
        offset: 0,
        seq,
        what: what.into(),
    }
}

struct MemoryWalBlockSource {
    shard: u32,
    blocks: BTreeMap<u64, Bytes>,
}

impl WalRecoveryBlockSource for MemoryWalBlockSource {
    fn next(&mut self, seq: u64) -> Option<Result<Block, WalError>> {
        let (seq, bytes) = self.blocks.range(seq..).next()?;
        Some(parse_whole(self.shard, *seq, bytes))
    }
}

fn salvage(bytes: &Bytes) -> Option<Block> {
    let (header, _) = header_in(bytes)?;
    let end = HEADER_LEN + header.payload_len as usize;
    Block::salvaged(
        header.shard,
        header.seq,
        &salvage_records(bytes, end, header.salt),
    )
}

fn parse_whole(shard: u32, seq: u64, bytes: &Bytes) -> Result<Block, WalError> {
    let parsed = Block::parse(bytes.clone()).map_err(|e| damage(shard, seq, &e.to_string()))?;
    match parsed.damage {
        None => Ok(parsed.block),
        Some(d) => Err(damage(shard, seq, &d.what.to_string())),
    }
}

impl MemoryWalState {
    fn new(disk: MemoryDisk, wake: Option<WalWaker>) -> Self {
        let committed = disk.sealed;
        Self {
            disk,
            wake,
            next_seq: committed + 1,
            committed,

            pending: VecDeque::new(),
            complete: BTreeSet::new(),
            uncommitted: BTreeMap::new(),
            reads: VecDeque::new(),
            checkpoints: VecDeque::new(),
            events: Vec::new(),
            tasks: VecDeque::new(),
            fail_work: None,
            fail_next: None,
            failed: None,
            space: DiskSpaceState::Ok,
            closed: false,
        }
    }

    fn uncommitted_bytes(&self) -> usize {
        self.uncommitted.values().sum()
    }

    fn block_len_max(&self) -> usize {
        self.disk
            .options
            .segment_bytes
            .min(self.disk.options.uncommitted_bytes_max)
    }

    /// Completes the pending write at index `at`.
    fn complete(&mut self, at: usize) -> bool {
        if self.failed.is_some() || self.closed || at >= self.pending.len() {
            return false;
        }
        if let Some(error) = self.fail_next.take() {
            match &error {
                error if error.is_transient() => self.space = DiskSpaceState::Full,
                _ => self.failed = Some(error.clone()),
            }
            self.events.push(WalEvent::Failed { error });
            return true;
        }
        if self.space == DiskSpaceState::Full {
            return false;
        }
        if let Some(block) = self.pending.remove(at) {
            self.complete.insert(block.seq());
            self.disk.blocks.insert(block.seq(), block.bytes().clone());
        }
        let before = self.committed;
        while self.complete.remove(&(self.committed + 1)) {
            self.committed += 1;
            let kept = self.uncommitted.remove(&self.committed);
            invariant!(
                kept.is_some(),
                "block {} was not on its way",
                self.committed
            );
        }
        if self.committed > before {
            self.events.push(WalEvent::Committed {
                upto: self.committed,
            });
        }
        true
    }

    fn place(&mut self, seq: u64, len: usize) {
        let limit = self.disk.options.segment_bytes as u64;
        if let Some(open) = self.disk.segments.last_mut().filter(|s| s.open) {
            if open.bytes + len as u64 <= limit {
                open.bytes += len as u64;
                open.last_seq = seq;
                return;
            }
            open.open = false;
        }
        self.disk.last_id += 1;
        let id = self.disk.last_id;
        self.disk.segments.push(WalSegment {
            id,
            first_seq: seq,
            last_seq: seq,
            bytes: len as u64,
            open: true,
        });
    }

    fn drop_segment(&mut self, id: u64) -> Result<(), WalError> {
        let mut segments = self.disk.segments.iter().enumerate();
        let (at, segment) = segments.find(|(_, s)| s.id == id).ok_or(WalError::Absent)?;
        if segment.open || segment.last_seq > self.committed {
            return Err(WalError::Backpressure);
        }
        let segment = self.disk.segments.remove(at);
        self.disk.holes.push((segment.first_seq, segment.last_seq));
        self.disk.holes.sort_unstable();
        self.disk
            .blocks
            .retain(|seq, _| *seq < segment.first_seq || *seq > segment.last_seq);
        Ok(())
    }
}

impl MemoryWal {
    /// A new, empty shard.
    pub fn new(shard: u32, epoch: u64, options: MemoryWalOptions, wake: Option<WalWaker>) -> Self {
        let mut disk = MemoryDisk::new(shard, options);
        disk.epoch = epoch;
        Self {
            state: Arc::new(Mutex::new(MemoryWalState::new(disk, wake))),
        }
    }

    fn lock(&self) -> MutexGuard<'_, MemoryWalState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change<R>(&self, change: impl FnOnce(&mut MemoryWalState) -> R) -> R {
        let (result, wake) = {
            let mut state = self.lock();
            (change(&mut state), state.wake.clone())
        };
        if let Some(wake) = wake {
            wake();
        }
        result
    }

    /// Returns the block numbers of the pending writes, oldest first.
    pub fn pending_writes(&self) -> Vec<u64> {
        self.lock().pending.iter().map(Block::seq).collect()
    }

    /// Completes the oldest pending write. Returns `false` if there is none or writing has stopped.
    pub fn complete_one(&self) -> bool {
        self.change(|s| s.complete(0))
    }

    /// Completes the write at index `at` of [`MemoryWal::pending_writes`], which lets writes finish
    /// out of order.
    pub fn complete_at(&self, at: usize) -> bool {
        self.change(|s| s.complete(at))
    }

    /// Completes all writes, reads and checkpoints. Returns how many there were.
    pub fn complete_all(&self) -> usize {
        let mut done = 0;
        while self.complete_one() || self.complete_read() || self.complete_checkpoint() {
            done += 1;
        }
        done
    }

    /// Completes the oldest pending read. Returns `false` if there is none.
    pub fn complete_read(&self) -> bool {
        self.change(|s| {
            let Some((token, seq)) = s.reads.pop_front() else {
                return false;
            };
            let result = match s.disk.blocks.get(&seq) {
                Some(bytes) => parse_whole(s.disk.shard, seq, bytes)
                    .or_else(|error| salvage(bytes).ok_or(error)),
                None => Err(WalError::Trimmed),
            };
            s.events.push(WalEvent::Read { token, seq, result });
            true
        })
    }

    /// Completes and syncs the oldest pending checkpoint. Returns `false` if there is none.
    pub fn complete_checkpoint(&self) -> bool {
        self.change(|s| {
            let Some((token, checkpoint)) = s.checkpoints.pop_front() else {
                return false;
            };
            s.disk.checkpoint = Some(checkpoint);
            s.events.push(WalEvent::Checkpoint {
                token,
                result: Ok(()),
            });
            true
        })
    }

    /// Makes the next completing write fail with `error`. With `Full`, the write stays pending
    /// until `retry`; any permanent error stops the shard.
    pub fn fail_next(&self, error: WalError) {
        self.lock().fail_next = Some(error);
    }

    /// Resumes writing after a [transient](WalError::is_transient) error.
    pub fn retry(&self) {
        let mut state = self.lock();
        if state.space == DiskSpaceState::Full {
            state.space = DiskSpaceState::Ok;
        }
    }

    /// Makes a stored block unreadable.
    pub fn damage(&self, seq: u64) {
        if let Some(bytes) = self.lock().disk.block_mut(seq) {
            *bytes = vec![0; bytes.len()].into();
        }
    }

    /// Calls `change` on the bytes of each stored block and each table data file, so that a test
    /// can corrupt or restore them.
    pub fn edit(&self, mut change: impl FnMut(&mut [u8])) {
        let disk = &mut self.lock().disk;
        for block in disk.blocks.values_mut() {
            let mut bytes = block.to_vec();
            change(&mut bytes);
            *block = bytes.into();
        }
        for (id, file) in &mut disk.files {
            if !id.is_index() {
                change(&mut file.bytes);
            }
        }
    }

    /// Simulates a change of the disk space state, such as a full disk.
    pub fn set_space(&self, space: DiskSpaceState) {
        self.change(|s| {
            s.space = space;
            s.events.push(WalEvent::Space(space));
        });
    }

    /// Simulates a crash and closes all handles. Completed writes survive, and `keep` decides how
    /// much of each pending block write does.
    pub fn crash(&self, mut keep: impl FnMut(u64) -> TornWrite) -> MemoryDisk {
        let mut state = self.lock();
        state.closed = true;
        let pending = std::mem::take(&mut state.pending);
        for block in pending {
            let bytes = block.bytes();
            let kept = match keep(block.seq()) {
                TornWrite::Nothing => continue,
                TornWrite::Prefix(len) => bytes.slice(..len.min(bytes.len())),
                TornWrite::All => bytes.clone(),
            };
            state.disk.blocks.insert(block.seq(), kept);
        }
        for file in state.disk.files.values_mut().filter(|file| !file.synced) {
            file.bytes.truncate(file.bytes.len() / 2);
        }
        state.disk.clone()
    }
}
