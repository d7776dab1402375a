//! The blocks and manifests that wait for an object, in whichever store.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use prost::Message;

use crate::format::{JournalObject, Manifest};
use crate::shard::Shard;

/// Numbers those who wait for the commit of a later object. That object's own number would not do: it may be abandoned.
#[derive(Default)]
pub(super) struct Tickets {
    issued: u64,
    /// The objects under way serve the tickets up to this one.
    taken: u64,
    served: u64,
}

impl Tickets {
    pub(super) fn issue(&mut self) -> u64 {
        self.issued += 1;
        self.issued
    }

    pub(super) fn wants_object(&self) -> bool {
        self.taken < self.issued
    }

    /// The last ticket that an object serves which is built now.
    pub(super) fn take(&mut self) -> u64 {
        self.taken = self.issued;
        self.taken
    }

    /// An object is committed. Returns whether anybody has waited for it.
    pub(super) fn serve(&mut self, upto: u64) -> bool {
        let is_new = upto > self.served;
        self.served = self.served.max(upto);
        is_new
    }

    pub(super) fn is_served(&self, ticket: u64) -> bool {
        self.served >= ticket
    }
}

/// What one object has of the shards.
#[derive(Default)]
pub(super) struct Load {
    pub(super) blocks: Vec<(Rc<Shard>, Bytes)>,
    pub(super) bytes: u64,
    pub(super) manifests: BTreeMap<u32, Manifest>,
    pub(super) ticket: u64,
}

impl Load {
    /// The content of `object` with this load. The blocks become slices of it, which have no padding, so the cores'
    /// buffers are free again.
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
pub(super) struct Backlog {
    /// Each shard has a bounded number of blocks uncommitted.
    blocks: VecDeque<(Rc<Shard>, Bytes)>,
    bytes: u64,
    /// Bytes of all blocks that have ever come.
    total: u64,
    /// The shards whose manifests go into the next object.
    changed: BTreeSet<u32>,
    pub(super) tickets: Tickets,
}

impl Backlog {
    pub(super) fn push(&mut self, shard: Rc<Shard>, block: Bytes) {
        self.bytes += block.len() as u64;
        self.total += block.len() as u64;
        self.blocks.push_back((shard, block));
    }

    /// Returns the ticket of the object that will have the manifests of these shards.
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

    /// All manifests that wait, and about so many bytes of blocks.
    pub(super) fn take(&mut self, shards: &BTreeMap<u32, Rc<Shard>>, most: u64) -> Load {
        // A shard may have been handed over since.
        let manifest = |number| Some((number, shards.get(&number)?.manifest()));
        let changed = std::mem::take(&mut self.changed).into_iter();
        let mut load = Load {
            manifests: changed.filter_map(manifest).collect(),
            ticket: self.tickets.take(),
            ..Load::default()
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

    /// Undoes the last [`Self::take`] that is not undone yet.
    pub(super) fn put_back(&mut self, load: Load) {
        self.bytes += load.bytes;
        (load.blocks.into_iter().rev()).for_each(|it| self.blocks.push_front(it));
        self.changed.extend(load.manifests.into_keys());
        self.tickets.taken = self.tickets.served;
    }
}
