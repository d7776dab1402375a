//! Vela as the replication target of another Vela: each entry is stored once, and a new entry is
//! never mistaken for a duplicate.

use serde_json::json;
use vela_codec::replication::{STAMPS_ACCEPTED, STAMPS_OFFERED, stamp};
use vela_engine::admin::TopicRequest;
use vela_engine::lapses::DroppedGuaranteeReason;
use vela_log::summary::IdleTopicSummary;
use vela_proto::{self as proto, ServerError, base_command::Type};
use vela_test_support::memory::TornWrite;

use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::scenario::NAMESPACE;
use vela_simulator::{SimulatedBrokerConfig, World};

use super::dedup;
use super::replicators::{NAME, message};
use super::retention::{HOUR, MINUTE};

const TOPIC: &str = "persistent://public/default/t";

fn target() -> World {
    let mut config = SimulatedBrokerConfig::sized(1, 1);
    config.settings.keep_alive_interval_seconds = 0;
    config.settings.broker_deduplication_max_number_of_producers = 2;
    config.settings.unload_at_once(true);
    let mut world = World::new(config);
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.subscribe(&mut world, TOPIC, "keep", false, 1);
    world.cut(client.peer);
    world
}

fn offering(name: &str) -> proto::BaseCommand {
    let mut command = say::producer(TOPIC, 1, 1, Some(name));
    let (key, value) = (STAMPS_OFFERED.into(), "1".into());
    command.producer.as_mut().unwrap().metadata = vec![proto::KeyValue { key, value }];
    command
}

fn offer(world: &mut World, name: &str) -> ScriptedClient {
    let client = ScriptedClient::connect(world, 0);
    client.say(world, &offering(name));
    client
}

fn open(world: &mut World) -> ScriptedClient {
    let mut client = offer(world, NAME);
    assert_eq!(
        client.producer_success(world).last_sequence_id,
        Some(STAMPS_ACCEPTED)
    );
    client
}

fn send(
    world: &mut World,
    client: &ScriptedClient,
    position: &str,
    stamp: Option<u64>,
    text: &str,
) {
    // The original producer's sequence id may be higher than any ledger stamp, which is sent in
    // `highest_sequence_id`.
    let sequence_id = u64::MAX >> 1;
    let command = proto::CommandSend {
        producer_id: 1,
        sequence_id,
        highest_sequence_id: stamp,
        ..Default::default()
    };
    let frame = say::send_frame(
        command,
        &message("p", sequence_id, &[position]),
        text.as_bytes(),
    );
    world.feed(client.peer, &frame);
}

/// Sends one entry on a connection of its own.
fn is_stored(world: &mut World, position: &str, stamp: u64) -> bool {
    let mut client = open(world);
    send(world, &client, position, Some(stamp), position);
    let receipt = client.next(world).command.send_receipt.unwrap();
    assert_eq!(
        format!("{}:{}", receipt.sequence_id, receipt.highest_sequence_id()),
        position
    );
    world.cut(client.peer);
    world.run_until_idle();
    receipt.message_id.unwrap().entry_id != u64::MAX
}

fn deduplicate(world: &mut World, on: bool) {
    world.apply_metadata(NAMESPACE, json!({ "deduplicationEnabled": on }).to_string());
}

#[test]
fn a_repeat_is_dropped_and_a_new_entry_with_an_old_position_is_stored() {
    for (what, position, created, opened, is_new) in [
        ("the last entry", "9:5", 1, 900, false),
        ("an entry before the first", "9:4", 1, 900, true),
        ("the next entry", "9:6", 1, 900, true),
        ("a restored backup with a slow clock", "50:0", 1, 10, true),
        ("a copy with the same ledger id", "9:0", 1, 950, true),
        ("the same with a slow clock", "9:0", 1, 10, true),
        ("a copy with a lower ledger id", "7:0", 1, 950, true),
        ("that with a slow clock", "7:0", 1, 10, true),
        ("an empty source with a slow clock", "1:0", 2, 10, true),
    ] {
        let (mut world, next) = (target(), stamp(created, opened));
        assert!(is_stored(&mut world, "9:5", stamp(1, 900)));
        assert_eq!(is_stored(&mut world, position, next), is_new, "{what}");
        assert!(!is_stored(&mut world, position, next), "{what}, again");
    }
}

#[test]
fn a_clock_that_steps_back_neither_doubles_nor_hides_entries() {
    let mut world = target();
    for is_new in [true, false] {
        assert_eq!(is_stored(&mut world, "8:0", stamp(1, HOUR + 900)), is_new);
        assert_eq!(is_stored(&mut world, "9:0", stamp(1, HOUR)), is_new);
    }
    // The source's clock was an hour ahead. After it is corrected, a copy of the source's data
    // directory is restored.
    assert!(is_stored(&mut world, "10:0", stamp(1, 100)));
    assert!(is_stored(&mut world, "9:0", stamp(1, 200)));
}

#[test]
fn a_mark_outlasts_time_other_producers_and_the_end_of_deduplication() {
    let mut world = target();
    deduplicate(&mut world, true);
    assert!(is_stored(&mut world, "1:0", 1));
    let mut local = ScriptedClient::connect(&mut world, 0);
    for name in ["p", "q", "r"] {
        dedup::open(&mut world, &mut local, TOPIC, 1, name);
        local.close_producer(&mut world, 1);
    }
    for on in [true, false] {
        deduplicate(&mut world, on);
        world.pass(8 * HOUR, 10 * MINUTE);
        // The summary must report no sequence ids, or each retention check would load the topic.
        assert!(!IdleTopicSummary::of(&world.logged(TOPIC)).has_sequences);
        world.restart();
        assert!(!is_stored(&mut world, "1:0", 1));
    }
}

