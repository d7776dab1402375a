//! Loads the data directory at startup, and initializes it on the first startup.

use super::dynamic::DynamicSettingsStore;
use super::error::StartError;
use super::grace;
use super::hosts::PerCoreShardLogResources;
use super::reactor::ReactorKind;
use super::shards::{RecoveredShardState, check_epoch, open_shards, reserve_ids};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use vela_config::Settings;
use vela_config::record::{self, Profile, Record};
use vela_engine::{PerCoreMetadataCache, ShardToCoreMap};
use vela_log_io::file::LogBackupTracker;
use vela_log_io::lock::DataDir;
use vela_log_io::meta::{
    LocalMetadataError, LocalMetadataService, LocalMetadataStore, RedbMetadataStore,
};
use vela_log_io::reshard::staging;
use vela_metadata::Table;

/// The namespaces of a new data directory, as in a Pulsar standalone.
const NAMESPACES: [&str; 3] = ["public/default", "public/functions", "pulsar/system"];
/// The tenants of the namespaces that a new data directory gets.
const TENANTS: [&str; 2] = ["public", "pulsar"];
/// Maximum number of queued metadata requests from all cores.
const META_REQUESTS: usize = 2048;

/// The dynamic setting overrides that were stored during earlier runs, keyed by setting name.
type StoredSettingOverrides = BTreeMap<String, String>;

/// The opened metadata store of a data directory, and the shard state recorded in it.
pub(super) struct OpenedMetadataStore {
    pub(super) meta: RedbMetadataStore,
    /// The stored settings record, or the one that replaces it if the startup succeeds.
    record: Bytes,
    is_record_new: bool,
    /// Whether an earlier startup has opened all shards, so that all shards must exist.
    used: bool,
}

impl OpenedMetadataStore {
    /// Recovers all shards, loads the engines' metadata, and starts the metadata thread.
    pub(super) fn recover(
        mut self,
        dynamic: &DynamicSettingsStore,
        data: &DataDir,
        reactor: ReactorKind,
        hosts: &[Arc<PerCoreShardLogResources>],
        routing: &ShardToCoreMap,
        mirrors: &[Arc<LogBackupTracker>],
    ) -> Result<
        (
            Vec<RecoveredShardState>,
            PerCoreMetadataCache,
            LocalMetadataService,
        ),
        StartError,
    > {
        let fail = |cause: LocalMetadataError| StartError::metadata(data.path(), &cause);
        staging::discard(data).map_err(|cause| StartError::System {
            what: "cannot remove the copy of an unfinished `vela reshard`",
            cause,
        })?;
        let epochs = Vec::from_iter(self.meta.new_epochs(data.shards()).map_err(fail)?);
        let mut shards = open_shards(
            dynamic,
            data,
            &epochs,
            self.used,
            reactor,
            hosts,
            (routing, mirrors),
        )?;
        self.store_record(data.path()).map_err(fail)?;
        reserve_ids(
            &mut self.meta,
            &mut shards,
            &dynamic.settings().cluster_name,
        )
        .map_err(fail)?;
        let metadata = load_metadata(&mut self.meta, data.path(), &dynamic.settings(), &shards)?;
        let service =
            LocalMetadataService::spawn(Box::new(self.meta), META_REQUESTS).map_err(fail)?;
        Ok((shards, metadata, service))
    }

    /// Records the settings of this startup, which the next startup must not weaken by mistake.
    fn store_record(&mut self, dir: &Path) -> Result<(), LocalMetadataError> {
        copy_record(dir, &self.record);
        if !self.is_record_new {
            return Ok(());
        }
        match self
            .meta
            .put(Table::Settings.all(), self.record.clone(), None)
        {
            // Continue despite a full disk, because only a running broker can free space.
            Err(error @ LocalMetadataError::Full(_)) => {
                tracing::warn!("the settings are not recorded until the next start: {error}");
                self.meta.recover()
            }
            outcome => outcome.map(drop),
        }
    }
}

/// Opens the metadata store, and checks the settings against those recorded by the previous
/// startup. Changes no key.
pub(super) fn open_metadata(
    data: &DataDir,
    settings: &Settings,
    profile: &Profile,
) -> Result<(OpenedMetadataStore, StoredSettingOverrides), StartError> {
    let dir = data.path();
    let fail = |cause: LocalMetadataError| StartError::metadata(dir, &cause);
    let meta = RedbMetadataStore::open(&dir.join("meta.redb")).map_err(fail)?;
    check_epoch(&meta, data).map_err(|cause| StartError::DataDir {
        path: dir.to_path_buf(),
        cause,
    })?;
    let used = meta.get(Table::Bootstrapped.all()).map_err(fail)?.is_some();
    let mut overrides = BTreeMap::new();
    for (key, found) in meta.list(Table::DynamicSetting.all()).map_err(fail)? {
        let name = Table::DynamicSetting.name(&key).unwrap_or_default();
        let text = String::from_utf8_lossy(&found.value);
        overrides.insert(name.to_owned(), text.into_owned());
    }
    let stored = meta
        .get(Table::Settings.all())
        .map_err(fail)?
        .map(|it| it.value);
    let record = Record::admit(stored.as_deref(), &overrides, settings, profile);
    let record = record.map_err(|cause| StartError::DataDir {
        path: dir.to_path_buf(),
        cause,
    })?;
    let opened = OpenedMetadataStore {
        meta,
        is_record_new: record.is_some(),
        record: record.map(Bytes::from).or(stored).unwrap_or_default(),
        used,
    };
    Ok((opened, overrides))
}

