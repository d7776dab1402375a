//! `vela check` and `vela repair` for a cluster, while it runs or is stopped.
//!
//! ```text
//! etcd    repair       a Request, with the lease of the command
//!         assisted/B   the revision of the last request that broker B has carried out, with its lease
//! ```
//!
//! A repair has the brokers leave one shard alone, writes new objects for it, and replaces its record by compare-and-set.
//! It deletes no file and replaces none. So one that is killed, paused or overtaken leaves orphans and nothing worse.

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
use vela_log::repair::{Checked, Report};
use vela_object_store::{Bucket, Client, Error};

pub(crate) use self::assist::assist;
pub(crate) use self::claim::{REPAIR, Request};
pub use self::examine::{check, check_point};
pub use self::mend::{repair, save};
pub use self::stored::ClusterShard;
use self::stored::Log;
use crate::format::ClusterRecord;
pub use crate::join::read_record;
use crate::reader::Buckets;

/// What the command knows, and this crate does not.
pub trait Command {
    /// The shard of a topic, by the name that a log has for it.
    fn shard_of(&self, topic: &str, shards: u32) -> u32;

    /// Adds what only the engine can tell to the report of a shard. Returns the number of its topics.
    fn review(&self, shard: &mut Checked) -> usize;

    /// The keys of metadata that make the namespace of topics whose names are lost.
    fn lost_and_found(&self) -> Vec<(String, Bytes)>;

    /// A shard turns out to lose more than its check has listed. Whether to repair it all the same.
    fn accepts(&self, shard: u32, report: &Report) -> bool;

    /// Receives a description of the work, the bytes done and the total bytes.
    fn progress(&self, work: &str, done: u64, all: u64);

    /// Whether the operator has said that the store of a detour is lost if it does not answer.
    fn is_journal_lost(&self) -> bool {
        false
    }

    /// The limit of its memory, bytes.
    fn memory(&self) -> u64 {
        u64::MAX
    }

    /// A new random number.
    fn random(&self) -> u64;
}

/// A command's way to a cluster.
pub struct Access<B, E> {
    /// etcd.
    pub etcd: E,
    /// The bucket of the shards' files and the restore points.
    pub storage: Rc<Client<B>>,
    /// The journal bucket that the cluster's record names, or else the storage. The journals name their detours.
    pub journal: Client<B>,
}

impl<B: Bucket, E> Access<B, E> {
    fn buckets(&self, cluster: &ClusterRecord) -> Buckets<'_, B> {
        Buckets::new(cluster, &self.storage, &self.journal)
    }
}

/// What a check has found in one shard.
#[derive(Debug)]
pub struct Finding {
    /// Its damage, and what a repair does about it.
    pub report: Report,
    /// The number of its topics.
    pub topics: usize,
    /// Its owner is running, and may have in memory what the bucket has lost.
    pub has_owner: bool,
    /// The URL of its owner's detour, if that store has none of the rows.
    pub empty_detour: Option<String>,
}

/// What a check has found in a cluster.
#[derive(Debug, Default)]
pub struct Findings {
    /// The time of the restore point that was checked, milliseconds since 1970.
    pub point_ms: Option<u64>,
    /// By number.
    pub shards: BTreeMap<u32, Finding>,
    /// The damage that running brokers have made up for, a sentence each.
    pub saved: Vec<String>,
    flaws: Vec<(catalog::Flaw, String)>,
    /// The bucket lacks the newest restore points that etcd knows.
    is_behind: bool,
}

impl Findings {
    /// What is wrong with the objects that belong to no shard, a sentence each. Their repair loses no message.
    pub fn damage(&self) -> impl Iterator<Item = &String> {
        self.flaws.iter().map(|(_, what)| what)
    }

    /// The shards that need a repair.
    pub fn damaged(&self) -> impl Iterator<Item = (u32, &Finding)> {
        let shards = self.shards.iter().map(|(shard, it)| (*shard, it));
        shards.filter(|(_, it)| !it.report.is_sound())
    }

    /// Whether shards may only seem damaged, because the bucket is an older copy of the cluster's.
    pub fn may_be_of_a_copy(&self) -> bool {
        self.is_behind && self.damaged().next().is_some()
    }

    /// Whether shards may only seem damaged, because `journalUrl` leads to an empty store, such as a bare mount point.
    pub fn may_lack_the_journals(&self) -> bool {
        let mut flaws = self.flaws.iter().map(|(flaw, _)| flaw);
        flaws.any(|it| *it == catalog::Flaw::JournalMark) && self.damaged().next().is_some()
    }

    /// Whether there is nothing to repair.
    pub fn is_sound(&self) -> bool {
        self.flaws.is_empty() && self.damaged().next().is_none()
    }
}

fn local(error: impl ToString) -> Error {
    Error::Local(error.to_string())
}

/// Sets a confirmed loss, as a sentence, apart from a request that has failed.
fn or_loss<T>(outcome: Result<T, Error>) -> Result<Result<T, String>, Error> {
    match outcome {
        Err(loss @ (Error::Absent(_) | Error::Damaged(_))) => Ok(Err(loss.to_string())),
        outcome => outcome.map(Ok),
    }
}
