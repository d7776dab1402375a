//! The simulated metadata store, with the same compare-and-set rules as the real one.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use vela_driver::metadata::{
    MetadataStoreChange, MetadataStoreReply, MetadataStoreRequest, MetadataTransport,
};
use vela_engine::{CoreId, MetadataWriteError, MetadataWriteRequester, PerCoreMetadataCache};
use vela_metadata::Table;

use super::World;

/// A key and its new value.
type MetadataNotification = (String, Option<Bytes>);

/// One core's connection to the metadata store: its outgoing requests, and the replies and changes
/// that have arrived.
#[derive(Default)]
pub(super) struct SimulatedMetadataChannel {
    pub(super) requests: Vec<MetadataStoreRequest>,
    replies: Vec<MetadataStoreReply>,
    changes: Vec<MetadataNotification>,
}

impl MetadataTransport for SimulatedMetadataChannel {
    fn send(&mut self, request: MetadataStoreRequest) -> Result<(), String> {
        self.requests.push(request);
        Ok(())
    }

    fn take_replies(&mut self, replies: &mut Vec<MetadataStoreReply>) {
        replies.append(&mut self.replies);
    }

    fn take_changes(&mut self, mut apply: impl FnMut(MetadataStoreChange<'_>)) {
        for (key, value) in self.changes.drain(..) {
            apply(MetadataStoreChange::Key(&key, value.as_ref()));
        }
    }
}

#[derive(Default)]
pub(super) struct SimulatedMetadataStore {
    /// The value and version of each key.
    entries: BTreeMap<String, (Bytes, u64)>,
    /// The newest version of any metadata key. No version is used twice.
    revision: u64,
    pub(super) requests: VecDeque<(CoreId, MetadataStoreRequest)>,
    /// The metadata changes in transit to each core.
    changes: Vec<VecDeque<MetadataNotification>>,
}

impl SimulatedMetadataStore {
    /// Drops everything in transit, and returns the metadata that engines start with.
    pub(super) fn start(&mut self, cores: CoreId, cluster: &str) -> PerCoreMetadataCache {
        self.requests.clear();
        self.changes = vec![VecDeque::new(); cores.into()];
        let mut metadata = PerCoreMetadataCache::default();
        for (key, (value, _)) in &self.entries {
            if Table::loaded().any(|table| table.has(key)) {
                metadata.apply(key, Some(value), cluster);
            }
        }
        metadata
    }

    /// Sets or deletes a key, and notifies all cores.
    pub(super) fn set(&mut self, key: &str, value: Option<Bytes>) {
        for core in &mut self.changes {
            core.push_back((key.to_owned(), value.clone()));
        }
        self.revision += 1;
        match value {
            Some(value) => self.entries.insert(key.into(), (value, self.revision)),
            None => self.entries.remove(key),
        };
    }

    pub(super) fn has_changes_for(&self, core: CoreId) -> bool {
        !self.changes[usize::from(core)].is_empty()
    }

    fn run(&mut self, request: MetadataStoreRequest) -> MetadataStoreReply {
        match request {
            MetadataStoreRequest::Sync => MetadataStoreReply::Sync(true),
            MetadataStoreRequest::Read(token, key) => {
                MetadataStoreReply::Read(token, Ok(self.entries.get(&key).cloned()))
            }
            MetadataStoreRequest::List(shard, token, prefix) => {
                let keys = self.entries.range(prefix.clone()..).map(|it| it.0.clone());
                let keys = keys.take_while(|key| key.starts_with(&prefix));
                MetadataStoreReply::List(shard, token, Ok(keys.collect()))
            }
            MetadataStoreRequest::Write(write) => {
                let version = self.entries.get(&write.key).map_or(0, |entry| entry.1);
                let done = write.expected.is_none_or(|expected| expected == version)
                    && (write.value.is_some() || version != 0);
                if done {
                    self.set(&write.key, write.value);
                }
                MetadataStoreReply::Write(write.token, Ok(done))
            }
        }
    }
}

impl World {
    /// Changes the metadata store from outside the broker.
    pub fn put_metadata(&mut self, key: &str, value: &[u8]) {
        self.metadata.set(key, Some(Bytes::copy_from_slice(value)));
    }

    /// Deletes a key from outside the broker.
    pub fn delete_metadata(&mut self, key: &str) {
        self.metadata.set(key, None);
    }

    /// The value and version of each key.
    pub fn versioned_metadata(&self) -> &BTreeMap<String, (Bytes, u64)> {
        &self.metadata.entries
    }

    /// The value of a key in the metadata store.
    pub fn metadata(&self, key: &str) -> Option<Bytes> {
        self.metadata.entries.get(key).map(|entry| entry.0.clone())
    }

    /// Runs until a write reaches the metadata store, and fails that write with `error`.
    pub fn fail_next_write(&mut self, error: &str) {
        self.end_next_write(MetadataWriteError::Failed(error.into()));
    }

    /// Like [`Self::fail_next_write`], with any kind of write error.
    pub fn end_next_write(&mut self, error: MetadataWriteError) {
        self.run_except(|step| *step == super::SimulationStep::Metadata);
        let Some((core, MetadataStoreRequest::Write(write))) = self.metadata.requests.pop_front()
        else {
            panic!("no write waits for the metadata store");
        };
        let channel = &mut self.cores[usize::from(core)].driver.metadata.transport;
        channel
            .replies
            .push(MetadataStoreReply::Write(write.token, Err(error)));
        self.poll_storage(core);
    }

    /// Whether a change of this key is on its way to the metadata store.
    pub fn stores(&self, key: &str) -> bool {
        let mut requests = self.metadata.requests.iter();
        requests.any(|(_, request)| matches!(request, MetadataStoreRequest::Write(write) if write.key == key))
    }

    /// Runs the oldest request. Its reply arrives together with all earlier changes.
    pub(super) fn answer_metadata(&mut self) {
        if let Some((core, request)) = self.metadata.requests.pop_front() {
            let reply = self.metadata.run(request);
            if matches!(
                reply,
                MetadataStoreReply::Write(MetadataWriteRequester::Definition(..), Ok(true))
            ) {
                (0..self.config.cores).for_each(|each| self.deliver_changes(each, usize::MAX));
            }
            let channel = &mut self.cores[usize::from(core)].driver.metadata.transport;
            channel.replies.push(reply);
            self.deliver_changes(core, usize::MAX);
        }
    }

    /// Delivers at most `count` pending metadata changes to a core.
    pub(super) fn deliver_changes(&mut self, core: CoreId, count: usize) {
        let changes = &mut self.metadata.changes[usize::from(core)];
        let arrived = changes.drain(..count.min(changes.len()));
        let channel = &mut self.cores[usize::from(core)].driver.metadata.transport;
        channel.changes.extend(arrived);
        self.poll_storage(core);
    }
}
