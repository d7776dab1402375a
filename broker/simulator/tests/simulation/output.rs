//! Memory for unsent deliveries and pending reads is bounded, and slow consumers still receive all messages.

use std::collections::BTreeSet;

use vela_engine::CoreEngine;
use vela_engine::admin::diagnosis::{Cause, Filter};
use vela_simulator::client::Client;
use vela_simulator::{Step, World, WorldConfig};

/// Its pool of output has 3 MiB, and that of reads 512 KiB.
const LIMIT: u64 = 16 << 20;
const LARGE: usize = 400_000;

fn topic(number: u64) -> String {
    format!("persistent://public/default/t{number}")
}

/// A broker whose topics each have a backlog of one entry, which is in no cache.
fn backlog(topics: u64, size: usize) -> World {
    let mut config = WorldConfig::sized(1, 4);
    config.settings.keep_alive_interval_seconds = 0;
    let mut world = World::new(config);
    world.account().set_limit(LIMIT);
    world.advance(100);
    let mut client = Client::connect(&mut world, 0);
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
fn stalled(world: &mut World, topics: std::ops::Range<u64>) -> Client {
    let mut client = Client::connect(world, 0);
    for id in topics.clone() {
        client.subscribe(world, &topic(id), "s", true, id);
    }
    world.conns[client.peer.0].stuck = true;
    topics.for_each(|id| client.flow(world, id, 10));
    client
}

fn read(world: &mut World, client: &Client, bytes: usize) {
    world.conns[client.peer.0].stuck = false;
    world.apply(Step::Output(client.peer), bytes);
    world.conns[client.peer.0].stuck = true;
    let (id, now) = (world.conns[client.peer.0].id, world.now);
    world.engine_mut(0).blocked(id, now);
    world.run_until_idle();
}

fn run_without_reads(world: &mut World) {
    let is_read = |step: &Step| matches!(step, Step::ReadBack(_));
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
        let mut quiet = Client::producing(&mut world, 0, &topic(99));
        quiet.consume(&mut world, &topic(99), "s", false, 1, 1);
        quiet.publish(&mut world, 1, 0, "small");
        assert_eq!(quiet.texts(&mut world), ["small"]);
        assert!(world.totals_output() < 3 << 20);
    }
}

#[test]
fn a_holder_is_closed_only_if_it_reads_nothing_while_another_waits() {
    let mut world = backlog(2, LARGE);
    let holder = stalled(&mut world, 0..1);
    world.pass(20_000, 1000);
    read(&mut world, &holder, 100);
    let mut other = Client::connect(&mut world, 0);
    other.consume(&mut world, &topic(1), "s", true, 1, 1);
    for _ in 0..10 {
        world.pass(3000, 1000);
        read(&mut world, &holder, 100);
    }
    assert!(world.is_open(holder.peer) && other.messages(&mut world).is_empty());
    let causes = super::diagnosis::causes_of(&mut world, Filter::default());
    assert!(causes.contains(&Cause::OutputPool), "{causes:?}");
    world.pass(7000, 1000);
    assert!(!world.is_open(holder.peer));
    assert_eq!(other.messages(&mut world).len(), 1);
}

#[test]
fn connections_that_do_not_read_delay_another_together_and_not_one_after_the_other() {
    let mut world = backlog(21, LARGE);
    for id in 0..20 {
        stalled(&mut world, id..id + 1);
    }
    world.run_until_idle();
    let mut other = Client::connect(&mut world, 0);
    other.consume(&mut world, &topic(20), "s", true, 1, 1);
    for _ in 0..20 {
        world.pass(1000, 1000);
        other.flow(&mut world, 1, 1);
    }
    assert_eq!(other.messages(&mut world).len(), 1);
}

#[test]
fn shards_take_turns_with_large_reads() {
    let mut world = backlog(16, 100);
    let mut client = stalled(&mut world, 0..16);
    world.conns[client.peer.0].stuck = false;
    run_without_reads(&mut world);
    // The first block of a shard is taken for a full one.
    assert_eq!(world.steps().len(), 2);
    assert_eq!(client.messages(&mut world).len(), 16);
}

#[test]
fn reads_that_hang_delay_the_other_consumers_of_their_connection_only_once() {
    let mut world = backlog(16, LARGE);
    let producer = Client::producing(&mut world, 0, &topic(16));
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
fn non_persistent_messages_keep_no_large_one_from_their_connection() {
    let (mut world, live) = (backlog(1, LARGE), "non-persistent://public/default/live");
    let mut client = Client::connect(&mut world, 0);
    client.subscribe(&mut world, &topic(0), "s", true, 0);
    client.consume(&mut world, live, "s", true, 1, 10);
    world.conns[client.peer.0].stuck = true;
    Client::producing(&mut world, 0, live).publish(&mut world, 1, 0, "m");
    client.flow(&mut world, 0, 1);
    world.run_until_idle();
    assert!(world.output_len(client.peer) > LARGE);
}
