//! Producers: receipts, order, closing, limits.

use vela_engine::PerCoreBrokerEngine as _;
use vela_log::wal::WalError;
use vela_proto::{ServerError, base_command::Type};

use super::rates::held;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::{SimulatedBrokerConfig, SimulationStep, World};

#[test]
fn receipts_come_in_order_and_messages_arrive() {
    for (home, core) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let mut world = World::default();
        let topic = world.topic_on(home, "t");
        let mut client = ScriptedClient::producing(&mut world, core, &topic);
        for i in 0..10 {
            client.send(&mut world, 1, i, &format!("m{i}"));
        }
        let receipts: Vec<_> = (0..10).map(|_| client.receipt(&mut world)).collect();
        for (i, (sequence, ledger, entry)) in (0..).zip(&receipts) {
            assert_eq!((*sequence, *ledger, *entry), (i, receipts[0].1, i));
        }
        client.consume(&mut world, &topic, "s", false, 7, 100);
        let expected: Vec<String> = (0..10).map(|i| format!("m{i}")).collect();
        assert_eq!(client.texts(&mut world), expected);
        client.expect_silence(&mut world);
        assert_eq!(world.retained_bytes(), 0);
    }
}

/// PRODUCER and its SENDs arrive in one write, before any response was sent.
#[test]
fn sends_right_behind_their_producer_are_stored() {
    for (home, core) in [(0, 0), (1, 0)] {
        let mut world = World::default();
        let topic = world.topic_on(home, "t");
        let mut client = ScriptedClient::connect(&mut world, core);
        client.say(&mut world, &say::producer(&topic, 3, 1, Some("me")));
        client.send(&mut world, 3, 0, "a");
        client.send(&mut world, 3, 1, "b");
        client.expect(&mut world, Type::ProducerSuccess);
        assert_eq!(
            (client.receipt(&mut world).0, client.receipt(&mut world).0),
            (0, 1)
        );
        assert!(world.is_open(client.peer));
    }
}

/// CLOSE and PRODUCER of the same id in one write: two producers, one after the other.
#[test]
fn an_id_is_closed_and_opened_again_in_one_write() {
    for (home, core) in [(0, 0), (1, 0)] {
        let mut world = World::default();
        let topic = world.topic_on(home, "t");
        let mut client = ScriptedClient::connect(&mut world, core);
        let first = client.producer(&mut world, &topic, 3);
        client.send(&mut world, 3, 0, "a");
        client.say(&mut world, &say::close_producer(3, 50));
        client.say(&mut world, &say::producer(&topic, 3, 51, None));
        client.send(&mut world, 3, 0, "b");
        client.say(&mut world, &say::close_producer(3, 52));
        client.settle(&mut world);
        let kinds = [
            Type::SendReceipt,
            Type::Success,
            Type::ProducerSuccess,
            Type::SendReceipt,
            Type::Success,
        ];
        assert_eq!(client.kinds(), kinds);
        let second = client.producer_success(&mut world);
        assert_eq!(second.request_id, 51);
        assert_ne!(second.producer_name, first);
        assert_eq!(world.totals().producers, 0);
    }
}

#[test]
fn a_repeated_producer_gets_the_same_answer() {
    let (mut world, topic, mut client) = World::default().with_client(1);
    let name = client.producer(&mut world, &topic, 3);
    assert_eq!(client.producer(&mut world, &topic, 3), name);
    assert_eq!(world.totals().producers, 1);
}

#[test]
fn a_send_to_nobody_ends_the_connection() {
    let mut world = World::default();
    let client = ScriptedClient::connect(&mut world, 0);
    client.send(&mut world, 3, 0, "a");
    world.run_until_idle();
    assert!(!world.is_open(client.peer));
    assert_eq!(world.totals().counters.protocol_errors, 1);
    assert_eq!(world.retained_bytes(), 0);
}

#[test]
fn a_wrong_checksum_is_refused_among_the_receipts() {
    let (mut world, _, mut client) = World::default().with_producer(1);
    client.send(&mut world, 1, 0, "a");
    let mut wrong = say::send(1, 1, None, 5, b"b");
    *wrong.last_mut().unwrap() ^= 1;
    world.feed(client.peer, &wrong);
    client.send(&mut world, 1, 2, "c");
    assert_eq!(
        client.settled_kinds(&mut world),
        [Type::SendReceipt, Type::SendError, Type::SendReceipt]
    );
    let error = client.send_error(&mut world);
    assert_eq!(
        (error.sequence_id, error.error),
        (1, ServerError::ChecksumError as i32)
    );
}

