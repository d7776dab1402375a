//! A connection moves to another core without its client or its topics noticing. The randomized
//! tests also move connections; these tests cover what those do not check.

use vela_engine::admin::{AdminRequest, AdminResponse};
use vela_limiter::Reason;
use vela_proto::base_command::Type;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::{SimulatedBrokerConfig, SimulationStep, World};

use super::rates::held;

fn is_mail(step: &SimulationStep) -> bool {
    matches!(step, SimulationStep::Mail(..))
}

fn move_to(world: &mut World, client: &ScriptedClient, core: u16) {
    assert!(world.move_connection(client.peer, core));
    world.run_until_idle();
    assert_eq!(world.conns[client.peer.0].core, core);
}

#[test]
fn on_the_core_of_its_topic_a_connection_needs_no_mail() {
    let (mut world, topic, mut client) = World::default().with_producer(1);
    client.consume(&mut world, &topic, "s", false, 1, 10);
    move_to(&mut world, &client, 1);
    client.send(&mut world, 1, 0, "near");
    world.run_except(is_mail);
    assert_eq!(world.mail_len(), 0);
    client.listen(&mut world);
    assert_eq!(client.kinds(), [Type::SendReceipt, Type::Message]);
}

#[test]
fn receipts_and_messages_keep_their_order_through_any_moves() {
    for seed in seeds(20) {
        let mut rng = Rng::new(seed);
        let mut world = World::new(SimulatedBrokerConfig::sized(3, 3));
        let topic = world.topic_on(1, "t");
        let mut producer = ScriptedClient::producing(&mut world, 0, &topic);
        let mut consumer = ScriptedClient::connect(&mut world, 2);
        consumer.consume(&mut world, &topic, "s", false, 1, 1000);
        for number in 0..200 {
            producer.send(&mut world, 1, number, &number.to_string());
            let peer = [producer.peer, consumer.peer][rng.below(2) as usize];
            world.move_connection(peer, rng.below(3) as u16);
            (0..rng.below(20)).for_each(|_| world.random_step(&mut rng));
        }
        let receipts: Vec<u64> = (0..200).map(|_| producer.receipt(&mut world).0).collect();
        assert!(receipts.into_iter().eq(0..200), "seed {seed}");
        let sent: Vec<String> = (0..200).map(|number: u64| number.to_string()).collect();
        assert_eq!(consumer.texts(&mut world), sent, "seed {seed}");
        assert!(world.connection_moves > 10, "seed {seed}");
    }
}

#[test]
fn the_core_of_most_traffic_is_reported_for_producers_and_consumers() {
    let (mut world, topic, mut producer) = World::default().with_producer(1);
    let mut consumer = ScriptedClient::connect(&mut world, 1);
    consumer.consume(&mut world, &topic, "s", false, 1, 1000);
    producer.publish_many(&mut world, 0..100, "early");
    assert_eq!(world.traffic, []);
    world.elapse(250);
    producer.publish(&mut world, 1, 100, "late");
    world.traffic.sort();
    assert_eq!(world.traffic, [(producer.peer, 1), (consumer.peer, 1)]);
}

#[test]
fn holds_and_unanswered_bytes_move_with_their_connection() {
    let mut world = World::with_settings(|s| s.max_message_publish_buffer_bytes = 2000);
    let topic = world.topic_on(1, "t");
    let mut large = ScriptedClient::producing(&mut world, 0, &topic);
    let bystanders = [0, 1].map(|core| ScriptedClient::connect(&mut world, core));
    let are_read = |world: &mut World| [0, 1].map(|at| world.wants_frames(bystanders[at].peer));
    world.disk_paused = true;
    large.send(&mut world, 1, 0, &"x".repeat(1500));
    world.run_until_idle();
    assert_eq!(are_read(&mut world), [false, true]);

    move_to(&mut world, &large, 1);
    assert_eq!(are_read(&mut world), [true, false]);
    let holds = |world: &World| [0, 1].map(|core| held(world, core, Reason::PendingBytes));
    assert_eq!(holds(&world), [0, 2]);

    world.disk_paused = false;
    large.receipt(&mut world);
    assert_eq!(are_read(&mut world), [true, true]);
    assert_eq!(holds(&world), [0, 0]);
}

