//! Measures the writes of one shard's log.

use std::cell::Cell;
use std::collections::VecDeque;
use std::time::Instant;
use vela_driver::Meter;
use vela_http::WriteSample;
use vela_log::block::Block;

#[derive(Default)]
pub(super) struct WriteMeter {
    /// The blocks in flight, each with the time of its submission. The shard bounds their number.
    in_flight: VecDeque<(u64, Instant)>,
    pub(super) sample: WriteSample,
    slowest_us: Cell<u64>,
}

impl WriteMeter {
    /// How long the slowest write since the last call took, if any has ended.
    pub(super) fn take_slowest_us(&self) -> Option<u64> {
        Some(self.slowest_us.take()).filter(|us| *us > 0)
    }
}

impl Meter for WriteMeter {
    fn submitted(&mut self, block: &Block) {
        let now = Instant::now();
        self.in_flight.push_back((block.seq(), now));
        self.sample.waiting_since.get_or_insert(now);
        self.sample.records.record(block.header().records.into());
        self.sample.bytes.record(block.bytes().len() as u64);
    }

    fn committed(&mut self, upto: u64) {
        let now = Instant::now();
        while let Some((_, since)) = self.in_flight.pop_front_if(|(seq, _)| *seq <= upto) {
            let us = (now - since).as_micros() as u64;
            self.sample.micros.record(us);
            self.slowest_us.set(self.slowest_us.get().max(us));
        }
        self.sample.waiting_since = (!self.in_flight.is_empty()).then_some(now);
    }
}
