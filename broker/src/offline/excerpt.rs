//! Some topics of a restore point, in a data directory of their own, and a private broker that serves them.

use std::cell::Cell;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

use vela_config::{Definition, Effective, Settings};
use vela_engine::admin::transactions::COORDINATOR_TOPIC;
use vela_engine::name::{TopicName, topic_of_stored};
use vela_metadata::Table;
use vela_node::copy::{At, Source};
use vela_runtime::StartError;
use vela_security::authentication::bootstrap;
use vela_store::lock::{AUTH_FOLDER, Filling};
use vela_store::reshard::Progress;

type Outcome<T> = Result<T, Box<dyn Error>>;

/// Only this process can sign in, nothing leaves, and nothing expires.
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
/// The operator's settings that it takes.
const INHERITED: [&str; 4] = ["clusterName", "maxMessageSize", "memoryLimit", "ioUring"];
/// Without intents, which would go on deleting, and without settings.
const TABLES: [Table; 7] = [
    Table::Tenant,
    Table::Namespace,
    Table::Partitioned,
    Table::TopicPolicies,
    Table::Schema,
    Table::SchemaVersion,
    Table::Bootstrapped,
];

/// The data directory.
pub(crate) struct Excerpt(Effective);

impl Excerpt {
    pub(crate) fn new(operator: &Settings, dir: &Path) -> Outcome<Self> {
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

    /// Fills it from the bucket of `operator`. Returns the time of the point, and whether that has a wanted topic.
    pub(crate) fn fetch(
        &self,
        operator: &Settings,
        at: &At,
        is_wanted: &dyn Fn(&TopicName) -> bool,
        progress: Progress<'_>,
    ) -> Outcome<(u64, bool)> {
        let settings = &self.0.settings;
        let filling = Filling::lock(Path::new(&settings.data_dir))?;
        let mut source = Source::open(operator, Some(at), &[])?;
        let cluster = Table::Cluster.key(&settings.cluster_name);
        source
            .metadata
            .retain(|(key, _)| *key == cluster || TABLES.iter().any(|it| it.has(key)));
        if !source.metadata.iter().any(|(key, _)| *key == cluster) {
            return Err(format!(
                "the bucket knows no cluster {:?}: give the brokers' --cluster-name",
                settings.cluster_name
            )
            .into());
        }
        let is_found = Cell::new(false);
        let is_kept = |stored: &str| {
            let is_wanted = TopicName::parse_public(topic_of_stored(stored))
                .is_ok_and(|it| it.segment().is_none() && is_wanted(&it));
            is_found.update(|it| it || is_wanted);
            // The coordinators end the transactions that were open.
            is_wanted || stored.starts_with(COORDINATOR_TOPIC)
        };
        super::copy::fill(settings, filling, &source, 1, &is_kept, progress)?;
        Ok((source.id.wall_ms, is_found.get()))
    }

    /// Starts the broker in this process.
    pub(crate) fn serve(mut self) -> Outcome<PrivateBroker> {
        let auth = std::path::absolute(&self.0.settings.data_dir)?.join(AUTH_FOLDER);
        // Without the folder, a directory that has data would stay open.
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
        Ok(PrivateBroker {
            url: url.into(),
            admin_url: admin_url.into(),
            token: auth.join("admin.token"),
            thread,
        })
    }
}

pub(crate) struct PrivateBroker {
    pub(crate) url: String,
    pub(crate) admin_url: String,
    pub(crate) token: PathBuf,
    thread: JoinHandle<Result<bool, StartError>>,
}

impl PrivateBroker {
    /// It takes the signals of the process.
    pub(crate) fn has_stopped(&self) -> bool {
        self.thread.is_finished()
    }

    pub(crate) fn stop(self) -> Outcome<()> {
        if !self.has_stopped() {
            signal_hook::low_level::raise(signal_hook::consts::SIGTERM)?;
        }
        join(self.thread)
    }
}

fn join(thread: JoinHandle<Result<bool, StartError>>) -> Outcome<()> {
    thread
        .join()
        .map_err(|_| "the private broker has panicked")??;
    Ok(())
}
