//! Protobuf messages that define the contents of the backup objects in a bucket.

use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use vela_base::format::Format;
pub use vela_object_store::format::{CLUSTER, ObjectIdRange, seal, unseal};

use crate::object::{CHUNK_BYTES, OBJECT_BYTES, ObjectChunk, ObjectId};

/// The file id reserved for a shard's checkpoint. No log segment or sorted table file uses this id.
pub const CHECKPOINT: u64 = 0;

/// The entry for one file of a shard in a restore point's file list, covering the bytes written so
/// far.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct BackupFileEntry {
    /// The file's id within its shard.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Values that distinguish this file from other files that had the same id. If two files have
    /// the same values, the content of one is a prefix of the other's.
    #[prost(uint64, repeated, tag = "2")]
    pub identity: Vec<u64>,
    /// Increases whenever the file grows. For a log segment this is the number of its last block.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// The ranges of consecutively numbered bucket objects that store the file's bytes, in order.
    /// Empty until the file is uploaded.
    #[prost(message, repeated, tag = "4")]
    pub runs: Vec<ObjectIdRange>,
}

impl BackupFileEntry {
    /// Returns the number of bytes uploaded.
    pub fn bytes(&self) -> u64 {
        self.runs.iter().map(|run| run.bytes).sum()
    }

    /// Returns the chunks (download units of the file's objects) that overlap `range`, each with
    /// its offset in the file.
    pub fn chunks(&self, range: Range<u64>) -> Vec<(u64, ObjectChunk)> {
        let (mut chunks, mut run_start) = (Vec::new(), 0);
        for run in &self.runs {
            let from = range.start.saturating_sub(run_start).min(run.bytes);
            let to = range.end.saturating_sub(run_start).min(run.bytes);
            let starts = (from / CHUNK_BYTES * CHUNK_BYTES..to).step_by(CHUNK_BYTES as usize);
            chunks.extend(starts.filter(|_| from < to).map(|at| {
                let object = ObjectId {
                    generation: run.generation,
                    serial: run.first + at / OBJECT_BYTES,
                };
                let (start, len) = (at % OBJECT_BYTES, (run.bytes - at).min(CHUNK_BYTES));
                (run_start + at, ObjectChunk { object, start, len })
            }));
            run_start += run.bytes;
        }
        chunks
    }
}

/// A crash-consistent snapshot of a shard's files: a state that a power loss could have left on
/// disk.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct ShardBackupSnapshot {
    /// The epoch of the shard's log, which increases each time the log is opened.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The number of the last block in the shard's log.
    #[prost(uint64, tag = "2")]
    pub last_block: u64,
    /// The shard's encoded `manifest` file, which records where earlier log epochs ended and which
    /// log segments were dropped, as of this snapshot.
    #[prost(bytes = "bytes", tag = "3")]
    pub manifest: Bytes,
    /// The shard's files, sorted by id.
    #[prost(message, repeated, tag = "4")]
    pub files: Vec<BackupFileEntry>,
}

/// The list of all files of all shards in a restore point.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct BackupCatalog {
    /// The shards, indexed by shard number.
    #[prost(message, repeated, tag = "1")]
    pub shards: Vec<ShardBackupSnapshot>,
}

impl BackupCatalog {
    /// Returns the ranges of consecutive objects that store all listed files.
    pub fn runs(&self) -> impl Iterator<Item = ObjectIdRange> {
        let files = self.shards.iter().flat_map(|shard| &shard.files);
        files.flat_map(|file| file.runs.iter().copied())
    }
}

/// A copy of all entries of the metadata store.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct MetadataStoreBackup {
    /// The metadata entries, sorted by key.
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<BackupMetadataEntry>,
}

/// A versioned key-value entry of the metadata store.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct BackupMetadataEntry {
    /// The metadata key.
    #[prost(string, tag = "1")]
    pub key: String,
    /// The value stored under the key.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    /// The version of the value.
    #[prost(uint64, tag = "3")]
    pub version: u64,
}

