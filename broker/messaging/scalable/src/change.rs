//! Changes to the segment layout of a scalable topic: split, merge and rebucket.

use serde::{Deserialize, Serialize};

use super::{
    MAX_ACTIVE, MAX_BUCKETS, MAX_SEGMENTS, ScalableTopic, TopicSegment, TopicSegmentTimestamp,
};

/// A layout change, which seals active segments and moves their hash ranges to new segments. The
/// variant names are persisted.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Serialize, Deserialize)]
pub enum LayoutChange {
    /// Splits a segment into two children, each with half of the hash range and half of the key
    /// buckets (the sub-ranges by which consumers share a segment).
    Split(u64),
    /// Merges two adjacent segments into one child with their combined hash range and key buckets.
    Merge(u64, u64),
    /// Replaces a segment with one child that has the same hash range and the given number of key
    /// buckets (the sub-ranges by which consumers share a segment).
    Rebucket(u64, u32),
}

impl LayoutChange {
    /// Returns the ids of the segments that this change seals.
    pub fn parents(self) -> Vec<u64> {
        match self {
            Self::Split(id) | Self::Rebucket(id, _) => vec![id],
            Self::Merge(one, other) => vec![one, other],
        }
    }
}

/// Why the segment layout of a scalable topic cannot be changed.
#[derive(Clone, Eq, PartialEq, Debug, thiserror::Error)]
#[allow(missing_docs)] // The texts say it.
pub enum SegmentLayoutChangeError {
    #[error("there is no segment {0}")]
    NoSegment(u64),
    #[error("segment {0} is sealed; name an active one")]
    Sealed(u64),
    #[error("segment {0} has a single hash, which cannot be split")]
    SingleHash(u64),
    #[error("the hash ranges of segments {0} and {1} are not adjacent")]
    NotAdjacent(u64, u64),
    #[error("a segment has 1 to {MAX_BUCKETS} buckets, not {0}")]
    Buckets(u32),
    #[error("it has {MAX_ACTIVE} active segments, which is the limit; merge some first")]
    TooManyActive,
    #[error(
        "it would have more than {MAX_SEGMENTS} segments; sealed ones are deleted when all subscriptions have read \
         them and no retention keeps them"
    )]
    TooMany,
}

impl ScalableTopic {
    fn active_segment(&self, id: u64) -> Result<&TopicSegment, SegmentLayoutChangeError> {
        let segment = self
            .segment(id)
            .ok_or(SegmentLayoutChangeError::NoSegment(id))?;
        (segment.is_active().then_some(segment)).ok_or(SegmentLayoutChangeError::Sealed(id))
    }

    /// Returns the times of the topic's last segment split, segment merge and change of a segment's
    /// key buckets, in milliseconds since the Unix epoch; 0 if never.
    pub fn last_changes(&self) -> [u64; 3] {
        [
            self.changed.split,
            self.changed.merge,
            self.changed.rebucket,
        ]
    }

    /// The layout after a change.
    ///
    /// # Errors
    /// The change does not fit this layout, or exceeds a limit.
    pub fn changed(
        &self,
        change: LayoutChange,
        now_ms: u64,
    ) -> Result<Self, SegmentLayoutChangeError> {
        let (mut next, parents) = (self.clone(), change.parents());
        next.epoch += 1;
        match change {
            LayoutChange::Split(id) => {
                let parent = self.active_segment(id)?;
                let (first, last) = parent.hashes;
                if first == last {
                    return Err(SegmentLayoutChangeError::SingleHash(id));
                }
                if self.active().len() >= MAX_ACTIVE {
                    return Err(SegmentLayoutChangeError::TooManyActive);
                }
                let middle = first.midpoint(last);
                next.add((first, middle), parent.buckets / 2, &parents, now_ms);
                next.add((middle + 1, last), parent.buckets / 2, &parents, now_ms);
                next.changed.split = now_ms;
            }
            LayoutChange::Merge(one, other) => {
                let mut pair = [self.active_segment(one)?, self.active_segment(other)?];
                pair.sort_unstable_by_key(|it| it.hashes);
                let [low, high] = pair;
                if low.hashes.1.checked_add(1) != Some(high.hashes.0) {
                    return Err(SegmentLayoutChangeError::NotAdjacent(one, other));
                }
                let hashes = (low.hashes.0, high.hashes.1);
                next.add(hashes, low.buckets + high.buckets, &parents, now_ms);
                next.changed.merge = now_ms;
            }
            LayoutChange::Rebucket(id, buckets) => {
                let parent = self.active_segment(id)?;
                if !(1..=MAX_BUCKETS).contains(&buckets) {
                    return Err(SegmentLayoutChangeError::Buckets(buckets));
                }
                next.add(parent.hashes, buckets, &parents, now_ms);
                next.changed.rebucket = now_ms;
            }
        }
        if next.segments.len() > MAX_SEGMENTS {
            return Err(SegmentLayoutChangeError::TooMany);
        }
        let (epoch, ms) = (next.epoch, now_ms);
        let sealed = next
            .segments
            .iter_mut()
            .filter(|it| parents.contains(&it.id));
        sealed.for_each(|segment| segment.sealed = Some(TopicSegmentTimestamp { epoch, ms }));
        Ok(next)
    }

    /// Returns the ids of the sealed segments that can be deleted, among those for which `unused`
    /// is true.
    ///
    /// A segment is kept as long as any of its parents exists, because readers derive the order of
    /// a key's messages from the chain of parents.
    pub fn expendable(&self, unused: impl Fn(&TopicSegment) -> bool) -> Vec<u64> {
        let mut ids = Vec::new();
        for segment in self.segments.iter().filter(|it| !it.is_active()) {
            let is_gone = |id: &u64| self.segment(*id).is_none() || ids.binary_search(id).is_ok();
            if segment.parents.iter().all(is_gone) && unused(segment) {
                ids.push(segment.id);
            }
        }
        ids
    }

    /// Returns the topic's layout without the sealed segments that have these ids.
    pub fn without(&self, ids: &[u64]) -> Self {
        let mut next = self.clone();
        next.epoch += 1;
        next.segments
            .retain(|it| it.is_active() || !ids.contains(&it.id));
        next
    }
}