/// Writes a copy of the recorded settings to a file, for a repair that must rebuild the metadata. A
/// failure does not abort the startup, because only a running broker can free disk space.
fn copy_record(dir: &Path, record: &[u8]) {
    let file = dir.join(record::COPY);
    let is_current = file.is_file() && std::fs::read(&file).is_ok_and(|it| it == record);
    if !is_current
        && let Err(error) = vela_log_io::file::write_atomically(dir, record::COPY, &[record])
    {
        tracing::warn!(
            "{} is not written until the next start: {error}",
            file.display()
        );
    }
}

/// Loads the metadata that every engine keeps in memory. All shards must be open first, because the
/// bootstrap marker written here tells the next startup that they exist.
fn load_metadata(
    meta: &mut RedbMetadataStore,
    dir: &Path,
    settings: &Settings,
    shards: &[RecoveredShardState],
) -> Result<PerCoreMetadataCache, StartError> {
    let fail = |cause: LocalMetadataError| StartError::metadata(dir, &cause);
    bootstrap(meta, &settings.cluster_name).map_err(fail)?;
    let topics = || {
        shards
            .iter()
            .flat_map(|shard| grace::holdings(&shard.state))
    };
    let has_messages = topics().any(|topic| topic.bytes > 0);
    let retaining = grace::begin(meta, has_messages).map_err(fail)?;
    let mut metadata = PerCoreMetadataCache::default();
    for table in Table::loaded() {
        for (key, found) in meta.list(table.all()).map_err(fail)? {
            metadata.apply(&key, Some(&found.value), &settings.cluster_name);
        }
    }
    grace::announce(
        &metadata,
        &retaining,
        topics(),
        settings.policy_grace_minutes,
    );
    Ok(metadata)
}

/// Gives a new data directory the cluster, tenants and namespaces of a Pulsar standalone. They are not recreated if
/// they are deleted later.
fn bootstrap(meta: &mut RedbMetadataStore, cluster: &str) -> Result<(), LocalMetadataError> {
    if meta.get(Table::Bootstrapped.all())?.is_some() {
        return Ok(());
    }
    for (key, value) in first_keys(cluster) {
        match meta.put(&key, value, Some(0)) {
            Ok(_) | Err(LocalMetadataError::Conflict { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns the initial metadata of a new data directory or cluster, in the order in which it must
/// be written.
pub(super) fn first_keys(cluster: &str) -> Vec<(String, Bytes)> {
    let tenant = serde_json::json!({ "adminRoles": [], "allowedClusters": [cluster] }).to_string();
    let mut keys = vec![(Table::Cluster.key(cluster), "{}".to_owned())];
    for namespace in NAMESPACES {
        keys.push((Table::Namespace.key(namespace), "{}".to_owned()));
    }
    for name in TENANTS {
        keys.push((Table::Tenant.key(name), tenant.clone()));
    }
    // The bootstrap marker is written last, so that the next startup resumes an interrupted
    // bootstrap.
    keys.push((Table::Bootstrapped.all().to_owned(), "1".to_owned()));
    keys.into_iter()
        .map(|(key, value)| (key, value.into()))
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use vela_engine::name::TopicName;

    /// Startup loads every kind of metadata that an engine applies on change.
    #[test]
    fn a_start_loads_policies_of_namespaces_and_topics() {
        let dir = tempfile::tempdir().unwrap();
        let mut meta = RedbMetadataStore::open(&dir.path().join("meta.redb")).unwrap();
        for (key, value) in [
            ("namespace/a/b", r#"{"max_topics_per_namespace":3}"#),
            ("topic-policies/persistent/a/b/t", r#"{"maxProducers":7}"#),
            ("partitioned/persistent/a/b/p", "4"),
        ] {
            meta.put(key, Bytes::from(value), None).unwrap();
        }
        let metadata = load_metadata(&mut meta, dir.path(), &Settings::default(), &[]).unwrap();
        let topic = TopicName::parse("persistent://a/b/t").unwrap();
        let own = metadata.topic_policy(&topic).unwrap();
        assert_eq!(own.set.max_producers, Some(7));
        assert_eq!(metadata.namespace("a/b").unwrap().set.max_topics, Some(3));
        assert_eq!(metadata.partitions("persistent://a/b/p"), Some(4));
    }
}
