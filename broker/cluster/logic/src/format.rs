//! What a cluster stores.
//!
//! ```text
//! bucket  cluster                              the cluster's id, which etcd must have too
//!         generations/G                        created by the restore that has begun generation G
//!         journal/BROKER/N                     a JournalObject; created only if it is absent
//!         shards/S/FIRST-LAST.segment.PART     the blocks FIRST to LAST without their padding
//!         shards/S/EPOCH-N.checkpoint.PART     a StoredCheckpoint
//!         shards/S/TABLE.index.PART, ...       the files of tables and the catalogs, as in a data directory
//! detour  journal/BROKER/N                     a row: a JournalObject too, with numbers of its own
//! etcd    cluster, starts                      a ClusterRecord; the last BrokerId
//!         brokers/B, applied/B, loads/B, lock  with the lease of broker B
//!         stamp                                empty; set with each change that a broker makes to a key without a lease
//!         stuck/B                              likewise: the shards that B finds too damaged to serve
//!         migration                            names the copy of a data directory that the cluster was filled from
//!         restore, ended/G                     the ClusterRecord during a restore; empty for each earlier generation, or why this one stopped
//!         servers/ID                           the revision and the stamp at which a server of PostgreSQL began
//!         journal-store                        the URL of the `journalUrl` that a broker has last initialized
//!         journals/B                           a JournalRecord, until the journal is no longer needed
//!         shards/S                             a ShardRecord
//!         meta/KEY                             metadata, with the keys and values of a data directory
//! ```
//!
//! [`points`](crate::points) has the names of restore points.
//!
//! Every object has the checksums of [`vela_object_store::object`]. Only committed blocks are uploaded, and those have one
//! content for ever, so a segment's name determines its bytes, whoever writes it.
//!
//! Format 2 only adds fields and names. Brokers write the fields in a cluster of format 1 too, where earlier versions
//! ignore them. The cluster's format decides who deletes objects, and whether there are restore points.
//!
//! Format 3 lets a journal take a [`Detour`], and be in another bucket than the cluster was made with. Earlier versions
//! would not find such a journal, so brokers do neither until the cluster has that format.
//!
//! [`Feature`] has what the later formats allow.

use bytes::Bytes;
use prost::Message;
use vela_base::format::{Feature, Format};
use vela_log::sorted::FileId;
use vela_log::wal::Segment;
use vela_object_store::{Error, object};

use crate::BrokerId;
pub use crate::namespaces::Namespaces;

/// Shards of a new cluster, unless another number is asked for.
pub const DEFAULT_SHARDS: u32 = 64;

/// The key and the object that name the cluster.
pub const CLUSTER: &str = vela_object_store::format::CLUSTER;
pub(crate) const STARTS: &str = "starts";
pub(crate) const STAMP: &str = "stamp";
pub(crate) const LOCK: &str = "lock";
pub(crate) const JOURNAL_STORE: &str = "journal-store";
pub(crate) const BROKERS: &str = "brokers/";
pub(crate) const APPLIED: &str = "applied/";
pub(crate) const LOADS: &str = "loads/";
/// The prefix of the keys of [`JournalRecord`]s.
pub const JOURNALS: &str = "journals/";
/// The prefix of the keys of [`ShardRecord`]s.
pub const SHARDS: &str = "shards/";
/// The prefix of the keys of metadata.
pub const META: &str = "meta/";
/// The folder of all shards' files.
pub(crate) const SHARD_FOLDERS: &str = "shards";
/// The folder of all journals.
pub(crate) const JOURNAL: &str = "journal";

/// The key of a broker or a shard.
pub fn key(prefix: &str, number: impl Into<u64>) -> String {
    format!("{prefix}{}", number.into())
}

/// What follows the number in `starts` after an upgrade to this format. A broker that does not know the suffix cannot
/// register.
pub(crate) fn upgrade_suffix(stored: u32) -> String {
    match stored {
        ..2 => String::new(),
        2 => " upgraded".into(),
        _ => format!(" format {stored}"),
    }
}

pub(crate) fn starts_suffix(value: &[u8]) -> String {
    let mut suffixes = (2..=Format::NEWEST.in_cluster()).map(upgrade_suffix);
    (suffixes.find(|it| value.ends_with(it.as_bytes()))).unwrap_or_default()
}

