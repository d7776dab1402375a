//! Scalable topics (`topic://`): segments that divide the key hashes among them, and that are split and merged.
//!
//! A segment is never changed. It is sealed, and its *children* take its hashes over. A scalable topic is named by the
//! ordinary name with its path, `persistent://TENANT/NAMESPACE/TOPIC`, under which it has its policies, permissions
//! and schema.
//!
//! This crate is internal: any release may change its API.

mod change;
mod recover;
pub mod scaling;
pub mod shares;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use vela_proto as proto;
use vela_topic_name::{TopicName, TopicSegmentName, is_system_topic};

pub use self::change::{LayoutChange, SegmentLayoutChangeError};
pub use self::recover::TopicSegmentRecoveryCandidate;

/// The size of the key hash space that the segments of a layout divide among them.
pub const HASHES: u32 = 1 << 16;
/// Estimated size of one segment in a layout response, in bytes, excluding the topic name.
pub const SEGMENT_BYTES: usize = 64;

/// Maximum number of segments in a layout, including sealed segments. A change that would exceed
/// this is rejected.
pub const MAX_SEGMENTS: usize = 1024;
/// Maximum number of active segments in a layout. Splits beyond this are rejected, which leaves
/// capacity to merge the segments again.
pub const MAX_ACTIVE: usize = 256;
/// Maximum number of key buckets (hash ranges that let consumers share a segment) per segment.
pub const MAX_BUCKETS: u32 = 1024;
/// Maximum length of `tenant/namespace/topic` in bytes, because the path is part of metadata store
/// keys.
pub const MAX_PATH: usize = 1024;
/// Maximum number of partitions of a topic that can be migrated to a scalable topic.
pub const MAX_MIGRATED: u32 = 512;
/// Maximum number of active segments after an ordinary topic is migrated to a scalable topic. Each
/// of these segments has all former partitions as its parents.
const SUCCESSORS: u32 = 64;

/// The metadata key by which V5 producers and queue consumers of ordinary topics declare that they
/// follow layout changes.
pub const MANAGED: &str = "__pulsar.v5.managed";

/// When a segment was created or sealed.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct TopicSegmentTimestamp {
    /// The epoch of the first layout that includes the segment's creation or sealing.
    pub epoch: u64,
    /// Milliseconds since the Unix epoch.
    pub ms: u64,
}

/// A segment of a scalable topic: a log that stores the messages of one key hash range.
#[derive(Clone, Eq, PartialEq, Debug, Serialize, Deserialize)]
pub struct TopicSegment {
    /// The segment's id, which is unique within the topic and higher than the ids of its parents.
    pub id: u64,
    /// The segment's inclusive hash range, over the high 16 bits of a key's hash.
    pub hashes: (u16, u16),
    /// The segments that previously owned this hash range. They may have been deleted since.
    pub parents: Vec<u64>,
    /// Number of key buckets, which divide the low 16 bits of a key's hash equally. Up to this many
    /// stream consumers can share the segment.
    pub buckets: u32,
    /// When the segment became active.
    pub created: TopicSegmentTimestamp,
    /// When the segment was sealed and stopped accepting messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed: Option<TopicSegmentTimestamp>,
    /// Whether this segment is the ordinary topic, or its partition with index `id`, from before
    /// the topic was migrated to a scalable topic.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub legacy: bool,
}

impl TopicSegment {
    /// Returns whether the segment accepts messages, meaning that it is not sealed.
    pub fn is_active(&self) -> bool {
        self.sealed.is_none()
    }

    /// Returns the number of hashes in the segment's range.
    pub fn width(&self) -> u32 {
        u32::from(self.hashes.1 - self.hashes.0) + 1
    }

    /// Returns the boundaries between the segment's key buckets: the first hash of each bucket
    /// after the first.
    pub fn bucket_splits(&self) -> impl Iterator<Item = u32> {
        (1..self.buckets).map(|index| index * HASHES / self.buckets)
    }
}

/// When each kind of [`LayoutChange`] was last made, in milliseconds since the Unix epoch; 0 if never.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default, Serialize, Deserialize)]
struct LayoutChangeTimestamps {
    split: u64,
    merge: u64,
    rebucket: u64,
}

/// The stored metadata of a scalable topic. The field names are persisted.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct ScalableTopic {
    epoch: u64,
    next_id: u64,
    /// All segments, sorted by id. The active segments cover every hash exactly once.
    segments: Vec<TopicSegment>,
    /// Whether the topic was migrated from a partitioned topic, so that its segments from before
    /// the migration are the former partitions.
    #[serde(default)]
    partitioned: bool,
    #[serde(default)]
    changed: LayoutChangeTimestamps,
    /// The properties set at creation. Namespace-wide consumers select topics by these properties.
    #[serde(default)]
    pub properties: BTreeMap<String, String>,
    /// The topic's overrides of the auto-scaling policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scaling: Option<scaling::Overrides>,
}

