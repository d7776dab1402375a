//! The queue of log blocks and shard manifests that are waiting to be written to the broker's
//! write-ahead journal, in the bucket or in a low-latency store such as PostgreSQL.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use prost::Message;

use crate::format::{JournalObject, ShardStorageManifest};
use crate::shard::OwnedTopicShard;

/// Issues increasing numbers (tickets) to tasks that wait for the commit of a future write to the
/// write-ahead journal. The write's object number cannot serve as the ticket, because the write may
/// be abandoned.
#[derive(Default)]
pub(super) struct JournalCommitWaitList {
    issued: u64,
    /// The highest sequence number of a waiting task that an in-flight write will satisfy when it
    /// commits.
    taken: u64,
    served: u64,
}

impl JournalCommitWaitList {
    pub(super) fn issue(&mut self) -> u64 {
        self.issued += 1;
        self.issued
    }

    pub(super) fn wants_object(&self) -> bool {
        self.taken < self.issued
    }

    /// Assigns all tasks that wait for a commit to the write that is being built, and returns the
    /// highest of their sequence numbers.
    pub(super) fn take(&mut self) -> u64 {
        self.taken = self.issued;
        self.taken
    }

    /// Marks the waiting tasks with sequence numbers up to `upto` as served, after their write is
    /// committed. Returns whether any task was newly served.
    pub(super) fn serve(&mut self, upto: u64) -> bool {
        let is_new = upto > self.served;
        self.served = self.served.max(upto);
        is_new
    }

    pub(super) fn is_served(&self, ticket: u64) -> bool {
        self.served >= ticket
    }
}

/// The payload of one write to the broker's write-ahead journal: the shards' log blocks and
/// manifests.
#[derive(Default)]
pub(super) struct JournalPayload {
    pub(super) blocks: Vec<(Rc<OwnedTopicShard>, Bytes)>,
    pub(super) bytes: u64,
    pub(super) manifests: BTreeMap<u32, ShardStorageManifest>,
    pub(super) ticket: u64,
}

impl JournalPayload {
    /// Encodes `object` with this payload. The log blocks are replaced by slices of the encoded
    /// bytes, without padding, which frees the buffers of the core threads.
    pub(super) fn encode(&mut self, mut object: JournalObject) -> Bytes {
        object.manifests = self.manifests.values().cloned().collect();
        object.blocks = self.blocks.iter().map(|(_, it)| it.clone()).collect();
        let content = Bytes::from(object.encode_to_vec());
        let slices = JournalObject::decode(content.clone())
            .unwrap_or(object)
            .blocks;
        for ((_, block), slice) in self.blocks.iter_mut().zip(slices) {
            *block = slice;
        }
        content
    }
}

#[derive(Default)]
pub(super) struct JournalWriteQueue {
    /// The queued log blocks. The queue is bounded because each shard limits its number of
    /// uncommitted blocks.
    blocks: VecDeque<(Rc<OwnedTopicShard>, Bytes)>,
    bytes: u64,
    /// The total bytes of all log blocks that were ever queued.
    total: u64,
    /// The shards whose manifests go into the next write to the write-ahead journal.
    changed: BTreeSet<u32>,
    pub(super) tickets: JournalCommitWaitList,
}

impl JournalWriteQueue {
    pub(super) fn push(&mut self, shard: Rc<OwnedTopicShard>, block: Bytes) {
        self.bytes += block.len() as u64;
        self.total += block.len() as u64;
        self.blocks.push_back((shard, block));
    }

    /// Queues the manifests of `shards`, and returns a sequence number for awaiting the commit of
    /// the write that will contain them.
    pub(super) fn note_manifests(&mut self, shards: impl IntoIterator<Item = u32>) -> u64 {
        self.changed.extend(shards);
        self.tickets.issue()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn total(&self) -> u64 {
        self.total
    }

    /// Takes all queued shard manifests and about `most` bytes of log blocks.
    pub(super) fn take(
        &mut self,
        shards: &BTreeMap<u32, Rc<OwnedTopicShard>>,
        most: u64,
    ) -> JournalPayload {
        // Skip shards that were handed over after their manifests were queued.
        let manifest = |number| Some((number, shards.get(&number)?.manifest()));
        let changed = std::mem::take(&mut self.changed).into_iter();
        let mut load = JournalPayload {
            manifests: changed.filter_map(manifest).collect(),
            ticket: self.tickets.take(),
            ..JournalPayload::default()
        };
        while load.bytes < most
            && let Some((shard, block)) = self.blocks.pop_front()
        {
            load.bytes += block.len() as u64;
            load.blocks.push((shard, block));
        }
        self.bytes -= load.bytes;
        load
    }

    /// Returns a payload from [`Self::take`] to the front of the queue. Payloads must be returned
    /// newest first.
    pub(super) fn put_back(&mut self, load: JournalPayload) {
        self.bytes += load.bytes;
        (load.blocks.into_iter().rev()).for_each(|it| self.blocks.push_front(it));
        self.changed.extend(load.manifests.into_keys());
        self.tickets.taken = self.tickets.served;
    }
}