/// The last broker id, from the value of the key `starts`.
pub fn parse_starts(value: &[u8]) -> Option<BrokerId> {
    let text = std::str::from_utf8(value).ok()?;
    text.strip_suffix(&starts_suffix(value))?.parse().ok()
}

pub(crate) fn starts_value(last: BrokerId, suffix: &str) -> Bytes {
    format!("{last}{suffix}").into()
}

/// What only an upgrade, a restore or a new `journalUrl` changes in a cluster.
#[derive(Clone, Eq, Message, PartialEq)]
#[prost(skip_debug)]
pub struct ClusterRecord {
    /// As [`Format::in_cluster`]. The copy in the bucket keeps the format that the cluster was made with.
    #[prost(uint32, tag = 1)]
    pub format: u32,
    /// A random number.
    #[prost(fixed64, tag = 2)]
    pub id: u64,
    /// The number of shards.
    #[prost(uint32, tag = 3)]
    pub shards: u32,
    /// What brokers authenticate each other with. It is not in the bucket.
    #[prost(bytes = "bytes", tag = 4)]
    pub secret: Bytes,
    /// A migration has begun and not ended, so no broker may start.
    #[prost(bool, tag = 5)]
    pub migrating: bool,
    /// The URL of the journal bucket that the cluster was made with, until no broker uses it. Never a database.
    #[prost(string, tag = 6)]
    pub journal_url: String,
    /// Rises with each restore in place.
    #[prost(uint64, tag = 7)]
    pub generation: u64,
    /// The format before `vela upgrade`, which brokers write until two restore points have the new one; else 0.
    #[prost(uint32, tag = 8)]
    pub earlier_format: u32,
}

impl ClusterRecord {
    /// The format that a version must know to use the cluster.
    pub fn format(&self) -> Format {
        Format::of_cluster(self.format)
    }

    /// What the brokers may write.
    pub fn written_format(&self) -> Format {
        match self.earlier_format {
            0 => self.format(),
            earlier => Format::of_cluster(earlier),
        }
    }

    pub(crate) fn allows(&self, feature: Feature) -> bool {
        self.written_format().allows(feature)
    }

    /// `Refused` if this version does not know the format.
    pub(crate) fn check_known(&self) -> Result<(), Error> {
        let (format, newest) = (self.format, Format::NEWEST.in_cluster());
        match (1..=newest).contains(&format) {
            true => Ok(()),
            false => Err(Error::Refused(format!(
                "the cluster has format {format}, this build reads formats 1 to {newest}: use the build that wrote it"
            ))),
        }
    }
}

impl std::fmt::Debug for ClusterRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let shards = vela_base::counted(self.shards, "shard");
        write!(f, "cluster {:016x} of {shards}", self.id)
    }
}

/// A live broker.
#[derive(Clone, Eq, Message, PartialEq)]
pub(crate) struct BrokerRecord {
    #[prost(string, tag = 1)]
    pub(crate) name: String,
    #[prost(bytes = "bytes", tag = 2)]
    pub(crate) address: Bytes,
    #[prost(int64, tag = 3)]
    pub(crate) lease: i64,
    #[prost(bool, tag = 4)]
    pub(crate) leaving: bool,
}

/// The journal of a broker, live or dead.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct JournalRecord {
    /// The broker's name.
    #[prost(string, tag = 1)]
    pub name: String,
    /// The first object that a take-over needs. Only earlier ones are deleted.
    #[prost(uint64, tag = 2)]
    pub first: u64,
    /// A take-over has begun. The broker can no longer register, or change `first`.
    #[prost(bool, tag = 3)]
    pub taken: bool,
    /// The highest format that the broker knows; 0 stands for format 1.
    #[prost(uint32, tag = 4)]
    pub format: u32,
    /// The objects before this one were committed at the end of the last round.
    #[prost(uint64, tag = 5)]
    pub committed: u64,
    /// The manifests of the broker's shards as of those objects, by shard.
    #[prost(message, repeated, tag = 6)]
    pub manifests: Vec<Manifest>,
    /// The broker deletes no file that its manifests in etcd need: it knew of format 2 when it registered, or when that
    /// round began.
    #[prost(bool, tag = 7)]
    pub keeps_files: bool,
    /// The journal is in `storageUrl`, whatever [`ClusterRecord::journal_url`] says.
    #[prost(bool, tag = 8)]
    pub in_storage: bool,
    /// The store that the broker is set to take detours to. Only the journal itself tells whether it has.
    #[prost(string, tag = 9)]
    pub detour_url: String,
    /// A restore has kept the journal for a repair. Its stamps and its metadata are those of another etcd.
    #[prost(bool, tag = 12)]
    pub restored: bool,
}

