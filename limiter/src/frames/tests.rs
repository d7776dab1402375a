//! Tests the pool's rules, and simulates senders of all speeds against it.

#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use proptest::prelude::*;

use super::SenderSpeed::{Fast, Slow, Unknown};
use super::*;

const MIB: u64 = 1 << 20;
const LARGEST: u64 = 5 * MIB;
const STEP_MS: u64 = 10;
/// The time after which the runtime closes a silent frame while others wait.
const PATIENCE_MS: u64 = 2250;
/// The bytes that a sender on a fast link sends in one step.
const FAST_LINK: u64 = 2 * MIB;

fn ask(
    pool: &mut FramePool<u32>,
    owner: u32,
    speed: SenderSpeed,
    bytes: u64,
    now_ms: u64,
) -> Option<Lane> {
    let tenant = Owner::BROKER;
    let request = FrameRequest {
        tenant,
        speed,
        bytes,
    };
    pool.request(owner, request, now_ms)
}

fn admitted(pool: &mut FramePool<u32>, now_ms: u64) -> Vec<(u32, Lane)> {
    std::iter::from_fn(|| pool.next_admitted(now_ms)).collect()
}

#[test]
fn the_main_lane_serves_both_ends_of_a_line() {
    let mut pool = FramePool::new(200);
    for owner in 0..6 {
        let lane = ask(&mut pool, owner, Slow, 60, 0);
        assert_eq!(lane, (owner == 0).then_some(Lane::Main));
    }
    let mut holder = 0;
    for next in [1, 5, 2, 4, 3] {
        pool.release(holder, 0);
        assert_eq!(admitted(&mut pool, 0), [(next, Lane::Main)]);
        holder = next;
    }
}

#[test]
fn tenants_take_turns() {
    let mut pool = FramePool::new(200);
    for owner in 0..50 {
        ask(&mut pool, owner, Slow, 60, 0);
    }
    let other = FrameRequest {
        tenant: Owner::tenant("other"),
        speed: Slow,
        bytes: 60,
    };
    assert_eq!(pool.request(99, other, 0), None);
    ask(&mut pool, 50, Slow, 60, 0);
    assert_eq!((pool.waiting(), pool.waiting_of(other.tenant)), (51, 1));
    pool.release(0, 0);
    assert_eq!(admitted(&mut pool, 0), [(1, Lane::Main)]);
    pool.release(1, 0);
    assert_eq!(admitted(&mut pool, 0), [(99, Lane::Main)]);
}

#[test]
fn small_frames_overtake_only_into_room_that_the_first_will_not_need() {
    let mut pool = FramePool::new(2000);
    assert_eq!(ask(&mut pool, 0, Slow, 400, 0), Some(Lane::Main));
    assert_eq!(ask(&mut pool, 1, Slow, 5000, 0), None);
    let small = (2..5).map(|owner| ask(&mut pool, owner, Slow, 100, 0));
    let expected = [Some(Lane::Main), Some(Lane::Main), None];
    assert_eq!(small.collect::<Vec<_>>(), expected);
    pool.release(0, 0);
    assert_eq!(admitted(&mut pool, 0), [(1, Lane::Main)]);
}

#[test]
fn only_an_urgent_request_evicts_and_only_what_it_needs() {
    let mut pool = FramePool::new(200);
    ask(&mut pool, 0, Slow, 100, 0);
    for (owner, speed) in [(1, Fast), (2, Unknown), (3, Unknown)] {
        assert_eq!(ask(&mut pool, owner, speed, 30, 0), Some(Lane::Express));
    }
    assert_eq!(ask(&mut pool, 4, Unknown, 40, 0), None);
    assert_eq!(pool.next_expired(TRIAL_MS - 1), None);
    for owner in 1..4 {
        assert_eq!(pool.next_expired(TRIAL_MS), Some(owner));
        pool.park(owner, 30, Some(owner.into()));
    }
    assert_eq!(pool.next_evicted(URGENT_MS), None, "the request is old");
    assert_eq!(pool.next_due_ms(TRIAL_MS), Some(TRIAL_MS + 2));
    assert_eq!(pool.next_evicted(TRIAL_MS + 1), None);
    assert_eq!(pool.next_evicted(TRIAL_MS + 5), Some(2));
    assert_eq!(pool.next_evicted(TRIAL_MS + 5), None);
    pool.release(2, 0);
    assert_eq!(admitted(&mut pool, TRIAL_MS + 5), [(4, Lane::Express)]);
}

