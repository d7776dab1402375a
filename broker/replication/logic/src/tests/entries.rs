//! Tests which entries arrive at the target, and how many times.

use vela_codec::entry::SOURCE_POSITION;
use vela_engine::admin::replication::ReplicationFailureStage;
use vela_proto::{KeyValue, MessageMetadata};

use super::pulsar::{MAX_MESSAGE_SIZE, version};
use super::rig::{Rig, TOPIC};
use super::source::{DELETED, LEDGER};

/// Returns a test rig with a deduplicating target that has already stored entry 0, of `size` bytes.
fn warm(is_old: bool, size: usize) -> Rig {
    let mut rig = Rig::new();
    (rig.pulsar.is_old, rig.pulsar.deduplicates) = (is_old, true);
    rig.publish(&[size], 100);
    assert_eq!((rig.arrived(TOPIC), rig.backlog()), (vec![0], 0));
    rig
}

#[test]
fn an_entry_gains_its_source_and_one_position_and_loses_its_transaction() {
    let pair = |key: &str, value: &str| KeyValue {
        key: key.to_owned(),
        value: value.to_owned(),
    };
    let mut rig = Rig::new();
    rig.publish_to(TOPIC, 5, |it| {
        it.properties = vec![pair(SOURCE_POSITION, "0:0"), pair("x", "y")];
        (it.txnid_least_bits, it.txnid_most_bits) = (Some(1), Some(2));
        (it.num_messages_in_batch, it.null_value) = (Some(3), Some(true));
    });
    rig.publish_to(TOPIC, 5, |it| it.marker_type = Some(10));
    rig.publish_to(TOPIC, 5, |it| it.num_chunks_from_msg = Some(2));
    rig.run(200);
    let expected = MessageMetadata {
        properties: vec![pair("x", "y"), pair(SOURCE_POSITION, "7:0")],
        replicated_from: Some("a".to_owned()),
        num_messages_in_batch: Some(3),
        null_value: Some(true),
        ..Default::default()
    };
    assert_eq!(rig.pulsar.stored[TOPIC][0], expected);
    let sends = rig.pulsar.sends.iter();
    let sends: Vec<_> = sends
        .map(|it| (it.num_messages(), it.marker(), it.is_chunk()))
        .collect();
    assert_eq!(
        sends,
        [(3, false, false), (1, true, false), (1, false, true)]
    );
    assert_eq!((rig.backlog(), rig.wait()), (0, None));
}

#[test]
fn schemas_get_the_targets_numbers_and_nothing_is_sent_twice() {
    let mut rig = Rig::new();
    for number in [0, 1, 0, DELETED, 1] {
        rig.publish_to(TOPIC, 5, |it| it.schema_version = Some(version(number)));
    }
    rig.run(200);
    let stored = rig.pulsar.stored[TOPIC].iter();
    let versions: Vec<_> = stored.map(|it| it.schema_version.clone()).collect();
    let expected = [Some(11), Some(12), Some(11), None, Some(12)];
    assert_eq!(versions, expected.map(|number| number.map(version)));
    assert_eq!(rig.pulsar.schemas, [version(0), version(1)]);
}

#[test]
fn a_refused_schema_stops_the_topic_at_its_entry() {
    let mut rig = Rig::new();
    rig.pulsar.refuses_schemas = true;
    rig.publish(&[5], 0);
    rig.publish_to(TOPIC, 5, |it| it.schema_version = Some(version(0)));
    rig.publish(&[5], 10_000);
    assert_eq!(rig.arrived(TOPIC), [0]);
    assert_eq!(rig.wait(), Some((ReplicationFailureStage::Schema, Some(1))));
    rig.pulsar.refuses_schemas = false;
    rig.run(4_000);
    assert_eq!((rig.arrived(TOPIC), rig.wait()), (vec![0, 1, 2], None));
}

#[test]
fn an_entry_of_an_untried_size_is_not_passed_and_is_sent_again_after_pauses() {
    for is_old in [false, true] {
        let mut rig = warm(is_old, 5);
        rig.pulsar.size_limit = Some(1000);
        rig.publish(&[2000, 3000, 5], 10_000);
        assert_eq!((rig.arrived(TOPIC), rig.backlog()), (vec![0], 3));
        assert_eq!(rig.wait(), Some((ReplicationFailureStage::Entry, Some(1))));
        assert!(rig.pulsar.sends.len() < 12, "{:?}", rig.pulsar.sends);
        rig.pulsar.size_limit = None;
        rig.run(4_000);
        assert_eq!((rig.arrived(TOPIC), rig.wait()), (vec![0, 1, 2, 3], None));
    }
}

#[test]
fn entries_that_were_passed_after_a_limit_was_lowered_arrive_late_and_once() {
    for is_old in [false, true] {
        let mut rig = warm(is_old, 3000);
        rig.pulsar.size_limit = Some(1000);
        rig.publish(&[2000, 5, 2000, 5], 5_000);
        assert_eq!((rig.arrived(TOPIC), rig.backlog()), (vec![0, 2, 4], 2));
        rig.pulsar.size_limit = None;
        rig.publish(&[5], 10_000);
        assert_eq!(
            (rig.arrived(TOPIC), rig.backlog()),
            (vec![0, 2, 4, 1, 3, 5], 0)
        );
    }
}