impl JournalRecord {
    /// The URL of the bucket that has the journal; empty for `storageUrl`.
    pub fn bucket_url<'a>(&self, cluster: &'a ClusterRecord) -> &'a str {
        match self.in_storage {
            true => "",
            false => &cluster.journal_url,
        }
    }
}

/// Shards, each with the bytes per second that it writes.
#[derive(Clone, Eq, Message, PartialEq)]
pub(crate) struct LoadRecord {
    #[prost(btree_map = "uint32, uint64", tag = 1)]
    pub(crate) rates: std::collections::BTreeMap<u32, u64>,
}

/// Who has a shard. A shard that never had an owner has no record.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct ShardRecord {
    /// 0: nobody.
    #[prost(uint64, tag = 1)]
    pub owner: BrokerId,
    /// The broker that is to get it; 0: none.
    #[prost(uint64, tag = 2)]
    pub next: BrokerId,
    /// The shard as its owner has got it. Later manifests are in the owner's journal and its record.
    #[prost(message, required, tag = 3)]
    pub manifest: Manifest,
    /// Balancing does not move it before this time, milliseconds since 1970.
    #[prost(uint64, tag = 4)]
    pub pinned_until_ms: u64,
    /// The epoch of its last repair. That may have gone back to older files, so inventories of earlier epochs are void.
    #[prost(uint64, tag = 9)]
    pub repaired: u64,
}

impl ShardRecord {
    /// The newest manifest that etcd has, given the record of the owner's journal.
    pub fn newest<'a>(&'a self, journal: Option<&'a JournalRecord>) -> &'a Manifest {
        let own = &self.manifest;
        let mut published = journal.into_iter().flat_map(|it| &it.manifests);
        (published.find(|it| (it.shard, it.epoch) == (own.shard, own.epoch))).unwrap_or(own)
    }

    /// The record with which a broker gets the shard, or nobody has it.
    pub(crate) fn given_to(&self, owner: Option<BrokerId>) -> Self {
        let mut record = self.clone();
        (record.owner, record.next) = (owner.unwrap_or(0), 0);
        record.manifest.epoch += u64::from(owner.is_some());
        record
    }
}

/// What the bucket has of a shard.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct Manifest {
    /// The shard.
    #[prost(uint32, tag = 1)]
    pub shard: u32,
    /// Rises with each new owner.
    #[prost(uint64, tag = 2)]
    pub epoch: u64,
    /// The last block that was uploaded.
    #[prost(uint64, tag = 3)]
    pub last: u64,
    /// The newest checkpoint, which lists the older segments.
    #[prost(message, optional, tag = 4)]
    pub checkpoint: Option<CheckpointRef>,
    /// The segments since then, oldest first.
    #[prost(message, repeated, tag = 5)]
    pub segments: Vec<SegmentRef>,
    /// The reservation of [`LedgerIds`](vela_log::LedgerIds).
    #[prost(bytes = "bytes", tag = 6)]
    pub ledger_mark: Bytes,
    /// No file has a higher table id.
    #[prost(uint64, tag = 7)]
    pub last_table: u64,
    /// The namespaces of its topics, if they are known.
    #[prost(message, optional, tag = 14)]
    pub namespaces: Option<Namespaces>,
}

impl Manifest {
    /// The files that it names itself, each with its size.
    pub(crate) fn files(&self) -> impl Iterator<Item = (File, u64)> {
        let segments = self.segments.iter().map(|it| (File::from(*it), it.bytes));
        segments.chain(self.checkpoint.map(|it| (it.into(), it.bytes)))
    }
}

/// A segment. Its id is the number of its first block.
#[derive(Clone, Copy, Eq, Message, PartialEq)]
pub struct SegmentRef {
    /// The first block.
    #[prost(uint64, tag = 1)]
    pub first: u64,
    /// The last block.
    #[prost(uint64, tag = 2)]
    pub last: u64,
    /// Bytes of all blocks.
    #[prost(uint64, tag = 3)]
    pub bytes: u64,
}

impl SegmentRef {
    pub(crate) fn segment(&self) -> Segment {
        Segment {
            id: self.first,
            first_seq: self.first,
            last_seq: self.last,
            bytes: self.bytes,
            open: false,
        }
    }
}

