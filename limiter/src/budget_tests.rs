#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use super::*;
use proptest::prelude::*;
use std::collections::VecDeque;

fn granted(budget: &mut Budget<u32>) -> Vec<u32> {
    std::iter::from_fn(|| budget.next_granted()).collect()
}

#[test]
fn first_come_first_served_within_the_limit() {
    let mut budget = Budget::new(100);
    assert_eq!(budget.admit(1, 60), Admission::Granted);
    assert_eq!(budget.admit(2, 50), Admission::Waits);
    assert_eq!(
        budget.admit(3, 40),
        Admission::Waits,
        "it would fit, but 2 came first"
    );
    assert_eq!((budget.used(), budget.waiting()), (60, 2));
    assert_eq!(budget.release(1), 60);
    assert_eq!(granted(&mut budget), [2, 3]);
    assert_eq!(budget.used(), 90);
    assert_eq!(
        (budget.release(2), budget.release(3), budget.release(3)),
        (50, 40, 0)
    );
    assert_eq!(budget.used(), 0);
}

#[test]
fn who_closes_while_waiting_lets_the_next_one_pass() {
    let mut budget = Budget::new(100);
    assert_eq!(budget.admit(1, 60), Admission::Granted);
    assert_eq!(budget.admit(2, 50), Admission::Waits);
    assert_eq!(budget.admit(3, 40), Admission::Waits);
    assert_eq!(budget.release(2), 0);
    assert_eq!(granted(&mut budget), [3]);
}

#[test]
fn what_is_larger_than_everything_is_served_alone() {
    let mut budget = Budget::new(100);
    assert_eq!(budget.admit(1, 10), Admission::Granted);
    assert_eq!(budget.admit(2, 500), Admission::Waits);
    assert_eq!(budget.admit(3, 10), Admission::Waits);
    budget.release(1);
    assert_eq!(granted(&mut budget), [2]);
    budget.release(2);
    assert_eq!(granted(&mut budget), [3]);
}

#[test]
fn growing_goes_first_and_never_locks_up() {
    let mut budget = Budget::new(100);
    assert_eq!(budget.admit(1, 50), Admission::Granted);
    assert_eq!(budget.admit(2, 50), Admission::Granted);
    assert_eq!(budget.admit(3, 20), Admission::Waits);
    assert_eq!(budget.grow(1, 30), Admission::Waits, "2 may still end");
    assert_eq!(budget.grow(2, 40), Admission::Waits);
    // Both holders wait for more memory, so only the first is allowed past the limit.
    assert_eq!(granted(&mut budget), [1]);
    assert_eq!(budget.used(), 130);
    assert_eq!(
        budget.grow(1, 10),
        Admission::Granted,
        "the same one again: nobody else would ever release"
    );
    budget.release(1);
    assert_eq!(granted(&mut budget), [2]);
    budget.release(2);
    assert_eq!(granted(&mut budget), [3]);
}

#[test]
fn first_parts_leave_room_to_complete_frames() {
    let mut budget = Budget::new(100);
    let begun = (0..20).filter(|it| budget.begin_for(Owner::BROKER, *it, 5) == Admission::Granted);
    assert_eq!(begun.count(), 11);
    for owner in 0..3 {
        assert_eq!(budget.grow(owner, 10), Admission::Granted);
    }
    assert_eq!(granted(&mut budget), [11, 19, 12]);
    assert_eq!((budget.used(), budget.partial), (100, 55));
}

#[test]
fn a_new_limit_applies_to_who_waits() {
    let mut budget = Budget::new(10);
    assert_eq!(budget.admit(1, 10), Admission::Granted);
    assert_eq!(budget.admit(2, 10), Admission::Waits);
    budget.set_limit(20);
    assert_eq!(granted(&mut budget), [2]);
    budget.set_limit(5);
    assert_eq!((budget.used(), budget.limit()), (20, 5));
    assert_eq!(budget.admit(3, 1), Admission::Waits);
    budget.release(1);
    assert_eq!(granted(&mut budget), []);
    budget.release(2);
    assert_eq!(granted(&mut budget), [3]);
}

