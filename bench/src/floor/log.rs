//! The message log of the minimal baseline broker: a zero-filled file that is written circularly in
//! whole blocks, bypassing the page cache.

use std::collections::VecDeque;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::rc::Rc;

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};

use crate::error::{BenchErrorContext as _, Result};

/// Size of the log file in bytes.
const FILE: u64 = 256 << 20;
/// Alignment of the buffer address, file offset and length of a direct write.
const ALIGN: usize = 4096;
/// A block (the entries of one log write) accepts no more entries once it has this many bytes.
const BLOCK: usize = 256 << 10;
/// Size of an entry's header in the log: length, checksum, connection and kind.
const HEAD: usize = 16;

/// The data needed to send an entry's receipt once the entry is on disk.
#[derive(Debug, Clone, Copy)]
pub(super) struct BaselineBrokerPendingReceipt {
    pub(super) connection: usize,
    pub(super) producer_id: u64,
    pub(super) sequence_id: u64,
    pub(super) highest_sequence_id: u64,
    pub(super) messages: u32,
}

/// Entries that are written to the baseline broker's log file in one write.
#[derive(Debug, Default)]
pub(super) struct BaselineBrokerWalBlock {
    /// Zero-initialized buffer, over-allocated so that the data can start at a multiple of
    /// [`ALIGN`].
    bytes: Vec<u8>,
    start: usize,
    used: usize,
    records: Vec<(BaselineBrokerPendingReceipt, usize, usize)>,
    /// Offset of the block in the log file.
    pub(super) offset: u64,
    /// Sequence number of the block among the writes to the log file.
    pub(super) number: u64,
}

impl BaselineBrokerWalBlock {
    fn append(&mut self, connection: usize, kind: u8, bytes: &[u8]) -> usize {
        let need = self.used + HEAD + bytes.len();
        if self.bytes.len() < self.start + need.next_multiple_of(ALIGN) {
            self.grow(need.max(BLOCK + BLOCK / 4).next_multiple_of(ALIGN));
        }
        let at = self.start + self.used;
        let head = (bytes.len() as u64) << 32 | u64::from(crc32c::crc32c(bytes));
        let owner = (connection as u64) << 8 | u64::from(kind);
        if let Some(place) = self.bytes.get_mut(at..at + HEAD + bytes.len()) {
            let (first, rest) = place.split_at_mut(HEAD);
            let (left, right) = first.split_at_mut(HEAD / 2);
            left.copy_from_slice(&head.to_le_bytes());
            right.copy_from_slice(&owner.to_le_bytes());
            rest.copy_from_slice(bytes);
        }
        self.used = need;
        at + HEAD
    }

    /// Reallocates the buffer to hold `len` bytes starting at a multiple of [`ALIGN`].
    fn grow(&mut self, len: usize) {
        let mut bytes = vec![0; len + ALIGN];
        let start = bytes.as_ptr().align_offset(ALIGN).min(ALIGN);
        let old = self.bytes.get(self.start..self.start + self.used);
        if let (Some(old), Some(new)) = (old, bytes.get_mut(start..start + self.used)) {
            new.copy_from_slice(old);
        }
        for (_, at, _) in &mut self.records {
            *at = *at - self.start + start;
        }
        (self.bytes, self.start) = (bytes, start);
    }

    /// Returns the bytes to write, padded to whole pages.
    pub(super) fn padded(&self) -> &[u8] {
        let end = self.start + self.used.next_multiple_of(ALIGN);
        self.bytes.get(self.start..end).unwrap_or_default()
    }

    /// Returns the block's entries in arrival order.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&BaselineBrokerPendingReceipt, &[u8])> {
        self.records
            .iter()
            .map(|(record, at, len)| (record, self.bytes.get(*at..at + len).unwrap_or_default()))
    }
}

/// Maximum number of full log blocks waiting to be written. At this limit the baseline broker stops
/// reading from sockets.
const CROWDED: usize = 64;
/// Maximum number of log block writes in flight. The next block fills while earlier ones are
/// written.
const DEPTH: usize = 2;

pub(super) struct BaselineBrokerWal {
    pub(super) file: Rc<File>,
    at: u64,
    number: u64,
    open: BaselineBrokerWalBlock,
    /// Full log blocks that have not yet been submitted for writing.
    full: VecDeque<BaselineBrokerWalBlock>,
    /// One slot per log block submitted for writing, in log order, which becomes `Some` when the
    /// block is on disk. The first slot is block number `first`.
    flying: VecDeque<Option<BaselineBrokerWalBlock>>,
    first: u64,
    spare: Vec<BaselineBrokerWalBlock>,
}

impl BaselineBrokerWal {
    /// Creates an unnamed log file and fills it with zeros, so that later writes change no file
    /// metadata.
    pub(super) fn create(directory: &Path) -> Result<Self> {
        let doing = || format!("cannot make a log in {}", directory.display());
        let mut file = tempfile::tempfile_in(directory).context(doing)?;
        let zeros = vec![0; 4 << 20];
        for _ in 0..FILE / zeros.len() as u64 {
            file.write_all(&zeros).context(doing)?;
        }
        file.sync_all().context(doing)?;
        let flags = fcntl_getfl(&file).context(doing)?;
        fcntl_setfl(&file, flags | OFlags::DIRECT).context(|| {
            format!(
                "{} does not support direct writes (O_DIRECT); name a directory on a disk",
                directory.display()
            )
        })?;
        Ok(Self::over(file))
    }

