//! Key_Shared subscriptions: which messages wait for which consumer, and how far the dispatcher reads ahead.

use vela_proto::base_command::Type;
use vela_proto::command_subscribe::SubType;
use vela_proto::{
    BaseCommand, IntRange, KeySharedMeta, KeySharedMode, MessageMetadata, ServerError,
};

use super::consume::filled;
use vela_simulator::World;
use vela_simulator::client::{ScriptedClient, say};

/// Builds the SUBSCRIBE of a sticky consumer for the hash range `first..=last`. With two consumers,
/// the first gets the "low" keys.
pub fn wanting(topic: &str, id: u64, request: u64, first: i32, last: i32) -> BaseCommand {
    let mut subscribe = say::subscribe(topic, "s", true, id, request);
    subscribe.sub_type = SubType::KeyShared as i32;
    subscribe.key_shared_meta = Some(KeySharedMeta {
        key_shared_mode: KeySharedMode::Sticky as i32,
        hash_ranges: vec![IntRange {
            start: first,
            end: last,
        }],
        ..Default::default()
    });
    say::subscribe_command(subscribe)
}

/// Keys whose Murmur3 hashes fall into the low and the high half of the hash range.
const LOW: &str = "key1";
pub const HIGH: &str = "hello";

/// Two consumers, 7 for low slots and 8 for high ones.
fn low_and_high(client: &mut ScriptedClient, world: &mut World, topic: &str) {
    for (id, first, last) in [(7, 0, 29_999), (8, 30_000, 65_535)] {
        client.call(world, |request| wanting(topic, id, request, first, last));
    }
}

#[test]
fn reading_goes_on_as_far_as_the_look_ahead() {
    let (mut world, topic, mut client) = filled(&[]);
    world.configure(|settings| {
        settings.key_shared_look_ahead_msg_in_replay_threshold_per_consumer = 2;
    });
    low_and_high(&mut client, &mut world, &topic);
    client.flow(&mut world, 8, 100);
    // Consumer 7 has no permits. Four of its messages may wait (two per consumer), and nothing
    // after the fourth is read.
    for i in 0..4 {
        client.publish_keyed(&mut world, i * 2, HIGH, &format!("high{i}"));
        client.publish_keyed(&mut world, i * 2 + 1, LOW, &format!("low{i}"));
    }
    client.publish_keyed(&mut world, 8, HIGH, "high4");
    let high = |n: u64| (8, format!("high{n}"));
    let low = |n: u64| (7, format!("low{n}"));
    assert_eq!(
        client.deliveries(&mut world),
        (0..4).map(high).collect::<Vec<_>>()
    );
    // Delivering one waiting message frees look-ahead capacity.
    client.flow(&mut world, 7, 1);
    assert_eq!(client.deliveries(&mut world), [low(0), high(4)]);
    for i in 4..9 {
        client.publish_keyed(&mut world, i * 2 + 1, LOW, &format!("low{i}"));
    }
    client.flow(&mut world, 7, 100);
    assert_eq!(
        client.deliveries(&mut world),
        (1..9).map(low).collect::<Vec<_>>()
    );
}

#[test]
fn an_acknowledgment_of_what_waits_makes_room() {
    let (mut world, topic, mut client) = filled(&[]);
    world.configure(|settings| {
        settings.key_shared_look_ahead_msg_in_replay_threshold_per_subscription = 1;
    });
    low_and_high(&mut client, &mut world, &topic);
    client.flow(&mut world, 8, 100);
    let (_, ledger, entry) = client.publish_keyed(&mut world, 0, LOW, "low");
    client.publish_keyed(&mut world, 1, HIGH, "high");
    client.expect_silence(&mut world);
    client.ack(&mut world, 8, vec![say::id(ledger, entry)], false);
    assert_eq!(client.deliveries(&mut world), [(8, "high".to_owned())]);
    client.flow(&mut world, 7, 100);
    client.expect_silence(&mut world);
}

