//! Consumers: permits, subscription types, acknowledgment, redelivery, seeking, readers.

use vela_proto::{MessageMetadata, ServerError, base_command::Type};

use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::{SimulatedBrokerConfig, World};

/// A world with a topic on core 1 and a client on core 0 that has published `texts`.
pub fn filled(texts: &[&str]) -> (World, String, ScriptedClient) {
    let (mut world, topic, mut client) = World::default().with_producer(1);
    for (i, text) in (0..).zip(texts) {
        client.publish(&mut world, 1, i, text);
    }
    (world, topic, client)
}

#[test]
fn as_many_as_permits_allow() {
    let (mut world, topic, mut client) = filled(&["a", "b", "c", "d", "e"]);
    client.subscribe(&mut world, &topic, "s", false, 7);
    client.expect_silence(&mut world);
    assert_eq!(client.receive_texts(&mut world, 7, 2), ["a", "b"]);
    client.flow(&mut world, 7, 1);
    assert_eq!(client.receive_texts(&mut world, 7, 1), ["c", "d"]);
    assert_eq!(client.receive_texts(&mut world, 7, 100), ["e"]);
}

/// A single permit is enough for a batch of ten messages, and the nine extra permits are owed
/// afterwards.
#[test]
fn a_batch_larger_than_the_credit_is_owed() {
    for shared in [false, true] {
        let (mut world, topic, mut client) = filled(&[]);
        for i in 0..3 {
            client.send_batch(&mut world, 1, i, 10, &format!("b{i}"));
        }
        client.consume(&mut world, &topic, "s", shared, 7, 1);
        let got = client.messages(&mut world);
        assert_eq!((got.len(), got[0].permits), (1, Some(10)));
        client.flow(&mut world, 7, 9);
        let stats = client.consumer_stats(&mut world, 7);
        assert_eq!(stats.available_permits, Some(0), "-9 and 9");
        assert!(client.messages(&mut world).is_empty());
        assert_eq!(client.receive_texts(&mut world, 7, 1), ["b1"]);
        assert_eq!(client.receive_texts(&mut world, 7, 10), ["b2"]);
    }
}

/// SUBSCRIBE and FLOW arrive in one write, with the topic on the connection's core and on another
/// core.
#[test]
fn a_flow_right_behind_its_subscribe_counts() {
    for core in [0, 1] {
        let (mut world, topic, _) = filled(&["a", "b"]);
        let mut client = ScriptedClient::connect(&mut world, core);
        let subscribe = say::subscribe(&topic, "s", false, 7, 5);
        client.send_subscribe(&mut world, subscribe);
        client.flow(&mut world, 7, 10);
        client.success(&mut world, 5);
        assert_eq!(client.texts(&mut world), ["a", "b"]);
    }
}

#[test]
fn the_subscribe_is_answered_before_its_messages() {
    let (mut world, topic, _) = filled(&["a"]);
    let mut client = ScriptedClient::connect(&mut world, 0);
    let subscribe = say::subscribe(&topic, "s", false, 7, 5);
    client.send_subscribe(&mut world, subscribe);
    client.flow(&mut world, 7, 10);
    assert_eq!(
        client.settled_kinds(&mut world),
        [Type::Success, Type::Message]
    );
}

/// A consumer id that is closed and opened again in one write is a new consumer with no permits of the old.
#[test]
fn a_consumer_id_is_used_again_in_one_write() {
    let (mut world, topic, mut client) = filled(&["a", "b", "c"]);
    client.consume(&mut world, &topic, "s", false, 7, 1);
    assert_eq!(client.texts(&mut world), ["a"]);
    client.flow(&mut world, 7, 1);
    client.say(&mut world, &say::close_consumer(7, 50));
    let subscribe = say::subscribe(&topic, "s", false, 7, 51);
    client.send_subscribe(&mut world, subscribe);
    let texts = client.receive_texts(&mut world, 7, 2);
    assert_eq!(texts.last().map(String::as_str), Some("b"), "{texts:?}");
    client.success(&mut world, 50);
    client.success(&mut world, 51);
    client.expect_silence(&mut world);
}

