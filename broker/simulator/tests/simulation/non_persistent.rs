//! Non-persistent topics: which consumer receives an entry, what is dropped, and what state remains.

use vela_engine::{PerCoreMetadataCache, Settings, name::TopicName};
use vela_log::wal::Wal;
use vela_proto::ServerError;
use vela_proto::base_command::Type;
use vela_proto::command_get_topics_of_namespace::Mode;
use vela_proto::command_subscribe::SubType;

use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::{SimulatedBrokerConfig, World};

const TYPES: [SubType; 4] = [
    SubType::Exclusive,
    SubType::Failover,
    SubType::Shared,
    SubType::KeyShared,
];

/// A non-persistent topic on a core.
fn topic_on(world: &World, core: u16) -> String {
    (0..)
        .map(|i| format!("non-persistent://public/default/v-{i}"))
        .find(|name| world.home(name).0 == core)
        .unwrap()
}

fn world(change: impl Fn(&mut Settings)) -> (World, String, ScriptedClient) {
    let mut world = World::with_settings(change);
    let topic = topic_on(&world, 1);
    let client = ScriptedClient::producing(&mut world, 0, &topic);
    (world, topic, client)
}

/// Sends numbered messages and checks their receipts.
fn send(client: &mut ScriptedClient, world: &mut World, numbers: std::ops::Range<u64>) {
    let mut last = (0, 0);
    for n in numbers {
        let (sequence, ledger, entry) = client.publish(world, 1, n, &n.to_string());
        assert_eq!(sequence, n);
        assert!(last < (ledger, entry) && entry != u64::MAX);
        last = (ledger, entry);
    }
}

fn dropped(world: &World) -> u64 {
    world.totals().counters.messages_dropped
}

/// Two permits, four messages: two arrive, two are dropped, and nothing is in the log.
#[test]
fn credit_is_looked_at_before_every_entry() {
    for kind in TYPES {
        let (mut world, topic, mut client) = world(|_| {});
        client.join(&mut world, &topic, kind, 7, "x");
        send(&mut client, &mut world, 0..1);
        assert_eq!(dropped(&world), 1, "{kind:?}: nobody has credit yet");
        client.flow(&mut world, 7, 2);
        send(&mut client, &mut world, 1..5);
        let got = client.messages(&mut world);
        let texts: Vec<_> = got.iter().map(|m| m.text()).collect();
        assert_eq!(texts, ["1", "2"], "{kind:?}");
        assert!(got.is_sorted_by(|a, b| (a.ledger, a.entry) < (b.ledger, b.entry)));
        for message in &got {
            let rest = (message.redelivery_count, message.permits, message.epoch);
            assert_eq!(rest, (0, Some(1), None));
        }
        assert_eq!(dropped(&world), 3);
        // Later credit does not recover dropped messages.
        client.flow(&mut world, 7, 10);
        assert!(client.messages(&mut world).is_empty());
        let stats = client.consumer_stats(&mut world, 7);
        assert_eq!(
            (stats.available_permits, stats.unacked_messages),
            (Some(10), Some(0))
        );
        assert_eq!(stats.msg_backlog, Some(0));
        for shard in 0..world.config.shards {
            assert!(world.wal(shard).next_seq() <= 1, "nothing is logged");
        }
        client.close_consumer(&mut world, 7);
        world.cut(client.peer);
        world.run_until_idle();
        assert_eq!(world.retained_bytes(), 0);
    }
}

#[test]
fn a_batch_larger_than_the_credit_is_owed() {
    for kind in TYPES {
        let (mut world, topic, mut client) = world(|_| {});
        client.join(&mut world, &topic, kind, 7, "x");
        client.flow(&mut world, 7, 5);
        for i in 0..2 {
            client.send_batch(&mut world, 1, i, 10, &format!("b{i}"));
            client.receipt(&mut world);
        }
        let got = client.messages(&mut world);
        assert_eq!((got.len(), got[0].permits), (1, Some(10)));
        assert_eq!(dropped(&world), 10);
        let stats = client.consumer_stats(&mut world, 7);
        assert_eq!(stats.available_permits, Some(-5_i64 as u64));
        client.flow(&mut world, 7, 6);
        client.send_batch(&mut world, 1, 2, 10, "b2");
        assert_eq!(client.texts(&mut world), ["b2"]);
    }
}

