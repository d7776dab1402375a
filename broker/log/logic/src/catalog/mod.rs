//! Catalogs: immutable files that store the states of idle topics.
//!
//! ```text
//! file       states | directory | the states again; each padded with zeros to the next page
//! states     a seed u32, then a frame for each topic's state, sorted by topic name
//! directory  one frame that has, for each topic in that order, a length u32 and its record
//! frame      crc32c u32 | length u32 | content
//! ```
//! [`IdleTopic`] defines the formats of states and records. Checksums are seeded with a salt that
//! no client knows, so no bytes inside a state can be mistaken for a frame. The states are stored
//! twice because no other file holds these topics' cursors.
//!
//! The log records which topics of a catalog are *live*. A topic stops being live when it is loaded
//! or deleted, and no topic is live in two catalogs.

mod job;
mod outlines;
mod read;
#[cfg(test)]
mod tests;

pub(crate) use self::job::CatalogWriter;
pub use self::job::{CatalogJobResult, CatalogWriteJob, TOPICS_MAX, store_all};
pub(crate) use self::outlines::IdleTopicLedgerIndex;
pub(crate) use self::read::states_in;
pub use self::read::{
    CatalogScanResult, LoadedTopicState, TopicLoadRequest, UnrecoverableIdleTopic,
};
use crate::RecordDecodeError;
use crate::block::{padded, put_at, u32_at};
use crate::fields::{BinaryFieldReader, put_blob, put_len, put_u32, put_u64};
#[cfg(doc)]
use crate::idle::IdleTopic;
use crate::idle::TopicIds;
use crate::sorted::ShardFileId;

const FRAME_LEN: usize = 8;
const SEED_LEN: usize = 4;
/// Maximum length of a section (topic states or directory) of a catalog file, in bytes. No job
/// writes a longer one, so a greater length indicates damage.
const SECTION_MAX: u32 = 64 << 20;

/// The descriptor of a catalog file (a file of idle topic states), as stored in the log and in
/// checkpoints.
#[derive(Clone, Debug, PartialEq)]
pub struct IdleTopicCatalog {
    /// The id of this file of idle topic states, which is the number in its file name.
    pub id: u64,
    /// The number of idle topics whose states were written into the file.
    pub topics: u32,
    /// The idle topics whose current state is still the one in this file, because they have not
    /// been loaded or deleted since.
    pub live: TopicIds,
    salt: u32,
    /// Lengths in bytes, without padding, of the file's two sections: the topic states, and the
    /// directory that locates them.
    states_len: u32,
    directory_len: u32,
}

impl Eq for IdleTopicCatalog {}

impl IdleTopicCatalog {
    /// Returns the id of the catalog's file.
    pub fn file(&self) -> ShardFileId {
        ShardFileId::catalog(self.id)
    }

    /// Returns the size of the catalog's file, in bytes.
    pub fn bytes(&self) -> u64 {
        self.copy_at() + self.directory_at()
    }

    /// Returns whether this file holds the current state of fewer than half of the topics written
    /// into it, which makes it worth rewriting.
    pub fn is_sparse(&self) -> bool {
        2 * self.live.len() < self.topics.into()
    }

    fn directory_at(&self) -> u64 {
        padded(self.states_len as usize) as u64
    }

    fn copy_at(&self) -> u64 {
        self.directory_at() + padded(self.directory_len as usize) as u64
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_u64(out, self.id);
        for field in [self.topics, self.salt, self.states_len, self.directory_len] {
            put_u32(out, field);
        }
        put_len(out, self.live.serialized_size());
        // Writing to a vector cannot fail.
        let _ = self.live.serialize_into(out);
    }

    pub(crate) fn decode(r: &mut BinaryFieldReader<'_>) -> Result<Self, RecordDecodeError> {
        let malformed = RecordDecodeError::Inconsistent("a catalog");
        let catalog = Self {
            id: r.u64()?,
            topics: r.u32()?,
            salt: r.u32()?,
            states_len: r.u32()?,
            directory_len: r.u32()?,
            live: TopicIds::deserialize_from(r.blob()?).map_err(|_| malformed)?,
        };
        let fits = catalog.id > 0
            && catalog.live.len() <= catalog.topics.into()
            && catalog.topics <= catalog.states_len / FRAME_LEN as u32
            && catalog.states_len.max(catalog.directory_len) <= SECTION_MAX;
        fits.then_some(catalog).ok_or(malformed)
    }
}

/// The content of [`LogRecord::Catalogs`](crate::LogRecord::Catalogs): an atomic change to the list
/// of catalog files, which store the states of idle topics.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct IdleTopicCatalogListChange {
    /// The ids of the catalog files to remove. The idle topic states in them that are still current
    /// move to the added catalog.
    pub removed: Vec<u64>,
    /// The new catalog (file of idle topic states), if any.
    pub added: Option<IdleTopicCatalog>,
}

impl IdleTopicCatalogListChange {
    /// Encodes the change as the payload of a log record.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_len(&mut out, self.removed.len());
        self.removed.iter().for_each(|id| put_u64(&mut out, *id));
        out.push(self.added.is_some().into());
        self.added.iter().for_each(|it| it.encode(&mut out));
        out
    }

    /// Decodes the change from the payload of a log record.
    ///
    /// # Errors
    /// Returns [`RecordDecodeError`] if the bytes are not a valid catalog change.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordDecodeError> {
        let (mut r, mut change) = (BinaryFieldReader::new(bytes), Self::default());
        for _ in 0..r.count(8)? {
            change.removed.push(r.u64()?);
        }
        if r.u8()? != 0 {
            change.added = Some(IdleTopicCatalog::decode(&mut r)?);
        }
        r.end().map(|()| change)
    }
}

/// Derives the checksum seed (salt) of a file of idle topic states. The shard and file id are mixed
/// in because a broker in a cluster uses one `seed` for all files, and no file may verify as
/// another.
fn salt_of(seed: u32, shard: u32, file: ShardFileId) -> u32 {
    let of_shard = crc32c::crc32c_append(seed, &shard.to_le_bytes());
    crc32c::crc32c_append(of_shard, &file.0.to_le_bytes())
}

fn put_frame(out: &mut Vec<u8>, salt: u32, content: &[u8]) {
    let start = out.len();
    put_u32(out, 0);
    put_blob(out, content);
    let crc = crc32c::crc32c_append(salt, out.get(start + 4..).unwrap_or_default());
    put_at(out, start, &crc.to_le_bytes());
}

/// Returns the content of the checksummed, length-prefixed frame at `offset`, or `None` if its
/// checksum does not match.
fn frame_at(bytes: &[u8], offset: usize, salt: u32) -> Option<&[u8]> {
    let len = u32_at(bytes, offset + 4) as usize;
    let covered = bytes.get(offset + 4..offset + FRAME_LEN + len)?;
    let is_intact = len > 0 && crc32c::crc32c_append(salt, covered) == u32_at(bytes, offset);
    covered.get(4..).filter(|_| is_intact)
}
