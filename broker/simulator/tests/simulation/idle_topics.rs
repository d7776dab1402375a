//! Topics without clients are unloaded from memory. To clients, topic lists and policies they
//! behave as if they had stayed loaded.

mod floods;
mod policies;
mod weights;

use vela_engine::PerCoreBrokerEngine as _;
use vela_engine::admin::{AdminRequest, AdminResponse, MetricValues, TopicRequest};
use vela_engine::name::TopicName;
use vela_log::TopicState;
use vela_log::idle::weight::loaded_bytes;
use vela_proto::{ServerError, base_command::Type};
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::scenario::NAMESPACE;
use vela_simulator::{SimulatedBrokerConfig, SimulationStep, World};

use super::retention::{HOUR, MINUTE};

fn config(unloads: bool) -> SimulatedBrokerConfig {
    let mut config = SimulatedBrokerConfig::sized(2, 1);
    config.settings.keep_alive_interval_seconds = 0;
    config.settings.policies.inactive.delete = false;
    config.settings.unload_at_once(unloads);
    config
}

fn name(local: impl std::fmt::Display) -> String {
    format!("persistent://public/default/{local}")
}

/// Creates the subscription `s` on a topic, publishes `messages` messages, acknowledges the first
/// `acked`, and disconnects.
fn visit(world: &mut World, topic: &str, messages: u64, acked: u32) {
    let mut client = ScriptedClient::producing(world, 0, topic);
    client.subscribe(world, topic, "s", true, 1);
    client.publish_many(world, 0..messages, "a message");
    if acked > 0 {
        let got = client.receive(world, 1, acked);
        client.ack_all(world, 1, &got);
    }
    world.cut(client.peer);
    world.run_until_idle();
}

fn create(world: &mut World, count: usize) {
    let names = (0..count)
        .map(|it| TopicName::parse(&name(it)).unwrap())
        .collect();
    let properties = Vec::new();
    world.request(0, AdminRequest::Create { names, properties });
    world.run_until_idle();
}

/// Scrapes the metrics without loading any topic. Returns the number of loaded topics and the sums
/// over all topics.
fn scrape(world: &mut World) -> (u64, MetricValues) {
    scrape_with(world, |_| {})
}

fn scrape_with(world: &mut World, mut after_a_page: impl FnMut(&mut World)) -> (u64, MetricValues) {
    let (mut loaded, mut sum, mut next) = (0, MetricValues::default(), Some(None));
    while let Some(from) = next {
        let (clients, things) = (false, usize::MAX);
        let answer = world.request(
            world.routing.owner(0),
            AdminRequest::Metrics {
                from,
                clients,
                things,
            },
        );
        world.run_until_idle();
        let Ok(AdminResponse::Metrics(page)) = answer.try_recv() else {
            panic!("no metrics");
        };
        for topic in page.topics {
            let mut own = topic.own.unwrap_or_default();
            topic
                .subscriptions
                .iter()
                .for_each(|it| own.add_subscription(&it.values));
            loaded += own.topics;
            sum.add(&own);
        }
        page.idle.iter().for_each(|(_, idle)| sum.add(idle));
        next = page.next.map(Some);
        after_a_page(world);
    }
    (loaded, sum)
}

fn loads(world: &World) -> u64 {
    world.engine(0).stats().counters.topic_loads
}

/// Creates an idle topic with a backlog of one message, whose state is stored in a catalog file.
fn stored() -> (World, String) {
    let (mut world, topic) = (World::new(config(true)), name("t"));
    visit(&mut world, &topic, 2, 1);
    world.pass(HOUR, MINUTE);
    (world, topic)
}

pub(crate) fn is_read(step: &SimulationStep) -> bool {
    matches!(step, SimulationStep::ReadBack(_))
}

#[test]
fn a_topic_that_is_unloaded_or_loaded_during_a_scrape_counts_once() {
    let mut world = World::new(config(false));
    world.account().set_limit(48 << 20);
    create(&mut world, 2000);
    world.account().set_other(30 << 20);
    let (loaded, all) = scrape_with(&mut world, |world| world.pass(2000, 10));
    assert!((700..2000).contains(&loaded), "{loaded}");
    assert_eq!(all.topics, 2000);
    let (_, all) = scrape_with(&mut world, |world| drop(world.stats(&name(0))));
    assert_eq!((all.topics, loads(&world)), (2000, 1));
}

#[test]
fn the_memory_decides_how_many_unused_topics_stay_loaded() {
    let mut world = World::new(config(false));
    world.account().set_limit(48 << 20);
    create(&mut world, 2500);
    world.pass(MINUTE - 2000, 1000);
    assert_eq!(scrape(&mut world).0, 2500);
    world.pass(4000, 100);
    let weight = loaded_bytes(&TopicState::new(0, &name(1000), 0)) as u64;
    assert_eq!(scrape(&mut world).0, (6 << 20) / weight);
    world.account().set_other(40 << 20);
    world.pass(2000, 10);
    let (loaded, all) = scrape(&mut world);
    assert_eq!(
        (loaded, all.topics, world.totals().topics),
        ((2 << 20) / weight, 2500, 2500)
    );
}

