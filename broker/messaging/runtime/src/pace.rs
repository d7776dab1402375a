//! Whether a core waits a little for more before it reads.
//!
//! Below saturation the cost of a core is its turns, not its bytes: each turn has its system calls, its synced write
//! and its sleep. So while messages arrive more often than a tick, connections with small reads are read together at
//! the tick. But that only slows down a client that sends its next message when the last is answered. The protocol does
//! not identify such clients, so the core periodically compares the rate of frames with ticks and without. Ticks also
//! stop when the bytes of one tick are worth a turn of their own.
//!
//! A tick may be stretched beyond the configured one ([`super::spacing`]). Nobody asked for that wait, so it has to gather
//! more than one waiting client sends. And the device stalls without it, so one bad measurement does not end it.
//! It is also stretched by half while writes go to a database, whose servers spend far more on each than the core on a turn.

use super::spacing::STRETCHED_MAX_US;

/// The length of a measurement: in frames without ticks, and in ticks with them.
const FRAMES: u64 = 32;
const TICKS: u64 = 16;
/// Ticks without a byte after which a connection is woken by readiness again.
const SILENT_TICKS: u64 = 8;
/// Bytes that are worth a turn.
const WORTH: u64 = 64 * 1024;
/// How long ticks continue before the core measures the rate without them again, in microseconds.
const AGAIN_US: u64 = 1_000_000;
/// The delay before ticks are tried again after they lowered the rate, in microseconds. It doubles from the first value
/// up to the second.
const RETRY_US: (u64, u64) = (100_000, 3_200_000);
/// Bad measurements in a row that suspend a stretched tick, for the longest of those delays.
const STRIKES: u32 = 3;
/// So many frames in the time of a tick may come from a few clients that wait for each commit of a database.
const DATABASE_FRAMES: u64 = 8;

/// See the module.
#[derive(Debug)]
pub(super) struct Pace {
    configured_us: u64,
    every_us: u64,
    /// When the next tick is; `None`: sockets are read as soon as they are ready.
    tick_us: Option<u64>,
    /// Bytes since the last tick.
    tick_bytes: u64,
    measurement: Measurement,
    /// Frames per second in the last measurement without ticks.
    free_rate: u64,
    /// The earliest time to switch between ticks and no ticks.
    change_at_us: u64,
    retry_us: u64,
    /// Bad measurements of a stretched tick since the last good one.
    strikes: u32,
    writes_to_database: bool,
}

/// How one connection sends. One that sends a single frame and falls silent would cost an empty read at each tick.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Cadence {
    /// When a read last brought something, in milliseconds.
    read_ms: u64,
    /// That read followed soon after the one before.
    continued: bool,
}

impl Cadence {
    fn silence(self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.read_ms)
    }
}

/// The input of the current measurement.
#[derive(Debug, Default)]
struct Measurement {
    since_us: u64,
    /// Turns that took in frames.
    turns: u64,
    frames: u64,
    bytes: u64,
}

impl Measurement {
    /// Scales a count of this measurement to a period of `time_us`.
    fn each(&self, count: u64, time_us: u64, now_us: u64) -> u64 {
        count.saturating_mul(time_us) / now_us.saturating_sub(self.since_us).max(1)
    }
}

impl Pace {
    /// Ticks every so many microseconds; 0: never.
    pub(super) fn new(every_us: u64) -> Self {
        Self {
            configured_us: every_us,
            every_us,
            tick_us: None,
            tick_bytes: 0,
            measurement: Measurement::default(),
            free_rate: 0,
            change_at_us: 0,
            retry_us: RETRY_US.0,
            strikes: 0,
            writes_to_database: false,
        }
    }

    /// Changes the length of a tick to the configured one or more. Ticks pause until the next measurement is complete.
    pub(super) fn stretch_to(&mut self, every_us: u64) {
        let every_us = match self.writes_to_database {
            true => every_us.max(self.configured_us * 3 / 2),
            false => every_us,
        };
        if every_us == self.every_us {
            return;
        }
        if self.strikes < STRIKES || every_us == STRETCHED_MAX_US {
            self.change_at_us = 0;
        }
        (self.every_us, self.tick_us) = (every_us, None);
        self.measurement = Measurement::default();
    }

