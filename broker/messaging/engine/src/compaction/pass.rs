//! One compaction pass, which builds a new compacted view from the old view and the entries after
//! its compaction horizon.
//!
//! The pass first indexes the keys of the new entries until the key memory is full, which sets the
//! new horizon. It then copies the retained messages of the old view and of the new entries. The
//! old view's keys need no memory, because each occurs there only once.

use super::filter::CompactionFilter;
use super::{CompactedEntry, CompactedReadError, CompactedView, CompactedViewReader};
use crate::base::meter::{EventRateMeter, WriteMeter};
use crate::base::time::Now;
use crate::commit::CommitLog;
use crate::context::EngineContext;
use vela_limiter::{Account, Charge, Kind, Owner};
use vela_log::{Position, SequentialReadHint, ShardLogConfig, TopicState};

/// Bytes that a compaction appends before waiting for the log to commit. This bounds the delay that
/// compaction adds to a publish.
const WRITE_WINDOW: usize = 256 << 10;
/// Memory that a compaction may always use for keys, in bytes, even when memory is short.
const KEYS_MIN: usize = 1 << 20;
/// How long the chunks of an incomplete message are kept while its last chunk is missing, in
/// milliseconds.
const ABANDONED_MS: u64 = 24 * 3_600_000;

/// Returns the bytes that a compaction may have uncommitted. A commit to a bucket takes about as
/// long for any size, so only the room that publishes need in the log limits the window there.
fn write_window(log: &ShardLogConfig) -> usize {
    match log.beat_ms {
        0 => WRITE_WINDOW,
        _ => WRITE_WINDOW.max(log.budget_bytes / 4),
    }
}

/// Read and write statistics of a topic's compactions.
#[derive(Default)]
pub(crate) struct CompactionMeters {
    pub(crate) read: EventRateMeter,
    pub(crate) written: EventRateMeter,
    pub(crate) latency: WriteMeter,
}

/// The reason why a compaction pass cannot continue now.
pub(crate) enum CompactionPauseReason {
    /// The compaction's work budget is used up for now.
    Budget,
    /// A log block is being read from disk.
    Read,
    /// The log has yet to commit the pass's writes.
    Write,
    /// The pass has failed for this reason.
    Failed(String),
}

impl From<CompactedReadError> for CompactionPauseReason {
    fn from(unread: CompactedReadError) -> Self {
        match unread {
            CompactedReadError::Miss => CompactionPauseReason::Read,
            CompactedReadError::Damaged(at) => {
                CompactionPauseReason::Failed(format!("entry {at} cannot be read"))
            }
        }
    }
}

/// The state that one step of a compaction pass needs from its topic and shard.
pub(crate) struct CompactionContext<'a> {
    pub(crate) commits: &'a mut CommitLog,
    pub(crate) topic: &'a TopicState,
    pub(crate) meters: &'a mut CompactionMeters,
    pub(crate) now: Now,
}

#[derive(Copy, Clone)]
enum CompactionPhase {
    Learn,
    Copy,
    Free,
}

/// The entries that a compaction pass has appended to the log and that may not be committed yet.
#[derive(Default)]
struct UncommittedCompactionWrites {
    entries: usize,
    bytes: usize,
    /// The log block of the last entry that the compaction appended. `since_ms` is the time when it
    /// appended the first uncommitted entry.
    seq: u64,
    since_ms: u64,
}

/// A compaction pass in progress.
pub(crate) struct CompactionRunState {
    old: Option<CompactedView>,
    /// The compacted view being built. A caller that abandons the pass must delete the view's
    /// hidden storage topic (companion).
    pub(crate) new: CompactedView,
    phase: CompactionPhase,
    /// The last position that the current phase of the compaction pass has processed.
    done: Position,
    /// Whether the compaction has started searching the old compacted view for the first chunks of
    /// chunked messages. Afterwards it continues indexing the keys of new entries after the
    /// position `resume`.
    has_searched: bool,
    resume: Option<Position>,
    filter: CompactionFilter,
    key_memory: usize,
    account: Account,
    charge: Charge,
    reader: CompactedViewReader,
    hint: SequentialReadHint,
    window: UncommittedCompactionWrites,
    buffer: Vec<u8>,
}

impl CompactionRunState {
    /// Begins a compaction pass that ends at `target` or before.
    ///
    /// # Errors
    /// The new compacted view cannot be created.
    pub(crate) fn begin(
        step: &mut CompactionContext<'_>,
        old: Option<CompactedView>,
        target: Position,
        keeps_deletions: bool,
        cx: &EngineContext,
    ) -> Result<CompactionRunState, String> {
        let mut new = CompactedView::create(step.commits, step.topic, step.now.wall_ms)?;
        new.horizon = target;
        Ok(CompactionRunState {
            old,
            new,
            phase: CompactionPhase::Learn,
            has_searched: false,
            resume: None,
            done: old.map_or(Position::EARLIEST, |old| old.horizon),
            filter: CompactionFilter::new(&cx.settings, cx.decoded_max(), keeps_deletions),
            key_memory: cx.settings.compaction_key_memory as usize,
            account: cx.account.clone(),
            charge: cx.account.charge(Kind::Compaction, Owner::BROKER, 0),
            reader: CompactedViewReader::default(),
            hint: SequentialReadHint::default(),
            window: UncommittedCompactionWrites::default(),
            buffer: Vec::new(),
        })
    }

    /// Returns the number of messages that this compaction pass has removed.
    pub(crate) fn removed(&self) -> u64 {
        self.filter.removed
    }

    /// Returns the number of newly compacted batches that were kept whole because they could not be
    /// unpacked.
    pub(crate) fn unopened(&self) -> u64 {
        self.filter.unopened
    }

