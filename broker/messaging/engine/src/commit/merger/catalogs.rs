//! When packed topics are sorted early and stored, and what follows when a catalog is written.
//!
//! The job takes the place of a merge. So its outcome, too, is taken in between two surveys.

use vela_base::invariant::broken;
use vela_limiter::{Charge, Kind, Owner};
use vela_log::catalog::{CatalogChange, Written};
use vela_log::sorted::Job;
use vela_log::{Feature, Record};

use super::Merger;
use super::decisions::begin;
use crate::commit::{CommitLog, Survey};
use crate::context::Context;
use crate::settings::Settings;
use crate::time::Now;

/// So many times the topics of the smallest catalog do not wait for the periodic check.
const BURST_FACTOR: usize = 8;
/// Neither do the states of packed topics that take one part in so many of the account's working size.
const BURST_PARTS: u64 = 32;
/// Bytes of that for one shard, at most.
const BURST_BYTES: u64 = 4 << 20;
/// Topics that may be stored before a checkpoint is requested at once: a start replays their records.
const REPLAYED_MAX: u64 = 32_768;
/// Until a job takes in a catalog again that could not be read, milliseconds.
const UNREAD_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(super) struct Catalogs {
    /// Topics packed since a survey last looked whether they are worth a sort.
    packed: usize,
    /// Their bytes.
    packed_bytes: usize,
    /// Bytes of packed topics that are worth a catalog, however few they are.
    enough_bytes: usize,
    /// The next survey looks.
    pub(super) may_hurry: bool,
    /// The blocks up to this one are sorted whatever their age: a topic with extents cannot be stored.
    pub(super) sort_through: u64,
    /// A job has found no memory, so a further check is needed.
    pub(super) is_put_off: bool,
    /// The memory of the job under way.
    pub(super) job: Option<Charge>,
}

impl Merger {
    /// So many topics were packed.
    pub(crate) fn note_packed(&mut self, count: usize, settings: &Settings, now: Now) {
        self.catalogs.packed += count;
        self.plan_check(settings, now);
        if self.catalogs.packed / BURST_FACTOR >= settings.catalog_topics_min {
            self.catalogs.may_hurry = true;
            self.survey_soon(now);
        }
    }

    /// Topics of so many bytes were packed, or have come with the shard.
    pub(crate) fn note_packed_bytes(&mut self, bytes: usize, cx: &Context, now: Now) {
        let share = cx.account.working_size() / BURST_PARTS / u64::from(cx.routing.shards().max(1));
        let burst = share.min(BURST_BYTES) as usize;
        self.catalogs.enough_bytes = burst / 2;
        self.catalogs.packed_bytes += bytes;
        if self.catalogs.packed_bytes > burst {
            self.catalogs.may_hurry = true;
            self.survey_soon(now);
        }
    }

    /// After a survey: has the extents of packed topics sorted if they are many, and drops the catalogs without a live topic.
    pub(super) fn tend_catalogs(
        &mut self,
        survey: &Survey,
        commits: &mut CommitLog,
        settings: &Settings,
    ) {
        if std::mem::take(&mut self.catalogs.may_hurry) {
            (self.catalogs.packed, self.catalogs.packed_bytes) = (0, 0);
            if commits.log.format().allows(Feature::Catalogs)
                && (commits.idle().packed() >= settings.catalog_topics_min
                    || commits.idle().state_bytes() > self.catalogs.enough_bytes
                    || !commits.idle().large().is_empty())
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
                &CatalogChange {
                    removed,
                    added: None,
                },
                commits,
            );
        }
    }

    /// Begins a job if one is due. On a full disk topics stay packed.
    pub(super) fn begin_catalog(&mut self, commits: &mut CommitLog, cx: &mut Context) {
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
            && commits.log.format().allows(Feature::Catalogs)
            && commits.refusal().is_none()
            && cx.settings.segment_cleaning_bytes_per_second > 0
        {
            // A large state is encoded, and then copied. Shards take turns if the headroom is too small for all.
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
            begin(&mut self.merge, Job::Catalog(job), false, commits, cx);
        }
    }

    pub(super) fn put_off_unread(
        &mut self,
        written: &Written,
        shard: u32,
        cx: &mut Context,
        now: Now,
    ) {
        for (file, error) in &written.unread {
            tracing::warn!(shard, %file, %error, "a catalog cannot be read, and is merged later");
            cx.counters.merge_errors += 1;
            self.stuck.insert(*file, now.ms + UNREAD_MS);
        }
    }

    pub(super) fn adopt(&mut self, written: Written, commits: &mut CommitLog) {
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

    fn change_catalogs(&mut self, change: &CatalogChange, commits: &mut CommitLog) {
        if *change == CatalogChange::default() {
            return;
        }
        let removed = match commits.log.change_catalogs(change) {
            Ok(removed) => removed,
            Err(damage) => {
                commits.idle.topics.abandon();
                return broken!("shard {}: {damage}", commits.number);
            }
        };
        commits.append(&Record::Catalogs {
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
