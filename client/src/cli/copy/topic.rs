//! One attempt to copy one topic or partition. Every step can be repeated.

use super::Job;
use super::journal::{Journal, Pending};
use super::link::Link;
use super::plan::Pair;
use super::positions::{Position, Positions, Run};
use super::reader::{EntryReader, StoredEntry};
use super::schemas::Schemas;
use super::subscriptions::{self, COMPACTION, Cursor};
use super::writer::EntryWriter;
use crate::cli::fault::{Fault, Result};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use vela_codec::checksum::crc32c;

/// A window is the entries that are read, recorded and sent together. It ends at so many entries,
const WINDOW_ENTRIES: usize = 10_000;
/// or bytes,
const WINDOW_BYTES: usize = 8 << 20;
/// or after this time, so that the target's pings are answered while the source is slow.
const WINDOW_TIME: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Stats {
    subscriptions: BTreeMap<String, Value>,
    #[serde(default)]
    ongoing_txn_count: u64,
}

#[derive(Deserialize)]
struct InternalStats {
    state: String,
    ledgers: Vec<Ledger>,
    cursors: BTreeMap<String, Cursor>,
}

impl InternalStats {
    /// Of a compacted topic, the start of its log. What is before that, only the compacted view has.
    fn compacted_before(&self) -> Option<Position> {
        let start = Position(self.ledgers.first()?.ledger_id, -1);
        self.cursors.contains_key(COMPACTION).then_some(start)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Ledger {
    ledger_id: i64,
}

pub(super) struct Transfer<'a> {
    pub(super) job: &'a Job,
    pub(super) pair: &'a Pair,
    pub(super) journal: Journal,
}

impl<'a> Transfer<'a> {
    pub(super) async fn run(&mut self) -> Result<()> {
        let (Job { source, target, .. }, Pair { from, to }) = (self.job, self.pair);
        let Some(stats) = self.internal_stats().await? else {
            // Pulsar makes a partition when it is first used, and deletes it when it is inactive.
            self.job.warn(from, "does not exist in the source");
            return Ok(());
        };
        let found = source.get(&format!("{}/stats", from.rest_path())).await?;
        let Stats {
            subscriptions,
            ongoing_txn_count,
        } = found.ok_or_else(|| Fault::transient("source: the topic is gone"))?;
        // Subscriptions come first: without them the target may delete entries as they arrive.
        let names = subscriptions::create(subscriptions, target, to).await?;
        let compacted = stats.compacted_before().is_some();
        if compacted {
            subscriptions::keep_until_compacted(target, to).await?;
        }
        self.entries(&stats).await?;
        if names.is_empty() && !compacted && self.journal.positions.last_source().is_entry() {
            self.job.warn(
                from,
                "has no subscription: the target keeps its messages only under a retention policy",
            );
        }
        self.acknowledgments(&names).await?;
        if ongoing_txn_count > 0 {
            return Err(Fault::permanent(
                "it was copied only up to its first open transaction",
            ));
        }
        if stats.state == "Terminated" && !self.job.appends {
            target
                .post(&format!("{}/terminate", to.rest_path()), &Value::Null)
                .await?;
        }
        Ok(())
    }

    /// Brings the subscriptions of the target to where they are in the source now: consumers have gone on meanwhile.
    async fn acknowledgments(&self, names: &[String]) -> Result<()> {
        let Pair { from, to } = self.pair;
        let (cursors, deleted) = match self.internal_stats().await? {
            Some(stats) => {
                let deleted = self.deleted_through(&stats).await?;
                (stats.cursors, deleted)
            }
            None => (BTreeMap::new(), Position::EARLIEST),
        };
        let positions = &self.journal.positions;
        let mut link = match self.job.appends {
            true => None,
            false => Some(Link::open(&self.job.target, to).await?),
        };
        for name in names {
            let warnings = match (cursors.get(&subscriptions::cursor_name(name)), &mut link) {
                (Some(cursor), None) => {
                    subscriptions::skip(&self.job.target, to, name, cursor, positions).await?
                }
                (Some(cursor), Some(link)) => {
                    subscriptions::acknowledge(link, name, cursor, deleted, positions).await?
                }
                (None, _) => vec!["has no cursor in the source any more"],
            };
            for warning in warnings {
                self.job
                    .warn(from, &format!("subscription {name:?} {warning}"));
            }
        }
        Ok(())
    }

    /// The position up to which the source has no entries any more, neither in its log nor in its compacted view.
    async fn deleted_through(&self, stats: &InternalStats) -> Result<Position> {
        let positions = &self.journal.positions;
        let before_log = match stats.ledgers.first() {
            Some(first) => Position(first.ledger_id, -1),
            None => positions.last_source(),
        };
        if !stats.cursors.contains_key(COMPACTION) || positions.at_or_before(before_log).is_none() {
            return Ok(before_log);
        }
        let mut view =
            EntryReader::open(&self.job.source, &self.pair.from, Position::EARLIEST, true).await?;
        Ok(match view.next().await?.map(|entry| entry.position) {
            Some(Position(ledger, entry)) => before_log.min(Position(ledger, entry - 1)),
            None => before_log,
        })
    }

    async fn internal_stats(&self) -> Result<Option<InternalStats>> {
        self.job
            .source
            .get(&format!("{}/internalStats", self.pair.from.rest_path()))
            .await
    }