#[test]
fn a_new_connection_replaces_one_that_is_half_open() {
    let mut world = target();
    let mut old = open(&mut world);
    send(&mut world, &old, "1:0", Some(1), "a");
    old.receipt(&mut world);
    let new = open(&mut world);
    send(&mut world, &old, "1:2", Some(1), "late");
    assert_eq!(old.settled_kinds(&mut world), [Type::CloseProducer]);
    for (position, text) in [("1:0", "a"), ("1:1", "b"), ("1:2", "c")] {
        send(&mut world, &new, position, Some(1), text);
    }
    assert_eq!(dedup::stored(&mut world, TOPIC), ["a", "b", "c"]);
}

#[test]
fn an_entry_without_its_stamp_is_refused_and_not_overtaken() {
    let mut world = target();
    let mut client = open(&mut world);
    send(&mut world, &client, "1:0", None, "a");
    send(&mut world, &client, "1:1", Some(1), "b");
    assert!(client.send_error(&mut world).message.contains("stamp"));
    assert!(is_stored(&mut world, "1:0", 1));
}

#[test]
fn marks_are_limited_and_their_names_reserved() {
    let mut world = target();
    assert!(is_stored(&mut world, "1:0", 1));
    offer(&mut world, "pulsar.repl.c-->b").producer_success(&mut world);
    offer(&mut world, "pulsar.repl.d-->b").expect_error(&mut world, 1, ServerError::ProducerBusy);
    offer(&mut world, "pulsar.repl.-->b").expect_error(&mut world, 1, ServerError::NotAllowedError);
}

/// Every 30 entries, the source is replaced by a restored copy that reuses ledger ids.
#[test]
fn every_entry_is_stored_once_across_crashes_and_restores_of_the_source() {
    for seed in seeds(8) {
        let (mut rng, mut world, mut confirmed) = (Rng::new(seed), target(), 0_u64);
        while confirmed < 90 {
            let (mut client, first) = (open(&mut world), confirmed / 30 * 30);
            deduplicate(&mut world, rng.below(2) == 0);
            let from = confirmed.saturating_sub(rng.below(8)).max(first);
            for number in from..(first + 30).min(confirmed + 1 + rng.below(12)) {
                let position = format!("{}:{}", number % 30 / 5, number % 5);
                send(
                    &mut world,
                    &client,
                    &position,
                    Some(stamp(1, number / 5)),
                    &number.to_string(),
                );
            }
            world.run_steps(rng.below(12));
            let torn = TornWrite::Prefix(rng.below(1200) as usize);
            match rng.below(5) {
                0 => world.crash(|_, _| TornWrite::All),
                1 => world.crash(|_, _| torn),
                2 => world.restart(),
                3 => drop(world.ask(TOPIC, TopicRequest::Unload)),
                _ => {}
            }
            client.listen(&mut world);
            let kinds = client.kinds().into_iter();
            let receipts = kinds.filter(|kind| *kind == Type::SendReceipt).count();
            confirmed = confirmed.max(from + rng.below(receipts as u64 + 1));
        }
        let expected = Vec::from_iter((0..90).map(|number: u64| number.to_string()));
        assert_eq!(dedup::stored(&mut world, TOPIC), expected, "seed {seed}");
    }
}

#[test]
fn a_replicator_of_the_own_cluster_is_refused() {
    let mut world = target();
    let name = format!("pulsar.repl.{}-->b", world.config.settings.cluster_name);
    let (_, text) = offer(&mut world, &name).error(&mut world, 1);
    assert!(text.contains("itself"), "{text}");
}

#[test]
fn a_copy_beside_its_original_hides_none_of_its_entries() {
    let mut world = target();
    for is_new in [true, false] {
        for entry in 0..20 {
            for ledger in [3, 9] {
                let position = format!("{ledger}:{entry}");
                assert_eq!(is_stored(&mut world, &position, stamp(1, ledger)), is_new);
            }
        }
    }
}

#[test]
fn an_entry_before_all_remembered_runs_is_stored_with_a_lapse() {
    let mut world = target();
    for (first_known, lapses) in [(30, 0), (15, 1)] {
        for ledger in 10..30 {
            let (position, is_new) = (format!("{ledger}:0"), ledger < first_known);
            assert_eq!(is_stored(&mut world, &position, stamp(1, ledger)), is_new);
        }
        assert_eq!(
            world.lapses(DroppedGuaranteeReason::ReplicationHistory),
            lapses
        );
    }
    assert!(is_stored(&mut world, "2:0", stamp(1, 99)), "a copy");
    assert!(is_stored(&mut world, "1:0", stamp(2, 1)), "a new topic");
}

#[test]
fn the_schema_that_a_replicator_repeats_in_its_opening_is_not_stored() {
    let (mut world, mut command) = (target(), offering(NAME));
    command.producer.as_mut().unwrap().schema = Some(proto::Schema {
        r#type: proto::schema::Type::String as i32,
        ..Default::default()
    });
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.say(&mut world, &command);
    let version = client.producer_success(&mut world).schema_version;
    assert!(version.unwrap_or_default().is_empty());
}
