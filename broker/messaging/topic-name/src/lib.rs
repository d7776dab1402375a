//! Topic names: parsing, partitions, segments, and the shard a topic lives on.
//!
//! This crate is internal: any release may change its API.

use std::fmt;
use std::sync::Arc;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// How the messages of a topic are kept.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Hash, Debug)]
pub enum TopicDomain {
    /// Stored in the log before the receipt is sent.
    Persistent,
    /// Handed to the consumers that are connected, never stored.
    NonPersistent,
}

impl TopicDomain {
    /// Both domains.
    pub const ALL: [TopicDomain; 2] = [TopicDomain::Persistent, TopicDomain::NonPersistent];

    /// The beginning of the full names of a namespace's topics in this domain.
    pub fn prefix(self, namespace: &str) -> String {
        format!("{}://{namespace}/", self.scheme())
    }

    fn scheme(self) -> &'static str {
        match self {
            TopicDomain::Persistent => "persistent",
            TopicDomain::NonPersistent => "non-persistent",
        }
    }
}

/// A parsed topic name, cheap to clone.
///
/// `domain://tenant/namespace/local`; the short forms `local` and `tenant/namespace/local` mean
/// `persistent://public/default/local` and `persistent://tenant/namespace/local`. A segment of a scalable topic is a
/// persistent topic with the name `segment://tenant/namespace/local/FIRST-LAST-ID`.
#[derive(Clone, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct TopicName {
    full: Arc<str>,
    domain: TopicDomain,
    /// The offsets in `full` at which the tenant and the namespace end.
    tenant_end: u16,
    namespace_end: u16,
    /// Length of `full` without `-partition-N`.
    base_len: u16,
    partition: i32,
    /// For a segment of a scalable topic: the topic's base name, and the segment's id and hash
    /// range.
    segment: Option<Arc<(String, TopicSegmentName)>>,
}

/// The last part of the name of a scalable topic's segment.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Hash, Debug)]
pub struct TopicSegmentName {
    /// The segment's id within its scalable topic.
    pub id: u64,
    /// The segment's inclusive key hash range.
    pub hashes: (u16, u16),
}

impl TopicSegmentName {
    /// Parses only the exact form that [`fmt::Display`] writes, so that each segment has a single
    /// name.
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(3, '-');
        let mut hash = || u16::from_str_radix(parts.next()?, 16).ok();
        let hashes = (hash()?, hash()?);
        let id = parts.next()?.parse().ok()?;
        Some(Self { id, hashes }).filter(|name| name.to_string() == text)
    }
}

impl fmt::Display for TopicSegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04x}-{:04x}-{}", self.hashes.0, self.hashes.1, self.id)
    }
}

/// Why a text is not a topic name.
#[derive(Debug, Clone, Eq, PartialEq, thiserror::Error)]
#[error("Invalid topic name: '{name}': {reason}")]
pub struct InvalidTopicNameError {
    name: String,
    reason: &'static str,
}

const PARTITION: &str = "-partition-";
/// The prefix of the local name of a topic that stores a package's file. It is followed by 32
/// hexadecimal digits.
const PACKAGE: &str = "__vela_package_";
/// The URL scheme of the names of scalable topics' segments.
pub const SEGMENT_SCHEME: &str = "segment://";

impl TopicName {
    /// Parses a full or short topic name.
    ///
    /// # Errors
    /// Fails for a wrong number of parts, an unknown domain, an empty part, or an invalid character
    /// in the tenant or namespace.
    pub fn parse(text: &str) -> Result<TopicName, InvalidTopicNameError> {
        let bad = |reason| InvalidTopicNameError {
            name: text.chars().take(256).collect(),
            reason,
        };
        let (domain, rest) = match text.split_once("://") {
            Some(("persistent", rest)) => (TopicDomain::Persistent, rest),
            Some(("non-persistent", rest)) => (TopicDomain::NonPersistent, rest),
            Some(("segment", rest)) => {
                let text = "expected segment://tenant/namespace/topic/FIRST-LAST-ID";
                return Self::parse_segment(rest).ok_or_else(|| bad(text));
            }
            Some(_) => return Err(bad("the domain is persistent:// or non-persistent://")),
            None => (TopicDomain::Persistent, text),
        };
        let parts: Vec<&str> = rest.splitn(4, '/').collect();
        let (tenant, namespace, local) = match parts.as_slice() {
            [tenant, namespace, local] => (*tenant, *namespace, *local),
            [local] if !text.contains("://") => ("public", "default", *local),
            _ => {
                return Err(bad(
                    "expected domain://tenant/namespace/topic, tenant/namespace/topic, or topic",
                ));
            }
        };
        if local.trim().is_empty() {
            return Err(bad("the local name is empty"));
        }
        if !is_entity(tenant) || !is_entity(namespace) {
            return Err(bad(
                "tenant and namespace may contain only letters, digits and - = : . _",
            ));
        }
        if local.len() > MAX_LOCAL {
            return Err(bad("the local name is longer than 4096 bytes"));
        }
        let full = format!("{}://{tenant}/{namespace}/{local}", domain.scheme());
        let tenant_end = domain.scheme().len() + 3 + tenant.len();
        let namespace_end = tenant_end + 1 + namespace.len();
        let (base_len, partition) = match split_partition(&full) {
            Some((base, index)) if base.len() > namespace_end + 1 => (base.len(), index),
            _ => (full.len(), -1),
        };
        Ok(TopicName {
            full: full.into(),
            domain,
            tenant_end: tenant_end as u16,
            namespace_end: namespace_end as u16,
            base_len: base_len as u16,
            partition,
            segment: None,
        })
    }

