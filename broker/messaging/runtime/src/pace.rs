//! Decides whether a core batches its socket reads on a periodic timer, the *tick*.
//!
//! Below saturation, a core's cost depends on its number of event loop iterations (turns), not on
//! its bytes: each iteration has its system calls, its synced write and its sleep. So while
//! messages arrive more often than once per tick, connections with small reads are read together at
//! the tick. However, ticks only slow down a synchronous client, which sends its next message after
//! the previous response. The protocol does not identify such clients, so the core periodically
//! compares the frame rate with and without ticks. Ticks also stop when one tick brings enough
//! bytes to justify separate iterations.
//!
//! While writes go to a database, whose servers spend far more CPU per write than the core does per
//! iteration, the tick is longer by half. The user did not ask for that delay, so such a tick must
//! batch more frames than a few synchronous clients send.

/// The length of a measurement of the rate of received frames: `FRAMES` frames while sockets are
/// read as soon as they are ready, and `TICKS` timer periods while sockets are read together on a
/// periodic timer.
const FRAMES: u64 = 32;
const TICKS: u64 = 16;
/// Number of timer periods without data after which a connection is no longer read on the periodic
/// read timer, but again as soon as its socket is readable.
const SILENT_TICKS: u64 = 8;
/// If this many bytes arrive within one period of the read timer, they justify separate event loop
/// iterations, so sockets are no longer read together on the timer.
const WORTH: u64 = 64 * 1024;
/// How long a core reads its sockets together on a periodic timer before it measures the rate of
/// received frames without the timer again, in microseconds.
const AGAIN_US: u64 = 1_000_000;
/// The delay in microseconds before a core again tries to read its sockets together on a periodic
/// timer, after that had lowered the rate of received frames. It doubles from the first value up to
/// the second.
const RETRY_US: (u64, u64) = (100_000, 3_200_000);
/// While log writes go to a database, up to this many frames per period of the read timer may come
/// from a few synchronous clients, which the timer would only slow down.
const DATABASE_FRAMES: u64 = 8;

/// Decides whether a core batches its socket reads on a periodic timer (tick), and when the next
/// tick is due.
#[derive(Debug)]
pub(super) struct SocketReadBatcher {
    configured_us: u64,
    every_us: u64,
    /// The time in microseconds at which the core next reads its low-traffic sockets together, or
    /// `None` if sockets are read as soon as they are ready.
    tick_us: Option<u64>,
    /// Bytes read since the periodic timer for batched socket reads last fired.
    tick_bytes: u64,
    measurement: FrameRateMeasurement,
    /// Frames per second in the last measurement during which socket reads were not batched.
    free_rate: u64,
    /// The earliest time at which the periodic timer for batched socket reads may be switched on or
    /// off, in microseconds.
    change_at_us: u64,
    retry_us: u64,
    writes_to_database: bool,
}

/// The sending pattern of one connection. A connection that sends a single frame and then goes idle
/// is not included in the periodic batched reads (ticks), because it would cost an empty read each
/// time.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ConnFrameArrivalPattern {
    /// The time of the last read that returned data, in milliseconds.
    read_ms: u64,
    /// Whether the last read with data followed shortly after the previous such read.
    continued: bool,
}

impl ConnFrameArrivalPattern {
    fn silence(self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.read_ms)
    }
}

/// The input counted during the current frame rate measurement.
#[derive(Debug, Default)]
struct FrameRateMeasurement {
    since_us: u64,
    /// The number of event loop iterations that received frames.
    turns: u64,
    frames: u64,
    bytes: u64,
}

impl FrameRateMeasurement {
    /// Scales a count of this measurement to a period of `time_us`.
    fn each(&self, count: u64, time_us: u64, now_us: u64) -> u64 {
        count.saturating_mul(time_us) / now_us.saturating_sub(self.since_us).max(1)
    }
}

impl SocketReadBatcher {
    /// Creates the controller for batching socket reads every `every_us` microseconds. 0 disables
    /// batching.
    pub(super) fn new(every_us: u64) -> Self {
        Self {
            configured_us: every_us,
            every_us,
            tick_us: None,
            tick_bytes: 0,
            measurement: FrameRateMeasurement::default(),
            free_rate: 0,
            change_at_us: 0,
            retry_us: RETRY_US.0,
            writes_to_database: false,
        }
    }

    /// Sets whether the core's log writes go to a database, which lengthens the interval of batched
    /// socket reads. After a change, batching pauses until the frame rate has been measured again.
    #[inline]
    pub(super) fn suit_database(&mut self, writes_to_database: bool) {
        if self.writes_to_database != writes_to_database {
            let extra_us = u64::from(writes_to_database) * self.configured_us / 2;
            *self = Self {
                every_us: self.configured_us + extra_us,
                writes_to_database,
                ..Self::new(self.configured_us)
            };
        }
    }

    /// Returns whether log writes go to a database, and one period of the read timer collects less
    /// than `percent` percent of [`DATABASE_FRAMES`].
    fn gathers_less_than(&self, percent: u64, now_us: u64) -> bool {
        let frames = 100 * self.measurement.frames;
        self.writes_to_database
            && self.measurement.each(frames, self.every_us, now_us) < DATABASE_FRAMES * percent
    }

