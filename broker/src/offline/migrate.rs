//! `vela migrate`: copies a data directory into a new cluster. The directory stays usable.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::Path;

use bytes::Bytes;
use vela_base::format::Format;
use vela_cluster::format::ClusterRecord;
use vela_cluster::import::{EXISTS, check_metadata};
use vela_cluster_io::copy::CopyTargetCluster;
use vela_config::Settings;
use vela_config::record::Record;
use vela_engine::name::shard_of_stored;
use vela_log_io::lock::{AUTH_FOLDER, DataDir};
use vela_log_io::meta::{LocalMetadataStore, VersionedValue};
use vela_log_io::reshard::{ReshardPlan, staging};
use vela_metadata::keys::{Table, is_copied};
use vela_schema::{SchemaId, SchemaRecord};

use super::reshard::{
    inspect_directory, inspect_metadata, log_progress, open_directory, open_metadata,
};

const NO_CLUSTER: &str = "name the new cluster with --storage-url and --metadata-store-url";

/// Migrates `settings.data_dir` into the cluster, or resumes an interrupted migration. Returns a
/// summary.
///
/// # Errors
/// Fails if the settings name no cluster or a cluster that is in use, or if a read or write fails.
pub fn migrate(settings: &Settings) -> Result<String, Box<dyn Error>> {
    if !settings.is_cluster() {
        return Err(NO_CLUSTER.into());
    }
    let (settings, path) = (&of_command(settings), Path::new(&settings.data_dir));
    let data = open_directory(path, 1)?;
    let mut meta = open_metadata(&data)?;
    let bucket = vela_backup_io::offloaded(&with_own_bucket(settings, &data), &data)?;
    let metadata = &migrated_keys(&data, meta.list("")?);

    let record = find_cluster(
        settings,
        None,
        metadata,
        vela_cluster_io::copy::check_target,
    )?;
    if !record.migrating && !staging::exists(&data) {
        return Err(EXISTS.into());
    }
    let shards = record.shards;
    let plan = ReshardPlan::of_directory(&data, bucket.as_ref(), shards, &|name| {
        shard_of_stored(name, shards)
    })?;
    // Create the cluster only after all checks, and with the shards that the plan has.
    let settings = &Settings {
        shards,
        ..settings.clone()
    };
    let record = open_cluster(settings, data.format(), None, metadata)?;
    if !record.migrating && !staging::exists(&data) {
        return Err(EXISTS.into());
    }
    let (token, floors) = plan.begin(&data, &mut meta)?;
    let cluster = CopyTargetCluster {
        settings,
        record,
        token,
        floors,
        metadata,
    };
    let copied =
        vela_object_store_io::run(async { Ok(cluster.fill(plan, &log_progress()).await) })??;
    staging::remove(&data)?;
    let shards = vela_base::counted(shards, "shard");
    Ok(format!(
        "The cluster has {} entries in {shards}, {} of them uploaded by this run, and {} keys of \
         metadata. Start its brokers with the same --storage-url and --metadata-store-url, and with \
         the settings of the single broker. For tokens, give each --authentication-bootstrap and the \
         key as --token-secret-key. {} is unchanged, and does not receive the cluster's new messages.",
        copied.summary.entries,
        copied.shards,
        metadata.len(),
        path.display()
    ))
}

/// Describes what [`migrate`] would do, for a dry run.
pub(crate) fn plan_migration(settings: &Settings) -> Result<String, Box<dyn Error>> {
    if !settings.is_cluster() {
        return Err(NO_CLUSTER.into());
    }
    let (settings, dir) = (&of_command(settings), &settings.data_dir);
    let data = inspect_directory(Path::new(dir))?;
    let metadata = migrated_keys(&data, inspect_metadata(&data)?.entries);
    let bucket = vela_backup_io::offloaded(&with_own_bucket(settings, &data), &data)?;
    let record = find_cluster(
        settings,
        None,
        &metadata,
        vela_cluster_io::copy::check_target,
    )?;
    if !record.migrating && !staging::exists(&data) {
        return Err(EXISTS.into());
    }
    let shard_of = |name: &str| shard_of_stored(name, record.shards);
    let plan = ReshardPlan::of_directory(&data, bucket.as_ref(), record.shards, &shard_of)?;
    Ok(format!(
        "This would copy {} and {} keys of metadata from {dir} into a new cluster with {}.",
        vela_base::counted(plan.topic_count(), "topic"),
        metadata.len(),
        vela_base::counted(record.shards, "shard")
    ))
}

fn with_own_bucket(settings: &Settings, data: &DataDir) -> Settings {
    Settings {
        // Ignore damage to the record of which object store bucket the directory uses. It matters
        // only if files are offloaded, and is reported in that case.
        storage_url: data.binding().ok().map(|it| it.url),
        ..settings.clone()
    }
}

