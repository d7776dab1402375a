//! One attempt to copy one topic or partition. Every step is idempotent, so a failed attempt can be
//! retried.

use super::CopyCommandContext;
use super::journal::{CopyProgressJournal, UnconfirmedCopiedEntry};
use super::lifetimes;
use super::link::RawTopicConnection;
use super::plan::SourceAndTargetTopic;
use super::positions::{CopiedEntryRange, CopiedPositionMap, LedgerEntryPosition};
use super::quotas::{TargetBacklogQuotas, show_size};
use super::reader::{SourceTopicEntryReader, StoredEntry};
use super::regions::CopiedEntryReplicationTargets;
use super::schemas::CopiedSchemaVersions;
use super::stats::{InternalStats, TopicStatsSnapshot};
use super::subscriptions::{self, COMPACTION};
use super::writer::TargetTopicEntryWriter;
use crate::cli::fault::{ClusterOperationError, Result};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use vela_codec::checksum::crc32c;

/// Maximum number of entries that are read from the source topic and sent to the target topic as
/// one group.
const WINDOW_ENTRIES: usize = 10_000;
/// Size in bytes at which a group of entries read from the source topic is complete and is sent to
/// the target topic.
const WINDOW_BYTES: usize = 8 << 20;
/// Maximum time spent reading one group of entries from the source topic, so that the target
/// broker's PINGs are answered even if the source is slow.
const WINDOW_TIME: Duration = Duration::from_secs(1);

pub(super) struct TopicCopyTask<'a> {
    job: &'a CopyCommandContext,
    pair: &'a SourceAndTargetTopic,
    pub(super) journal: CopyProgressJournal,
    /// Number of messages copied since the command started, including those of failed attempts.
    messages: u64,
    /// The warnings already printed, so that retries do not repeat them.
    warnings: BTreeSet<String>,
}

impl<'a> TopicCopyTask<'a> {
    pub(super) fn open(
        job: &'a CopyCommandContext,
        pair: &'a SourceAndTargetTopic,
    ) -> Result<Self> {
        let mut journal = CopyProgressJournal::open(&job.state_dir, &pair.from, &pair.to)?;
        journal.is_dry_run = job.target.is_dry_run;
        Ok(Self {
            job,
            pair,
            journal,
            messages: 0,
            warnings: BTreeSet::new(),
        })
    }

    pub(super) async fn run(&mut self) -> Result<()> {
        let (job, pair) = (self.job, self.pair);
        let Some(source) = TopicStatsSnapshot::read(&job.source, &pair.from).await? else {
            // Pulsar creates a partition on first use, and deletes it when it is inactive.
            job.warn(&pair.from, "does not exist in the source");
            return Ok(());
        };
        if source.has_clients() {
            job.in_use().insert(pair.to.base().to_string());
        }
        let found = TopicStatsSnapshot::read(&job.target, &pair.to).await?;
        if job.appends {
            self.forget_deleted_target(found.as_ref())?;
        } else if found.is_some() {
            self.reconcile().await?;
        } else if job.target.is_dry_run {
            self.journal.clear()?;
        }
        let before = found.unwrap_or_default();
        self.check_backlogs_kept(&source, &before)?;
        let mut quotas = TargetBacklogQuotas::read(job, &pair.to, &before).await?;
        let is_backlog_only = self.plan(&source, &before, &mut quotas).await?;
        // Create the subscriptions first. Without them, the target broker may delete the copied
        // entries as they arrive.
        subscriptions::create(job, pair, &source, &before).await?;
        if job.target.is_dry_run {
            return self.rehearse(&source, is_backlog_only).await;
        }
        let compacted = source.internal.compacted_before().is_some();
        if compacted {
            subscriptions::keep_until_compacted(&job.target, &pair.to).await?;
        }
        self.entries(&source, is_backlog_only, &mut quotas).await?;
        if source.stats.subscriptions.is_empty()
            && !compacted
            && self.journal.positions.last_source().is_entry()
        {
            job.warn(
                &pair.from,
                "has no subscription: the target keeps its messages only under a retention policy",
            );
        }
        self.acknowledgments(&source, LedgerEntryPosition::EARLIEST)
            .await?;
        self.read_back(&source, &before).await?;
        if source.stats.ongoing_txn_count > 0 {
            return Err(ClusterOperationError::permanent(
                "it was copied only up to its first open transaction",
            ));
        }
        if source.internal.state == "Terminated" && !job.appends {
            job.target
                .post(&format!("{}/terminate", pair.to.rest_path()), &Value::Null)
                .await?;
        }
        Ok(())
    }

