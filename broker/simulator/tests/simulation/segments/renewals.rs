//! Tests when the broker briefly unassigns a stream consumer group's sealed segments, to make its
//! members resubscribe.

use vela_engine::scalable::{LayoutChange, ScalableTopic};
use vela_proto::CommandSubscribe;
use vela_simulator::World;
use vela_simulator::client::{ScriptedClient, say};

use super::{MARK, PARENT, RECORD, TOPIC, assigned, unloading_world};
use crate::selectors::{entry, selecting};

/// Returns the metadata of a scalable topic after splitting `segments`. It has one bucket, so
/// members never share a segment.
fn record_after_splits(segments: &[u64]) -> String {
    let split =
        |topic: ScalableTopic, id: &u64| topic.changed(LayoutChange::Split(*id), 0).unwrap();
    segments
        .iter()
        .fold(ScalableTopic::new(1, 1, 0), split)
        .write()
}

/// The only member of a group, which has just got the sealed segment 0.
fn member_after_splits(segments: &[u64]) -> (World, ScriptedClient) {
    let mut world = unloading_world();
    let mut member = ScriptedClient::connect(&mut world, 0);
    world.apply_metadata(RECORD, record_after_splits(segments));
    member.say(&mut world, &say::join_group(1, 1, TOPIC, "s", "a"));
    assert_eq!(assigned(&mut world, &mut member), [0]);
    (world, member)
}

/// Asserts that the member gets a new assignment after exactly `ms`, and returns its segments.
fn assigned_after(world: &mut World, member: &mut ScriptedClient, ms: u64) -> Vec<u64> {
    world.elapse(ms - 1);
    member.expect_silence(world);
    world.elapse(1);
    assigned(world, member)
}

#[test]
fn a_group_that_stands_still_on_a_sealed_segment_is_given_it_anew_ever_more_rarely() {
    let (mut world, mut member) = member_after_splits(&[0]);
    for pause_ms in [10_000, 20_000] {
        // Another subscription that catches up changes nothing.
        world.elapse(1000);
        world.apply_metadata(&format!("{MARK}-other-{pause_ms}"), "");
        assert_eq!(
            assigned_after(&mut world, &mut member, pause_ms - 1000),
            [0; 0]
        );
        assert_eq!(assigned_after(&mut world, &mut member, 250), [0]);
    }
    world.apply_metadata(MARK, "");
    assert_eq!(assigned(&mut world, &mut member), [1, 2]);
    world.elapse(10_000);
    member.expect_silence(&mut world);
}

#[test]
fn a_slow_group_keeps_its_sealed_segment_unless_it_may_have_lost_an_acknowledgment() {
    let world = &mut unloading_world();
    let mut member = ScriptedClient::connect(world, 0);
    let mut consumer = ScriptedClient::producing(world, 1, PARENT);
    consumer.subscribe(world, PARENT, "s", false, 1);
    consumer.publish_many(world, 0..3, "m");
    let got = consumer.receive(world, 1, 3);
    consumer.say(world, &say::ack(1, vec![got[0].id()], true, None));
    super::split(world);
    member.say(world, &say::join_group(1, 1, TOPIC, "s", "a"));
    assert_eq!(assigned(world, &mut member), [0]);
    world.pass(300_000, 1000);
    member.expect_silence(world);

    world.cut(consumer.peer);
    ScriptedClient::connect(world, 1).subscribe(world, PARENT, "s", false, 1);
    assert_eq!(assigned_after(world, &mut member, 10_000), [0; 0]);
    assert_eq!(assigned_after(world, &mut member, 250), [0]);
}

