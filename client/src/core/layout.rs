//! The layout of a scalable topic, which divides the key hash space among internal topics called
//! segments, and the routing of messages to those segments.

use std::ops::RangeInclusive;

use vela_proto::{ScalableTopicDag, SegmentInfoProto, SegmentState};

use crate::error::{Error, Result};
use crate::message::OutgoingMessage;
use crate::routing::murmur3_32;
use crate::topic::{SCALABLE, SEGMENT};

/// Maximum number of segments in a scalable topic's layout. Each needs a producer or consumer, so a
/// larger layout is rejected.
const MAX_SEGMENTS: usize = 65_536;

/// The property that marks a producer or consumer as supporting scalable topics. Clients without it
/// prevent an ordinary topic from being migrated to a scalable topic.
pub(crate) const MANAGED: (&str, &str) = ("__pulsar.v5.managed", "true");

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ScalableTopicSegment {
    pub(crate) id: u64,
    /// The topic name of this segment of a scalable topic, for PRODUCER and SUBSCRIBE.
    pub(crate) topic: String,
    /// Whether this segment of a scalable topic is an ordinary topic or partition, which may
    /// contain keys of any hash.
    pub(crate) is_legacy: bool,
    /// The boundaries between the segment's entry buckets, the key hash ranges whose messages are
    /// batched separately. Each is the first hash of a bucket other than the first.
    pub(crate) bucket_splits: Vec<u32>,
    /// The range of the upper 16 bits of the key hash that this segment of a scalable topic covers.
    range: RangeInclusive<u32>,
}

impl ScalableTopicSegment {
    fn new(path: &str, info: SegmentInfoProto) -> Self {
        let (id, start, end) = (info.segment_id, info.hash_start, info.hash_end);
        let is_legacy = info.legacy_topic_name.is_some();
        let name = || format!("{SEGMENT}{path}/{start:04x}-{end:04x}-{id}");
        Self {
            id,
            topic: info.legacy_topic_name.unwrap_or_else(name),
            is_legacy,
            bucket_splits: info.entry_bucket_splits,
            range: if is_legacy { 0..=0xffff } else { start..=end },
        }
    }

    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.range.start() <= other.range.end() && other.range.start() <= self.range.end()
    }

    /// Returns a producer's or consumer's name on this segment of a scalable topic, in the Java
    /// client's format. Deduplication relies on this format.
    pub(crate) fn client_name(&self, name: &str) -> String {
        format!("{name}-seg-{}", self.id)
    }
}

#[derive(Debug, Default)]
pub(crate) struct TopicSegmentLayout {
    pub(crate) epoch: u64,
    /// The scalable topic's segments that accept new messages, sorted by hash range, or by
    /// partition number if they are partitions.
    pub(crate) active: Vec<ScalableTopicSegment>,
    pub(crate) sealed: Vec<ScalableTopicSegment>,
}

impl TopicSegmentLayout {
    /// Builds a scalable topic's layout from the graph of its segments that the broker sent.
    ///
    /// # Errors
    /// If there are too many segments, or the active segments do not cover every key hash exactly
    /// once.
    pub(crate) fn new(topic: &str, dag: ScalableTopicDag) -> Result<Self> {
        let count = dag.segments.len();
        if count > MAX_SEGMENTS {
            return Err(Error::Protocol(format!(
                "{topic} has {count} segments; a client opens each, and supports at most {MAX_SEGMENTS}"
            )));
        }
        let path = topic.strip_prefix(SCALABLE).unwrap_or(topic);
        let (mut active, mut sealed) = (Vec::new(), Vec::new());
        for info in dag.segments {
            match info.state == SegmentState::Active as i32 {
                true => active.push(ScalableTopicSegment::new(path, info)),
                false => sealed.push(ScalableTopicSegment::new(path, info)),
            }
        }
        active.sort_by_key(|it| (*it.range.start(), it.id));
        let are_partitions = !active.is_empty() && active.iter().all(|it| it.is_legacy);
        let end = active.iter().try_fold(0, |next, it| {
            (*it.range.start() == next && !it.range.is_empty())
                .then(|| it.range.end().saturating_add(1))
        });
        if !are_partitions && end != Some(0x1_0000) {
            return Err(Error::Protocol(format!(
                "the active segments of {topic} do not cover each hash once"
            )));
        }
        Ok(Self {
            epoch: dag.epoch,
            active,
            sealed,
        })
    }

    pub(crate) fn segments(&self) -> impl Iterator<Item = &ScalableTopicSegment> {
        self.sealed.iter().chain(&self.active)
    }

    /// Returns the index in `active` of the scalable topic's segment whose range contains the key
    /// hash `hash`.
    pub(crate) fn index_of(&self, hash: u32) -> usize {
        match self.active.first() {
            Some(first) if first.is_legacy => (hash & 0x7fff_ffff) as usize % self.active.len(),
            _ => self
                .active
                .partition_point(|it| *it.range.end() < hash >> 16),
        }
    }

    /// Returns the hash that routes a message to a segment of a scalable topic, also after the
    /// layout has changed. `number` is the message's position in its producer's send order.
    ///
    /// Messages without a key are spread round-robin over the segments. A message without a key but
    /// with an explicit sequence id is routed by that id, so that a duplicate reaches the same
    /// segment.
    pub(crate) fn hash_of(&self, message: &OutgoingMessage, number: u64) -> u32 {
        if let Some(key) = &message.key {
            return murmur3_32(key.text.as_bytes());
        }
        let hash = murmur3_32(&message.sequence_id.unwrap_or(number).to_le_bytes());
        let turn = (number % self.active.len().max(1) as u64) as u32;
        match self
            .active
            .get(turn as usize)
            .filter(|_| message.sequence_id.is_none())
        {
            None => hash,
            Some(segment) if segment.is_legacy => turn,
            Some(ScalableTopicSegment { range, .. }) => {
                (range.start() + hash % (range.end() - range.start() + 1)) << 16
            }
        }
    }
}

/// Returns the hash that selects a message's entry bucket, a key hash range within a scalable
/// topic's segment. It uses the same key that the broker hashes for Key_Shared.
pub(crate) fn bucket_hash(message: &OutgoingMessage) -> u16 {
    let hash = match (&message.ordering_key, &message.key) {
        (Some(key), _) => murmur3_32(key),
        (None, Some(key)) if key.base64 => murmur3_32(&key.to_bytes()),
        (None, Some(key)) => murmur3_32(key.text.as_bytes()),
        (None, None) => 0,
    };
    hash as u16
}
