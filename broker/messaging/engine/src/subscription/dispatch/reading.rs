//! How a dispatch pass reads its entries, and waits for those that are not in memory.

use bytes::Bytes;
use vela_log::shard::probable_len;
use vela_log::{LogEntryReadResult, Position, given_up};

use super::{DispatchContext, DispatchedEntrySource, ENTRY_COST};
use crate::compaction::CompactedReadError;
use crate::subscription::delayed;

impl DispatchContext<'_, '_> {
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
            | DispatchedEntrySource::Queued => match self.sub.delayed.copy_of(position) {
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
