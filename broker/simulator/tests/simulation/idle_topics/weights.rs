//! A few topics with many subscriptions are unloaded, stored and reloaded according to their memory
//! weight.

use vela_limiter::{Kind, Level};
use vela_log::idle::RecoveryMemoryLimits;

use super::*;

const LIMIT: u64 = 8 << 20;
const TOPICS: u64 = 100;
const EACH: u64 = 120;

/// Creates a world whose topics would take twice the memory limit if all were loaded.
fn world() -> World {
    let mut world = World::new(SimulatedBrokerConfig {
        audits: false,
        packing: RecoveryMemoryLimits::within(LIMIT, 1),
        ..config(false)
    });
    world.account().set_limit(LIMIT);
    for topic in (0..TOPICS).map(name) {
        let mut client = ScriptedClient::connect(&mut world, 0);
        for id in 0..EACH {
            client.subscribe(&mut world, &topic, &format!("subscription-{id}"), true, id);
        }
        world.cut(client.peer);
        world.pass(50, 10);
    }
    world
}

#[test]
fn heavy_topics_leave_and_are_stored_before_anybody_is_refused() {
    let world = world();
    assert_eq!(world.totals().subscriptions, TOPICS * EACH);
    assert!(world.account().held(Kind::Topics) < LIMIT / 2);
    assert!(world.account().held(Kind::PackedTopics) < LIMIT / 24);
}

#[test]
fn a_start_after_a_crash_loads_only_what_fits() {
    let mut world = world();
    world.restart_or_crash(false);
    let (loaded, all) = scrape(&mut world);
    assert_eq!((loaded, all.topics), (2, TOPICS));
}

#[test]
fn requests_for_all_heavy_topics_at_once_are_answered_within_the_limit() {
    let mut world = world();
    let ask = |it| world.request_topic(&name(it), TopicRequest::Subscriptions);
    let answers = Vec::from_iter((0..TOPICS).map(ask));
    for _ in 0..300 {
        world.pass(1, 1);
        assert!(world.account().level() < Level::Full);
    }
    for answer in answers {
        assert!(
            matches!(answer.try_recv(), Ok(AdminResponse::Names(it)) if it.len() as u64 == EACH)
        );
    }
}

#[test]
fn producers_load_heavy_topics_only_while_there_is_room_and_a_consumer_still_can() {
    let mut world = world();
    let client = ScriptedClient::connect(&mut world, 0);
    for id in 1..TOPICS {
        client.say(&mut world, &say::producer(&name(id), id, id, None));
    }
    world.pass(2000, 10);
    assert!((30..TOPICS - 1).contains(&world.totals().producers));
    assert!(world.account().needed() <= world.account().full_mark());
    ScriptedClient::connect(&mut world, 0).subscribe(
        &mut world,
        &name(0),
        "subscription-0",
        true,
        1,
    );
}