#[test]
fn an_exclusive_subscription_takes_one_consumer() {
    let (mut world, topic, mut client) = filled(&["a"]);
    client.subscribe(&mut world, &topic, "s", false, 7);
    // Try a second consumer in three ways: on the same connection, with another subscription type,
    // and on another connection.
    let subscribe = say::subscribe(&topic, "s", false, 8, 60);
    client.send_subscribe(&mut world, subscribe);
    client.expect_error(&mut world, 60, ServerError::ConsumerBusy);
    let mut other = ScriptedClient::connect(&mut world, 1);
    let subscribe = say::subscribe(&topic, "s", true, 8, 61);
    other.send_subscribe(&mut world, subscribe);
    other.expect_error(&mut world, 61, ServerError::ConsumerBusy);
    let subscribe = say::subscribe(&topic, "s", false, 8, 62);
    other.send_subscribe(&mut world, subscribe);
    client.expect(&mut world, Type::Ping);
    client.say(&mut world, &say::pong());
    other.expect_error(&mut world, 62, ServerError::ConsumerBusy);
    // A consumer whose connection is dead is replaced, and the new consumer's queued FLOW takes
    // effect.
    let subscribe = say::subscribe(&topic, "s", false, 8, 63);
    other.send_subscribe(&mut world, subscribe);
    other.flow(&mut world, 8, 1);
    client.expect(&mut world, Type::Ping);
    world.advance(5_000);
    other.success(&mut world, 63);
    assert_eq!(other.texts(&mut world), ["a"]);
    assert!(!world.is_open(client.peer));
}

#[test]
fn a_shared_subscription_takes_turns_of_twenty() {
    let texts: Vec<String> = (0..60).map(|i| format!("{i:02}")).collect();
    let (mut world, topic, mut client) =
        filled(&texts.iter().map(String::as_str).collect::<Vec<_>>());
    let mut other = ScriptedClient::connect(&mut world, 1);
    client.subscribe(&mut world, &topic, "s", true, 7);
    other.subscribe(&mut world, &topic, "s", true, 7);
    client.flow(&mut world, 7, 100);
    other.flow(&mut world, 7, 100);
    let (mine, theirs) = (client.texts(&mut world), other.texts(&mut world));
    assert_eq!(mine.len() + theirs.len(), 60);
    let mut all: Vec<String> = mine.iter().chain(&theirs).cloned().collect();
    all.sort_unstable();
    assert_eq!(all, texts, "each message once");
}

#[test]
fn redelivery_counts_rise_with_nacks_and_not_with_disconnects() {
    let (mut world, topic, mut client) = filled(&["a", "b"]);
    let mut other = ScriptedClient::connect(&mut world, 1);
    other.consume(&mut world, &topic, "s", true, 7, 10);
    let mut got = other.messages(&mut world);
    assert_eq!(
        got.iter().map(|m| m.redelivery_count).collect::<Vec<_>>(),
        [0, 0]
    );
    for count in 1..4 {
        other.say(&mut world, &say::redeliver(7, vec![got[0].id()], None));
        got = other.messages(&mut world);
        assert_eq!(
            got.iter()
                .map(|m| (m.text(), m.redelivery_count))
                .collect::<Vec<_>>(),
            [("a".to_owned(), count)]
        );
    }
    client.consume(&mut world, &topic, "s", true, 9, 10);
    assert!(client.messages(&mut world).is_empty());
    world.cut(other.peer);
    let got = client.messages(&mut world);
    let seen: Vec<_> = got.iter().map(|m| (m.text(), m.redelivery_count)).collect();
    assert_eq!(seen, [("a".to_owned(), 3), ("b".to_owned(), 0)]);
    client.ack_all(&mut world, 9, &got);
    client.say(&mut world, &say::redeliver(9, vec![], None));
    client.expect_silence(&mut world);
}

