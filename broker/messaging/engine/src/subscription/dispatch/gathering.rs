//! How dispatch finds the chunks of a message, and discards those that belong to none.

use std::ops::ControlFlow;

use vela_log::{LogEntryReadResult, Position, SequentialReadHint};

use super::{DispatchContext, DispatchedEntrySource, EntryDispatchEligibility, TURN_ENTRIES};
use crate::base::chunk::{Assembly, Chunk, Progress};
use crate::base::ledgers::entry_before;
use crate::base::time::Now;
use crate::compaction::{CompactedReadError, CompactedViewSearchState};
use crate::context::{EngineContext, POLL_WORK};

/// Maximum size of the entries between two chunks of a message that a search reads, in KiB. An entry
/// counts as at least one.
const SEARCHED_KIB_MAX: usize = 1 << 20;

/// Bytes up to which a search continues however short memory is, because a redelivery may need it.
const UNPAUSED_BYTES: usize = 4 << 10;

/// A search backwards from a last chunk for chunks that dispatch has not read, because the cursor
/// was placed or moved between them.
pub(crate) struct Search {
    last: Position,
    /// The earliest entry that has been read.
    at: Position,
    assembly: Assembly,
    /// The size of the entries since the latest find, in KiB.
    passed_kib: usize,
    hint: SequentialReadHint,
    view: CompactedViewSearchState,
}

impl Search {
    pub(crate) fn last(&self) -> Position {
        self.last
    }

    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + self.assembly.bytes()
    }

    /// Returns the bytes for which a shortage of memory can pause the search.
    pub(crate) fn excess_bytes(&self) -> usize {
        self.bytes().saturating_sub(UNPAUSED_BYTES)
    }
}

impl DispatchContext<'_, '_> {
    /// Returns `None` if the chunk is dispatched: for its whole message, or to a copy.
    #[cold]
    pub(super) fn gather(
        &mut self,
        (at, chunk): (Position, Chunk),
        source: DispatchedEntrySource,
        now: Now,
    ) -> Option<EntryDispatchEligibility> {
        if self.sub.reads_entries() {
            return None;
        }
        self.sub.memory.note(1);
        if !chunk.is_last() {
            self.sub.entries.gather(at, chunk, now.ms);
            return Some(self.skip_entry(at, source));
        }
        if self.sub.entries.assemble(at, chunk) {
            self.completes_message = true;
            return None;
        }
        self.sub.entries.keep_search(Box::new(Search {
            last: at,
            at,
            assembly: Assembly::new(chunk),
            passed_kib: 0,
            hint: SequentialReadHint::default(),
            view: CompactedViewSearchState::default(),
        }));
        Some(EntryDispatchEligibility::Yields)
    }

    /// Continues the transfers and the search that earlier passes have left. A break says whether the
    /// pass yields. No entry is dispatched during a search, whose reads it could push out of the cache.
    #[cold]
    pub(super) fn resume_chunks(&mut self, cx: &mut EngineContext, now: Now) -> ControlFlow<bool> {
        if self.continue_transfers(cx, now) {
            return ControlFlow::Break(true);
        }
        let Some(mut search) = self.sub.entries.take_search() else {
            return ControlFlow::Continue(());
        };
        self.sub.memory.note(usize::MAX);
        match self.search(cx, &mut search) {
            ControlFlow::Break(yields) => {
                self.sub.entries.keep_search(search);
                ControlFlow::Break(yields)
            }
            ControlFlow::Continue(is_complete) => {
                self.sub.entries.complete(search.last, search.assembly);
                if is_complete {
                    return ControlFlow::Continue(());
                }
                self.discard_message(search.last);
                ControlFlow::Break(true)
            }
        }
    }

