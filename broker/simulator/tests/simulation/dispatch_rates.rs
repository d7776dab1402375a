//! Dispatch rates in virtual time: their accuracy, and fairness among the subscriptions that share a rate.

use vela_engine::PerCoreBrokerEngine as _;
use vela_engine::Settings;
use vela_engine::admin::{AdminResponse, DispatchRateScope, TopicRequest};
use vela_engine::metadata::{DispatchRate, MessageAndByteRate};

use super::policies::world_with;
use vela_simulator::World;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds_with_fresh};
use vela_simulator::scenario::{NAMESPACE, policies_key};

pub fn rate(messages: i64, bytes: i64, period: u64) -> String {
    let limits = format!(
        r#""dispatchThrottlingRateInMsg":{messages},"dispatchThrottlingRateInByte":{bytes}"#
    );
    format!(r#"{{{limits},"ratePeriodInSecond":{period}}}"#)
}

/// Sets random dispatch rate limits on all levels, for the randomized tests.
pub fn limit_at_random(settings: &mut Settings, rng: &mut Rng) {
    let mut rate = || DispatchRate {
        limit: MessageAndByteRate {
            messages: rng.below(2) * rng.range(5, 50),
            bytes: rng.below(2) * rng.range(10_000, 50_000),
        },
        period_seconds: rng.range(1, 2) as u32,
        relative: rng.one_in(4),
    };
    settings.policies.dispatch_rate = rate();
    settings.policies.subscription_rate = rate();
    settings.dispatch_throttling_rate = rate().limit;
}

/// Returns whether a subscription of the topic is waiting for a dispatch rate limiter.
pub fn is_throttled(world: &mut World, topic: &str) -> bool {
    match world.ask(topic, TopicRequest::Stats { oldest: false }) {
        Some(AdminResponse::Stats(stats)) => stats
            .subscriptions
            .values()
            .any(|sub| sub.throttle.held.is_some()),
        _ => false,
    }
}

/// One topic on each of two cores, with a Shared and an Exclusive subscription each: consumers 0 to 3.
struct Scene {
    world: World,
    topics: [String; 2],
    producer: ScriptedClient,
    consumer: ScriptedClient,
}

impl Scene {
    fn new(settings: &[(&str, &str)]) -> Scene {
        let mut world = world_with(settings);
        let topics = [0, 1].map(|core| world.topic_on(core, "t"));
        let (mut producer, mut consumer) = (
            ScriptedClient::connect(&mut world, 0),
            ScriptedClient::connect(&mut world, 0),
        );
        for (id, topic) in (0..).zip(&topics) {
            producer.producer(&mut world, topic, id);
            consumer.subscribe(&mut world, topic, "a", true, 2 * id);
            consumer.subscribe(&mut world, topic, "b", false, 2 * id + 1);
        }
        (0..4).for_each(|id| consumer.flow(&mut world, id, 1_000_000));
        Scene {
            world,
            topics,
            producer,
            consumer,
        }
    }

    fn publish(&mut self, entries: u64, batch: Option<i32>) {
        for number in 0..2 * entries {
            let frame = say::send(number % 2, 0, batch, self.world.now.wall_ms, &[0; 100]);
            self.world.feed(self.producer.peer, &frame);
        }
    }

    /// Returns the number of messages that each consumer receives within `ms` milliseconds.
    fn received(&mut self, ms: u64) -> [u64; 4] {
        self.world.pass(ms, 2);
        let mut counts = [0; 4];
        for got in self.consumer.messages(&mut self.world) {
            counts[got.consumer as usize] += u64::from(got.permits.unwrap());
        }
        counts
    }
}

#[test]
fn every_rate_is_kept_within_two_percent_and_shared_evenly() {
    for seed in seeds_with_fresh(16, &[29_905_202_645_386], 0) {
        let mut rng = Rng::new(seed);
        let (level, in_bytes) = (seed % 4, seed / 4 % 2 == 1);
        let batch = rng.range(1, 5);
        // Choose the entries per second for each subscription, and the cost of one entry.
        let each = rng.range(3, 60);
        let cost = if in_bytes { entry_bytes() } else { batch };
        let period = if level < 2 { rng.range(1, 3) } else { 1 };
        let limit = (each * cost * period * [1, 2, 4, 4][level as usize]) as i64;
        let (messages, bytes) = if in_bytes { (-1, limit) } else { (limit, -1) };
        // If another limit is under test, set the broker's limit just above it; that must not
        // favour any subscription.
        let broker = (each * cost * if level == 3 { 4 } else { 5 }).to_string();
        let setting = if in_bytes {
            "dispatchThrottlingRateInByte"
        } else {
            "dispatchThrottlingRateInMsg"
        };
        let mut scene = Scene::new(&[(setting, &broker)]);
        let group = format!(r#"{{"dispatchRateInMsgs":{messages},"dispatchRateInBytes":{bytes}}}"#);
        scene.world.apply_metadata("resource-group/g", &group);
        let rate = rate(messages, bytes, period);
        let policy = match level {
            0 => format!(r#"{{"subscriptionDispatchRate":{{"standalone":{rate}}}}}"#),
            1 => format!(r#"{{"topicDispatchRate":{{"standalone":{rate}}}}}"#),
            2 => r#"{"resource_group_name":"g"}"#.to_owned(),
            _ => "{}".to_owned(),
        };
        scene.world.apply_metadata(NAMESPACE, &policy);
        let (warm_up, seconds) = (5 * period, 200_u64.div_ceil(each));
        scene.publish(each * (warm_up + seconds + 5) * 3 / 2, Some(batch as i32));
        scene.received(warm_up * 1000);
        let (got, due) = (scene.received(seconds * 1000), each * batch * seconds);
        let what = format!("seed {seed}: {got:?}, {due} are due to each");
        assert!(
            got.iter().sum::<u64>().abs_diff(4 * due) * 50 <= 4 * due,
            "{what}"
        );
        let tolerance = if level < 2 { due / 3 } else { due / 20 };
        assert!(
            got.iter().all(|count| count.abs_diff(due) <= tolerance),
            "{what}"
        );
    }
}

fn entry_bytes() -> u64 {
    let mut scene = Scene::new(&[]);
    scene.publish(1, Some(2));
    scene.received(0);
    scene.world.stats(&scene.topics[0]).storage_size
}

#[test]
fn the_narrowest_policy_wins_and_a_change_acts_at_once() {
    let mut scene = Scene::new(&[
        ("dispatchThrottlingRatePerSubscriptionInMsg", "2"),
        ("brokerDeleteInactiveTopicsEnabled", "false"),
    ]);
    let (idle, since) = (scene.world.engine(1).next_wakeup(), scene.world.now.wall_ms);
    scene.publish(50, None);
    assert_eq!(scene.received(1000), [4; 4]);
    let throttle = scene.world.stats(&scene.topics[1]).subscriptions["a"].throttle;
    let held = throttle.held.unwrap();
    assert_eq!(
        (held.level, held.bytes, held.limit, held.since_ms),
        (DispatchRateScope::Subscription, false, 2, since)
    );
    assert_eq!(throttle.events, [[3, 0], [0, 0], [0, 0]]);
    let inherited = format!(
        r#"{{"subscriptionDispatchRate":{{"standalone":{}}}}}"#,
        rate(5, 0, 3600)
    );
    scene.world.apply_metadata(NAMESPACE, &inherited);
    assert_eq!(scene.received(0), [5; 4]);
    let (all, one) = (rate(7, 0, 3600), rate(-1, -1, 1));
    let own = format!(
        r#"{{"subscriptionDispatchRate":{all},"dispatchRateBySubscription":{{"b":{one}}}}}"#
    );
    scene
        .world
        .apply_metadata(&policies_key(&scene.topics[1]), &own);
    assert_eq!(scene.received(0), [0, 0, 7, 41]);
    assert_eq!(
        scene.world.stats(&scene.topics[1]).subscriptions["b"]
            .throttle
            .held,
        None
    );
    // A topic that is deleted while it is throttled leaves no timer.
    scene
        .world
        .ask(&scene.topics[1], TopicRequest::Delete { force: true });
    assert_eq!(scene.world.engine(1).next_wakeup(), idle);
}

#[test]
fn a_relative_rate_limits_only_how_fast_a_backlog_shrinks() {
    let mut scene = Scene::new(&[("dispatchThrottlingRatePerSubscriptionInMsg", "1")]);
    scene.publish(200, None);
    scene.received(0);
    let rate = r#"{"dispatchThrottlingRateInMsg":10,"relativeToPublishRate":true}"#;
    scene.world.apply_metadata(
        NAMESPACE,
        format!(r#"{{"subscriptionDispatchRate":{{"standalone":{rate}}}}}"#),
    );
    assert_eq!(scene.received(0), [10; 4]);
    for published in [100, 0, 35] {
        scene.publish(published, None);
        assert_eq!(scene.received(1000), [published + 10; 4]);
    }
}

#[test]
fn batches_may_count_as_one_and_who_has_caught_up_may_be_exempt() {
    let limit = ("dispatchThrottlingRatePerSubscriptionInMsg", "3");
    let mut scene = Scene::new(&[limit, ("dispatchThrottlingOnBatchMessageEnabled", "true")]);
    scene.publish(9, Some(10));
    assert_eq!(scene.received(0), [30; 4]);

    let exempt = ("dispatchThrottlingOnNonBacklogConsumerEnabled", "false");
    let mut scene = Scene::new(&[
        limit,
        exempt,
        ("managedLedgerCursorBackloggedThreshold", "20"),
    ]);
    for _ in 0..4 {
        scene.publish(10, None);
        assert_eq!(scene.received(0), [10; 4]);
    }
    scene
        .consumer
        .say(&mut scene.world, &say::redeliver(1, Vec::new(), None));
    assert_eq!(scene.received(0), [0, 3, 0, 0]);
}
