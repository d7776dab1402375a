//! The objects, database rows and metadata keys that a cluster stores.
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
//! [`points`](crate::points) lists the object names of restore points.
//!
//! Every object has the checksums of [`vela_object_store::object`]. Only committed log blocks are
//! uploaded, and a committed block never changes, so a segment's name determines its content
//! regardless of which broker writes it.
//!
//! A broker raises a cluster of a format below [`Format::OLDEST_KEPT`] before it registers.

mod file_id;

use bytes::Bytes;
use prost::Message;
use vela_base::format::Format;
use vela_log::wal::WalSegment;
use vela_object_store::{ObjectStoreError, object};

pub use self::file_id::BucketFileId;
use crate::BrokerId;
pub use crate::namespaces::NamespaceBloomFilter;

/// The default number of shards of a new cluster.
pub const DEFAULT_SHARDS: u32 = 64;

/// The name of both the metadata key and the bucket object that identify the cluster.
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
/// The key prefix of the broker metadata, such as policies and schemas.
pub const META: &str = "meta/";
/// The bucket folder that contains the files of all shards.
pub(crate) const SHARD_FOLDERS: &str = "shards";
/// The bucket folder that contains the journals (write-ahead logs) of all brokers.
pub(crate) const JOURNAL: &str = "journal";

/// Returns the key for a broker id or shard number under `prefix`.
pub fn key(prefix: &str, number: impl Into<u64>) -> String {
    format!("{prefix}{}", number.into())
}

/// Returns the suffix that is appended to the broker id counter (the `starts` key) after an upgrade
/// to storage format `stored`. A broker that does not recognize the suffix cannot register.
pub(crate) fn upgrade_suffix(stored: u32) -> String {
    match stored {
        ..2 => String::new(),
        2 => " upgraded".into(),
        _ => format!(" format {stored}"),
    }
}

pub(crate) fn starts_suffix(value: &[u8]) -> String {
    let mut suffixes = (2..=Format::NEWEST.number()).map(upgrade_suffix);
    (suffixes.find(|it| value.ends_with(it.as_bytes()))).unwrap_or_default()
}

/// Parses the last assigned broker id from the value of the `starts` key.
pub fn parse_starts(value: &[u8]) -> Option<BrokerId> {
    let text = std::str::from_utf8(value).ok()?;
    text.strip_suffix(&starts_suffix(value))?.parse().ok()
}

pub(crate) fn starts_value(last: BrokerId, suffix: &str) -> Bytes {
    format!("{last}{suffix}").into()
}

/// The cluster-wide record. Only an upgrade, a restore or a new `journalUrl` changes it.
#[derive(Clone, Eq, Message, PartialEq)]
#[prost(skip_debug)]
pub struct ClusterRecord {
    /// The storage format, see [`Format::of_cluster`]. The copy of this record in the bucket keeps the format
    /// that the cluster was created with.
    #[prost(uint32, tag = 1)]
    pub format: u32,
    /// The randomly generated id of the cluster.
    #[prost(fixed64, tag = 2)]
    pub id: u64,
    /// The number of shards.
    #[prost(uint32, tag = 3)]
    pub shards: u32,
    /// The shared secret with which brokers authenticate each other. It is omitted from the copy in the bucket.
    #[prost(bytes = "bytes", tag = 4)]
    pub secret: Bytes,
    /// Whether a migration into this cluster is unfinished, in which case no broker may start.
    #[prost(bool, tag = 5)]
    pub migrating: bool,
    /// The URL of the separate bucket for the brokers' write-ahead journals that the cluster was
    /// created with. Cleared once no broker uses that bucket. Never a database URL.
    #[prost(string, tag = 6)]
    pub journal_url: String,
    /// The restore generation: a counter that increases with each in-place `vela restore`.
    #[prost(uint64, tag = 7)]
    pub generation: u64,
    /// The storage format before an upgrade, until two restore points have the new format. 0 if no upgrade
    /// is in progress.
    #[prost(uint32, tag = 8)]
    pub earlier_format: u32,
}

impl ClusterRecord {
    /// Returns the format that a broker version must support to use the cluster.
    pub fn format(&self) -> Format {
        Format::of_cluster(self.format)
    }

