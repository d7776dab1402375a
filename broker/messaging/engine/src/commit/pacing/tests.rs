#![allow(clippy::unwrap_used)]

use super::*;

const LIMIT: usize = 80_000;
const ENTRY: u64 = 10_000;

fn session(slot: u32) -> ClientSessionRef {
    ClientSessionRef {
        core: 0,
        slot,
        generation: 0,
    }
}

/// What the connections of a modelled shard experienced in the second half of a run.
#[derive(Debug, Default)]
struct Outcome {
    most_extents: usize,
    busy_entries: u64,
    longest_pause_ms: u64,
    quiet_pauses: u32,
}

/// Models a shard for two minutes. Each of `busy` connections publishes `per_ms` entries in each
/// millisecond in which it is not paused. A quiet connection publishes 128 bytes every 10 ms. Each
/// sort takes `sort_ms`, and removes `sorted` extents at its end.
fn run(busy: u32, per_ms: usize, (sorted, sort_ms): (usize, u64)) -> Outcome {
    let (mut pacer, mut outcome) = (BacklogPublishPacer::default(), Outcome::default());
    let (mut extents, mut paused_at) = (LIMIT / 2, BTreeMap::new());
    pacer.set_range(LIMIT / 16 * 9..LIMIT / 16 * 15, extents);
    for now in 1..=120_000 {
        if now == 60_000 {
            outcome = Outcome::default();
        }
        if now % sort_ms == 0 {
            extents = extents.saturating_sub(sorted);
            pacer.note_sort(sorted as u64 * ENTRY, sort_ms);
        }
        if pacer.next_wakeup().is_some_and(|at| at <= now) || now % 5 == 0 {
            for released in pacer.take_released(extents, now) {
                let since = paused_at.remove(&released).unwrap();
                outcome.longest_pause_ms = outcome.longest_pause_ms.max(now - since);
            }
        }
        let sends = (0..busy).map(|slot| (session(slot), per_ms, per_ms as u64 * ENTRY));
        for (from, entries, bytes) in sends.chain((now % 10 == 0).then(|| (session(busy), 1, 128)))
        {
            if paused_at.contains_key(&from) {
                continue;
            }
            extents += entries;
            outcome.busy_entries += entries as u64 * u64::from(from.slot < busy);
            if pacer.is_active(extents) && pacer.charge(from, bytes, extents, now) {
                paused_at.insert(from, now);
                outcome.quiet_pauses += u32::from(from.slot == busy);
            }
        }
        outcome.most_extents = outcome.most_extents.max(extents);
    }
    outcome
}

#[test]
fn busy_connections_slow_to_the_sort_rate_and_a_quiet_one_is_never_paused() {
    for (busy, per_ms, sort) in [
        (1, 50, (6000, 500)),
        (4, 10, (6000, 500)),
        (4, 10, (1000, 2000)),
        (4, 100, (24_000, 200)),
        (200, 1, (6000, 500)),
    ] {
        let outcome = run(busy, per_ms, sort);
        let capacity = 60_000 * sort.0 as u64 / sort.1;
        assert!(outcome.most_extents < LIMIT, "{busy} {sort:?} {outcome:?}");
        assert!(
            outcome.busy_entries + 6000 > capacity * 9 / 10,
            "{busy} {sort:?} {outcome:?}"
        );
        assert!(
            (1..sort.1 / 2).contains(&outcome.longest_pause_ms),
            "{busy} {sort:?} {outcome:?}"
        );
        assert_eq!(outcome.quiet_pauses, 0, "{busy} {sort:?}");
    }
}

#[test]
fn a_load_that_sorting_sustains_is_not_paused() {
    assert_eq!(run(2, 5, (6000, 500)).longest_pause_ms, 0);
}

#[test]
fn paused_connections_are_released_when_the_limit_is_lifted() {
    let mut pacer = BacklogPublishPacer::default();
    pacer.set_range(10..20, 20);
    assert!(pacer.charge(session(0), 1 << 30, 20, 7));
    assert!(!pacer.charge(session(0), 1 << 30, 20, 7), "paused twice");
    assert_eq!(pacer.next_wakeup(), Some(7 + STEP_MS));
    assert!(pacer.take_released(20, 100).is_empty());
    pacer.set_range(usize::MAX..usize::MAX, 20);
    assert_eq!(pacer.take_released(20, 100), [session(0)].into());
    assert_eq!(pacer.next_wakeup(), None);
}