    /// Parses a topic name that a client has sent.
    ///
    /// # Errors
    /// Fails like [`Self::parse`], and also for the reserved names of topics that store packages.
    pub fn parse_public(text: &str) -> Result<TopicName, InvalidTopicNameError> {
        let name = Self::parse(text)?;
        match name.is_package() {
            true => Err(InvalidTopicNameError {
                name: name.local().to_owned(),
                reason: "it is reserved for the file of a package",
            }),
            false => Ok(name),
        }
    }

    /// The topic for the file of a package of `tenant/namespace`.
    ///
    /// # Errors
    /// The namespace's name is invalid.
    pub fn of_package(namespace: &str, id: u128) -> Result<TopicName, InvalidTopicNameError> {
        Self::parse(&format!("persistent://{namespace}/{PACKAGE}{id:032x}"))
    }

    /// Returns whether the topic stores a package's file. Clients cannot address such a topic, and
    /// no policy removes its entries.
    pub fn is_package(&self) -> bool {
        is_package_topic(self.local())
    }

    fn parse_segment(rest: &str) -> Option<TopicName> {
        let (path, segment) = rest.rsplit_once('/')?;
        let base = Self::parse(&format!("persistent://{path}")).ok();
        Some(
            base.filter(|it| it.partition < 0)?
                .with_segment(TopicSegmentName::parse(segment)?),
        )
    }

    /// Returns the name of a segment of the scalable topic that has this topic's base name.
    pub fn with_segment(&self, segment: TopicSegmentName) -> TopicName {
        let full = format!("{SEGMENT_SCHEME}{}/{segment}", self.path());
        let tenant_end = SEGMENT_SCHEME.len() + self.tenant().len();
        TopicName {
            domain: TopicDomain::Persistent,
            tenant_end: tenant_end as u16,
            namespace_end: (SEGMENT_SCHEME.len() + self.namespace().len()) as u16,
            base_len: full.len() as u16,
            partition: -1,
            segment: Some(Arc::new((format!("persistent://{}", self.path()), segment))),
            full: full.into(),
        }
    }

    /// Returns the name of partition `index` of this topic. `self` must be neither a partition nor
    /// a segment of a scalable topic.
    pub fn with_partition(&self, index: u64) -> TopicName {
        TopicName {
            full: format!("{self}{PARTITION}{index}").into(),
            partition: i32::try_from(index).unwrap_or(i32::MAX),
            ..self.clone()
        }
    }

    /// Returns the segment id and hash range if this is a segment of a scalable topic.
    pub fn segment(&self) -> Option<TopicSegmentName> {
        self.segment.as_ref().map(|it| it.1)
    }

    /// Where the tenant begins in the full name.
    fn tenant_start(&self) -> usize {
        match self.segment {
            Some(_) => SEGMENT_SCHEME.len(),
            None => self.domain.scheme().len() + 3,
        }
    }

    /// The full name, `domain://tenant/namespace/local`.
    pub fn as_str(&self) -> &str {
        &self.full
    }

    /// Returns the full name as a shared string, without copying it.
    pub fn shared(&self) -> Arc<str> {
        Arc::clone(&self.full)
    }

    /// Returns whether the topic is persistent or non-persistent.
    #[inline]
    pub fn domain(&self) -> TopicDomain {
        self.domain
    }

    /// Returns the topic's namespace, as `tenant/namespace`.
    pub fn namespace(&self) -> &str {
        self.full
            .get(self.tenant_start()..self.namespace_end as usize)
            .unwrap_or_default()
    }

    /// Returns the topic's tenant.
    pub fn tenant(&self) -> &str {
        self.full
            .get(self.tenant_start()..self.tenant_end as usize)
            .unwrap_or_default()
    }