    /// Continues the compaction while `budget` (in bytes) is positive; the last entry may overdraw
    /// it. Returns `Ok` once the new view is committed.
    pub(crate) fn advance(
        &mut self,
        step: &mut CompactionContext<'_>,
        budget: &mut i64,
    ) -> Result<(), CompactionPauseReason> {
        let window = write_window(step.commits.log.config());
        while *budget > 0 {
            let written = self.is_written(step);
            match self.phase {
                CompactionPhase::Learn => self.learn(step)?,
                CompactionPhase::Copy if self.window.bytes >= window => {
                    return Err(CompactionPauseReason::Write);
                }
                CompactionPhase::Copy => self.copy(step)?,
                CompactionPhase::Free if self.filter.free_one() => {}
                CompactionPhase::Free => {
                    return written.then_some(()).ok_or(CompactionPauseReason::Write);
                }
            }
            *budget -= std::mem::take(&mut self.filter.cost) as i64;
        }
        Err(CompactionPauseReason::Budget)
    }

    /// Returns whether all entries that the compaction pass has appended are committed, and if so
    /// lets it append more.
    fn is_written(&mut self, step: &mut CompactionContext<'_>) -> bool {
        if self.window.entries > 0 && self.window.seq <= step.commits.log.committed() {
            let window = std::mem::take(&mut self.window);
            let latency = &mut step.meters.latency;
            latency.stored(window.entries, window.since_ms, step.now.ms);
        }
        self.window.entries == 0
    }

    fn learn(&mut self, step: &mut CompactionContext<'_>) -> Result<(), CompactionPauseReason> {
        let before = self.done;
        if let Some(entry) = self.next(step)? {
            if self.search_view(&entry, before) {
                return Ok(());
            }
            self.filter.learn(&entry);
            let memory = self.filter.memory();
            self.charge.set_roughly(memory as u64);
            let has_room = memory < KEYS_MIN || self.has_room();
            if memory < self.key_memory && has_room {
                return Ok(());
            }
            self.new.horizon = entry.position;
        } else {
            // Only a compaction pass that has read to the end knows that a message's last chunk is
            // missing.
            self.filter.abandoned_ms = step.now.wall_ms.saturating_sub(ABANDONED_MS);
        }
        (self.phase, self.done) = (CompactionPhase::Copy, Position::EARLIEST);
        Ok(())
    }

    /// Scans the old compacted view once for earlier chunks, if a chunked message began before the
    /// entries that are being compacted. Returns `false` if the caller should index the keys of
    /// `entry` now.
    fn search_view(&mut self, entry: &CompactedEntry, before: Position) -> bool {
        let Some(old) = self.old else { return false };
        if entry.position <= old.horizon {
            self.filter
                .learn_unfinished(entry, self.filter.memory() < KEYS_MIN || self.has_room());
            self.charge.set_roughly(self.filter.memory() as u64);
        } else if let Some(resume) = self.resume.take() {
            self.done = resume;
        } else if !self.has_searched && self.filter.lacks_chunks(entry) {
            (self.has_searched, self.resume, self.done) = (true, Some(before), Position::EARLIEST);
        } else {
            return false;
        }
        true
    }

    /// Returns whether there is memory to index more message keys. Buffer memory counts as
    /// available, because buffers shrink under pressure.
    fn has_room(&self) -> bool {
        self.account.needed()
            < self
                .account
                .tight_mark()
                .saturating_add(self.account.held(Kind::Buffers))
    }

    fn copy(&mut self, step: &mut CompactionContext<'_>) -> Result<(), CompactionPauseReason> {
        if self.old.is_none_or(|old| self.done >= old.last)
            && let Some(last) = self.filter.skip_replaced(self.done)
        {
            self.done = last;
            return Ok(());
        }
        let Some(mut entry) = self.next(step)? else {
            self.phase = CompactionPhase::Free;
            return Ok(());
        };
        let Some(last_index) = self.filter.apply(&mut entry) else {
            return Ok(());
        };
        let appended = self.new.append(step.commits, &entry, &mut self.buffer);
        self.window.seq = appended.map_err(CompactionPauseReason::Failed)?;
        self.new.last_index = last_index;
        if self.window.entries == 0 {
            self.window.since_ms = step.now.ms;
        }
        self.window.entries += 1;
        self.window.bytes += self.buffer.len();
        step.meters
            .written
            .add(self.buffer.len() as u64, step.now.ms);
        Ok(())
    }

    /// Takes the next entry to compact, up to the new compaction horizon.
    fn next(
        &mut self,
        step: &mut CompactionContext<'_>,
    ) -> Result<Option<CompactedEntry>, CompactedReadError> {
        let entry = match &self.old {
            Some(old) if self.done < old.last => self.reader.next(old, step.commits, self.done)?,
            Some(old) => self.original(step, self.done.max(old.horizon))?,
            None => self.original(step, self.done)?,
        };
        if let Some(entry) = &entry {
            self.done = entry.position;
            step.meters.read.add(entry.data.len() as u64, step.now.ms);
        }
        Ok(entry)
    }

    fn original(
        &mut self,
        step: &mut CompactionContext<'_>,
        after: Position,
    ) -> Result<Option<CompactedEntry>, CompactedReadError> {
        let ledgers = &step.topic.ledgers;
        let mut next = ledgers.next(after);
        while let Some(aborted) = next.and_then(|at| step.topic.aborted(at)) {
            next = ledgers.next(*aborted.end());
        }
        let Some(at) = next.filter(|at| *at <= self.new.horizon) else {
            return Ok(None);
        };
        let read = step
            .commits
            .log
            .read_skipping_lost(step.topic, at, &mut self.hint);
        Ok(Some(CompactedEntry::original(
            at,
            CompactedReadError::check(read, at)?,
        )))
    }
}
