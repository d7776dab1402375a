//! Decides when the state of unloaded topics moves from memory to a catalog file on disk, moves
//! their entries into sorted tables early for that purpose, and applies the written file.
//!
//! A catalog file is written in place of a table merge, so the result is also applied only between
//! two scans of the in-memory entry index.

use vela_base::invariant::broken;
use vela_limiter::{Charge, Kind, Owner};
use vela_log::LogRecord;
use vela_log::catalog::{CatalogJobResult, IdleTopicCatalogListChange};
use vela_log::sorted::SortedTableJob;

use super::SortedTableJobScheduler;
use super::decisions::begin;
use crate::base::time::Now;
use crate::commit::{CommitLog, EntryIndexScanState};
use crate::context::EngineContext;
use crate::context::settings::Settings;

/// When this multiple of `catalog_topics_min` topics has been unloaded, their state is written to a
/// catalog file without waiting for the periodic check.
const BURST_FACTOR: usize = 8;
/// A catalog file of unloaded topics' state is also written early when that state exceeds the
/// broker's working memory divided by this number.
const BURST_PARTS: u64 = 32;
/// Upper limit of one shard's threshold for writing the state of unloaded topics to a catalog file
/// early, in bytes of that state.
const BURST_BYTES: u64 = 4 << 20;
/// Number of unloaded topics moved to catalog files on disk after which a checkpoint is requested
/// immediately, because startup would have to replay their log records.
const REPLAYED_MAX: u64 = 32_768;
/// Delay before a background job tries again to read an unreadable catalog file of unloaded topics'
/// state, in milliseconds.
const UNREAD_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(super) struct CatalogJobState {
    /// Number of topics unloaded since a scan of the in-memory entry index last checked whether to
    /// sort their entries into a table early.
    packed: usize,
    /// Total state size, in bytes, of the topics counted in `packed`.
    packed_bytes: usize,
    /// The amount of unloaded topic state, in bytes, that justifies writing it to a catalog file
    /// regardless of the number of topics.
    enough_bytes: usize,
    /// Whether the next scan of the in-memory entry index (survey) checks if the entries of
    /// unloaded topics should be sorted into a table early.
    pub(super) may_hurry: bool,
    /// Log blocks up to this one are sorted into tables regardless of age, because the state of an
    /// unloaded topic with unsorted entries cannot move to a catalog file.
    pub(super) sort_through: u64,
    /// Whether writing unloaded topics' state to a catalog file was postponed for lack of memory,
    /// so another periodic check is needed.
    pub(super) is_put_off: bool,
    /// The memory accounted to the running job that writes unloaded topics' state to a catalog
    /// file.
    pub(super) job: Option<Charge>,
}

impl SortedTableJobScheduler {
    /// Records that `count` topics were unloaded, and schedules a check of whether to write their
    /// state to a catalog file.
    pub(crate) fn note_packed(&mut self, count: usize, settings: &Settings, now: Now) {
        self.catalogs.packed += count;
        self.plan_check(settings, now);
        if self.catalogs.packed / BURST_FACTOR >= settings.catalog_topics_min {
            self.catalogs.may_hurry = true;
            self.survey_soon(now);
        }
    }

    /// Records that `bytes` of unloaded topic state were added, by unloading topics or by the
    /// shard's arrival on this core.
    pub(crate) fn note_packed_bytes(&mut self, bytes: usize, cx: &EngineContext, now: Now) {
        let share = cx.account.working_size() / BURST_PARTS / u64::from(cx.routing.shards().max(1));
        let burst = share.min(BURST_BYTES) as usize;
        self.catalogs.enough_bytes = burst / 2;
        self.catalogs.packed_bytes += bytes;
        if self.catalogs.packed_bytes > burst {
            self.catalogs.may_hurry = true;
            self.survey_soon(now);
        }
    }

