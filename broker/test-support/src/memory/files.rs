//! The sorted table files and background jobs of the in-memory log.
//!
//! A job runs to completion in its first step, and its writes then reach the simulated disk in
//! further steps, one call per step. A crash can therefore leave any part of its files. Deleting a
//! job's input before its last step is a bug.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;

use bytes::Bytes;
use vela_base::invariant::invariant;
use vela_log::ShardState;
use vela_log::block::{BlockHeader, PAGE, padded};
use vela_log::catalog::UnrecoverableIdleTopic;
use vela_log::sorted::{
    BackgroundIoResult, BackgroundIoTask, IndexPageCache, NewSortedTableParams, ShardFileId,
    ShardFileSystem, SortedTableJob, WalSegmentBlockIndex, run_to_completion,
};
use vela_log::wal::{WalError, WalEvent};

use super::{MemoryDisk, MemoryWal, MemoryWalState};

/// A simulated index or data file of a sorted table, or a file of idle topic states.
#[derive(Clone, Debug, Default)]
pub(super) struct MemorySortedTableFile {
    pub(super) bytes: Vec<u8>,
    pub(super) synced: bool,
}

/// A background job of the in-memory log that has been submitted and has not finished.
#[derive(Debug)]
pub(super) enum MemoryWalTask {
    Waiting(BackgroundIoTask),
    /// The job has run, and its writes remain to be applied. Each call is data to append to a file,
    /// or `None` to sync it.
    Writing {
        calls: VecDeque<(ShardFileId, Option<Vec<u8>>)>,
        inputs: BTreeSet<ShardFileId>,
        done: Box<BackgroundIoResult>,
    },
}

/// The kinds of background work. Jobs of the same kind run in order.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum WalBackgroundJobKind {
    /// Reads of old entries and of idle topics' states.
    Read,
    /// Sort jobs, which build sorted tables from the oldest log entries.
    Sort,
    /// Jobs that merge sorted tables, count their retained bytes or write idle topic states to
    /// catalog files.
    Merge,
}

impl WalBackgroundJobKind {
    pub(super) fn of(work: &BackgroundIoTask) -> Self {
        match work {
            BackgroundIoTask::Read(_) | BackgroundIoTask::Ranges(_) | BackgroundIoTask::Load(_) => {
                Self::Read
            }
            BackgroundIoTask::Job(SortedTableJob::Sort(_), _) => Self::Sort,
            BackgroundIoTask::Job(..) => Self::Merge,
        }
    }
}

struct WriteRecordingDisk<'a> {
    disk: &'a MemoryDisk,
    calls: RefCell<VecDeque<(ShardFileId, Option<Vec<u8>>)>>,
    inputs: RefCell<BTreeSet<ShardFileId>>,
}

impl<'a> WriteRecordingDisk<'a> {
    fn new(disk: &'a MemoryDisk) -> Self {
        Self {
            disk,
            calls: RefCell::default(),
            inputs: RefCell::default(),
        }
    }
}

impl MemoryDisk {
    fn has_file(&self, file: ShardFileId) -> bool {
        match file.as_segment() {
            Some(id) => self.segments.iter().any(|segment| segment.id == id),
            None => self.files.contains_key(&file),
        }
    }

    /// Reads a byte range of a file. A segment is laid out as one header page followed by its
    /// blocks.
    fn read_range(&self, file: ShardFileId, offset: usize, len: usize) -> Option<Vec<u8>> {
        let part = |bytes: &[u8], at: usize| {
            let [start, end] = [offset, offset + len].map(|it| it.saturating_sub(at));
            let range = start.min(bytes.len())..end.min(bytes.len());
            bytes.get(range).unwrap_or_default().to_vec()
        };
        let Some(id) = file.as_segment() else {
            return Some(part(&self.files.get(&file)?.bytes, 0));
        };
        let segment = self.segments.iter().find(|segment| segment.id == id)?;
        let (mut found, mut at) = (part(&[0; PAGE], 0), PAGE);
        for (_, block) in self.blocks.range(segment.first_seq..=segment.last_seq) {
            found.extend(part(block, at));
            at += padded(block.len());
        }
        Some(found)
    }

    fn segment_maps(&self, with_pages: bool) -> Vec<WalSegmentBlockIndex> {
        let map = |segment: &vela_log::wal::WalSegment| {
            let mut blocks = self.blocks.range(segment.first_seq..=segment.last_seq);
            let known = blocks.clone().take_while(|_| with_pages);
            let pages = known.scan(1, |next, (_, bytes)| {
                Some(std::mem::replace(
                    next,
                    *next + bytes.len().div_ceil(PAGE) as u32,
                ))
            });
            let header = blocks.find_map(|(_, bytes)| BlockHeader::decode(bytes).ok());
            WalSegmentBlockIndex {
                segment: segment.clone(),
                nonce: header.map_or(0, |header| header.nonce),
                epoch: header.map_or(0, |header| header.epoch),
                pages: pages.collect(),
                is_packed: false,
            }
        };
        self.segments.iter().map(map).collect()
    }
}

impl ShardFileSystem for WriteRecordingDisk<'_> {
    fn shard(&self) -> u32 {
        self.disk.shard
    }

    async fn read(&self, file: ShardFileId, offset: u64, len: usize) -> Result<Bytes, WalError> {
        self.inputs.borrow_mut().insert(file);
        let is_bad = |(bad, at): (ShardFileId, u64)| {
            bad == file && (offset..offset + len as u64).contains(&at)
        };
        if self.disk.bad_sector.is_some_and(is_bad) {
            return Err(WalError::Unavailable("input/output error".into()));
        }
        let found = self.disk.read_range(file, offset as usize, len);
        found
            .map(Bytes::from)
            .ok_or_else(|| self.damage(file, 0, "the file does not exist"))
    }

    async fn append(&self, file: ShardFileId, _: u64, data: &[u8]) -> Result<(), WalError> {
        self.calls.borrow_mut().push_back((file, Some(data.into())));
        Ok(())
    }

    async fn finish(&self, file: ShardFileId) -> Result<(), WalError> {
        self.calls.borrow_mut().push_back((file, None));
        Ok(())
    }

    fn damage(&self, file: ShardFileId, offset: u64, what: &str) -> WalError {
        WalError::Corrupt {
            file: PathBuf::from(file.to_string()),
            offset,
            seq: 0,
            what: what.into(),
        }
    }
}