    /// Returns the newest format that brokers may currently write.
    pub fn written_format(&self) -> Format {
        match self.earlier_format {
            0 => self.format(),
            earlier => Format::of_cluster(earlier),
        }
        .max(Format::OLDEST_KEPT)
    }

    /// Fails with `Refused` if this build does not support the cluster's format.
    pub(crate) fn check_known(&self) -> Result<(), ObjectStoreError> {
        let (format, newest) = (self.format, Format::NEWEST.number());
        match (1..=newest).contains(&format) {
            true => Ok(()),
            false => Err(ObjectStoreError::Refused(format!(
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

/// The registration of a live broker in the metadata store.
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

/// The metadata store's record of the journal (write-ahead log in the object store) of a live or
/// dead broker.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct JournalRecord {
    /// The broker's name.
    #[prost(string, tag = 1)]
    pub name: String,
    /// The number of the first object of this broker's write-ahead journal that is needed to take
    /// over its shards. Only earlier objects are deleted.
    #[prost(uint64, tag = 2)]
    pub first: u64,
    /// Whether another broker has begun to take over this broker's shards. This broker can then no
    /// longer register or advance `first`, the start of its write-ahead journal.
    #[prost(bool, tag = 3)]
    pub taken: bool,
    /// The highest storage format that the broker supports. 0 means format 1.
    #[prost(uint32, tag = 4)]
    pub format: u32,
    /// All objects of the write-ahead journal below this number were committed when the broker last
    /// finished uploading log segments.
    #[prost(uint64, tag = 5)]
    pub committed: u64,
    /// The manifests (checkpoint and later log segments) of the broker's shards, as of object
    /// number `committed` of its write-ahead journal. Sorted by shard.
    #[prost(message, repeated, tag = 6)]
    pub manifests: Vec<ShardStorageManifest>,
    /// Whether the broker keeps all files that its shard manifests in the metadata store need. False only in the record of a broker
    /// that ran in a cluster of format 1.
    #[prost(bool, tag = 7)]
    pub keeps_files: bool,
    /// Whether the broker's write-ahead journal is in `storageUrl`, regardless of
    /// [`ClusterRecord::journal_url`].
    #[prost(bool, tag = 8)]
    pub in_storage: bool,
    /// The URL of the faster store, such as PostgreSQL, that the broker is configured to write its journal to. Only the journal itself
    /// records whether the broker has used that store.
    #[prost(string, tag = 9)]
    pub detour_url: String,
    /// Whether `vela restore` kept this write-ahead journal for a later `vela repair`. The
    /// revisions and metadata in the journal then refer to the metadata store from before the
    /// restore.
    #[prost(bool, tag = 12)]
    pub restored: bool,
}

impl JournalRecord {
    /// Returns the URL of the bucket that stores the broker's write-ahead journal, or an empty
    /// string for `storageUrl`.
    pub fn bucket_url<'a>(&self, cluster: &'a ClusterRecord) -> &'a str {
        match self.in_storage {
            true => "",
            false => &cluster.journal_url,
        }
    }
}

/// A broker's load report: the write rate of each of its shards, in bytes per second.
#[derive(Clone, Eq, Message, PartialEq)]
pub(crate) struct BrokerLoadRecord {
    #[prost(btree_map = "uint32, uint64", tag = 1)]
    pub(crate) rates: std::collections::BTreeMap<u32, u64>,
}

/// The ownership record of a shard. A shard that never had an owner has no record.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct ShardRecord {
    /// The broker that owns the shard, or 0 if the shard is unassigned.
    #[prost(uint64, tag = 1)]
    pub owner: BrokerId,
    /// The broker that the shard is being moved to, or 0 if no move is pending.
    #[prost(uint64, tag = 2)]
    pub next: BrokerId,
    /// The shard's manifest (its checkpoint and later log segments) at the time when the owner acquired the shard. Later manifests are in
    /// the owner's journal and its `JournalRecord`.
    #[prost(message, required, tag = 3)]
    pub manifest: ShardStorageManifest,
    /// Load balancing does not move the shard before this time, in milliseconds since the Unix epoch.
    #[prost(uint64, tag = 4)]
    pub pinned_until_ms: u64,
    /// The shard's ownership epoch at its last `vela repair`. A repair may revert to older files, so the lists of needed files
    /// (inventories) from earlier epochs are invalid.
    #[prost(uint64, tag = 9)]
    pub repaired: u64,
}

impl ShardRecord {
    /// Returns the shard's newest manifest in the metadata store. `journal` is the record in which
    /// the shard's owner publishes its manifests.
    pub fn newest<'a>(&'a self, journal: Option<&'a JournalRecord>) -> &'a ShardStorageManifest {
        let own = &self.manifest;
        let mut published = journal.into_iter().flat_map(|it| &it.manifests);
        (published.find(|it| (it.shard, it.epoch) == (own.shard, own.epoch))).unwrap_or(own)
    }

    /// Returns a copy of this record that assigns the shard to `owner`, or leaves the shard unassigned for `None`.
    pub(crate) fn given_to(&self, owner: Option<BrokerId>) -> Self {
        let mut record = self.clone();
        (record.owner, record.next) = (owner.unwrap_or(0), 0);
        record.manifest.epoch += u64::from(owner.is_some());
        record
    }
}

/// Describes a shard's data in the bucket: its newest checkpoint and the log segments written
/// since.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct ShardStorageManifest {
    /// The shard number.
    #[prost(uint32, tag = 1)]
    pub shard: u32,
    /// The ownership epoch, which increases with each new owner.
    #[prost(uint64, tag = 2)]
    pub epoch: u64,
    /// The sequence number of the shard's last log block that was uploaded in a log segment.
    #[prost(uint64, tag = 3)]
    pub last: u64,
    /// The shard's newest checkpoint, which lists the older log segments.
    #[prost(message, optional, tag = 4)]
    pub checkpoint: Option<CheckpointRef>,
    /// The log segments written since the shard's newest checkpoint, oldest first.
    #[prost(message, repeated, tag = 5)]
    pub segments: Vec<SegmentRef>,
    /// The encoded range of ledger ids that [`LedgerIdAllocator`](vela_log::LedgerIdAllocator) has reserved.
    #[prost(bytes = "bytes", tag = 6)]
    pub ledger_mark: Bytes,
    /// An upper bound on the ids of the shard's sorted tables, which name their files.
    #[prost(uint64, tag = 7)]
    pub last_table: u64,
    /// A Bloom filter of the namespaces of the shard's topics, if known.
    #[prost(message, optional, tag = 14)]
    pub namespaces: Option<NamespaceBloomFilter>,
}

impl ShardStorageManifest {
    /// Returns the files that the manifest references directly, each with its size.
    pub(crate) fn files(&self) -> impl Iterator<Item = (BucketFileId, u64)> {
        let segments = self
            .segments
            .iter()
            .map(|it| (BucketFileId::from(*it), it.bytes));
        segments.chain(self.checkpoint.map(|it| (it.into(), it.bytes)))
    }
}

/// A reference to a log segment in the bucket. The segment's id is the sequence number of its first block.
#[derive(Clone, Copy, Eq, Message, PartialEq)]
pub struct SegmentRef {
    /// The sequence number of the log segment's first block.
    #[prost(uint64, tag = 1)]
    pub first: u64,
    /// The sequence number of the log segment's last block.
    #[prost(uint64, tag = 2)]
    pub last: u64,
    /// The total size of the log segment's blocks in bytes.
    #[prost(uint64, tag = 3)]
    pub bytes: u64,
}

impl SegmentRef {
    pub(crate) fn segment(&self) -> WalSegment {
        WalSegment {
            id: self.first,
            first_seq: self.first,
            last_seq: self.last,
            bytes: self.bytes,
            open: false,
        }
    }
}

/// A reference to a shard's checkpoint in the bucket.
#[derive(Clone, Copy, Eq, Message, PartialEq)]
pub struct CheckpointRef {
    /// The shard's ownership epoch in which the checkpoint was written.
    #[prost(uint64, tag = 1)]
    pub epoch: u64,
    /// The checkpoint's sequence number within the shard's ownership epoch.
    #[prost(uint64, tag = 2)]
    pub number: u64,
    /// The size of the encoded [`StoredCheckpoint`] in bytes.
    #[prost(uint64, tag = 3)]
    pub bytes: u64,
}

/// The content of a shard's checkpoint file in the bucket.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct StoredCheckpoint {
    /// The shard's log segments when the checkpoint was written. Log segments without any needed
    /// entry may have been deleted since.
    #[prost(message, repeated, tag = 1)]
    pub segments: Vec<SegmentRef>,
    /// The encoded state of the shard's topics and cursors, as the engine wrote it.
    #[prost(bytes = "bytes", tag = 2)]
    pub data: Bytes,
}

