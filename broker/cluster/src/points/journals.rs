//! Deletes the objects of journals that a stored point does not need. No later point needs them, and no take-over, so
//! this is safe however stale the leader is.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use vela_objects::{Bucket, Client, Error};

use super::{Point, delete, intact, list, losses};
use crate::BrokerId;
use crate::format::{JOURNAL, JournalObject, Kind, journal_name, parse_journal_name};
use crate::node::{Host, Node};

/// A fence has fewer bytes.
const FENCE_BYTES: u64 = 256;
/// Objects of ended journals that are looked at at once.
const LOOKS_MAX: usize = 16;
/// Ended journals of whose fences the leader keeps a copy, the latest ones.
const COPIES_MAX: usize = 64;

/// A journal, and a number in it.
type Place = (BrokerId, u64);

#[derive(Default)]
pub(super) struct Journals {
    /// The `starts` of the last point, and the first objects of its journals. All before them is deleted.
    trimmed: (BrokerId, BTreeMap<BrokerId, u64>),
    /// The number of fences of each ended journal. A late request may add an object.
    cleared: BTreeMap<BrokerId, usize>,
    fences: BTreeMap<Place, Bytes>,
}

impl Journals {
    /// Lists the journals only if `lists` says so, or if one has begun or ended.
    pub(super) async fn trim<H: Host>(
        &mut self,
        node: &Node<H>,
        point: &Point,
        lists: bool,
    ) -> Result<(), Error> {
        let firsts = BTreeMap::from_iter(point.journals.iter().map(|(id, it)| (*id, it.first)));
        let (starts, before) = &self.trimmed;
        if lists || *starts != point.starts || !before.keys().eq(firsts.keys()) {
            let all = list(&node.bucket, JOURNAL, parse_journal_name).await?;
            let is_early = |(id, number): &&Place| firsts.get(id).is_some_and(|it| number < it);
            delete(&node.bucket, all.iter().filter(is_early).map(name)).await?;
            let has_ended = |(id, _): &Place| *id <= point.starts && !firsts.contains_key(id);
            let ended = Vec::from_iter(all.into_iter().filter(has_ended));
            self.restore_fences(node, &ended).await?;
            self.clear(&node.bucket, &ended).await?;
        } else {
            let ranges = before.iter().zip(firsts.values());
            let early =
                ranges.flat_map(|((id, from), to)| (*from..*to).map(|it| journal_name(*id, it)));
            delete(&node.bucket, early).await?;
        }
        self.trimmed = (point.starts, firsts);
        Ok(())
    }

    /// Deletes all but the fences. Those stay for ever: their broker may wake up at any time.
    async fn clear(&mut self, bucket: &Client<impl Bucket>, ended: &[Place]) -> Result<(), Error> {
        for (age, journal) in ended.chunk_by(|a, b| a.0 == b.0).rev().enumerate() {
            let (id, _) = journal.first().copied().unwrap_or_default();
            // A single object is the fence.
            if self.cleared.get(&id) == Some(&journal.len())
                || (age >= COPIES_MAX && journal.len() == 1)
            {
                continue;
            }
            let unknown = journal.iter().filter(|it| !self.fences.contains_key(it));
            let looks = stream::iter(unknown).map(|place| look(bucket, *place));
            let found: Vec<_> = looks.buffered(LOOKS_MAX).try_collect().await?;
            let mut data = Vec::new();
            for (place, fence) in found.into_iter().flatten() {
                match fence {
                    Some(stored) => drop(self.fences.insert(place, stored)),
                    None => data.push(place),
                }
            }
            let left = self.fences.range((id, 0)..(id + 1, 0)).count();
            delete(bucket, data.iter().map(name)).await?;
            self.cleared.insert(id, left);
        }
        let mut latest = ended.chunk_by(|a, b| a.0 == b.0).rev();
        if let Some([(id, _), ..]) = latest.nth(COPIES_MAX) {
            self.fences.retain(|(of, _), _| of > id);
        }
        Ok(())
    }

    async fn restore_fences<H: Host>(&self, node: &Node<H>, ended: &[Place]) -> Result<(), Error> {
        let listed = BTreeSet::from_iter(ended.iter().map(|(id, _)| id));
        for (place, stored) in self
            .fences
            .iter()
            .filter(|((id, _), _)| !listed.contains(id))
        {
            node.bucket.put_frames(&name(place), stored.clone()).await?;
            losses::found(node, &[name(place)], "the fence is stored again");
        }
        Ok(())
    }
}

fn name(&(broker, number): &Place) -> String {
    journal_name(broker, number)
}

/// An object, with its bytes if it is a fence. `None` if it has gone, or may be a damaged fence.
async fn look(
    bucket: &Client<impl Bucket>,
    place: Place,
) -> Result<Option<(Place, Option<Bytes>)>, Error> {
    let name = name(&place);
    let get = async || {
        let stored = bucket.get(&name, Some(0..FENCE_BYTES)).await?;
        let is_fence = (stored.len() as u64) < FENCE_BYTES
            && JournalObject::read(&name, &stored)?.kind() == Kind::Fence;
        Ok((place, is_fence.then(|| Bytes::copy_from_slice(&stored))))
    };
    intact(bucket.retry(get).await)
}