#[test]
fn every_subscription_gets_its_own_and_one_without_credit_holds_nobody_up() {
    let (mut world, topic, mut client) = world(|_| {});
    for (id, name) in [(7, "a"), (8, "b")] {
        client.subscribe(&mut world, &topic, name, true, id);
    }
    client.flow(&mut world, 8, 10);
    send(&mut client, &mut world, 0..3);
    let all = |id: u64| (0..3).map(move |n| (id, n.to_string()));
    assert_eq!(
        client.deliveries(&mut world),
        all(8).collect::<Vec<_>>(),
        "and nothing for 7"
    );
    assert_eq!(dropped(&world), 3);
}

#[test]
fn shared_consumers_take_turns_entry_by_entry() {
    let (mut world, topic, mut client) = world(|_| {});
    for (id, permits) in [(7, 3), (8, 100)] {
        client.join(&mut world, &topic, SubType::Shared, id, "x");
        client.flow(&mut world, id, permits);
    }
    send(&mut client, &mut world, 0..8);
    let ids: Vec<u64> = client.deliveries(&mut world).iter().map(|m| m.0).collect();
    assert_eq!(ids, [7, 8, 7, 8, 7, 8, 8, 8]);
    assert_eq!(dropped(&world), 0);
}

/// A key belongs to one consumer: if that consumer has no credit, the key's messages are dropped even if others have
/// some.
#[test]
fn keys_stay_with_their_consumer() {
    let (mut world, topic, mut client) = world(|_| {});
    for (id, name) in [(7, "a"), (8, "b")] {
        client.join(&mut world, &topic, SubType::KeyShared, id, name);
        client.flow(&mut world, id, 1000);
    }
    let mut owners = std::collections::BTreeMap::new();
    for n in 0..60_u64 {
        let key = format!("k{}", n % 10);
        client.publish_keyed(&mut world, n, &key, &key);
        for (id, key) in client.deliveries(&mut world) {
            assert_eq!(*owners.entry(key).or_insert(id), id);
        }
    }
    assert_eq!((owners.len(), dropped(&world)), (10, 0));
    let both: std::collections::BTreeSet<_> = owners.values().collect();
    assert_eq!(both.len(), 2, "{owners:?}");
    // The second consumer reconnects without credit: the messages of its keys are dropped.
    client.close_consumer(&mut world, 8);
    client.join(&mut world, &topic, SubType::KeyShared, 9, "b");
    for (n, (key, owner)) in (100..).zip(&owners) {
        client.publish_keyed(&mut world, n, key, "x");
        let got = client.deliveries(&mut world).len();
        assert_eq!(got, usize::from(*owner == 7), "{key}");
    }
    let theirs = owners.values().filter(|owner| **owner == 8).count();
    assert_eq!(dropped(&world), theirs as u64);
}

/// The previous consumer has no unacknowledged messages, so a change takes effect at once.
#[test]
fn failover_does_not_wait() {
    let (mut world, topic, mut client) = world(|_| {});
    for (id, priority) in [(7, 0), (8, 1)] {
        let mut subscribe = say::subscribe(&topic, "s", false, id, client.request());
        subscribe.sub_type = SubType::Failover as i32;
        subscribe.priority_level = Some(priority);
        client.subscribe_with(&mut world, subscribe);
        client.flow(&mut world, id, 10);
        let told = client.expect(&mut world, Type::ActiveConsumerChange);
        let told = told.command.active_consumer_change.unwrap();
        assert_eq!((told.consumer_id, told.is_active), (id, Some(id == 7)));
    }
    send(&mut client, &mut world, 0..1);
    assert_eq!(client.deliveries(&mut world), [(7, "0".to_owned())]);
    client.close_consumer(&mut world, 7);
    let told = client.expect(&mut world, Type::ActiveConsumerChange);
    let told = told.command.active_consumer_change.unwrap();
    assert_eq!((told.consumer_id, told.is_active), (8, Some(true)));
    send(&mut client, &mut world, 1..2);
    assert_eq!(client.deliveries(&mut world), [(8, "1".to_owned())]);
    assert_eq!(dropped(&world), 0);
}