/// The type of an object in a broker's write-ahead journal. The field is encoded last and is never
/// 0, so a truncated object decodes as `Unknown`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, prost::Enumeration)]
pub enum JournalObjectKind {
    /// The stored object is truncated, so its type is missing.
    Unknown = 0,
    /// A regular object, written by the broker that owns the write-ahead journal.
    Data = 1,
    /// An end marker that occupies the next object number of a broker's write-ahead journal, so
    /// that the broker cannot commit further writes. The journal ends before its first fence.
    Fence = 2,
}

/// A change of one metadata key, as recorded in a broker's write-ahead journal.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct MetadataChange {
    /// The key, without the [`META`] prefix.
    #[prost(string, tag = 1)]
    pub key: String,
    /// The new value, or `None` if the key was deleted.
    #[prost(bytes = "bytes", optional, tag = 2)]
    pub value: Option<Bytes>,
    /// The metadata store revision of the change.
    #[prost(uint64, tag = 3)]
    pub revision: u64,
}

/// One part of a batch of metadata changes. A batch contains the keys that changed between two
/// metadata store revisions, and a large batch spans several objects of the broker's write-ahead
/// journal.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct MetadataChangeBatchChunk {
    /// The batch contains the metadata changes after this metadata store revision. 0 means that the batch is a full snapshot of all keys.
    #[prost(uint64, tag = 1)]
    pub after: u64,
    /// The metadata store revision that the batch of changes brings the metadata up to.
    #[prost(uint64, tag = 2)]
    pub upto: u64,
    /// The number of metadata changes in the earlier parts of the batch.
    #[prost(uint64, tag = 3)]
    pub offset: u64,
    /// The metadata changes in this part of the batch.
    #[prost(message, repeated, tag = 4)]
    pub changes: Vec<MetadataChange>,
    /// Whether this is the last part of the batch of metadata changes.
    #[prost(bool, tag = 5)]
    pub is_last: bool,
}

