#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::queue::DISTANT_MAX;
use super::stretches::{DelayedEntryRange, DelayedEntryRangeSet, MAX};
use super::*;

const RULE: DelayedDeliveryConfig = DelayedDeliveryConfig {
    is_short: false,
    enabled: true,
    tick_ms: 1000,
    strict: true,
    limit: 65_536,
};

fn at(entry: u64) -> Position {
    Position::new(1 + (entry / 50_000) as i64, (entry % 50_000) as i64)
}

fn covers(stretch: &DelayedEntryRange, key: DeliveryTimeKey) -> bool {
    (stretch.first..=stretch.last).contains(&key.1) && stretch.from <= key
}

#[test]
fn memory_has_few_distant_entries_and_a_bounded_size_of_near_ones() {
    let mut queue = DelayedEntryQueue::default();
    let spread = |n: u64| 1 + n.wrapping_mul(2_654_435_761) % 59_999;
    for n in 0..100_000 {
        queue.put((1_000_000 + spread(n), at(n)), &[0; 64], &RULE, 0);
    }
    assert_eq!(queue.positions().count(), DISTANT_MAX);
    for n in 100_000..200_000 {
        queue.put((spread(n), at(n)), &vec![0; n as usize % 3000], &RULE, 0);
    }
    assert_eq!(queue.memory() >> 20, 8);
}

#[test]
fn joined_stretches_still_cover_every_entry() {
    let mut stretches = DelayedEntryRangeSet::default();
    let keys = (0..5000).map(|n| (1 + n * 31 % 977, at(n * 7919 % 5000 * 13_000)));
    keys.clone().for_each(|key| stretches.add(key));
    let all: Vec<_> = std::iter::from_fn(|| stretches.take_scanned()).collect();
    assert!(all.len() <= MAX);
    for key in keys {
        assert_eq!(all.iter().filter(|it| covers(it, key)).count(), 1);
    }
}

#[test]
fn a_due_entry_is_not_overtaken_for_ever_by_earlier_positions() {
    let (mut queue, rule) = (
        DelayedEntryQueue::default(),
        DelayedDeliveryConfig { limit: 2, ..RULE },
    );
    let mut taken = Vec::new();
    for time in 1..=4 {
        queue.put((time, at(100 - time)), b"job", &rule, time);
        queue.promote(&rule, time, |_| true);
        if time > 2 {
            let first = *queue.due().keys().next().unwrap();
            queue.take(first);
            taken.push(first);
        }
    }
    assert_eq!(taken, [at(98), at(99)]);
}

#[test]
fn large_sent_entries_lose_their_copies_before_their_times() {
    let mut queue = DelayedEntryQueue::default();
    queue.far.add((u64::MAX, at(0)));
    for n in 1..=20_000 {
        queue.put((n, at(n)), &[0; 1000], &RULE, n);
        queue.promote(&RULE, n, |_| true);
        queue.let_go((n, at(n)), &RULE, n);
        queue.take(at(n));
    }
    assert_eq!(queue.least_key(|it| it == at(1)), Some((2, at(2))));
    assert!(queue.copy_of(at(1)).is_none() && queue.copy_of(at(20_000)).is_some());
    assert!(queue.memory() < 6 << 20);
}

#[test]
fn a_queue_asks_for_passes_until_it_fits_a_lower_limit() {
    let (mut queue, lower) = (
        DelayedEntryQueue::default(),
        DelayedDeliveryConfig { limit: 256, ..RULE },
    );
    (0..1000).for_each(|n| queue.put((50_000, at(n)), &[0; 1900], &RULE, 0));
    while queue.next_work(&lower, false) == Some(0) {
        queue.shrink(&lower, lower.step());
    }
    assert!(queue.memory() < 80 << 10, "{}", queue.memory());
}

proptest! {
    /// A set models the log. Its delivery-time indexes cover a growing part of the log, and reading
    /// them sometimes fails.
    #[test]
    fn every_entry_becomes_due_once_and_at_its_time(
        limit in 1_usize..20,
        times in prop::collection::btree_map(0_u64..9_000, 1_u64..60, 1..100),
        sorted_each_step in 0_u64..200,
    ) {
        let (mut queue, rule) = (DelayedEntryQueue::default(), DelayedDeliveryConfig { limit, ..RULE });
        let keys = times.iter().map(|(entry, time)| (time * 3000, at(*entry)));
        keys.clone().for_each(|key| queue.put(key, b"job", &rule, 0));
        let (mut log, mut now, mut steps) = (BTreeSet::from_iter(keys), 0, 0);
        while let Some(next) = queue.next_work(&rule, false) {
            (now, steps) = (next.max(now), steps + 1);
            prop_assert!(steps < 10_000);
            queue.plan_refill(&rule);
            if queue.wants_refill(&rule, now) {
                queue.far.schedule_through(at(steps * sorted_each_step));
                if steps % 7 == 0 {
                    queue.far.unschedule();
                }
                if let Some(stretch) = queue.far.take_scanned() {
                    for key in log.iter().filter(|key| covers(&stretch, **key)) {
                        queue.put(*key, b"job", &rule, now);
                    }
                } else {
                    let stretch = queue.far.scheduled().unwrap();
                    let mut rows = log.iter().copied().filter(|key| covers(&stretch, *key));
                    let refused = rows.find(|key| !queue.offer(*key, || None, &rule, now));
                    queue.far.advance_scheduled(refused);
                }
            }
            queue.promote(&rule, now, |_| true);
            prop_assert!(queue.positions().count() <= 2 * limit);
            while let Some(position) = queue.due().keys().next().copied() {
                queue.take(position);
                prop_assert_eq!(log.pop_first(), Some((now, position)));
            }
        }
        prop_assert!(log.is_empty() && queue.is_empty());
    }
}