    async fn entries(&mut self, stats: &InternalStats) -> Result<()> {
        let (Job { source, target, .. }, Pair { from, to }) = (self.job, self.pair);
        self.reconcile().await?;
        let readers = self.readers(stats).await?;
        // The readers' ends are fixed by now, so these are all the versions that their entries can name.
        let mut link = Link::open(target, to).await?;
        let schemas = Schemas::copy(source, from, &mut link).await?;
        if readers.iter().all(EntryReader::is_done) {
            return Ok(());
        }
        let mut writer = EntryWriter::open(link, schemas.newest.clone(), self.job.appends).await?;
        // Only now can nothing else arrive, not even from an earlier attempt.
        let before = self.journal.positions.last_source();
        self.reconcile().await?;
        if self.journal.positions.last_source() != before {
            return Err(Fault::transient(
                "target: the topic changed while it was opened",
            ));
        }
        for mut reader in readers {
            while !reader.is_done() {
                let window = read_window(&mut reader, &schemas).await?;
                self.check_not_overtaken(stats, &window).await?;
                let pending: Vec<_> = window
                    .iter()
                    .map(|entry| Pending(entry.position, crc32c(&entry.data)))
                    .collect();
                self.journal.begin(&pending)?;
                self.journal.confirm(writer.write(&window).await?)?;
                self.job.count(&window);
            }
        }
        writer.close().await
    }

    /// A reader silently skips ledgers that are deleted in front of it. Their keys may live on in the compacted view,
    /// where the next attempt finds them.
    async fn check_not_overtaken(
        &self,
        opened: &InternalStats,
        window: &[StoredEntry],
    ) -> Result<()> {
        let copied = self.journal.positions.last_source();
        if window
            .last()
            .is_some_and(|last| last.position.0 == copied.0)
        {
            return Ok(());
        }
        let now = self.internal_stats().await?;
        if now.and_then(|now| now.compacted_before()) > opened.compacted_before().max(Some(copied))
        {
            return Err(Fault::transient(
                "source: the topic was compacted meanwhile",
            ));
        }
        Ok(())
    }

    /// Readers of what is not copied yet: of entries that only the compacted view still has, then of the log.
    async fn readers(&self, stats: &InternalStats) -> Result<Vec<EntryReader<'a>>> {
        let (source, from) = (&self.job.source, &self.pair.from);
        let copied = self.journal.positions.last_source();
        if self.job.is_backlog_only {
            let of_consumers = stats
                .cursors
                .iter()
                .filter(|(name, _)| *name != COMPACTION && !name.starts_with("pulsar."));
            let start = of_consumers
                .map(|(_, it)| it.mark())
                .min()
                .flatten()
                .map_or(copied, |it| it.max(copied));
            return Ok(vec![EntryReader::open(source, from, start, false).await?]);
        }
        let log = EntryReader::open(source, from, copied, false).await?;
        if let Some(last) = log.last.filter(|last| *last < copied) {
            return Err(Fault::permanent(format!(
                "the source ends at {last}, but was copied up to {copied}: the --state-dir is of another cluster"
            )));
        }
        let start = stats.compacted_before();
        if Some(copied) > start {
            return Ok(vec![log]);
        }
        let mut compacted = EntryReader::open(source, from, copied, true).await?;
        compacted.last = compacted.last.min(start);
        Ok(vec![compacted, log])
    }

    /// Brings the journal up to date with the target. An entry there that the journal does not explain is an error.
    async fn reconcile(&mut self) -> Result<()> {
        // Consumers may have taken what an earlier attempt has appended, so the target proves nothing.
        if self.job.appends {
            return Ok(());
        }
        let known = self.journal.positions.last_target();
        let mut reader = EntryReader::open(&self.job.target, &self.pair.to, known, false).await?;
        match reader.last {
            None if known.is_entry() => {
                self.job.warn(
                    &self.pair.from,
                    "is empty in the target, and is copied from its start again",
                );
                self.journal.clear()?;
            }
            Some(last) if last < known => {
                return Err(Fault::permanent(format!(
                    "the target ends at {last}, but had confirmed {known}: the --state-dir is of another cluster"
                )));
            }
            _ => {}
        }
        let (mut pending, mut arrived) =
            (self.journal.pending()?.into_iter(), Positions::default());
        let foreign = loop {
            match (reader.next().await?, pending.next()) {
                (Some(entry), Some(Pending(source, checksum)))
                    if crc32c(&entry.data) == checksum =>
                {
                    arrived.push(Run {
                        source,
                        target: entry.position,
                        entries: 1,
                    });
                }
                (entry, _) => break entry.map(|entry| entry.position),
            }
        };
        self.journal.confirm(arrived)?;
        foreign.map_or(Ok(()), |foreign| {
            Err(Fault::permanent(format!(
                "entry {foreign} of the target is not the next one of this copy. Use the --state-dir of the earlier \
                 run, or --append. If nobody needs the target's messages, delete {} there to copy it anew",
                self.pair.to
            )))
        })
    }
}

async fn read_window(reader: &mut EntryReader<'_>, schemas: &Schemas) -> Result<Vec<StoredEntry>> {
    let (mut window, mut bytes, begun) = (Vec::new(), 0, Instant::now());
    while let Some(mut entry) = reader.next().await? {
        schemas.translate(&mut entry)?;
        bytes += entry.data.len();
        window.push(entry);
        if window.len() >= WINDOW_ENTRIES || bytes >= WINDOW_BYTES || begun.elapsed() >= WINDOW_TIME
        {
            break;
        }
    }
    Ok(window)
}
