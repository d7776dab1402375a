//! `vela-client copy`: copies topics with their schemas and subscriptions from one cluster to another.
//!
//! Entries are passed on as they are stored, so batches, compression, chunks, encryption and publish times stay.

pub(super) mod args;
mod journal;
mod lifetimes;
mod link;
mod plan;
mod policies;
mod positions;
mod quotas;
mod reader;
mod regions;
mod schemas;
mod stats;
mod subscriptions;
#[cfg(test)]
mod tests;
mod topic;
mod writer;

use super::args::Connection;
use super::cluster::Cluster;
use super::fault::Fault;
use super::progress::Progress;
use super::{Failure, Interrupt};
use args::CopyTopics;
use plan::Pair;
use policies::Policies;
use reader::StoredEntry;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::task::JoinSet;
use topic::Transfer;

/// What the brokers' statistics call the producer and the consumers of a copy.
const NAME: &str = "vela-copy";
/// The first pause before another attempt. Each further one is twice as long.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// The exit code if the copy has ended, but the target's policies do not let it keep all messages.
const HAS_OMISSIONS: u8 = 3;
/// A file in `--state-dir` that keeps this outcome for the run that completes an interrupted copy.
const HAS_OMISSIONS_FILE: &str = "has-omissions";

/// What all topics of a run share.
struct Job {
    source: Cluster,
    target: Cluster,
    state_dir: PathBuf,
    /// Other producers may use the target.
    appends: bool,
    is_backlog_only: bool,
    is_quiet: bool,
    /// The target's policies keep some messages out, or discard them.
    has_omissions: AtomicBool,
    /// The policies that a dry run would have set so far, by `OWNER/NAME`.
    planned: Mutex<BTreeMap<String, Value>>,
    progress: Mutex<Progress>,
}

pub(super) async fn run(
    connection: &Connection,
    arguments: &CopyTopics,
    mut interrupt: Interrupt,
) -> Result<(), Failure> {
    let timeout = connection.operation_timeout;
    let source = Cluster::new("source", connection, &arguments.admin_url, timeout).await?;
    let mut target = Cluster::new(
        "target",
        &arguments.target.0,
        &arguments.to_admin_url,
        timeout,
    )
    .await?;
    target.is_dry_run = arguments.dry_run;
    let verb = if arguments.dry_run {
        "would copy"
    } else {
        "copied"
    };
    let job = Arc::new(Job {
        source,
        target,
        planned: Mutex::default(),
        is_quiet: connection.quiet,
        has_omissions: AtomicBool::new(false),
        state_dir: arguments.state_dir.clone(),
        appends: arguments.append,
        is_backlog_only: arguments.backlog_only,
        progress: Mutex::new(Progress::new(verb, connection.quiet, connection.json)),
    });
    let dir = &job.state_dir;
    let _lock = lock(dir)
        .map_err(|error| Failure::new(format!("--state-dir {}: {error}", dir.display())))?;
    let ended = interrupt
        .unless(copy_all(&job, arguments))
        .await
        .transpose()?;
    let progress = job.progress();
    progress.finish(interrupt.came());
    if arguments.dry_run {
        job.report(&"dry run", "nothing was changed");
    }
    match (ended, progress.failed) {
        (Some(()), 0) if job.take_omissions()? => Err(Failure {
            text: "the target's policies do not let it keep all messages".into(),
            code: HAS_OMISSIONS,
        }),
        (Some(()), 0) => Ok(()),
        _ if arguments.dry_run => Err(Failure::new("the copy would not be complete")),
        _ => Err(Failure::new(
            "the copy is not complete; the same command continues it",
        )),
    }
}