/// Frames wait at the limit of unanswered requests, and resume at half of it.
#[test]
fn pending_requests_hold_frames_at_the_limit_and_let_go_at_half() {
    let mut config = SimulatedBrokerConfig::default();
    config.shard.block_bytes = 4096;
    let (mut world, topic, client) = World::new(config).with_producer(1);
    world.disk_paused = true;
    client.send_many(
        &mut world,
        0..1500,
        "some text that fills the blocks a little faster",
    );
    world.run_until_idle();
    assert!(!world.wants_frames(client.peer));
    assert_eq!(world.totals().counters.messages_in, 1000);
    let held = |world: &World| {
        let counts = world.engine(0).stats().counters.holds;
        let reason = vela_limiter::Reason::PendingRequests;
        (counts.holds(reason), counts.releases(reason))
    };
    assert_eq!(held(&world), (1, 0));
    // A paused connection's deliveries, acks and pings wait too, but its receipts do not.
    world.disk_paused = false;
    let mut receipts = 0;
    while !world.wants_frames(client.peer) {
        let (_, shard) = world.home(&topic);
        let step = world.steps().into_iter().find(|s| {
            !matches!(
                s,
                SimulationStep::Write(_) | SimulationStep::WriteYounger(_)
            )
        });
        world.apply(step.unwrap_or(SimulationStep::Write(shard)), usize::MAX);
        receipts += world.take(client.peer).len();
    }
    assert!(
        (450..=520).contains(&receipts),
        "went on after {receipts} receipts"
    );
    assert_eq!(held(&world), (1, 1));
    world.run_until_idle();
    receipts += world.take(client.peer).len();
    assert_eq!(receipts, 1500);
    assert_eq!(world.retained_bytes(), 0);
}

#[test]
fn a_full_shard_holds_the_sessions_that_fill_it_and_lets_them_go() {
    let mut config = SimulatedBrokerConfig::default();
    config.shard.block_bytes = 64 << 10;
    config.shard.budget_bytes = 512 << 10;
    let mut world = World::new(config);
    let topic = world.topic_on(1, "t");
    let mut clients: Vec<ScriptedClient> = (0..2)
        .map(|core| ScriptedClient::connect(&mut world, core))
        .collect();
    let text = "x".repeat(20_000);
    for client in &mut clients {
        client.producer(&mut world, &topic, 1);
    }
    world.disk_paused = true;
    for client in &clients {
        client.send_many(&mut world, 0..100, &text);
    }
    world.run_until_idle();
    for client in &clients {
        assert!(!world.wants_frames(client.peer));
        assert!(world.unread(client.peer) > 0, "the rest is not even read");
    }
    let stored = world.totals().counters.messages_in;
    assert!(stored < 100, "{stored} messages are more than the budget");
    world.disk_paused = false;
    for client in &mut clients {
        for i in 0..100 {
            assert_eq!(client.receipt(&mut world).0, i);
        }
    }
    assert_eq!(world.retained_bytes(), 0);
}

#[test]
fn a_full_disk_refuses_publishes_keeps_acks_waiting_and_heals() {
    refuses_and_heals(WalError::Full("no space left on device".into()), "full");
}

#[test]
fn so_does_a_log_out_of_open_files_and_names_the_cause() {
    refuses_and_heals(WalError::Exhausted("os error 24".into()), "open files");
}

fn refuses_and_heals(cause: WalError, told: &str) {
    let (mut world, topic, mut client) = World::default().with_producer(1);
    let (_, shard) = world.home(&topic);
    let (_, ledger, entry) = client.publish(&mut world, 1, 0, "a");
    client.subscribe(&mut world, &topic, "s", false, 7);
    world.fail_disk(shard, cause);
    client.send(&mut world, 1, 1, "b");
    client.expect_silence(&mut world);
    assert!(world.disk_full(shard));
    client.send(&mut world, 1, 2, "c");
    let error = client.send_error(&mut world);
    assert_eq!(
        (error.sequence_id, error.error),
        (2, ServerError::ServiceNotReady as i32)
    );
    assert!(error.message.contains(told), "{}", error.message);
    // Reads continue; an acknowledgment is accepted, and answered when it is on disk.
    assert_eq!(client.receive_texts(&mut world, 7, 10), ["a"]);
    client.say(
        &mut world,
        &say::ack(7, vec![say::id(ledger, entry)], false, Some(99)),
    );
    client.expect_silence(&mut world);
    world.free_disk(shard);
    world.run_until_idle();
    assert_eq!(client.receipt(&mut world).0, 1);
    let answer = client.ack_response(&mut world);
    assert_eq!((answer.request_id, answer.error), (Some(99), None));
    // SENDs after the lost one are refused until the client has reopened its producer and resends in order.
    client.send(&mut world, 1, 3, "d");
    let error = client.expect(&mut world, Type::SendError).command;
    assert_eq!(error.send_error.unwrap().sequence_id, 3);
    client.close_producer(&mut world, 1);
    client.producer(&mut world, &topic, 1);
    for (sequence, text) in [(2, "c"), (3, "d")] {
        assert_eq!(client.publish(&mut world, 1, sequence, text).0, sequence);
    }
    assert_eq!(client.texts(&mut world), ["b", "c", "d"]);
}

