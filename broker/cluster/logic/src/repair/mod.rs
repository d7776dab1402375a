//! `vela check` and `vela repair` for a running or stopped cluster.
//!
//! ```text
//! etcd    repair       a RepairRequestToBrokers, attached to the command's lease
//!         assisted/B   the revision of the last request that broker B has executed, attached to B's lease
//! ```
//!
//! A repair takes one shard at a time out of service, writes new objects for that shard, and
//! replaces its record by compare-and-set. It never deletes or replaces a file. A repair that is
//! killed, paused or superseded therefore leaves only orphaned objects behind.

mod assist;
mod catalog;
mod claim;
mod create_only;
mod examine;
mod folder;
mod frames;
mod logs;
mod mend;
mod rewrite;
mod stored;

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use vela_log::repair::{ShardIntegrityCheckResult, ShardIntegrityReport};
use vela_object_store::{Bucket, BucketClient, ObjectStoreError};

pub(crate) use self::assist::assist;
pub(crate) use self::claim::{REPAIR, RepairRequestToBrokers};
pub use self::examine::{check, check_point};
pub use self::mend::{repair, save};
pub use self::stored::BucketShardReader;
use self::stored::ShardManifestAndJournalBlocks;
use crate::format::ClusterRecord;
pub use crate::join::read_record;
use crate::reader::JournalBuckets;

/// The callbacks that the `vela check` or `vela repair` command provides to this crate.
pub trait RepairCommandHooks {
    /// Returns the shard of a topic, given the topic's name as stored in the log.
    fn shard_of(&self, topic: &str, shards: u32) -> u32;

    /// Adds to a shard's report the findings that only the broker's topic engine can detect.
    /// Returns the number of topics in the shard.
    fn review(&self, shard: &mut ShardIntegrityCheckResult) -> usize;

    /// Returns the metadata keys that create the lost-and-found namespace, which receives topics
    /// whose names are lost.
    fn lost_and_found(&self) -> Vec<(String, Bytes)>;

    /// Returns whether to repair a shard even though it would lose more data than the check
    /// reported.
    fn accepts(&self, shard: u32, report: &ShardIntegrityReport) -> bool;

    /// Reports progress: a description of the work, the bytes done and the total bytes.
    fn progress(&self, work: &str, done: u64, all: u64);

    /// Returns whether the operator has declared that a journal's unreachable fast store (such as
    /// PostgreSQL) is to be treated as lost.
    fn is_journal_lost(&self) -> bool {
        false
    }

    /// Returns the command's memory limit in bytes.
    fn memory(&self) -> u64 {
        u64::MAX
    }

    /// Returns a new random number.
    fn random(&self) -> u64;
}

/// The stores through which a command accesses a cluster.
pub struct ClusterStorageClients<B, E> {
    /// The metadata store (etcd or PostgreSQL).
    pub etcd: E,
    /// The bucket of the shards' files and the restore points.
    pub storage: Rc<BucketClient<B>>,
    /// The bucket of the brokers' write-ahead journals that the cluster's record names, or else the
    /// storage bucket. Low-latency stores such as PostgreSQL are opened by the URLs in the
    /// journals.
    pub journal: BucketClient<B>,
}

impl<B: Bucket, E> ClusterStorageClients<B, E> {
    fn buckets(&self, cluster: &ClusterRecord) -> JournalBuckets<'_, B> {
        JournalBuckets::new(cluster, &self.storage, &self.journal)
    }
}

/// The result of checking one shard.
#[derive(Debug)]
pub struct ShardIntegrityResult {
    /// The shard's damage, and the changes that a repair would make.
    pub report: ShardIntegrityReport,
    /// The number of topics in the shard.
    pub topics: usize,
    /// Whether the shard's owner is running, and so may still have in memory the data that the
    /// bucket has lost.
    pub has_owner: bool,
    /// The URL of the fast store (such as PostgreSQL) of the shard owner's journal, if that store
    /// has none of the journal's rows.
    pub empty_detour: Option<String>,
}

/// The result of checking a cluster.
#[derive(Debug, Default)]
pub struct ClusterIntegrityResult {
    /// The time of the checked restore point, in milliseconds since the Unix epoch.
    pub point_ms: Option<u64>,
    /// The result for each shard, keyed by shard number.
    pub shards: BTreeMap<u32, ShardIntegrityResult>,
    /// One message for each piece of damage that running brokers have fixed from memory.
    pub saved: Vec<String>,
    flaws: Vec<(catalog::DamagedClusterObject, String)>,
    /// Whether the bucket lacks the newest restore points that the metadata store has counted.
    is_behind: bool,
}

impl ClusterIntegrityResult {
    /// Returns one message for each problem with objects that belong to no shard. Repairing these
    /// problems loses no messages.
    pub fn damage(&self) -> impl Iterator<Item = &String> {
        self.flaws.iter().map(|(_, what)| what)
    }

    /// Returns the shards that need a repair.
    pub fn damaged(&self) -> impl Iterator<Item = (u32, &ShardIntegrityResult)> {
        let shards = self.shards.iter().map(|(shard, it)| (*shard, it));
        shards.filter(|(_, it)| !it.report.is_sound())
    }

    /// Returns whether shards may only appear damaged, because the bucket is an older copy of the
    /// cluster's bucket.
    pub fn may_be_of_a_copy(&self) -> bool {
        self.is_behind && self.damaged().next().is_some()
    }

    /// Returns whether shards may only appear damaged, because `journalUrl` points to an empty
    /// store, such as a bare mount point.
    pub fn may_lack_the_journals(&self) -> bool {
        let mut flaws = self.flaws.iter().map(|(flaw, _)| flaw);
        flaws.any(|it| *it == catalog::DamagedClusterObject::JournalMark)
            && self.damaged().next().is_some()
    }

    /// Whether there is nothing to repair.
    pub fn is_sound(&self) -> bool {
        self.flaws.is_empty() && self.damaged().next().is_none()
    }
}

fn local(error: impl ToString) -> ObjectStoreError {
    ObjectStoreError::Local(error.to_string())
}

/// Separates a confirmed loss from a failed request: a lost or damaged object becomes
/// `Ok(Err(message))`.
fn or_loss<T>(outcome: Result<T, ObjectStoreError>) -> Result<Result<T, String>, ObjectStoreError> {
    match outcome {
        Err(loss @ (ObjectStoreError::Absent(_) | ObjectStoreError::Damaged(_))) => {
            Ok(Err(loss.to_string()))
        }
        outcome => outcome.map(Ok),
    }
}
