//! A replicator's backlog under purges of acknowledged entries, damage and memory shortage.

use vela_engine::admin::TopicRequest;
use vela_limiter::{Kind, Owner};
use vela_simulator::SimulatedBrokerConfig;
use vela_simulator::client::ScriptedClient;
use vela_simulator::regions::SimulatedRegions;
use vela_test_support::memory::TornWrite;

use super::{PATIENCE, TOPIC, outbound, publish, stored, subscribed};
use crate::retention::{MINUTE, read_all};
use crate::{merging, purging, unreadable};

#[test]
fn a_purge_removes_only_what_the_target_has() {
    let (regions, topic) = (
        &mut SimulatedRegions::new(2, &purging::config()),
        &merging::topic(0),
    );
    stored(regions, 1, topic);
    regions.set_reachable(0, 1, false);
    let (mut client, got) = purging::fill(regions.world(0));
    client.ack_all(regions.world(0), 1, &got);
    regions.pass(10 * MINUTE, 2000);
    regions.set_reachable(0, 1, true);
    regions.pass(10 * MINUTE, 2000);
    let all = Vec::from_iter((0..purging::MESSAGES).map(|it| it.to_string()));
    assert_eq!(stored(regions, 1, topic), all);
    assert!(read_all(regions.world(0), topic).len() < all.len() / 2);
}

#[test]
fn a_damaged_entry_stops_a_replicator_until_it_is_given_up() {
    let regions = &mut subscribed(2, &merging::config());
    regions.set_reachable(0, 1, false);
    let texts = [0, 1, 2].map(unreadable::text);
    let texts = texts.each_ref().map(String::as_str);
    publish(regions, TOPIC, &texts);
    regions.world(0).restart();
    regions.crash(0, |_, _| TornWrite::All);
    unreadable::damage(regions.world(0), 1, 1);
    regions.set_reachable(0, 1, true);
    regions.pass(PATIENCE, 1000);
    assert_eq!(stored(regions, 1, TOPIC), [texts[0]]);
    let stats = outbound(regions, 0, "b", TOPIC);
    assert_eq!(
        (stats.backlog, stats.unreadable.map(|it| it.entry)),
        (2, Some(1))
    );

    let _answer = regions
        .world(0)
        .request_topic(TOPIC, TopicRequest::Unreadable(unreadable::ALL));
    regions.pass(PATIENCE, 1000);
    assert_eq!(stored(regions, 1, TOPIC), [texts[0], texts[2]]);
    let stats = outbound(regions, 0, "b", TOPIC);
    assert_eq!((stats.backlog, stats.unreadable), (0, None));
}

#[test]
fn a_source_whose_memory_is_full_sends_its_backlog() {
    for is_idle in [false, true] {
        let mut config = SimulatedBrokerConfig::small_cache();
        config.settings.unload_at_once(is_idle);
        let regions = &mut subscribed(2, &config);
        // The replication sender has not run yet, so it still needs memory for its session, its
        // readers and its connection.
        let world = regions.world(0);
        let mut client = ScriptedClient::producing(world, 0, TOPIC);
        client.publish_many(world, 0..100, &"x".repeat(20_000));
        world.cut(client.peer);
        world.pass(3000, 1000);
        let account = world.account();
        account.set_limit(16 << 20);
        let tenant = Owner::tenant("public");
        let _held = account.charge(Kind::Topics, tenant, account.full_mark());
        regions.pass(PATIENCE, 1000);
        assert!(!account.has_room(Kind::Topics, tenant, 1));
        assert_eq!(stored(regions, 1, TOPIC).len(), 100);
        assert_eq!(outbound(regions, 0, "b", TOPIC).backlog, 0);
    }
}