#[test]
fn acks_seeks_and_questions() {
    for kind in TYPES {
        let (mut world, topic, mut client) = world(|_| {});
        client.join(&mut world, &topic, kind, 7, "x");
        client.flow(&mut world, 7, 10);
        send(&mut client, &mut world, 0..2);
        assert_eq!(client.messages(&mut world).len(), 2);
        client.inbox.clear();
        client.ack(&mut world, 7, vec![say::id(0, 0)], false);
        client.ack(&mut world, 7, vec![say::id(5, 9)], true);
        client.say(&mut world, &say::redeliver(7, vec![], Some(1)));
        client.say(&mut world, &say::redeliver(7, vec![say::id(0, 0)], None));
        client.expect_silence(&mut world);
        client.say(&mut world, &say::seek_id(7, 70, say::id(0, 0)));
        client.success(&mut world, 70);
        client.say(&mut world, &say::seek_time(7, 71, 5));
        client.success(&mut world, 71);
        client.say(&mut world, &say::last_message_id(7, 72));
        assert_eq!(
            client.error(&mut world, 72).0,
            ServerError::UnknownError,
            "as Pulsar has it"
        );
        // The consumer is still connected and keeps its remaining credit.
        send(&mut client, &mut world, 2..3);
        assert_eq!(client.texts(&mut world), ["2"]);
        let stats = client.consumer_stats(&mut world, 7);
        assert_eq!(stats.available_permits, Some(7));
        client.say(&mut world, &say::unsubscribe(7, 73, false));
        client.success(&mut world, 73);
        assert_eq!(world.totals().subscriptions, 0);
    }
}

#[test]
fn subscriptions_end_with_their_last_consumer_and_topics_when_unused_for_long() {
    let (mut world, topic, mut client) = world(|_| {});
    for id in [7, 8] {
        client.join(&mut world, &topic, SubType::Shared, id, "x");
    }
    client.close_consumer(&mut world, 7);
    assert_eq!(world.totals().subscriptions, 1);
    client.close_consumer(&mut world, 8);
    assert_eq!(
        (world.totals().subscriptions, world.totals().topics),
        (0, 1)
    );
    // The name can be reused with another type. The topic is inactive only once its producer has closed too.
    client.join(&mut world, &topic, SubType::KeyShared, 9, "x");
    client.close_consumer(&mut world, 9);
    for _ in 0..20 {
        world.advance(10_000);
        client.say(&mut world, &say::pong());
        world.run_until_idle();
    }
    assert_eq!(world.totals().topics, 1);
    world.cut(client.peer);
    world.run_until_idle();
    for _ in 0..13 {
        world.elapse(10_000);
    }
    assert_eq!(world.totals().topics, 0);
    // The topic is created again.
    ScriptedClient::producing(&mut world, 0, &topic);
    assert_eq!(world.totals().topics, 1);
    world.restart();
    assert_eq!(world.totals().topics, 0);
}

#[test]
fn unused_topics_stay_where_the_setting_says_so() {
    let (mut world, _, client) = world(|settings| {
        settings.policies.inactive.delete = false;
    });
    world.cut(client.peer);
    for _ in 0..20 {
        world.elapse(60_000);
    }
    assert_eq!(world.totals().topics, 1);
}

/// Too many unanswered SENDs on a connection: the excess is dropped and gets receipts without a position, in order.
#[test]
fn too_many_unanswered_sends_are_dropped() {
    let (mut world, topic, mut client) = world(|settings| {
        settings.max_concurrent_non_persistent_message_per_connection = 2;
    });
    client.join(&mut world, &topic, SubType::Shared, 7, "x");
    client.flow(&mut world, 7, 100);
    world.run_until_idle();
    for n in 0..6 {
        client.send(&mut world, 1, n, &n.to_string());
    }
    const NONE: u64 = u64::MAX;
    for n in 0..6 {
        let (sequence, ledger, entry) = client.receipt(&mut world);
        let expected = if n < 3 { n } else { NONE };
        assert_eq!((sequence, ledger == NONE, entry), (n, n >= 3, expected));
    }
    assert_eq!(client.texts(&mut world), ["0", "1", "2"]);
    assert_eq!(dropped(&world), 3);
    send(&mut client, &mut world, 6..7);
    assert_eq!(client.texts(&mut world), ["6"]);
}