    /// Fails if the source topic's backlog exceeds the target topic's backlog quotas. Returns
    /// whether only the backlog is copied, without the already acknowledged entries.
    async fn plan(
        &mut self,
        source: &TopicStatsSnapshot,
        before: &TopicStatsSnapshot,
        quotas: &mut TargetBacklogQuotas,
    ) -> Result<bool> {
        let (job, pair) = (self.job, self.pair);
        let mut copied = self.journal.positions.last_source();
        let mut caught_up = None;
        if copied.is_entry() && quotas.is_limited() && !job.target.is_dry_run {
            // Copy the acknowledgments made since the last attempt, which frees backlog quota in
            // the target topic.
            subscriptions::create(job, pair, source, before).await?;
            self.acknowledgments(source, LedgerEntryPosition::EARLIEST)
                .await?;
            caught_up = TopicStatsSnapshot::read(&job.target, &pair.to).await?;
        }
        if job.is_backlog_only {
            copied = source.slowest(|_| true).map_or(copied, |it| it.max(copied));
        }
        if source.internal.bytes_after(copied) == 0 {
            return Ok(job.is_backlog_only);
        }
        if job.appends
            && source.internal.compacted_before().is_some()
            && before.internal.total_size > 0
        {
            self.warn_once(
                "is compacted: an appended old value replaces a newer value of the same key".into(),
            );
        }
        for (region, _) in before.internal.replicators().filter(|_| !job.appends) {
            self.warn_once(format!(
                "the target replicates the copies to {region}, even if {region} has the originals"
            ));
        }
        let target = caught_up.as_ref().unwrap_or(before);
        if quotas.admit(job, pair, (source, target), copied).await? {
            if job.appends
                && !job.is_backlog_only
                && lifetimes::drops_history(job, pair, source).await?
            {
                job.note_omission()?;
                self.warn_once("the target's retention does not keep all acknowledged messages that the source's did".into());
            }
            return Ok(job.is_backlog_only);
        }
        job.note_omission()?;
        self.warn_once(
            "the messages that all subscriptions had acknowledged are left out, because they would exceed the target's \
             backlog quota. --to-namespace can copy them to a new namespace".into(),
        );
        Ok(true)
    }

    /// Performs a dry run: counts and reports the messages that would be sent.
    async fn rehearse(&mut self, source: &TopicStatsSnapshot, is_backlog_only: bool) -> Result<()> {
        let (mut messages, mut bytes) = (0, 0);
        for mut reader in self.readers(source, is_backlog_only).await? {
            while let Some(entry) = reader.next().await? {
                bytes += entry.data.len() as u64;
                messages += self.job.count(&[entry]);
            }
        }
        let mut text = format!("would get {messages} messages ({})", show_size(bytes));
        for name in source.stats.subscriptions.keys() {
            text += &format!(
                "; backlog of {name:?} in the source: {}",
                show_backlog(source, name)
            );
        }
        self.job.report(&self.pair.to, &text);
        Ok(())
    }

    async fn read_back(
        &self,
        source: &TopicStatsSnapshot,
        before: &TopicStatsSnapshot,
    ) -> Result<()> {
        let after = TopicStatsSnapshot::read(&self.job.target, &self.pair.to)
            .await?
            .unwrap_or_default();
        let mut text = format!("got {} messages", self.messages);
        for name in source.stats.subscriptions.keys() {
            if after.backlog(name).is_none() {
                return Err(ClusterOperationError::permanent(format!(
                    "target: subscription {name:?} was deleted during the copy"
                )));
            }
            text += &format!(
                "; backlog of {name:?}: {} -> {}",
                show_backlog(before, name),
                show_backlog(&after, name)
            );
        }
        self.job.report(&self.pair.to, &text);
        Ok(())
    }

