//! Verifies the deliveries of the `scheduled` benchmark against each message's expected delivery
//! time and payload.

use serde::Serialize;

use super::timetable::{DelayedPayloadHeader, DeliveryTimeSchedule};
use crate::error::Result;
use crate::measure::{LatencySummary, RunLatencyHistogram};

#[derive(Debug, Default, Serialize)]
pub(super) struct DelayedDeliveryCounts {
    pub(super) plain: u64,
    pub(super) due: u64,
    pub(super) early_max_ms: u64,
    /// Number of messages delivered early by more than the broker's
    /// `delayedDeliveryTickTimeMillis`.
    early: u64,
    lost: u64,
    duplicates: u64,
    corrupt: u64,
    /// Number of messages that earlier benchmark runs left on the topic. Only their delivery time
    /// is checked.
    foreign: u64,
}

pub(super) struct DelayedDeliveryVerifier {
    timetable: DeliveryTimeSchedule,
    tick_ms: u64,
    /// A bitmap of the messages that have been delivered.
    seen: Vec<u64>,
    expected: Vec<u8>,
    counts: DelayedDeliveryCounts,
    lateness: RunLatencyHistogram,
}

impl DelayedDeliveryVerifier {
    pub(super) fn new(timetable: DeliveryTimeSchedule, tick_ms: u64) -> Result<Self> {
        Ok(Self {
            timetable,
            tick_ms,
            seen: vec![0; timetable.messages().div_ceil(64) as usize],
            expected: Vec::new(),
            counts: DelayedDeliveryCounts::default(),
            lateness: RunLatencyHistogram::new()?,
        })
    }

    pub(super) fn record(&mut self, payload: &[u8], now_ms: u64) {
        let counts = &mut self.counts;
        let Some(DelayedPayloadHeader {
            run,
            number,
            due_ms,
        }) = DelayedPayloadHeader::parse(payload)
        else {
            counts.corrupt += 1;
            return;
        };
        let early_ms = due_ms.saturating_sub(now_ms);
        counts.early_max_ms = counts.early_max_ms.max(early_ms);
        counts.early += u64::from(early_ms > self.tick_ms);
        if run != self.timetable.run {
            counts.foreign += 1;
            return;
        }
        self.expected.clear();
        if number < self.timetable.messages() {
            self.timetable.write(number, &mut self.expected);
        }
        let word = self.seen.get_mut((number / 64) as usize);
        let Some(word) = word.filter(|_| self.expected == payload) else {
            counts.corrupt += 1;
            return;
        };
        let bit = 1 << (number % 64);
        if *word & bit != 0 {
            counts.duplicates += 1;
        } else if due_ms == 0 {
            counts.plain += 1;
        } else if due_ms <= self.timetable.last_ms() {
            counts.due += 1;
            self.lateness
                .record(now_ms.saturating_sub(due_ms) * 1_000_000, 1);
        }
        *word |= bit;
    }

    pub(super) fn plain(&self) -> u64 {
        self.counts.plain
    }

    pub(super) fn missing(&self) -> u64 {
        self.timetable.scheduled() + self.timetable.due - self.counts.plain - self.counts.due
    }

    pub(super) fn is_complete(&self) -> bool {
        self.missing() == 0
    }

    /// Returns the counts, the distribution of delivery lateness, and the reason why the run is
    /// invalid, if any.
    pub(super) fn finish(mut self) -> (DelayedDeliveryCounts, LatencySummary, Option<String>) {
        self.counts.lost = self.missing();
        let DelayedDeliveryCounts {
            early,
            lost,
            duplicates,
            corrupt,
            ..
        } = self.counts;
        let fault = (early + lost + duplicates + corrupt > 0).then(|| {
            format!("{early} early, {lost} lost, {duplicates} repeated, {corrupt} altered")
        });
        (self.counts, self.lateness.summary(), fault)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing)]
    use super::super::timetable::tests::timetable;
    use super::*;

    /// Returns the verification fault of a run in which every delivery is 30 ms late and `spoil`
    /// has altered the deliveries.
    fn fault(spoil: fn(&mut Vec<(Vec<u8>, u64)>)) -> Option<String> {
        let table = timetable(50, 0);
        let delivery = |number| {
            let mut payload = Vec::new();
            let due_ms = table.write(number, &mut payload);
            (payload, due_ms.unwrap_or(0) + 30)
        };
        let mut deliveries: Vec<_> = (0..table.messages()).map(delivery).collect();
        spoil(&mut deliveries);
        let mut tally = DelayedDeliveryVerifier::new(table, 100).unwrap();
        for (payload, now_ms) in deliveries {
            tally.record(&payload, now_ms);
        }
        let (_, lateness, fault) = tally.finish();
        assert!((29_000.0..31_000.0).contains(&lateness.p50));
        fault
    }

    #[test]
    fn a_message_may_be_early_by_the_tick_and_no_more() {
        assert_eq!(fault(|all| all[0].1 -= 130), None);
        assert!(fault(|all| all[0].1 -= 131).unwrap().contains("1 early"));
    }

    #[test]
    fn a_lost_repeated_or_altered_message_makes_the_run_invalid() {
        assert!(fault(|all| all.truncate(98)).unwrap().contains("2 lost"));
        assert!(
            fault(|all| all.push(all[0].clone()))
                .unwrap()
                .contains("1 repeated")
        );
        assert!(
            fault(|all| all[0].0[63] ^= 1)
                .unwrap()
                .contains("1 altered")
        );
        assert!(fault(|all| all[0].0[4] ^= 1).unwrap().contains("1 altered"));
    }
}
