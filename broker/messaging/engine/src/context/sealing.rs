//! Decides when the shards of a core seal log blocks that are not full, that is, close them and
//! start writing them.
//!
//! In a cluster, all shards of a broker share one write-ahead log, the journal. If the journal has
//! no fixed write interval, its commits set the pace: the shards seal together once the core's
//! previous blocks are committed. So a message on an idle broker is written immediately, and under
//! load a block collects what arrives during one write. Full blocks never wait.
//!
//! On a local disk, each shard has its own log, and the log writer may impose a minimum interval
//! between small blocks.

use std::collections::BTreeSet;

use vela_log::ShardLog;

use crate::base::time::Now;
use crate::message::ShardId;

/// Decides when the shards of a core close their partly filled log blocks and start writing them.
#[derive(Debug, Default)]
pub(crate) struct LogBlockFlushScheduler {
    /// The write interval of the write-ahead log that a broker's shards share in a cluster, in
    /// milliseconds; with `None`, each shard's log uses its own configured interval.
    beat_ms: Option<u64>,
    /// The shard and sequence number of the last of the log blocks that were submitted for writing
    /// together. A cluster's shared write-ahead log commits blocks in order, so only this block is
    /// awaited.
    awaited: Option<(ShardId, u64)>,
    /// The shards that wait to write their partly filled log blocks until an earlier block
    /// (`awaited`) is committed.
    waiting: BTreeSet<ShardId>,
    window_bytes: usize,
    interval_ms: u64,
}

impl LogBlockFlushScheduler {
    pub(crate) fn set_beat(&mut self, beat_ms: u64) {
        self.beat_ms = Some(beat_ms);
    }

    pub(crate) fn set_pace(&mut self, window_bytes: usize, interval_ms: u64) {
        (self.window_bytes, self.interval_ms) = (window_bytes, interval_ms);
    }

    /// Returns the bytes that each shard may have in flight to the disk. See
    /// [`ShardLog::next_write_within`].
    pub(crate) fn window_bytes(&self) -> usize {
        self.window_bytes
    }

    pub(crate) fn follows_commits(&self) -> bool {
        self.beat_ms == Some(0)
    }

    pub(crate) fn awaited(&self) -> Option<(ShardId, u64)> {
        self.awaited
    }

    /// Seals a shard's partly filled log block for writing at the end of an event loop iteration,
    /// if allowed. Returns a wakeup time if the block must wait for the write interval.
    pub(crate) fn end_turn(&mut self, shard: ShardId, log: &mut ShardLog, now: Now) -> Option<u64> {
        if let Some(beat_ms) = self.beat_ms {
            log.set_beat(beat_ms);
        }
        if log.config().beat_ms > 0 {
            return log.end_turn_on_beat(log.config().beat_ms, now.ms, now.wall_ms);
        }
        if self.interval_ms > 0 && !log.is_worth_a_write() {
            // Offset each shard's write interval by its number, so that the shards' writes do not
            // queue on the disk.
            return log.end_turn_on_beat(self.interval_ms, now.ms, now.ms + u64::from(shard));
        }
        if self.awaited.is_none() {
            log.end_turn();
        } else if log.end_turn_unsealed() {
            self.waiting.insert(shard);
        }
        None
    }

    /// Records the last log block written in this event loop iteration. Partly filled blocks then
    /// wait for its commit.
    pub(crate) fn note_write(&mut self, shard: ShardId, seq: u64) {
        if self.follows_commits() {
            self.awaited.get_or_insert((shard, seq));
        }
    }

    /// Ends the wait for the previous log blocks to commit, and returns the shards that can now
    /// seal their partly filled blocks.
    pub(crate) fn release(&mut self) -> BTreeSet<ShardId> {
        self.awaited = None;
        std::mem::take(&mut self.waiting)
    }
}

#[cfg(test)]
mod tests {
    use vela_log::shard::WORTH_A_WRITE;
    use vela_log::{LogRecord, ShardLogConfig};

    use super::*;

    /// Runs one event loop iteration at a fixed time. Returns the number of records in the written
    /// block, and the next wakeup time.
    fn turn(
        sealing: &mut LogBlockFlushScheduler,
        shard: ShardId,
        log: &mut ShardLog,
    ) -> (u32, Option<u64>) {
        assert!(log.append(&LogRecord::TopicDeleted { topic: 1 }).is_ok());
        let due = sealing.end_turn(shard, log, Now { ms: 1, wall_ms: 1 });
        let block = log
            .next_write()
            .inspect(|it| sealing.note_write(shard, it.seq()));
        (block.map_or(0, |it| it.header().records), due)
    }

    #[test]
    fn an_interval_holds_back_further_short_blocks_of_each_shard() {
        let [a, b] = &mut [0, 1].map(|shard| ShardLog::new(shard, 1, 1, ShardLogConfig::default()));
        let sealing = &mut LogBlockFlushScheduler::default();
        sealing.set_pace(0, 8);
        assert_eq!([turn(sealing, 0, a), turn(sealing, 1, b)], [(1, None); 2]);
        assert_eq!(
            [turn(sealing, 0, a), turn(sealing, 1, b)],
            [(0, Some(8)), (0, Some(7))]
        );
        assert!(a.append_entry(1, 1, 0, &[0; WORTH_A_WRITE]).is_ok());
        assert_eq!(turn(sealing, 0, a), (3, None));
    }

    #[test]
    fn blocks_wait_for_the_last_commit_without_a_timer_until_there_is_a_beat_again() {
        let config = ShardLogConfig {
            beat_ms: 25,
            in_flight: 32,
            ..ShardLogConfig::default()
        };
        let [a, b] = &mut [0, 1].map(|shard| ShardLog::new(shard, 1, 1, config));
        let sealing = &mut LogBlockFlushScheduler::default();
        sealing.set_beat(0);
        assert_eq!(turn(sealing, 0, a), (1, None));
        assert_eq!(turn(sealing, 1, b), (0, None));
        assert_eq!(sealing.awaited(), Some((0, 1)));
        assert_eq!(sealing.release(), [1].into());
        assert_eq!(turn(sealing, 1, b), (2, None));
        sealing.set_beat(25);
        assert_eq!(turn(sealing, 0, a), (1, None));
        assert_eq!(turn(sealing, 0, a), (0, Some(25)));
    }
}