#[test]
fn an_ended_connection_is_forgotten_when_its_sends_are_answered() {
    let mut world = World::with_settings(|s| s.max_message_publish_buffer_bytes = 2000);
    let topic = world.topic_on(0, "t");
    let large = ScriptedClient::producing(&mut world, 0, &topic);
    let bystander = ScriptedClient::connect(&mut world, 1);
    move_to(&mut world, &large, 1);
    world.disk_paused = true;
    large.send(&mut world, 1, 0, &"x".repeat(1500));
    world.run_until_idle();
    world.cut(large.peer);
    world.run_until_idle();
    assert_eq!(world.totals().moved_sessions, 2);
    assert!(!world.wants_frames(bystander.peer));

    world.disk_paused = false;
    world.run_until_idle();
    assert_eq!(world.totals().moved_sessions, 0);
    assert!(world.wants_frames(bystander.peer));
}

#[test]
fn a_client_that_disconnects_during_the_move_leaves_nothing() {
    let (mut world, topic, mut client) = World::default().with_producer(1);
    client.consume(&mut world, &topic, "s", false, 1, 10);
    assert!(world.move_connection(client.peer, 1));
    world.cut(client.peer);
    world.run_until_idle();
    let totals = world.totals();
    let left = [totals.connections, totals.producers, totals.consumers];
    assert_eq!((left, totals.moved_sessions), ([0; 3], 0));
}

#[test]
fn the_next_connection_in_its_slot_gets_none_of_its_messages() {
    let (mut world, topic, mut first) = World::default().with_client(0);
    first.consume(&mut world, &topic, "s", false, 1, 10);
    let slot = world.conns[first.peer.0].id.slot;
    move_to(&mut world, &first, 1);
    let mut next = ScriptedClient::producing(&mut world, 0, &topic);
    assert_eq!(world.conns[next.peer.0].id.slot, slot);
    next.publish(&mut world, 1, 0, "for the first");
    next.expect_silence(&mut world);
    assert_eq!(first.texts(&mut world), ["for the first"]);
}

#[test]
fn statistics_name_the_peer_of_a_connection_that_has_moved() {
    let (mut world, topic, client) =
        World::new(SimulatedBrokerConfig::sized(3, 3)).with_producer(1);
    let session = world.stats(&topic).publishers[0].session;
    let address = |world: &mut World| {
        let answer = world.request(session.core, AdminRequest::Sessions(vec![session]));
        world.run_until_idle();
        match answer.try_recv() {
            Ok(AdminResponse::Sessions(mut peers)) => peers.remove(0).map(|peer| peer.address),
            other => panic!("{other:?}"),
        }
    };
    for core in [1, 2, 0, 1] {
        move_to(&mut world, &client, core);
        assert_eq!(address(&mut world).as_deref(), Some("127.0.0.1:40000"));
    }
    world.cut(client.peer);
    world.run_until_idle();
    assert_eq!(address(&mut world), None);
}

#[test]
fn the_keep_alive_goes_on_after_a_move() {
    let (mut world, _, mut client) = World::default().with_client(0);
    move_to(&mut world, &client, 1);
    world.elapse(30_000);
    client.expect(&mut world, Type::Ping);
    move_to(&mut world, &client, 0);
    world.elapse(30_000);
    assert!(!world.is_open(client.peer));
}

#[test]
fn a_connection_stays_before_its_handshake_and_while_it_watches_topics() {
    let mut world = World::default();
    let stranger = ScriptedClient::open(&mut world, 0);
    assert!(!world.move_connection(stranger.peer, 1));
    let mut client = ScriptedClient::connect(&mut world, 0);
    let watch = say::watch(
        1,
        1,
        "public/default",
        "persistent://public/default/.*",
        None,
    );
    client.say(&mut world, &watch);
    client.expect(&mut world, Type::WatchTopicListSuccess);
    assert!(!world.move_connection(client.peer, 1));
    client.call(&mut world, |request| say::close_watcher(1, request));
    move_to(&mut world, &client, 1);
}