impl MemoryWalState {
    fn run(&mut self, work: &BackgroundIoTask) -> MemoryWalTask {
        self.disk.last_table += u64::from(matches!(work, BackgroundIoTask::Job(..)));
        let recorder = WriteRecordingDisk::new(&self.disk);
        let output = NewSortedTableParams {
            table: self.disk.last_table,
            salt: self.disk.last_table as u32,
            file_bytes: self.disk.options.segment_bytes as u64,
        };
        let segments = match work.blocks() {
            Some(_) => self
                .disk
                .segment_maps(WalBackgroundJobKind::of(work) == WalBackgroundJobKind::Read),
            None => Vec::new(),
        };
        let done =
            run_to_completion(work.run(&recorder, &IndexPageCache::new(0), output, &segments));
        let (mut calls, inputs) = (recorder.calls.take(), recorder.inputs.take());
        let done = match self.fail_work.take() {
            Some(error) => work.fail(error),
            None => done,
        };
        if matches!(
            done,
            BackgroundIoResult::Sorted(Err(_)) | BackgroundIoResult::Merged(Err(_))
        ) {
            calls.clear();
        }
        MemoryWalTask::Writing {
            calls,
            inputs,
            done: Box::new(done),
        }
    }

    fn step(&mut self, lane: WalBackgroundJobKind) -> Option<()> {
        let index = self.tasks.iter().position(|(of, _)| *of == lane)?;
        let task = match self.tasks.remove(index)? {
            (_, MemoryWalTask::Waiting(work)) => self.run(&work),
            (_, task) => task,
        };
        let MemoryWalTask::Writing {
            mut calls,
            inputs,
            done,
        } = task
        else {
            return None;
        };
        let Some((file, data)) = calls.pop_front() else {
            let lost = inputs.iter().find(|file| !self.disk.has_file(**file));
            invariant!(
                lane == WalBackgroundJobKind::Read || lost.is_none(),
                "{lost:?} was deleted under a job"
            );
            self.events.push(WalEvent::Done(done));
            return Some(());
        };
        let file = self.disk.files.entry(file).or_default();
        file.synced = data.is_none();
        file.bytes.extend(data.unwrap_or_default());
        let task = MemoryWalTask::Writing {
            calls,
            inputs,
            done,
        };
        self.tasks.insert(index, (lane, task));
        Some(())
    }
}

impl MemoryWal {
    /// Returns whether any background work of this kind is pending.
    pub fn has_work(&self, lane: WalBackgroundJobKind) -> bool {
        self.lock().tasks.iter().any(|(of, _)| *of == lane)
    }

    /// Runs one step of the oldest background job of this kind. Returns `false` if there is none.
    pub fn step_work(&self, lane: WalBackgroundJobKind) -> bool {
        self.change(|state| state.step(lane).is_some())
    }

    /// Runs [`ShardState::read_directories`] on this log's files.
    ///
    /// # Errors
    /// Same as `ShardState::read_directories`.
    pub fn read_directories(&self, state: &mut ShardState) -> Result<(), WalError> {
        run_to_completion(state.read_directories(&WriteRecordingDisk::new(&self.lock().disk)))
    }

    /// Runs [`ShardState::load_all`] on this log's files.
    ///
    /// # Errors
    /// Same as `ShardState::load_all`.
    pub fn load_all(
        &self,
        state: &mut ShardState,
    ) -> Result<Vec<UnrecoverableIdleTopic>, WalError> {
        run_to_completion(state.load_all(&WriteRecordingDisk::new(&self.lock().disk)))
    }

    /// Makes the next background job fail with `error`.
    pub fn fail_next_work(&self, error: WalError) {
        self.lock().fail_work = Some(error);
    }

    /// Returns the simulated files other than log segments, such as those of sorted tables, each
    /// with its size in bytes.
    pub fn files(&self) -> Vec<(ShardFileId, u64)> {
        let state = self.lock();
        let files = state.disk.files.iter();
        files.map(|(id, it)| (*id, it.bytes.len() as u64)).collect()
    }

    /// Corrupts a file of a sorted table by inverting one byte.
    pub fn damage_file(&self, file: ShardFileId, offset: usize) {
        let mut state = self.lock();
        let file = state.disk.files.get_mut(&file);
        if let Some(byte) = file.and_then(|file| file.bytes.get_mut(offset)) {
            *byte = !*byte;
        }
    }

    /// Simulates a bad sector: background reads that cover this byte of `file` fail.
    pub fn break_sector(&self, file: ShardFileId, offset: u64) {
        self.lock().disk.bad_sector = Some((file, offset));
    }

    /// Deletes the sorted table files that are not `needed`, as recovery does. Returns a needed
    /// file that is missing, if any.
    pub fn keep_only(&self, needed: impl Iterator<Item = ShardFileId>) -> Option<ShardFileId> {
        let (needed, disk): (BTreeSet<_>, _) = (needed.collect(), &mut self.lock().disk);
        disk.files.retain(|file, _| needed.contains(file));
        needed.into_iter().find(|file| !disk.has_file(*file))
    }
}