    /// Stops the periodic timer for batched socket reads after an idle period or a burst. A stalled
    /// database causes both, and needs the batching most afterwards, so its timer may resume
    /// immediately.
    fn interrupt(&mut self) {
        if self.tick_us.take().is_some() && self.writes_to_database {
            self.change_at_us = 0;
        }
    }

    /// Returns whether socket reads are currently batched on the periodic timer (tick).
    pub(super) fn ticks(&self) -> bool {
        self.tick_us.is_some()
    }

    /// Returns whether a connection that is about to be read had data at the last periodic batched
    /// read (tick), and so probably has data now.
    pub(super) fn is_steady(&self, cadence: ConnFrameArrivalPattern, now_ms: u64) -> bool {
        self.ticks() && cadence.silence(now_ms) <= self.ms(3) / 2
    }

    /// Records a socket read, where `brought` says whether it returned data. Returns whether the
    /// connection should be included in the next periodic batched read (tick).
    pub(super) fn awaits(
        &self,
        cadence: &mut ConnFrameArrivalPattern,
        brought: bool,
        now_ms: u64,
    ) -> bool {
        let lately = cadence.silence(now_ms) <= self.ms(SILENT_TICKS);
        let mut worth = lately;
        if brought {
            cadence.read_ms = now_ms;
            // After an idle period, the connection is expected to behave as it did after the
            // previous idle period.
            worth |= std::mem::replace(&mut cadence.continued, lately);
        }
        worth && self.ticks()
    }

    fn ms(&self, ticks: u64) -> u64 {
        (ticks * self.every_us).div_ceil(1000)
    }

    /// Returns the time of the next periodic batched read (tick) in microseconds, or `None` if
    /// reads are not batched.
    pub(super) fn next_us(&self) -> Option<u64> {
        self.tick_us
    }

    /// Returns whether a periodic batched read (tick) is due, and if so schedules the next one.
    pub(super) fn begin(&mut self, now_us: u64) -> bool {
        match self.tick_us {
            Some(at) if at <= now_us => {
                // After a late read tick, wait at least half an interval before the next one.
                self.tick_us = Some((at + self.every_us).max(now_us + self.every_us / 2));
                self.tick_bytes = 0;
                true
            }
            _ => false,
        }
    }

    /// Records the frames and bytes that one event loop iteration received.
    pub(super) fn turn(&mut self, frames: usize, bytes: usize, now_us: u64) {
        if self.every_us == 0 {
            return;
        }
        if now_us.saturating_sub(self.measurement.since_us) > 2 * TICKS * self.every_us {
            // The core was idle or had hardly any input, so restart the measurement.
            self.interrupt();
            self.measurement = FrameRateMeasurement {
                since_us: now_us,
                ..FrameRateMeasurement::default()
            };
        }
        let measurement = &mut self.measurement;
        measurement.turns += u64::from(frames > 0);
        measurement.frames += frames as u64;
        measurement.bytes += bytes as u64;
        let over = match self.tick_us {
            Some(_) => self.judge_ticks(bytes as u64, now_us),
            None => self.judge_events(now_us),
        };
        if over {
            self.measurement = FrameRateMeasurement {
                since_us: now_us,
                ..FrameRateMeasurement::default()
            };
        }
    }

    /// Evaluates the current measurement of the rate of received frames while sockets are read
    /// together on a periodic timer. Returns whether the measurement is complete.
    fn judge_ticks(&mut self, bytes: u64, now_us: u64) -> bool {
        let measurement = &self.measurement;
        // A high-volume connection is read between the timer's ticks, possibly in small portions.
        // Stop batching reads then, because quiet connections would wait for a tick that saves no
        // loop iteration.
        self.tick_bytes += bytes;
        if self.tick_bytes >= WORTH {
            self.interrupt();
            return true;
        }
        if now_us.saturating_sub(measurement.since_us) < TICKS * self.every_us {
            return false;
        }
        let rate = measurement.each(measurement.frames, 1_000_000, now_us);
        let slows = rate * 5 < self.free_rate * 3;
        if slows || self.gathers_less_than(115, now_us) {
            self.tick_us = None;
            self.change_at_us = now_us + self.retry_us;
            self.retry_us = (2 * self.retry_us).min(RETRY_US.1);
        } else {
            self.retry_us = RETRY_US.0;
            if now_us >= self.change_at_us {
                self.tick_us = None;
            }
        }
        true
    }

