use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

fn digest(n: i64) -> FrameDigest {
    FrameDigest::new(n as u64, &n.to_le_bytes())
}

fn push(sends: &mut RecentSends, key: SendListKey, numbers: std::ops::Range<i64>) {
    numbers.for_each(|n| _ = sends.push(key, digest(n), Position::new(1, n)));
}

fn knows(sends: &RecentSends, key: SendListKey, n: i64) -> bool {
    sends.find(key, Position::EARLIEST, [digest(n); 2], false) == Some(Position::new(1, n))
}

#[test]
fn a_returning_producer_finds_its_own_entries_in_order() {
    let mut sends = RecentSends::default();
    let key = sends.open(0, "a").unwrap();
    push(&mut sends, key, 0..10_000);
    assert_eq!(sends.open(0, "a"), None);
    sends.leave(key);
    for (topic, name) in [(0, "b"), (1, "a")] {
        let other = sends.open(topic, name).unwrap();
        assert!(!knows(&sends, other, 9999));
    }
    let key = sends.open(0, "a").unwrap();
    assert!((7000..10_000).all(|n| knows(&sends, key, n)) && !knows(&sends, key, 5000));
    assert_eq!(
        sends.find(key, Position::new(1, 9000), [digest(9000); 2], false),
        None
    );
}

#[test]
fn entries_outlive_one_aging_and_absent_producers_ten() {
    let mut sends = RecentSends::default();
    let [present, absent] = ["a", "b"].map(|name| sends.open(0, name).unwrap());
    push(&mut sends, present, 0..100);
    push(&mut sends, absent, 0..100);
    sends.leave(absent);
    sends.age();
    push(&mut sends, present, 100..101);
    assert!(knows(&sends, present, 0));
    sends.age();
    assert!(!knows(&sends, present, 99) && knows(&sends, present, 100));
    (2..ABSENT_AGES).for_each(|_| sends.age());
    assert!(knows(&sends, absent, 0));
    sends.age();
    assert_eq!(sends.bytes(), LIST_BYTES);
}

#[test]
fn a_newcomer_gets_its_share_beside_producers_that_took_everything() {
    let mut sends = RecentSends::new(1 << 20);
    let early = Vec::from_iter((0..31).map(|n| sends.open(n, "early").unwrap()));
    (early.iter()).for_each(|key| push(&mut sends, *key, 0..10_000));
    let late = sends.open(0, "late").unwrap();
    for from in (10_000..30_000).step_by(1000) {
        (early.iter().chain([&late])).for_each(|key| push(&mut sends, *key, from..from + 1000));
    }
    assert!(knows(&sends, late, 30_000 - 350));
}

#[test]
fn producers_that_leave_a_busy_shard_are_remembered() {
    let mut sends = RecentSends::new(1 << 20);
    let keys = Vec::from_iter((0..140).map(|n| sends.open(n, "p").unwrap()));
    (keys.iter()).for_each(|key| push(&mut sends, *key, 0..2250));
    (keys.iter().take(100)).for_each(|key| sends.leave(*key));
    (keys.iter().skip(100)).for_each(|key| push(&mut sends, *key, 2250..4500));
    for topic in 0..100 {
        let key = sends.open(topic, "p").unwrap();
        assert!(knows(&sends, key, 2249), "{topic}");
    }
}

proptest! {
    #[test]
    fn the_budget_holds_and_a_checkpoint_keeps_the_newest_entries(
        steps in vec((0..12u32, 0..6u8, 1..700i64), 0..80),
        budget in 2000..200_000usize,
    ) {
        let (mut sends, mut connected) = (RecentSends::new(budget), BTreeMap::new());
        let mut next = 0;
        for (topic, step, count) in steps {
            let (key, last) = connected.entry(topic).or_insert_with(|| (sends.open(topic, "p").unwrap(), None));
            let key = *key;
            match step {
                0 => (sends.leave(key), _ = connected.remove(&topic)).0,
                1 => (sends.close(key), _ = connected.remove(&topic)).0,
                2 => (sends.age(), connected.values_mut().for_each(|it| it.1 = None)).0,
                _ => {
                    push(&mut sends, key, next..next + count);
                    next += count;
                    *last = Some(next - 1);
                }
            }
            let capacity: usize = sends.lists.iter().map(|it| it.sends.capacity()).sum();
            prop_assert_eq!(capacity, sends.capacity);
            prop_assert!(sends.used() <= budget + 12 * 2 * SENDS_MIN * SEND_BYTES);
        }
        let (mut bytes, mut restored) = (Vec::new(), RecentSends::new(4 << 20));
        sends.encode(&mut bytes);
        restored.decode(&mut BinaryFieldReader::new(&bytes)).unwrap();
        for (topic, (key, last)) in connected {
            let again = restored.open(topic, "p").unwrap();
            prop_assert!(last.is_none_or(|n| knows(&sends, key, n) && knows(&restored, again, n)));
        }
    }
}
