//! How a Shared subscription spreads messages over consumers that all have permits.

use super::policies::world_with;
use vela_simulator::World;
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::scenario::policies_key;

const WORKERS: u64 = 4;

fn workers() -> (World, String, ScriptedClient) {
    let (mut world, topic, mut client) = world_with(&[]).with_producer(1);
    for worker in 0..WORKERS {
        client.consume(&mut world, &topic, "s", true, worker, 1000);
    }
    world.run_until_idle();
    (world, topic, client)
}

fn shares(got: &[DeliveredTestMessage]) -> Vec<usize> {
    let share = |worker| got.iter().filter(|got| got.consumer == worker).count();
    (0..WORKERS).map(share).collect()
}

#[test]
fn messages_that_come_one_by_one_go_round() {
    let (mut world, _, mut client) = workers();
    for sequence in 0..24 {
        client.send(&mut world, 1, sequence, "job");
        world.pass(250, 250);
    }
    assert_eq!(shares(&client.messages(&mut world)), [6, 6, 6, 6]);
}

#[test]
fn a_backlog_goes_out_in_turns_of_the_round_robin_batch_size() {
    let (mut world, _, mut client) = workers();
    world.disk_paused = true;
    client.send_many(&mut world, 0..50, "job");
    world.run_until_idle();
    world.disk_paused = false;
    assert_eq!(shares(&client.messages(&mut world)), [20, 20, 10, 0]);
}

#[test]
fn a_negatively_acknowledged_batch_goes_to_the_next_consumer() {
    let (mut world, _, mut client) = workers();
    client.send_batch(&mut world, 1, 0, 5, "jobs");
    let first = client.messages(&mut world).remove(0);
    let nack = say::redeliver(first.consumer, vec![first.id()], None);
    client.say(&mut world, &nack);
    assert_eq!(first.consumer, 0);
    assert_eq!(shares(&client.messages(&mut world)), [0, 1, 0, 0]);
}

#[test]
fn a_backlog_that_a_dispatch_rate_releases_one_by_one_goes_round() {
    let (mut world, topic, mut client) = workers();
    let rate = r#"{"dispatchRate":{"dispatchThrottlingRateInMsg":1}}"#;
    world.apply_metadata(&policies_key(&topic), rate);
    client.send_many(&mut world, 0..8, "job");
    world.pass(10_000, 100);
    assert_eq!(shares(&client.messages(&mut world)), [2, 2, 2, 2]);
}