#[test]
fn a_sender_is_not_blamed_for_the_time_that_it_waited_to_be_read() {
    let mut pool = FramePool::new(200);
    ask(&mut pool, 0, Slow, 100, 0);
    for trial in 0..5 {
        let lane = ask(&mut pool, 1, Unknown, 50, trial * 1000);
        assert_eq!(lane, Some(Lane::Express));
        pool.park(1, 10, None);
    }
    for trial in 5..7 {
        let lane = ask(&mut pool, 1, Unknown, 50, trial * 1000);
        assert_eq!(lane, Some(Lane::Express));
        pool.park(1, 10, Some(trial * 1000 + 900));
    }
    assert_eq!(ask(&mut pool, 1, Unknown, 50, 7000), None);
    pool.release(0, 0);
    assert_eq!(admitted(&mut pool, 7000), [(1, Lane::Main)]);
    assert_eq!(pool.release(1, 7001), Some(Slow));
}

/// A client that sends frames of one size, and reconnects when it is closed.
#[derive(Clone, Debug, Default)]
struct Sender {
    bytes: u64,
    /// The bytes that its link carries in one step.
    link: u64,
    /// It stops after this many bytes of each frame, for `pause_ms`. With `None`, it never resumes.
    stops_at: u64,
    pause_ms: Option<u64>,
    /// The start of its current or next frame.
    begins_ms: u64,
    /// The time between its frames.
    rest_ms: u64,
    /// Whether it uses a new connection for each frame.
    reconnects: bool,
    speed: SenderSpeed,
    arrived: u64,
    moved_ms: u64,
    is_admitted: bool,
    waits: bool,
    completed: u32,
    closed: u32,
    longest_ms: u64,
}

impl Sender {
    fn steady(bytes: u64, link: u64, begins_ms: u64) -> Self {
        Self {
            bytes,
            link,
            stops_at: bytes,
            begins_ms,
            rest_ms: 300,
            ..Self::default()
        }
    }

    fn stopping(bytes: u64, stops_at: u64, pause_ms: Option<u64>, begins_ms: u64) -> Self {
        Self {
            stops_at,
            pause_ms,
            ..Self::steady(bytes, FAST_LINK, begins_ms)
        }
    }

    fn unread(&self, now_ms: u64) -> u64 {
        let has_resumed = self.arrived > self.stops_at
            || self.arrived == self.stops_at
                && self.pause_ms.is_some_and(|it| now_ms >= self.moved_ms + it);
        let end = if has_resumed {
            self.bytes
        } else {
            self.stops_at
        };
        u64::from(now_ms >= self.begins_ms) * self.link.min(end - self.arrived)
    }

    fn begin_again(&mut self, at_ms: u64) {
        (self.arrived, self.is_admitted, self.waits) = (0, false, false);
        self.begins_ms = at_ms;
    }

    fn close(&mut self, now_ms: u64) {
        (self.closed, self.speed) = (self.closed + 1, Unknown);
        let is_dead = self.stops_at < self.bytes && self.pause_ms.is_none();
        self.begin_again(if is_dead { u64::MAX } else { now_ms + 100 });
    }
}

/// Plays the runtime's part: reads the senders, parks and closes them.
fn simulate(limit: u64, senders: &mut [Sender], until_ms: u64) {
    let mut pool = FramePool::<usize>::new(limit);
    for now_ms in (0..until_ms).step_by(STEP_MS as usize) {
        while let Some(key) = pool.next_expired(now_ms) {
            let it = &mut senders[key];
            it.is_admitted = false;
            pool.park(key, 2 * it.arrived, Some(it.moved_ms));
        }
        while let Some(key) = pool.next_evicted(now_ms) {
            assert!(senders[key].waits || now_ms >= senders[key].moved_ms + TRIAL_MS);
            senders[key].close(now_ms);
            pool.release(key, 0);
        }
        for key in 0..senders.len() {
            if step(&mut pool, key, &mut senders[key], now_ms) || key == 0 {
                while let Some((key, _)) = pool.next_admitted(now_ms) {
                    let it = &mut senders[key];
                    (it.is_admitted, it.waits, it.moved_ms) = (true, false, now_ms);
                }
            }
        }
        let held = senders.iter().map(|it| match it.is_admitted {
            true => it.bytes,
            false => it.bytes.min(2 * it.arrived),
        });
        assert!(held.sum::<u64>() <= limit + (2 * LARGEST).max(OVERDRAFT_MAX));
    }
    for (key, it) in senders.iter_mut().enumerate() {
        it.longest_ms = it.longest_ms.max(until_ms.saturating_sub(it.begins_ms));
        pool.release(key, 0);
    }
    let parts = [
        pool.overtaking_bytes,
        pool.fast_bytes,
        pool.silent_bytes,
        pool.lagging_bytes,
        pool.evicted_bytes,
    ];
    assert_eq!((pool.main_bytes, pool.express_bytes, parts), (0, 0, [0; 5]));
    assert_eq!((pool.waiting(), pool.express_queue.len()), (0, 0));
    assert!(pool.trials.is_empty() && pool.victims.is_empty() && pool.unknown.is_empty());
}

