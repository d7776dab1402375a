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
use vela_topic_name::{SegmentName, TopicName, is_system_topic};

pub use self::change::{Change, Refused};
pub use self::recover::FoundLog;

/// Hashes of keys that the segments of a layout divide among them.
pub const HASHES: u32 = 1 << 16;
/// Bytes of a segment in an answer, besides the topic's name.
pub const SEGMENT_BYTES: usize = 64;

/// Segments of a layout, sealed ones included. A change that would make more is refused.
pub const MAX_SEGMENTS: usize = 1024;
/// Active segments of a layout. A split that would make more is refused, so that there is room to merge them again.
pub const MAX_ACTIVE: usize = 256;
/// Buckets of a segment. More are refused.
pub const MAX_BUCKETS: u32 = 1024;
/// Bytes of `tenant/namespace/topic`, which is part of keys of the metadata store. A longer name is refused.
pub const MAX_PATH: usize = 1024;
/// Partitions of a topic that is migrated. With more, the migration is refused.
pub const MAX_MIGRATED: u32 = 512;
/// Active segments after a migration, at most. Each has all partitions as its parents.
const SUCCESSORS: u32 = 64;

/// The metadata by which V5 producers and queue consumers of ordinary topics tell that they follow layouts.
pub const MANAGED: &str = "__pulsar.v5.managed";

/// When a segment was created or sealed.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Moment {
    /// The number of the first layout that shows it.
    pub epoch: u64,
    /// Milliseconds since the Unix epoch.
    pub ms: u64,
}

/// One log of a scalable topic.
#[derive(Clone, Eq, PartialEq, Debug, Serialize, Deserialize)]
pub struct Segment {
    /// Unique in the topic, and higher than those of its parents.
    pub id: u64,
    /// The first and the last of its hashes, which are the high 16 bits of a key's hash.
    pub hashes: (u16, u16),
    /// The segments that had its hashes before. They may have been deleted since.
    pub parents: Vec<u64>,
    /// Equal parts of the low 16 bits of a key's hash. So many stream consumers can share the segment.
    pub buckets: u32,
    /// When it became active.
    pub created: Moment,
    /// When it ceased to take messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed: Option<Moment>,
    /// It is the ordinary topic from before a migration, or the partition with its id.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub legacy: bool,
}

impl Segment {
    /// Whether it takes messages.
    pub fn is_active(&self) -> bool {
        self.sealed.is_none()
    }

    /// The number of its hashes.
    pub fn width(&self) -> u32 {
        u32::from(self.hashes.1 - self.hashes.0) + 1
    }

    /// The first hash of each bucket but the first.
    pub fn bucket_splits(&self) -> impl Iterator<Item = u32> {
        (1..self.buckets).map(|index| index * HASHES / self.buckets)
    }
}

/// When each kind of [`Change`] was last made, in milliseconds since the Unix epoch; 0 if never.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default, Serialize, Deserialize)]
struct LastChanges {
    split: u64,
    merge: u64,
    rebucket: u64,
}

/// The record of a scalable topic. The names of its fields are stored.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct ScalableTopic {
    epoch: u64,
    next_id: u64,
    /// By id. The active ones have every hash once.
    segments: Vec<Segment>,
    /// The legacy segments are partitions.
    #[serde(default)]
    partitioned: bool,
    #[serde(default)]
    changed: LastChanges,
    /// Given at its creation. Consumers of a namespace select topics by them.
    #[serde(default)]
    pub properties: BTreeMap<String, String>,
    /// Its own policy of scaling.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scaling: Option<scaling::Overrides>,
}

/// Why an ordinary name cannot be that of a scalable topic, if it cannot.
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

/// What keeps any scalable topic from being created.
#[derive(Copy, Clone, Debug)]
pub enum Obstacle {
    /// The cluster may have brokers that do not know scalable topics.
    Upgrade(vela_base::format::TooOld),
    /// A topic of that name would be replicated to other clusters.
    Replication,
    /// The clients of the namespace are sent to another cluster.
    Migration,
}