/// A restore point.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct RestorePointRecord {
    /// The objects that store the [`BackupCatalog`] (the list of files).
    #[prost(message, required, tag = "1")]
    pub catalog: ObjectIdRange,
    /// The objects that store the [`MetadataStoreBackup`], which is at least as new as the files.
    #[prost(message, required, tag = "2")]
    pub metadata: ObjectIdRange,
    /// The serial number of the next object that the backup writer would upload. Its later restore
    /// points need only this restore point's objects and objects with at least this serial number.
    #[prost(uint64, tag = "3")]
    pub next_serial: u64,
    /// Whether a shard was unreadable and was carried over from an earlier restore point. If so,
    /// later restore points may also need objects numbered below [`Self::next_serial`] that this
    /// one does not reference.
    #[prost(bool, tag = "4")]
    pub is_partial: bool,
    /// Whether the broker shut down after storing this restore point.
    #[prost(bool, tag = "5")]
    pub is_last: bool,
    /// Exclusive upper bound of all reserved ledger ids.
    #[prost(uint64, tag = "6")]
    pub ledger_end: u64,
    /// The storage format version of the files and metadata. 0 up to format 9.
    #[prost(uint32, tag = "7")]
    pub format: u32,
}

impl RestorePointRecord {
    /// Returns the storage format of a data directory restored from this restore point.
    pub fn format(&self) -> Format {
        Format::of_backup(self.format)
    }
}

/// The record of a process that has claimed the right to write to the bucket prefix.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct BackupWriterRecord {
    /// The highest format of this writer's restore points and all earlier
    /// ones. It prevents older broker versions from taking over the prefix, and from restoring
    /// files that they would treat as damaged.
    #[prost(uint32, tag = "1")]
    pub format: u32,
    /// A random number that identifies this claim of the bucket prefix. The claiming broker's data
    /// directory stores it too.
    #[prost(fixed64, tag = "2")]
    pub token: u64,
    /// Identifies the locked data directory. Two processes have the same value only if they lock
    /// the same directory, so they cannot run concurrently.
    #[prost(string, tag = "3")]
    pub place: String,
    /// Human-readable host name and directory path.
    #[prost(string, tag = "4")]
    pub description: String,
    /// The start time of the process that writes the backup, in milliseconds since the Unix epoch.
    #[prost(uint64, tag = "5")]
    pub started_ms: u64,
    /// Interval between the backup writer's restore points, in milliseconds.
    #[prost(uint64, tag = "6")]
    pub interval_ms: u64,
    /// Exclusive upper bound of the ledger ids that were reserved when this process began to write
    /// the backup.
    #[prost(uint64, tag = "7")]
    pub ledger_end: u64,
}

impl BackupWriterRecord {
    /// Returns the storage format in which the backup continues.
    pub fn format(&self) -> Format {
        Format::of_backup(self.format)
    }
}

/// A data directory's persistent record of the bucket prefix that it has claimed.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct BucketOwnershipRecord {
    /// URL of the bucket and prefix that the directory last claimed.
    #[prost(string, tag = "1")]
    pub url: String,
    /// The token (random id) of the last successful claim of the prefix, followed by the tokens of
    /// later attempts whose outcome is unknown.
    #[prost(fixed64, repeated, tag = "2")]
    pub tokens: Vec<u64>,
    /// The tokens (random ids) with which the data directory claimed earlier bucket prefixes. It
    /// may return to one of those prefixes as long as nothing is offloaded.
    #[prost(fixed64, repeated, tag = "3")]
    pub earlier: Vec<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chunks_of_a_range_cover_it_across_objects_and_runs() {
        let run = |first, bytes| ObjectIdRange {
            generation: 1,
            first,
            bytes,
        };
        let file = BackupFileEntry {
            runs: vec![run(10, OBJECT_BYTES + 4096), run(20, 8192)],
            ..BackupFileEntry::default()
        };
        let found = |range| -> Vec<_> {
            let brief = |(at, it): (u64, ObjectChunk)| (at, it.object.serial, it.start, it.len);
            file.chunks(range).into_iter().map(brief).collect()
        };
        let last = 3 * CHUNK_BYTES;
        assert_eq!(
            found(OBJECT_BYTES - 1..u64::MAX),
            [
                (last, 10, last, CHUNK_BYTES),
                (OBJECT_BYTES, 11, 0, 4096),
                (OBJECT_BYTES + 4096, 20, 0, 8192)
            ]
        );
        assert_eq!(found(5..6), [(0, 10, 0, CHUNK_BYTES)]);
        assert_eq!(found(file.bytes() - 1..file.bytes()).len(), 1);
        assert_eq!(found(file.bytes()..u64::MAX), []);
    }
}
