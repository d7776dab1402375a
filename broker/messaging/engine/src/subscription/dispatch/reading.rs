//! How a dispatch pass reads its entries, and waits for those that are not in memory.

use bytes::Bytes;
use vela_log::shard::probable_len;
use vela_log::{Position, Read, given_up};

use super::{DispatchPass, ENTRY_COST, Source};
use crate::compaction::Unread;
use crate::subscription::delayed;

impl DispatchPass<'_, '_> {
    /// Reads an entry. `None`: it must be read from disk first, or is damaged. `Some(None)`: it has been trimmed.
    #[inline(always)]
    pub(super) fn read(&mut self, position: Position, source: Source) -> Option<Option<Bytes>> {
        let hint = match source {
            Source::New => &mut self.sub.hint,
            Source::Aside | Source::Replay | Source::Due | Source::Queued => {
                match self.sub.delayed.copy_of(position) {
                    Some(copy) if self.log.state.ledgers.contains(position) => {
                        return Some(Some(copy));
                    }
                    _ => &mut self.sub.replay_hint,
                }
            }
            Source::Compacted => {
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
            Read::Entry(data) => Some(Some(data)),
            Read::Gone => Some(None),
            Read::Miss => self.await_read(position),
            Read::Corrupt if given_up::contains(state, position) => Some(Some(Bytes::new())),
            Read::Corrupt => self.wait(Unread::Damaged(position)),
        }
    }

    /// Waits for a storage read. Each topic keeps output memory only for its own entries in the
    /// block, so that topics sharing the block can read it together.
    #[cold]
    fn await_read<T>(&mut self, position: Position) -> Option<T> {
        let (nothing, ledgers) = (self.wait(Unread::Miss), &self.log.state.ledgers);
        if let Some(place) = ledgers.locate(position) {
            let each = probable_len(ledgers, position) + ENTRY_COST;
            self.kept = each * (place.end - place.first) as usize;
        }
        nothing
    }

    /// Stops delivery at an entry that is not in memory or is damaged. The topic is polled again after the next read.
    #[cold]
    pub(super) fn wait<T>(&mut self, why: Unread) -> Option<T> {
        self.log.commits.readers.insert(self.key.0);
        if matches!(why, Unread::Miss) {
            self.kept = usize::MAX;
        }
        delayed::read_ahead(self.log, self.sub);
        if let Unread::Damaged(position) = why {
            self.sub.stop_at(self.log.state, position);
        }
        None
    }
}
