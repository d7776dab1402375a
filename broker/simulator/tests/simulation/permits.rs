//! Conservation of permits: reused consumer ids, batches returned whole, limits of unacknowledged messages, holes. The
//! accounts of every subscription are audited after every turn of every world; these tests provide the corner cases.

use vela_test_support::memory::TornWrite;

use super::consume::filled;
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::{SimulatedBrokerConfig, World};

/// Available permits and unacknowledged messages of a consumer.
fn stats(client: &mut ScriptedClient, world: &mut World, consumer: u64) -> (i64, u64, bool) {
    let stats = client.consumer_stats(world, consumer);
    (
        stats.available_permits.unwrap() as i64,
        stats.unacked_messages.unwrap(),
        stats.blocked_consumer_on_unacked_msgs.unwrap(),
    )
}

/// SUBSCRIBE, FLOW and CLOSE_CONSUMER in one write, repeatedly, beside a consumer that stays. The sum of the balances
/// equals that consumer's balance.
#[test]
fn comers_and_goers_leave_no_permits_behind() {
    for core in [0, 1] {
        let (mut world, topic, mut client) = filled(&[]);
        client.consume(&mut world, &topic, "s", true, 7, 100);
        let other = ScriptedClient::connect(&mut world, core);
        for round in 0..200 {
            let request = 1000 + 2 * round;
            let subscribe = say::subscribe(&topic, "s", true, 9, request);
            other.send_subscribe(&mut world, subscribe);
            other.flow(&mut world, 9, 1000);
            other.say(&mut world, &say::close_consumer(9, request + 1));
            if round % 3 == 0 {
                // Credit after the close is ignored.
                other.flow(&mut world, 9, 1000);
            }
            if round % 7 == 0 {
                world.run_until_idle();
            }
        }
        world.run_until_idle();
        let home = world.home(&topic).0;
        let accounts = world.engine(home).audit().unwrap();
        assert_eq!(accounts.len(), 1);
        assert_eq!((accounts[0].balance, accounts[0].total), (100, 100));
        assert_eq!((accounts[0].granted, accounts[0].delivered), (100, 0));
    }
}

/// Connects consumer 7 with a receiver queue of this size. It has acknowledged half of the returned batch of 60.
fn with_half_a_batch(library: &str, queue: u32) -> (World, ScriptedClient, DeliveredTestMessage) {
    let (mut world, topic, mut producer) = filled(&[]);
    producer.send_batch(&mut world, 1, 0, 60, "b");
    producer.receipt(&mut world);
    let mut client = ScriptedClient::connect_as(&mut world, 0, library);
    client.consume(&mut world, &topic, "s", true, 7, queue);
    let batch = client.messages(&mut world).remove(0);
    client.flow(&mut world, 7, 60);
    let mut half = batch.id();
    half.ack_set = vec![(1 << 30) - 1];
    client.ack(&mut world, 7, vec![half], false);
    (world, client, batch)
}

/// Each client library, with the permits that it returns after receiving half of a batch of 60.
const RETURNED_PERMITS: [(&str, u32); 4] = [
    ("Pulsar-CPP-v4.2.0", 60),
    ("Pulsar Go v0.19.0", 60),
    ("Pulsar-Java-v4.2.4", 30),
    ("unknown", 30),
];

/// Tests a receiver queue of fixed size, and one that doubles in each round as an auto-scaled queue
/// does.
#[test]
fn after_partial_batches_the_balance_equals_the_receiver_queue() {
    for (library, returned) in RETURNED_PERMITS {
        for (mut queue, is_scaled) in [(1000, false), (1, true)] {
            let (mut world, mut client, batch) = with_half_a_batch(library, queue);
            for _ in 0..20 {
                client.say(&mut world, &say::redeliver(7, vec![batch.id()], None));
                assert_eq!(client.messages(&mut world)[0].permits, Some(30));
                let growth = if is_scaled { queue } else { 0 };
                client.flow(&mut world, 7, returned + growth);
                queue += growth;
                let expected = (i64::from(queue), 30, false);
                assert_eq!(stats(&mut client, &mut world, 7), expected, "{library}");
            }
        }
    }
}

