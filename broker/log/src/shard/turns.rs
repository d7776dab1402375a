//! When a block that is not full is sealed.

use super::ShardLog;

impl ShardLog {
    /// Ends a turn: seals the open block if it could be written at once. While the disk is busy the block keeps
    /// filling.
    pub fn end_turn(&mut self) {
        self.trim_entries_read();
        if self.submitted + 1 == self.open_seq && self.in_flight() < self.config.in_flight {
            self.seal();
        }
    }

    /// [`Self::end_turn`] of a log with a beat. Returns when to end a turn again, in the time of `now_ms`, if a block waits
    /// for the beat.
    pub fn end_turn_on_beat(&mut self, now_ms: u64, wall_ms: u64) -> Option<u64> {
        if self.open.is_some() && now_ms < self.next_beat_ms {
            self.trim_entries_read();
            return Some(self.next_beat_ms);
        }
        let (before, beat) = (self.open_seq, self.config.beat_ms.max(1));
        self.end_turn();
        if self.open_seq > before {
            self.next_beat_ms = now_ms + beat - wall_ms % beat;
        }
        None
    }

    /// Ends a turn without sealing. Returns whether a block is open.
    pub fn end_turn_unsealed(&mut self) -> bool {
        self.trim_entries_read();
        self.open.is_some()
    }

    /// Changes [`ShardConfig::beat_ms`](super::ShardConfig::beat_ms).
    pub fn set_beat(&mut self, beat_ms: u64) {
        if std::mem::replace(&mut self.config.beat_ms, beat_ms) != beat_ms {
            self.next_beat_ms = 0;
        }
    }
}
