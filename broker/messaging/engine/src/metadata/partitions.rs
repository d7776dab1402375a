//! Partitioned topics: how they are stored, and which names they allow.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{PerCoreMetadataCache, document, flag};
use crate::name::TopicName;

/// A partitioned topic as the metadata store has it: the number of partitions in decimal, or a JSON document
/// `{"partitions":N,"properties":{...}}` if it has properties.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct PartitionedTopic {
    /// Number of partitions.
    pub count: u32,
    /// The topic's properties.
    pub properties: BTreeMap<String, String>,
    /// Whether an older release, which did not record multi-step operations, left some partitions
    /// uncreated. Stored as `"unfinished":true`.
    pub unfinished: bool,
}

impl PartitionedTopic {
    /// Parses a partitioned topic's value in the metadata store; `None` if it is invalid.
    pub fn read(value: &Bytes) -> Option<PartitionedTopic> {
        let text = std::str::from_utf8(value).ok()?;
        if let Ok(count) = text.parse() {
            return Some(PartitionedTopic {
                count,
                ..PartitionedTopic::default()
            });
        }
        let document = document(value);
        let count = document.get("partitions")?.as_u64()?;
        let properties = document.get("properties").and_then(|p| p.as_object());
        let properties = properties.into_iter().flatten();
        Some(PartitionedTopic {
            count: u32::try_from(count).ok()?,
            unfinished: flag(&document, "unfinished").unwrap_or(false),
            properties: properties
                .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())))
                .collect(),
        })
    }

    /// Serializes the partitioned topic for the metadata store.
    pub fn write(&self) -> String {
        if self.properties.is_empty() && !self.unfinished {
            return self.count.to_string();
        }
        let (count, properties) = (self.count, &self.properties);
        match self.unfinished {
            true => serde_json::json!({
                "partitions": count, "properties": properties, "unfinished": true,
            }),
            false => serde_json::json!({ "partitions": count, "properties": properties }),
        }
        .to_string()
    }
}

/// How a name in PRODUCER or SUBSCRIBE relates to the partitioned topics.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum PartitionNameCheckResult {
    /// A non-partitioned topic.
    Plain,
    /// A partition whose index is below the topic's partition count. It may be created even if
    /// auto-creation is off.
    Partition,
    /// The base name of a partitioned topic.
    IsPartitioned,
    /// A partition of a topic that is not partitioned.
    NotPartitioned,
    /// A partition whose index is at or above the topic's partition count.
    Beyond,
}

impl PartitionNameCheckResult {
    /// Whether the name is that of a partition which the metadata does not list.
    pub(crate) fn is_unlisted(&self) -> bool {
        matches!(self, Self::NotPartitioned | Self::Beyond)
    }

    /// Returns the error for a producer or consumer that cannot open `name`. `auto` says whether
    /// topic auto-creation is allowed.
    pub(crate) fn refusal(
        &self,
        name: &TopicName,
        auto: bool,
    ) -> (vela_proto::ServerError, String) {
        use vela_proto::ServerError::{NotAllowedError, TopicNotFound};
        match self {
            Self::IsPartitioned if auto => (
                NotAllowedError,
                format!(
                    "{name} is a partitioned topic; use one of its partitions, {name}-partition-0 and so on"
                ),
            ),
            Self::NotPartitioned if auto => (
                NotAllowedError,
                format!(
                    "{name} names a partition, but {} is not a partitioned topic",
                    name.base()
                ),
            ),
            Self::Beyond if auto => (
                if name.domain() == crate::name::TopicDomain::Persistent {
                    TopicNotFound
                } else {
                    NotAllowedError
                },
                format!("{name} is beyond the last partition of {}", name.base()),
            ),
            _ => (TopicNotFound, format!("Topic {name} does not exist")),
        }
    }
}

impl PerCoreMetadataCache {
    /// Classifies a topic name against the known partitioned topics, following the same rules as
    /// Apache Pulsar (apache/pulsar #24118).
    pub fn check_partition(&self, name: &TopicName) -> PartitionNameCheckResult {
        match (self.partitions(name.base()), name.partition()) {
            _ if name.segment().is_some() => PartitionNameCheckResult::Plain,
            (None, -1) => PartitionNameCheckResult::Plain,
            (None, _) => PartitionNameCheckResult::NotPartitioned,
            (Some(_), -1) => PartitionNameCheckResult::IsPartitioned,
            (Some(count), index) if (index as u32) < count => PartitionNameCheckResult::Partition,
            (Some(_), _) => PartitionNameCheckResult::Beyond,
        }
    }
}

/// Returns whether auto-creation may create this name as a partitioned topic. Dead-letter and retry
/// topics are never auto-partitioned.
pub fn may_be_partitioned(name: &TopicName) -> bool {
    name.partition() < 0
        && name.segment().is_none()
        && !name.local().ends_with("-DLQ")
        && !name.local().ends_with("-RETRY")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_partitioned_topic_is_read_as_it_was_written() {
        for value in [
            "3",
            r#"{"partitions":3,"properties":{"a":"b"}}"#,
            r#"{"partitions":3,"properties":{},"unfinished":true}"#,
        ] {
            let topic = PartitionedTopic::read(&Bytes::from(value)).unwrap();
            assert_eq!((topic.count, topic.write().as_str()), (3, value));
        }
        for value in ["", "-1", "{}", r#"{"partitions":4294967296}"#] {
            assert_eq!(PartitionedTopic::read(&Bytes::from(value)), None, "{value}");
        }
    }

    #[test]
    fn partitions_are_checked_by_base_and_index() {
        let mut metadata = PerCoreMetadataCache::default();
        let name = |text: &str| TopicName::parse(text).unwrap();
        let (key, value) = PerCoreMetadataCache::partitioned_entry(&name("t"), 3);
        assert_eq!(key, "partitioned/persistent/public/default/t");
        metadata.apply(&key, Some(&value), "c");
        let check = |text: &str| metadata.check_partition(&name(text));
        assert_eq!(check("u"), PartitionNameCheckResult::Plain);
        assert_eq!(check("t"), PartitionNameCheckResult::IsPartitioned);
        assert_eq!(check("t-partition-2"), PartitionNameCheckResult::Partition);
        assert_eq!(check("t-partition-3"), PartitionNameCheckResult::Beyond);
        assert_eq!(
            check("u-partition-0"),
            PartitionNameCheckResult::NotPartitioned
        );
        let mut gone = metadata.clone();
        gone.apply(&key, None, "c");
        assert_eq!(
            gone.check_partition(&name("t")),
            PartitionNameCheckResult::Plain
        );
    }
}