#[test]
fn a_consumer_with_too_much_unacknowledged_holds_up_its_own_keys_only() {
    let (mut world, topic, mut client) = filled(&[]);
    world.configure(|settings| {
        settings.policies.max_unacked_per_consumer = 2;
    });
    low_and_high(&mut client, &mut world, &topic);
    client.flow(&mut world, 7, 100);
    client.flow(&mut world, 8, 100);
    for i in 0..4 {
        client.publish_keyed(&mut world, i, LOW, &format!("low{i}"));
    }
    client.publish_keyed(&mut world, 4, HIGH, "high");
    let got = client.messages(&mut world);
    let texts: Vec<String> = got.iter().map(|m| m.text()).collect();
    assert_eq!(texts, ["low0", "low1", "high"]);
    client.ack(&mut world, 7, vec![got[0].id()], false);
    // Half of the unacknowledged messages are now acknowledged, which unblocks the consumer.
    assert_eq!(client.texts(&mut world), ["low2"]);
    client.ack(&mut world, 7, vec![got[1].id()], false);
    assert_eq!(client.texts(&mut world), ["low3"]);
}

#[test]
fn a_subscription_with_too_much_unacknowledged_reads_nothing_new() {
    let (mut world, topic, mut client) = filled(&[]);
    world.configure(|settings| {
        settings.policies.max_unacked_per_subscription = 2;
    });
    low_and_high(&mut client, &mut world, &topic);
    client.flow(&mut world, 7, 100);
    client.flow(&mut world, 8, 100);
    for i in 0..4 {
        client.publish_keyed(&mut world, i, [LOW, HIGH][i as usize % 2], &format!("m{i}"));
    }
    let got = client.messages(&mut world);
    assert_eq!(
        got.iter().map(|m| m.text()).collect::<Vec<_>>(),
        ["m0", "m1"]
    );
    // Redelivery still works.
    client.say(&mut world, &say::redeliver(7, vec![got[0].id()], None));
    assert_eq!(client.texts(&mut world), ["m0"]);
    client.ack(&mut world, 7, vec![got[0].id()], false);
    client.ack(&mut world, 8, vec![got[1].id()], false);
    let mut rest = client.texts(&mut world);
    rest.sort_unstable();
    assert_eq!(rest, ["m2", "m3"]);
}

/// Later chunks go to the consumer that has the earlier ones, although the key has a new owner; then the key moves.
#[test]
fn a_chunked_message_takes_the_place_of_its_last_chunk_among_those_of_its_key() {
    let (mut world, topic, mut client) = filled(&[]);
    client.join(&mut world, &topic, SubType::KeyShared, 7, "old");
    client.flow(&mut world, 7, 100);
    // Publish many keys, so that some of them move to the consumer "new".
    for i in 0..20 {
        client.publish_keyed(&mut world, i, &format!("k{i}"), &format!("k{i}"));
    }
    let first = client.messages(&mut world);
    assert_eq!(first.len(), 20);
    client.ack_all(&mut world, 7, &first);
    client.join(&mut world, &topic, SubType::KeyShared, 8, "new");
    client.flow(&mut world, 8, 100);
    for i in 0..20 {
        client.publish_keyed(&mut world, 20 + i, &format!("k{i}"), &format!("k{i}"));
    }
    let second = client.messages(&mut world);
    let moves = second.iter().find(|m| m.consumer == 8).unwrap().text();
    client.close_consumer(&mut world, 8);
    for m in second.iter().chain(&client.messages(&mut world)) {
        client.ack(&mut world, 7, vec![m.id()], false);
    }

    let chunk = |client: &mut ScriptedClient, world: &mut World, sequence: u64, id: i32| {
        let metadata = MessageMetadata {
            producer_name: "p".into(),
            sequence_id: sequence,
            publish_time: world.now.wall_ms,
            partition_key: Some(moves.clone()),
            uuid: Some("u".into()),
            chunk_id: Some(id),
            num_chunks_from_msg: Some(3),
            total_chunk_msg_size: Some(9),
            ..Default::default()
        };
        client.send_metadata(world, metadata, format!("chunk{id}").as_bytes());
        client.receipt(world);
    };
    chunk(&mut client, &mut world, 40, 0);
    client.join(&mut world, &topic, SubType::KeyShared, 8, "new");
    client.flow(&mut world, 8, 100);
    chunk(&mut client, &mut world, 41, 1);
    client.publish_keyed(&mut world, 42, &moves, "between");
    chunk(&mut client, &mut world, 43, 2);
    client.publish_keyed(&mut world, 44, &moves, "after");
    let got = client.messages(&mut world);
    let texts: Vec<_> = got.iter().map(|m| (m.consumer, m.text())).collect();
    let expected = ["between", "chunk0", "chunk1", "chunk2", "after"];
    assert_eq!(texts, expected.map(|text| (8, text.to_owned())));
}