#[test]
fn a_broken_disk_refuses_everything_that_waits() {
    let (mut world, topic, mut client) = World::default().with_producer(1);
    let (_, shard) = world.home(&topic);
    let (_, ledger, entry) = client.publish(&mut world, 1, 0, "a");
    client.consume(&mut world, &topic, "s", false, 7, 10);
    assert_eq!(client.texts(&mut world), ["a"]);
    world.break_disk(shard);
    client.say(
        &mut world,
        &say::ack(7, vec![say::id(ledger, entry)], false, Some(99)),
    );
    client.send(&mut world, 1, 1, "b");
    let answer = client.ack_response(&mut world);
    assert_eq!(
        (answer.request_id, answer.error),
        (Some(99), Some(ServerError::ServiceNotReady as i32))
    );
    client.expect(&mut world, Type::SendError);
    // Later requests are refused too.
    client.say(
        &mut world,
        &say::ack(7, vec![say::id(ledger, entry)], false, Some(100)),
    );
    let answer = client.ack_response(&mut world);
    assert_eq!(
        (answer.request_id, answer.error),
        (Some(100), Some(ServerError::ServiceNotReady as i32))
    );
    client.send(&mut world, 1, 2, "c");
    client.expect(&mut world, Type::SendError);
    client.say(&mut world, &say::producer(&topic, 2, 101, None));
    client.expect_error(&mut world, 101, ServerError::ServiceNotReady);
    let subscribe = say::subscribe(&topic, "new", false, 8, 102);
    client.send_subscribe(&mut world, subscribe);
    client.expect_error(&mut world, 102, ServerError::ServiceNotReady);
    client.say(&mut world, &say::unsubscribe(7, 103, false));
    client.expect_error(&mut world, 103, ServerError::ServiceNotReady);
    assert_eq!((world.totals().producers, world.totals().consumers), (1, 0));
    assert!(world.is_open(client.peer));
}

/// A producer name is taken over from a holder that does not answer, not from one that does.
#[test]
fn a_name_is_taken_over_from_a_dead_holder_only() {
    let (mut world, topic, mut holder) = World::default().with_client(1);
    let mut newcomer = ScriptedClient::connect(&mut world, 1);
    holder.say(&mut world, &say::producer(&topic, 1, 10, Some("me")));
    holder.expect(&mut world, Type::ProducerSuccess);
    newcomer.say(&mut world, &say::producer(&topic, 1, 11, Some("me")));
    holder.expect(&mut world, Type::Ping);
    newcomer.expect_silence(&mut world);
    holder.say(&mut world, &say::pong());
    newcomer.expect_error(&mut world, 11, ServerError::ProducerBusy);
    // Request the name again, followed by a SEND; this time the current holder does not answer the
    // PING.
    newcomer.say(&mut world, &say::producer(&topic, 1, 12, Some("me")));
    newcomer.send(&mut world, 1, 0, "a");
    holder.expect(&mut world, Type::Ping);
    world.advance(4_999);
    newcomer.expect_silence(&mut world);
    world.advance(1);
    newcomer.expect(&mut world, Type::ProducerSuccess);
    assert_eq!(newcomer.receipt(&mut world).0, 0);
    assert!(!world.is_open(holder.peer));
}

#[test]
fn silence_ends_a_connection_after_two_intervals() {
    let mut world = World::default();
    let mut client = ScriptedClient::connect(&mut world, 0);
    let mute = world.open(0);
    world.advance(30_000);
    client.expect(&mut world, Type::Ping);
    assert!(!world.is_open(mute), "no CONNECT came");
    client.say(&mut world, &say::pong());
    world.run_until_idle();
    world.advance(30_000);
    client.expect(&mut world, Type::Ping);
    world.elapse(30_000);
    assert!(!world.is_open(client.peer));
    assert_eq!(world.totals().connections, 0);
}

