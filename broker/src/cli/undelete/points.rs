//! Reads the state of one topic or namespace from restore points, and determines which of those
//! topics still exist on the running broker.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde_json::{Map, Value};
use vela_config::Settings;
use vela_engine::authorization::permissions::DESTINATION_AUTH;
use vela_engine::name::{TopicName, is_system_topic, shard_of_stored};
use vela_log::replicators::CURSOR_PREFIX;
use vela_log::{Position, TopicState};
use vela_metadata::Table;

use super::{UndeleteResult, is_namespace, report};
use crate::cli::backup::time;
use crate::cli::web_client::{BrokerHttpClient, encoded};
use crate::offline::excerpt::open_point;

/// The state of a partition, or of a non-partitioned topic, in a restore point.
#[derive(Clone, Copy)]
pub(super) struct RestorePointPartition {
    created_ms: u64,
    end: Position,
    has_entries: bool,
    has_cursors: bool,
    has_backlog: bool,
}

/// The state of a topic in one restore point.
#[derive(Clone)]
pub(super) struct RestorePointTopic {
    name: String,
    /// The restore point's time, in milliseconds since the Unix epoch.
    wall_ms: u64,
    /// The search for deleted topics has already considered all topics of this name that were
    /// created at or after this time, in milliseconds since the Unix epoch.
    pub(super) considered_from_ms: u64,
    pub(super) partitions: BTreeMap<String, RestorePointPartition>,
    /// The cursor names in this restore point, and in the earlier restore points considered so far.
    subscriptions: BTreeSet<String>,
    /// The metadata keys of the topic, its namespace and its tenant.
    pub(super) metadata: BTreeMap<String, Bytes>,
    /// True if the topic's last permissions were removed just before this restore point, either by
    /// a revocation or by the topic's deletion.
    has_lost_grants: bool,
}

impl RestorePointTopic {
    fn new(name: &TopicName, wall_ms: u64, all: &BTreeMap<String, Bytes>) -> Self {
        let path = name.base().trim_start_matches("persistent://");
        let keys = [
            Table::Tenant.key(name.tenant()),
            Table::Namespace.key(name.namespace()),
            Table::Partitioned.topic_key(name.base()),
            Table::TopicPolicies.topic_key(name.base()),
            Table::Schema.key(path),
        ];
        let prefix = Table::SchemaVersion.below(path);
        let versions = all
            .range(prefix.clone()..)
            .take_while(|it| it.0.starts_with(&prefix));
        let found = keys
            .iter()
            .filter_map(|key| all.get_key_value(key))
            .chain(versions);
        Self {
            name: name.base().to_owned(),
            partitions: BTreeMap::new(),
            metadata: found
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect(),
            has_lost_grants: false,
            subscriptions: BTreeSet::new(),
            wall_ms,
            considered_from_ms: u64::MAX,
        }
    }

    pub(super) fn is_used(&self) -> bool {
        self.partitions
            .values()
            .any(|it| it.has_entries || it.has_cursors)
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.partitions.values().any(|it| it.has_backlog)
    }

    pub(super) fn has_entries(&self) -> bool {
        self.partitions.values().any(|it| it.has_entries)
    }

    /// Replaces this state with that of an `earlier` topic of the same name if this topic is empty,
    /// as it is when a consumer has recreated a deleted topic. Returns whether the state was
    /// replaced.
    pub(super) fn consider_predecessor(&mut self, earlier: Self) -> bool {
        if earlier.considered_from_ms >= self.considered_from_ms {
            return false;
        }
        self.considered_from_ms = earlier.considered_from_ms;
        let is_better =
            (earlier.has_entries(), earlier.is_used()) > (self.has_entries(), self.is_used());
        let other = if is_better {
            std::mem::replace(self, earlier)
        } else {
            earlier
        };
        if other.has_entries() {
            report(&format!(
                "{}: an earlier topic of this name also had messages; --at {} restores those",
                other.name,
                time(other.wall_ms)
            ));
        }
        is_better
    }

    pub(super) fn has_more_than(&self, other: &Self) -> bool {
        self.partitions
            .iter()
            .any(|(name, own)| other.partitions.get(name).is_none_or(|it| it.end < own.end))
    }