/// Returns whether the pool has changed.
fn step(pool: &mut FramePool<usize>, key: usize, it: &mut Sender, now_ms: u64) -> bool {
    if it.waits {
        return false;
    }
    let unread = it.unread(now_ms);
    if unread == 0 {
        let is_late = it.arrived > 0 && pool.waiting() > 0 && now_ms >= it.moved_ms + PATIENCE_MS;
        if is_late {
            it.close(now_ms);
            pool.release(key, 0);
        }
        return is_late;
    }
    if !it.is_admitted {
        let request = FrameRequest {
            tenant: Owner::BROKER,
            speed: it.speed,
            bytes: it.bytes,
        };
        it.is_admitted = pool.request(key, request, now_ms).is_some();
        it.waits = !it.is_admitted;
    }
    if it.is_admitted {
        (it.arrived, it.moved_ms) = (it.arrived + unread, now_ms);
    }
    if it.arrived == it.bytes {
        let speed = pool.release(key, now_ms).unwrap();
        it.speed = if it.reconnects { Unknown } else { speed };
        it.completed += 1;
        it.longest_ms = it.longest_ms.max(now_ms - it.begins_ms);
        it.begin_again(now_ms + it.rest_ms);
    }
    true
}

/// Each order of magnitude is about equally likely.
fn sizes() -> impl Strategy<Value = u64> {
    (13..23_u32, 0..100_u64)
        .prop_map(|(bits, more)| ((100 + more) << bits) / 100)
        .prop_map(|it| it.min(LARGEST))
}

fn limits() -> impl Strategy<Value = u64> {
    prop::sample::select(vec![8 * MIB, 16 * MIB, 64 * MIB])
}