#[test]
fn a_refused_entry_is_not_confirmed_by_another_with_its_sequence_id() {
    let mut rig = warm(true, 3000);
    rig.pulsar.size_limit = Some(1000);
    for (name, size) in [("p", 2000), ("q", 5)] {
        rig.publish_to(TOPIC, size, |it| {
            (it.producer_name, it.sequence_id) = (name.to_owned(), 0)
        });
    }
    rig.run(1_000);
    rig.pulsar.size_limit = None;
    rig.run(10_000);
    assert!(rig.arrived(TOPIC).contains(&1));
    assert_eq!(rig.backlog(), 0);
}

#[test]
fn a_refused_marker_does_not_stop_the_topic() {
    let mut rig = warm(false, 5);
    rig.pulsar.size_limit = Some(1000);
    rig.publish_to(TOPIC, 2000, |it| it.marker_type = Some(13));
    rig.publish(&[5], 1_000);
    assert_eq!((rig.arrived(TOPIC), rig.backlog()), (vec![0, 2], 0));
}

#[test]
fn the_largest_message_fits_and_a_larger_one_stops_only_its_topic_until_it_is_skipped() {
    let mut rig = warm(false, MAX_MESSAGE_SIZE);
    rig.publish(&[2 * MAX_MESSAGE_SIZE], 500);
    rig.publish_to("persistent://t/n/other", 5, |_| ());
    rig.run(500);
    assert_eq!((rig.backlog(), rig.dialed.len()), (1, 1));
    assert_eq!(rig.wait(), Some((ReplicationFailureStage::Entry, Some(1))));
    rig.source
        .logs
        .get_mut(TOPIC)
        .unwrap()
        .unacknowledged
        .clear();
    rig.run(6_000);
    assert_eq!(rig.wait(), None);
}

#[test]
fn a_mark_from_before_a_restore_drops_nothing() {
    let mut rig = Rig::new();
    rig.pulsar.deduplicates = true;
    let name = (TOPIC.to_owned(), "pulsar.repl.a-->b".to_owned());
    rig.pulsar.marks.insert(name, (LEDGER + 1, 0));
    rig.publish(&[5, 5, 5], 1_000);
    assert_eq!((rig.arrived(TOPIC), rig.backlog()), (vec![0, 1, 2], 0));
}

#[test]
fn cuts_under_load_from_several_producers_lose_and_repeat_nothing() {
    for (is_old, seed) in (0..20_u64).map(|seed| (seed % 2 == 0, seed)) {
        let (mut rig, mut state) = (warm(is_old, 5), seed);
        let mut below = |bound: u64| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (state >> 33) % bound
        };
        for n in 0..300_u64 {
            let sender = ((n % 3).to_string(), n / 3);
            rig.publish_to(TOPIC, below(500) as usize, |it| {
                (it.producer_name, it.sequence_id) = sender
            });
            rig.run(below(20));
            match below(40) {
                0 => rig.cut(),
                1 => rig.source.close_consumers(),
                _ => {}
            }
        }
        rig.run(10_000);
        assert_eq!(rig.arrived(TOPIC), Vec::from_iter(0..=300), "seed {seed}");
        assert_eq!(rig.backlog(), 0, "seed {seed}");
    }
}

#[test]
fn an_unload_of_the_source_sends_nothing_twice() {
    let mut rig = warm(false, 5);
    rig.publish(&[5, 5], 1);
    rig.source.close_consumers();
    rig.publish(&[5], 100);
    assert_eq!((rig.pulsar.sends.len(), rig.backlog()), (4, 0));
}

#[test]
fn a_drain_acknowledges_what_was_sent_and_sends_no_more() {
    let mut rig = warm(false, 5);
    rig.publish(&[5], 1);
    rig.pump.drain();
    rig.publish(&[5], 1);
    assert!(!rig.pump.is_drained());
    rig.run(20);
    assert!(rig.pump.is_drained());
    assert_eq!((rig.arrived(TOPIC), rig.backlog()), (vec![0, 1], 1));
}

#[test]
fn a_non_persistent_topic_has_no_positions_and_is_never_let_go() {
    let (mut rig, topic) = (Rig::new(), "non-persistent://t/n/topic");
    rig.publish_to(topic, 5, |_| ());
    rig.run(200_000);
    assert_eq!(rig.arrived(topic), [0]);
    assert!(rig.pulsar.stored[topic][0].properties.is_empty());
    assert_eq!(
        (rig.source.consumers.len(), rig.pulsar.producers.len()),
        (1, 1)
    );
}

#[test]
fn messages_that_fit_into_no_pool_or_meet_a_failure_are_reported_if_they_are_lost() {
    for (topic, lost) in [("non-persistent://t/n/topic", 600), (TOPIC, 0)] {
        let mut rig = Rig::new();
        rig.account.set_limit(1 << 20);
        rig.check = None;
        for _ in 0..200 {
            rig.publish_to(topic, 1000, |it| it.num_messages_in_batch = Some(3));
        }
        rig.run(40_000);
        assert_eq!(rig.dropped, lost);
    }
}
