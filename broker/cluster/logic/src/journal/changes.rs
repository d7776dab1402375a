//! Queues the metadata changes that a broker has observed, until they are written to its journal.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use prost::Message;

use crate::format::{MetadataChange, MetadataChangeBatchChunk};
use crate::metadata::KEYS_MAX;
use crate::replica::{MetadataMirror, RecordWithRevision};

/// The metadata changes that are not yet in the journal. Each key appears once, and the values are
/// shared with the broker's local copy of the cluster metadata.
#[derive(Default)]
pub(super) struct PendingMetadataChangeSet {
    /// The metadata keys that have changed since the last batch of changes began, each with the
    /// revision of its change.
    changed: BTreeMap<String, u64>,
    /// Whether the next batch of metadata changes is a full snapshot of all keys instead of only
    /// the changed keys.
    wants_all: bool,
    /// The header for the next part of the current batch of metadata changes. Its list of changes
    /// is empty.
    batch: MetadataChangeBatchChunk,
    /// The metadata changes of the current batch that are not yet written to the broker's
    /// write-ahead journal.
    rest: VecDeque<MetadataChange>,
}

impl PendingMetadataChangeSet {
    pub(super) fn is_empty(&self) -> bool {
        !self.wants_all && self.changed.is_empty() && self.rest.is_empty()
    }

    pub(super) fn note(&mut self, key: &str, revision: u64) {
        match self.wants_all || self.changed.len() >= KEYS_MAX {
            true => self.note_all(),
            false => drop(self.changed.insert(key.to_owned(), revision)),
        }
    }

    pub(super) fn note_all(&mut self) {
        self.wants_all = true;
        self.changed.clear();
    }

    /// Makes the next batch of metadata changes start after `revision`, because the write-ahead
    /// journal already contains all changes up to that revision.
    pub(super) fn follow(&mut self, revision: u64) {
        if self.rest.is_empty() {
            self.batch.upto = revision;
        }
    }

    fn begin_batch(&mut self, replica: &MetadataMirror) {
        let change = |(key, revision): (String, u64)| MetadataChange {
            value: replica.metadata.get(&key).map(|(value, _)| value.clone()),
            key,
            revision,
        };
        let existing =
            |(key, it): (&String, &RecordWithRevision<Bytes>)| change((key.clone(), it.1));
        let changed = std::mem::take(&mut self.changed).into_iter();
        (self.batch.after, self.rest) = match std::mem::take(&mut self.wants_all) {
            true => (0, replica.metadata.iter().map(existing).collect()),
            false => (self.batch.upto, changed.map(change).collect()),
        };
        (self.batch.upto, self.batch.offset) = (replica.revision, 0);
    }

    /// Takes the queued metadata changes for the next journal object, as batch parts of up to about
    /// `most` bytes in total.
    pub(super) fn take(
        &mut self,
        replica: &MetadataMirror,
        most: u64,
    ) -> Vec<MetadataChangeBatchChunk> {
        let (mut parts, mut bytes) = (Vec::new(), 0);
        while bytes < most && !self.is_empty() {
            if self.rest.is_empty() {
                self.begin_batch(replica);
            }
            let mut part = self.batch.clone();
            while bytes < most
                && let Some(change) = self.rest.pop_front()
            {
                bytes += change.encoded_len() as u64;
                part.changes.push(change);
            }
            self.batch.offset += part.changes.len() as u64;
            part.is_last = self.rest.is_empty();
            parts.push(part);
        }
        if self.rest.is_empty() {
            self.rest.shrink_to_fit();
        }
        parts
    }
}
