use super::*;

const SECONDS: u64 = 10;

fn sends(count: u64) -> SocketReadCounts {
    SocketReadCounts {
        frames: count as usize,
        sends: count as usize,
        bytes: 150 * count as usize,
    }
}

/// Simulates messages that arrive at a fixed rate. Returns the event loop iterations per second.
fn turns_at(rate: u64, fixed_us: Option<u64>, has_database: bool) -> u64 {
    let (mut pace, mut turns, mut read) = (SocketReadBatcher::new(fixed_us), 0, 0);
    for now in (0..SECONDS * 1_000_000).step_by(10) {
        let arrived = now * rate / 1_000_000 + 1;
        if pace.begin(now) || (!pace.ticks() && arrived > read) {
            pace.record(sends(arrived - read), has_database, now);
            (read, turns) = (arrived, turns + 1);
        }
    }
    turns / SECONDS
}

/// Simulates clients that each send their next message `pause_us` after the previous one was read.
/// Returns the messages per second.
fn rate_of_synchronous(clients: u64, pause_us: u64) -> u64 {
    let (mut pace, mut messages) = (SocketReadBatcher::new(None), 0);
    let mut arrivals = Vec::from_iter((0..clients).map(|it| it * pause_us / clients));
    for now in (0..SECONDS * 1_000_000).step_by(10) {
        if pace.begin(now) || (!pace.ticks() && arrivals.iter().any(|at| *at <= now)) {
            let arrived = arrivals.iter_mut().filter(|at| **at <= now);
            let count = arrived.map(|at| *at = now + pause_us).count() as u64;
            pace.record(sends(count), false, now);
            messages += count;
        }
    }
    messages / SECONDS
}

fn ticking() -> SocketReadBatcher {
    let mut pace = SocketReadBatcher::new(None);
    (1..=400).for_each(|n| pace.record(sends(1), false, n * 100));
    assert_eq!(pace.next_us(), Some(SAMPLE_US + LONGEST_US));
    pace
}

#[test]
fn a_light_load_is_read_at_once() {
    for rate in [10, 200, 1000, 2000] {
        assert_eq!(turns_at(rate, None, false), rate);
    }
}

#[test]
fn iterations_fall_gradually_as_the_load_rises() {
    let rates = (2000..=12_000).step_by(250);
    let turns = Vec::from_iter(rates.map(|rate| turns_at(rate, None, false)));
    assert!(turns.iter().all(|it| *it <= 2300), "{turns:?}");
    let mut pairs = turns.iter().zip(turns.iter().skip(1));
    assert!(pairs.all(|(a, b)| a.abs_diff(*b) * 6 < *a), "{turns:?}");
    assert!(turns.last() < Some(&750), "{turns:?}");
}

#[test]
fn a_configured_tick_has_that_length_at_any_load_that_it_gathers() {
    assert!((500..560).contains(&turns_at(2000, Some(2000), false)));
    assert!((2000..2200).contains(&turns_at(10_000, Some(500), false)));
    assert_eq!(turns_at(200, Some(2000), false), 200);
    assert_eq!(turns_at(10_000, Some(0), false), 10_000);
}

#[test]
fn a_database_gets_fewer_writes_under_load() {
    assert!(turns_at(10_000, None, true) + 150 < turns_at(10_000, None, false));
    assert_eq!(turns_at(1500, None, true), 1500);
}

#[test]
fn synchronous_clients_keep_most_of_their_rate() {
    for clients in [1, 2, 4, 16, 64] {
        for pause_us in [60, 250, 400, 800, 1300, 2500] {
            let (rate, free) = (
                rate_of_synchronous(clients, pause_us),
                clients * 1_000_000 / pause_us,
            );
            assert!(
                4 * rate >= 3 * free,
                "{clients} clients, {pause_us} us: {rate} of {free}"
            );
        }
    }
    assert!(rate_of_synchronous(1, 250) > 3900);
}

#[test]
fn acknowledgments_alone_cause_ticks_only_at_a_higher_rate() {
    for (frames, ticks) in [(1, false), (4, true)] {
        let mut pace = SocketReadBatcher::new(None);
        let acks = SocketReadCounts {
            frames,
            sends: 0,
            bytes: 20,
        };
        (1..=400).for_each(|n| pace.record(acks, false, n * 100));
        assert_eq!(pace.ticks(), ticks);
    }
}

#[test]
fn a_flood_ends_the_ticks() {
    let mut pace = ticking();
    (401..=700).for_each(|n| pace.record(sends(400), false, n * 100));
    assert!(!pace.ticks());
}

#[test]
fn ticks_await_those_who_went_on_the_last_time() {
    let (pace, mut cadence) = (ticking(), ConnFrameArrivalPattern::default());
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
