//! A set of object ids stored as ranges, so that its memory use depends only on the number of gaps.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::format::ObjectIdRange;
use crate::object::ObjectId;

/// A set of object ids, stored as non-adjacent ranges of serial numbers. Maps each range's first id
/// to its exclusive end.
#[derive(Clone, Debug, Default)]
pub(crate) struct ObjectIdSet(BTreeMap<ObjectId, u64>);

impl ObjectIdSet {
    /// Returns the last range of ids that starts at or before `id` and has the same backup writer
    /// generation.
    fn before(&self, id: ObjectId) -> Option<(ObjectId, u64)> {
        let (first, end) = self.0.range(..=id).next_back()?;
        (first.generation == id.generation).then_some((*first, *end))
    }

    fn add_range(&mut self, generation: u64, mut range: Range<u64>) {
        let id = |serial| ObjectId { generation, serial };
        while let Some((first, end)) = self.before(id(range.end))
            && end >= range.start
        {
            self.0.remove(&first);
            range = range.start.min(first.serial)..range.end.max(end);
        }
        if !range.is_empty() {
            self.0.insert(id(range.start), range.end);
        }
    }

    pub(crate) fn add(&mut self, run: ObjectIdRange) {
        self.add_range(run.generation, run.serials());
    }

    pub(crate) fn add_all(&mut self, other: &Self) {
        for (first, end) in &other.0 {
            self.add_range(first.generation, first.serial..*end);
        }
    }

    pub(crate) fn insert(&mut self, id: ObjectId) {
        self.add_range(id.generation, id.serial..id.serial + 1);
    }

    pub(crate) fn remove(&mut self, id: ObjectId) {
        if let Some((first, end)) = self.before(id).filter(|(_, end)| id.serial < *end) {
            self.0.remove(&first);
            self.add_range(id.generation, first.serial..id.serial);
            self.add_range(id.generation, id.serial + 1..end);
        }
    }

    pub(crate) fn has(&self, id: ObjectId) -> bool {
        self.before(id).is_some_and(|(_, end)| id.serial < end)
    }

    /// Returns whether the set contains any of the consecutively numbered objects in `run`.
    pub(crate) fn intersects(&self, run: ObjectIdRange) -> bool {
        let generation = run.generation;
        let last = run.serials().next_back();
        let before = last.and_then(|serial| self.before(ObjectId { generation, serial }));
        before.is_some_and(|(_, end)| end > run.first)
    }

    /// Returns the ids in this set that belong to any of `runs`, each of which is a range of
    /// consecutively numbered objects.
    pub(crate) fn within<'a>(&self, runs: impl IntoIterator<Item = &'a ObjectIdRange>) -> Self {
        let runs = runs.into_iter().filter(|run| self.intersects(**run));
        let objects = runs.flat_map(|run| run.objects()).map(|it| it.object);
        objects.filter(|id| self.has(*id)).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = ObjectId> {
        (self.0.iter()).flat_map(|(first, end)| {
            (first.serial..*end).map(|serial| ObjectId { serial, ..*first })
        })
    }
}

impl FromIterator<ObjectId> for ObjectIdSet {
    fn from_iter<I: IntoIterator<Item = ObjectId>>(objects: I) -> Self {
        let mut set = Self::default();
        objects.into_iter().for_each(|id| set.insert(id));
        set
    }
}

/// Formats a list of objects as "FIRST and N more". Returns `None` if the list is empty.
pub(crate) fn summarize_names(objects: impl IntoIterator<Item = impl ToString>) -> Option<String> {
    let mut objects = objects.into_iter();
    let first = objects.next()?.to_string();
    Some(match objects.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::object::OBJECT_BYTES;

    #[test]
    fn the_set_agrees_with_a_plain_one_and_joins_its_ranges() {
        let (mut set, mut model) = (ObjectIdSet::default(), BTreeSet::new());
        for n in (0..2000_u64).map(|n| (n * n).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) {
            let run = ObjectIdRange {
                generation: n % 2,
                first: n % 31,
                bytes: n % 5 * OBJECT_BYTES,
            };
            let ids = || run.objects().map(|it| it.object);
            assert_eq!(set.intersects(run), ids().any(|id| model.contains(&id)));
            assert!(ids().all(|id| set.has(id) == model.contains(&id)));
            if n % 7 < 3 {
                set.add(run);
                model.extend(ids());
            } else {
                ids().for_each(|id| set.remove(id));
                model.retain(|it| ids().all(|id| id != *it));
            }
            assert!(set.iter().eq(model.iter().copied()));
            let is_last = |id: &ObjectId| {
                !set.has(ObjectId {
                    serial: id.serial + 1,
                    ..*id
                })
            };
            assert_eq!(set.0.len(), set.iter().filter(is_last).count());
        }
    }
}
