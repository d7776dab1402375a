//! Geo-replication among whole brokers with their real replication senders (pumps).

mod acknowledgments;
mod backlogs;
mod quotas;
mod runs;

use serde_json::json;
use vela_config::ReplicationStart;
use vela_engine::admin::TopicRequest;
use vela_engine::admin::replication::{
    OutboundReplicationStats, ReplicationFailureStage, ReplicatorState,
};
use vela_log::wal::Wal as _;
use vela_simulator::SimulatedBrokerConfig;
use vela_simulator::client::ScriptedClient;
use vela_simulator::regions::SimulatedRegions;
use vela_simulator::scenario::{NAMESPACE, policies_key};

const TOPICS: [&str; 2] = [
    "persistent://public/default/orders",
    "persistent://public/default/events",
];
const TOPIC: &str = TOPICS[0];
/// A duration longer than every backoff and timeout of the replication sender, in milliseconds.
const PATIENCE: u64 = 180_000;

/// Each topic has a subscription in each region, which keeps all messages.
fn subscribed(count: usize, config: &SimulatedBrokerConfig) -> SimulatedRegions {
    let mut regions = SimulatedRegions::new(count, config);
    for region in 0..count {
        for topic in TOPICS {
            stored(&mut regions, region, topic);
        }
    }
    regions
}

fn stored(regions: &mut SimulatedRegions, region: usize, topic: &str) -> Vec<String> {
    let world = regions.world(region);
    let mut client = ScriptedClient::connect(world, 0);
    client.consume(world, topic, "all", false, 1, 1_000_000);
    let texts = client.texts(world);
    client.close_consumer(world, 1);
    world.cut(client.peer);
    texts.iter().map(|it| it.trim().to_owned()).collect()
}

/// Publishes in the first region, and gives the replicators time.
fn publish(regions: &mut SimulatedRegions, topic: &str, texts: &[&str]) {
    let world = regions.world(0);
    let mut client = ScriptedClient::producing(world, 0, topic);
    for (sequence_id, text) in (0..).zip(texts) {
        client.publish(world, 1, sequence_id, text);
    }
    world.cut(client.peer);
    regions.pass(10_000, 500);
}

fn outbound(
    regions: &mut SimulatedRegions,
    from: usize,
    to: &str,
    topic: &str,
) -> OutboundReplicationStats {
    let mut replicators = regions.world(from).stats(topic).replicators;
    replicators.remove(to).unwrap().outbound.unwrap()
}

#[test]
fn a_region_that_is_away_holds_up_no_other_and_gets_nothing_by_relay() {
    let regions = &mut subscribed(3, &SimulatedBrokerConfig::default());
    regions.set_reachable(0, 2, false);
    regions.set_reachable(1, 0, false);
    publish(regions, TOPIC, &["1", "2"]);
    assert_eq!(stored(regions, 1, TOPIC), ["1", "2"]);
    assert!(stored(regions, 2, TOPIC).is_empty());
    assert_eq!(outbound(regions, 0, "c", TOPIC).backlog, 2);
    assert_eq!(outbound(regions, 1, "a", TOPIC).backlog, 0);
    regions.set_reachable(0, 2, true);
    regions.pass(PATIENCE, 1000);
    assert_eq!(stored(regions, 2, TOPIC), ["1", "2"]);
}

