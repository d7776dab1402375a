//! Limits at which a guarantee is given up (lapses): the right item is affected, also after a
//! restart, and the event is counted.

use vela_engine::admin::TopicRequest;
use vela_engine::lapses::DroppedGuaranteeReason;
use vela_log::transactions::{OUTCOMES_MAX, TxnStateChange};
use vela_proto::{BaseCommand, ServerError};
use vela_test_support::memory::TornWrite;

use super::dedup::{self, open};
use vela_simulator::client::{ScriptedClient, say, transactions as txn};
use vela_simulator::{SimulatedBrokerConfig, World};

/// The ways to reload a shard of core 1, starting with a no-op.
const LOADS: [fn(&mut World); 4] = [
    |_| {},
    |world| world.restart(),
    |world| world.crash(|_, _| TornWrite::Nothing),
    |world| {
        world.move_shard(1, 0).unwrap();
        world.run_until_idle();
    },
];

/// Creates a topic whose deduplication remembers four producers, with `p0` to `p2` connected.
fn three_producers() -> (World, String, ScriptedClient) {
    let mut config = dedup::config();
    config.settings.broker_deduplication_max_number_of_producers = 4;
    config.settings.keep_alive_interval_seconds = 0;
    let (mut world, topic, mut client) = World::new(config).with_client(1);
    for id in 0..3 {
        open(&mut world, &mut client, &topic, id, &format!("p{id}"));
        client.publish(&mut world, id, 7, "m");
    }
    (world, topic, client)
}

#[test]
fn deduplication_replaces_producers_in_the_order_in_which_they_left() {
    for (load, waits) in LOADS.iter().flat_map(|load| [(load, false), (load, true)]) {
        let (mut world, topic, mut client) = three_producers();
        for id in [0, 2, 1] {
            client.close_producer(&mut world, id);
        }
        // The order of disconnects is persisted either by the periodic check or when a new producer
        // name is registered.
        match waits {
            true => world.elapse(60_000),
            false => _ = open(&mut world, &mut client, &topic, 3, "p3"),
        }
        open(&mut world, &mut client, &topic, 0, "p0");
        load(&mut world);
        let mut others = ScriptedClient::connect(&mut world, 0);
        if waits {
            open(&mut world, &mut others, &topic, 3, "p3");
        }
        for (id, replaced) in [(1, "p2"), (2, "p1")] {
            open(&mut world, &mut others, &topic, id, &format!("new{id}"));
            assert_eq!(world.logged(&topic).sequences.find(replaced), None);
            assert_eq!(
                world.lapses(DroppedGuaranteeReason::DeduplicationProducers),
                id
            );
        }
        world.cut(client.peer);
        assert_eq!(open(&mut world, &mut others, &topic, 0, "p0"), 7);
        // Only `p3` can be disconnected and still remembered.
        let ranks = ranks(&world, &topic);
        assert!(ranks.iter().all(|id| *id == 3), "{ranks:?}");
    }
}

fn ranks(world: &World, topic: &str) -> Vec<u32> {
    let state = world.logged(topic);
    let is_ranked = |id: &u32| state.attributes.producer(*id).rank.is_some();
    (0..state.sequences.next()).filter(is_ranked).collect()
}

#[test]
fn the_rank_of_a_producer_is_forgotten_with_it() {
    let (mut world, topic, client) = three_producers();
    world.cut(client.peer);
    world.pass(60_000, 60_000);
    assert_eq!(ranks(&world, &topic), [0, 1, 2]);
    let mut client = ScriptedClient::connect(&mut world, 0);
    open(&mut world, &mut client, &topic, 0, "fourth");
    open(&mut world, &mut client, &topic, 1, "fifth");
    assert_eq!(ranks(&world, &topic), [1, 2]);
}

fn call(world: &mut World, command: &BaseCommand) -> BaseCommand {
    let mut client = ScriptedClient::connect(world, 0);
    client.say(world, command);
    client.next(world).command
}

