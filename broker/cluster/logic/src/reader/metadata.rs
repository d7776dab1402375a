//! Reconstructs the metadata from a restore point and any number of journals.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use crate::format::MetadataChangeBatchChunk;

/// A metadata snapshot at one revision, plus later changes. For each key, the highest revision
/// wins.
#[derive(Clone, Debug, Default)]
pub struct MetadataReplayState {
    /// The metadata store revision of the initial snapshot. A key that is not in `keys` did not
    /// exist at this revision.
    base: u64,
    /// Each key with its value, or `None` if it was deleted, and a revision at which the key had
    /// that state.
    keys: BTreeMap<String, (Option<Bytes>, u64)>,
    /// The ranges of metadata store revisions whose changes are known. Each range excludes its
    /// start and includes its end.
    spans: Vec<(u64, u64)>,
    /// An incomplete batch of changes, whose last part has not been read yet.
    open: Option<MetadataChangeBatchChunk>,
}

impl MetadataReplayState {
    /// Creates the replay state from a snapshot of all metadata keys at `revision`.
    pub fn at(revision: u64, keys: impl IntoIterator<Item = (String, Bytes)>) -> Self {
        let row = |(key, value)| (key, (Some(value), revision));
        Self {
            base: revision,
            keys: keys.into_iter().map(row).collect(),
            ..Self::default()
        }
    }

    /// Adds the next part of a batch of metadata changes from a journal. A batch takes effect only
    /// once it is complete.
    pub(crate) fn add(&mut self, mut part: MetadataChangeBatchChunk) {
        // Copy the values, because a slice would keep the whole journal object in memory.
        for value in part.changes.iter_mut().filter_map(|it| it.value.as_mut()) {
            *value = Bytes::copy_from_slice(value);
        }
        let open = self.open.take();
        let open = open.filter(|it| (it.after, it.upto) == (part.after, part.upto));
        let mut changes = open.map(|it| it.changes).unwrap_or_default();
        if changes.len() as u64 != part.offset {
            return;
        }
        changes.append(&mut part.changes);
        if !part.is_last {
            self.open = Some(MetadataChangeBatchChunk { changes, ..part });
            return;
        }
        let rows = changes.into_iter();
        self.merge(match part.after {
            0 => Self::at(part.upto, rows.filter_map(|it| Some((it.key, it.value?)))),
            after => Self {
                keys: rows.map(|it| (it.key, (it.value, it.revision))).collect(),
                spans: vec![(after, part.upto)],
                ..Self::default()
            },
        });
    }

    /// Merges in the changes that another replay has collected for the same metadata store. The
    /// order of merges does not matter.
    pub fn merge(&mut self, other: Self) {
        if other.base > self.base {
            self.keys.retain(|_, (_, revision)| *revision > other.base);
        }
        for (key, (value, revision)) in other.keys {
            if revision >= self.keys.get(&key).map_or(self.base, |known| known.1) {
                self.keys.insert(key, (value, revision));
            }
        }
        self.base = self.base.max(other.base);
        for (after, upto) in other.spans {
            match self.spans.last_mut() {
                Some((_, end)) if *end == after => *end = upto,
                _ => self.spans.push((after, upto)),
            }
        }
    }

    /// Returns the first gap: a range of revisions whose changes are unknown although later changes
    /// are known.
    pub fn missing(&self) -> Option<Range<u64>> {
        let (mut spans, mut known) = (self.spans.clone(), self.base);
        spans.sort_unstable();
        for (after, upto) in spans {
            if after > known {
                return Some(known + 1..after + 1);
            }
            known = known.max(upto);
        }
        None
    }

    /// Returns the keys that exist after all changes, in sorted order.
    pub fn into_keys(self) -> Vec<(String, Bytes)> {
        let rows = self.keys.into_iter();
        Vec::from_iter(rows.filter_map(|(key, (value, _))| Some((key, value?))))
    }
}
