//! How a dispatch pass reads its entries, and waits for those that are not in memory.

use bytes::Bytes;
use vela_log::shard::probable_len;
use vela_log::{LogEntryReadResult, Position, given_up};

use super::parsed::ParsedEntry;
use super::{DispatchContext, DispatchedEntrySource, ENTRY_COST};
use crate::commit::catch_up::{RECENT_BLOCKS, STRIDE};
use crate::compaction::CompactedReadError;
use crate::context::EngineContext;
use crate::subscription::content::{EntryContentKind, content};
use crate::subscription::delayed;

impl DispatchContext<'_, '_> {
    /// Reserves output memory for an entry that must be read from storage. Returns `false` if all consumers are waiting
    /// for output memory.
    pub(super) fn reserve_for_read(
        &mut self,
        cx: &mut EngineContext,
        position: Position,
        source: DispatchedEntrySource,
    ) -> bool {
        let (state, log, sub) = (&*self.log.state, &self.log.commits.log, &mut *self.sub);
        if source != DispatchedEntrySource::New
            || log.has_cached(&state.ledgers, state.id, position)
        {
            return true;
        }
        let bytes = probable_len(&state.ledgers, position) + ENTRY_COST;
        loop {
            let next = sub
                .consumers
                .ready()
                .find(|it| sub.dispatcher.is_served(*it));
            let Some(index) = next else { return false };
            let (consumer, who) = (&mut sub.consumers[index], (self.key.0, self.key.1, index));
            // Reserve only once, so that a read that keeps failing does not block other consumers.
            if std::mem::replace(&mut consumer.has_reserved, true)
                || cx.output.reserve(consumer.outlet, who, bytes)
            {
                return true;
            }
            sub.consumers.await_pool(index, true);
        }
    }

    /// Returns `false` if the subscription is reading old entries, and catch-up reads have used up
    /// their budget for this event loop iteration.
    #[inline]
    pub(super) fn may_catch_up(&mut self) -> bool {
        self.sub.memory.note(STRIDE);
        let commits = &mut *self.log.commits;
        let block = self.sub.hint.block();
        let may = block.is_some_and(|block| block + RECENT_BLOCKS > commits.log.committed())
            || commits.catch_up.admits(self.key.0);
        self.kept = if may { 0 } else { usize::MAX };
        may
    }

    /// Like [`Self::read`], and parses the entry.
    #[inline(always)]
    pub(super) fn read_parsed(
        &mut self,
        position: Position,
        source: DispatchedEntrySource,
    ) -> Option<Option<(Bytes, EntryContentKind)>> {
        let hashed = self.sub.dispatcher.hash_kind();
        let is_shared = self.parsed.is_wanted() && source == DispatchedEntrySource::New;
        if is_shared && let Some(known) = self.parsed.get(position) {
            self.sub.hint = known.hint;
            let content = match known.hashed == hashed {
                true => known.content,
                false => content(&known.data, hashed),
            };
            return Some(Some((known.data.clone(), content)));
        }
        let Some(data) = self.read(position, source)? else {
            return Some(None);
        };
        let content = content(&data, hashed);
        if is_shared {
            let entry = ParsedEntry {
                data: data.clone(),
                content,
                hashed,
                hint: self.sub.hint,
            };
            self.parsed.push(position, entry);
        }
        Some(Some((data, content)))
    }

    /// Reads an entry. `None`: it must be read from disk first, or is damaged. `Some(None)`: it has been trimmed.
    #[inline(always)]
    pub(super) fn read(
        &mut self,
        position: Position,
        source: DispatchedEntrySource,
    ) -> Option<Option<Bytes>> {
        let hint = match source {
            DispatchedEntrySource::New => &mut self.sub.hint,
            DispatchedEntrySource::Aside
            | DispatchedEntrySource::Replay
            | DispatchedEntrySource::Due
            | DispatchedEntrySource::Queued => match self.sub.entries.delayed.copy_of(position) {
                Some(copy) if self.log.state.ledgers.contains(position) => {
                    return Some(Some(copy));
                }
                _ => &mut self.sub.replay_hint,
            },
            DispatchedEntrySource::Compacted => {
                return Some(self.compacted.as_ref().map(|entry| entry.data.clone()));
            }
        };
        let state = &*self.log.state;
        match self
            .log
            .commits
            .log
            .read_entry(&state.ledgers, state.id, position, hint)
        {
            LogEntryReadResult::Entry(data) => Some(Some(data)),
            LogEntryReadResult::Gone => Some(None),
            LogEntryReadResult::Miss => self.await_read(position),
            LogEntryReadResult::Corrupt if given_up::contains(state, position) => {
                Some(Some(Bytes::new()))
            }
            LogEntryReadResult::Corrupt => self.wait(CompactedReadError::Damaged(position)),
        }
    }

    /// Waits for a storage read. Each topic keeps reserved output memory only for its own entries
    /// in the log block, so that topics sharing the block can read it together.
    #[cold]
    fn await_read<T>(&mut self, position: Position) -> Option<T> {
        let (nothing, ledgers) = (self.wait(CompactedReadError::Miss), &self.log.state.ledgers);
        if let Some(place) = ledgers.locate(position) {
            let each = probable_len(ledgers, position) + ENTRY_COST;
            self.kept = each * (place.end - place.first) as usize;
        }
        nothing
    }

    /// Stops delivery at an entry that is not in memory or is damaged. The topic is polled again after the next read.
    #[cold]
    pub(super) fn wait<T>(&mut self, why: CompactedReadError) -> Option<T> {
        self.log.commits.readers.insert(self.key.0);
        if matches!(why, CompactedReadError::Miss) {
            self.kept = usize::MAX;
        }
        delayed::read_ahead(self.log, self.sub);
        if let CompactedReadError::Damaged(position) = why {
            self.sub.stop_at(self.log.state, position);
        }
        None
    }
}