/// Returns the reason why `name` is not valid for a scalable topic, or `None` if it is valid.
pub fn name_refusal(name: &TopicName) -> Option<String> {
    let length = name.path().len();
    let reason = if length > MAX_PATH {
        format!("tenant, namespace and topic have {length} bytes; the limit is {MAX_PATH}")
    } else if name.partition() >= 0 {
        "it is the name of a partition".into()
    } else if is_system_topic(name.local()) {
        "it is the name of a system topic".into()
    } else {
        return None;
    };
    let name = name.scalable();
    Some(format!("{name:.256} cannot be a scalable topic: {reason}"))
}

/// A condition that prevents any scalable topic from being created.
#[derive(Copy, Clone, Debug)]
pub enum ScalableTopicCreationBlockReason {
    /// The new topic would be replicated to other clusters, which scalable topics do not support.
    Replication,
    /// The clients of the namespace are being migrated to another cluster.
    Migration,
}

impl ScalableTopicCreationBlockReason {
    /// Returns the error message for the failed creation of the scalable topic `name`.
    pub fn text(self, name: &TopicName) -> String {
        let reason = match self {
            Self::Replication => {
                "its namespace or its name is replicated to other clusters, and scalable topics are not"
            }
            Self::Migration => {
                "its namespace migrates to another cluster, and scalable topics do not"
            }
        };
        format!("{} cannot be created: {reason}", name.scalable())
    }
}

impl ScalableTopic {
    /// Creates a topic with `count` equal segments that share `buckets` key buckets. `count` is
    /// clamped to between 1 and [`MAX_ACTIVE`].
    pub fn new(count: u32, buckets: u32, now_ms: u64) -> Self {
        let mut topic = Self::default();
        topic.add_equal(count, buckets, &[], now_ms);
        topic
    }

    /// Creates the layout for an ordinary topic that is migrated. `partitions` is `None` or between
    /// 1 and [`MAX_MIGRATED`].
    pub fn migrated(partitions: Option<u32>, buckets: u32, now_ms: u64) -> Self {
        let (count, now) = (
            partitions.unwrap_or(1),
            TopicSegmentTimestamp {
                epoch: 0,
                ms: now_ms,
            },
        );
        let ids = Vec::from_iter(0..u64::from(count));
        let legacy = |id: &u64| TopicSegment {
            id: *id,
            hashes: (0, u16::MAX),
            parents: Vec::new(),
            buckets: 1,
            created: now,
            sealed: Some(now),
            legacy: true,
        };
        let mut topic = Self {
            next_id: count.into(),
            segments: ids.iter().map(legacy).collect(),
            partitioned: partitions.is_some(),
            ..Self::default()
        };
        topic.add_equal(count.min(SUCCESSORS), buckets, &ids, now_ms);
        topic
    }

    /// Adds `count` segments with equal hash ranges. The last segment includes the remainder.
    fn add_equal(&mut self, count: u32, buckets: u32, parents: &[u64], now_ms: u64) {
        let count = count.clamp(1, MAX_ACTIVE as u32);
        for index in 0..count {
            let (first, last) = equal_range(index, count);
            let hashes = (first as u16, last as u16);
            self.add(hashes, buckets / count, parents, now_ms);
        }
    }

    fn add(&mut self, hashes: (u16, u16), buckets: u32, parents: &[u64], ms: u64) {
        let (id, epoch) = (self.next_id, self.epoch);
        self.next_id += 1;
        self.segments.push(TopicSegment {
            id,
            hashes,
            parents: parents.to_vec(),
            buckets: buckets.clamp(1, MAX_BUCKETS),
            created: TopicSegmentTimestamp { epoch, ms },
            sealed: None,
            legacy: false,
        });
    }

    /// Parses and validates a scalable topic's stored metadata.
    ///
    /// # Errors
    /// Returns a description of why the value is invalid.
    pub fn read(value: &[u8]) -> Result<Self, String> {
        let topic: Self = serde_json::from_slice(value).map_err(|error| error.to_string())?;
        let is_valid = |it: &TopicSegment| {
            it.id < topic.next_id
                && it.hashes.0 <= it.hashes.1
                && (1..=MAX_BUCKETS).contains(&it.buckets)
                && it.parents.iter().all(|parent| *parent < it.id)
        };
        if !topic.segments.is_sorted_by(|a, b| a.id < b.id) || !topic.segments.iter().all(is_valid)
        {
            return Err("a segment is invalid, or out of order".into());
        }
        let follow = |next: u32, it: &TopicSegment| {
            (u32::from(it.hashes.0) == next).then(|| next + it.width())
        };
        match topic.active().into_iter().try_fold(0, follow) {
            Some(HASHES) => Ok(topic),
            _ => Err("the active segments do not cover each hash exactly once".into()),
        }
    }

