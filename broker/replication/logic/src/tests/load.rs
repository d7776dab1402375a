//! Tests the in-flight windows, the memory limits, and replication of many topics.

use vela_proto::command_lookup_topic_response::LookupType;

use super::rig::{Rig, SERVICE, TOPIC};
use crate::flight::WINDOW_BYTES;
use crate::target::OPENINGS_MAX;

fn topics(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|n| format!("persistent://t/n/{n}"))
}

#[test]
fn one_round_trip_carries_a_whole_window_which_is_not_kept_in_memory() {
    let (mut rig, size) = (Rig::new(), 64 << 10);
    rig.round_trip_ms = 100;
    rig.publish(&[size], 1_000);
    rig.publish(&[size; 400], 99);
    assert_eq!(rig.pulsar.sends.len(), 1 + WINDOW_BYTES / size);
    rig.run(200);
    assert_eq!((rig.backlog(), rig.source.delivered), (0, 401));
    assert!(rig.peak_bytes < 6 << 20, "{}", rig.peak_bytes);
}

#[test]
fn an_outage_costs_few_dials_and_topics_then_open_in_turn_on_one_connection() {
    let mut rig = Rig::new();
    rig.down.insert(SERVICE);
    topics(10_000).for_each(|topic| rig.publish_to(&topic, 5, |_| ()));
    rig.run(30_000);
    assert!(rig.dialed.len() < 20);
    assert_eq!((rig.checks, rig.source.delivered), (0, 0));
    rig.down.clear();
    rig.check = None;
    rig.run(4_000);
    assert_eq!(rig.checks, OPENINGS_MAX);
    rig.check = Some(Ok(()));
    rig.run(35_000);
    assert_eq!(
        (rig.backlog(), rig.pulsar.sends.len(), rig.links.len()),
        (0, 10_000, 1)
    );
}

#[test]
fn entries_that_find_the_pool_full_are_read_again_and_sent_once() {
    let mut rig = Rig::new();
    rig.account.set_limit(32 << 20);
    for topic in topics(30) {
        (0..3).for_each(|n| rig.publish_to(&topic, 300_000 - n, |_| ()));
    }
    rig.run(5_000);
    assert!(topics(30).all(|topic| rig.arrived(&topic) == [0, 1, 2]));
    assert!(rig.source.delivered > 90, "the pool was never full");
    assert!(rig.peak_bytes < 6 << 20, "{}", rig.peak_bytes);
}

#[test]
fn a_broker_that_reads_nothing_holds_up_no_topic_of_another() {
    let (mut rig, stuck) = (Rig::new(), "pulsar://stuck:6650");
    rig.account.set_limit(32 << 20);
    rig.pulsar.lookups = vec![(LookupType::Connect, stuck, false); 30];
    topics(30).for_each(|topic| rig.publish_to(&topic, 5, |_| ()));
    rig.run(200);
    rig.stuck.insert(stuck);
    topics(30).for_each(|topic| rig.publish_to(&topic, 300_000, |_| ()));
    rig.publish(&[500_000, 400_000, 400_000, 400_000, 400_000], 500);
    assert_eq!(
        (rig.arrived(TOPIC), rig.backlog()),
        (vec![0, 1, 2, 3, 4], 30)
    );
    assert!(rig.peak_bytes < 8 << 20, "{}", rig.peak_bytes);
}