/// A checkpoint.
#[derive(Clone, Copy, Eq, Message, PartialEq)]
pub struct CheckpointRef {
    /// The epoch of its writer.
    #[prost(uint64, tag = 1)]
    pub epoch: u64,
    /// Its number in that epoch.
    #[prost(uint64, tag = 2)]
    pub number: u64,
    /// Bytes of its [`StoredCheckpoint`].
    #[prost(uint64, tag = 3)]
    pub bytes: u64,
}

/// The content of a checkpoint.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct StoredCheckpoint {
    /// The shard's segments when it was written. Those that have no needed entry may be deleted by now.
    #[prost(message, repeated, tag = 1)]
    pub segments: Vec<SegmentRef>,
    /// The engine's checkpoint.
    #[prost(bytes = "bytes", tag = 2)]
    pub data: Bytes,
}

/// What a journal object is. Its field comes last and is never 0, so an object that is cut short has no kind.
#[derive(Clone, Copy, Debug, Eq, PartialEq, prost::Enumeration)]
pub enum Kind {
    /// Not a whole object.
    Unknown = 0,
    /// Written by the journal's broker.
    Data = 1,
    /// The journal ends before its first fence.
    Fence = 2,
}

/// The state of a key of metadata.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct MetadataChange {
    /// The key, without [`META`].
    #[prost(string, tag = 1)]
    pub key: String,
    /// `None`: it was deleted.
    #[prost(bytes = "bytes", optional, tag = 2)]
    pub value: Option<Bytes>,
    /// The revision of the change.
    #[prost(uint64, tag = 3)]
    pub revision: u64,
}

/// A part of a *batch*: the keys of metadata that have changed between two revisions. A large batch takes several objects.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct MetadataPart {
    /// The batch has the changes after this revision. 0: it has all keys that exist.
    #[prost(uint64, tag = 1)]
    pub after: u64,
    /// The keys are as of this revision.
    #[prost(uint64, tag = 2)]
    pub upto: u64,
    /// The number of changes in the earlier parts.
    #[prost(uint64, tag = 3)]
    pub offset: u64,
    /// The changes in this one.
    #[prost(message, repeated, tag = 4)]
    pub changes: Vec<MetadataChange>,
    /// The batch ends here.
    #[prost(bool, tag = 5)]
    pub is_last: bool,
}

/// The part of a journal that is in a faster store. Its objects there are called *rows*.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct Detour {
    /// The store, without a password.
    #[prost(string, tag = 1)]
    pub url: String,
    /// The rows before this one are needless, and may be deleted.
    #[prost(uint64, tag = 2)]
    pub first: u64,
    /// The rows before this one are committed, and the bucket has their manifests. It is above `first`, so an empty
    /// store shows as a gap.
    #[prost(uint64, tag = 3)]
    pub committed: u64,
    /// Later rows count too, up to a fence. If not, they were abandoned.
    #[prost(bool, tag = 4)]
    pub is_open: bool,
}

/// One write of a journal.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct JournalObject {
    /// The manifests that have changed.
    #[prost(message, repeated, tag = 1)]
    pub manifests: Vec<Manifest>,
    /// Blocks without their padding; those of one shard are in order.
    #[prost(bytes = "bytes", repeated, tag = 2)]
    pub blocks: Vec<Bytes>,
    /// The objects before this number were committed when this one was built.
    #[prost(uint64, tag = 3)]
    pub committed: u64,
    /// No shard needed the objects before this number any more.
    #[prost(uint64, tag = 4)]
    pub first: u64,
    /// The highest revision of the key `stamp` that the broker knew.
    #[prost(uint64, tag = 5)]
    pub stamp: u64,
    /// What the broker has seen of the metadata. No block is in an earlier object than a change that was seen before it.
    #[prost(message, repeated, tag = 6)]
    pub metadata: Vec<MetadataPart>,
    /// The rows that the journal needs if this is its last object in the bucket.
    #[prost(message, optional, tag = 7)]
    pub detour: Option<Detour>,
    /// A [`Kind`].
    #[prost(enumeration = "Kind", tag = 15)]
    pub kind: i32,
}

impl JournalObject {
    pub(crate) fn fence(committed: u64, stamp: u64) -> Self {
        Self {
            committed,
            stamp,
            kind: Kind::Fence.into(),
            ..Self::default()
        }
    }