/// Exclusive: all unacknowledged messages are redelivered, with the new epoch.
#[test]
fn redelivery_on_an_exclusive_subscription_starts_at_the_mark_delete_position() {
    let (mut world, topic, mut client) = filled(&["a", "b", "c"]);
    let mut subscribe = say::subscribe(&topic, "s", false, 7, 5);
    subscribe.consumer_epoch = Some(0);
    client.subscribe_with(&mut world, subscribe);
    let got = client.receive(&mut world, 7, 10);
    assert_eq!(got.len(), 3);
    client.ack(&mut world, 7, vec![got[1].id()], false);
    client.say(&mut world, &say::redeliver(7, vec![], Some(1)));
    let again = client.messages(&mut world);
    assert_eq!(
        again
            .iter()
            .map(|m| (m.text(), m.epoch))
            .collect::<Vec<_>>(),
        [("a".to_owned(), Some(1)), ("c".to_owned(), Some(1))]
    );
}

#[test]
fn a_batch_acknowledged_in_part_comes_again_with_the_rest() {
    for shared in [false, true] {
        let (mut world, topic, mut client) = filled(&[]);
        client.send_batch(&mut world, 1, 0, 10, "b");
        client.receipt(&mut world);
        client.consume(&mut world, &topic, "s", shared, 7, 10);
        let got = client.messages(&mut world);
        let mut part = got[0].id();
        part.ack_set = vec![0b1111110000];
        client.ack(&mut world, 7, vec![part.clone()], false);
        part.ack_set = vec![0b1111101111];
        client.ack(&mut world, 7, vec![part], false);
        client.say(&mut world, &say::redeliver(7, vec![got[0].id()], None));
        let again = client.receive(&mut world, 7, 10);
        assert_eq!(
            (again.len(), again[0].permits, again[0].ack_set.clone()),
            (1, Some(5), vec![0b1111100000])
        );
        let mut rest = got[0].id();
        rest.ack_set = vec![0b0000011111];
        client.ack(&mut world, 7, vec![rest], false);
        client.say(&mut world, &say::redeliver(7, vec![], None));
        client.expect_silence(&mut world);
        let stats = client.consumer_stats(&mut world, 7);
        assert_eq!(
            (stats.unacked_messages, stats.msg_backlog),
            (Some(0), Some(0))
        );
    }
}

#[test]
fn cumulative_acks_move_the_mark() {
    let (mut world, topic, mut client) = filled(&["a", "b", "c", "d"]);
    client.consume(&mut world, &topic, "s", false, 7, 10);
    let got = client.messages(&mut world);
    client.ack(&mut world, 7, vec![got[2].id()], true);
    // Acknowledge cumulatively before the mark-delete position, and beyond the end of the topic.
    client.say(&mut world, &say::ack(7, vec![got[0].id()], true, Some(90)));
    let answer = client.ack_response(&mut world);
    assert_eq!(answer.error, Some(ServerError::UnknownError as i32));
    client.say(
        &mut world,
        &say::ack(7, vec![say::id(got[3].ledger, 1000)], true, Some(91)),
    );
    let answer = client.ack_response(&mut world);
    assert_eq!(answer.error, Some(ServerError::UnknownError as i32));
    client.close_consumer(&mut world, 7);
    client.consume(&mut world, &topic, "s", false, 8, 10);
    assert_eq!(client.texts(&mut world), ["d"]);
}

#[test]
fn unsubscribing() {
    let (mut world, topic, mut client) = filled(&["a"]);
    let mut other = ScriptedClient::connect(&mut world, 1);
    client.subscribe(&mut world, &topic, "s", true, 7);
    other.subscribe(&mut world, &topic, "s", true, 7);
    client.say(&mut world, &say::unsubscribe(7, 80, false));
    client.expect_error(&mut world, 80, ServerError::MetadataError);
    client.say(&mut world, &say::unsubscribe(7, 81, true));
    client.success(&mut world, 81);
    client.expect_silence(&mut world);
    other.expect(&mut world, Type::CloseConsumer);
    assert_eq!(
        (world.totals().subscriptions, world.totals().consumers),
        (0, 0)
    );
    client.say(&mut world, &say::unsubscribe(7, 82, false));
    client.expect_error(&mut world, 82, ServerError::MetadataError);
    // A subscription of the same name starts from scratch.
    client.consume(&mut world, &topic, "s", false, 7, 10);
    assert_eq!(client.texts(&mut world), ["a"]);
}

