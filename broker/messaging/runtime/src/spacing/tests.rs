//! Tests [`SocketReadIntervalTuner`] and the cores' [`SocketReadBatcher`] against simulated disks, in virtual time.
#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use super::super::pace::SocketReadBatcher;
use super::{STRETCHED_MAX_US, SocketReadIntervalTuner};
use std::collections::VecDeque;
use std::ops::Range;

const SECOND: u64 = 1_000_000;
/// The time resolution of the simulation. The open-loop load sends one message per step on average.
const STEP_US: u64 = 100;
const WRITE_US: u64 = 200;

/// A simulated disk: maps the start time of a write to its completion time.
trait Device: FnMut(u64) -> u64 {}
impl<F: FnMut(u64) -> u64> Device for F {}

/// Simulates a disk that accepts `writes` writes per period, and delays further writes to the next
/// period.
fn quota(writes: u64, period_us: u64) -> impl Device + Clone {
    let mut next = 0;
    move |now: u64| {
        next = (now / period_us * writes).max(next) + 1;
        now.max((next - 1) / writes * period_us) + WRITE_US
    }
}

/// Simulates a disk with a token bucket that gains `rate` tokens per second and holds at most
/// `size`.
fn token_bucket(rate: u64, size: u64) -> impl Device + Clone {
    let mut full_at = 0;
    move |now: u64| {
        full_at = now.max(full_at) + SECOND / rate;
        now.max(full_at.saturating_sub(size * SECOND / rate)) + WRITE_US
    }
}

/// Simulates a disk that stalls in one of every `one_in` intervals of 20 ms, regardless of the
/// load.
fn stalling(one_in: u64) -> impl Device + Clone {
    move |now: u64| match random(now / 20_000) % one_in {
        0 => now.next_multiple_of(20_000) + WRITE_US,
        _ => now + WRITE_US,
    }
}