#[test]
fn ten_thousand_silent_announcements_stay_inside() {
    let mut budget = Budget::new(256 << 20);
    for owner in 0..10_000 {
        let _ = budget.admit(owner, 5 << 20);
    }
    assert!(budget.used() <= 256 << 20);
    assert_eq!(budget.used(), 51 * (5 << 20));
    assert_eq!(budget.waiting(), 10_000 - 51);
    let mut holders = VecDeque::from_iter(0..51);
    for _ in 0..10_000 {
        assert_eq!(budget.release(holders.pop_front().unwrap()), 5 << 20);
        holders.extend(granted(&mut budget));
    }
    assert_eq!(
        (budget.used(), budget.waiting(), budget.accounts.len()),
        (0, 0, 0)
    );
}

#[test]
fn a_share_counts_only_while_memory_is_crowded() {
    assert!(!over_share(1_000, 1, 100, false));
    assert!(!over_share(25, 4, 100, true));
    assert!(over_share(26, 4, 100, true));
    assert!(!over_share(1_000, 4, 0, true) && !over_share(1_000, 4, -1, true));
    assert!(over_share(101, 0, 100, true));
    assert!(over_share(u64::MAX, usize::MAX, i64::MAX, true));
    assert!(!over_share(0, 4, 100, true));
}

proptest! {
    #[test]
    fn sums_agree_order_holds_and_everyone_has_a_turn(
        steps in prop::collection::vec((0..4_u8, 0..8_u32, 0..70_u64), 1..150)
    ) {
        let mut budget = Budget::new(100);
        let mut held: BTreeMap<u32, u64> = BTreeMap::new();
        let mut wanted: Vec<(u32, u64)> = Vec::new();
        for (kind, owner, bytes) in steps {
            match kind {
                0 | 1 => {
                    let admission = match kind {
                        0 => budget.admit(owner, bytes),
                        _ => budget.begin_for(Owner::BROKER, owner, bytes),
                    };
                    match wanted.iter_mut().find(|(other, _)| *other == owner) {
                        Some((_, more)) => {
                            *more += bytes;
                            prop_assert_eq!(admission, Admission::Waits);
                        }
                        None if admission == Admission::Granted => {
                            if bytes > 0 { *held.entry(owner).or_default() += bytes; }
                        }
                        None => wanted.push((owner, bytes)),
                    }
                }
                2 => {
                    let had = held.remove(&owner).unwrap_or(0);
                    wanted.retain(|(other, _)| *other != owner);
                    prop_assert_eq!(budget.release(owner), had);
                }
                _ => budget.set_limit(bytes + 50),
            }
            while let Some(owner) = budget.next_granted() {
                let at = wanted.iter().position(|(other, _)| *other == owner).unwrap();
                let (_, bytes) = wanted.remove(at);
                let fresh = !held.contains_key(&owner);
                if fresh {
                    let (before, after) = wanted.split_at(at);
                    let is_end = |side: &[(u32, u64)]| side.iter().all(|(other, _)| held.contains_key(other));
                    prop_assert!(is_end(before) || is_end(after), "the oldest or the newest fresh owner");
                }
                *held.entry(owner).or_default() += bytes;
            }
            prop_assert_eq!(budget.used(), held.values().sum::<u64>());
            prop_assert_eq!(budget.waiting(), wanted.len());
            // Progress is guaranteed: either some owner holds memory without waiting, or no owner
            // waits.
            let can_end = held.keys().any(|owner| wanted.iter().all(|(other, _)| other != owner));
            prop_assert!(can_end || wanted.is_empty());
        }
        // If every owner that can finish does so, all requests are eventually granted.
        for _ in 0..40 {
            let Some(owner) = held.keys().copied().find(|owner| wanted.iter().all(|(other, _)| other != owner)) else { break };
            budget.release(owner);
            held.remove(&owner);
            while let Some(owner) = budget.next_granted() {
                let at = wanted.iter().position(|(other, _)| *other == owner).unwrap();
                *held.entry(owner).or_default() += wanted.remove(at).1;
            }
        }
        prop_assert!(held.is_empty() && wanted.is_empty());
        prop_assert_eq!((budget.used(), budget.partial, budget.accounts.len()), (0, 0, 0));
    }

    /// If no reservation grows and the limit is not lowered, the limit is exceeded by at most one
    /// owner.
    #[test]
    fn the_limit_is_passed_by_one_owner_at_most(
        steps in prop::collection::vec((any::<bool>(), 0..8_u32, 1..150_u64), 1..150)
    ) {
        let mut budget = Budget::new(100);
        for (admit, owner, bytes) in steps {
            if admit {
                let _ = budget.admit(owner, bytes);
            } else {
                budget.release(owner);
            }
            granted(&mut budget);
            let most = budget.accounts.values().map(|account| account.granted).max().unwrap_or(0);
            prop_assert!(budget.used() <= 100 + most, "{} used", budget.used());
            let favourite = budget.favourite.map_or(0, |owner| budget.held_by(owner));
            prop_assert!(budget.used() - favourite <= 100);
        }
    }
}

