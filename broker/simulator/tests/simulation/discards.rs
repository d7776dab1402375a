//! Each confirmed message is acknowledged by its consumer, in the backlog, or counted as discarded.

use vela_engine::admin::{CursorResetTarget, SubscriptionRequest, TopicRequest};
use vela_engine::discards::Discard;
use vela_log::Position;
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::{SimulatedBrokerConfig, World};

fn admin(request: SubscriptionRequest) -> TopicRequest {
    TopicRequest::Subscription {
        name: "s".into(),
        request,
    }
}

#[test]
fn the_counts_of_discards_balance_the_receipts() {
    let latest = CursorResetTarget {
        position: Position::LATEST,
        batch_index: -1,
        excluded: false,
    };
    for seed in seeds(30) {
        let (mut rng, mut config) = (Rng::new(seed), SimulatedBrokerConfig::sized(1, 1));
        let settings = &mut config.settings;
        (
            settings.policies.deduplication,
            settings.policies.ttl_seconds,
        ) = (true, 10);
        (
            settings.message_expiry_check_interval_ms,
            settings.keep_alive_interval_seconds,
        ) = (1000, 0);
        let (mut world, topic, mut client) = World::new(config).with_producer(0);
        let (world, mut next_id, mut open) = (&mut world, 0, 0);
        let mut expected = std::collections::BTreeMap::new();
        for _ in 0..30 {
            let create = SubscriptionRequest::Create {
                at: latest,
                properties: Vec::new(),
                create_topic: true,
            };
            world.ask(&topic, admin(create));
            let count = rng.range(2, 6);
            client.publish_many(world, next_id..next_id + count, "m");
            (next_id, open) = (next_id + count, open + count);
            let (reason, count, request) = match rng.below(7) {
                0 => (
                    Discard::Skipped,
                    1,
                    Some(admin(SubscriptionRequest::Skip(1))),
                ),
                1 => (Discard::Skipped, open, Some(TopicRequest::ClearBacklog)),
                2 => (Discard::Skipped, open, Some(TopicRequest::Truncate)),
                3 => (
                    Discard::Seek,
                    open,
                    Some(admin(SubscriptionRequest::ResetTo(latest))),
                ),
                4 => (
                    Discard::SubscriptionDeleted,
                    open,
                    Some(admin(SubscriptionRequest::Delete { force: true })),
                ),
                5 => {
                    world.pass(15_000, 1000);
                    (Discard::Ttl, open, None)
                }
                _ => {
                    client.publish(world, 1, 0, "m");
                    open += 1;
                    (Discard::Duplicate, 1, None)
                }
            };
            if let Some(request) = request {
                world.expect_done(&topic, request);
            }
            *expected.entry(reason.name().to_owned()).or_default() += count;
            open -= count;
            let stats = world.stats(&topic);
            let backlog = stats.subscriptions.get("s").map_or(0, |it| it.backlog);
            assert_eq!(
                (&stats.discarded, backlog),
                (&expected, open),
                "VELA_SIM_SEED={seed}"
            );
        }
    }
}