/// A consumer that does not read gets one window of entries and the rest is dropped: the publisher continues, and
/// memory stays bounded. Only the entries are retained, not the buffers that they were received in.
#[test]
fn a_consumer_that_does_not_read_is_given_a_window() {
    for size in [3_000, 10_000, 400_000] {
        let (mut world, topic, mut client) = world(|_| {});
        let mut slow = ScriptedClient::connect(&mut world, 1);
        slow.subscribe(&mut world, &topic, "s", true, 7);
        world.conns[slow.peer.0].stuck = true;
        slow.flow(&mut world, 7, 1_000_000);
        let text = "z".repeat(size);
        let count = 3_000_000 / size as u64;
        client.publish_many(&mut world, 0..count, &text);
        let held = dropped(&world);
        assert!(held > count / 2, "{held} of {count} were dropped");
        let retained = world.retained_bytes();
        assert!(retained < 2 << 20, "{retained} bytes at {size}");
        world.conns[slow.peer.0].stuck = false;
        let got = slow.messages(&mut world);
        assert_eq!(got.len() as u64, count - held);
        assert!(got.iter().all(|m| m.payload.len() == size));
        // Delivery resumes when the window is free.
        client.send(&mut world, 1, count, "y");
        assert_eq!(slow.texts(&mut world), ["y"]);
        world.cut(client.peer);
        world.cut(slow.peer);
        world.run_until_idle();
        assert_eq!(world.retained_bytes(), 0);
    }
}

/// No answer waits for the disk.
#[test]
fn a_log_that_cannot_be_written_does_not_matter() {
    let (mut world, topic, mut client) = world(|_| {});
    let persistent = topic.replace("non-persistent", "persistent");
    for shard in 0..world.config.shards {
        world.break_disk(shard);
    }
    for core in 0..2 {
        // Something has to be written for the fault to show.
        let other = world.topic_on(core, "broken");
        client.say(
            &mut world,
            &say::producer(&other, 50 + u64::from(core), 500, None),
        );
    }
    client.say(&mut world, &say::producer(&persistent, 60, 501, None));
    world.run_until_idle();
    client.inbox.clear();
    for kind in TYPES {
        client.join(&mut world, &topic, kind, 7, "x");
        client.flow(&mut world, 7, 10);
        send(&mut client, &mut world, 0..1);
        assert_eq!(client.texts(&mut world), ["0"]);
        client.inbox.clear();
        client.ack(&mut world, 7, vec![say::id(0, 0)], false);
        client.close_consumer(&mut world, 7);
    }
    client.close_producer(&mut world, 1);
    client.producer(&mut world, &topic, 2);
}

#[test]
fn what_does_not_exist_for_them() {
    let (mut world, topic, mut client) = world(|settings| {
        settings.policies.deduplication = true;
        settings.policies.delayed.max_ms = Some(1);
        settings.policies.auto_subscriptions = false;
    });
    let request = client.request();
    let mut compacted = say::subscribe(&topic, "s", false, 7, request);
    compacted.read_compacted = Some(true);
    client.send_subscribe(&mut world, compacted);
    client.expect_error(&mut world, request, ServerError::NotAllowedError);
    // A repeated sequence id is treated as a new message, and a reader and a consumer can share a
    // subscription name.
    let mut reader = say::subscribe(&topic, "s", true, 7, client.request());
    reader.durable = Some(false);
    client.subscribe_with(&mut world, reader);
    client.consume(&mut world, &topic, "s", true, 8, 10);
    for _ in 0..2 {
        send(&mut client, &mut world, 5..6);
    }
    assert_eq!(client.texts(&mut world), ["5", "5"]);
    let ended = world.terminate(&topic);
    assert_eq!(
        ended,
        Some(Err(
            r#"Failed("the topic was not terminated: it is not persistent")"#.into()
        ))
    );
}

#[test]
fn access_modes_and_their_epochs_live_in_memory() {
    let (mut world, topic, mut client) = world(|_| {});
    client.close_producer(&mut world, 1);
    for (id, epoch) in [(2, 0), (3, 1), (4, 2)] {
        let request = client.request();
        let mut command = say::producer(&topic, id, request, None);
        // Fencing: the producer replaces the previous one.
        command.producer.as_mut().unwrap().producer_access_mode = Some(3);
        client.say(&mut world, &command);
        let opened = client.producer_success(&mut world);
        assert_eq!(opened.topic_epoch, Some(epoch));
    }
    for shard in 0..world.config.shards {
        assert!(world.wal(shard).next_seq() <= 1, "nothing is logged");
    }
}

