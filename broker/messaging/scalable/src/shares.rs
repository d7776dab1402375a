//! Assigns the segments of a scalable topic to the members of a consumer group.
//!
//! The assignment depends only on the metadata and the number of members, so all brokers of a
//! cluster compute the same result.

use std::collections::BTreeSet;

use vela_proto as proto;
use vela_topic_name::TopicName;

use super::{HASHES, ScalableTopic, TopicSegment};

/// One segment in the assignment of a consumer group member.
#[derive(Clone, Eq, PartialEq, Debug)]
pub struct ConsumerSegmentAssignment {
    /// The segment's id.
    pub id: u64,
    /// Whether other members also read the segment, each receiving the keys of some key buckets.
    pub is_shared: bool,
}

impl ScalableTopic {
    /// Returns the segments that a stream subscription may read without breaking key order: those
    /// not yet fully consumed (drained) whose ancestors all are.
    pub fn readable(&self, is_drained: impl Fn(u64) -> bool) -> Vec<&TopicSegment> {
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

    /// Builds a member's assignment for SCALABLE_TOPIC_SUBSCRIBE_RESPONSE and
    /// SCALABLE_TOPIC_ASSIGNMENT_UPDATE.
    pub fn assignment(
        &self,
        name: &TopicName,
        parts: &[ConsumerSegmentAssignment],
    ) -> proto::ScalableConsumerAssignment {
        let describe = |part: &ConsumerSegmentAssignment| {
            let segment = self.segment(part.id)?;
            Some(proto::ScalableAssignedSegment {
                segment_id: segment.id,
                hash_start: segment.hashes.0.into(),
                hash_end: segment.hashes.1.into(),
                segment_topic: self.topic_of(name, segment).to_string(),
                // Each member lists all key buckets, and the subscription distributes them among
                // the members.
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

fn bucket_ranges(segment: &TopicSegment) -> Vec<proto::IntRange> {
    let starts = [0].into_iter().chain(segment.bucket_splits());
    let ends = segment.bucket_splits().chain([HASHES]);
    let range = |(start, end): (u32, u32)| proto::IntRange {
        start: start as i32,
        end: end as i32 - 1,
    };
    starts.zip(ends).map(range).collect()
}

/// Distributes the segments over `members` consumer group members in hash order. With `by_bucket`,
/// surplus members share segments that have spare key buckets; any remaining members get nothing.
pub fn deal(
    mut segments: Vec<&TopicSegment>,
    members: usize,
    by_bucket: bool,
) -> Vec<Vec<ConsumerSegmentAssignment>> {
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
    let part = |id: &u64| ConsumerSegmentAssignment {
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