    /// Checks that the target still has the copied entries that the source's subscriptions need.
    /// Fails if they were deleted because a subscription does not exist in the target.
    fn check_backlogs_kept(
        &mut self,
        source: &TopicStatsSnapshot,
        target: &TopicStatsSnapshot,
    ) -> Result<()> {
        let names = source.stats.subscriptions.keys();
        for name in names.filter(|_| !self.job.appends) {
            let positions = &self.journal.positions;
            let Some(needed) = subscriptions::first_needed(source, name, positions) else {
                continue;
            };
            let cursor = target
                .internal
                .cursors
                .get(&subscriptions::cursor_name(name));
            let first = target.internal.ledgers.first();
            if let Some(cursor) = cursor {
                if cursor.mark() >= Some(needed)
                    || subscriptions::has_acknowledged_owed(source, name, cursor, positions)
                {
                    self.job.note_omission()?;
                    self.warn_once(format!(
                        "subscription {name:?} has passed messages in the target that it still owes in the source, for \
                         example through a TTL or a reset. To get them back, delete the topic in the target and copy again"
                    ));
                }
            } else if first.is_some_and(|it| needed.0 < it.ledger_id) {
                return Err(ClusterOperationError::permanent(format!(
                    "the target had no subscription {name:?}, and has deleted copied messages of its backlog. If the \
                     subscription expired there, remove subscriptionExpirationTime. Then delete {} there to copy it again",
                    self.pair.to
                )));
            }
        }
        Ok(())
    }

    fn warn_once(&mut self, text: String) {
        if !self.warnings.contains(&text) {
            self.job.warn(&self.pair.from, &text);
            self.warnings.insert(text);
        }
    }

    /// Applies the source topic's current acknowledgments to the target topic's subscriptions,
    /// since consumers may have advanced during the copy. Entries up to the source position `done`
    /// need not be processed again.
    async fn acknowledgments(
        &mut self,
        source: &TopicStatsSnapshot,
        done: LedgerEntryPosition,
    ) -> Result<()> {
        let to = &self.pair.to;
        let (cursors, deleted) = match self.internal_stats().await? {
            Some(mut stats) => {
                let deleted = self.deleted_through(&stats).await?;
                if stats.compacted_before() > Some(deleted) {
                    self.keep_compacted_view_owed(source, &mut stats).await?;
                }
                (stats.cursors, deleted)
            }
            None => (BTreeMap::new(), LedgerEntryPosition::EARLIEST),
        };
        let mut link = match self.job.appends {
            true => None,
            false => Some(RawTopicConnection::open(&self.job.target, to).await?),
        };
        for (name, stats) in &source.stats.subscriptions {
            let positions = &self.journal.positions;
            let warnings = match (cursors.get(&subscriptions::cursor_name(name)), &mut link) {
                (Some(cursor), None) => {
                    subscriptions::skip(&self.job.target, to, name, cursor, done, positions).await?
                }
                (Some(cursor), Some(link)) => {
                    subscriptions::acknowledge(link, to, (name, stats), cursor, deleted, positions)
                        .await?
                }
                (None, _) => vec!["has no cursor in the source any more"],
            };
            for warning in warnings {
                self.warn_once(format!("subscription {name:?} {warning}"));
            }
        }
        Ok(())
    }

    /// Pulsar shows a cursor that is anywhere in the compacted view at the start of the oldest
    /// ledger, and then delivers the whole view again. So such a mark acknowledges nothing.
    async fn keep_compacted_view_owed(
        &mut self,
        source: &TopicStatsSnapshot,
        stats: &mut InternalStats,
    ) -> Result<()> {
        let (job, from) = (self.job, &self.pair.from);
        let start = stats.compacted_before();
        for name in source.stats.subscriptions.keys() {
            if let Some(cursor) = stats.cursors.get_mut(&subscriptions::cursor_name(name))
                && cursor.mark() == start
                && !RawTopicConnection::open(&job.source, from).await?.is_vela
            {
                cursor.clear_mark();
                self.warn_once(format!(
                    "subscription {name:?} may not have read the compacted view, so the target can deliver that again"
                ));
            }
        }
        Ok(())
    }