    /// The name after the namespace, with `-partition-N` or `/FIRST-LAST-ID` if there is one.
    pub fn local(&self) -> &str {
        self.full
            .get(self.namespace_end as usize + 1..)
            .unwrap_or_default()
    }

    /// The index after `-partition-`, or -1.
    pub fn partition(&self) -> i32 {
        self.partition
    }

    /// Returns the name under which the topic's policies, permissions and schema are stored: the
    /// partitioned topic for a partition, the `persistent://` name of the scalable topic for a
    /// segment, and otherwise the name itself.
    pub fn base(&self) -> &str {
        match &self.segment {
            Some(segment) => &segment.0,
            None => self.full.get(..self.base_len as usize).unwrap_or_default(),
        }
    }

    /// `tenant/namespace/topic` of the base name.
    pub fn path(&self) -> &str {
        let start = self.domain.scheme().len() + 3;
        self.base().get(start..).unwrap_or_default()
    }

    /// Returns the `topic://` name of the scalable topic with the same path.
    pub fn scalable(&self) -> String {
        format!("topic://{}", self.path())
    }

    /// The shard that holds the topic, of `shards` (at least 1): a function of the name alone, so that it is the same
    /// after every restart.
    pub fn shard(&self, shards: u32) -> u32 {
        shard_of(&self.full, shards)
    }
}

/// Maps a topic name to its shard. A scalable topic's segments with consecutive ids get consecutive
/// shards, which are assigned to cores round-robin, so the children of a split start on different
/// cores.
fn shard_of(topic: &str, shards: u32) -> u32 {
    let segment = || {
        let (path, last) = topic.strip_prefix(SEGMENT_SCHEME)?.rsplit_once('/')?;
        Some((path, last.rsplit_once('-')?.1.parse::<u64>().ok()?))
    };
    let (hashed, offset) = segment().unwrap_or((topic, 0));
    let hash = u64::from(crc32c::crc32c(hashed.as_bytes())).wrapping_add(offset);
    (hash % u64::from(shards.max(1))) as u32
}

/// The prefix of the name under which the log stores a topic's compacted view (the last message of
/// each key): `compacted/LEDGER/TOPIC`.
pub const COMPANION_PREFIX: &str = "compacted/";

/// Returns the shard for a name in the log, which is a topic or the storage of a compacted view. A
/// compacted view stays with its topic.
pub fn shard_of_stored(name: &str, shards: u32) -> u32 {
    shard_of(topic_of_stored(name), shards)
}

/// The topic that the log stores under this name, or whose compacted view it stores.
pub fn topic_of_stored(name: &str) -> &str {
    let companion = name
        .strip_prefix(COMPANION_PREFIX)
        .and_then(|rest| rest.split_once('/'));
    companion.map_or(name, |(_, topic)| topic)
}

/// Splits a persistent topic's stored name into `tenant/namespace` and the local name, without the
/// cost of full parsing. For a segment of a scalable topic, returns the parts of that scalable
/// topic's name.
pub fn split_stored(name: &str) -> (&str, &str) {
    let rest = match name.strip_prefix(SEGMENT_SCHEME) {
        Some(rest) => rest.rsplit_once('/').map_or(rest, |(path, _)| path),
        None => name.strip_prefix("persistent://").unwrap_or(name),
    };
    rest.rsplit_once('/').unwrap_or(("", rest))
}

/// Longest local name, bytes: a bound on what one name can hold in memory.
const MAX_LOCAL: usize = 4096;
/// Longest name of a tenant or of a namespace, bytes.
pub const MAX_ENTITY: usize = 1024;

fn is_entity(text: &str) -> bool {
    !text.is_empty()
        && text.len() <= MAX_ENTITY
        && text
            .chars()
            .all(|c| c.is_alphanumeric() || matches!(c, '-' | '=' | ':' | '.' | '_'))
}

/// Splits `base-partition-N` into the base name and N, which must follow the last `-partition-` and
/// be digits without leading zeros.
fn split_partition(name: &str) -> Option<(&str, i32)> {
    let head = name.trim_end_matches(|c: char| c.is_ascii_digit());
    let (base, digits) = (head.strip_suffix(PARTITION)?, name.get(head.len()..)?);
    if digits != "0" && digits.starts_with('0') {
        return None;
    }
    Some((base, digits.parse().ok()?))
}

/// A name without `-partition-N`, if it has one.
pub fn base_of(name: &str) -> &str {
    split_partition(name).map_or(name, |(base, _)| base)
}

