//! Checks and repairs the metadata store, which is restored from its copy or rebuilt from the topic
//! names in the logs.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use serde_json::json;

use super::scalable::TopicsAndSegmentsByName;
use vela_config::record::{self, Record};
use vela_engine::metadata::PartitionedTopic;
use vela_engine::metadata::grace::GRACE_OVER;
use vela_engine::metadata::scalable::record_key;
use vela_engine::name::TopicName;
use vela_log::TopicState;
use vela_log_io::file::preserve_in_folder;
use vela_log_io::lock::AUTH_FOLDER;
use vela_log_io::meta::{
    self, LocalMetadataError, LocalMetadataSnapshot, MetadataInspectionResult, VersionedValue,
};
use vela_log_io::repair::{InspectedShardDir, LOST_AND_FOUND};
use vela_metadata::keys::{LEDGER_FLOOR, Table};

/// Number of ledger ids to skip after the metadata store was lost, because topics that have since
/// been deleted may have used them.
const LEDGERS_SKIPPED: i64 = 1 << 24;

/// The metadata store as found on disk, and the metadata that the shards' logs imply.
#[derive(Debug)]
pub(super) struct MetadataStoreCheckResult {
    file: PathBuf,
    found: MetadataInspectionResult,
    cluster: String,
    /// The highest log epoch (a number that grows each time a log is opened), and (next field) the
    /// highest ledger id, found in any shard's log.
    epoch: u64,
    ledger: i64,
    namespaces: BTreeSet<String>,
    /// The partition count of each partitioned topic, by its metadata key.
    partitions: BTreeMap<String, u32>,
    scalable: TopicsAndSegmentsByName,
}

impl MetadataStoreCheckResult {
    pub(super) fn inspect(data: &Path, cluster: &str) -> Result<Self, LocalMetadataError> {
        let file = data.join("meta.redb");
        Ok(Self {
            found: meta::inspect(&file)?,
            file,
            cluster: cluster.to_owned(),
            epoch: 0,
            ledger: 0,
            namespaces: BTreeSet::new(),
            partitions: BTreeMap::new(),
            scalable: TopicsAndSegmentsByName::default(),
        })
    }

    /// Returns false if no startup has opened all shards yet, so that missing logs are expected.
    pub(super) fn has_had_logs(&self) -> bool {
        self.found.contents.is_none() || self.has(Table::Bootstrapped.all())
    }

    fn has(&self, key: &str) -> bool {
        let contents = self.found.contents.as_ref();
        contents.is_some_and(|contents| contents.entries.contains_key(key))
    }

    pub(super) fn learn(&mut self, shard: &InspectedShardDir) {
        self.epoch = self.epoch.max(shard.epoch());
        for topic in shard.topics() {
            self.ledger = self.ledger.max(topic.ledgers.end().ledger);
            self.namespaces
                .extend(served_name(&topic).map(|it| it.namespace().to_owned()));
        }
    }

    /// Records a shard's partitioned and scalable topics. This uses memory, so it is done only if
    /// the metadata store is incomplete.
    pub(super) fn learn_keys(&mut self, shard: &InspectedShardDir) -> io::Result<()> {
        shard.read_topics(|topic| {
            let Some(name) = served_name(&topic) else {
                return;
            };
            let has_record = self.has(&record_key(&name));
            self.scalable.learn(&name, &topic, has_record);
            if let Ok(index) = u32::try_from(name.partition()) {
                let key = Table::Partitioned.topic_key(name.base());
                let count = self.partitions.entry(key).or_default();
                *count = (index + 1).max(*count);
            }
        })
    }

    /// Returns whether the metadata store lacks changes that the logs depend on.
    pub(super) fn is_incomplete(&self) -> bool {
        let contents = self.found.contents.as_ref();
        contents.is_none_or(|contents| contents.epoch < self.epoch)
    }

    pub(super) fn is_sound(&self) -> bool {
        self.found.damage.is_empty() && !self.is_incomplete()
    }

    /// Returns the settings record to store in an incomplete metadata store, so that a later
    /// startup cannot expose or delete its data by accident.
    fn settings_record(&self) -> Option<Vec<u8>> {
        let copy = self.file.with_file_name(record::COPY);
        if copy.is_file() {
            // If the copy of the settings record is unreadable, store an invalid record, which
            // makes the next startup ask for confirmation of the settings.
            return Some(std::fs::read(copy).unwrap_or_default());
        }
        let has_keys = self.file.with_file_name(AUTH_FOLDER).is_dir();
        (has_keys && !self.has(Table::Settings.all())).then(|| Record::of_bootstrap().encode())
    }

    /// Returns the namespaces that a repair has to create.
    fn missing_namespaces(&self) -> impl Iterator<Item = &String> {
        let wanted = |name: &&String| self.is_incomplete() || *name == LOST_AND_FOUND;
        let namespaces = self.namespaces.iter().filter(wanted);
        namespaces.filter(|name| !self.has(&Table::Namespace.key(name)))
    }

