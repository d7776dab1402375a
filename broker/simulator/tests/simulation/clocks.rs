//! Tests every policy that removes messages by age against producers with wrong clocks.

use vela_engine::admin::{AdminResponse, BacklogQuotaKind, TopicRequest};
use vela_test_support::memory::TornWrite;

use super::policies::world_with;
use super::quotas::quota;
use vela_simulator::World;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::scenario::NAMESPACE;

const MINUTE: u64 = 60_000;
const HOUR: i64 = 3_600_000;

/// Returns the three ways to limit message age to a minute: a TTL, an evicting backlog quota, and
/// no policy (for `expireMessages`).
fn policies() -> [Option<String>; 3] {
    [
        Some(r#"{"message_ttl_in_seconds":60}"#.into()),
        Some(quota(
            BacklogQuotaKind::Age,
            60,
            "consumer_backlog_eviction",
        )),
        None,
    ]
}

/// Creates a backlog in one open ledger. Each message's publish time is wrong by its offset in
/// milliseconds.
fn backlog_of(offsets: impl Iterator<Item = i64>) -> (World, String) {
    let mut world = world_with(&[("backlogQuotaCheckIntervalInSeconds", "1")]);
    world.config.settings.message_expiry_check_interval_ms = 1000;
    world.restart();
    let topic = world.topic_on(1, "t");
    let mut client = ScriptedClient::producing(&mut world, 0, &topic);
    client.subscribe(&mut world, &topic, "s", false, 7);
    for offset in offsets {
        let time = world.now.wall_ms.saturating_add_signed(offset);
        world.feed(client.peer, &say::send(1, 0, None, time, b"m"));
    }
    world.run_until_idle();
    (world, topic)
}

/// The backlog after a policy has acted for some time.
fn left(world: &mut World, topic: &str, policy: Option<&str>, ms: u64) -> u64 {
    world.apply_metadata(NAMESPACE, policy.unwrap_or("{}"));
    world.pass(ms, 1000);
    if policy.is_none() {
        let before_ms = world.now.wall_ms - MINUTE;
        let answer = world.ask(topic, TopicRequest::ExpireAll { before_ms });
        assert!(matches!(answer, Some(AdminResponse::Done)));
    }
    world.stats(topic).subscriptions["s"].backlog
}

#[test]
fn a_clock_that_is_behind_takes_no_fresh_message_of_another_producer() {
    for policy in policies() {
        for every in [2, 3, 10] {
            let offsets = (0..91).map(|n| if n % every == 0 { -2 * HOUR } else { 0 });
            let (mut world, topic) = backlog_of(offsets);
            assert_eq!(left(&mut world, &topic, policy.as_deref(), 3000), 90);
            world.crash(|_, _| TornWrite::Nothing);
            assert_eq!(left(&mut world, &topic, policy.as_deref(), 3000), 90);
            assert_eq!(left(&mut world, &topic, policy.as_deref(), MINUTE), 0);
        }
    }
}

#[test]
fn a_long_stretch_of_old_messages_goes_up_to_the_first_fresh_one() {
    for policy in policies() {
        let offsets = (0..2600).map(|n| if n == 2500 { 0 } else { -HOUR });
        let (mut world, topic) = backlog_of(offsets);
        assert_eq!(left(&mut world, &topic, policy.as_deref(), 2000), 100);
    }
}

#[test]
fn a_clock_that_is_ahead_keeps_nothing_in_a_ledger_that_never_closes() {
    for policy in policies() {
        for restarts in [false, true] {
            let (mut world, topic) = backlog_of([9000 * HOUR, 0, 9000 * HOUR].into_iter());
            world.terminate(&topic).unwrap().unwrap();
            if restarts {
                world.crash(|_, _| TornWrite::Nothing);
            }
            assert_eq!(
                left(&mut world, &topic, policy.as_deref(), MINUTE - 1000),
                3
            );
            assert_eq!(
                left(&mut world, &topic, policy.as_deref(), MINUTE + 2000),
                0
            );
        }
    }
}

#[test]
fn a_changed_ttl_is_applied_at_once() {
    let (mut world, topic, mut client) =
        world_with(&[("ttlDurationDefaultInSeconds", "20")]).with_producer(1);
    client.subscribe(&mut world, &topic, "s", false, 7);
    client.send(&mut world, 1, 0, "m");
    assert_eq!(left(&mut world, &topic, Some("{}"), 10_000), 1);
    let lower = r#"{"message_ttl_in_seconds":5}"#;
    assert_eq!(left(&mut world, &topic, Some(lower), 1), 0);
}