/// Returns whether a local name is that of a topic that stores a package's file, like
/// [`TopicName::is_package`].
pub fn is_package_topic(local: &str) -> bool {
    let id = local.strip_prefix(PACKAGE);
    id.is_some_and(|id| id.len() == 32 && id.bytes().all(|it| it.is_ascii_hexdigit()))
}

/// Returns whether a local name belongs to a system topic. System topics are omitted from topic
/// listings.
pub fn is_system_topic(local: &str) -> bool {
    let local = base_of(local);
    matches!(
        local,
        "__change_events"
            | "__transaction_buffer_snapshot"
            | "__transaction_buffer_snapshot_indexes"
            | "__transaction_buffer_snapshot_segments"
            | "transaction_coordinator_assign"
    ) || local.starts_with("__transaction_log_")
        || local.ends_with("__transaction_pending_ack")
        || is_package_topic(local)
}

impl Serialize for TopicName {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for TopicName {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        Self::parse(&String::deserialize(input)?).map_err(D::Error::custom)
    }
}

impl fmt::Display for TopicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.full)
    }
}

impl fmt::Debug for TopicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.full)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn short_names_are_completed() {
        assert_eq!(
            TopicName::parse("x").unwrap().as_str(),
            "persistent://public/default/x"
        );
        assert_eq!(
            TopicName::parse("a/b/x").unwrap().as_str(),
            "persistent://a/b/x"
        );
        let name = TopicName::parse("non-persistent://a/b/x").unwrap();
        assert_eq!(
            (name.domain(), name.tenant(), name.namespace(), name.local()),
            (TopicDomain::NonPersistent, "a", "a/b", "x")
        );
    }

    #[test]
    fn other_shapes_are_refused() {
        for text in [
            "",
            "a/b",
            "a/b/c/d",
            "topic://a/b/c",
            "segment://a/b/c",
            "segment://a/b/c/d/0000-ffff-0",
            "segment://a/b/c-partition-0/0000-ffff-0",
            "segment://a/b/c/0000-FFFF-0",
            "segment://a/b/c/0-ffff-0",
            "segment://a/b/c/0000-ffff-01",
            "segment://a/b/c/0000-ffff-+1",
            "persistent://a/b/c/d",
            "persistent://a/b/",
            "persistent://x",
            "a//c",
            "a/b/  ",
            "a b/c/d",
        ] {
            assert!(TopicName::parse(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_partition_has_a_plain_index_behind_the_last_marker() {
        let name = TopicName::parse("t-partition-12").unwrap();
        assert_eq!(
            (name.base(), name.partition()),
            ("persistent://public/default/t", 12)
        );
        for text in [
            "t-partition-01",
            "t-partition-",
            "t-partition-x",
            "t-partition-1x",
            "t-partition--1",
            "t-partition-99999999999",
        ] {
            let name = TopicName::parse(text).unwrap();
            assert_eq!(
                (name.base(), name.partition()),
                (name.as_str(), -1),
                "{text}"
            );
        }
        let name = TopicName::parse("t-partition-1-partition-2").unwrap();
        assert_eq!(
            (name.base(), name.partition()),
            ("persistent://public/default/t-partition-1", 2)
        );
    }

    #[test]
    fn a_segment_is_persistent_and_has_the_base_name_of_its_topic() {
        let name = TopicName::parse("segment://a/b/x/0000-7fff-12").unwrap();
        assert_eq!(
            (
                name.domain(),
                name.tenant(),
                name.namespace(),
                name.partition()
            ),
            (TopicDomain::Persistent, "a", "a/b", -1)
        );
        assert_eq!((name.base(), name.path()), ("persistent://a/b/x", "a/b/x"));
        let (id, hashes) = (12, (0, 0x7fff));
        assert_eq!(name.segment(), Some(TopicSegmentName { id, hashes }));
        assert_eq!(split_stored(name.as_str()), ("a/b", "x"));
    }

    #[test]
    fn the_children_of_a_split_have_neighbouring_shards() {
        let shard = |text| TopicName::parse(text).unwrap().shard(16);
        let low = shard("segment://a/b/x/0000-7fff-1");
        assert_eq!(shard("segment://a/b/x/8000-ffff-2"), (low + 1) % 16);
        assert_eq!(
            shard_of_stored("compacted/7/segment://a/b/x/0000-7fff-1", 16),
            low
        );
    }

    #[test]
    fn the_shard_depends_on_the_name_only() {
        let shard = TopicName::parse("x").unwrap().shard(7);
        assert_eq!(
            shard,
            TopicName::parse("persistent://public/default/x")
                .unwrap()
                .shard(7)
        );
        assert!(shard < 7);
        assert_eq!(TopicName::parse("x").unwrap().shard(0), 0);
    }
}
