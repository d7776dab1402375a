//! Metadata as a restore point and any number of journals have it together.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use crate::format::MetadataPart;

/// All metadata as of one revision, and later changes. Of each key the highest revision counts.
#[derive(Clone, Debug, Default)]
pub struct MetadataLog {
    /// A key that is not listed did not exist at this revision.
    base: u64,
    /// Each with its value unless it was deleted, and a revision at which that held.
    keys: BTreeMap<String, (Option<Bytes>, u64)>,
    /// The revisions whose changes are known: after the first of a pair, and up to the second.
    spans: Vec<(u64, u64)>,
    /// A batch whose last part has not come yet.
    open: Option<MetadataPart>,
}

impl MetadataLog {
    /// All keys as of a revision.
    pub fn at(revision: u64, keys: impl IntoIterator<Item = (String, Bytes)>) -> Self {
        let row = |(key, value)| (key, (Some(value), revision));
        Self {
            base: revision,
            keys: keys.into_iter().map(row).collect(),
            ..Self::default()
        }
    }

    /// Takes the next part of a journal. A batch counts only when it is complete.
    pub(crate) fn add(&mut self, mut part: MetadataPart) {
        // A slice would keep the whole object in memory.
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
            self.open = Some(MetadataPart { changes, ..part });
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

    /// Adds what another one knows of the same etcd. The order of merges does not matter.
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

    /// The first revisions whose changes are unknown, although later ones are known.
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

    /// The keys that exist in the end, in order.
    pub fn into_keys(self) -> Vec<(String, Bytes)> {
        let rows = self.keys.into_iter();
        Vec::from_iter(rows.filter_map(|(key, (value, _))| Some((key, value?))))
    }
}
