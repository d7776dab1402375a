//! Access modes and topic epochs (PIP-68).

use vela_proto::{self as proto, ServerError, base_command::Type};
use vela_test_support::memory::TornWrite;

use vela_simulator::World;
use vela_simulator::client::{ScriptedClient, say};

pub const SHARED: i32 = 0;
pub const EXCLUSIVE: i32 = 1;
pub const WAIT: i32 = 2;
pub const FENCING: i32 = 3;

/// Sends PRODUCER with an access mode, and returns the request id.
pub fn open(
    world: &mut World,
    client: &mut ScriptedClient,
    topic: &str,
    id: u64,
    mode: i32,
    epoch: Option<u64>,
) -> u64 {
    open_named(world, client, topic, id, mode, epoch, None)
}

pub fn open_named(
    world: &mut World,
    client: &mut ScriptedClient,
    topic: &str,
    id: u64,
    mode: i32,
    epoch: Option<u64>,
    name: Option<&str>,
) -> u64 {
    let request = client.request();
    let mut command = say::producer(topic, id, request, name);
    let producer = command.producer.as_mut().unwrap();
    producer.producer_access_mode = Some(mode);
    producer.topic_epoch = epoch;
    client.say(world, &command);
    request
}

pub fn success(
    world: &mut World,
    client: &mut ScriptedClient,
    request: u64,
) -> proto::CommandProducerSuccess {
    let answer = client.producer_success(world);
    assert_eq!(answer.request_id, request);
    answer
}

/// The topic epoch of a producer that is ready.
fn granted(world: &mut World, client: &mut ScriptedClient, request: u64) -> Option<u64> {
    let answer = success(world, client, request);
    assert_eq!(answer.producer_ready, Some(true));
    answer.topic_epoch
}

/// The refusals and their error codes are those of Pulsar 5.0.1.
#[test]
fn an_exclusive_producer_keeps_others_out() {
    for core in [0, 1] {
        let mut world = World::default();
        let topic = world.topic_on(1, "t");
        let mut a = ScriptedClient::connect(&mut world, core);
        let mut b = ScriptedClient::connect(&mut world, 0);
        let request = open(&mut world, &mut a, &topic, 1, EXCLUSIVE, None);
        assert_eq!(granted(&mut world, &mut a, request), Some(0));
        let request = open(&mut world, &mut b, &topic, 1, SHARED, None);
        b.expect_error(&mut world, request, ServerError::ProducerBusy);
        let request = open(&mut world, &mut b, &topic, 1, EXCLUSIVE, None);
        b.expect_error(&mut world, request, ServerError::ProducerFenced);
        a.close_producer(&mut world, 1);
        // Shared producers receive the epoch too, and keep an exclusive producer out.
        let request = open(&mut world, &mut b, &topic, 1, SHARED, None);
        assert_eq!(granted(&mut world, &mut b, request), Some(0));
        let request = open(&mut world, &mut a, &topic, 1, EXCLUSIVE, None);
        a.expect_error(&mut world, request, ServerError::ProducerFenced);
        b.close_producer(&mut world, 1);
        let request = open(&mut world, &mut a, &topic, 1, EXCLUSIVE, None);
        assert_eq!(granted(&mut world, &mut a, request), Some(1));
    }
}

#[test]
fn who_waits_is_told_so_and_has_its_turn_in_order() {
    let (mut world, topic, mut a) = World::default().with_client(1);
    let mut b = ScriptedClient::connect(&mut world, 0);
    let mut c = ScriptedClient::connect(&mut world, 1);
    let request = open(&mut world, &mut a, &topic, 1, EXCLUSIVE, None);
    granted(&mut world, &mut a, request);
    let of_b = open_named(&mut world, &mut b, &topic, 1, WAIT, None, Some("b"));
    let early = success(&mut world, &mut b, of_b);
    assert_eq!(
        (early.producer_ready, early.producer_name.as_str()),
        (Some(false), "b")
    );
    assert_eq!(
        (early.topic_epoch, early.last_sequence_id),
        (None, Some(-1))
    );
    let of_c = open(&mut world, &mut c, &topic, 1, WAIT, None);
    success(&mut world, &mut c, of_c);
    // Other producers are refused while a producer waits.
    let request = open(&mut world, &mut c, &topic, 2, SHARED, None);
    c.expect_error(&mut world, request, ServerError::ProducerBusy);
    let repeat = open(&mut world, &mut b, &topic, 1, WAIT, None);
    b.expect_error(&mut world, repeat, ServerError::ServiceNotReady);
    // The first producer's SENDs are answered before the next producer becomes ready.
    a.send(&mut world, 1, 0, "a");
    a.close_producer(&mut world, 1);
    let ready = success(&mut world, &mut b, of_b);
    assert_eq!(
        (ready.producer_ready, ready.topic_epoch),
        (Some(true), Some(1))
    );
    assert_eq!(ready.producer_name, "b");
    b.publish(&mut world, 1, 0, "b");
    c.expect_silence(&mut world);
    world.cut(b.peer);
    assert_eq!(granted(&mut world, &mut c, of_c), Some(2));
    c.publish(&mut world, 1, 0, "c");
    c.consume(&mut world, &topic, "s", false, 7, 10);
    assert_eq!(c.texts(&mut world), ["a", "b", "c"]);
}