/// Describes the part of a journal that is in a faster store than the bucket, such as PostgreSQL. The journal objects
/// in that store are called *rows*.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct LowLatencyJournalRange {
    /// The URL of the fast journal store, such as PostgreSQL, without a password.
    #[prost(string, tag = 1)]
    pub url: String,
    /// The broker's journal rows in the low-latency store (such as PostgreSQL) below this number
    /// are no longer needed and may be deleted.
    #[prost(uint64, tag = 2)]
    pub first: u64,
    /// The broker's journal rows in the low-latency store (such as PostgreSQL) below this number
    /// are committed, and their shard manifests are in the bucket. Always greater than `first`, so
    /// that an emptied store is detected as data loss.
    #[prost(uint64, tag = 3)]
    pub committed: u64,
    /// If true, the rows from number `committed` on in the low-latency store are also part of the
    /// broker's write-ahead journal, up to an end marker (fence). If false, those rows were
    /// abandoned.
    #[prost(bool, tag = 4)]
    pub is_open: bool,
}

/// One numbered object of a broker's journal, the write-ahead log of all its shards. It is stored
/// with a single write.
#[derive(Clone, Eq, Message, PartialEq)]
pub struct JournalObject {
    /// The manifests (checkpoint and later log segments) of the shards whose manifest has changed.
    #[prost(message, repeated, tag = 1)]
    pub manifests: Vec<ShardStorageManifest>,
    /// Log blocks without their padding. The blocks of each shard are in order.
    #[prost(bytes = "bytes", repeated, tag = 2)]
    pub blocks: Vec<Bytes>,
    /// All objects of this write-ahead journal below this number were committed when this object
    /// was built.
    #[prost(uint64, tag = 3)]
    pub committed: u64,
    /// No shard needed the objects of this write-ahead journal below this number when this object
    /// was built.
    #[prost(uint64, tag = 4)]
    pub first: u64,
    /// The highest metadata store revision of the `stamp` key, which is set with each durable change, that the broker had seen. Used to
    /// detect a rollback of the metadata store.
    #[prost(uint64, tag = 5)]
    pub stamp: u64,
    /// The metadata changes that the broker has observed. A log block never appears in an earlier journal object than a change that was
    /// observed before the block.
    #[prost(message, repeated, tag = 6)]
    pub metadata: Vec<MetadataChangeBatchChunk>,
    /// The rows in the low-latency store (such as PostgreSQL) that continue the broker's
    /// write-ahead journal. Valid only if this is the journal's last object in the bucket.
    #[prost(message, optional, tag = 7)]
    pub detour: Option<LowLatencyJournalRange>,
    /// The object's [`JournalObjectKind`].
    #[prost(enumeration = "JournalObjectKind", tag = 15)]
    pub kind: i32,
}

