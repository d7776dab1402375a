//! Memory for unsent deliveries and pending reads is bounded, and slow consumers still receive all messages.

use std::collections::BTreeSet;

use vela_engine::PerCoreBrokerEngine;
use vela_engine::admin::diagnosis::{DiagnosisFilter, WaitReason};
use vela_simulator::client::ScriptedClient;
use vela_simulator::{SimulatedBrokerConfig, SimulationStep, World};

/// The broker's memory limit, which gives an output pool of 4 MiB and a read pool of 512 KiB.
const LIMIT: u64 = 16 << 20;
const LARGE: usize = 400_000;

fn topic(number: u64) -> String {
    format!("persistent://public/default/t{number}")
}

/// A broker whose topics each have a backlog of one entry, which is in no cache.
fn backlog(topics: u64, size: usize) -> World {
    let mut config = SimulatedBrokerConfig::sized(1, 4);
    config.settings.keep_alive_interval_seconds = 0;
    let mut world = World::new(config);
    world.account().set_limit(LIMIT);
    world.advance(100);
    let mut client = ScriptedClient::connect(&mut world, 0);
    for id in 0..topics {
        client.subscribe(&mut world, &topic(id), "s", true, id);
        client.close_consumer(&mut world, id);
        client.producer(&mut world, &topic(id), id);
        client.publish(&mut world, id, 0, &"x".repeat(size));
    }
    world.engine_mut(0).shrink_cache(u64::MAX);
    world
}

/// A connection that asks for the backlog of these topics, and reads nothing yet.
fn stalled(world: &mut World, topics: std::ops::Range<u64>) -> ScriptedClient {
    let mut client = ScriptedClient::connect(world, 0);
    for id in topics.clone() {
        client.subscribe(world, &topic(id), "s", true, id);
    }
    world.conns[client.peer.0].stuck = true;
    topics.for_each(|id| client.flow(world, id, 10));
    client
}

fn read(world: &mut World, client: &ScriptedClient, bytes: usize) {
    world.conns[client.peer.0].stuck = false;
    world.apply(SimulationStep::Output(client.peer), bytes);
    world.conns[client.peer.0].stuck = true;
    let (id, now) = (world.conns[client.peer.0].id, world.now);
    world.engine_mut(0).blocked(id, now);
    world.run_until_idle();
}

fn run_without_reads(world: &mut World) {
    let is_read = |step: &SimulationStep| matches!(step, SimulationStep::ReadBack(_));
    while let Some(step) = world.steps().into_iter().find(|it| !is_read(it)) {
        world.apply(step, usize::MAX);
    }
}

#[test]
fn a_slow_consumer_of_many_topics_holds_little_and_gets_everything() {
    for (topics, size) in [(16, LARGE), (200, 20_000)] {
        let mut world = backlog(topics, size);
        let mut client = stalled(&mut world, 0..topics);
        world.run_until_idle();
        while world.totals_output() > 0 {
            assert!(world.totals_output() < 2 * LARGE);
            read(&mut world, &client, 100_000);
        }
        let served = BTreeSet::from_iter(client.messages(&mut world).iter().map(|it| it.consumer));
        assert_eq!(served.len() as u64, topics);
        assert_eq!(world.engine(0).stats().output.0, 0);
    }
}

#[test]
fn a_small_message_passes_connections_that_do_not_read() {
    for size in [LARGE, 100_000] {
        let mut world = backlog(40, size);
        for id in 0..40 {
            stalled(&mut world, id..id + 1);
        }
        let mut quiet = ScriptedClient::producing(&mut world, 0, &topic(99));
        quiet.consume(&mut world, &topic(99), "s", false, 1, 1);
        quiet.publish(&mut world, 1, 0, "small");
        assert_eq!(quiet.texts(&mut world), ["small"]);
        assert!(world.totals_output() < 4 << 20);
    }
}

/// Opens `count` connections that have each requested one backlog entry and read nothing.
fn crowd(world: &mut World, count: u64) -> Vec<ScriptedClient> {
    let clients = Vec::from_iter((0..count).map(|id| stalled(world, id..id + 1)));
    world.run_until_idle();
    clients
}