    /// Runs after a scan of the in-memory entry index: requests an early sort job if many unloaded
    /// topics have unsorted entries, and drops catalog files that hold no topic's current state.
    pub(super) fn tend_catalogs(
        &mut self,
        survey: &EntryIndexScanState,
        commits: &mut CommitLog,
        settings: &Settings,
    ) {
        if std::mem::take(&mut self.catalogs.may_hurry) {
            (self.catalogs.packed, self.catalogs.packed_bytes) = (0, 0);
            if commits.idle().packed() >= settings.catalog_topics_min
                || commits.idle().state_bytes() > self.catalogs.enough_bytes
                || !commits.idle().large().is_empty()
            {
                self.catalogs.sort_through = survey.newest_packed.min(commits.log.committed());
            }
        }
        if self.catalogs.job.is_none() && !commits.is_stuck() {
            let all = commits.log.tables().catalog_list().iter();
            let removed = all
                .filter(|it| it.live.is_empty())
                .map(|it| it.id)
                .collect();
            self.change_catalogs(
                &IdleTopicCatalogListChange {
                    removed,
                    added: None,
                },
                commits,
            );
        }
    }

    /// Starts a job that writes the state of unloaded topics to a catalog file, if one is due. On a
    /// full disk, the state stays in memory.
    pub(super) fn begin_catalog(&mut self, commits: &mut CommitLog, cx: &mut EngineContext) {
        let all = commits.log.tables().catalog_list().iter();
        let readable = all.filter(|it| !self.stuck.contains_key(&it.file()));
        let is_due = commits.idle().storable() >= cx.settings.catalog_topics_min.max(1)
            || commits.idle().storable_bytes() > self.catalogs.enough_bytes
            || commits.idle().has_large_storable()
            || readable
                .clone()
                .any(|it| it.is_sparse() || commits.idle().is_flawed(it.id));
        if is_due
            && self.merge.is_free()
            && commits.refusal().is_none()
            && cx.settings.segment_cleaning_bytes_per_second > 0
        {
            // A large topic state is encoded and then copied, so it needs twice its size. Shards
            // write their catalog files one at a time if there is too little free memory for all.
            let copies = 2 * commits.idle().largest_bytes() as u64;
            let others = cx.account.held(Kind::Checkpoints);
            if copies.min(others) > 0 && copies + others > cx.account.headroom() {
                self.catalogs.is_put_off = true;
                return;
            }
            let job = commits
                .idle
                .topics
                .begin_catalog(readable.cloned().collect());
            self.catalogs.job = Some(cx.account.charge(
                Kind::Checkpoints,
                Owner::BROKER,
                job.memory().max(copies),
            ));
            begin(
                &mut self.merge,
                SortedTableJob::Catalog(job),
                false,
                commits,
                cx,
            );
        }
    }

    pub(super) fn put_off_unread(
        &mut self,
        written: &CatalogJobResult,
        shard: u32,
        cx: &mut EngineContext,
        now: Now,
    ) {
        for (file, error) in &written.unread {
            tracing::warn!(shard, %file, %error, "a catalog cannot be read, and is merged later");
            cx.counters.merge_errors += 1;
            self.stuck.insert(*file, now.ms + UNREAD_MS);
        }
    }

    pub(super) fn adopt(&mut self, written: CatalogJobResult, commits: &mut CommitLog) {
        let before = commits.log.tables().stored();
        let change = commits.idle.topics.adopt(written);
        self.change_catalogs(&change, commits);
        if let Some(catalog) = &change.added {
            commits.take_in_large(&catalog.live);
        }
        commits.checkpoint.stored_since += (commits.log.tables().stored() - before) as u64;
        if commits.checkpoint.stored_since >= REPLAYED_MAX && commits.checkpoint.is_outweighed() {
            commits.checkpoint.request();
        }
    }

    fn change_catalogs(&mut self, change: &IdleTopicCatalogListChange, commits: &mut CommitLog) {
        if *change == IdleTopicCatalogListChange::default() {
            return;
        }
        let removed = match commits.log.change_catalogs(change) {
            Ok(removed) => removed,
            Err(damage) => {
                commits.idle.topics.abandon();
                return broken!("shard {}: {damage}", commits.number);
            }
        };
        commits.append(&LogRecord::Catalogs {
            change: &change.encode(),
        });
        for catalog in removed {
            if commits.idle.topics.take_flaw(catalog.id) {
                tracing::warn!(shard = commits.number, file = %catalog.file(), "a catalog was damaged in part, and is replaced without loss");
            }
            self.retired
                .add_file(commits.last_seq, catalog.file(), catalog.bytes());
        }
    }
}