    /// Serializes the topic's metadata as JSON for the metadata store.
    pub fn write(&self) -> String {
        serde_json::json!(self).to_string()
    }

    /// Returns the layout's epoch, which starts at 0 and increases with each change.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The id of the next new segment.
    pub fn next_id(&self) -> u64 {
        self.next_id
    }

    /// All segments, by id.
    pub fn segments(&self) -> &[TopicSegment] {
        &self.segments
    }

    /// The segment with this id, unless it was deleted.
    pub fn segment(&self, id: u64) -> Option<&TopicSegment> {
        let found = self.segments.binary_search_by_key(&id, |it| it.id);
        self.segments.get(found.ok()?)
    }

    /// Returns the active segments, sorted by hash range.
    pub fn active(&self) -> Vec<&TopicSegment> {
        let mut active = Vec::from_iter(self.segments.iter().filter(|it| it.is_active()));
        active.sort_unstable_by_key(|it| it.hashes);
        active
    }

    /// The ids of the children of each segment that has any.
    pub fn children(&self) -> BTreeMap<u64, Vec<u64>> {
        let mut children = BTreeMap::<u64, Vec<u64>>::new();
        for segment in &self.segments {
            for parent in &segment.parents {
                children.entry(*parent).or_default().push(segment.id);
            }
        }
        children
    }

    /// Returns whether any segment is a partition of the original topic from before a migration.
    pub fn has_partitions(&self) -> bool {
        self.partitioned && self.segments.iter().any(|it| it.legacy)
    }

    /// The topic that holds the messages of a segment of the scalable topic `name`.
    pub fn topic_of(&self, name: &TopicName, segment: &TopicSegment) -> TopicName {
        let TopicSegment { id, hashes, .. } = *segment;
        match (segment.legacy, self.partitioned) {
            (false, _) => name.with_segment(TopicSegmentName { id, hashes }),
            (true, false) => name.clone(),
            (true, true) => name.with_partition(id),
        }
    }

    /// The topics of all segments, by id.
    pub fn topics(&self, name: &TopicName) -> Vec<TopicName> {
        let topic_of = |segment| self.topic_of(name, segment);
        self.segments.iter().map(topic_of).collect()
    }

    /// Returns the segment that is backed by `topic`, which must have the same base name as this
    /// scalable topic.
    pub fn segment_of(&self, topic: &TopicName) -> Option<&TopicSegment> {
        match (topic.segment(), u64::try_from(topic.partition())) {
            (Some(named), _) => {
                (self.segment(named.id)).filter(|it| !it.legacy && it.hashes == named.hashes)
            }
            (None, Ok(index)) => self
                .segment(index)
                .filter(|it| it.legacy && self.partitioned),
            (None, Err(_)) => self.segment(0).filter(|it| it.legacy && !self.partitioned),
        }
    }

    /// Returns an upper bound on the encoded size of the topic's layout, or of an assignment, in
    /// bytes.
    pub fn frame_bytes(&self, name: &TopicName) -> usize {
        let each = name.as_str().len() + SEGMENT_BYTES;
        let size = |it: &TopicSegment| each + 10 * (it.buckets as usize + 2 * it.parents.len());
        self.segments.iter().map(size).sum()
    }

    /// The layout for SCALABLE_TOPIC_UPDATE.
    pub fn dag(&self, name: &TopicName) -> proto::ScalableTopicDag {
        let mut children = self.children();
        let describe = |segment: &TopicSegment| proto::SegmentInfoProto {
            segment_id: segment.id,
            hash_start: segment.hashes.0.into(),
            hash_end: segment.hashes.1.into(),
            state: match segment.sealed {
                Some(_) => proto::SegmentState::Sealed as i32,
                None => proto::SegmentState::Active as i32,
            },
            parent_ids: segment.parents.clone(),
            child_ids: children.remove(&segment.id).unwrap_or_default(),
            created_at_epoch: segment.created.epoch,
            sealed_at_epoch: segment.sealed.map(|at| at.epoch),
            created_at_ms: segment.created.ms,
            sealed_at_ms: segment.sealed.map(|at| at.ms),
            legacy_topic_name: (segment.legacy).then(|| self.topic_of(name, segment).to_string()),
            entry_bucket_splits: segment.bucket_splits().collect(),
        };
        proto::ScalableTopicDag {
            epoch: self.epoch,
            segments: self.segments.iter().map(describe).collect(),
            ..Default::default()
        }
    }
}

/// Returns the first and last hash of range `index` out of `count` equal ranges. The last range
/// includes the remainder.
pub fn equal_range(index: u32, count: u32) -> (u32, u32) {
    let width = (HASHES / count).max(1);
    let start = index.saturating_mul(width).min(HASHES - 1);
    match index + 1 == count {
        true => (start, HASHES - 1),
        false => (start, start + width - 1),
    }
}