#[test]
fn a_coordinator_forgets_the_oldest_commit_and_not_the_lowest_number() {
    let mut world = World::default();
    let [slowest, _, slow, _, first, _, second] =
        [(); 7].map(|()| txn::opened(&call(&mut world, &txn::begin(3, 60_000))));
    let commit = |world: &mut World, id| txn::error(&call(world, &txn::end(id, true)));
    assert_eq!([first, second].map(|id| commit(&mut world, id)), [None; 2]);
    // Later commits, with aborts between them, use up the coordinator's capacity for outcomes.
    world.crash_and_alter(
        |_, _| TornWrite::Nothing,
        |shard| {
            for topic in shard.topics.values_mut() {
                for last in (second.1 + 2..).step_by(2).take(OUTCOMES_MAX - 2) {
                    topic.change_transactions(&TxnStateChange::CommittedNumbers {
                        first: last,
                        last,
                    });
                }
            }
        },
    );
    assert_eq!(commit(&mut world, slowest), None);
    world.restart();
    assert_eq!(commit(&mut world, slow), None);
    let forgotten = Some(ServerError::TransactionNotFound);
    for load in [LOADS[0], LOADS[2]] {
        load(&mut world);
        let repeated = [slowest, slow, first, second].map(|id| commit(&mut world, id));
        assert_eq!(repeated, [None, None, forgotten, forgotten]);
        assert_eq!(world.lapses(DroppedGuaranteeReason::TransactionOutcomes), 2);
    }
}

#[test]
fn abandoned_non_persistent_chunked_messages_are_forgotten_before_one_that_goes_on() {
    let (world, topic) = (&mut World::default(), "non-persistent://public/default/t");
    let mut client = ScriptedClient::producing(world, 0, topic);
    (1..=2).for_each(|id| client.consume(world, topic, "s", true, id, 2000));
    let abandoned = |range: std::ops::Range<u32>| range.map(|n| (n.to_string(), 0));
    let live = |range: std::ops::Range<i32>| range.map(|id| ("live".to_owned(), id));
    let chunks = live(0..1).chain(abandoned(0..1000)).chain(live(1..2));
    for (uuid, id) in chunks.chain(abandoned(1000..1030)).chain(live(2..50)) {
        client.send_metadata(world, crate::jobs::chunk(&uuid, id, 50), uuid.as_bytes());
        world.run_until_idle();
    }
    let mut got = client.deliveries(world);
    assert!(got.iter().any(|(consumer, _)| *consumer == 2));
    got.retain(|(_, text)| text == "live");
    assert_eq!(got, vec![(1, "live".to_owned()); 50]);
    let lapses = world.lapses(DroppedGuaranteeReason::ChunkedMessages);
    assert_eq!(lapses, 1031 - 1024);
}

#[test]
fn a_message_that_a_consumer_discards_is_reported() {
    let (mut world, topic, mut client) = World::default().with_producer(1);
    client.consume(&mut world, &topic, "s", true, 1, 10);
    client.publish_many(&mut world, 0..2, "m");
    for (got, error) in client.messages(&mut world).iter().zip([None, Some(0)]) {
        let mut command = say::ack(1, vec![got.id()], false, None);
        command.ack.as_mut().unwrap().validation_error = error;
        client.say(&mut world, &command);
    }
    assert_eq!(client.consumer_stats(&mut world, 1).msg_backlog, Some(0));
    assert_eq!(world.lapses(DroppedGuaranteeReason::DiscardedMessages), 1);
}

#[test]
fn closed_producers_beyond_the_bound_of_a_connection_are_reported() {
    let config = SimulatedBrokerConfig {
        audits: false,
        ..SimulatedBrokerConfig::sized(1, 1)
    };
    let (mut world, topic, mut client) = World::new(config).with_client(0);
    let mut close = |ids: std::ops::Range<u64>| {
        let opening = ids.flat_map(|id| say::bytes(&say::producer(&topic, id, id, None)));
        world.feed(client.peer, &Vec::from_iter(opening));
        world.run_until_idle();
        world.expect_done(&topic, TopicRequest::Unload);
        client.discard(&mut world);
        world.lapses(DroppedGuaranteeReason::ClosedProducers)
    };
    assert!((0..50_000).step_by(100).all(|id| close(id..id + 100) == 0));
    // An id that is already remembered needs no extra capacity, and one eviction frees capacity for
    // many ids.
    assert_eq!([0..1, 50_000..50_001, 50_001..50_100].map(close), [0, 1, 1]);
}
