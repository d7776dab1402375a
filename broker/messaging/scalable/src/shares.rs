//! Which member of a group reads which segments of a scalable topic.
//!
//! The shares follow from the metadata and the number of members alone, so all brokers of a cluster agree on them.

use std::collections::BTreeSet;

use vela_proto as proto;
use vela_topic_name::TopicName;

use super::{HASHES, ScalableTopic, Segment};

/// A segment in a member's share.
#[derive(Clone, Eq, PartialEq, Debug)]
pub struct Part {
    /// The segment's id.
    pub id: u64,
    /// Other members read it too, each the keys of some buckets.
    pub is_shared: bool,
}

impl ScalableTopic {
    /// The segments that a stream subscription may read without breaking the order of a key: those that it has not
    /// drained, and whose ancestors it has.
    pub fn readable(&self, is_drained: impl Fn(u64) -> bool) -> Vec<&Segment> {
        let (mut unread, mut readable) = (BTreeSet::new(), Vec::new());
        for segment in &self.segments {
            let waits = segment.parents.iter().any(|id| unread.contains(id));
            if waits || segment.is_active() || !is_drained(segment.id) {
                unread.insert(segment.id);
                readable.extend((!waits).then_some(segment));
            }
        }
        readable
    }

    /// A share for SCALABLE_TOPIC_SUBSCRIBE_RESPONSE and SCALABLE_TOPIC_ASSIGNMENT_UPDATE.
    pub fn assignment(
        &self,
        name: &TopicName,
        parts: &[Part],
    ) -> proto::ScalableConsumerAssignment {
        let describe = |part: &Part| {
            let segment = self.segment(part.id)?;
            Some(proto::ScalableAssignedSegment {
                segment_id: segment.id,
                hash_start: segment.hashes.0.into(),
                hash_end: segment.hashes.1.into(),
                segment_topic: self.topic_of(name, segment).to_string(),
                // Each member names all buckets, and the subscription deals them out.
                bucket_ranges: match part.is_shared {
                    true => bucket_ranges(segment),
                    false => Vec::new(),
                },
            })
        };
        proto::ScalableConsumerAssignment {
            layout_epoch: self.epoch,
            segments: parts.iter().filter_map(describe).collect(),
        }
    }
}

fn bucket_ranges(segment: &Segment) -> Vec<proto::IntRange> {
    let starts = [0].into_iter().chain(segment.bucket_splits());
    let ends = segment.bucket_splits().chain([HASHES]);
    let range = |(start, end): (u32, u32)| proto::IntRange {
        start: start as i32,
        end: end as i32 - 1,
    };
    starts.zip(ends).map(range).collect()
}

/// The share of each of so many members. Segments are dealt out in the order of their hashes. With `by_bucket`, further
/// members share the segments that have buckets to spare; those beyond get nothing.
pub fn deal(mut segments: Vec<&Segment>, members: usize, by_bucket: bool) -> Vec<Vec<Part>> {
    segments.sort_unstable_by_key(|it| (it.hashes, it.id));
    let mut places = Vec::from_iter(segments.iter().map(|it| it.id));
    let (mut shared, mut spare) = (BTreeSet::new(), segments);
    for round in (1..).take_while(|_| by_bucket) {
        spare.retain(|it| it.buckets > round);
        spare.truncate(members.saturating_sub(places.len()));
        if spare.is_empty() {
            break;
        }
        places.extend(spare.iter().map(|it| it.id));
        shared.extend(spare.iter().map(|it| it.id));
    }
    let part = |id: &u64| Part {
        id: *id,
        is_shared: shared.contains(id),
    };
    let share = |index| {
        places
            .iter()
            .skip(index)
            .step_by(members)
            .map(part)
            .collect()
    };
    (0..members).map(share).collect()
}