    /// Fills in, from an `earlier` restore point, the parts of the topic that its deletion had
    /// already removed from this one. In a cluster, a restore point's metadata is newer than its
    /// messages and cursors. Returns whether the messages must also come from the earlier restore
    /// point.
    pub(super) fn complete_from(&mut self, earlier: Self) -> bool {
        let is_known = |(name, old): (&String, &RestorePointPartition)| {
            self.partitions
                .get(name)
                .is_some_and(|it| it.created_ms == old.created_ms)
        };
        if !earlier.partitions.iter().any(is_known) {
            return self.consider_predecessor(earlier);
        }
        let lacks_partitions = !earlier.partitions.iter().all(is_known);
        let has_same_messages = !self.has_more_than(&earlier);
        // Subscriptions are often deleted just before their topic.
        let lost = Vec::from_iter(
            earlier
                .subscriptions
                .difference(&self.subscriptions)
                .cloned(),
        );
        let goes_back = lacks_partitions
            || (has_same_messages
                && !lost.is_empty()
                && earlier.subscriptions.is_superset(&self.subscriptions));
        self.complete_metadata(earlier.metadata, has_same_messages || goes_back);
        if goes_back {
            self.partitions = earlier.partitions;
            self.considered_from_ms = self.considered_from_ms.min(earlier.considered_from_ms);
        } else if !lost.is_empty() {
            report(&format!(
                "{}: the subscriptions {lost:?} were deleted earlier; --at {} restores that state",
                self.name,
                time(earlier.wall_ms)
            ));
        }
        self.subscriptions.extend(lost);
        goes_back
    }

    /// Adds the metadata keys that only the `earlier` restore point has. `covers_messages` means
    /// that no message to restore is newer than those keys.
    fn complete_metadata(&mut self, mut earlier: BTreeMap<String, Bytes>, covers_messages: bool) {
        let is_schema = |key: &String| Table::Schema.has(key) || Table::SchemaVersion.has(key);
        let lost = Vec::from_iter(
            earlier
                .keys()
                .filter(|it| !self.metadata.contains_key(*it))
                .cloned(),
        );
        let policies = Table::TopicPolicies.topic_key(&self.name);
        // The policy document may be missing because its last permission was revoked, which deletes
        // a document that has nothing else.
        if !self.has_lost_grants
            && lost == [policies.as_str()]
            && let Some(grants) = earlier.get(&policies).and_then(|it| only_grants(it))
        {
            self.has_lost_grants = true;
            report(&format!(
                "{}: these permissions are not restored, because they may have been revoked just before the deletion: {grants}",
                self.name
            ));
        }
        if self.has_lost_grants {
            earlier.remove(&policies);
        }
        // Prefer the earlier schemas: a client that reconnects after the deletion registers its own
        // schema as a new first version.
        if covers_messages && lost.iter().any(is_schema) {
            self.metadata.retain(|key, _| !is_schema(key));
        } else if self.metadata.keys().any(|it| Table::Schema.has(it)) {
            earlier.retain(|key, _| !is_schema(key));
        }
        for (key, value) in earlier {
            self.metadata.entry(key).or_insert(value);
        }
    }
}

fn only_grants(policies: &[u8]) -> Option<Value> {
    let mut document: Map<String, Value> = serde_json::from_slice(policies).ok()?;
    document
        .remove(DESTINATION_AUTH)
        .filter(|_| document.is_empty())
}

type RestorePointTopics = BTreeMap<String, RestorePointTopic>;

/// Reads topics from the restore points of a backup, which are indexed from the oldest.
pub(super) struct RestorePointTopicReader<'a> {
    settings: &'a Settings,
    broker: &'a BrokerHttpClient,
    /// The name of the topic or namespace to restore.
    name: &'a str,
    times: Vec<u64>,
    last_read: Option<(usize, RestorePointTopics)>,
    /// The cached creation time of each topic on the running broker, from [`Self::live_since`].
    live: BTreeMap<String, Option<u64>>,
}

impl<'a> RestorePointTopicReader<'a> {
    pub(super) fn list(
        settings: &'a Settings,
        broker: &'a BrokerHttpClient,
        name: &'a str,
    ) -> UndeleteResult<Self> {
        let times = vela_backup_io::list(settings)?;
        if times.is_empty() {
            return Err("--storage-url has no restore point".into());
        }
        Ok(Self {
            settings,
            broker,
            name,
            times,
            last_read: None,
            live: BTreeMap::new(),
        })
    }

    /// Returns a restore point's time in milliseconds since the Unix epoch. An index beyond the
    /// newest restore point refers to the newest.
    pub(super) fn time(&self, index: usize) -> u64 {
        self.times
            .get(index)
            .or(self.times.last())
            .copied()
            .unwrap_or_default()
    }

    pub(super) fn count_until(&self, wall_ms: u64) -> usize {
        self.times
            .iter()
            .rposition(|it| *it <= wall_ms)
            .map_or(0, |it| it + 1)
    }