fn partitions(
    client: &mut ScriptedClient,
    world: &mut World,
    topic: &str,
    auto: bool,
) -> (Option<u32>, Option<i32>) {
    let request = say::partitioned_metadata(topic, client.request(), Some(auto));
    client.say(world, &request);
    let answer = client.expect(world, Type::PartitionedMetadataResponse);
    let answer = answer.command.partition_metadata_response.unwrap();
    (answer.partitions, answer.error)
}

fn list(client: &mut ScriptedClient, world: &mut World, mode: Mode) -> Vec<String> {
    let request = say::list_topics(client.request(), |list| list.set_mode(mode));
    client.say(world, &request);
    let answer = client.expect(world, Type::GetTopicsOfNamespaceResponse);
    answer
        .command
        .get_topics_of_namespace_response
        .unwrap()
        .topics
}

#[test]
fn partitions_and_lists() {
    let (mut world, topic, mut client) = world(|_| {});
    let gone = Some(ServerError::TopicNotFound as i32);
    assert_eq!(
        partitions(&mut client, &mut world, &topic, false),
        (Some(0), None)
    );
    let missing = "non-persistent://public/default/missing";
    assert_eq!(
        partitions(&mut client, &mut world, missing, true),
        (Some(0), None)
    );
    assert_eq!(partitions(&mut client, &mut world, missing, false).1, gone);
    let base = "non-persistent://public/default/parts";
    let name = TopicName::parse(base).unwrap();
    let (key, value) = PerCoreMetadataCache::partitioned_entry(&name, 3);
    world.apply_metadata(&key, &value);
    assert_eq!(
        partitions(&mut client, &mut world, base, false),
        (Some(3), None)
    );
    for (name, error) in [
        (base.to_owned(), ServerError::NotAllowedError),
        (format!("{base}-partition-3"), ServerError::NotAllowedError),
        (
            format!("{missing}-partition-0"),
            ServerError::NotAllowedError,
        ),
    ] {
        let request = client.request();
        client.say(&mut world, &say::producer(&name, 20, request, None));
        assert_eq!(client.error(&mut world, request).0, error, "{name}");
    }
    let part = format!("{base}-partition-2");
    client.producer(&mut world, &part, 21);
    let persistent = world.topic_on(0, "p");
    client.producer(&mut world, &persistent, 22);
    let non_persistent = vec![part, topic];
    assert_eq!(
        list(&mut client, &mut world, Mode::NonPersistent),
        non_persistent
    );
    assert_eq!(
        list(&mut client, &mut world, Mode::Persistent),
        std::slice::from_ref(&persistent)
    );
    assert_eq!(
        list(&mut client, &mut world, Mode::All),
        [vec![persistent], non_persistent].concat()
    );
}

#[test]
fn a_first_use_may_make_a_partitioned_topic() {
    let (mut world, _, mut client) = world(|settings| {
        settings.policies.auto_creation.partitions = 4;
    });
    let base = "non-persistent://public/default/parts";
    assert_eq!(
        partitions(&mut client, &mut world, base, true),
        (Some(4), None)
    );
    let key = "partitioned/non-persistent/public/default/parts";
    assert_eq!(world.metadata(key).as_deref(), Some(&b"4"[..]));
    client.producer(&mut world, &format!("{base}-partition-3"), 2);
}

#[test]
fn either_domain_can_be_switched_off() {
    for non_persistent in [true, false] {
        let mut config = SimulatedBrokerConfig::default();
        config.settings.enable_non_persistent_topics = !non_persistent;
        config.settings.enable_persistent_topics = non_persistent;
        let mut world = World::new(config);
        let mut client = ScriptedClient::connect(&mut world, 0);
        let topics = [topic_on(&world, 0), world.topic_on(0, "p")];
        let (off, on) = match non_persistent {
            true => (&topics[0], &topics[1]),
            false => (&topics[1], &topics[0]),
        };
        client.producer(&mut world, on, 1);
        let request = client.request();
        client.say(&mut world, &say::producer(off, 2, request, None));
        client.expect_error(&mut world, request, ServerError::NotAllowedError);
        let subscribe = say::subscribe(off, "s", false, 7, 70);
        client.send_subscribe(&mut world, subscribe);
        client.expect_error(&mut world, 70, ServerError::NotAllowedError);
    }
}