fn lock(dir: &Path) -> std::io::Result<File> {
    fs::create_dir_all(dir)?;
    let file = File::create(dir.join("lock"))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(std::io::Error::other("another copy is using it")),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// The topics to copy, and those that only get their messages once more: they were named, and never deleted.
async fn choose(job: &Job, arguments: &CopyTopics) -> Result<(Vec<Pair>, Vec<Pair>), Failure> {
    let (mut topics, mut survivors) = (Vec::new(), Vec::new());
    for pair in plan::topics(&job.source, arguments).await? {
        if !job.appends || !plan::has_survived(&job.source, &job.target, &pair).await? {
            topics.push(pair);
        } else if arguments
            .namespace
            .iter()
            .any(|it| it == pair.from.namespace())
        {
            job.warn(&pair.from, "was not deleted, and is left out");
        } else {
            survivors.push(Pair {
                has_survived: true,
                ..pair
            });
        }
    }
    Ok((topics, survivors))
}

/// A topic that fails is reported and counted, and the others go on.
async fn copy_all(job: &Arc<Job>, arguments: &CopyTopics) -> Result<(), Failure> {
    let mut running = JoinSet::new();
    let (topics, survivors) = choose(job, arguments).await?;
    for namespace in &arguments.namespace {
        match plan::scalable_topics(&job.source, namespace).await {
            Ok(names) => {
                for name in names {
                    job.warn(&name, "a scalable topic is not copied");
                }
            }
            Err(fault) => {
                let text = format!(
                    "may have scalable topics, which are not copied: {}",
                    fault.text
                );
                job.warn(namespace, &text);
            }
        }
    }
    let mut policies = Policies::prepare(job, arguments, &topics).await?;
    for topic in topics.iter().chain(&survivors) {
        let mut pause = FIRST_PAUSE;
        let partitions = loop {
            let create = async {
                let partitions = plan::create(job, topic).await?;
                if !topic.has_survived {
                    policies.before_messages(topic).await?;
                }
                Ok(partitions)
            };
            match create.await {
                Ok(partitions) => break partitions,
                Err(fault) if job.retry(topic, &fault, &mut pause).await => {}
                Err(_) => break Vec::new(),
            }
        };
        for pair in partitions {
            if running.len() >= usize::from(arguments.parallel) {
                running
                    .join_next()
                    .await
                    .transpose()
                    .map_err(std::io::Error::from)?;
            }
            running.spawn(Arc::clone(job).copy(pair));
        }
    }
    running.join_all().await;
    Ok(policies.finish(&topics).await?)
}

impl Job {
    async fn copy(self: Arc<Self>, pair: Pair) {
        let mut transfer = match Transfer::open(&self, &pair) {
            Ok(transfer) => transfer,
            Err(fault) => return self.fail(&pair, &fault),
        };
        let (mut pause, mut reached) = (FIRST_PAUSE, transfer.journal.positions.last_source());
        while let Err(fault) = transfer.run().await {
            let copied = transfer.journal.positions.last_source();
            if copied > reached {
                (pause, reached) = (FIRST_PAUSE, copied);
            }
            if !self.retry(&pair, &fault, &mut pause).await {
                return;
            }
        }
    }

    /// Waits before another attempt, or gives the topic up when the pause has outgrown the operation timeout.
    async fn retry(&self, pair: &Pair, fault: &Fault, pause: &mut Duration) -> bool {
        if !fault.transient || *pause > self.source.timeout {
            self.fail(pair, fault);
            return false;
        }
        self.warn(&pair.from, &format!("{}; trying again", fault.text));
        tokio::time::sleep(*pause).await;
        *pause *= 2;
        true
    }

    fn note_omission(&self) -> Result<(), Fault> {
        self.has_omissions.store(true, Ordering::Relaxed);
        let path = self.state_dir.join(HAS_OMISSIONS_FILE);
        match self.target.is_dry_run {
            true => Ok(()),
            false => {
                fs::write(&path, "").map_err(|error| Fault::permanent(error).at(path.display()))
            }
        }
    }

    fn take_omissions(&self) -> std::io::Result<bool> {
        let path = self.state_dir.join(HAS_OMISSIONS_FILE);
        let is_recorded = path.try_exists()?;
        if is_recorded && !self.target.is_dry_run {
            fs::remove_file(path)?;
        }
        Ok(is_recorded || self.has_omissions.load(Ordering::Relaxed))
    }

    fn fail(&self, pair: &Pair, fault: &Fault) {
        self.progress().failed += 1;
        self.warn(&pair.from, &format!("failed: {}", fault.text));
    }

    fn warn(&self, topic: &impl std::fmt::Display, text: &str) {
        // Names and the brokers' words must not steer the terminal.
        let line = format!("{topic}: {text}").replace(char::is_control, " ");
        let _ = writeln!(std::io::stderr().lock(), "vela-client: {line}");
    }

    /// Says what has changed in the target, or what would.
    fn report(&self, subject: &impl std::fmt::Display, text: &str) {
        if !self.is_quiet {
            self.warn(subject, text);
        }
    }

    /// Returns the number of messages.
    fn count(&self, window: &[StoredEntry]) -> u64 {
        let mut progress = self.progress();
        let messages = window.iter().map(|it| u64::from(it.messages)).sum();
        progress.messages += messages;
        progress.bytes += window.iter().map(|it| it.data.len() as u64).sum::<u64>();
        progress.tick();
        messages
    }

    fn planned(&self) -> MutexGuard<'_, BTreeMap<String, Value>> {
        self.planned.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