#[test]
fn a_refused_entry_is_named_and_stops_only_its_topic() {
    let regions = &mut subscribed(2, &SimulatedBrokerConfig::default());
    let key = policies_key(TOPIC);
    regions
        .world(1)
        .apply_metadata(&key, r#"{"maxMessageSize":1000}"#);
    publish(regions, TOPIC, &["1", &format!("{:4000}", 2), "3"]);
    publish(regions, TOPICS[1], &["other"]);
    assert_eq!(stored(regions, 1, TOPIC), ["1"]);
    assert_eq!(stored(regions, 1, TOPICS[1]), ["other"]);
    let state = outbound(regions, 0, "b", TOPIC).state;
    let Some(ReplicatorState::Waiting { cause, entry, .. }) = state else {
        panic!("{state:?}");
    };
    assert_eq!(
        (cause, entry.unwrap().entry),
        (ReplicationFailureStage::Entry, 1)
    );
    regions.world(1).apply_metadata(&key, "{}");
    regions.pass(PATIENCE, 1000);
    assert_eq!(stored(regions, 1, TOPIC), ["1", "2", "3"]);
}

#[test]
fn a_new_topic_or_a_new_broker_is_not_taken_for_a_duplicate() {
    let regions = &mut subscribed(2, &SimulatedBrokerConfig::default());
    publish(regions, TOPIC, &["1", "2"]);
    let delete = TopicRequest::Delete { force: true };
    regions.world(0).expect_done(TOPIC, delete);
    publish(regions, TOPIC, &["3"]);
    regions.replace(0);
    publish(regions, TOPIC, &["4"]);
    assert_eq!(stored(regions, 1, TOPIC), ["1", "2", "3", "4"]);
}

#[test]
fn many_topics_share_a_connection_and_write_nothing_while_idle() {
    let mut config = SimulatedBrokerConfig::sized(1, 1);
    config.audits = false;
    let regions = &mut SimulatedRegions::new(2, &config);
    let mut client = ScriptedClient::connect(regions.world(0), 0);
    for id in 0..200 {
        client.producer(regions.world(0), &format!("{TOPIC}-{id}"), id);
        client.publish(regions.world(0), id, 0, "1");
    }
    regions.world(0).cut(client.peer);
    regions.pass(10_000, 500);
    assert_eq!(regions.world(1).totals().counters.messages_in, 200);
    assert_eq!(regions.links(0, 1).len(), 1);
    regions.pass(PATIENCE, 1000);
    let written =
        |regions: &mut SimulatedRegions| [0, 1].map(|it| regions.world(it).wal(0).next_seq());
    let before = written(regions);
    regions.pass(PATIENCE, 1000);
    assert_eq!(written(regions), before);
}

/// Sets the replication clusters of the namespace in the first region.
fn list(regions: &mut SimulatedRegions, clusters: &[&str]) {
    let policies = json!({ "replication_clusters": clusters, "confirmed_clusters": clusters });
    regions
        .world(0)
        .apply_metadata(NAMESPACE, policies.to_string());
    regions.pass(10_000, 500);
}

#[test]
fn a_replicator_that_begins_again_at_the_earliest_adds_exactly_what_is_missing() {
    for entries_per_ledger in [1, 100] {
        let mut config = SimulatedBrokerConfig::sized(1, 1);
        config.settings.managed_ledger_max_entries_per_ledger = entries_per_ledger;
        let regions = &mut subscribed(2, &config);
        for (missed, sent) in [("1", "2"), ("3", "4")] {
            list(regions, &["a"]);
            publish(regions, TOPIC, &[missed]);
            list(regions, &["a", "b"]);
            publish(regions, TOPIC, &[sent]);
        }
        regions
            .world(0)
            .configure(|it| it.replication_start_at = ReplicationStart::Earliest);
        for _ in 0..2 {
            list(regions, &["a"]);
            list(regions, &["a", "b"]);
            assert_eq!(stored(regions, 1, TOPIC), ["2", "4", "1", "3"]);
        }
    }
}

#[test]
fn a_topic_is_replicated_as_soon_as_an_admin_call_has_opened_it() {
    let regions = &mut SimulatedRegions::new(2, &SimulatedBrokerConfig::default());
    list(regions, &["a"]);
    let mut client = ScriptedClient::producing(regions.world(0), 0, TOPIC);
    let intent = json!({ "closed": { "topic": TOPIC, "from": -1 } });
    regions
        .world(0)
        .apply_metadata("intent/t", intent.to_string());
    list(regions, &["a", "b"]);
    regions.world(0).apply_metadata("intent/t", "{}");
    client.publish(regions.world(0), 1, 0, "1");
    assert_eq!(regions.world(1).totals().counters.messages_in, 0);
    regions.pass(500, 250);
    assert_eq!(stored(regions, 1, TOPIC), ["1"]);
}

#[test]
fn a_non_persistent_message_that_the_pump_gives_up_counts_as_dropped() {
    let topic = "non-persistent://public/default/n";
    let regions = &mut SimulatedRegions::new(2, &SimulatedBrokerConfig::default());
    regions.world(1).configure(|it| it.max_message_size = 1000);
    let mut client = ScriptedClient::producing(regions.world(0), 0, topic);
    regions.pass(1000, 500);
    client.publish(regions.world(0), 1, 0, &"x".repeat(50_000));
    assert_eq!(regions.world(0).totals().counters.messages_dropped, 0);
    regions.pass(1000, 500);
    assert_eq!(regions.world(0).totals().counters.messages_dropped, 1);
}
