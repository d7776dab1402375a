//! Decides when a partly filled log block is finished (sealed), and when finished blocks are
//! submitted for writing.

use vela_base::invariant::invariant;

use super::ShardLog;
use crate::block::Block;

/// A block of at least this many bytes is written without waiting to batch more records.
pub const WORTH_A_WRITE: usize = 64 << 10;
/// Maximum total size of the block writes in flight that [`ShardLog::next_write_within`] accepts as
/// its `window`, in bytes.
pub const WRITE_WINDOW_MAX: usize = 16 << 20;

impl ShardLog {
    /// Ends an event loop iteration by finishing the log block that is being filled, if it can be
    /// written immediately. While the disk is busy, the block keeps filling.
    pub fn end_turn(&mut self) {
        self.trim_entries_read();
        if self.submitted + 1 == self.open_seq && self.in_flight() < self.config.in_flight {
            self.seal();
        }
    }

    /// Like [`Self::end_turn`], but finishes a log block at most once per `beat_ms` milliseconds,
    /// aligned to the wall-clock time `clock_ms`. If a block must wait, returns the time at which
    /// to call again, on the clock of `now_ms`.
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

    /// Ends an event loop iteration without finishing the log block that is being filled. Returns
    /// whether there is such a block.
    pub fn end_turn_unsealed(&mut self) -> bool {
        self.trim_entries_read();
        self.open.is_some()
    }

    /// Returns whether there is an open block, and it holds nothing but acknowledgments.
    pub fn has_only_acks(&self) -> bool {
        (self.open.as_ref()).is_some_and(|it| it.records() == self.open_acks)
    }

    /// Returns whether the open block holds at least [`WORTH_A_WRITE`] bytes.
    pub fn is_worth_a_write(&self) -> bool {
        self.open
            .as_ref()
            .is_some_and(|it| it.len() >= WORTH_A_WRITE)
    }

    /// Returns the next finished log block to write, if fewer than
    /// [`ShardLogConfig::in_flight`](super::ShardLogConfig::in_flight) blocks are submitted and
    /// uncommitted.
    pub fn next_write(&mut self) -> Option<Block> {
        self.next_write_within(0)
    }

    /// Like [`Self::next_write`], but also returns further finished blocks as long as all in-flight
    /// blocks total at most `window` bytes.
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

    /// Sets the interval at which the log is written; see
    /// [`ShardLogConfig::beat_ms`](super::ShardLogConfig::beat_ms).
    pub fn set_beat(&mut self, beat_ms: u64) {
        if std::mem::replace(&mut self.config.beat_ms, beat_ms) != beat_ms {
            self.next_beat_ms = 0;
        }
    }
}