/// A negative acknowledgment unblocks a consumer at once; acknowledgments unblock it at half the limit.
#[test]
fn a_nack_unblocks() {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.policies.max_unacked_per_consumer = 10;
    let (mut world, topic, mut client) = World::new(config).with_producer(1);
    for i in 0..12 {
        client.send(&mut world, 1, i, &format!("{i}"));
    }
    client.consume(&mut world, &topic, "s", true, 7, 10);
    let got = client.messages(&mut world);
    assert_eq!(got.len(), 10);
    client.flow(&mut world, 7, 7);
    assert_eq!(
        stats(&mut client, &mut world, 7),
        (0, 10, true),
        "parked permits do not show"
    );
    client.say(&mut world, &say::redeliver(7, vec![got[3].id()], None));
    let again = client.messages(&mut world);
    assert_eq!(
        again
            .iter()
            .map(|m| (m.text(), m.redelivery_count))
            .collect::<Vec<_>>(),
        [("3".to_owned(), 1)]
    );
    assert_eq!(stats(&mut client, &mut world, 7), (6, 10, true));
    // Another consumer acknowledges the messages: they are deducted from their holder.
    let mut other = ScriptedClient::connect(&mut world, 0);
    other.subscribe(&mut world, &topic, "s", true, 9);
    other.ack_all(&mut world, 9, &got[4..9]);
    assert_eq!(client.texts(&mut world), ["10", "11"]);
    assert_eq!(stats(&mut client, &mut world, 7), (4, 7, false));
}

/// At the broker's limit only subscriptions above their share are blocked; below half of the limit all resume.
#[test]
fn the_brokers_limit_stops_those_that_hold_much() {
    let mut config = SimulatedBrokerConfig::default();
    // With two cores, each gets a limit of 50.
    config.settings.max_unacked_messages_per_broker = 100;
    config
        .settings
        .max_unacked_messages_per_subscription_on_broker_blocked = 0.2;
    let mut world = World::new(config);
    assert_eq!(world.config.cores, 2);
    let topic = world.topic_on(1, "t");
    let mut client = ScriptedClient::producing(&mut world, 0, &topic);
    for i in 0..60 {
        client.send(&mut world, 1, i, &format!("{i}"));
    }
    for (id, name) in [(7, "much"), (8, "little")] {
        client.subscribe(&mut world, &topic, name, true, id);
    }
    assert_eq!(client.receive(&mut world, 8, 5).len(), 5);
    let much = client.receive(&mut world, 7, 1000);
    assert_eq!(much.len(), 45, "exactly up to the limit");
    // A subscription's share of the limit is 10, so one that holds less continues up to that.
    assert_eq!(
        client.receive(&mut world, 8, 1000).len(),
        6,
        "one more than its share stops it"
    );
    client.ack_all(&mut world, 7, &much[..31]);
    assert!(client.messages(&mut world).is_empty(), "25 are out");
    client.ack_all(&mut world, 7, &much[31..32]);
    let more = client.messages(&mut world);
    assert!(
        more.len() >= 20,
        "below half of the limit all go on: {}",
        more.len()
    );
    // Removing the limit releases the blocked subscriptions.
    world.configure(|settings| settings.max_unacked_messages_per_broker = 0);
    let rest = client.messages(&mut world);
    assert_eq!(much.len() + 5 + 6 + more.len() + rest.len(), 120);
}