#[test]
fn pipelined_commands_wait_in_order_for_one_read() {
    let (mut world, topic) = stored();
    let mut client = ScriptedClient::connect(&mut world, 1);
    client.say(&mut world, &say::producer(&topic, 1, 1, None));
    client.send_many(&mut world, 0..3, "new");
    client.say(&mut world, &say::producer(&topic, 2, 2, None));
    client.say(&mut world, &say::close_producer(2, 3));
    let names = world.request_topic(&topic, TopicRequest::Subscriptions);
    world.run_except(is_read);
    assert!(names.try_recv().is_err(), "the topic is not stored");
    world.apply(SimulationStep::ReadBack(0), usize::MAX);
    world.run_except(is_read);
    assert!(!world.steps().iter().any(is_read));
    assert!(matches!(names.try_recv(), Ok(AdminResponse::Names(names)) if names == ["s"]));
    for sequence_id in 0..3 {
        let receipt = client
            .expect(&mut world, Type::SendReceipt)
            .command
            .send_receipt;
        assert_eq!(receipt.unwrap().sequence_id, sequence_id);
    }
    assert_eq!(world.totals().producers, 1);
    world.restart_or_crash(false);
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.consume(&mut world, &topic, "s", true, 1, 10);
    assert_eq!(client.texts(&mut world), ["a message", "new", "new", "new"]);
}

#[test]
fn a_request_that_waits_for_a_topic_follows_its_shard() {
    let (mut world, topic) = stored();
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.say(&mut world, &say::producer(&topic, 1, 1, None));
    let deleted = world.request_topic(&topic, TopicRequest::Delete { force: false });
    world.run_except(is_read);
    world.move_shard(0, 1).unwrap();
    client.expect_error(&mut world, 1, ServerError::ServiceNotReady);
    assert!(matches!(deleted.try_recv(), Ok(AdminResponse::Done)));
    world.restart_or_crash(false);
    assert_eq!(world.totals().topics, 0);
}

#[test]
fn a_damaged_topic_is_refused_and_only_force_deletes_it() {
    let (mut world, topic) = stored();
    world.wal(0).edit(|bytes| bytes.fill(7));
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.say(&mut world, &say::producer(&topic, 1, 1, None));
    assert!(
        client
            .expect_error(&mut world, 1, ServerError::ServiceNotReady)
            .contains("damaged")
    );
    let answer = world.ask(&topic, TopicRequest::Delete { force: false });
    assert!(
        matches!(answer, Some(AdminResponse::Failed(_))),
        "{answer:?}"
    );
    assert_eq!(scrape(&mut world).1.backlog, 1);
    world.expect_done(&topic, TopicRequest::Delete { force: true });
    assert_eq!(world.totals().topics, 0);
}

#[test]
fn lists_and_limits_count_idle_topics_without_loading_them() {
    let mut world = World::new(SimulatedBrokerConfig {
        audits: false,
        ..config(true)
    });
    create(&mut world, 4200);
    world.pass(4000, 100);
    world.move_shard(0, 1).unwrap();
    world.apply_metadata(NAMESPACE, r#"{"max_topics_per_namespace": 4200}"#);
    let mut client = ScriptedClient::producing(&mut world, 0, &name(77));
    client.say(&mut world, &say::producer(&name("more"), 2, 9, None));
    client.expect_error(&mut world, 9, ServerError::NotAllowedError);
    for suffix in ["", "7"] {
        let pattern = Some(name(format!(".*{suffix}")));
        client.say(
            &mut world,
            &say::list_topics(1, |it| it.topics_pattern = pattern),
        );
        let answer = client
            .next(&mut world)
            .command
            .get_topics_of_namespace_response;
        let mut names = Vec::from_iter((0..4200).map(name).filter(|it| it.ends_with(suffix)));
        names.sort();
        assert_eq!(answer.unwrap().topics, names);
    }
    world.expect_done(&name(5), TopicRequest::Unload);
    assert_eq!(world.engine(1).stats().counters.topic_loads, 1);
}

#[test]
fn a_compacted_view_outlasts_unloads_and_crashes() {
    let (mut world, topic) = (World::new(config(true)), name("t"));
    let mut client = ScriptedClient::producing(&mut world, 0, &topic);
    client.publish_keyed(&mut world, 0, "key", "old");
    client.publish_keyed(&mut world, 1, "key", "new");
    world.cut(client.peer);
    world.expect_done(&topic, TopicRequest::Compact);
    for crashes in [false, true] {
        world.pass(5 * HOUR, 10 * MINUTE);
        assert_eq!(scrape(&mut world).0, 0);
        if crashes {
            world.restart_or_crash(false);
        }
        let mut client = ScriptedClient::connect(&mut world, 0);
        let mut reader = say::reader(&topic, "r", 1, 1);
        reader.read_compacted = Some(true);
        client.subscribe_with(&mut world, reader);
        assert_eq!(client.receive_texts(&mut world, 1, 10), ["new"]);
        world.cut(client.peer);
    }
}

#[test]
fn a_topic_that_leaves_and_returns_during_a_checkpoint_is_in_it_once() {
    let mut config = config(false);
    config.settings.checkpoint_bytes_per_ms = 1;
    let mut world = World::new(config);
    visit(&mut world, &name("t"), 1, 0);
    let now = world.now;
    world.engine_mut(0).checkpoint_due(0, now);
    world.pass(1, 1);
    world.configure(|it| it.unload_at_once(true));
    (0..3).for_each(|_| visit(&mut world, &name("t"), 1, 0));
    assert!(loads(&world) > 0);
    world.pass(1000, 4);
    world.restart_or_crash(false);
    assert_eq!(scrape(&mut world).1.backlog, 4);
}