impl Obstacle {
    /// The refusal of the scalable topic `name`.
    pub fn text(self, name: &TopicName) -> String {
        let reason = match self {
            Self::Upgrade(too_old) => &format!("it {too_old}"),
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
    /// A topic with `count` equal segments, which share `buckets`. `count` is cut to 1 to [`MAX_ACTIVE`].
    pub fn new(count: u32, buckets: u32, now_ms: u64) -> Self {
        let mut topic = Self::default();
        topic.add_equal(count, buckets, &[], now_ms);
        topic
    }

    /// The successor of an ordinary topic, which has 1 to [`MAX_MIGRATED`] `partitions` or none.
    pub fn migrated(partitions: Option<u32>, buckets: u32, now_ms: u64) -> Self {
        let (count, now) = (
            partitions.unwrap_or(1),
            Moment {
                epoch: 0,
                ms: now_ms,
            },
        );
        let ids = Vec::from_iter(0..u64::from(count));
        let legacy = |id: &u64| Segment {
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

    /// The last segment takes the remainder of the hashes.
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
        self.segments.push(Segment {
            id,
            hashes,
            parents: parents.to_vec(),
            buckets: buckets.clamp(1, MAX_BUCKETS),
            created: Moment { epoch, ms },
            sealed: None,
            legacy: false,
        });
    }

    /// Reads a stored record.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn read(value: &[u8]) -> Result<Self, String> {
        let topic: Self = serde_json::from_slice(value).map_err(|error| error.to_string())?;
        let is_valid = |it: &Segment| {
            it.id < topic.next_id
                && it.hashes.0 <= it.hashes.1
                && (1..=MAX_BUCKETS).contains(&it.buckets)
                && it.parents.iter().all(|parent| *parent < it.id)
        };
        if !topic.segments.is_sorted_by(|a, b| a.id < b.id) || !topic.segments.iter().all(is_valid)
        {
            return Err("a segment is invalid, or out of order".into());
        }
        let follow =
            |next: u32, it: &Segment| (u32::from(it.hashes.0) == next).then(|| next + it.width());
        match topic.active().into_iter().try_fold(0, follow) {
            Some(HASHES) => Ok(topic),
            _ => Err("the active segments do not cover each hash exactly once".into()),
        }
    }

    /// The value to store.
    pub fn write(&self) -> String {
        serde_json::json!(self).to_string()
    }

    /// The number of the layout, from 0.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The id of the next new segment.
    pub fn next_id(&self) -> u64 {
        self.next_id
    }

    /// All segments, by id.
    pub fn segments(&self) -> &[Segment] {
        &self.segments
    }

    /// The segment with this id, unless it was deleted.
    pub fn segment(&self, id: u64) -> Option<&Segment> {
        let found = self.segments.binary_search_by_key(&id, |it| it.id);
        self.segments.get(found.ok()?)
    }

    /// The active segments, by their hashes.
    pub fn active(&self) -> Vec<&Segment> {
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

    /// Whether a segment is a partition of the topic from before a migration.
    pub fn has_partitions(&self) -> bool {
        self.partitioned && self.segments.iter().any(|it| it.legacy)
    }

    /// The topic that holds the messages of a segment of the scalable topic `name`.
    pub fn topic_of(&self, name: &TopicName, segment: &Segment) -> TopicName {
        let Segment { id, hashes, .. } = *segment;
        match (segment.legacy, self.partitioned) {
            (false, _) => name.with_segment(SegmentName { id, hashes }),
            (true, false) => name.clone(),
            (true, true) => name.with_partition(id),
        }
    }

    /// The topics of all segments, by id.
    pub fn topics(&self, name: &TopicName) -> Vec<TopicName> {
        let topic_of = |segment| self.topic_of(name, segment);
        self.segments.iter().map(topic_of).collect()
    }

    /// The segment whose messages a topic with this topic's base name holds.
    pub fn segment_of(&self, topic: &TopicName) -> Option<&Segment> {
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

    /// An upper bound of the bytes of its layout in a frame, and of an assignment.
    pub fn frame_bytes(&self, name: &TopicName) -> usize {
        let each = name.as_str().len() + SEGMENT_BYTES;
        let size = |it: &Segment| each + 10 * (it.buckets as usize + 2 * it.parents.len());
        self.segments.iter().map(size).sum()
    }

    /// The layout for SCALABLE_TOPIC_UPDATE.
    pub fn dag(&self, name: &TopicName) -> proto::ScalableTopicDag {
        let mut children = self.children();
        let describe = |segment: &Segment| proto::SegmentInfoProto {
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

/// The first and the last hash of one of `count` equal ranges. The last range takes the remainder.
pub fn equal_range(index: u32, count: u32) -> (u32, u32) {
    let width = (HASHES / count).max(1);
    let start = index.saturating_mul(width).min(HASHES - 1);
    match index + 1 == count {
        true => (start, HASHES - 1),
        false => (start, start + width - 1),
    }
}