    /// Returns the position up to which the source topic has deleted all entries, from both its
    /// ordinary ledgers and its compacted ledger.
    async fn deleted_through(&self, stats: &InternalStats) -> Result<LedgerEntryPosition> {
        let positions = &self.journal.positions;
        let before_log = match stats.ledgers.first() {
            Some(first) => LedgerEntryPosition(first.ledger_id, -1),
            None => positions.last_source(),
        };
        if !stats.cursors.contains_key(COMPACTION) || positions.at_or_before(before_log).is_none() {
            return Ok(before_log);
        }
        let mut view = SourceTopicEntryReader::open(
            &self.job.source,
            &self.pair.from,
            LedgerEntryPosition::EARLIEST,
            true,
        )
        .await?;
        Ok(match view.next().await?.map(|entry| entry.position) {
            Some(LedgerEntryPosition(ledger, entry)) => {
                before_log.min(LedgerEntryPosition(ledger, entry - 1))
            }
            None => before_log,
        })
    }

    async fn internal_stats(&self) -> Result<Option<InternalStats>> {
        InternalStats::read(&self.job.source, &self.pair.from).await
    }

    async fn entries(
        &mut self,
        snapshot: &TopicStatsSnapshot,
        is_backlog_only: bool,
        quotas: &mut TargetBacklogQuotas,
    ) -> Result<()> {
        let (CopyCommandContext { source, target, .. }, SourceAndTargetTopic { from, to, .. }) =
            (self.job, self.pair);
        self.reconcile().await?;
        let regions = CopiedEntryReplicationTargets::of(self.job, self.pair, snapshot).await?;
        let readers = self.readers(snapshot, is_backlog_only).await?;
        // The readers' end positions are fixed by now, so the schemas copied here cover every
        // version that their entries can reference.
        let mut link = RawTopicConnection::open(target, to).await?;
        let schemas = CopiedSchemaVersions::copy(source, from, &mut link).await?;
        if readers.iter().all(SourceTopicEntryReader::is_done) {
            return Ok(());
        }
        let mut writer =
            TargetTopicEntryWriter::open(link, schemas.newest.clone(), self.job.appends).await?;
        // Compare the recorded progress with the end of the target topic again. Only now that the
        // producer is open can no more entries arrive, not even from an earlier attempt.
        let before = self.journal.positions.last_source();
        self.reconcile().await?;
        if self.journal.positions.last_source() != before {
            return Err(ClusterOperationError::transient(
                "target: the topic changed while it was opened",
            ));
        }
        let history_end = snapshot.slowest(|_| true).filter(|_| quotas.is_limited());
        for mut reader in readers {
            while !reader.is_done() {
                let mut window =
                    read_window(&mut reader, &schemas, quotas.window_bytes(), history_end).await?;
                self.check_not_overtaken(&snapshot.internal, &window)
                    .await?;
                if self.job.appends {
                    window.iter_mut().try_for_each(|it| regions.address(it))?;
                }
                if let Some(last) = window.last() {
                    let bytes = window.iter().map(|it| it.data.len() as u64).sum();
                    quotas
                        .check_window(self.job, self.pair, bytes, last.position)
                        .await?;
                }
                let done = self.journal.positions.last_source();
                let pending: Vec<_> = window
                    .iter()
                    .map(|entry| UnconfirmedCopiedEntry(entry.position, crc32c(&entry.data)))
                    .collect();
                self.journal.begin(&pending)?;
                self.journal.confirm(writer.write(&window).await?)?;
                self.messages += self.job.count(&window);
                if window
                    .first()
                    .is_some_and(|it| Some(it.position) <= history_end)
                {
                    self.acknowledgments(snapshot, done).await?;
                }
            }
        }
        writer.close().await
    }

