//! Checkpoints that take many event loop iterations. The simulator compares each with a replay of
//! the log.

use vela_engine::admin::TopicRequest;
use vela_test_support::memory::TornWrite;

use crate::merging::topic;
use vela_simulator::client::ScriptedClient;
use vela_simulator::{SimulatedBrokerConfig, World};

const TOPICS: u64 = 40;

/// Topics with a subscription and a message each, and a checkpoint that has reached the first topic.
fn under_way() -> (World, ScriptedClient) {
    let mut config = SimulatedBrokerConfig::sized(1, 1);
    config.settings.checkpoint_bytes_per_ms = 100;
    let mut world = World::new(config);
    let mut client = connect(&mut world);
    for n in 0..TOPICS {
        client.publish(&mut world, n, 0, "before");
    }
    // A restart begins a checkpoint immediately.
    world.crash(|_, _| TornWrite::Nothing);
    let client = connect(&mut world);
    assert_eq!(world.checkpoints_done, 0);
    (world, client)
}

fn connect(world: &mut World) -> ScriptedClient {
    let mut client = ScriptedClient::connect(world, 0);
    for n in 0..TOPICS {
        client.producer(world, &topic(n), n);
        client.subscribe(world, &topic(n), "s", true, n);
    }
    client
}

fn backlog(world: &mut World, number: u64) -> Vec<String> {
    let mut client = ScriptedClient::connect(world, 0);
    client.consume(world, &topic(number), "s", true, 1, 100);
    client.texts(world)
}

#[test]
fn a_checkpoint_has_the_topics_as_they_were_at_its_cut() {
    let (mut world, mut client) = under_way();
    client.publish(&mut world, 30, 1, "meanwhile");
    client.flow(&mut world, 31, 1);
    let ids = client.messages(&mut world).iter().map(|m| m.id()).collect();
    client.ack(&mut world, 31, ids, false);
    client.producer(&mut world, &topic(TOPICS), TOPICS);
    client.publish(&mut world, TOPICS, 0, "new");
    world
        .ask(&topic(32), TopicRequest::Delete { force: true })
        .unwrap();
    world.ask(&topic(33), TopicRequest::Terminate).unwrap();
    world.pass(10, 1);
    assert_eq!(world.checkpoints_done, 0, "a turn takes a part only");
    world.pass(1000, 1);
    assert_eq!(world.checkpoints_done, 1);

    world.crash(|_, _| TornWrite::Nothing);
    assert_eq!(backlog(&mut world, 30), ["before", "meanwhile"]);
    assert!(backlog(&mut world, 31).is_empty());
    assert!(backlog(&mut world, 32).is_empty());
    assert_eq!(backlog(&mut world, 39), ["before"]);
    assert_eq!(backlog(&mut world, TOPICS), ["new"]);
}

#[test]
fn a_clean_stop_does_not_wait_for_the_parts() {
    let (mut world, mut client) = under_way();
    client.publish(&mut world, 30, 1, "meanwhile");
    world.restart();
    assert_eq!(world.checkpoints_done, 1);
    assert_eq!(backlog(&mut world, 30), ["before", "meanwhile"]);
}

#[test]
fn a_topic_with_an_impossible_name_is_kept() {
    let (mut world, _client) = under_way();
    let rename = |world: &mut World, from: &str, to: &str| {
        world.crash_and_alter(
            |_, _| TornWrite::Nothing,
            |state| {
                let found = state.topics.values_mut().find(|topic| topic.name == from);
                found.expect("the log has the topic").name = to.to_owned();
            },
        );
    };
    rename(&mut world, &topic(7), "no://such/name");
    world.pass(1000, 1);
    assert_eq!(world.checkpoints_done, 1);
    rename(&mut world, "no://such/name", &topic(7));
    assert_eq!(backlog(&mut world, 7), ["before"]);
}