    /// Says whether the core's writes go to a database.
    #[inline]
    pub(super) fn suit_database(&mut self, writes_to_database: bool) {
        if std::mem::replace(&mut self.writes_to_database, writes_to_database) != writes_to_database
        {
            self.strikes = 0;
            self.stretch_to(self.configured_us);
        }
    }

    fn is_stretched(&self) -> bool {
        self.every_us > self.configured_us
    }

    /// Whether the time of a stretched tick brings less than `percent` of the frames of one waiting client. Those are a SEND
    /// and its ACK, but the longest tick counts only the SEND: it has to gather wherever the default does.
    fn gathers_less_than(&self, percent: u64, now_us: u64) -> bool {
        let lone = if self.writes_to_database {
            DATABASE_FRAMES
        } else if self.every_us < STRETCHED_MAX_US {
            2
        } else {
            1
        };
        let frames = 100 * self.measurement.frames;
        self.is_stretched() && self.measurement.each(frames, self.every_us, now_us) < lone * percent
    }

    /// Ends the ticks after a pause or a burst. A stall causes both, so stretched ticks may resume at once.
    fn interrupt(&mut self) {
        if self.tick_us.take().is_some() && self.is_stretched() {
            self.change_at_us = 0;
        }
    }

    /// Whether connections wait for the tick.
    pub(super) fn ticks(&self) -> bool {
        self.tick_us.is_some()
    }

    /// Whether a connection that is about to be read brought something at the last tick, and will likely at this one.
    pub(super) fn is_steady(&self, cadence: Cadence, now_ms: u64) -> bool {
        self.ticks() && cadence.silence(now_ms) <= self.ms(3) / 2
    }

    /// Records a read, which `brought` bytes or not. True if the connection is worth a read at the next tick.
    pub(super) fn awaits(&self, cadence: &mut Cadence, brought: bool, now_ms: u64) -> bool {
        let lately = cadence.silence(now_ms) <= self.ms(SILENT_TICKS);
        let mut worth = lately;
        if brought {
            cadence.read_ms = now_ms;
            // After a silence the connection is expected to behave as it did the last time.
            worth |= std::mem::replace(&mut cadence.continued, lately);
        }
        worth && self.ticks()
    }

    fn ms(&self, ticks: u64) -> u64 {
        (ticks * self.every_us).div_ceil(1000)
    }

    /// When the next tick is due, if there are any.
    pub(super) fn next_us(&self) -> Option<u64> {
        self.tick_us
    }

    /// Whether the tick is due; the next one is set then.
    pub(super) fn begin(&mut self, now_us: u64) -> bool {
        match self.tick_us {
            Some(at) if at <= now_us => {
                // A late tick does not make the next one due at once.
                self.tick_us = Some((at + self.every_us).max(now_us + self.every_us / 2));
                self.tick_bytes = 0;
                true
            }
            _ => false,
        }
    }

