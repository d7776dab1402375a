//! The large acknowledgment bitmaps of a topic without clients are evicted when memory is short,
//! and are reloaded intact.

use vela_engine::PerCoreBrokerEngine as _;
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_limiter::Kind;
use vela_proto::MessageMetadata;
use vela_simulator::World;
use vela_simulator::client::ScriptedClient;
use vela_simulator::rng::{Rng, seeds};
use vela_test_support::memory::TornWrite;

use super::{backlog, exhaust, plain};
use crate::merging::wait;
use crate::retention::MINUTE;

fn held(world: &World) -> u64 {
    world.account().held(Kind::Acknowledgments) + world.account().held(Kind::PackedTopics)
}

fn ack_set(entry: u64) -> Vec<i64> {
    vec![-2 - (entry % 200) as i64; 1024]
}

/// Creates a broker whose only topic has no clients and `sets` ack sets of 8 KiB each.
fn abandoned(sets: u64) -> (World, String) {
    let (mut world, topic, mut client, mut ids) = backlog(sets, |n| MessageMetadata {
        num_messages_in_batch: Some(65_536),
        ..plain(n)
    });
    ids.iter_mut()
        .for_each(|id| id.ack_set = ack_set(id.entry_id));
    client.subscribe(&mut world, &topic, "s", false, 7);
    client.ack(&mut world, 7, ids, false);
    world.cut(client.peer);
    (world, topic)
}

fn store(world: &mut World) {
    world.account().set_limit(128 << 20);
    world.account().set_other(60 << 20);
    wait(world, 3 * MINUTE);
    assert_eq!(held(world), 0);
}

fn assert_whole(world: &mut World, topic: &str, sets: u64) {
    let answer = world.request_topic(topic, TopicRequest::Stats { oldest: false });
    world.pass(100, 1);
    assert!(matches!(answer.try_recv(), Ok(AdminResponse::Stats(_))));
    let mut client = ScriptedClient::connect(world, 0);
    client.consume(world, topic, "s", false, 7, 1 << 30);
    let open = |n| Some(ack_set(n).iter().map(|it| it.count_ones()).sum::<u32>());
    assert!(
        client
            .messages(world)
            .iter()
            .map(|it| it.permits)
            .eq((0..sets).map(open))
    );
    world.cut(client.peer);
}

#[test]
fn megabytes_of_ack_sets_leave_tight_memory_and_return_when_there_is_room() {
    let (mut world, topic) = abandoned(300);
    wait(&mut world, 3 * MINUTE);
    assert!(held(&world) > 2 << 20);
    store(&mut world);
    exhaust(&mut world);
    let answer = world.ask(&topic, TopicRequest::Stats { oldest: false });
    assert!(
        matches!(answer, Some(AdminResponse::Crowded(_))),
        "{answer:?}"
    );
    world.account().set_other(100 << 20);
    assert_whole(&mut world, &topic, 300);
    world.crash(|_, _| TornWrite::Nothing);
    assert_whole(&mut world, &topic, 300);
}

#[test]
fn a_topic_stays_loaded_if_the_headroom_could_not_take_it_back() {
    let (mut world, _) = abandoned(50);
    world.account().set_limit(4 << 20);
    world.account().set_other(2 << 20);
    wait(&mut world, 3 * MINUTE);
    assert!(world.account().held(Kind::Acknowledgments) > 50 * 8192);
}

#[test]
fn a_load_in_parts_may_be_interrupted_anywhere() {
    for seed in seeds(1) {
        println!("seed {seed}");
        let (mut rng, (mut world, topic)) = (Rng::new(seed), abandoned(50));
        for steps in 0..16 {
            store(&mut world);
            let _answer = world.request_topic(&topic, TopicRequest::Stats { oldest: false });
            (0..steps).for_each(|_| world.random_step(&mut rng));
            if rng.one_in(2) {
                world.engine_mut(0).checkpoint();
                world.wake_all();
                world.pass(10, 1);
            }
            world.restart_or_crash(rng.one_in(3));
            assert_whole(&mut world, &topic, 50);
        }
    }
}