    pub(super) fn report(&self) -> Vec<String> {
        let damage = self.found.damage.iter();
        let mut lines: Vec<_> = damage
            .map(|damage| format!("damaged: {}", damage.what))
            .collect();
        let file = self.file.display();
        match &self.found.contents {
            None => lines.push(format!(
                "change: {file} is rebuilt from the names of the topics. Policies, permissions, schemas, settings that were changed \
                 at run time, tenants and namespaces without topics, and scalable topics that no client has used are lost"
            )),
            Some(_) if self.is_incomplete() => lines.extend([
                format!("damaged: {file} is older than the log"),
                format!("change: {file} gets the namespaces and partitions that the names of the topics imply. Later changes of policies, permissions and schemas are lost"),
            ]),
            Some(_) if !lines.is_empty() => {
                lines.push("change: the metadata is restored from its other file, with nothing lost".to_owned());
            }
            Some(_) => {}
        }
        if self.is_incomplete() {
            lines.extend(self.scalable.report(self.found.contents.as_ref()));
        }
        if self.is_incomplete() && self.settings_record().is_none() {
            lines.push("change: the record of the settings is lost or outdated, so the next start cannot check them: give it those for authentication and retention again".to_owned());
        }
        let made =
            |name| format!("change: the namespace {name} is created, with unlimited retention");
        lines.extend(self.missing_namespaces().map(made));
        lines
    }

    /// Rewrites the metadata store, and returns the log epoch (a number that grows each time a log
    /// is opened) to use for repairing the shards' logs.
    pub(super) fn repair(&self, shards: u32, aside: &Path) -> Result<u64, Box<dyn Error>> {
        let mut contents = self.found.contents.clone().unwrap_or_default();
        contents.epoch = contents.epoch.max(self.epoch) + 1;
        for namespace in self.missing_namespaces() {
            for (key, value) in namespace_keys(namespace, &self.cluster) {
                add(&mut contents, key, value);
            }
        }
        if self.is_incomplete() {
            self.complete(&mut contents, shards);
        }
        if !self.is_sound() {
            for file in meta::files_of(&self.file) {
                preserve_in_folder(&file, aside)?;
            }
        }
        meta::rebuild(&self.file, &contents)?;
        Ok(contents.epoch)
    }

    fn complete(&self, contents: &mut LocalMetadataSnapshot, shards: u32) {
        for (key, count) in &self.partitions {
            let stored = contents.entries.remove(key);
            let stored = stored.and_then(|stored| PartitionedTopic::read(&stored.value));
            let mut topic = stored.unwrap_or_default();
            topic.count = topic.count.max(*count);
            add(contents, key.clone(), topic.write());
        }
        self.scalable.complete(contents, super::wall_ms());
        if let Some(stored) = self.settings_record() {
            contents.entries.remove(Table::Settings.all());
            add(contents, Table::Settings.all().to_owned(), stored);
        }
        add(contents, Table::Grace.all().to_owned(), GRACE_OVER);
        let mut take = |key: &str| {
            let entry = contents.entries.remove(key)?;
            std::str::from_utf8(&entry.value).ok()?.parse::<i64>().ok()
        };
        let mut floor = self.ledger.max(take(LEDGER_FLOOR).unwrap_or(0));
        for reserved in (0..shards).filter_map(|shard| take(&Table::Ledgers.key(shard))) {
            floor = floor.max(reserved.saturating_mul(shards.into()));
        }
        let floor = floor.saturating_add(LEDGERS_SKIPPED);
        add(contents, LEDGER_FLOOR.to_owned(), floor.to_string());
    }
}

/// Returns a stored topic's name, or `None` if it is an internal topic that holds the result of a
/// compaction.
fn served_name(topic: &TopicState) -> Option<TopicName> {
    TopicName::parse(&topic.name)
        .ok()
        .filter(|_| topic.is_served())
}

/// Returns the metadata keys for a namespace that a repair creates, and for its tenant.
pub(crate) fn namespace_keys(namespace: &str, cluster: &str) -> [(String, Bytes); 2] {
    let (tenant, _) = namespace.split_once('/').unwrap_or_default();
    let info = json!({ "adminRoles": [], "allowedClusters": [cluster] });
    // Retain everything: the namespace's real retention is unknown, and a shorter retention would
    // delete messages at the next startup.
    let keep_all =
        json!({ "retention_policies": { "retentionTimeInMinutes": -1, "retentionSizeInMB": -1 } });
    [
        (Table::Tenant.key(tenant), info.to_string().into()),
        (Table::Namespace.key(namespace), keep_all.to_string().into()),
    ]
}

/// Adds a key to the metadata store's contents, unless the key already exists.
pub(super) fn add(contents: &mut LocalMetadataSnapshot, key: String, value: impl Into<Bytes>) {
    contents.revision += 1;
    let (value, version) = (value.into(), contents.revision);
    contents
        .entries
        .entry(key)
        .or_insert(VersionedValue { value, version });
}