    /// Fails if the source topic has deleted ledgers that were not read yet, which the reader would
    /// silently skip. Their keys may remain in the compacted ledger, where the next attempt to copy
    /// finds them.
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
            return Err(ClusterOperationError::transient(
                "source: the topic was compacted meanwhile",
            ));
        }
        Ok(())
    }

    /// Opens readers for the source entries not yet copied: first for those that exist only in the
    /// compacted ledger, then for the ordinary ledgers.
    async fn readers(
        &self,
        snapshot: &TopicStatsSnapshot,
        is_backlog_only: bool,
    ) -> Result<Vec<SourceTopicEntryReader<'a>>> {
        let (source, from) = (&self.job.source, &self.pair.from);
        let copied = self.journal.positions.last_source();
        let history_end = snapshot.slowest(|_| true).filter(|_| is_backlog_only);
        let after = history_end.map_or(copied, |it| it.max(copied));
        let log = SourceTopicEntryReader::open(source, from, after, false).await?;
        if let Some(last) = log.last.filter(|last| *last < copied) {
            return Err(ClusterOperationError::permanent(format!(
                "the source ends at {last}, but was copied up to {copied}: the --state-dir belongs to another cluster"
            )));
        }
        let start = snapshot.internal.compacted_before();
        if Some(after) > start {
            return Ok(vec![log]);
        }
        let mut compacted = SourceTopicEntryReader::open(source, from, after, true).await?;
        compacted.last = compacted.last.min(start);
        Ok(vec![compacted, log])
    }

    /// With `--append`, starts again if the target topic was deleted since an earlier attempt.
    fn forget_deleted_target(&mut self, found: Option<&TopicStatsSnapshot>) -> Result<()> {
        let created = found.map(|it| it.stats.topic_creation_time_stamp.unwrap_or(0));
        let is_deleted = created.map_or(Ok(true), |it| self.journal.is_target_recreated(it))?;
        if is_deleted && self.journal.positions.last_source().is_entry() {
            let text = "was deleted in the target, and is copied from its start again";
            self.job.warn(&self.pair.from, text);
            self.journal.clear()?;
        }
        created.map_or(Ok(()), |it| self.journal.note_target(it))
    }

    /// Updates the recorded copy progress from the entries at the end of the target topic. Fails if
    /// the target has an entry that the record does not account for.
    async fn reconcile(&mut self) -> Result<()> {
        // With `--append`, the target topic's consumers may already have consumed the entries of an
        // earlier attempt, so its content does not show what was copied.
        if self.job.appends {
            return Ok(());
        }
        let known = self.journal.positions.last_target();
        let mut reader =
            SourceTopicEntryReader::open(&self.job.target, &self.pair.to, known, false).await?;
        match reader.last {
            None if known.is_entry() => {
                self.job.warn(
                    &self.pair.from,
                    "is empty in the target, and is copied from its start again",
                );
                self.journal.clear()?;
            }
            Some(last) if last < known => {
                return Err(ClusterOperationError::permanent(format!(
                    "the target ends at {last}, but had confirmed {known}: the --state-dir belongs to another cluster"
                )));
            }
            _ => {}
        }
        let (mut pending, mut arrived) = (
            self.journal.pending()?.into_iter(),
            CopiedPositionMap::default(),
        );
        let foreign = loop {
            match (reader.next().await?, pending.next()) {
                (Some(entry), Some(UnconfirmedCopiedEntry(source, checksum)))
                    if crc32c(&entry.data) == checksum =>
                {
                    arrived.push(CopiedEntryRange {
                        source,
                        target: entry.position,
                        entries: 1,
                    });
                }
                (entry, _) => break entry.map(|entry| entry.position),
            }
        };
        reader.close().await?;
        self.journal.confirm(arrived)?;
        foreign.map_or(Ok(()), |foreign| {
            Err(ClusterOperationError::permanent(format!(
                "entry {foreign} of the target is not the next one of this copy. Use the --state-dir of the \
                 earlier run, or --append. If nobody needs the target's messages, delete {} there to copy it again",
                self.pair.to
            )))
        })
    }
}

fn show_backlog(topic: &TopicStatsSnapshot, subscription: &str) -> String {
    topic
        .backlog(subscription)
        .map_or_else(|| "absent".into(), |it| it.to_string())
}

/// Reads the next group of entries to copy. Under a backlog quota, the group also ends at
/// `bytes_max`, and at the last entry that all source subscriptions have acknowledged.
async fn read_window(
    reader: &mut SourceTopicEntryReader<'_>,
    schemas: &CopiedSchemaVersions,
    bytes_max: u64,
    history_end: Option<LedgerEntryPosition>,
) -> Result<Vec<StoredEntry>> {
    let (mut window, mut bytes, begun) = (Vec::new(), 0, Instant::now());
    while let Some(mut entry) = reader.next().await? {
        schemas.translate(&mut entry)?;
        bytes += entry.data.len();
        let is_at_quota = bytes as u64 >= bytes_max || Some(entry.position) == history_end;
        window.push(entry);
        if is_at_quota
            || window.len() >= WINDOW_ENTRIES
            || bytes >= WINDOW_BYTES
            || begun.elapsed() >= WINDOW_TIME
        {
            break;
        }
    }
    Ok(window)
}