/// Converts the `stored` metadata keys of the data directory to the new cluster's metadata.
fn migrated_keys(
    data: &DataDir,
    stored: impl IntoIterator<Item = (String, VersionedValue)>,
) -> Vec<(String, Bytes)> {
    let keys = stored.into_iter().map(|(key, it)| (key, it.value));
    let mut keys = split_schemas(keys);
    if data.path().join(AUTH_FOLDER).is_dir() {
        keys.entry(Table::Settings.all().into())
            .or_insert_with(|| Record::of_bootstrap().encode().into());
    }
    copied_keys(keys.into_iter(), true)
}

/// Splits schema records into one key per version. A schema that has not changed since a
/// format before 11 still has all versions in one record, which may be too large for a cluster's
/// metadata store.
fn split_schemas(keys: impl Iterator<Item = (String, Bytes)>) -> BTreeMap<String, Bytes> {
    let mut all = BTreeMap::new();
    for (key, mut value) in keys {
        let record =
            SchemaId::from_key(&key).and_then(|id| SchemaRecord::read(id, value.clone()).ok());
        // The names of per-version schema keys derive from the schema record's metadata store
        // version. Use 1, which no record has in the new cluster, so that later keys cannot
        // collide.
        let change = record.map(|it| it.change(it.versions(), 1));
        if let Some(change) = change.filter(|it| !it.copies.is_empty()) {
            all.extend(change.copies);
            value = change.record;
        }
        all.insert(key, value);
    }
    all
}

/// Adapts cluster settings for an offline command, which needs no real advertised address because
/// no client connects.
pub(super) fn of_command(settings: &Settings) -> Settings {
    Settings {
        advertised_address: Some("localhost".into()),
        ..settings.clone()
    }
}

/// Returns the metadata for a copy of the installation, sorted by key and without the keys that are
/// valid only for the source.
pub(super) fn copied_keys(
    keys: impl Iterator<Item = (String, Bytes)>,
    is_cluster: bool,
) -> Vec<(String, Bytes)> {
    let mut keys = Vec::from_iter(keys.filter(|(key, _)| is_copied(key)));
    if let Some((_, value)) = keys.iter_mut().find(|(key, _)| Table::Settings.has(key)) {
        *value = Record::for_copy(value, is_cluster).into();
    }
    keys.sort();
    keys
}

/// Opens the target cluster for this metadata. A new cluster gets `usual_shards` shards, unless the
/// settings specify a number.
pub(super) fn open_cluster(
    settings: &Settings,
    format: Format,
    usual_shards: Option<u32>,
    metadata: &[(String, Bytes)],
) -> Result<ClusterRecord, Box<dyn Error>> {
    find_cluster(settings, usual_shards, metadata, |it| {
        vela_cluster_io::open_target(it, format)
    })
}

/// Performs the checks of [`open_cluster`] before and after calling `open`. A dry run passes a
/// read-only `open`.
pub(super) fn find_cluster(
    settings: &Settings,
    usual_shards: Option<u32>,
    metadata: &[(String, Bytes)],
    open: impl FnOnce(&Settings) -> Result<ClusterRecord, Box<dyn Error>>,
) -> Result<ClusterRecord, Box<dyn Error>> {
    check_metadata(metadata)?;
    // Require the same cluster name: tenants and policies refer to their cluster by name, and would
    // not apply under another name.
    let names = metadata
        .iter()
        .filter_map(|(key, _)| Table::Cluster.name(key));
    let (names, name) = (Vec::from_iter(names), settings.cluster_name.as_str());
    if !names.contains(&name) {
        return Err(format!(
            "the source knows no cluster {name:?}, only {names:?}: give the clusterName that it has"
        )
        .into());
    }
    let shards = usual_shards
        .filter(|_| settings.shards == 0)
        .unwrap_or(settings.shards);
    let target = Settings {
        shards,
        ..settings.clone()
    };
    let record = open(&target)?;
    match [0, record.shards].contains(&settings.shards) {
        true => Ok(record),
        false => Err(format!(
            "the cluster was made with {}: leave --shards out",
            vela_base::counted(record.shards, "shard")
        )
        .into()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing)]

    use vela_schema::{Schema, SchemaType, SchemaVersions, Strategy};

    use super::*;

    #[test]
    fn a_record_with_all_versions_is_split_into_a_key_for_each() {
        let mut versions = SchemaVersions::default();
        for kind in [SchemaType::String, SchemaType::Int32, SchemaType::Int64] {
            let schema = Schema {
                kind,
                data: Bytes::new(),
                properties: Vec::new(),
            };
            versions.put(schema, Strategy::AlwaysCompatible, 0).unwrap();
        }
        let key = Table::Schema.key("public/default/t");
        let split = split_schemas([(key.clone(), versions.write())].into_iter());
        assert_eq!(split.len(), 3);
        let id = SchemaId::from_key(&key).unwrap();
        let mut record = SchemaRecord::read(id, split[&key].clone()).unwrap();
        while let Some((number, key)) = record.missing() {
            record.fill(SchemaRecord::read_version(number, split[&key].clone()).ok());
        }
        assert_eq!(record.versions().write(), versions.write());
    }
}