    fn over(file: File) -> Self {
        Self {
            file: Rc::new(file),
            at: 0,
            number: 0,
            open: BaselineBrokerWalBlock::default(),
            full: VecDeque::new(),
            flying: VecDeque::new(),
            first: 0,
            spare: Vec::new(),
        }
    }

    /// Appends an entry, whose receipt is sent once it is on disk.
    pub(super) fn publish(&mut self, record: BaselineBrokerPendingReceipt, entry: &[u8]) {
        let at = self.open.append(record.connection, 0, entry);
        self.open.records.push((record, at, entry.len()));
        self.seal_if_full();
    }

    /// Appends a consumer's ACK command to the current log block. The block is written once it also
    /// has an entry, or is full.
    pub(super) fn acknowledge(&mut self, connection: usize, command: &[u8]) {
        self.open.append(connection, 1, command);
        self.seal_if_full();
    }

    fn seal_if_full(&mut self) {
        if self.open.used >= BLOCK {
            self.seal();
        }
    }

    fn seal(&mut self) {
        let next = self.spare.pop().unwrap_or_default();
        self.full.push_back(std::mem::replace(&mut self.open, next));
    }

    /// Returns the next log block to write, unless too many writes are in flight. Called at the end
    /// of an event loop iteration.
    pub(super) fn next(&mut self) -> Option<BaselineBrokerWalBlock> {
        if self.flying.len() >= DEPTH {
            return None;
        }
        if self.full.is_empty() && !self.open.records.is_empty() {
            self.seal();
        }
        let mut block = self.full.pop_front()?;
        let len = block.padded().len() as u64;
        if self.at + len > FILE {
            self.at = 0;
        }
        (block.offset, block.number) = (self.at, self.number);
        self.at += len;
        self.number += 1;
        self.flying.push_back(None);
        Some(block)
    }

    /// Returns whether so many log blocks are waiting to be written that the baseline broker should
    /// stop reading from sockets.
    pub(super) fn is_crowded(&self) -> bool {
        self.full.len() >= CROWDED
    }

    /// Records that a block is on disk.
    pub(super) fn written(&mut self, block: BaselineBrokerWalBlock) {
        let index = (block.number - self.first) as usize;
        if let Some(place) = self.flying.get_mut(index) {
            *place = Some(block);
        }
    }

    /// Removes and returns the oldest log block submitted for writing, if it is on disk.
    pub(super) fn durable(&mut self) -> Option<BaselineBrokerWalBlock> {
        let block = self.flying.front_mut()?.take()?;
        self.flying.pop_front();
        self.first += 1;
        Some(block)
    }

    /// Recycles a block's buffer for new entries.
    pub(super) fn reuse(&mut self, mut block: BaselineBrokerWalBlock) {
        // The buffer is not cleared. Stale bytes are harmless, because the entry lengths determine
        // where the last entry ends.
        block.used = 0;
        block.records.clear();
        self.spare.push(block);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing)]
    use super::*;

    fn record(sequence_id: u64) -> BaselineBrokerPendingReceipt {
        BaselineBrokerPendingReceipt {
            connection: 1,
            producer_id: 2,
            sequence_id,
            highest_sequence_id: u64::MAX,
            messages: 1,
        }
    }

    fn sequences(block: &BaselineBrokerWalBlock) -> Vec<u64> {
        block.entries().map(|(it, _)| it.sequence_id).collect()
    }

    #[test]
    fn blocks_are_answered_in_the_order_of_the_log() {
        let mut log = BaselineBrokerWal::over(tempfile::tempfile().unwrap());
        let mut blocks = Vec::new();
        for sequence in 0..3 {
            log.publish(record(sequence), &[7; 5000]);
            blocks.extend(log.next());
        }
        assert_eq!(blocks.len(), DEPTH, "the third waits for its turn");
        assert_eq!(
            blocks.iter().map(|it| it.offset).collect::<Vec<_>>(),
            [0, 8192]
        );
        log.written(blocks.pop().unwrap());
        assert!(log.durable().is_none(), "the first is not on disk");
        log.written(blocks.pop().unwrap());
        for sequence in 0..2 {
            let block = log.durable().unwrap();
            assert_eq!(sequences(&block), [sequence]);
            log.reuse(block);
        }
        assert_eq!(sequences(&log.next().unwrap()), [2]);
    }

    #[test]
    fn acknowledgments_alone_are_not_written_until_there_are_many() {
        let mut log = BaselineBrokerWal::over(tempfile::tempfile().unwrap());
        log.acknowledge(1, &[1; 100]);
        assert!(log.next().is_none());
        log.acknowledge(1, &[1; BLOCK]);
        assert!(log.next().is_some());
    }

    #[test]
    fn a_block_is_whole_pages_and_keeps_what_it_holds_when_it_grows() {
        let mut block = BaselineBrokerWalBlock::default();
        for (n, len) in [(1, 100), (2, 3 * BLOCK), (3, 1)] {
            let at = block.append(1, 0, &vec![n; len]);
            block.records.push((record(n.into()), at, len));
            let bytes = block.padded();
            assert_eq!(
                (bytes.as_ptr().align_offset(ALIGN), bytes.len() % ALIGN),
                (0, 0)
            );
        }
        let held: Vec<_> = block.entries().map(|(_, it)| (it[0], it.len())).collect();
        assert_eq!(held, [(1, 100), (2, 3 * BLOCK), (3, 1)]);
    }
}
