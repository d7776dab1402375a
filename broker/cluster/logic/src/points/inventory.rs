//! An inventory lists the files that a broker's shards still needed at the start of an upload
//! round. Every restore point that includes that round needs only these files and newer files. Each
//! inventory supersedes all earlier ones, so a lost inventory only delays deletion.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use prost::Message;
use vela_log::sorted::ShardFileId;

use super::numbers;
use crate::BrokerId;
use crate::files::LiveShardFileSet;
use crate::format::{SegmentRef, ShardStorageManifest};

/// The bucket folder that contains all inventories of needed files.
pub(super) const INVENTORIES: &str = "inventories";

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct LiveShardFileListId {
    pub(super) generation: u64,
    /// The metadata store revision at which the broker published the shard manifests that this list
    /// of needed files belongs to.
    pub(super) revision: u64,
    pub(super) broker: BrokerId,
}

impl LiveShardFileListId {
    pub(super) fn parse(name: &str) -> Option<Self> {
        let [generation, revision, broker] = numbers(name)?;
        let id = Self {
            generation,
            revision,
            broker,
        };
        (id.to_string() == name).then_some(id)
    }
}

impl fmt::Display for LiveShardFileListId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (generation, revision, broker) = (self.generation, self.revision, self.broker);
        write!(f, "{INVENTORIES}/{generation:08}-{revision:012}-{broker}")
    }
}

#[derive(Message)]
pub(super) struct LiveShardFileList {
    #[prost(message, repeated, tag = 1)]
    shards: Vec<ShardLiveFilesRecord>,
}

/// The serialized form of one shard's needed files ([`LiveShardFileSet`]).
#[derive(Message)]
struct ShardLiveFilesRecord {
    #[prost(message, required, tag = 1)]
    manifest: ShardStorageManifest,
    #[prost(message, repeated, tag = 2)]
    segments: Vec<SegmentRef>,
    #[prost(btree_map = "uint64, uint64", tag = 3)]
    sizes: BTreeMap<u64, u64>,
    #[prost(uint64, repeated, tag = 4)]
    jobs: Vec<u64>,
}

impl LiveShardFileList {
    pub(super) fn of(shards: Vec<LiveShardFileSet>) -> Self {
        let stock = |it: LiveShardFileSet| ShardLiveFilesRecord {
            manifest: it.manifest,
            segments: it.segments.to_vec(),
            sizes: it
                .sizes
                .iter()
                .map(|(file, bytes)| (file.0, *bytes))
                .collect(),
            jobs: it.jobs,
        };
        let shards = shards.into_iter().map(stock).collect();
        Self { shards }
    }

    pub(super) fn into_shards(self) -> impl Iterator<Item = LiveShardFileSet> {
        let sized = |(file, bytes)| (ShardFileId(file), bytes);
        self.shards.into_iter().map(move |it| LiveShardFileSet {
            manifest: it.manifest,
            segments: Arc::new(it.segments),
            sizes: Arc::new(it.sizes.into_iter().map(sized).collect()),
            jobs: it.jobs,
        })
    }
}
