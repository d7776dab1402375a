//! Measures the writes of one shard's log.

use crate::admin::WriteSample;
use crate::store::block::Block;
use std::collections::VecDeque;
use std::time::Instant;

#[derive(Default)]
pub(super) struct WriteMeter {
    /// Blocks that are being written, and since when. The shard bounds their number.
    in_flight: VecDeque<(u64, Instant)>,
    pub(super) sample: WriteSample,
}

impl WriteMeter {
    pub(super) fn submitted(&mut self, block: &Block) {
        self.in_flight.push_back((block.seq(), Instant::now()));
        self.sample.records.record(block.header().records.into());
        self.sample.bytes.record(block.bytes().len() as u64);
    }

    pub(super) fn acknowledged(&mut self, upto: u64) {
        while let Some((_, since)) = self.in_flight.pop_front_if(|(seq, _)| *seq <= upto) {
            self.sample
                .micros
                .record(since.elapsed().as_micros() as u64);
        }
    }
}
