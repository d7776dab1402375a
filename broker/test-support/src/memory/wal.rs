//! [`Wal`] for the log in memory.

use bytes::Bytes;
use vela_log::block::Block;
use vela_log::sorted::{BackgroundIoTask, ShardFileId};
use vela_log::wal::{Checkpoint, DiskSpaceState, Wal, WalError, WalEvent, WalSegment};

use super::{MemoryWal, MemoryWalTask, WalBackgroundJobKind};

impl Wal for MemoryWal {
    fn epoch(&self) -> u64 {
        self.lock().disk.epoch
    }

    fn shard(&self) -> u32 {
        self.lock().disk.shard
    }

    fn next_seq(&self) -> u64 {
        self.lock().next_seq
    }

    fn committed(&self) -> u64 {
        self.lock().committed
    }

    fn synced(&self) -> u64 {
        self.committed()
    }

    fn room(&self) -> usize {
        let state = self.lock();
        state
            .disk
            .options
            .uncommitted_bytes_max
            .saturating_sub(state.uncommitted_bytes())
    }

    fn block_len_max(&self) -> usize {
        self.lock().block_len_max()
    }

    fn submit(&mut self, block: Block) -> Result<(), WalError> {
        let mut state = self.lock();
        let (header, len) = (*block.header(), block.bytes().len());
        if state.closed {
            return Err(WalError::Closed);
        }
        if let Some(error) = &state.failed {
            return Err(error.clone());
        }
        if header.epoch != state.disk.epoch || header.shard != state.disk.shard {
            return Err(WalError::Fenced);
        }
        match header.seq.cmp(&state.next_seq) {
            std::cmp::Ordering::Less => return Err(WalError::Exists),
            std::cmp::Ordering::Greater => return Err(WalError::Absent),
            std::cmp::Ordering::Equal => {}
        }
        let max = state.block_len_max();
        if len > max {
            return Err(WalError::TooLarge { bytes: len, max });
        }
        if state.uncommitted_bytes() + len > state.disk.options.uncommitted_bytes_max {
            return Err(WalError::Backpressure);
        }
        state.next_seq += 1;
        state.uncommitted.insert(header.seq, len);
        state.place(header.seq, len);
        state.pending.push_back(block);
        Ok(())
    }

    fn poll(&mut self, events: &mut Vec<WalEvent>) {
        events.append(&mut self.lock().events);
    }

    fn read(&mut self, token: u64, seq: u64) -> Result<(), WalError> {
        let mut state = self.lock();
        if state.closed {
            return Err(WalError::Closed);
        }
        if seq > state.committed {
            return Err(WalError::Absent);
        }
        if !state.disk.blocks.contains_key(&seq) {
            return Err(WalError::Trimmed);
        }
        if state.reads.len() >= state.disk.options.reads_max {
            return Err(WalError::Backpressure);
        }
        state.reads.push_back((token, seq));
        Ok(())
    }

    fn space(&self) -> DiskSpaceState {
        self.lock().space
    }

    fn segments(&self) -> Vec<WalSegment> {
        self.lock().disk.segments.clone()
    }

    fn drop_segment(&mut self, id: u64) -> Result<(), WalError> {
        self.lock().drop_segment(id)
    }

    fn begin(&mut self, work: BackgroundIoTask) {
        let task = (
            WalBackgroundJobKind::of(&work),
            MemoryWalTask::Waiting(work),
        );
        self.lock().tasks.push_back(task);
    }

    fn drop_files(&mut self, files: Vec<ShardFileId>) {
        self.lock()
            .disk
            .files
            .retain(|file, _| !files.contains(file));
    }

    fn put_checkpoint(&mut self, token: u64, upto: u64, data: Bytes) -> Result<(), WalError> {
        let mut state = self.lock();
        if state.closed {
            return Err(WalError::Closed);
        }
        if upto > state.committed {
            return Err(WalError::Absent);
        }
        if !state.checkpoints.is_empty() {
            return Err(WalError::Backpressure);
        }
        state
            .checkpoints
            .push_back((token, Checkpoint { upto, data }));
        Ok(())
    }

    fn close(&mut self) -> Result<(), WalError> {
        while self.complete_one() {}
        let mut state = self.lock();
        if state.closed {
            return Ok(());
        }
        state.closed = true;
        match (&state.failed, state.pending.is_empty()) {
            (Some(error), _) => Err(error.clone()),
            (None, false) => Err(WalError::Full("blocks are still waiting for room".into())),
            (None, true) => {
                state.disk.sealed = state.committed;
                Ok(())
            }
        }
    }
}
