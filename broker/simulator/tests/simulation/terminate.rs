//! Terminated topics: how producers and consumers are notified, and that termination is durable.

use vela_log::Position;
use vela_proto::{ServerError, base_command::Type};

use vela_simulator::World;
use vela_simulator::client::{ScriptedClient, say};

const LOG_FAILED: &str =
    r#"Failed("the log cannot be written; the broker's own log names the cause")"#;

fn position(receipt: (u64, u64, u64)) -> Position {
    Position::new(receipt.1 as i64, receipt.2 as i64)
}

/// Runs with the topic and the client on the same core and on different cores.
#[test]
fn producers_are_closed_and_refused_and_consumers_hear_of_the_end() {
    for (home, core) in [(0, 0), (1, 0)] {
        let mut world = World::default();
        let topic = world.topic_on(home, "t");
        let mut client = ScriptedClient::connect(&mut world, core);
        let name = client.producer(&mut world, &topic, 1);
        client.subscribe(&mut world, &topic, "behind", false, 7);
        client.subscribe(&mut world, &topic, "done", true, 8);
        for consumer in [7, 8] {
            client.flow(&mut world, consumer, 10);
        }
        client.send(&mut world, 1, 0, "a");
        client.publish(&mut world, 1, 1, "b");
        let last = client.receipt(&mut world);
        let got = client.messages(&mut world);
        let ids = |consumer| -> Vec<_> {
            let of = got.iter().filter(|m| m.consumer == consumer);
            of.map(|m| m.id()).collect()
        };
        client.ack(&mut world, 8, ids(8), false);
        client.expect_silence(&mut world);
        assert_eq!(world.terminate(&topic), Some(Ok(position(last))));
        let closed = client.expect(&mut world, Type::CloseProducer);
        assert_eq!(closed.command.close_producer.unwrap().producer_id, 1);
        let end = client.expect(&mut world, Type::ReachedEndOfTopic);
        assert_eq!(end.command.reached_end_of_topic.unwrap().consumer_id, 8);
        client.expect_silence(&mut world);
        // A SEND that races with CLOSE_PRODUCER is dropped, and a new producer is rejected.
        client.send(&mut world, 1, 2, "c");
        client.expect_silence(&mut world);
        client.say(&mut world, &say::producer(&topic, 1, 90, Some(&name)));
        client.expect_error(&mut world, 90, ServerError::TopicTerminatedError);
        // REACHED_END_OF_TOPIC arrives before the response to the acknowledgment that caused it.
        let acked = say::ack(7, ids(7), false, Some(91));
        client.say(&mut world, &acked);
        assert_eq!(
            client.settled_kinds(&mut world),
            [Type::ReachedEndOfTopic, Type::AckResponse]
        );
        client.inbox.clear();
        client.flow(&mut world, 7, 1);
        client.expect(&mut world, Type::ReachedEndOfTopic);
        client.expect_silence(&mut world);
        // A second termination gives the same response and notifies no client.
        assert_eq!(world.terminate(&topic), Some(Ok(position(last))));
        client.expect_silence(&mut world);
    }
}

#[test]
fn it_stays_so_after_a_crash_and_a_restart() {
    let (mut world, topic, mut client) = World::default().with_producer(1);
    let last = client.publish(&mut world, 1, 0, "a");
    assert_eq!(world.terminate(&topic), Some(Ok(position(last))));
    for clean in [false, true] {
        world.restart_or_crash(clean);
        let mut client = ScriptedClient::connect(&mut world, 0);
        client.say(&mut world, &say::producer(&topic, 1, 90, None));
        client.expect_error(&mut world, 90, ServerError::TopicTerminatedError);
        let subscription = format!("s{clean}");
        client.consume(&mut world, &topic, &subscription, false, 7, 10);
        let got = client.messages(&mut world);
        assert_eq!(got.len(), 1);
        client.ack(&mut world, 7, vec![got[0].id()], true);
        client.expect(&mut world, Type::ReachedEndOfTopic);
        client.expect_silence(&mut world);
    }
}

/// SENDs before the termination get receipts and later ones get errors, all in order.
#[test]
fn sends_around_the_end_are_answered_in_order() {
    let (mut world, topic, mut client) = World::default().with_producer(0);
    world.disk_paused = true;
    client.send(&mut world, 1, 0, "a");
    world.run_until_idle();
    let answer = world.request_topic(&topic, vela_engine::admin::TopicRequest::Terminate);
    world.run_until_idle();
    assert!(answer.try_recv().is_err(), "not durable yet");
    client.send(&mut world, 1, 1, "b");
    client.expect_silence(&mut world);
    world.disk_paused = false;
    world.run_until_idle();
    assert!(matches!(
        answer.try_recv(),
        Ok(vela_engine::admin::AdminResponse::Id { .. })
    ));
    client.listen(&mut world);
    assert_eq!(
        client.kinds(),
        [Type::SendReceipt, Type::SendError, Type::CloseProducer]
    );
    let error = client.inbox[1].command.send_error.clone().unwrap();
    assert_eq!(
        (error.sequence_id, error.error),
        (1, ServerError::TopicTerminatedError as i32)
    );
}

#[test]
fn an_empty_topic_ends_and_a_missing_one_does_not() {
    let mut world = World::default();
    let topic = world.topic_on(1, "t");
    assert_eq!(world.terminate(&topic), Some(Err("NoTopic".into())));
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.subscribe(&mut world, &topic, "s", false, 7);
    assert_eq!(world.terminate(&topic), Some(Ok(Position::EARLIEST)));
    client.expect(&mut world, Type::ReachedEndOfTopic);
    client.expect_silence(&mut world);
}

#[test]
fn a_consumer_that_joins_at_the_end_is_told_once() {
    let (mut world, topic, mut client) = World::default().with_client(1);
    client.subscribe(&mut world, &topic, "first", false, 7);
    world.terminate(&topic).unwrap().unwrap();
    client.expect(&mut world, Type::ReachedEndOfTopic);
    client.consume(&mut world, &topic, "later", false, 8, 1000);
    client.expect(&mut world, Type::ReachedEndOfTopic);
    client.expect_silence(&mut world);
}

#[test]
fn a_broken_log_cannot_say_that_a_topic_ended() {
    let (mut world, topic, mut client) = World::default().with_client(0);
    client.subscribe(&mut world, &topic, "s", false, 7);
    world.break_disk(world.home(&topic).1);
    assert_eq!(world.terminate(&topic), Some(Err(LOG_FAILED.into())));
    assert_eq!(world.terminate(&topic), Some(Err(LOG_FAILED.into())));
    client.expect_silence(&mut world);
}
