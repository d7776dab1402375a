//! Measures the write latency of one shard's log, and reports the log's in-flight requests to the
//! stall watchdog.

use super::shard_stalls::{ShardIoStallTracker, ShardLogRequestKey};
use std::cell::Cell;
use std::collections::VecDeque;
use std::time::Instant;
use vela_driver::{LogIoMeter, LogWriteStats};
use vela_http::LogWriteHistograms;
use vela_log::block::Block;
use vela_log::shard::WORTH_A_WRITE;
use vela_log::sorted::BackgroundIoTask;
use vela_log::wal::WalEvent;

pub(super) struct WriteMeter {
    /// The log blocks being written, each with its sequence number, submission time and size in
    /// bytes. The shard limits their number.
    in_flight: VecDeque<(u64, Instant, usize)>,
    pub(super) sample: LogWriteHistograms,
    recent: Cell<LogWriteStats>,
    stalls: ShardIoStallTracker,
}

impl WriteMeter {
    /// Returns the statistics of the writes that have completed since the last call.
    pub(super) fn take_recent(&self) -> LogWriteStats {
        self.recent.take()
    }

    fn committed(&mut self, upto: u64) {
        let now = Instant::now();
        while let Some((_, since, bytes)) = self.in_flight.pop_front_if(|(seq, ..)| *seq <= upto) {
            let us = (now - since).as_micros() as u64;
            self.sample.micros.record(us);
            let recent = self.recent.get_mut();
            recent.bytes += bytes as u64;
            recent.short += u64::from(bytes < WORTH_A_WRITE);
            recent.long += u64::from(bytes >= WORTH_A_WRITE);
            recent.fastest_us = Some(recent.fastest_us.map_or(us, |it| it.min(us)));
        }
        self.sample.waiting_since = (!self.in_flight.is_empty()).then_some(now);
    }
}

impl LogIoMeter for WriteMeter {
    fn new(shard: u32) -> Self {
        Self {
            in_flight: VecDeque::new(),
            sample: LogWriteHistograms::default(),
            recent: Cell::default(),
            stalls: ShardIoStallTracker::new(shard),
        }
    }

    fn submitted(&mut self, block: &Block) {
        let now = Instant::now();
        self.in_flight
            .push_back((block.seq(), now, block.bytes().len()));
        self.sample.waiting_since.get_or_insert(now);
        self.stalls.writing(self.in_flight.front().map(|it| it.0));
        self.sample.records.record(block.header().records.into());
        self.sample.bytes.record(block.bytes().len() as u64);
    }

    fn reading(&mut self, seq: u64) {
        self.stalls.requested(ShardLogRequestKey::Block(seq));
    }

    fn checkpointing(&mut self) {
        self.stalls.requested(ShardLogRequestKey::Checkpoint);
    }

    fn beginning(&mut self, work: &mut BackgroundIoTask) {
        self.stalls.began(work);
    }

    fn event(&mut self, event: &WalEvent) {
        match event {
            WalEvent::Committed { upto } => self.committed(*upto),
            _ => self.stalls.answered(event),
        }
        self.stalls.writing(self.in_flight.front().map(|it| it.0));
    }
}
