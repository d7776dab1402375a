//! Extracts selected topics of a restore point into a separate data directory, and serves them from
//! a private in-process broker, for `vela undelete`.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

use bytes::Bytes;
use vela_cluster_io::copy::{RestorePointSource, RestoreTimeArg};
use vela_config::{Definition, Effective, Settings};
use vela_engine::admin::transactions::COORDINATOR_TOPIC;
use vela_engine::name::topic_of_stored;
use vela_log_io::lock::{AUTH_FOLDER, CopyTargetDir};
use vela_log_io::reshard::CopyProgressCallback;
use vela_metadata::Table;
use vela_runtime::StartError;
use vela_security::authentication::bootstrap;

type PartialRestoreResult<T> = Result<T, Box<dyn Error>>;

/// The settings of the temporary in-process broker that serves the restored topics: only this
/// process can authenticate, nothing is replicated, and no message expires.
const PRIVATE: [(&str, &str); 18] = [
    ("bindAddress", "127.0.0.1"),
    ("brokerServicePort", "0"),
    ("webServicePort", "0"),
    ("cores", "1"),
    ("logLevel", "error"),
    ("authenticationBootstrap", "true"),
    ("authenticateMetricsEndpoint", "true"),
    ("replicationEnabled", "false"),
    ("defaultRetentionTimeInMinutes", "-1"),
    ("defaultRetentionSizeInMB", "-1"),
    ("backlogQuotaCheckEnabled", "false"),
    ("brokerServiceCompactionMonitorIntervalInSeconds", "0"),
    ("brokerDeleteInactiveTopicsEnabled", "false"),
    ("brokerDeleteInactiveTopicsFrequencySeconds", "365d"),
    ("retentionCheckIntervalInSeconds", "365d"),
    ("messageExpiryCheckIntervalInMinutes", "365d"),
    ("subscriptionExpiryCheckIntervalInMinutes", "365d"),
    ("allowAutoTopicCreation", "false"),
];
/// The settings that the temporary in-process broker of `vela undelete` inherits from the
/// operator's configuration.
const INHERITED: [&str; 4] = ["clusterName", "maxMessageSize", "memoryLimit", "ioUring"];

/// The topics selected from one restore point.
#[derive(Default)]
pub(crate) struct SelectedRestorePointTopics {
    /// The restore point's time, in milliseconds since the Unix epoch.
    pub(crate) wall_ms: u64,
    /// The full names of the selected partitions and non-partitioned topics.
    pub(crate) partitions: BTreeSet<String>,
    /// The metadata keys of the selected topics, and of their namespace and tenant.
    pub(crate) metadata: BTreeMap<String, Bytes>,
}

/// Opens the restore point with this timestamp.
pub(crate) fn open_point(
    settings: &Settings,
    wall_ms: u64,
) -> PartialRestoreResult<RestorePointSource> {
    let text = wall_ms.to_string();
    RestorePointSource::open(settings, Some(&RestoreTimeArg { text, wall_ms }), &[])
}

/// A temporary data directory with selected topics from a restore point, represented by its broker
/// settings.
pub(crate) struct PartialRestoreDirectory(Effective);

impl PartialRestoreDirectory {
    pub(crate) fn new(operator: &Settings, dir: &Path) -> PartialRestoreResult<Self> {
        let value = |it: &'static Definition| match it.name {
            "dataDir" => Some(dir.display().to_string()),
            name if INHERITED.contains(&name) => Some(it.get(operator)),
            name => PRIVATE
                .iter()
                .find(|it| it.0 == name)
                .map(|it| it.1.to_owned()),
        };
        let mut effective = vela_config::resolve(&value, &|_| None)?;
        effective.settings.ignores_policies = true;
        Ok(Self(effective))
    }

    /// Fills the data directory with the selected topics, from the backup that the `operator`
    /// settings name.
    pub(crate) fn fetch(
        &self,
        operator: &Settings,
        selection: SelectedRestorePointTopics,
        progress: CopyProgressCallback<'_>,
    ) -> PartialRestoreResult<()> {
        let settings = &self.0.settings;
        let filling = CopyTargetDir::lock(Path::new(&settings.data_dir))?;
        let mut source = open_point(operator, selection.wall_ms)?;
        let cluster = Table::Cluster.key(&settings.cluster_name);
        // Keep only the metadata keys that every broker needs. In particular, drop the settings and
        // the records of unfinished admin operations, which would resume the topic's deletion.
        let system = [
            Table::Tenant.key("pulsar"),
            Table::Namespace.key("pulsar/system"),
            Table::Partitioned.topic_key(COORDINATOR_TOPIC),
        ];
        source.metadata.retain(|(key, _)| {
            *key == cluster || Table::Bootstrapped.has(key) || system.contains(key)
        });
        if !source.metadata.iter().any(|(key, _)| *key == cluster) {
            return Err(format!(
                "the bucket knows no cluster {:?}: give the brokers' --cluster-name",
                settings.cluster_name
            )
            .into());
        }
        source.metadata.extend(selection.metadata);
        // Also copy the transaction coordinators' topics, so that they finish the transactions that
        // were open.
        let is_kept = |stored: &str| {
            selection.partitions.contains(topic_of_stored(stored))
                || stored.starts_with(COORDINATOR_TOPIC)
        };
        super::copy::fill(settings, filling, &source, 1, &is_kept, progress)?;
        Ok(())
    }

    /// Starts a private broker on the data directory, in this process.
    pub(crate) fn serve(mut self) -> PartialRestoreResult<UndeleteSourceBrokerHandle> {
        let auth = std::path::absolute(&self.0.settings.data_dir)?.join(AUTH_FOLDER);
        // Create the `auth` folder: without it, `authenticationBootstrap` would leave
        // authentication disabled for a directory that has data.
        std::fs::create_dir_all(&auth)?;
        crate::logging::set_level(self.0.settings.log_level);
        bootstrap::apply(&mut self.0)?;
        let (announce, announced) = crossbeam_channel::bounded(1);
        let serve = move || {
            vela_runtime::serve(&self.0.settings, crate::runtime::COMMIT, &|urls| {
                drop(announce.send(urls.to_owned()))
            })
        };
        let thread = std::thread::Builder::new()
            .name("vela-excerpt".into())
            .spawn(serve)?;
        let urls = announced.recv().unwrap_or_default();
        let Some((url, admin_url)) = urls.split_once(' ') else {
            join(thread)?;
            return Err("it was interrupted".into());
        };
        Ok(UndeleteSourceBrokerHandle {
            url: url.into(),
            admin_url: admin_url.into(),
            token: auth.join("admin.token"),
            thread,
        })
    }
}

pub(crate) struct UndeleteSourceBrokerHandle {
    pub(crate) url: String,
    pub(crate) admin_url: String,
    pub(crate) token: PathBuf,
    thread: JoinHandle<Result<bool, StartError>>,
}

impl UndeleteSourceBrokerHandle {
    /// Returns whether the private broker has stopped, which happens when the process receives a
    /// termination signal.
    pub(crate) fn has_stopped(&self) -> bool {
        self.thread.is_finished()
    }

    pub(crate) fn stop(self) -> PartialRestoreResult<()> {
        if !self.has_stopped() {
            signal_hook::low_level::raise(signal_hook::consts::SIGTERM)?;
        }
        join(self.thread)
    }
}

fn join(thread: JoinHandle<Result<bool, StartError>>) -> PartialRestoreResult<()> {
    thread
        .join()
        .map_err(|_| "the temporary broker has panicked")??;
    Ok(())
}
