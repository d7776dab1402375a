//! What the objects of a bucket say, as protobuf messages.

use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use vela_base::format::Format;
pub use vela_object_store::format::{CLUSTER, Run, seal, unseal};

use crate::object::{CHUNK_BYTES, Chunk, OBJECT_BYTES, ObjectId};

/// The id of a shard's checkpoint among its files. No segment or table has it.
pub const CHECKPOINT: u64 = 0;

/// A file of a shard, as far as it is written.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct File {
    /// Its id in the shard.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Tells it from other files that had this id. Of two files with the same identity, one begins with the other.
    #[prost(uint64, repeated, tag = "2")]
    pub identity: Vec<u64>,
    /// Rises whenever the file grows: the last block of a segment.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// Its bytes, in order. Empty while it is not uploaded.
    #[prost(message, repeated, tag = "4")]
    pub runs: Vec<Run>,
}

impl File {
    /// Bytes that are uploaded.
    pub fn bytes(&self) -> u64 {
        self.runs.iter().map(|run| run.bytes).sum()
    }

    /// The chunks that have bytes of `range`, each with its offset in the file.
    pub fn chunks(&self, range: Range<u64>) -> Vec<(u64, Chunk)> {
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
                (run_start + at, Chunk { object, start, len })
            }));
            run_start += run.bytes;
        }
        chunks
    }
}

/// The files of a shard at one moment: what a loss of power could have left.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct Shard {
    /// The epoch of its log.
    #[prost(uint64, tag = "1")]
    pub epoch: u64,
    /// The last block of its log.
    #[prost(uint64, tag = "2")]
    pub last_block: u64,
    /// The bytes of a manifest for exactly these files.
    #[prost(bytes = "bytes", tag = "3")]
    pub manifest: Bytes,
    /// In the order of their ids.
    #[prost(message, repeated, tag = "4")]
    pub files: Vec<File>,
}

/// The files of all shards.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct Catalog {
    /// By number.
    #[prost(message, repeated, tag = "1")]
    pub shards: Vec<Shard>,
}

impl Catalog {
    /// The runs of all files.
    pub fn runs(&self) -> impl Iterator<Item = Run> {
        let files = self.shards.iter().flat_map(|shard| &shard.files);
        files.flat_map(|file| file.runs.iter().copied())
    }
}

/// All keys of the metadata store.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct Metadata {
    /// In the order of their keys.
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<Entry>,
}

/// A key of the metadata store.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct Entry {
    /// The key.
    #[prost(string, tag = "1")]
    pub key: String,
    /// Its value.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    /// The version of the value.
    #[prost(uint64, tag = "3")]
    pub version: u64,
}

/// A restore point.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct Point {
    /// A [`Catalog`].
    #[prost(message, required, tag = "1")]
    pub catalog: Run,
    /// A [`Metadata`], which is no older than the files.
    #[prost(message, required, tag = "2")]
    pub metadata: Run,
    /// Later points of the same writer need only the objects of this one, and the writer's from this number on.
    #[prost(uint64, tag = "3")]
    pub next_serial: u64,
    /// A shard could not be read and is as in an earlier point. [`Self::next_serial`] promises nothing then.
    #[prost(bool, tag = "4")]
    pub is_partial: bool,
    /// The writer has stopped after this point.
    #[prost(bool, tag = "5")]
    pub is_last: bool,
    /// All ledger ids that were reserved are below this one.
    #[prost(uint64, tag = "6")]
    pub ledger_end: u64,
    /// The format of its files and its metadata; absent up to [`Format::AUTOMATIC`].
    #[prost(uint32, tag = "7")]
    pub format: u32,
}

impl Point {
    /// The format of a directory that is restored from it.
    pub fn format(&self) -> Format {
        Format::of_single_broker(self.format)
    }
}

/// A process that has taken the right to write.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct Writer {
    /// The [highest format](Format::in_backup) of its points and of all earlier ones. It keeps earlier versions from taking
    /// the prefix over, and from restoring files that they would take for damaged.
    #[prost(uint32, tag = "1")]
    pub format: u32,
    /// A random number, which the writer's data directory remembers.
    #[prost(fixed64, tag = "2")]
    pub token: u64,
    /// Equal for two processes only if they lock the same directory, so that they cannot run at the same time.
    #[prost(string, tag = "3")]
    pub place: String,
    /// The host and the directory, for people.
    #[prost(string, tag = "4")]
    pub description: String,
    /// When it began, milliseconds since 1970.
    #[prost(uint64, tag = "5")]
    pub started_ms: u64,
    /// Milliseconds between its restore points.
    #[prost(uint64, tag = "6")]
    pub interval_ms: u64,
    /// All ledger ids that were reserved when it began are below this one.
    #[prost(uint64, tag = "7")]
    pub ledger_end: u64,
}

impl Writer {
    /// The format in which the backup is continued.
    pub fn format(&self) -> Format {
        Format::of_single_broker(self.format)
    }
}

/// What a data directory remembers of its bucket.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct Binding {
    /// The bucket and prefix at which it last became the writer.
    #[prost(string, tag = "1")]
    pub url: String,
    /// The token that it had there, and those of later attempts whose outcome is unknown.
    #[prost(fixed64, repeated, tag = "2")]
    pub tokens: Vec<u64>,
    /// Those that it had at other prefixes. It may return to one while nothing is offloaded.
    #[prost(fixed64, repeated, tag = "3")]
    pub earlier: Vec<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_chunks_of_a_range_cover_it_across_objects_and_runs() {
        let run = |first, bytes| Run {
            generation: 1,
            first,
            bytes,
        };
        let file = File {
            runs: vec![run(10, OBJECT_BYTES + 4096), run(20, 8192)],
            ..File::default()
        };
        let found = |range| -> Vec<_> {
            let brief = |(at, it): (u64, Chunk)| (at, it.object.serial, it.start, it.len);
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
