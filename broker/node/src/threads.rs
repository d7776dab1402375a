//! Starts the threads of a node.

use std::sync::mpsc::sync_channel;

use vela_cluster::files::{Files, Lane, LaneEnd};
use vela_cluster::format::ClusterRecord;
use vela_cluster::points::Schedule;
use vela_cluster::{Config, DetourConfig, End, Handle, Host, Node, Stores};
use vela_config::Settings;
use vela_objects::{Bucket, Error};
use vela_s3::Report;
use vela_system::Niceness;

use crate::{EtcdClient, Store};

/// The journal leaves the store of `journalUrl` when a write has had no answer for so long, milliseconds.
const DETOUR_TIMEOUT_MS: u64 = 500;

/// Bytes of memory for what was read from the bucket.
#[derive(Clone, Copy, Debug)]
pub struct Caches {
    /// For consumers.
    pub reads: usize,
    /// For sorts and merges.
    pub jobs: usize,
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
        if let Err(error) = vela_s3::run(work) {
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

/// Starts a node, which joins its cluster. `ended` is called on its thread.
///
/// # Errors
/// A text for the operator if a thread or a client cannot be made.
pub fn start<H: Host<Bucket = Store, Etcd = EtcdClient> + Send>(
    settings: &Settings,
    (config, caches): (Config, Caches),
    (record, report): (&ClusterRecord, &Report),
    host: H,
    ended: impl FnOnce(End) + Send + 'static,
) -> Result<Running, String> {
    let reads = lane("vela-reads", settings, report, caches.reads, true)?;
    // Publishes wait for rounds, so they keep the priority of the cores.
    let writes = lane("vela-uploads", settings, report, caches.jobs, false)?;
    let (settings, record, report) = (settings.clone(), record.clone(), report.clone());
    spawn("vela-journal", move || {
        let etcd = EtcdClient::new(&settings).map_err(Error::Refused)?;
        let checker = EtcdClient::new(&settings).map_err(Error::Refused)?;
        tokio::spawn(checker.check_versions());
        let storage = Store::counted_in(&settings, report)?;
        // Only the bucket that the cluster was founded with has whole journals.
        let (bucket_url, detour_url) = match storage.journal_url(record.id)? {
            url if url == record.journal_url => (url, String::new()),
            url => (String::new(), url),
        };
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
        if !detour_url.is_empty() {
            tokio::task::spawn_local(storage.open(&detour_url)?.keep_tending());
            node.set_detour(detour(&settings, detour_url));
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