impl JournalObject {
    pub(crate) fn fence(committed: u64, stamp: u64) -> Self {
        Self {
            committed,
            stamp,
            kind: JournalObjectKind::Fence.into(),
            ..Self::default()
        }
    }

    /// Decodes and verifies the journal object that is stored under `name`.
    ///
    /// # Errors
    /// Returns `Damaged` if `stored` is not a valid journal object of that name.
    pub fn read(name: &str, stored: &[u8]) -> Result<Self, ObjectStoreError> {
        let object = Self::decode(object::decode(name, 0, stored)?).ok();
        let object = object.filter(|object| object.kind() != JournalObjectKind::Unknown);
        object.ok_or_else(|| ObjectStoreError::Damaged(name.to_owned()))
    }
}

pub(crate) fn journal_folder(broker: BrokerId) -> String {
    format!("{JOURNAL}/{broker:08}")
}

/// Returns the name in the bucket of object `number` of a broker's write-ahead journal.
pub fn journal_name(broker: BrokerId, number: u64) -> String {
    format!("{}/{number:012}", journal_folder(broker))
}

/// Parses the name of an object of a broker's write-ahead journal into the broker id and the object
/// number. Returns `None` for any other name.
pub fn parse_journal_name(name: &str) -> Option<(BrokerId, u64)> {
    let mut numbers = name.rsplit('/').map(str::parse);
    let (number, broker) = (numbers.next()?.ok()?, numbers.next()?.ok()?);
    (journal_name(broker, number) == name).then_some((broker, number))
}

pub(crate) fn shard_folder(shard: u32) -> String {
    format!("{SHARD_FOLDERS}/{shard:04}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use vela_log::sorted::ShardFileId;

    #[test]
    fn only_our_own_names_are_files() {
        let table = |part| BucketFileId::Table(ShardFileId::part(7, part));
        for file in [
            BucketFileId::Segment(1, 9),
            BucketFileId::Checkpoint(3, 4),
            table(0),
            table(3),
        ] {
            assert_eq!(BucketFileId::parse(5, &file.name(5, 12)), Some(file));
            assert_eq!(BucketFileId::parse(6, &file.name(5, 12)), None);
        }
        assert_eq!(BucketFileId::parse(5, "shards/0005/1-9.segment.0"), None);
        assert_eq!(parse_journal_name(&journal_name(3, 4)), Some((3, 4)));
        assert_eq!(parse_journal_name("journal/3/4"), None);
    }

    #[test]
    fn a_journal_object_that_is_cut_between_two_blocks_is_damaged() {
        // Together with its protobuf tag and length, the first block fills exactly one checksum frame.
        let block = Bytes::from(vec![7; object::FRAME_BYTES as usize - 4]);
        let whole = JournalObject {
            blocks: vec![block.clone(), block],
            kind: JournalObjectKind::Data.into(),
            ..JournalObject::default()
        };
        let stored = object::encode("a", &whole.encode_to_vec());
        assert_eq!(JournalObject::read("a", &stored), Ok(whole));
        let cut = object::stored_len(object::FRAME_BYTES) as usize;
        assert!(object::decode("a", 0, &stored[..cut]).is_ok());
        assert!(JournalObject::read("a", &stored[..cut]).is_err());
    }
}