#[test]
fn nobody_waits_or_is_closed_while_memory_is_free() {
    let mut world = backlog(5, LARGE);
    let holders = crowd(&mut world, 5);
    assert!(holders.iter().all(|it| world.output_len(it.peer) > LARGE));
    world.pass(20_000, 1000);
    assert!(holders.iter().all(|it| world.is_open(it.peer)));
}

#[test]
fn another_tenant_does_not_wait_for_slow_links() {
    passes_slow_links("near/default");
}

#[test]
fn another_namespace_of_their_tenant_does_not_wait_for_slow_links() {
    passes_slow_links("public/near");
}

fn passes_slow_links(namespace: &str) {
    let (mut world, near) = (backlog(30, LARGE), &format!("persistent://{namespace}/t"));
    world.apply_metadata(&format!("namespace/{namespace}"), "{}");
    crowd(&mut world, 30);
    assert!(world.engine(0).stats().consumers_awaiting_output > 0);
    let mut client = ScriptedClient::producing(&mut world, 0, near);
    client.consume(&mut world, near, "s", false, 1, 10);
    for (sequence, size) in (0..).zip([LARGE, 8, 5 * LARGE, 8]) {
        client.publish(&mut world, 1, sequence, &"x".repeat(size));
        assert_eq!(client.messages(&mut world).len(), 1, "{size} bytes");
    }
}

#[test]
fn a_third_tenant_does_not_wait_for_the_slow_links_of_two() {
    let mut world = backlog(30, LARGE);
    crowd(&mut world, 30);
    for (tenant, slow_links, size) in [("far", 30, LARGE), ("near", 0, 5 * LARGE)] {
        let topic = format!("persistent://{tenant}/default/t");
        world.apply_metadata(&format!("namespace/{tenant}/default"), "{}");
        for number in 0..slow_links {
            let mut slow = ScriptedClient::connect(&mut world, 0);
            slow.consume(&mut world, &topic, &format!("s{number}"), false, 1, 1);
            world.conns[slow.peer.0].stuck = true;
        }
        let mut client = ScriptedClient::producing(&mut world, 0, &topic);
        client.publish(&mut world, 1, 0, &"x".repeat(size));
        client.consume(&mut world, &topic, "fast", false, 1, 1);
        assert_eq!(
            client.messages(&mut world).len(),
            usize::from(slow_links == 0)
        );
    }
}

#[test]
fn a_small_entry_passes_a_large_one_for_which_its_connection_waits() {
    let mut world = backlog(21, LARGE);
    crowd(&mut world, 20);
    let mut client = ScriptedClient::producing(&mut world, 0, &topic(99));
    client.consume(&mut world, &topic(20), "s", true, 2, 1);
    client.consume(&mut world, &topic(99), "s", false, 1, 1);
    client.publish(&mut world, 1, 0, "small");
    assert_eq!(client.texts(&mut world), ["small"]);
    let causes = super::diagnosis::causes_of(&mut world, DiagnosisFilter::default());
    assert!(causes.contains(&WaitReason::OutputPool), "{causes:?}");
}

#[test]
fn only_holders_that_read_nothing_are_closed_and_the_others_wait_for_them_once() {
    let mut world = backlog(41, LARGE);
    let mut clients = crowd(&mut world, 40);
    let slow = clients.remove(0);
    let holds = Vec::from_iter(clients.iter().map(|it| world.output_len(it.peer) > 0));
    assert!(holds.contains(&true) && holds.contains(&false));
    let mut other = ScriptedClient::connect(&mut world, 0);
    other.consume(&mut world, &topic(40), "s", true, 1, 1);
    for second in 1..=20 {
        world.pass(1000, 1000);
        read(&mut world, &slow, 100);
        other.flow(&mut world, 1, 1);
        if second == 8 {
            assert_eq!(other.messages(&mut world).len(), 1);
        }
    }
    assert!(world.is_open(slow.peer));
    assert_eq!(
        Vec::from_iter(clients.iter().map(|it| !world.is_open(it.peer))),
        holds
    );
    // A peer that was only paused gets its message.
    let mut paused = clients.pop().unwrap();
    world.conns[paused.peer.0].stuck = false;
    paused.flow(&mut world, 39, 1);
    assert_eq!(paused.messages(&mut world).len(), 1);
}