/// With batch index acknowledgment disabled, a partial acknowledgment is ignored and the whole batch is redelivered.
#[test]
fn without_batch_index_acks_a_batch_is_whole() {
    for shared in [false, true] {
        let mut config = SimulatedBrokerConfig::default();
        config.settings.acknowledgment_at_batch_index_level_enabled = false;
        let (mut world, topic, mut client) = World::new(config).with_producer(1);
        client.send(&mut world, 1, 0, "a");
        client.send_batch(&mut world, 1, 1, 10, "b");
        client.consume(&mut world, &topic, "s", shared, 7, 11);
        let got = client.messages(&mut world);
        let mut part = got[1].id();
        part.ack_set = vec![0b11111];
        // A cumulative acknowledgment still covers the entries before the batch.
        client.ack(&mut world, 7, vec![part.clone()], !shared);
        client.ack(&mut world, 7, vec![part], false);
        client.flow(&mut world, 7, 11);
        client.say(&mut world, &say::redeliver(7, vec![], None));
        let again = client.messages(&mut world);
        let last = again.last().unwrap();
        assert_eq!((last.permits, last.ack_set.len()), (Some(10), 0));
        assert_eq!(again.len(), if shared { 2 } else { 1 });
    }
}

/// Sixty thousand holes between acknowledged messages survive a crash, from the log alone and from a checkpoint.
#[test]
fn holes_survive_a_restart() {
    const MESSAGES: u64 = 120_000;
    let mut config = SimulatedBrokerConfig::default();
    config.settings.policies.max_unacked_per_consumer = 0;
    config.settings.policies.max_unacked_per_subscription = 0;
    config.wal.uncommitted_bytes_max = 64 << 20;
    let mut world = World::new(config);
    let topic = world.topic_on(1, "t");
    let mut client = ScriptedClient::producing(&mut world, 1, &topic);
    client.consume(&mut world, &topic, "s", true, 7, 1_000_000);
    let mut even = Vec::new();
    for round in 0..MESSAGES / 1000 {
        for i in 0..1000 {
            client.send(&mut world, 1, round * 1000 + i, "x");
        }
        let got = client.messages(&mut world);
        client.inbox.clear();
        assert_eq!(got.len(), 1000);
        let odd: Vec<_> = got
            .iter()
            .filter(|m| m.entry % 2 == 1)
            .map(DeliveredTestMessage::id)
            .collect();
        even.extend(
            got.iter()
                .filter(|m| m.entry % 2 == 0)
                .map(|m| (m.ledger, m.entry)),
        );
        client.ack(&mut world, 7, odd, false);
    }
    assert_eq!(even.len(), 60_000);
    for _ in 0..2 {
        world.crash(|_, _| TornWrite::Nothing);
        let mut client = ScriptedClient::connect(&mut world, 1);
        client.consume(&mut world, &topic, "s", true, 7, 1_000_000);
        let got = client.messages(&mut world);
        let back: Vec<(u64, u64)> = got.iter().map(|m| (m.ledger, m.entry)).collect();
        assert!(
            back == even,
            "{} came back, {} were left",
            back.len(),
            even.len()
        );
    }
}

#[test]
fn discarded_batches_leave_a_consumer_the_permits_of_its_queue() {
    use vela_engine::PerCoreBrokerEngine;
    use vela_proto::command_ack::ValidationError::{DecompressionError, DecryptionError};
    let clients = [
        ("Pulsar-CPP-v4.2.0", DecryptionError, 1),
        ("Pulsar-Java-v5.0.1", DecompressionError, 1),
        ("Pulsar-Java-v5.0.1", DecryptionError, 60),
        ("Vela-Rust-v0.2.0", DecompressionError, 60),
        ("unknown", DecompressionError, 60),
    ];
    for (version, error, returned) in clients {
        for (shared, evicted) in [(true, 0), (false, 0), (false, u64::MAX)] {
            let (mut world, topic, mut producer) = filled(&[]);
            let mut client = ScriptedClient::connect_as(&mut world, 0, version);
            client.consume(&mut world, &topic, "s", shared, 7, 100);
            for number in 0..5 {
                producer.send_batch(&mut world, 1, 60 * number, 60, "b");
                producer.receipt(&mut world);
                let mut ack = say::ack(7, vec![client.messages(&mut world)[0].id()], false, None);
                ack.ack.as_mut().unwrap().set_validation_error(error);
                world.engine_mut(world.home(&topic).0).shrink_cache(evicted);
                client.say(&mut world, &ack);
                client.flow(&mut world, 7, returned);
                assert_eq!(stats(&mut client, &mut world, 7).0, 100, "{version}");
            }
        }
    }
}