    /// Continues with whether the message is complete.
    fn search(&mut self, cx: &mut EngineContext, search: &mut Search) -> ControlFlow<bool, bool> {
        if self.sub.memory.holds_due() && search.excess_bytes() > 0 {
            return ControlFlow::Break(false);
        }
        while search.passed_kib < SEARCHED_KIB_MAX {
            let (at, chunk, kib) = match self.read_before(search) {
                Ok(Some((at, data))) => (at, Chunk::of_entry(&data), 1 + (data.len() >> 10)),
                Ok(None) => break,
                Err(why) => {
                    self.wait::<()>(why);
                    return ControlFlow::Break(false);
                }
            };
            (search.at, search.passed_kib) = (at, search.passed_kib + kib);
            cx.work += kib;
            if let Some(chunk) = chunk.filter(|it| it.uuid == search.assembly.uuid) {
                search.passed_kib = 0;
                match search.assembly.offer(at, chunk) {
                    Progress::Incomplete => {}
                    progress => return ControlFlow::Continue(progress == Progress::Complete),
                }
            }
            if cx.work >= POLL_WORK {
                return ControlFlow::Break(true);
            }
        }
        ControlFlow::Continue(false)
    }

    /// Reads the next entry of a search, as the subscription's consumer would see it.
    fn read_before(
        &mut self,
        search: &mut Search,
    ) -> Result<Option<(Position, bytes::Bytes)>, CompactedReadError> {
        let (state, commits) = (&*self.log.state, &mut *self.log.commits);
        let at = entry_before(&state.ledgers, search.at);
        if let Some(view) = self.log.view
            && self.sub.reads_compacted()
            && at <= view.horizon
        {
            let entry = search.view.previous(view, commits, search.at)?;
            return Ok(entry.map(|it| (it.position, it.data)));
        }
        match commits.log.read_skipping_lost(state, at, &mut search.hint) {
            LogEntryReadResult::Entry(data) => Ok(Some((at, data))),
            LogEntryReadResult::Gone => Ok(None),
            LogEntryReadResult::Miss => Err(CompactedReadError::Miss),
            LogEntryReadResult::Corrupt => Err(CompactedReadError::Damaged(at)),
        }
    }

    /// Marks all chunks of a message for acknowledgment, because no consumer could reassemble it.
    pub(super) fn discard_message(&mut self, last: Position) {
        let (chunks, passed) = (
            self.sub.entries.chunks(),
            self.sub.view_mark_delete(self.log.state),
        );
        let members = chunks.into_iter().flat_map(|it| it.members(last));
        let unacked = members.chain([last]).filter(|at| *at > passed);
        let first = self.discarded.len();
        self.discarded.extend(unacked);
        for at in self.discarded.iter().skip(first) {
            (self.sub.entries).acknowledge(*at, true, None, &mut Default::default());
        }
    }

    /// Marks the chunks of abandoned messages for acknowledgment. Returns whether more are left.
    #[cold]
    pub(super) fn sweep(&mut self, now: Now) -> bool {
        let (sub, state) = (&mut *self.sub, &*self.log.state);
        let end = state.ledgers.last().unwrap_or(Position::EARLIEST);
        self.wake_at = sub.entries.advance_sweep(now.ms, end);
        let is_final = state.terminated.is_some()
            && sub.entries.delayed.is_empty()
            && sub.entries.chunks().is_some_and(|it| it.has_unswept());
        let sweep_end = sub.entries.chunks().and_then(|it| it.sweep_end());
        let Some(end) = is_final.then_some(end).or(sweep_end) else {
            return false;
        };
        let view = self.log.view.filter(|_| sub.reads_compacted());
        let next = sub.acks(state).next_unacked(&state.ledgers, sub.read);
        if next.is_some_and(|next| next <= end)
            || view.is_some_and(|it| sub.read < it.horizon)
            || sub.entries.first_returned().is_some()
            || sub.entries.delayed.due() > 0
        {
            return false;
        }
        let abandoned = sub.entries.take_abandoned(is_final, TURN_ENTRIES);
        self.discarded.extend(&abandoned);
        self.wake_at = self.wake_at.or(sub.entries.advance_sweep(now.ms, end));
        abandoned.len() == TURN_ENTRIES
    }
}