#[test]
fn output_counts_until_its_last_byte_is_taken() {
    let mut world = backlog(1, 100_000);
    let client = crowd(&mut world, 1).remove(0);
    read(&mut world, &client, 10_000);
    assert_eq!(
        world.engine(0).stats().output.0,
        world.output_len(client.peer) as u64
    );
}

#[test]
fn shards_take_turns_with_large_reads() {
    let mut world = backlog(16, 100);
    let mut client = stalled(&mut world, 0..16);
    world.conns[client.peer.0].stuck = false;
    run_without_reads(&mut world);
    // The first block read of a shard is assumed to have the maximum block size.
    assert_eq!(world.steps().len(), 2);
    assert_eq!(client.messages(&mut world).len(), 16);
}

#[test]
fn reads_that_hang_delay_the_other_consumers_of_their_connection_only_once() {
    let mut world = backlog(16, LARGE);
    let producer = ScriptedClient::producing(&mut world, 0, &topic(16));
    let mut client = stalled(&mut world, 0..17);
    world.conns[client.peer.0].stuck = false;
    run_without_reads(&mut world);
    producer.send(&mut world, 1, 0, "new");
    for _ in 0..3 {
        world.advance(1000);
        run_without_reads(&mut world);
    }
    assert_eq!(world.take(client.peer).len(), 1);
    assert_eq!(client.messages(&mut world).len(), 16);
}

#[test]
fn unread_non_persistent_messages_are_limited_for_the_connection_and_charged_to_the_tenant() {
    let mut world = backlog(0, 0);
    let [mut frozen, mut source] = [(); 2].map(|()| ScriptedClient::connect(&mut world, 0));
    for id in 0..20 {
        let live = format!("non-persistent://public/n{id}/live");
        world.apply_metadata(&format!("namespace/public/n{id}"), "{}");
        frozen.consume(&mut world, &live, "s", true, id, 10);
        source.producer(&mut world, &live, id);
    }
    world.conns[frozen.peer.0].stuck = true;
    let held = |world: &World| world.account().held(vela_limiter::Kind::Deliveries) as usize;
    let before = held(&world);
    (0..20).for_each(|id| _ = source.publish(&mut world, id, 0, &"x".repeat(LARGE)));
    let unread = world.output_len(frozen.peer);
    assert!(((4 << 20)..(4 << 20) + LARGE).contains(&unread), "{unread}");
    // Only the first stays in its receive buffer.
    assert_eq!((held(&world) - before) / LARGE, unread / LARGE - 1);
}

#[test]
fn a_tenant_without_slow_links_passes_those_of_many_namespaces() {
    let mut world = backlog(30, LARGE);
    crowd(&mut world, 30);
    for number in 0..12 {
        let topic = format!("persistent://public/n{number}/t");
        world.apply_metadata(&format!("namespace/public/n{number}"), "{}");
        let mut slow = ScriptedClient::connect(&mut world, 0);
        slow.consume(&mut world, &topic, "s", false, 1, 1);
        world.conns[slow.peer.0].stuck = true;
        let mut source = ScriptedClient::producing(&mut world, 0, &topic);
        source.publish(&mut world, 1, 0, &"x".repeat(LARGE));
    }
    assert!(world.totals_output() < 8 << 20);
    let near = "persistent://near/default/t";
    world.apply_metadata("namespace/near/default", "{}");
    let mut client = ScriptedClient::producing(&mut world, 0, near);
    client.consume(&mut world, near, "s", false, 1, 1);
    client.publish(&mut world, 1, 0, &"x".repeat(5 * LARGE));
    assert_eq!(client.messages(&mut world).len(), 1);
}

#[test]
fn non_persistent_messages_keep_no_large_one_from_their_connection() {
    let (mut world, live) = (backlog(1, LARGE), "non-persistent://public/default/live");
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.subscribe(&mut world, &topic(0), "s", true, 0);
    client.consume(&mut world, live, "s", true, 1, 10);
    world.conns[client.peer.0].stuck = true;
    ScriptedClient::producing(&mut world, 0, live).publish(&mut world, 1, 0, "m");
    client.flow(&mut world, 0, 1);
    world.run_until_idle();
    assert!(world.output_len(client.peer) > LARGE);
}
