//! Starts the threads of a node.

use std::sync::mpsc::sync_channel;

use vela_cluster::files::{Files, Lane, LaneEnd};
use vela_cluster::format::ClusterRecord;
use vela_cluster::points::Schedule;
use vela_cluster::{Config, DetourConfig, End, Handle, Host, Node, Stores};
use vela_config::Settings;
use vela_object_store::{Bucket, Error};
use vela_object_store_io::Report;
use vela_system::Niceness;

use crate::{MetadataStore, Store};

/// The journal leaves the store of `journalUrl` when a write has had no answer for so long, milliseconds.
const DETOUR_TIMEOUT_MS: u64 = 500;

/// Bytes of memory that each thread has for what it has read from the bucket.
#[derive(Clone, Copy, Debug)]
pub struct Caches {
    /// For consumers.
    pub reads: usize,
    /// For sorts and merges.
    pub jobs: usize,
    /// The number of threads of either kind.
    pub threads: usize,
}

/// A node that is running. Its threads end with it.
#[derive(Debug)]
pub struct Running {
    /// The way to it.
    pub handle: Handle,
}

/// Starts a thread with a runtime. `begin` makes what the caller gets, and the thread's work.
fn spawn<T: Send + 'static, F: Future<Output = ()>>(
    name: &str,
    begin: impl FnOnce() -> Result<(T, F), Error> + Send + 'static,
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
    report: &Report,
    cache: usize,
    gives_way: bool,
) -> Result<Lane<Store>, String> {
    let (settings, report) = (settings.clone(), report.clone());
    spawn(name, move || {
        if gives_way {
            vela_system::give_way_to_cores(Niceness::Background);
        }
        let (lane, end): (_, LaneEnd<_>) = Lane::new();
        Ok((
            lane,
            Files::new(Store::counted_in(&settings, report)?, cache).serve(end),
        ))
    })
}

fn detour(settings: &Settings, url: String) -> DetourConfig {
    DetourConfig {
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

/// The URL of the journal's bucket, and its detour.
fn route(
    settings: &Settings,
    storage: &Store,
    record: &ClusterRecord,
) -> Result<(String, Option<DetourConfig>), Error> {
    match storage.journal_url(record.id)? {
        // Only the bucket that the cluster was founded with has whole journals.
        url if url.is_empty() || url == record.journal_url => Ok((url, None)),
        url => {
            tokio::task::spawn_local(storage.open(&url)?.keep_tending());
            Ok((String::new(), Some(detour(settings, url))))
        }
    }
}

/// Starts a node, which joins the cluster of this record. `ended` is called on its thread.
///
/// The arguments are boxed because a generic function would compile the whole cluster into the calling crate.
///
/// # Errors
/// A text for the operator if a thread or a client cannot be made.
pub fn start(
    settings: &Settings,
    (config, caches): (Config, Caches),
    (record, report): (&ClusterRecord, &Report),
    host: Box<dyn Host<Bucket = Store, CoordinationStore = MetadataStore> + Send>,
    ended: Box<dyn FnOnce(End) + Send>,
) -> Result<Running, String> {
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
    // Publishes wait for rounds, so they keep the priority of the cores.
    let writes = lanes("vela-uploads", caches.jobs, false)?;
    let (settings, record, report) = (settings.clone(), record.clone(), report.clone());
    spawn("vela-journal", move || {
        vela_object_store_io::spread_connections("vela-send", caches.threads)?;
        let etcd = MetadataStore::new(&settings).map_err(Error::Refused)?;
        if let MetadataStore::Etcd(checker) =
            MetadataStore::new(&settings).map_err(Error::Refused)?
        {
            tokio::spawn(checker.check_versions());
        }
        let storage = Store::counted_in(&settings, report)?;
        let (bucket_url, detour) = route(&settings, &storage, &record)?;
        let journal = storage.open(&bucket_url)?;
        let node = Node::new(
            config,
            Stores {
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
        node.set_schedule(Schedule {
            interval_ms: settings.backup_interval_seconds * 1000,
            retention_ms: settings.backup_retention_seconds * 1000,
        });
        Ok((
            Running {
                handle: node.handle(),
            },
            async { ended(node.run().await) },
        ))
    })
}