    /// Evaluates the current frame rate measurement while sockets are read as soon as they are
    /// ready. Returns whether the measurement is complete.
    fn judge_events(&mut self, now_us: u64) -> bool {
        let measurement = &self.measurement;
        if measurement.frames < FRAMES {
            return false;
        }
        let often = measurement.each(measurement.turns, self.every_us, now_us) >= 1;
        let flood = measurement.each(measurement.bytes, self.every_us, now_us) >= WORTH / 2;
        if often && !flood && now_us >= self.change_at_us && !self.gathers_less_than(150, now_us) {
            self.free_rate = measurement.each(measurement.frames, 1_000_000, now_us);
            self.tick_us = Some(now_us + self.every_us);
            self.tick_bytes = 0;
            self.change_at_us = now_us + AGAIN_US;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: u64 = 2000;

    /// Simulates one second of 150-byte frames arriving at a fixed interval. Returns the number of
    /// event loop iterations.
    fn steady(mut pace: SocketReadBatcher, every_us: u64) -> u64 {
        let (mut turns, mut read) = (0, 0);
        for now in (0..1_000_000).step_by(10) {
            let there = now / every_us + 1;
            let due = match pace.next_us() {
                Some(_) => pace.begin(now),
                None => there > read,
            };
            if due {
                let frames = (there - read) as usize;
                read = there;
                turns += 1;
                pace.turn(frames, frames * 150, now);
            }
        }
        turns
    }

    /// Simulates a client that sends its next frame `pause_us` after the previous frame was read.
    /// Returns the number of frames in one second.
    fn one_at_a_time(mut pace: SocketReadBatcher, pause_us: u64) -> u64 {
        let (mut frames, mut comes) = (0, 0);
        for now in (0..1_000_000).step_by(10) {
            let due = match pace.next_us() {
                Some(_) => pace.begin(now),
                None => comes <= now,
            };
            if due {
                let come = usize::from(comes <= now);
                if come > 0 {
                    frames += 1;
                    comes = now + pause_us;
                }
                pace.turn(come, come * 150, now);
            }
        }
        frames
    }

    #[test]
    fn what_comes_more_often_than_a_tick_is_gathered() {
        for every_us in [20, 100, 400] {
            let turns = steady(SocketReadBatcher::new(TICK), every_us);
            assert!((480..650).contains(&turns), "{every_us} us: {turns} turns");
        }
    }

    #[test]
    fn what_comes_less_often_is_taken_at_once() {
        assert_eq!(steady(SocketReadBatcher::new(TICK), 5000), 200);
    }

    #[test]
    fn a_client_that_waits_for_each_answer_does_not_wait_for_the_tick() {
        let frames = one_at_a_time(SocketReadBatcher::new(TICK), 500);
        assert!(frames > 1600, "{frames} of 2000");
    }

    #[test]
    fn a_database_gets_fewer_writes_under_load_and_a_light_load_at_once() {
        let database = || {
            let mut pace = SocketReadBatcher::new(TICK);
            pace.suit_database(true);
            pace
        };
        let turns = steady(database(), 100);
        assert!((330..400).contains(&turns), "{turns} turns");
        assert_eq!(steady(database(), 500), 2000);
        assert_eq!(one_at_a_time(database(), 1250), 800);
        let mut bucket = database();
        bucket.suit_database(false);
        assert_eq!(
            steady(bucket, 100),
            steady(SocketReadBatcher::new(TICK), 100)
        );
    }

    #[test]
    fn a_flood_is_not_kept_waiting() {
        let mut pace = SocketReadBatcher::new(TICK);
        for n in 1..100 {
            pace.turn(400, 60_000, n * 100);
            assert!(!pace.ticks());
        }
        // The high-volume connection stops sending, and other clients continue.
        for n in 0..100 {
            pace.turn(1, 150, 10_000 + n * 200);
        }
        assert!(pace.ticks());
        pace.turn(1000, 150_000, 31_000);
        assert!(!pace.ticks());
    }

    #[test]
    fn a_flood_in_small_portions_ends_the_ticks() {
        let mut pace = SocketReadBatcher::new(TICK);
        (0..100).for_each(|n| pace.turn(1, 150, n * 200));
        assert!(pace.ticks());
        (0..2).for_each(|n| pace.turn(192, 32 * 1024, 20_000 + n * 200));
        assert!(!pace.ticks());
    }

    #[test]
    fn ticks_await_those_who_went_on_the_last_time() {
        let mut pace = SocketReadBatcher::new(TICK);
        (0..100).for_each(|n| pace.turn(1, 150, n * 200));
        let mut cadence = ConnFrameArrivalPattern::default();
        for (ms, brought, awaited, why) in [
            (1000, true, false, "nothing is known"),
            (1001, true, true, "it goes on"),
            (1017, false, true, "eight ticks of silence"),
            (1019, false, false, "nine"),
            (2000, true, true, "it went on the last time"),
            (2020, false, false, "but not this time"),
            (3000, true, false, "so it is not awaited"),
        ] {
            assert_eq!(pace.awaits(&mut cadence, brought, ms), awaited, "{why}");
        }
        assert!(pace.is_steady(cadence, 3002) && !pace.is_steady(cadence, 3004));
    }

    #[test]
    fn without_a_tick_there_is_none() {
        let mut pace = SocketReadBatcher::new(0);
        for n in 0..1000 {
            pace.turn(1, 100, n * 10);
        }
        assert!(!pace.ticks() && pace.next_us().is_none());
    }
}
