//! Each policy has the same outcome with and without unloading, and loads no topic again and again.

use vela_engine::admin::BacklogQuotaKind;
use vela_proto::ServerError;
use vela_simulator::World;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::scenario::{NAMESPACE, policies_key};

use super::{HOUR, MINUTE, config, loads, name, scrape, stored, visit};
use crate::quotas::quota;

const STEP: u64 = 5 * MINUTE;

/// Returns the topic count, subscription count, stored bytes and backlog for each hour, over topics
/// of all kinds.
fn history(unloads: bool, key: &str, policy: &str) -> Vec<[u64; 4]> {
    let mut config = config(unloads);
    config.settings.managed_ledger_max_entries_per_ledger = 4;
    config.settings.managed_ledger_max_ledger_rollover_time_ms = 80 * MINUTE;
    let mut world = World::new(config);
    for (local, messages, acked) in [
        ("empty", 0, 0),
        ("behind", 10, 0),
        ("half", 10, 5),
        ("done", 6, 6),
    ] {
        visit(&mut world, &name(local), messages, acked);
    }
    let mut client = ScriptedClient::producing(&mut world, 0, &name("unread"));
    client.publish_many(&mut world, 0..6, "nobody subscribes");
    world.cut(client.peer);
    world.pass(STEP, STEP);
    world.apply_metadata(key, policy);
    let hours = (0..6).map(|hour| {
        // Neither the clients of another subscription nor statistics keep `s` alive.
        if hour < 3 {
            let mut client = ScriptedClient::connect(&mut world, 0);
            client.subscribe(&mut world, &name("empty"), "other", true, 1);
            world.cut(client.peer);
            world.stats(&name("half"));
        }
        world.pass(HOUR, STEP);
        let (_, sum) = scrape(&mut world);
        [sum.topics, sum.subscriptions, sum.storage_size, sum.backlog]
    });
    let (hours, before) = (hours.collect(), loads(&world));
    world.pass(HOUR, STEP);
    // A quota by size may be measured once an hour.
    assert!(
        loads(&world) <= before + 2 * u64::from(policy.contains(BacklogQuotaKind::Size.name())),
        "{policy}"
    );
    assert!(
        !unloads || (before > 0 && scrape(&mut world).0 == 0),
        "{policy}"
    );
    hours
}

#[test]
fn policies_do_to_idle_topics_what_they_do_to_loaded_ones() {
    let plain = history(false, NAMESPACE, "{}");
    assert_eq!(history(true, NAMESPACE, "{}"), plain);
    let inactive = |mode| {
        let rule = r#""deleteWhileInactive": true, "maxInactiveDurationSeconds": 9000"#;
        format!(
            r#"{{"inactive_topic_policies": {{"inactiveTopicDeleteMode": "delete_when_{mode}", {rule}}}}}"#
        )
    };
    let shared = [
        r#"{"retention_policies": {"retentionTimeInMinutes": 130, "retentionSizeInMB": -1}}"#,
        r#"{"retention_policies": {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}}"#,
        r#"{"message_ttl_in_seconds": 9000}"#,
        r#"{"subscription_expiration_time_minutes": 150}"#,
        r#"{"compaction_threshold": 10}"#,
        &inactive("no_subscriptions"),
        &inactive("subscriptions_caught_up"),
        &quota(BacklogQuotaKind::Size, 150, "consumer_backlog_eviction"),
        &quota(BacklogQuotaKind::Age, 9000, "consumer_backlog_eviction"),
    ];
    let own = (
        &*policies_key(&name("half")),
        r#"{"messageTTLInSeconds": 9000}"#,
    );
    for (key, policy) in shared.map(|it| (NAMESPACE, it)).into_iter().chain([own]) {
        let loaded = history(false, key, policy);
        assert_ne!(loaded, plain, "{policy} has no effect");
        assert_eq!(history(true, key, policy), loaded, "{policy}");
    }
}

#[test]
fn a_default_broker_never_loads_a_topic_that_only_has_a_backlog() {
    let (mut world, _) = stored();
    world.configure(|it| it.policies.inactive.delete = true);
    let before = loads(&world);
    world.pass(48 * HOUR, HOUR);
    assert_eq!(loads(&world), before);
}

#[test]
fn a_quota_by_age_refuses_the_first_producer_of_an_idle_topic() {
    let (mut world, topic) = stored();
    world.apply_metadata(
        NAMESPACE,
        quota(BacklogQuotaKind::Age, 60, "producer_exception"),
    );
    let before = loads(&world);
    world.pass(HOUR, STEP);
    world.pass(2000, 1000);
    world.pass(HOUR, STEP);
    assert_eq!((loads(&world), scrape(&mut world).0), (before + 1, 0));
    vela_engine::PerCoreBrokerEngine::shrink_cache(world.engine_mut(0), 1 << 30);
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.say(&mut world, &say::producer(&topic, 1, 1, None));
    client.expect_error(
        &mut world,
        1,
        ServerError::ProducerBlockedQuotaExceededException,
    );
}

#[test]
fn deduplication_forgets_each_producer_after_its_own_absence() {
    for unloads in [false, true] {
        let mut config = config(unloads);
        config.settings.policies.deduplication = true;
        config
            .settings
            .broker_deduplication_producer_inactivity_timeout_ms = 150 * MINUTE;
        let mut world = World::new(config);
        let known = ["a", "b", "a", "a", "a", "b"].map(|producer| {
            let mut client = ScriptedClient::connect(&mut world, 0);
            client.say(&mut world, &say::producer(&name("t"), 1, 1, Some(producer)));
            let opened = client.next(&mut world).command.producer_success.unwrap();
            client.publish(&mut world, 1, 7, "once");
            world.cut(client.peer);
            world.pass(HOUR, STEP);
            opened.last_sequence_id.unwrap()
        });
        assert_eq!(known, [-1, -1, 7, 7, 7, -1]);
    }
}