/// Splitting the byte stream at any point yields the same frames, and all receive buffers are
/// freed.
#[test]
fn any_cut_of_the_stream_gives_the_same_frames() {
    let (mut world, _, mut client) = World::default().with_producer(1);
    for i in 0..5 {
        client.send(&mut world, 1, i, &"y".repeat(i as usize * 3000));
    }
    let mut size = 1;
    loop {
        let steps = world.steps();
        if steps.is_empty() {
            break;
        }
        for step in steps {
            if !matches!(step, SimulationStep::WriteYounger(_)) {
                size = size * 7 % 1009;
                world.apply(step, size);
            }
        }
    }
    for i in 0..5 {
        assert_eq!(client.receipt(&mut world).0, i);
    }
    assert_eq!(world.retained_bytes(), 0);
}

/// CLOSE_PRODUCER is answered after all earlier SENDs, refused or not.
#[test]
fn a_close_is_answered_behind_a_refusal() {
    for good_first in [true, false] {
        let (mut world, topic, mut client) = World::default().with_client(1);
        let mut other = ScriptedClient::connect(&mut world, 1);
        client.producer(&mut world, &topic, 1);
        other.producer(&mut world, &topic, 1);
        world.disk_paused = true;
        other.send(&mut world, 1, 0, "keeps the log busy");
        other.expect_silence(&mut world);
        if good_first {
            client.send(&mut world, 1, 0, "a");
        }
        let mut wrong = say::send(1, 1, None, 5, b"b");
        *wrong.last_mut().unwrap() ^= 1;
        world.feed(client.peer, &wrong);
        client.say(&mut world, &say::close_producer(1, 50));
        client.expect_silence(&mut world);
        world.disk_paused = false;
        client.settle(&mut world);
        let kinds = [Type::SendReceipt, Type::SendError, Type::Success];
        assert_eq!(client.kinds(), kinds[usize::from(!good_first)..]);
    }
}

#[test]
fn a_producer_that_is_closed_at_once_is_answered_in_order() {
    let (mut world, topic, mut client) = World::default().with_client(1);
    client.say(&mut world, &say::producer(&topic, 1, 50, None));
    client.say(&mut world, &say::close_producer(1, 51));
    assert_eq!(
        client.settled_kinds(&mut world),
        [Type::ProducerSuccess, Type::Success]
    );
}

/// A disk fails under a PRODUCER and its SENDs: the SENDs are refused first, so that the client does not attribute the
/// errors to the next producer with that id.
#[test]
fn a_broken_disk_refuses_the_sends_of_a_producer_before_the_producer() {
    let mut world = World::default();
    let topic = world.topic_on(1, "t");
    let (_, shard) = world.home(&topic);
    let mut client = ScriptedClient::connect(&mut world, 0);
    world.break_disk(shard);
    client.say(&mut world, &say::producer(&topic, 1, 50, None));
    client.send(&mut world, 1, 0, "a");
    client.send(&mut world, 1, 1, "b");
    assert_eq!(
        client.settled_kinds(&mut world),
        [Type::SendError, Type::SendError, Type::Error]
    );
    assert!(world.is_open(client.peer));
}

/// Too many bytes of unanswered SENDs pause every connection of the core, including new ones, until
/// they fall to half the limit.
#[test]
fn publish_bytes_hold_a_core_and_release_it() {
    let mut config = SimulatedBrokerConfig::sized(1, 1);
    config.settings.max_message_publish_buffer_bytes = 8192;
    let mut world = World::new(config);
    let mut first = ScriptedClient::producing(&mut world, 0, "t");
    let mut second = ScriptedClient::producing(&mut world, 0, "u");
    world.disk_paused = true;
    let text = "x".repeat(1000);
    for n in 0..40 {
        first.send(&mut world, 1, n, &text);
        world.run_until_idle();
    }
    // A new connection gets its CONNECTED response and is then paused.
    let third = ScriptedClient::connect(&mut world, 0).peer;
    for peer in [first.peer, second.peer, third] {
        assert!(
            !world.wants_frames(peer),
            "{peer:?} is held for the bytes of another"
        );
    }
    assert_eq!(held(&world, 0, vela_limiter::Reason::PendingBytes), 3);
    second.send(&mut world, 1, 0, "waits");
    world.disk_paused = false;
    world.run_until_idle();
    for n in 0..40 {
        assert_eq!(first.receipt(&mut world).0, n);
    }
    assert_eq!(second.receipt(&mut world).0, 0);
    assert!(world.wants_frames(third));
    assert_eq!(held(&world, 0, vela_limiter::Reason::PendingBytes), 0);
    assert_eq!(world.retained_bytes(), 0);
}