/// Returns frames of almost one size that fall silent one after the other, between 100 ms and `until_ms`.
fn silent(count: u64, bytes: u64, percent: u64, until_ms: u64) -> impl Iterator<Item = Sender> {
    let begins_ms = move |number| 100 + number * (until_ms - 100) / count;
    (0..count)
        .map(move |it| Sender::stopping(bytes - 1 - it, bytes * percent / 100, None, begins_ms(it)))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases.div_ceil(4), ..ProptestConfig::default() })]

    #[test]
    fn the_wait_behind_silent_frames_does_not_grow_with_their_number(
        limit in limits(), bytes in sizes(), is_new: bool,
        count in 1..1500_u64, silent_bytes in sizes(), percent in 1..100_u64, were_fast: bool,
        begins_ms in 310..3000_u64,
    ) {
        // A new connection with exactly the size of a silent frame is taken for its sender.
        prop_assume!(!is_new || !(silent_bytes - count..silent_bytes).contains(&bytes));
        let speed = if were_fast { Fast } else { Unknown };
        let others = silent(count, silent_bytes, percent, 300).map(|it| Sender { speed, ..it });
        let speed = if is_new { Unknown } else { Fast };
        let healthy = Sender { speed, reconnects: is_new, ..Sender::steady(bytes, FAST_LINK, begins_ms) };
        let mut senders: Vec<Sender> = [healthy].into_iter().chain(others).collect();
        simulate(limit, &mut senders, 6000);
        // Fast senders go first while their requests are young, so a new connection may need the main lane.
        let is_passed = is_new && were_fast && begins_ms < 300 + URGENT_MS;
        let most_ms = if is_passed { 2 * PATIENCE_MS + TRIAL_MS } else { 1000 };
        prop_assert!(senders[0].longest_ms < most_ms && senders[0].closed == 0, "{:?}", senders[0]);
    }

    #[test]
    fn a_new_connection_is_not_buried_by_later_silent_frames_of_one_size(
        limit in limits(), bytes in sizes(), count in 1..1500_u64, silent_bytes in sizes(), percent in 1..100_u64,
        begins_ms in 100..300_u64,
    ) {
        prop_assume!(bytes != silent_bytes);
        let healthy = Sender { reconnects: true, ..Sender::steady(bytes, FAST_LINK, begins_ms) };
        let others = silent(count, silent_bytes, percent, 300).map(|it| Sender { bytes: silent_bytes, ..it });
        let mut senders: Vec<Sender> = [healthy].into_iter().chain(others).collect();
        simulate(limit, &mut senders, 6000);
        prop_assert!(senders[0].longest_ms < 1000 && senders[0].closed == 0, "{:?}", senders[0]);
    }

    #[test]
    fn a_fast_sender_is_served_while_silent_and_slow_frames_keep_coming(
        limit in limits(), bytes in sizes(),
        count in 1..1000_u64, silent_bytes in sizes(), percent in 1..100_u64,
        slow in prop::collection::vec((sizes(), 125..100_000_u64, 100..3000_u64), 0..40), were_fast: bool,
    ) {
        let mut senders = vec![Sender::steady(bytes, FAST_LINK, 0)];
        senders.extend(silent(count, silent_bytes, percent, 6000));
        let speed = if were_fast { Fast } else { Unknown };
        senders.extend(slow.iter().map(|it| Sender { speed, ..Sender::steady(it.0, it.1, it.2) }));
        simulate(limit, &mut senders, 6000);
        // Senders that were fast and have become slow share the overdraft, and can keep it busy for seconds.
        prop_assert!(were_fast || senders[0].longest_ms < 1000, "{:?}", senders[0]);
        // An evicted sender is recognized, and needs a fast frame before it can be evicted again.
        for it in senders.iter().filter(|it| it.stops_at == it.bytes) {
            prop_assert!(it.closed <= 1 + it.completed, "{it:?}");
        }
    }

    #[test]
    fn a_new_connection_is_served_beside_fast_floods_and_silent_frames(
        limit in limits(), bytes in sizes(), begins_ms in 1500..4000_u64,
        count in 1..30_u64, flood_bytes in sizes(), silent_bytes in sizes(),
    ) {
        let mut senders = vec![Sender { reconnects: true, ..Sender::steady(bytes, FAST_LINK, begins_ms) }];
        senders.extend((0..count).map(|_| Sender { speed: Fast, rest_ms: 0, ..Sender::steady(flood_bytes, MIB / 2, 0) }));
        senders.extend(silent(100, silent_bytes, 50, 300).map(|it| Sender { speed: Slow, ..it }));
        simulate(limit, &mut senders, 6000);
        prop_assert!(senders[0].longest_ms < 1000 && senders[0].closed == 0, "{:?}", senders[0]);
    }

    #[test]
    fn a_new_connection_does_not_wait_for_slow_links(
        limit in limits(), bytes in sizes(), begins_ms in 1500..4000_u64,
        count in 1..200_u64, slow_bytes in sizes(), link in 125..2000_u64,
    ) {
        let mut senders = vec![Sender { reconnects: true, ..Sender::steady(bytes, FAST_LINK, begins_ms) }];
        let slow_bytes = slow_bytes.max(200 * link);
        senders.extend((1..=count).map(|it| Sender { rest_ms: 6000, ..Sender::steady(slow_bytes - it, link, 0) }));
        simulate(limit, &mut senders, 6000);
        prop_assert!(senders[0].longest_ms < 1000 && senders[0].closed == 0, "{:?}", senders[0]);
    }

    #[test]
    fn senders_that_pause_do_not_keep_evicting_each_other(
        limit in limits(), bytes in sizes(), count in 2..16_u64, pause_ms in 100..1900_u64, percent in 1..100_u64,
    ) {
        let pausing = |it| Sender::stopping(bytes - it, bytes * percent / 100, Some(pause_ms), it * STEP_MS);
        let mut senders: Vec<Sender> = (0..count).map(pausing).collect();
        simulate(limit, &mut senders, 3 * count * (pause_ms + 400));
        for it in &senders {
            prop_assert!(it.completed > 0 && it.closed <= 1 + it.completed / 2, "{it:?}");
        }
    }
}

#[test]
fn a_slow_link_and_a_pause_survive_beside_silent_frames() {
    for (count, bytes) in [(500, 200_000), (5000, MIB)] {
        let mut senders = vec![
            Sender::steady(LARGEST, FAST_LINK, 0),
            Sender::steady(bytes / 4, 125, 1500),
            Sender::stopping(bytes, bytes / 2, Some(1000), 1500),
        ];
        senders.extend(silent(count, 128 << 10, 50, 300));
        simulate(16 * MIB, &mut senders, 30_000);
        for it in &senders[..3] {
            assert!(it.completed > 0 && it.closed == 0, "{it:?}");
        }
    }
}