    pub(super) fn last_until(&self, wall_ms: Option<u64>) -> UndeleteResult<usize> {
        let last = self.count_until(wall_ms.unwrap_or(u64::MAX)).checked_sub(1);
        Ok(last
            .ok_or("no restore point is as old as that time: `vela restore --list` shows them")?)
    }

    /// Returns the creation time of the topic or partition `name` on the running broker, or `None`
    /// if it does not exist there.
    pub(super) fn live_since(&mut self, name: &str) -> UndeleteResult<Option<u64>> {
        if let Some(known) = self.live.get(name) {
            return Ok(*known);
        }
        let parts = name.trim_start_matches("persistent://").splitn(3, '/');
        let path = Vec::from_iter(parts.map(|it| encoded(it).to_string())).join("/");
        let created = |stats: Value| {
            let time = stats.get("topicCreationTimeStamp").and_then(Value::as_u64);
            time.ok_or_else(|| format!("the broker does not report when {name} was created"))
        };
        let stats = self
            .broker
            .find(&format!("/admin/v2/persistent/{path}/stats"))?;
        let since = stats.map(created).transpose()?;
        self.live.insert(name.to_owned(), since);
        Ok(since)
    }

    /// Returns the topics of a restore point, with only the partitions that have since been
    /// deleted.
    pub(super) fn deleted(&mut self, index: usize) -> UndeleteResult<RestorePointTopics> {
        let mut topics = self.topics(index)?;
        for topic in topics.values_mut() {
            for (name, partition) in std::mem::take(&mut topic.partitions) {
                if self.live_since(&name)? != Some(partition.created_ms) {
                    topic.partitions.insert(name, partition);
                }
            }
        }
        topics.retain(|_, topic| !topic.partitions.is_empty());
        Ok(topics)
    }

    pub(super) fn topics(&mut self, index: usize) -> UndeleteResult<RestorePointTopics> {
        if let Some((_, topics)) = self.last_read.as_ref().filter(|it| it.0 == index) {
            return Ok(topics.clone());
        }
        let topics = match self.read(self.time(index)) {
            // The oldest restore points may expire during a search. Treat such a point as empty.
            Err(_) if !vela_backup_io::list(self.settings)?.contains(&self.time(index)) => {
                RestorePointTopics::new()
            }
            read => read?,
        };
        self.last_read = Some((index, topics.clone()));
        Ok(topics)
    }

    /// Returns the value of a metadata key in a restore point.
    pub(super) fn value(&self, index: usize, key: &str) -> UndeleteResult<Option<Bytes>> {
        let metadata = open_point(self.settings, self.time(index))?.metadata;
        Ok(metadata.into_iter().find(|it| it.0 == key).map(|it| it.1))
    }

    fn read(&self, wall_ms: u64) -> UndeleteResult<RestorePointTopics> {
        let mut source = open_point(self.settings, wall_ms)?;
        let metadata = BTreeMap::from_iter(std::mem::take(&mut source.metadata));
        let is_spread = is_namespace(self.name)
            || metadata.contains_key(&Table::Partitioned.topic_key(self.name));
        let needs_shard = |shard, shards| is_spread || shard == shard_of_stored(self.name, shards);
        let mut topics = RestorePointTopics::new();
        source.visit_topics(&needs_shard, &mut |state: &TopicState| {
            if state.name.starts_with("persistent://")
                && let Ok(name) = TopicName::parse_public(&state.name)
                && (name.base() == self.name
                    || (name.namespace() == self.name && !is_system_topic(name.local())))
                && (is_spread || name.partition() < 0)
            {
                let partition = RestorePointPartition {
                    created_ms: state.created_ms,
                    end: state.ledgers.end(),
                    has_backlog: state
                        .cursors
                        .values()
                        .any(|it| it.acks.backlog(&state.ledgers, state.ledgers.end()) > 0),
                    has_entries: state.ledgers.entries() > 0,
                    has_cursors: !state.cursors.is_empty(),
                };
                let topic = topics
                    .entry(name.base().to_owned())
                    .or_insert_with(|| RestorePointTopic::new(&name, wall_ms, &metadata));
                topic.considered_from_ms = topic.considered_from_ms.min(state.created_ms);
                let cursors = state.cursors.values().map(|it| it.name.clone());
                topic
                    .subscriptions
                    .extend(cursors.filter(|it| !it.starts_with(CURSOR_PREFIX)));
                topic.partitions.insert(state.name.clone(), partition);
            }
        })?;
        Ok(topics)
    }
}