/// A consumer whose client does not read is sent at most one window of bytes, so the broker's
/// memory stays bounded.
#[test]
fn a_client_that_does_not_read_is_sent_a_window_only() {
    let (mut world, topic, mut client) = World::default().with_producer(1);
    let text = "z".repeat(100_000);
    client.publish_many(&mut world, 0..100, &text);
    let mut slow = ScriptedClient::connect(&mut world, 1);
    slow.subscribe(&mut world, &topic, "s", false, 7);
    world.conns[slow.peer.0].stuck = true;
    slow.flow(&mut world, 7, 1000);
    world.run_until_idle();
    let waits = world.output_len(slow.peer);
    assert!((1 << 20..2 << 20).contains(&waits), "{waits} bytes wait");
    world.conns[slow.peer.0].stuck = false;
    assert_eq!(slow.texts(&mut world).len(), 100);
}

/// The limit on unacknowledged messages blocks a consumer until half of them are acknowledged.
/// Permits granted while it was blocked then take effect.
#[test]
fn unacknowledged_messages_stop_a_shared_consumer() {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.policies.max_unacked_per_consumer = 10;
    let (mut world, topic, mut client) = World::new(config).with_producer(1);
    for i in 0..30 {
        client.send(&mut world, 1, i, &format!("{i}"));
    }
    client.consume(&mut world, &topic, "s", true, 7, 15);
    let got = client.messages(&mut world);
    assert_eq!(got.len(), 10);
    client.flow(&mut world, 7, 10);
    assert!(client.messages(&mut world).is_empty());
    client.ack_all(&mut world, 7, &got[..4]);
    assert!(client.messages(&mut world).is_empty());
    client.ack_all(&mut world, 7, &got[4..5]);
    assert_eq!(
        client.messages(&mut world).len(),
        5,
        "up to the limit again"
    );
}

/// Requests that directly follow a refused SUBSCRIBE are still answered.
#[test]
fn questions_behind_a_refused_subscribe_are_answered() {
    let (mut world, topic, mut holder) = filled(&["a"]);
    holder.subscribe(&mut world, &topic, "s", false, 7);
    let mut client = ScriptedClient::connect(&mut world, 1);
    let subscribe = say::subscribe(&topic, "s", false, 8, 62);
    client.send_subscribe(&mut world, subscribe);
    client.say(&mut world, &say::last_message_id(8, 63));
    holder.expect(&mut world, Type::Ping);
    holder.say(&mut world, &say::pong());
    let mut answered: Vec<u64> = (0..2)
        .map(|_| {
            client
                .expect(&mut world, Type::Error)
                .command
                .error
                .unwrap()
                .request_id
        })
        .collect();
    answered.sort_unstable();
    assert_eq!(answered, [62, 63]);
}

/// Ten chunks in a minute show in the rates of the consumer and of the subscription.
#[test]
fn the_parts_of_large_messages_are_counted_where_they_go() {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.keep_alive_interval_seconds = 0;
    let (mut world, topic, mut client) = World::new(config).with_producer(1);
    client.consume(&mut world, &topic, "s", true, 7, 100);
    client.send(&mut world, 1, 0, "whole");
    for chunk in 0..10 {
        let metadata = MessageMetadata {
            producer_name: "p".into(),
            sequence_id: 1,
            uuid: Some("u".into()),
            chunk_id: Some(chunk),
            num_chunks_from_msg: Some(10),
            total_chunk_msg_size: Some(40),
            ..Default::default()
        };
        let bytes = say::send_metadata(1, metadata, b"part");
        world.feed(client.peer, &bytes);
    }
    assert_eq!(client.messages(&mut world).len(), 11);
    world.advance(60_000);
    let stats = world.stats(&topic);
    let sub = &stats.subscriptions["s"];
    for rate in [sub.chunk_rate, sub.consumers[0].chunk_rate] {
        assert!((rate * 60.0 - 10.0).abs() < 0.1, "{rate}");
    }
}