#[test]
fn a_seek_forgets_what_waited_and_who_held_what() {
    let (mut world, topic, mut client) = filled(&[]);
    client.join(&mut world, &topic, SubType::KeyShared, 7, "old");
    client.flow(&mut world, 7, 5);
    for i in 0..20 {
        client.publish_keyed(&mut world, i, &format!("k{}", i % 10), &format!("{i:02}"));
    }
    let got = client.messages(&mut world);
    assert_eq!(got.len(), 5);
    client.join(&mut world, &topic, SubType::KeyShared, 8, "new");
    client.flow(&mut world, 8, 100);
    assert!(!client.messages(&mut world).is_empty());
    client.call(&mut world, |request| say::seek_id(7, request, got[0].id()));
    client.discard(&mut world);
    for (id, name) in [(9, "old"), (10, "new")] {
        client.join(&mut world, &topic, SubType::KeyShared, id, name);
        client.flow(&mut world, id, 100);
    }
    let mut texts = client.texts(&mut world);
    texts.sort_unstable();
    let all: Vec<String> = (0..20).map(|i| format!("{i:02}")).collect();
    assert_eq!(texts, all);
}

/// SUBSCRIBE of an Exclusive consumer that wants these hashes; the mode is ignored.
fn exclusive(topic: &str, request: u64, mode: KeySharedMode, range: (i32, i32)) -> BaseCommand {
    let mut subscribe = say::subscribe(topic, "s", false, 7, request);
    subscribe.key_shared_meta = Some(KeySharedMeta {
        key_shared_mode: mode as i32,
        hash_ranges: vec![IntRange {
            start: range.0,
            end: range.1,
        }],
        ..Default::default()
    });
    say::subscribe_command(subscribe)
}

fn low_and_high_texts(
    client: &mut ScriptedClient,
    world: &mut World,
    numbers: std::ops::Range<u64>,
) {
    for n in numbers {
        let key = if n % 2 == 0 { LOW } else { HIGH };
        client.publish_keyed(world, n, key, &n.to_string());
    }
}

#[test]
fn an_exclusive_consumer_is_sent_only_the_keys_it_names_and_pays_for_no_others() {
    for mode in [KeySharedMode::Sticky, KeySharedMode::AutoSplit] {
        let (mut world, topic, mut client) = filled(&[]);
        low_and_high_texts(&mut client, &mut world, 0..10);
        client.say(&mut world, &exclusive(&topic, 90, mode, (0, 29_999)));
        client.success(&mut world, 90);
        let got = client.receive(&mut world, 7, 6);
        let texts: Vec<String> = got.iter().map(|got| got.text()).collect();
        assert_eq!(texts, ["0", "2", "4", "6", "8"]);
        let stats = client.consumer_stats(&mut world, 7);
        assert_eq!(stats.available_permits, Some(1), "6 and five messages");
        // Individual acknowledgments: the skipped messages between them stay unacknowledged, also after a restart.
        for got in &got {
            client.ack(&mut world, 7, vec![got.id()], false);
        }
        client.close_consumer(&mut world, 7);
        world.restart();
        let mut client = ScriptedClient::producing(&mut world, 0, &topic);
        client.consume(&mut world, &topic, "s", false, 7, 100);
        // A consumer without ranges receives all keys.
        assert_eq!(client.texts(&mut world), ["1", "3", "5", "7", "9"]);
        low_and_high_texts(&mut client, &mut world, 10..12);
        assert_eq!(client.texts(&mut world), ["10", "11"]);
    }
}

/// A reader with key hash ranges, as in the Java client: a non-durable cursor that starts at the
/// earliest message.
#[test]
fn a_reader_of_some_keys() {
    let (mut world, topic, mut client) = filled(&[]);
    low_and_high_texts(&mut client, &mut world, 0..10);
    let command = exclusive(&topic, 90, KeySharedMode::Sticky, (30_000, 65_535));
    let mut subscribe = command.subscribe.unwrap();
    subscribe.durable = Some(false);
    subscribe.start_message_id = Some(say::id(u64::MAX, u64::MAX));
    client.subscribe_with(&mut world, subscribe);
    assert_eq!(
        client.receive_texts(&mut world, 7, 100),
        ["1", "3", "5", "7", "9"]
    );
    // Redelivery uses the same ranges.
    client.say(&mut world, &say::redeliver(7, Vec::new(), None));
    assert_eq!(client.texts(&mut world), ["1", "3", "5", "7", "9"]);
}

