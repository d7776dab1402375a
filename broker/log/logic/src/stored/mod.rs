//! A shard as it is stored, for the commands that check, repair or copy it.
//!
//! A data directory, a restore point and a cluster keep the same blocks and tables in different ways. Each implements
//! [`StoredShard`], which gives whatever bytes are left. [`Scan`] finds the records in them whatever is damaged, while
//! [`recover`], [`Blocks`] and [`Intact`] fail at the first damage.

mod intact;
mod live;
mod packed;
pub mod rows;
mod scan;
#[cfg(test)]
mod tests;

use std::ops::RangeInclusive;

use bytes::Bytes;

pub use self::intact::{Blocks, Intact, recover, recover_counting};
pub use self::live::LiveSegment;
pub use self::scan::{Scan, Scanned, header_in};
use crate::sorted::{FileId, Tables};
use crate::wal::{Checkpoint, TornTail, WalError};

/// The checkpoint, the segments and the table files of a shard, as of one block.
///
/// An error means that nothing is known, as after a failed request. What is known to be lost is never an error, and may
/// be given up. So an implementation keeps its files from deletion while it lives, or fails once it cannot.
#[allow(async_fn_in_trait)] // The futures stay on the thread that runs them.
pub trait StoredShard {
    /// What was found when the shard was opened.
    fn inventory(&self) -> &Inventory;

    /// The name of a file, for people.
    fn name(&self, file: FileId) -> String;

    /// The newest checkpoint that is intact and can be decoded.
    async fn checkpoint(&self) -> Result<Option<Checkpoint>, WalError>;

    /// The indexes, data files and catalogs that exist, whether a table names them or not, in the order of their ids.
    async fn table_files(&self) -> Result<Vec<FileId>, WalError>;

    /// The size of a file in bytes; `None` if it is missing.
    async fn size(&self, file: FileId) -> Result<Option<u64>, WalError>;

    /// Reads `len` bytes at `offset`; fewer only at the end of the file. A missing file is empty and damaged.
    async fn read(&self, file: FileId, offset: u64, len: usize) -> Result<Salvaged, WalError>;

    /// What is wrong with the objects that hold a file, a sentence each. A broker cannot read such a file, even if all
    /// its records are intact.
    async fn verify(&self, _file: FileId) -> Result<Vec<String>, WalError> {
        Ok(Vec::new())
    }

    /// Gives the tables that a replay has found to a layout that has no other record of their files' sizes.
    fn learn_sizes(&self, _tables: &Tables) {
        // A directory and a restore point know them.
    }
}

/// What is left of a range of a file.
#[derive(Clone, Debug, Default)]
pub struct Salvaged {
    /// Where there is damage, they are zeros or unverified.
    pub bytes: Bytes,
    /// What the disk or the bucket has lost of the range, if anything.
    pub damage: Option<String>,
}

/// What a shard's log consists of.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    /// The shard's number.
    pub shard: u32,
    /// Its name or its place, for people.
    pub name: String,
    /// The segments that have blocks, in order.
    pub spans: Vec<Span>,
    /// Dropped segments that still exist. They are only searched for copies of lost entries.
    pub retired: Vec<Span>,
    /// The highest epoch that the files name; 0 if no log is left.
    pub epoch: u64,
    /// The highest block number that is known to have been written.
    pub proven: u64,
    /// The highest number of a block that may have been dropped.
    pub dropped_upto: u64,
    /// Whether an unknown number of blocks is lost from the end of the log.
    pub end_lost: bool,
    /// Ids of the segments that a repair replaces even if their blocks are intact.
    pub bad_segments: Vec<u64>,
    /// What is wrong with files as a whole, a sentence each.
    pub damage: Vec<String>,
    /// The unfinished write that the next start cuts off.
    pub torn: Option<TornTail>,
}

/// How the blocks of a segment are laid out.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Framing {
    /// After a header of one page, each block takes whole pages. The file may have stale blocks of an earlier use.
    Padded {
        /// The epoch of its own blocks.
        epoch: u64,
        /// Their nonce.
        nonce: u64,
        /// A broker reads it only through tables, so it must have no unsorted entries.
        is_offloaded: bool,
    },
    /// The blocks follow each other from byte 0, without padding.
    Packed,
}

/// A segment, and the blocks that it is searched for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Span {
    /// The id of the segment.
    pub id: u64,
    /// The number of its first block.
    pub first_seq: u64,
    /// No block above this number belongs to it.
    pub last_seq: u64,
    /// The size of its file.
    pub bytes: u64,
    /// Whether all blocks up to `last_seq` must be there.
    pub complete: bool,
    /// Bytes of payload that count of block `last_seq`, if it was cut as a torn end.
    pub cut: Option<u32>,
    /// How its blocks are laid out.
    pub framing: Framing,
}

impl Span {
    /// A segment of a cluster, whose id is the number of its first block.
    pub fn packed(first_seq: u64, last_seq: u64, bytes: u64) -> Self {
        Self {
            id: first_seq,
            first_seq,
            last_seq,
            bytes,
            complete: true,
            cut: None,
            framing: Framing::Packed,
        }
    }

    /// Its file.
    pub fn file(&self) -> FileId {
        FileId::segment(self.id)
    }

    /// The numbers that its blocks can have.
    pub fn seqs(&self) -> RangeInclusive<u64> {
        self.first_seq..=self.last_seq
    }
}
