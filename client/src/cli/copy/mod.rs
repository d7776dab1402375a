//! `vela-client copy`: copies topics with their schemas and subscriptions from one cluster to another.
//!
//! Entries are passed on as they are stored, so batches, compression, chunks, encryption and publish times stay.

pub(super) mod args;
mod journal;
mod link;
mod plan;
mod policies;
mod positions;
mod reader;
mod schemas;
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
use journal::Journal;
use plan::Pair;
use policies::Policies;
use reader::StoredEntry;
use std::fs::{self, File, TryLockError};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::task::JoinSet;
use topic::Transfer;

/// What the brokers' statistics call the producer and the consumers of a copy.
const NAME: &str = "vela-copy";
/// The first pause before another attempt. Each further one is twice as long.
const FIRST_PAUSE: Duration = Duration::from_millis(250);

/// What all topics of a run share.
struct Job {
    source: Cluster,
    target: Cluster,
    state_dir: PathBuf,
    /// Other producers may use the target.
    appends: bool,
    is_backlog_only: bool,
    progress: Mutex<Progress>,
}

pub(super) async fn run(
    connection: &Connection,
    arguments: &CopyTopics,
    mut interrupt: Interrupt,
) -> Result<(), Failure> {
    let timeout = connection.operation_timeout;
    let job = Arc::new(Job {
        source: Cluster::new("source", connection, &arguments.admin_url, timeout).await?,
        target: Cluster::new(
            "target",
            &arguments.target.0,
            &arguments.to_admin_url,
            timeout,
        )
        .await?,
        state_dir: arguments.state_dir.clone(),
        appends: arguments.append,
        is_backlog_only: arguments.backlog_only,
        progress: Mutex::new(Progress::new("copied", connection.quiet, connection.json)),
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
    match (ended, progress.failed) {
        (Some(()), 0) => Ok(()),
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
            survivors.push(pair);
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
    let policies = Policies::prepare(job, arguments, &topics).await?;
    let all = topics
        .iter()
        .map(|it| (it, true))
        .chain(survivors.iter().map(|it| (it, false)));
    for (topic, takes_policies) in all {
        let mut pause = FIRST_PAUSE;
        let partitions = loop {
            let create = async {
                let partitions = plan::create(&job.source, &job.target, topic).await?;
                if takes_policies {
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
        let mut transfer = match Journal::open(&self.state_dir, &pair.from, &pair.to) {
            Ok(journal) => Transfer {
                job: &self,
                pair: &pair,
                journal,
            },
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

    fn fail(&self, pair: &Pair, fault: &Fault) {
        self.progress().failed += 1;
        self.warn(&pair.from, &format!("failed: {}", fault.text));
    }

    fn warn(&self, topic: &impl std::fmt::Display, text: &str) {
        // Names and the brokers' words must not steer the terminal.
        let line = format!("{topic}: {text}").replace(char::is_control, " ");
        let _ = writeln!(std::io::stderr().lock(), "vela-client: {line}");
    }

    fn count(&self, window: &[StoredEntry]) {
        let mut progress = self.progress();
        for entry in window {
            progress.messages += u64::from(entry.messages);
            progress.bytes += entry.data.len() as u64;
        }
        progress.tick();
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