#[test]
fn the_ranges_of_an_exclusive_consumer_are_checked() {
    let (mut world, topic, mut client) = filled(&[]);
    let sticky = KeySharedMode::Sticky;
    client.say(&mut world, &exclusive(&topic, 90, sticky, (9, 5)));
    let text = client.expect_error(&mut world, 90, ServerError::ConsumerAssignError);
    assert!(text.contains("[9, 5] ends before it begins"), "{text}");
}

#[test]
fn key_shared_can_be_switched_off() {
    let (mut world, topic, mut client) = filled(&[]);
    world.configure(|settings| {
        settings.subscription_key_shared_enable = false;
    });
    client.say(&mut world, &wanting(&topic, 7, 90, 0, 9));
    let text = client.expect_error(&mut world, 90, ServerError::NotAllowedError);
    assert!(text.contains("subscriptionKeySharedEnable"), "{text}");
}

/// A rejected consumer leaves no state behind, and a consumer that fails the liveness check loses
/// its hash ranges.
#[test]
fn the_holder_of_a_range_is_asked_for_a_sign_of_life() {
    let (mut world, topic, mut client) = filled(&["a"]);
    client.say(&mut world, &wanting(&topic, 7, 90, 0, 65_535));
    client.success(&mut world, 90);
    // A conflicting consumer on the same connection needs no liveness check.
    client.say(&mut world, &wanting(&topic, 8, 91, 5, 6));
    let text = client.expect_error(&mut world, 91, ServerError::ConsumerAssignError);
    assert!(text.contains("[5, 6] overlaps [0, 65535]"), "{text}");
    let mut other = ScriptedClient::connect(&mut world, 1);
    other.say(&mut world, &wanting(&topic, 8, 92, 0, 65_535));
    client.expect(&mut world, Type::Ping);
    client.say(&mut world, &say::pong());
    other.expect_error(&mut world, 92, ServerError::ConsumerAssignError);
    other.say(&mut world, &wanting(&topic, 8, 93, 0, 65_535));
    other.flow(&mut world, 8, 1);
    client.expect(&mut world, Type::Ping);
    world.advance(5_000);
    other.success(&mut world, 93);
    assert_eq!(other.texts(&mut world), ["a"]);
}

/// A key that moves to another consumer while the old one holds several messages of it: it waits for the last of them.
#[test]
fn a_moved_key_waits_for_all_that_its_old_owner_holds() {
    for consistent in [true, false] {
        let prepared = || {
            let (mut world, topic, client) = filled(&[]);
            world.configure(|settings| {
                settings.subscription_key_shared_use_consistent_hashing = consistent;
            });
            (world, topic, client)
        };
        // Finds the owner of each key when both consumers are connected.
        let (mut world, topic, mut client) = prepared();
        client.join(&mut world, &topic, SubType::KeyShared, 7, "old");
        client.join(&mut world, &topic, SubType::KeyShared, 8, "new");
        for id in [7, 8] {
            client.flow(&mut world, id, 100);
        }
        let mut moved = None;
        for number in 0..64 {
            let key = format!("k{number}");
            client.publish_keyed(&mut world, number, &key, &key);
            let owner = client.deliveries(&mut world)[0].0;
            if owner == 8 {
                moved = Some(key);
                break;
            }
        }
        let moved = moved.expect("a key of the newcomer's");

        let (mut world, topic, mut client) = prepared();
        client.join(&mut world, &topic, SubType::KeyShared, 7, "old");
        client.flow(&mut world, 7, 100);
        client.publish_keyed(&mut world, 0, &moved, "first");
        client.publish_keyed(&mut world, 1, &moved, "second");
        let held = client.messages(&mut world);
        assert_eq!(held.len(), 2);
        client.join(&mut world, &topic, SubType::KeyShared, 8, "new");
        client.flow(&mut world, 8, 100);
        client.publish_keyed(&mut world, 2, &moved, "third");
        assert!(client.deliveries(&mut world).is_empty());
        client.ack(&mut world, 7, vec![held[1].id()], false);
        assert!(
            client.deliveries(&mut world).is_empty(),
            "the old owner still holds the first"
        );
        client.ack(&mut world, 7, vec![held[0].id()], false);
        assert_eq!(client.deliveries(&mut world), [(8, "third".to_owned())]);
        client.publish_keyed(&mut world, 3, &moved, "fourth");
        assert_eq!(client.deliveries(&mut world), [(8, "fourth".to_owned())]);
    }
}
