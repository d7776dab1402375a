//! When a block that is not full is sealed, and when blocks are written.

use vela_base::invariant::invariant;

use super::ShardLog;
use crate::block::Block;

/// A block of so many bytes does not wait to save writes.
pub const WORTH_A_WRITE: usize = 64 << 10;
/// The largest window of [`ShardLog::next_write_within`], bytes.
pub const WRITE_WINDOW_MAX: usize = 16 << 20;

impl ShardLog {
    /// Ends a turn: seals the open block if it could be written at once. While the disk is busy the block keeps
    /// filling.
    pub fn end_turn(&mut self) {
        self.trim_entries_read();
        if self.submitted + 1 == self.open_seq && self.in_flight() < self.config.in_flight {
            self.seal();
        }
    }

    /// [`Self::end_turn`] at most once between two multiples of the beat on a clock. Returns when to end a turn again, in
    /// the time of `now_ms`, if a block waits for the beat.
    pub fn end_turn_on_beat(&mut self, beat_ms: u64, now_ms: u64, clock_ms: u64) -> Option<u64> {
        if self.open.is_some() && now_ms < self.next_beat_ms {
            self.trim_entries_read();
            return Some(self.next_beat_ms);
        }
        let (before, beat) = (self.open_seq, beat_ms.max(1));
        self.end_turn();
        if self.open_seq > before {
            self.next_beat_ms = now_ms + beat - clock_ms % beat;
        }
        None
    }

    /// Ends a turn without sealing. Returns whether a block is open.
    pub fn end_turn_unsealed(&mut self) -> bool {
        self.trim_entries_read();
        self.open.is_some()
    }

    /// Whether the open block has [`WORTH_A_WRITE`].
    pub fn is_worth_a_write(&self) -> bool {
        self.open
            .as_ref()
            .is_some_and(|it| it.len() >= WORTH_A_WRITE)
    }

    /// The next block to write, while fewer than `in_flight` are submitted and not committed.
    pub fn next_write(&mut self) -> Option<Block> {
        self.next_write_within(0)
    }

    /// The same, and further sealed blocks while all of them have at most `window` bytes.
    pub fn next_write_within(&mut self, window: usize) -> Option<Block> {
        let block = self.uncommitted.get(self.in_flight())?;
        let lens = self
            .uncommitted
            .range(..=self.in_flight())
            .map(|it| it.bytes().len());
        if self.in_flight() >= self.config.in_flight
            && lens.sum::<usize>() > window.min(WRITE_WINDOW_MAX)
        {
            return None;
        }
        let block = block.clone();
        invariant!(
            block.seq() == self.submitted + 1,
            "block {} is written after {}",
            block.seq(),
            self.submitted
        );
        self.submitted = block.seq();
        Some(block)
    }

    /// Changes [`ShardConfig::beat_ms`](super::ShardConfig::beat_ms).
    pub fn set_beat(&mut self, beat_ms: u64) {
        if std::mem::replace(&mut self.config.beat_ms, beat_ms) != beat_ms {
            self.next_beat_ms = 0;
        }
    }
}
