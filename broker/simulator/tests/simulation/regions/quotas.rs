//! Backlog quotas that refuse producers must not make regions wait for each other.

use serde_json::json;
use vela_simulator::SimulatedBrokerConfig;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::regions::SimulatedRegions;
use vela_simulator::scenario::policies_key;

use super::{PATIENCE, TOPIC, outbound};

fn two_regions() -> SimulatedRegions {
    let mut config = SimulatedBrokerConfig::sized(1, 1);
    config.settings.keep_alive_interval_seconds = 0;
    SimulatedRegions::new(2, &config)
}

fn limit(regions: &mut SimulatedRegions, region: usize) {
    let quota = json!({ "limitSize": 5000, "policy": "producer_request_hold" });
    let policies = json!({ "backLogQuotaMap": { "destination_storage": quota } });
    regions
        .world(region)
        .apply_metadata(&policies_key(TOPIC), policies.to_string());
}

fn fill(regions: &mut SimulatedRegions, region: usize) {
    let world = regions.world(region);
    let mut client = ScriptedClient::producing(world, 0, TOPIC);
    client.publish_many(world, 0..70, &"x".repeat(200));
    world.cut(client.peer);
}

fn is_exceeded(regions: &mut SimulatedRegions, region: usize) -> bool {
    regions.world(region).stats(TOPIC).quota.exceeded.is_some()
}

#[test]
fn two_regions_that_an_outage_has_filled_take_each_others_backlogs() {
    let regions = &mut two_regions();
    for region in 0..2 {
        regions.set_reachable(region, 1 - region, false);
        limit(regions, region);
        fill(regions, region);
    }
    regions.pass(PATIENCE, 1000);
    for region in 0..2 {
        assert!(is_exceeded(regions, region));
        regions.set_reachable(region, 1 - region, true);
    }
    regions.pass(PATIENCE, 1000);
    assert_eq!(outbound(regions, 0, "b", TOPIC).backlog, 0);
    assert_eq!(outbound(regions, 1, "a", TOPIC).backlog, 0);
}

#[test]
fn a_full_standby_takes_the_update_that_empties_it() {
    let regions = &mut two_regions();
    limit(regions, 1);
    let mut consumer = ScriptedClient::connect(regions.world(0), 0);
    let mut subscribe = say::subscribe(TOPIC, "r", true, 1, consumer.request());
    subscribe.replicate_subscription_state = Some(true);
    consumer.subscribe_with(regions.world(0), subscribe);
    fill(regions, 0);
    regions.pass(PATIENCE, 1000);
    assert!(is_exceeded(regions, 1));
    let got = consumer.receive(regions.world(0), 1, 100);
    consumer.ack_all(regions.world(0), 1, &got);
    regions.pass(PATIENCE, 1000);
    assert!(!is_exceeded(regions, 1));
}

#[test]
fn the_backlog_of_a_local_subscription_stops_a_replicator() {
    let regions = &mut two_regions();
    limit(regions, 1);
    super::stored(regions, 1, TOPIC);
    for _ in 0..2 {
        fill(regions, 0);
        regions.pass(PATIENCE, 1000);
    }
    assert_eq!(outbound(regions, 0, "b", TOPIC).backlog, 70);
}
