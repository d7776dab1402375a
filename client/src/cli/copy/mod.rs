//! `vela-client copy`: copies topics with their schemas and subscriptions from one cluster to
//! another.
//!
//! Entries are forwarded as stored, which preserves batches, compression, chunks, encryption and
//! publish times.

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
use super::cluster::CliClusterClient;
use super::fault::ClusterOperationError;
use super::progress::CliProgressReporter;
use super::{CliExitError, InterruptListener};
use args::CopyTopics;
use plan::SourceAndTargetTopic;
use policies::PolicyCopier;
use reader::StoredEntry;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::task::JoinSet;
use topic::TopicCopyTask;

/// The name of the `copy` command's producers and consumers in the brokers' statistics.
const NAME: &str = "vela-copy";
/// The initial retry backoff, which doubles after each attempt.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// The exit code for a completed `copy` command in which the target cluster's policies exclude or
/// discard some messages.
const HAS_OMISSIONS: u8 = 3;
/// A marker file in `--state-dir` that records that the target cluster's policies made `copy` omit
/// messages, so that this is still reported after an interrupted copy is resumed.
const HAS_OMISSIONS_FILE: &str = "has-omissions";

/// The state shared by all topics of one `copy` command.
struct CopyCommandContext {
    source: CliClusterClient,
    target: CliClusterClient,
    state_dir: PathBuf,
    /// Whether `--append` is set, so that other producers may be using the target topics.
    appends: bool,
    is_backlog_only: bool,
    is_quiet: bool,
    /// Whether the target cluster's policies, such as a TTL or backlog quota, exclude or discard
    /// some of the messages to copy.
    has_omissions: AtomicBool,
    /// The policies that a dry run would have set so far, keyed by the admin API path of their
    /// namespace or topic and the policy name.
    planned: Mutex<BTreeMap<String, Value>>,
    /// The target names of the topics that had producers or consumers in the source cluster.
    in_use: Mutex<BTreeSet<String>>,
    progress: Mutex<CliProgressReporter>,
}

pub(super) async fn run(
    connection: &Connection,
    arguments: &CopyTopics,
    mut interrupt: InterruptListener,
) -> Result<(), CliExitError> {
    let timeout = connection.operation_timeout;
    let source = CliClusterClient::new("source", connection, &arguments.admin_url, timeout).await?;
    let mut target = CliClusterClient::new(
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
    let job = Arc::new(CopyCommandContext {
        source,
        target,
        planned: Mutex::default(),
        in_use: Mutex::default(),
        is_quiet: connection.quiet,
        has_omissions: AtomicBool::new(false),
        state_dir: arguments.state_dir.clone(),
        appends: arguments.append,
        is_backlog_only: arguments.backlog_only,
        progress: Mutex::new(CliProgressReporter::new(
            verb,
            connection.quiet,
            connection.json,
        )),
    });
    let dir = &job.state_dir;
    let _lock = lock(dir)
        .map_err(|error| CliExitError::new(format!("--state-dir {}: {error}", dir.display())))?;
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
        (Some(()), 0) if job.take_omissions()? => Err(CliExitError {
            text: "the target's policies do not let it keep all messages".into(),
            code: HAS_OMISSIONS,
        }),
        (Some(()), 0) => Ok(()),
        _ if arguments.dry_run => Err(CliExitError::new("the copy would not be complete")),
        _ => Err(CliExitError::new(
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

/// Returns two lists of topics. The first are copied in full. The second are explicitly named
/// topics of a backup that still exist in the target cluster, so only their messages are appended
/// again.
async fn choose(
    job: &CopyCommandContext,
    arguments: &CopyTopics,
) -> Result<(Vec<SourceAndTargetTopic>, Vec<SourceAndTargetTopic>), CliExitError> {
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
            survivors.push(SourceAndTargetTopic {
                has_survived: true,
                ..pair
            });
        }
    }
    Ok((topics, survivors))
}

/// Copies all topics. A failed topic is reported and counted, and the other topics continue.
async fn copy_all(
    job: &Arc<CopyCommandContext>,
    arguments: &CopyTopics,
) -> Result<(), CliExitError> {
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
    let mut policies = PolicyCopier::prepare(job, arguments, &topics).await?;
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

impl CopyCommandContext {
    async fn copy(self: Arc<Self>, pair: SourceAndTargetTopic) {
        let mut transfer = match TopicCopyTask::open(&self, &pair) {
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

    /// Waits for the retry backoff and returns `true`. Fails the topic's copy instead if the error
    /// is permanent or the backoff exceeds the operation timeout.
    async fn retry(
        &self,
        pair: &SourceAndTargetTopic,
        fault: &ClusterOperationError,
        pause: &mut Duration,
    ) -> bool {
        if !fault.transient || *pause > self.source.timeout {
            self.fail(pair, fault);
            return false;
        }
        self.warn(&pair.from, &format!("{}; trying again", fault.text));
        tokio::time::sleep(*pause).await;
        *pause *= 2;
        true
    }

    fn note_omission(&self) -> Result<(), ClusterOperationError> {
        self.has_omissions.store(true, Ordering::Relaxed);
        let path = self.state_dir.join(HAS_OMISSIONS_FILE);
        match self.target.is_dry_run {
            true => Ok(()),
            false => fs::write(&path, "")
                .map_err(|error| ClusterOperationError::permanent(error).at(path.display())),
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

    fn fail(&self, pair: &SourceAndTargetTopic, fault: &ClusterOperationError) {
        self.progress().failed += 1;
        self.warn(&pair.from, &format!("failed: {}", fault.text));
    }

    fn warn(&self, topic: &impl std::fmt::Display, text: &str) {
        // Strip control characters, so that topic names and broker messages cannot inject terminal
        // escape sequences.
        let line = format!("{topic}: {text}").replace(char::is_control, " ");
        let _ = writeln!(std::io::stderr().lock(), "vela-client: {line}");
    }

    /// Prints a change that was made in the target cluster, or that `--dry-run` would have made.
    fn report(&self, subject: &impl std::fmt::Display, text: &str) {
        if !self.is_quiet {
            self.warn(subject, text);
        }
    }

    /// Adds a group of entries to the progress counters, and returns their number of messages.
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

    fn in_use(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.in_use.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn progress(&self) -> MutexGuard<'_, CliProgressReporter> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
