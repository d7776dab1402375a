//! Starts the threads of a broker's cluster node.

use std::sync::mpsc::sync_channel;

use vela_cluster::files::{BucketFileService, ShardFileTaskReceiver, ShardFileTaskSender};
use vela_cluster::format::ClusterRecord;
use vela_cluster::points::RestorePointSchedule;
use vela_cluster::{
    ClusterNode, ClusterNodeConfig, ClusterNodeEnvironment, ClusterNodeExitReason,
    ClusterNodeHandle, LowLatencyStoreConfig, NodeStorageClients,
};
use vela_config::Settings;
use vela_object_store::{Bucket, ObjectStoreError};
use vela_object_store_io::BucketStatusHandle;
use vela_system::ThreadNiceness;

use crate::{BucketOrDatabaseClient, MetadataStore};

/// Timeout in milliseconds for a write to the `journalUrl` store. After a timeout, the broker
/// writes its journal (write-ahead log) to the storage bucket instead.
const DETOUR_TIMEOUT_MS: u64 = 500;

/// The sizes of the per-thread caches for data read from the bucket.
#[derive(Clone, Copy, Debug)]
pub struct ReadCacheSizes {
    /// Cache size in bytes of each thread that reads for consumers.
    pub reads: usize,
    /// Cache size in bytes of each thread that runs background sort jobs and table merges.
    pub jobs: usize,
    /// The number of threads that read for consumers, and also the number that run background jobs.
    pub threads: usize,
}

/// A running cluster node. Its threads exit when the node stops.
#[derive(Debug)]
pub struct RunningClusterNode {
    /// The handle for communicating with the node.
    pub handle: ClusterNodeHandle,
}

/// Starts a thread with an async runtime. `begin` runs on that thread, and returns a value for the
/// caller and the future that the thread then runs.
fn spawn<T: Send + 'static, F: Future<Output = ()>>(
    name: &str,
    begin: impl FnOnce() -> Result<(T, F), ObjectStoreError> + Send + 'static,
) -> Result<T, String> {
    let (sender, begun) = sync_channel(1);
    let run = move || {
        let work = async {
            let (made, work) = begin()?;
            drop(sender.send(Ok(made)));
            work.await;
            Ok(())
        };
        if let Err(error) = vela_object_store_io::run(work) {
            drop(sender.send(Err(error.to_string())));
        }
    };
    let fail = |error: &dyn std::fmt::Display| format!("cannot start the thread {name}: {error}");
    std::thread::Builder::new()
        .name(name.into())
        .spawn(run)
        .map_err(|error| fail(&error))?;
    begun.recv().map_err(|error| fail(&error))?
}

fn lane(
    name: &str,
    settings: &Settings,
    report: &BucketStatusHandle,
    cache: usize,
    gives_way: bool,
) -> Result<ShardFileTaskSender<BucketOrDatabaseClient>, String> {
    let (settings, report) = (settings.clone(), report.clone());
    spawn(name, move || {
        if gives_way {
            vela_system::lower_thread_priority(ThreadNiceness::Background);
        }
        let (lane, end): (_, ShardFileTaskReceiver<_>) = ShardFileTaskSender::new();
        Ok((
            lane,
            BucketFileService::new(
                BucketOrDatabaseClient::counted_in(&settings, report)?,
                cache,
            )
            .serve(end),
        ))
    })
}

fn detour(settings: &Settings, url: String) -> LowLatencyStoreConfig {
    LowLatencyStoreConfig {
        url,
        beat_ms: settings.journal_interval_millis,
        bytes_per_second_max: match settings.journal_is_database() {
            true => settings.journal_database_max_byte_rate,
            false => 0,
        },
        timeout_ms: DETOUR_TIMEOUT_MS,
        return_ms: settings.journal_database_retry_seconds * 1000,
    }
}

/// Returns the URL of the journal's bucket, and the configuration of the faster store (such as
/// PostgreSQL) that the journal prefers, if any.
fn route(
    settings: &Settings,
    storage: &BucketOrDatabaseClient,
    record: &ClusterRecord,
) -> Result<(String, Option<LowLatencyStoreConfig>), ObjectStoreError> {
    match storage.journal_url(record.id)? {
        // Only the bucket that the cluster was created with holds complete write-ahead journals.
        // Any other `journalUrl` is a low-latency store, with the storage bucket as the fallback.
        url if url.is_empty() || url == record.journal_url => Ok((url, None)),
        url => {
            tokio::task::spawn_local(storage.open(&url)?.keep_tending());
            Ok((String::new(), Some(detour(settings, url))))
        }
    }
}

/// Starts a cluster node, which joins the cluster described by `record`. `ended` is called on the
/// node's thread when the node stops.
///
/// The arguments are boxed because a generic function would compile all cluster code into the
/// calling crate.
///
/// # Errors
/// Returns a message for the operator if a thread or a client cannot be created.
pub fn start(
    settings: &Settings,
    (config, caches): (ClusterNodeConfig, ReadCacheSizes),
    (record, report): (&ClusterRecord, &BucketStatusHandle),
    host: Box<
        dyn ClusterNodeEnvironment<
                Bucket = BucketOrDatabaseClient,
                CoordinationStore = MetadataStore,
            > + Send,
    >,
    ended: Box<dyn FnOnce(ClusterNodeExitReason) + Send>,
) -> Result<RunningClusterNode, String> {
    let lanes = |name: &str, cache, gives_way| {
        let one = |number| {
            lane(
                &format!("{name}-{number}"),
                settings,
                report,
                cache,
                gives_way,
            )
        };
        let mut all = one(0)?;
        (1..caches.threads).try_for_each(|number| one(number).map(|it| all.widen(it)))?;
        Ok::<_, String>(all)
    };
    let reads = lanes("vela-reads", caches.reads, true)?;
    // Publishes can wait for the periodic upload of log segments, so the upload threads keep the
    // same priority as the core threads.
    let writes = lanes("vela-uploads", caches.jobs, false)?;
    let (settings, record, report) = (settings.clone(), record.clone(), report.clone());
    spawn("vela-journal", move || {
        vela_object_store_io::spread_connections("vela-send", caches.threads)?;
        let etcd = MetadataStore::new(&settings).map_err(ObjectStoreError::Refused)?;
        if let MetadataStore::Etcd(checker) =
            MetadataStore::new(&settings).map_err(ObjectStoreError::Refused)?
        {
            tokio::spawn(checker.check_versions());
        }
        let storage = BucketOrDatabaseClient::counted_in(&settings, report)?;
        let (bucket_url, detour) = route(&settings, &storage, &record)?;
        let journal = storage.open(&bucket_url)?;
        let node = ClusterNode::new(
            config,
            NodeStorageClients {
                etcd,
                journal,
                reads,
                writes,
            },
            host,
        );
        node.set_journal_url(bucket_url);
        if let Some(detour) = detour {
            node.set_detour(detour);
        }
        node.set_schedule(RestorePointSchedule {
            interval_ms: settings.backup_interval_seconds * 1000,
            retention_ms: settings.backup_retention_seconds * 1000,
        });
        Ok((
            RunningClusterNode {
                handle: node.handle(),
            },
            async { ended(node.run().await) },
        ))
    })
}