#[test]
fn who_waits_may_leave_and_may_not_send() {
    let (mut world, topic, mut a) = World::default().with_client(1);
    let mut b = ScriptedClient::connect(&mut world, 0);
    // An exclusive producer waits for Shared producers too.
    a.producer(&mut world, &topic, 1);
    let request = open(&mut world, &mut b, &topic, 1, WAIT, None);
    success(&mut world, &mut b, request);
    b.close_producer(&mut world, 1);
    a.producer(&mut world, &topic, 2);
    let request = open(&mut world, &mut b, &topic, 1, WAIT, None);
    success(&mut world, &mut b, request);
    b.send(&mut world, 1, 0, "too early");
    world.run_until_idle();
    assert!(!world.is_open(b.peer));
    a.producer(&mut world, &topic, 3);
    let mut c = ScriptedClient::connect(&mut world, 1);
    let request = open(&mut world, &mut c, &topic, 1, WAIT, None);
    success(&mut world, &mut c, request);
    for id in 1..=3 {
        c.expect_silence(&mut world);
        a.close_producer(&mut world, id);
    }
    assert_eq!(granted(&mut world, &mut c, request), Some(0));
    assert_eq!(world.totals().producers, 1);
}

#[test]
fn fencing_puts_everybody_else_out_for_good() {
    for home in [0, 1] {
        let (mut world, topic, mut a) = World::default().with_client(home);
        let mut b = ScriptedClient::connect(&mut world, 0);
        let mut c = ScriptedClient::connect(&mut world, 1);
        let request = open(&mut world, &mut a, &topic, 1, EXCLUSIVE, None);
        assert_eq!(granted(&mut world, &mut a, request), Some(0));
        let waits = open(&mut world, &mut b, &topic, 1, WAIT, None);
        success(&mut world, &mut b, waits);
        let request = open(&mut world, &mut c, &topic, 1, FENCING, None);
        assert_eq!(granted(&mut world, &mut c, request), Some(1));
        b.expect_error(&mut world, waits, ServerError::ProducerFenced);
        // The fenced producer is not notified until it sends.
        a.expect_silence(&mut world);
        a.send(&mut world, 1, 0, "too late");
        world.run_until_idle();
        assert!(!world.is_open(a.peer));
        let mut a = ScriptedClient::connect(&mut world, 0);
        for mode in [EXCLUSIVE, WAIT, FENCING] {
            // Refused because of the current holder here, and because of the epoch below.
            if mode != WAIT {
                let request = open(&mut world, &mut a, &topic, 1, mode, Some(0));
                a.expect_error(&mut world, request, ServerError::ProducerFenced);
            }
        }
        c.publish(&mut world, 1, 0, "c");
        c.close_producer(&mut world, 1);
        for mode in [EXCLUSIVE, WAIT, FENCING] {
            let request = open(&mut world, &mut a, &topic, 1, mode, Some(0));
            a.expect_error(&mut world, request, ServerError::ProducerFenced);
        }
        // A producer that reconnects with its epoch keeps it; a higher epoch is adopted.
        let request = open(&mut world, &mut c, &topic, 1, EXCLUSIVE, Some(1));
        assert_eq!(granted(&mut world, &mut c, request), Some(1));
        let request = open(&mut world, &mut b, &topic, 1, FENCING, Some(7));
        assert_eq!(granted(&mut world, &mut b, request), Some(7));
        b.consume(&mut world, &topic, "s", false, 7, 10);
        assert_eq!(b.texts(&mut world), ["c"]);
    }
}

#[test]
fn epochs_outlive_crashes_and_restarts() {
    let mut world = World::default();
    let topic = world.topic_on(1, "t");
    for epoch in 0..6 {
        let mut client = ScriptedClient::connect(&mut world, 0);
        let request = open(&mut world, &mut client, &topic, 1, EXCLUSIVE, None);
        assert_eq!(granted(&mut world, &mut client, request), Some(epoch));
        if epoch > 0 {
            client.say(&mut world, &say::close_producer(1, 90));
            let stale = open(&mut world, &mut client, &topic, 2, FENCING, Some(epoch - 1));
            client.expect_error(&mut world, stale, ServerError::ProducerFenced);
        }
        match epoch % 2 {
            0 => world.crash(|_, _| TornWrite::Nothing),
            _ => world.restart(),
        }
    }
}

/// An exclusive producer is not blocked by its own earlier connection if that connection is dead.
#[test]
fn a_dead_holder_of_the_same_name_makes_room() {
    let (mut world, topic, mut dead) = World::default().with_client(1);
    let mut back = ScriptedClient::connect(&mut world, 0);
    let request = open_named(
        &mut world,
        &mut dead,
        &topic,
        1,
        EXCLUSIVE,
        None,
        Some("me"),
    );
    assert_eq!(granted(&mut world, &mut dead, request), Some(0));
    let request = open_named(
        &mut world,
        &mut back,
        &topic,
        1,
        EXCLUSIVE,
        Some(0),
        Some("me"),
    );
    back.expect_silence(&mut world);
    world.elapse(5_000);
    assert_eq!(granted(&mut world, &mut back, request), Some(0));
    assert!(!world.is_open(dead.peer));
}

#[test]
fn whoever_waits_for_a_topic_that_ends_is_refused() {
    let (mut world, topic, mut a) = World::default().with_client(1);
    let mut b = ScriptedClient::connect(&mut world, 0);
    let request = open(&mut world, &mut a, &topic, 1, EXCLUSIVE, None);
    granted(&mut world, &mut a, request);
    let waits = open(&mut world, &mut b, &topic, 1, WAIT, None);
    success(&mut world, &mut b, waits);
    world.terminate(&topic).unwrap().unwrap();
    b.expect_error(&mut world, waits, ServerError::TopicTerminatedError);
    a.expect(&mut world, Type::CloseProducer);
}