#[test]
fn a_group_that_is_behind_on_another_segment_has_ten_minutes_to_reach_a_sealed_one() {
    const HIGH: &str = "segment://public/default/t/8000-ffff-2";
    // The consumer selects two messages. A third one is an entry, or the rest of a batch.
    let logs = [&[0..1, 1..2][..], &[0..1, 1..2, 2..3], &[0..1, 1..3]];
    for (log, is_behind) in logs.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let world = &mut unloading_world();
        world.configure(|it| it.selectors_enabled = log.iter().any(|it| it.end > 2));
        world.apply_metadata(RECORD, record_after_splits(&[0, 1]));
        world.apply_metadata(MARK, "");
        let mut consumer = ScriptedClient::producing(world, 1, HIGH);
        for (metadata, payload) in log.iter().cloned().map(entry) {
            consumer.send_metadata(world, metadata, &payload);
            consumer.receipt(world);
        }
        let subscribe = CommandSubscribe {
            metadata: selecting("n < 2"),
            ..say::subscribe(HIGH, "s", false, 1, 100)
        };
        consumer.subscribe_with(world, subscribe);
        let got = consumer.receive(world, 1, 100);
        assert_eq!(got.len(), 2);
        let last = &got[usize::from(!is_behind)];
        consumer.say(world, &say::ack(1, vec![last.id()], true, None));
        let mut member = ScriptedClient::connect(world, 0);
        member.say(world, &say::join_group(1, 1, TOPIC, "s", "a"));
        assert_eq!(assigned(world, &mut member), [1, 2]);
        world.pass(u64::from(is_behind) * 600_000, 1000);
        assert_eq!(assigned_after(world, &mut member, 10_000), [2]);
    }
}

#[test]
fn changes_around_a_stuck_group_neither_postpone_its_renewal_nor_shorten_the_gap() {
    let changes: [fn(&mut World, u64); 2] = [
        |world, n| {
            world.apply_metadata(RECORD, record_after_splits(&Vec::from_iter(0..=n)));
        },
        |world, n| {
            let mut visitor = ScriptedClient::connect(world, 1);
            visitor.say(world, &say::join_group(1, 1, TOPIC, "s", &format!("b{n}")));
            visitor.settle(world);
        },
    ];
    for change in changes {
        let (mut world, mut member) = member_after_splits(&[0]);
        world.elapse(6000);
        change(&mut world, 1);
        member.expect_silence(&mut world);
        assert_eq!(assigned_after(&mut world, &mut member, 4000), [0; 0]);
        change(&mut world, 2);
        member.expect_silence(&mut world);
        assert_eq!(assigned_after(&mut world, &mut member, 250), [0]);
        assert_eq!(assigned_after(&mut world, &mut member, 10_000), [0; 0]);
        assert_eq!(assigned_after(&mut world, &mut member, 250), [0]);
        // Acknowledgments may have been lost again, so the longer pause ends.
        change(&mut world, 3);
        member.expect_silence(&mut world);
        assert_eq!(assigned_after(&mut world, &mut member, 10_000), [0; 0]);
    }
}

#[test]
fn a_renewal_is_postponed_only_when_the_group_drains_its_oldest_segment() {
    let (mut world, mut member) = member_after_splits(&[0, 1, 2]);
    world.elapse(6000);
    world.apply_metadata(MARK, "");
    assert_eq!(assigned(&mut world, &mut member), [1, 2]);
    world.elapse(6000);
    member.expect_silence(&mut world);
    world.apply_metadata("scalable-drained/public/default/t/2/s", "");
    assert_eq!(assigned(&mut world, &mut member), [1, 5, 6]);
    assert_eq!(assigned_after(&mut world, &mut member, 4000), [5, 6]);
}

#[test]
fn an_older_segment_that_comes_back_to_a_group_does_not_postpone_its_renewal() {
    let (mut world, mut member) = member_after_splits(&[0, 1, 2]);
    let mark_of_1 = "scalable-drained/public/default/t/1/s";
    world.apply_metadata(MARK, "");
    world.apply_metadata(mark_of_1, "");
    assert_eq!(assigned(&mut world, &mut member), [3, 4, 2]);
    world.elapse(6000);
    world.delete_metadata(mark_of_1);
    assert_eq!(assigned(&mut world, &mut member), [1, 2]);
    assert_eq!(assigned_after(&mut world, &mut member, 4000), [0; 0]);
}