#[test]
fn many_slow_frames_of_other_tenants_delay_a_tenant_by_few() {
    for tenants in 1..=4 {
        let slow = |owner: u32| Owner::tenant(&(owner % tenants).to_string());
        let mut budget = Budget::new(100);
        for more in [1, 19] {
            for owner in 0..40 {
                let _ = budget.grow_for(slow(owner), owner, more);
            }
        }
        for owner in 40..80 {
            assert_eq!(budget.grow_for(slow(owner), owner, 1), Admission::Waits);
        }
        let mut finished = 0;
        for more in [1, 19] {
            let mut is_granted =
                budget.grow_for(Owner::tenant("fast"), 100, more) == Admission::Granted;
            while !is_granted {
                let whole = (0..80).find(|it| budget.held_by(*it) == 20);
                budget.release(whole.unwrap());
                finished += 1;
                is_granted = granted(&mut budget).contains(&100);
            }
        }
        assert!(
            finished <= tenants + 2,
            "it has waited for {finished} frames of {tenants} tenants"
        );
    }
}

proptest! {
    /// Silent frames hold their first parts until they are closed. With `keep_coming`, each is
    /// replaced by a new one.
    #[test]
    fn the_wait_of_a_sender_does_not_grow_with_the_silent_frames_of_its_tenant(
        silent in 10..2000_u32, closed_before in 0..5_usize, is_proven: bool, keep_coming: bool,
    ) {
        let (mut budget, tenant, sender) = (Budget::new(100), Owner::tenant("t"), u32::MAX);
        for owner in 0..silent {
            let _ = budget.begin_for(tenant, owner, 10);
        }
        let mut next = silent;
        let mut close_one = |budget: &mut Budget<u32>| {
            let holder = (0..next).find(|it| budget.held_by(*it) > 0);
            budget.release(holder.unwrap());
            granted(budget);
            if keep_coming && is_proven {
                let _ = budget.begin_for(tenant, next, 10);
                next += 1;
            }
        };
        (0..closed_before).for_each(|_| close_one(&mut budget));
        let (requester, mut closed) = (Requester { tenant, is_proven }, 0);
        for (more, whole) in [(10, 10), (60, 70)] {
            let _ = match whole {
                10 => budget.begin_for(requester, sender, more),
                _ => budget.grow_for(requester, sender, more),
            };
            while budget.held_by(sender) < whole {
                close_one(&mut budget);
                closed += 1;
            }
        }
        prop_assert!(closed <= 4, "{} frames were closed", closed);
    }

    #[test]
    fn frames_of_any_tenants_all_finish_and_overdraw_by_one_at_most(
        frames in prop::collection::vec((0..4_u8, 1..10_u64, 1..60_u64), 1..40),
    ) {
        let mut budget = Budget::new(50);
        let tenant = |owner: u32| Owner::tenant(&frames[owner as usize].0.to_string());
        let mut ready = VecDeque::new();
        for (owner, frame) in (0..).zip(&frames) {
            if budget.grow_for(tenant(owner), owner, frame.1) == Admission::Granted {
                ready.push_back(owner);
            }
        }
        let mut finished = 0;
        while let Some(owner) = ready.pop_front() {
            let (_, first, rest) = frames[owner as usize];
            if budget.held_by(owner) > first {
                budget.release(owner);
                finished += 1;
            } else if budget.grow_for(tenant(owner), owner, rest) == Admission::Granted {
                ready.push_back(owner);
            }
            ready.extend(granted(&mut budget));
            prop_assert!(budget.used() <= 50 + 70);
        }
        prop_assert_eq!(finished, frames.len());
    }
}