    /// A turn took in so many frames and bytes.
    pub(super) fn turn(&mut self, frames: usize, bytes: usize, now_us: u64) {
        if self.every_us == 0 {
            return;
        }
        if now_us.saturating_sub(self.measurement.since_us) > 2 * TICKS * self.every_us {
            // There was a pause, or hardly any input.
            self.interrupt();
            self.measurement = Measurement {
                since_us: now_us,
                ..Measurement::default()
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
            self.measurement = Measurement {
                since_us: now_us,
                ..Measurement::default()
            };
        }
    }

    /// Evaluates a measurement with ticks. True if the measurement is complete.
    fn judge_ticks(&mut self, bytes: u64, now_us: u64) -> bool {
        let measurement = &self.measurement;
        // A flood is read between the ticks, in portions that may each be small. Quiet connections beside it would
        // wait for a tick that saves no turn.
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
        if self.is_stretched() && (slows || self.gathers_less_than(115, now_us)) {
            self.tick_us = None;
            self.strikes = (self.strikes + 1).min(STRIKES);
            self.change_at_us = match self.strikes {
                STRIKES => now_us + RETRY_US.1,
                _ => now_us,
            };
        } else if slows {
            self.tick_us = None;
            self.change_at_us = now_us + self.retry_us;
            self.retry_us = (2 * self.retry_us).min(RETRY_US.1);
        } else {
            (self.retry_us, self.strikes) = (RETRY_US.0, 0);
            if now_us >= self.change_at_us {
                self.tick_us = None;
            }
        }
        true
    }

    /// Evaluates a measurement without ticks. True if the measurement is complete.
    fn judge_events(&mut self, now_us: u64) -> bool {
        let measurement = &self.measurement;
        if measurement.frames < FRAMES {
            return false;
        }
        let often = measurement.each(measurement.turns, self.every_us, now_us) >= 1;
        let flood = measurement.each(measurement.bytes, self.every_us, now_us) >= WORTH / 2;
        if often && !flood && now_us >= self.change_at_us && !self.gathers_less_than(150, now_us) {
            let rate = measurement.each(measurement.frames, 1_000_000, now_us);
            self.free_rate = match self.strikes {
                // If a stall caused the strike, this measurement has the burst after it.
                1..STRIKES => rate.min(self.free_rate),
                _ => rate,
            };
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

    /// Frames of 150 bytes arrive at a fixed interval for a second. Returns the number of turns.
    fn steady(mut pace: Pace, every_us: u64) -> u64 {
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

    /// A client sends its next frame `pause_us` after the last was read. Returns the frames of a second.
    fn one_at_a_time(mut pace: Pace, pause_us: u64) -> u64 {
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
            let turns = steady(Pace::new(TICK), every_us);
            assert!((480..650).contains(&turns), "{every_us} us: {turns} turns");
        }
    }

    #[test]
    fn what_comes_less_often_is_taken_at_once() {
        assert_eq!(steady(Pace::new(TICK), 5000), 200);
    }

    #[test]
    fn a_client_that_waits_for_each_answer_does_not_wait_for_the_tick() {
        let frames = one_at_a_time(Pace::new(TICK), 500);
        assert!(frames > 1600, "{frames} of 2000");
    }

    #[test]
    fn a_database_gets_fewer_writes_under_load_and_a_light_load_at_once() {
        let database = || {
            let mut pace = Pace::new(TICK);
            pace.suit_database(true);
            pace
        };
        let turns = steady(database(), 100);
        assert!((330..400).contains(&turns), "{turns} turns");
        assert_eq!(steady(database(), 500), 2000);
        assert_eq!(one_at_a_time(database(), 1250), 800);
        let mut bucket = database();
        bucket.suit_database(false);
        assert_eq!(steady(bucket, 100), steady(Pace::new(TICK), 100));
    }

    #[test]
    fn a_flood_is_not_kept_waiting() {
        let mut pace = Pace::new(TICK);
        for n in 1..100 {
            pace.turn(400, 60_000, n * 100);
            assert!(!pace.ticks());
        }
        // The flood ends, and other clients continue.
        for n in 0..100 {
            pace.turn(1, 150, 10_000 + n * 200);
        }
        assert!(pace.ticks());
        pace.turn(1000, 150_000, 31_000);
        assert!(!pace.ticks());
    }

    #[test]
    fn a_flood_in_small_portions_ends_the_ticks() {
        let mut pace = Pace::new(TICK);
        (0..100).for_each(|n| pace.turn(1, 150, n * 200));
        assert!(pace.ticks());
        (0..2).for_each(|n| pace.turn(192, 32 * 1024, 20_000 + n * 200));
        assert!(!pace.ticks());
    }

    #[test]
    fn ticks_await_those_who_went_on_the_last_time() {
        let mut pace = Pace::new(TICK);
        (0..100).for_each(|n| pace.turn(1, 150, n * 200));
        let mut cadence = Cadence::default();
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
        let mut pace = Pace::new(0);
        for n in 0..1000 {
            pace.turn(1, 100, n * 10);
        }
        assert!(!pace.ticks() && pace.next_us().is_none());
    }
}
