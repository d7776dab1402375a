//! Tens of thousands of small topics are unloaded into their packed form as fast as a client can
//! create them.

use vela_limiter::Kind;

use super::*;

/// Topics created per millisecond; about as many as a core creates in one event loop iteration.
const PER_MS: u64 = 25;

fn world(stores: bool) -> World {
    let mut config = config(false);
    (config.audits, config.settings.unload_topics_at_once) = (false, true);
    config.settings.segment_cleaning_bytes_per_second *= u64::from(stores);
    World::new(config)
}

/// Creates the topics for millisecond `ms`, each with a subscription and a message.
fn flood(world: &mut World, ms: u64) {
    let mut client = ScriptedClient::connect(world, 0);
    for id in ms * PER_MS..(ms + 1) * PER_MS {
        client.subscribe(world, &name(id), "s", true, id);
        client.producer(world, &name(id), id);
        client.send(world, id, 0, "a message");
        client.receipt(world);
    }
    world.cut(client.peer);
    world.pass(1, 1);
}

#[test]
fn storing_keeps_up_with_new_topics() {
    let mut world = world(true);
    for ms in 0..50_000 / PER_MS {
        flood(&mut world, ms);
        let packed = world.account().held(Kind::PackedTopics);
        assert!(packed < 2_400_000, "{packed} packed bytes after {ms} ms");
    }
    assert!(scrape(&mut world).0 < 1000, "the topics have stayed loaded");
}

#[test]
fn a_checkpoint_of_packed_topics_fits_into_the_room_that_was_kept() {
    let mut world = world(false);
    (0..5000 / PER_MS).for_each(|ms| flood(&mut world, ms));
    world.pass(1000, 1);
    let before = world.account().needed();
    let (core, now) = (world.routing.owner(0), world.now);
    world.engine_mut(core).checkpoint_due(0, now);
    world.wake_all();
    world.pass(10, 1);
    assert!(world.account().held(Kind::Checkpoints) > 1 << 20);
    assert!(world.account().needed().abs_diff(before) < 50_000);
}
