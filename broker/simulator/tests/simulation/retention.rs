//! Retention of acknowledged messages, by time and by size.

use vela_engine::admin::TopicRequest;
use vela_engine::metadata::grace;
use vela_test_support::memory::TornWrite;

use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::scenario::{NAMESPACE, policies_key};
use vela_simulator::{SimulatedBrokerConfig, World};

pub(crate) const MINUTE: u64 = 60_000;
pub(crate) const HOUR: u64 = 60 * MINUTE;
const TOPIC: &str = "persistent://public/default/t";

fn config() -> SimulatedBrokerConfig {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.keep_alive_interval_seconds = 0;
    config.settings.managed_ledger_max_entries_per_ledger = 10;
    config.settings.retention_check_interval_ms = MINUTE;
    config
}

fn policy(field: &str, (minutes, mebibytes): (i64, i64)) -> String {
    format!(
        r#"{{"{field}": {{"retentionTimeInMinutes": {minutes}, "retentionSizeInMB": {mebibytes}}}}}"#
    )
}

fn retain_in_namespace(world: &mut World, limits: (i64, i64)) {
    world.apply_metadata(NAMESPACE, policy("retention_policies", limits));
}

pub(crate) fn retain(world: &mut World, topic: &str, limits: (i64, i64)) {
    world.apply_metadata(&policies_key(topic), policy("retention", limits));
}

/// Connects a reader at the earliest message, as consumer 1 without permits.
pub(crate) fn reader(world: &mut World, topic: &str) -> ScriptedClient {
    let mut client = ScriptedClient::connect(world, 0);
    let name = format!("reader-{}", client.peer.0);
    let reader = vela_proto::CommandSubscribe {
        durable: Some(false),
        ..say::subscribe(topic, &name, false, 1, 90)
    };
    client.subscribe_with(world, reader);
    client
}

/// Everything that a new reader gets.
pub(crate) fn read_all(world: &mut World, topic: &str) -> Vec<DeliveredTestMessage> {
    let mut client = reader(world, topic);
    let got = client.receive(world, 1, 10_000_000);
    world.cut(client.peer);
    world.run_until_idle();
    got
}

fn kept(world: &mut World) -> usize {
    read_all(world, TOPIC).len()
}

/// Publishes messages of `size` bytes, which the only subscription acknowledges.
fn pass_through(world: &mut World, count: u64, size: usize) {
    let mut client = ScriptedClient::producing(world, 0, TOPIC);
    client.consume(world, TOPIC, "s", false, 1, 1000);
    client.send_many(world, 0..count, &"r".repeat(size));
    let got = client.messages(world);
    assert_eq!(got.len() as u64, count);
    client.ack_all(world, 1, &got);
    world.cut(client.peer);
}

/// With four closed ledgers of 0.4 MB and an open one of half that, a 1 MiB retention keeps the
/// open ledger and three more.
#[test]
fn either_limit_lets_whole_ledgers_go() {
    for (limits, at_once, later) in [
        ((0, 0), 5, 5),
        ((-1, -1), 45, 45),
        ((10, -1), 45, 5),
        ((-1, 1), 35, 35),
        ((10, 1), 35, 5),
        ((10, 0), 5, 5),
        ((0, 1), 5, 5),
        ((i64::MAX, i64::MAX), 45, 45),
    ] {
        let mut world = World::new(config());
        retain_in_namespace(&mut world, limits);
        pass_through(&mut world, 45, 40_000);
        world.pass(9 * MINUTE, MINUTE);
        assert_eq!(kept(&mut world), at_once, "{limits:?}");
        world.pass(2 * MINUTE, MINUTE);
        assert_eq!(kept(&mut world), later, "{limits:?}");
    }
}

#[test]
fn a_publish_under_a_slow_clock_does_not_age_earlier_messages() {
    let mut world = World::new(config());
    retain_in_namespace(&mut world, (60, -1));
    pass_through(&mut world, 5, 10);
    world.now.wall_ms -= 2 * HOUR;
    world.restart();
    pass_through(&mut world, 1, 10);
    world.now.wall_ms += 2 * HOUR;
    world.pass(30 * MINUTE, MINUTE);
    assert_eq!(kept(&mut world), 6);
}

#[test]
fn the_topic_wins_over_the_namespace_and_that_over_the_broker() {
    let mut config = config();
    config.settings.policies.retention.time_ms = None;
    config.settings.policies.retention.bytes = None;
    let mut world = World::new(config);
    pass_through(&mut world, 25, 1);
    retain(&mut world, TOPIC, (60, -1));
    retain_in_namespace(&mut world, (0, 0));
    world.pass(MINUTE, MINUTE);
    assert_eq!(kept(&mut world), 25);
    world.apply_metadata(&policies_key(TOPIC), "{}");
    world.expect_done(TOPIC, TopicRequest::Trim);
    world.crash(|_, _| TornWrite::Nothing);
    assert_eq!(kept(&mut world), 5);
}

#[test]
fn the_last_ledger_of_a_quiet_topic_is_closed_and_goes() {
    let mut config = config();
    config.settings.policy_grace_ms = 0;
    let mut world = World::new(config);
    retain(&mut world, TOPIC, (60, -1));
    pass_through(&mut world, 3, 1);
    world.pass(4 * HOUR + 50 * MINUTE, MINUTE);
    // The empty ledger that follows does not change the last message id, and replacing it does not
    // change the earlier ledger's close time.
    world.restart();
    let mut client = reader(&mut world, TOPIC);
    let last = client.last_message_id(&mut world, 1, 5);
    assert_eq!(last.last_message_id.entry_id, 2);
    pass_through(&mut world, 1, 1);
    world.restart();
    assert_eq!(kept(&mut world), 4);
    world.pass(12 * MINUTE, MINUTE);
    assert_eq!(kept(&mut world), 1);
    world.pass(5 * HOUR, MINUTE);
    assert_eq!(world.internal_stats(TOPIC).bytes, 0);
    pass_through(&mut world, 1, 1);
}

#[test]
fn what_an_upgrade_finds_waits_unless_its_retention_is_changed() {
    for changed in [false, true] {
        let mut world = World::new(config());
        retain_in_namespace(&mut world, (10, -1));
        pass_through(&mut world, 25, 1);
        world.put_metadata(vela_metadata::Table::Grace.all(), grace::GRACE_RUNNING);
        world.crash(|_, _| TornWrite::Nothing);
        world.pass(50 * MINUTE, MINUTE);
        assert_eq!(world.internal_stats(TOPIC).entries, 25);
        match changed {
            true => retain_in_namespace(&mut world, (11, -1)),
            false => world.pass(10 * MINUTE, MINUTE),
        }
        world.pass(MINUTE, MINUTE);
        assert_eq!(world.internal_stats(TOPIC).entries, 5);
    }
}

#[test]
fn restarts_do_not_put_trimming_off() {
    let mut world = World::new(config());
    retain_in_namespace(&mut world, (10, -1));
    pass_through(&mut world, 25, 1);
    for _ in 0..3 {
        world.crash(|_, _| TornWrite::Nothing);
        world.pass(5 * MINUTE, MINUTE);
    }
    assert_eq!(world.internal_stats(TOPIC).entries, 5);
}