/// Returns a pseudorandom number for `n`, using SplitMix64.
fn random(n: u64) -> u64 {
    let n = (n + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let n = (n ^ (n >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let n = (n ^ (n >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    n ^ (n >> 31)
}

/// A simulated log with at most two writes in flight. Each message is represented by its send time.
#[derive(Default, Clone)]
struct Log {
    messages: VecDeque<u64>,
    unwritten: usize,
    /// The in-flight writes, each with its start time, end time and number of messages.
    writes: VecDeque<(u64, u64, usize)>,
}

#[derive(Debug)]
struct Outcome {
    messages: usize,
    p50: u64,
    p99: u64,
}

struct Model {
    cores: usize,
    shards: usize,
    /// Whether the load is one producer that waits for each receipt, instead of 10,000 messages per
    /// second.
    synchronous: bool,
    measured_seconds: Range<u64>,
}

const ONE_SHARD: Model = Model {
    cores: 1,
    shards: 1,
    synchronous: false,
    measured_seconds: 5..25,
};

impl Model {
    fn spaced(&self, tick_us: u64, device: impl Device) -> Outcome {
        self.run(tick_us, SocketReadIntervalTuner::new(tick_us), device)
    }

    fn run(
        &self,
        tick_us: u64,
        mut spacing: Option<SocketReadIntervalTuner>,
        mut device: impl Device,
    ) -> Outcome {
        let core = |_| (SocketReadBatcher::new(tick_us), Vec::new());
        let mut cores: Vec<_> = (0..self.cores).map(core).collect();
        let mut logs = vec![Log::default(); self.shards];
        let (mut waits, mut slowest, mut unanswered) = (Vec::new(), None, 0);
        for now in (0..self.measured_seconds.end * SECOND).step_by(STEP_US as usize) {
            let chance = random(now) as usize;
            let sends = match self.synchronous {
                true => 1 - unanswered,
                false => chance % 3,
            };
            unanswered += sends;
            (0..sends).for_each(|_| cores[(chance >> 8) % self.cores].1.push(now));
            for (pace, unread) in &mut cores {
                if pace.begin(now) || !(pace.ticks() || unread.is_empty()) {
                    pace.turn(unread.len(), unread.len() * 150, now);
                    for sent in unread.drain(..) {
                        let log = &mut logs[random(sent + 1) as usize % self.shards];
                        log.messages.push_back(sent);
                        log.unwritten += 1;
                    }
                }
            }
            for log in &mut logs {
                while let Some((start, _, count)) = log.writes.pop_front_if(|it| it.1 <= now) {
                    slowest = slowest.max(Some(now - start));
                    unanswered -= count;
                    waits.extend(log.messages.drain(..count).map(|sent| now - sent));
                }
                if log.unwritten > 0 && log.writes.len() < 2 {
                    let count = std::mem::take(&mut log.unwritten);
                    log.writes.push_back((now, device(now), count));
                }
            }
            if now % 25_000 == 0
                && let (Some(spacing), Some(slowest)) = (&mut spacing, slowest.take())
            {
                spacing.record(slowest, now);
                for (pace, _) in &mut cores {
                    pace.stretch_to(spacing.tick_us());
                }
            }
            if now < self.measured_seconds.start * SECOND {
                waits.clear();
            }
        }
        let messages = waits.len();
        let [p50, p99] = [50, 99].map(|p| *waits.select_nth_unstable(messages * p / 100).1);
        Outcome { messages, p50, p99 }
    }

    /// Checks that the disk causes a high tail latency with a tick of 0, and that stretching the
    /// tick removes it. Returns the p50 latency as a percentage of the default tick's p50.
    fn loses_its_tail(&self, device: impl Device + Clone) -> u64 {
        let brief = Self {
            measured_seconds: 2..4,
            ..*self
        };
        let default = brief.run(STRETCHED_MAX_US, None, device.clone());
        let unspaced = brief.run(0, None, device.clone());
        let spaced = self.spaced(0, device);
        assert!(unspaced.p99 > default.p99, "{unspaced:?}, {default:?}");
        assert!(spaced.p99 <= default.p99, "{spaced:?}, {default:?}");
        100 * spaced.p50 / default.p50
    }
}

#[test]
fn a_quota_of_writes_leaves_half_the_median_and_no_tail() {
    assert!(ONE_SHARD.loses_its_tail(quota(250, 100_000)) <= 50);
}

#[test]
fn a_quota_for_whole_seconds_leaves_no_tail() {
    let model = Model {
        measured_seconds: 30..90,
        ..ONE_SHARD
    };
    assert!(model.loses_its_tail(quota(3000, SECOND)) <= 50);
}

#[test]
fn shards_that_share_a_token_bucket_have_no_tail() {
    let model = Model {
        shards: 4,
        measured_seconds: 30..90,
        ..ONE_SHARD
    };
    assert!(model.loses_its_tail(token_bucket(3000, 300)) < 100);
}

#[test]
fn cores_that_share_a_quota_have_no_tail() {
    let model = Model {
        cores: 2,
        shards: 4,
        ..ONE_SHARD
    };
    assert!(model.loses_its_tail(quota(400, 100_000)) < 100);
}

#[test]
fn a_device_too_slow_for_any_tick_is_as_with_the_default() {
    let model = Model {
        cores: 4,
        shards: 16,
        measured_seconds: 5..10,
        ..ONE_SHARD
    };
    let [short, default] = [0, 2000].map(|tick| model.spaced(tick, token_bucket(3000, 300)));
    assert!(short.p99 <= default.p99, "{short:?}, {default:?}");
}

#[test]
fn a_fast_device_gets_each_write_at_once() {
    assert_eq!(ONE_SHARD.spaced(0, |now| now + WRITE_US).p99, WRITE_US);
}

#[test]
fn a_slow_device_mostly_keeps_the_configured_tick() {
    let mut spacing = SocketReadIntervalTuner::new(250).unwrap();
    let stretched = (0..10_000).filter(|period| {
        spacing.record(5000, period * 100_000);
        spacing.tick_us() != 250
    });
    assert!(stretched.count() < 500);
}

#[test]
fn stalls_that_ignore_the_rate_do_not_cost_the_median() {
    let model = Model {
        measured_seconds: 30..90,
        ..ONE_SHARD
    };
    for one_in in [5, 50, 200] {
        let outcome = model.spaced(0, stalling(one_in));
        assert!(outcome.p50 <= 2 * WRITE_US, "{one_in}: {outcome:?}");
    }
}

#[test]
fn stalls_at_the_default_tick_do_not_excuse_much_longer_ones() {
    let mut spacing = SocketReadIntervalTuner::new(0).unwrap();
    let too_short = (0..3000).filter(|period| {
        let stall_us = 10_000_000 / spacing.tick_us().max(200);
        spacing.record(WRITE_US + period % 2 * stall_us, period * 100_000);
        spacing.tick_us() < 750
    });
    // A tick that is too short is allowed only in the first periods.
    assert!(too_short.count() <= 25);
}

#[test]
fn a_device_that_gets_faster_gets_the_configured_tick_back() {
    let (mut spacing, mut now) = (SocketReadIntervalTuner::new(0).unwrap(), 0);
    for (needed_us, seconds) in [(1000, 600), (500, 240), (2000, 30), (0, 240)] {
        for _ in 0..10 * seconds {
            now += SECOND / 10;
            let stalls = spacing.tick_us() < needed_us;
            spacing.record(if stalls { 20_000 } else { WRITE_US }, now);
        }
        assert_eq!(spacing.tick_us(), needed_us);
    }
}

#[test]
fn a_synchronous_producer_keeps_its_rate() {
    let model = Model {
        synchronous: true,
        measured_seconds: 0..10,
        ..ONE_SHARD
    };
    fn check(model: &Model, device: impl Device + Clone) {
        let unspaced = model.run(0, None, device.clone()).messages;
        let spaced = model.spaced(0, device).messages;
        assert!(spaced * 100 >= unspaced * 99, "{spaced} of {unspaced}");
    }
    check(&model, quota(250, 100_000));
    check(&model, stalling(10));
}

#[test]
fn the_default_tick_is_the_first_that_is_never_stretched() {
    let default = vela_config::Settings::default().tick_us;
    assert!(
        SocketReadIntervalTuner::new(default).is_none()
            && SocketReadIntervalTuner::new(default - 1).is_some()
    );
}