    /// The object that is stored under this name.
    ///
    /// # Errors
    /// `Damaged` if these bytes are not that object.
    pub fn read(name: &str, stored: &[u8]) -> Result<Self, Error> {
        let object = Self::decode(object::decode(name, 0, stored)?).ok();
        let object = object.filter(|object| object.kind() != Kind::Unknown);
        object.ok_or_else(|| Error::Damaged(name.to_owned()))
    }
}

pub(crate) fn journal_folder(broker: BrokerId) -> String {
    format!("{JOURNAL}/{broker:08}")
}

/// The name of an object of a journal.
pub fn journal_name(broker: BrokerId, number: u64) -> String {
    format!("{}/{number:012}", journal_folder(broker))
}

/// The broker and the number of the journal object with this name; `None` for any other name.
pub fn parse_journal_name(name: &str) -> Option<(BrokerId, u64)> {
    let mut numbers = name.rsplit('/').map(str::parse);
    let (number, broker) = (numbers.next()?.ok()?, numbers.next()?.ok()?);
    (journal_name(broker, number) == name).then_some((broker, number))
}

/// A file of a shard. It is stored as one or more objects, its parts.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum File {
    /// The first and the last block.
    Segment(u64, u64),
    /// The epoch and the number.
    Checkpoint(u64, u64),
    /// An index, a sorted file or a catalog.
    Table(FileId),
}

impl File {
    /// The name of one of its parts.
    pub fn name(self, shard: u32, part: u64) -> String {
        let folder = shard_folder(shard);
        match self {
            Self::Segment(first, last) => format!("{folder}/{first:012}-{last:012}.segment.{part}"),
            Self::Checkpoint(epoch, n) => format!("{folder}/{epoch:08}-{n:08}.checkpoint.{part}"),
            Self::Table(file) => format!("{folder}/{file}.{part}"),
        }
    }

    /// The file that an object of this shard is a part of; `None` for any other name.
    pub fn parse(shard: u32, name: &str) -> Option<Self> {
        let (whole, part) = name.rsplit('/').next()?.rsplit_once('.')?;
        let pair = |text: &str| {
            let (a, b) = text.split_once('-')?;
            Some((a.parse().ok()?, b.parse().ok()?))
        };
        let file = match whole.rsplit_once('.')? {
            (numbers, "segment") => pair(numbers).map(|(a, b)| Self::Segment(a, b)),
            (numbers, "checkpoint") => pair(numbers).map(|(a, b)| Self::Checkpoint(a, b)),
            _ => FileId::parse(whole).map(Self::Table),
        }?;
        (file.name(shard, part.parse().ok()?) == name).then_some(file)
    }
}

impl From<SegmentRef> for File {
    fn from(segment: SegmentRef) -> Self {
        Self::Segment(segment.first, segment.last)
    }
}

impl From<CheckpointRef> for File {
    fn from(checkpoint: CheckpointRef) -> Self {
        Self::Checkpoint(checkpoint.epoch, checkpoint.number)
    }
}

pub(crate) fn shard_folder(shard: u32) -> String {
    format!("{SHARD_FOLDERS}/{shard:04}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_own_names_are_files() {
        let table = |part| File::Table(FileId::part(7, part));
        for file in [
            File::Segment(1, 9),
            File::Checkpoint(3, 4),
            table(0),
            table(3),
        ] {
            assert_eq!(File::parse(5, &file.name(5, 12)), Some(file));
            assert_eq!(File::parse(6, &file.name(5, 12)), None);
        }
        assert_eq!(File::parse(5, "shards/0005/1-9.segment.0"), None);
        assert_eq!(parse_journal_name(&journal_name(3, 4)), Some((3, 4)));
        assert_eq!(parse_journal_name("journal/3/4"), None);
    }

    #[test]
    fn a_journal_object_that_is_cut_between_two_blocks_is_damaged() {
        // With its tag and length, the first block fills a frame exactly.
        let block = Bytes::from(vec![7; object::FRAME_BYTES as usize - 4]);
        let whole = JournalObject {
            blocks: vec![block.clone(), block],
            kind: Kind::Data.into(),
            ..JournalObject::default()
        };
        let stored = object::encode("a", &whole.encode_to_vec());
        assert_eq!(JournalObject::read("a", &stored), Ok(whole));
        let cut = object::stored_len(object::FRAME_BYTES) as usize;
        assert!(object::decode("a", 0, &stored[..cut]).is_ok());
        assert!(JournalObject::read("a", &stored[..cut]).is_err());
    }
}
