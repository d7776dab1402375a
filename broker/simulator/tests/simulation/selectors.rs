//! Selectors: each consumer gets exactly its messages, and no other message is lost.

mod catching_up;
mod runs;

use std::ops::Range;

use vela_codec::batch::{BatchReader, BatchWriter};
use vela_engine::admin::{SubscriptionRequest, TopicRequest};
use vela_proto::command_subscribe::SubType;
use vela_proto::{CommandSubscribe, KeyValue, MessageMetadata, ServerError, SingleMessageMetadata};
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};
use vela_simulator::{SimulatedBrokerConfig, World};

const TOPIC: &str = "persistent://public/default/selected";

pub(crate) fn pair(key: &str, value: impl ToString) -> KeyValue {
    KeyValue {
        key: key.into(),
        value: value.to_string(),
    }
}

pub(crate) fn selecting(selector: &str) -> Vec<KeyValue> {
    vec![pair("jms.filtering", true), pair("jms.selector", selector)]
}

fn world() -> World {
    World::with_settings(|it| (it.selectors_enabled, it.keep_alive_interval_seconds) = (true, 0))
}

/// One entry. Each message has its number as its payload, and as the property `n`.
pub(crate) fn entry(numbers: Range<u32>) -> (MessageMetadata, Vec<u8>) {
    let mut metadata = MessageMetadata {
        partition_key: Some(numbers.start.to_string()),
        ..Default::default()
    };
    if numbers.len() == 1 {
        metadata.properties.push(pair("n", numbers.start));
        return (metadata, numbers.start.to_string().into());
    }
    metadata.num_messages_in_batch = Some(numbers.len() as i32);
    let mut batch = BatchWriter::new(usize::MAX, usize::MAX);
    for n in numbers {
        let own = SingleMessageMetadata {
            properties: vec![pair("n", n)],
            ..Default::default()
        };
        batch.push(own, n.to_string().as_bytes()).unwrap();
    }
    (metadata, batch.finish().into())
}

fn publish(
    world: &mut World,
    topic: &str,
    entries: impl IntoIterator<Item = (MessageMetadata, Vec<u8>)>,
) {
    let mut producer = ScriptedClient::producing(world, 0, topic);
    for (metadata, payload) in entries {
        producer.send_metadata(world, metadata, &payload);
        producer.receipt(world);
    }
    world.cut(producer.peer);
}

/// Returns the batch index and number of each message that a client would hand to its application.
/// Their count is the delivery's cost in permits.
fn numbers(got: &DeliveredTestMessage) -> Vec<(usize, u32)> {
    let payloads = match got.batch {
        Some(count) => {
            Vec::from_iter(BatchReader::new(&got.payload, count).map(|it| it.unwrap().payload))
        }
        None => vec![&got.payload[..]],
    };
    let is_open = |index: usize| {
        got.ack_set.is_empty()
            || got
                .ack_set
                .get(index / 64)
                .is_some_and(|it| it >> (index % 64) & 1 == 1)
    };
    let all = payloads
        .iter()
        .map(|it| str::from_utf8(it).unwrap().parse().unwrap());
    let open = Vec::from_iter(all.enumerate().filter(|it| is_open(it.0)));
    assert_eq!(got.permits, Some(open.len() as u32));
    open
}

fn subscribe(topic: &str, selector: &str) -> CommandSubscribe {
    CommandSubscribe {
        metadata: selecting(selector),
        ..say::subscribe(topic, "s", true, 1, 1)
    }
}

fn join(world: &mut World, subscribe: CommandSubscribe) -> ScriptedClient {
    let mut client = ScriptedClient::connect(world, 0);
    client.subscribe_with(world, subscribe);
    client.flow(world, 1, 100_000);
    world.run_until_idle();
    client
}

fn received(world: &mut World, client: &mut ScriptedClient) -> Vec<u32> {
    world.pass(100, 1);
    Vec::from_iter(
        client
            .messages(world)
            .iter()
            .flat_map(numbers)
            .map(|it| it.1),
    )
}

#[test]
fn waiting_messages_are_judged_once_for_each_new_selector_and_never_at_rest() {
    let world = &mut world();
    let mut first = join(world, subscribe(TOPIC, "n = 0"));
    publish(world, TOPIC, (0..500).map(|n| entry(n..n + 1)));
    world.pass(60_000, 1000);
    let judged = |world: &mut World| world.stats(TOPIC).subscriptions["s"].filtered.rescheduled;
    assert_eq!((received(world, &mut first), judged(world)), (vec![0], 499));
    let mut second = join(world, subscribe(TOPIC, "n = 499"));
    assert_eq!(received(world, &mut second), [499]);
    join(world, subscribe(TOPIC, "n = 499"));
    first.say(world, &say::redeliver(1, Vec::new(), None));
    assert_eq!(
        (received(world, &mut first), judged(world)),
        (vec![0], 499 + 498)
    );
}

#[test]
fn a_batch_that_cannot_be_opened_is_delivered() {
    let world = &mut world();
    let mut client = join(
        world,
        CommandSubscribe {
            subscription_properties: selecting("FALSE"),
            ..subscribe(TOPIC, "")
        },
    );
    let mut entries = [(); 5].map(|()| entry(0..3));
    entries[1].0.encryption_keys.push(Default::default());
    entries[2].0.compression = Some(vela_proto::CompressionType::Zstd as i32);
    entries[3].0.num_messages_in_batch = Some(4);
    entries[4].0.num_messages_in_batch = Some(70_000);
    publish(world, TOPIC, entries);
    assert_eq!(
        Vec::from_iter(client.messages(world).iter().map(|it| it.entry)),
        [1, 2, 3, 4]
    );
    assert_eq!(world.stats(TOPIC).subscriptions["s"].backlog, 4);
}

#[test]
fn a_jms_consumer_gets_a_mixed_batch_whole() {
    let world = &mut world();
    let mut command = subscribe(TOPIC, "n = '1'");
    command.metadata.push(pair("jms.destination.type", "queue"));
    let mut client = join(world, command);
    publish(world, TOPIC, [entry(0..3), entry(3..6)]);
    assert_eq!(received(world, &mut client), [0, 1, 2]);
}

#[test]
fn a_non_persistent_batch_is_divided_between_its_consumers() {
    let (world, topic) = (&mut world(), &format!("non-{TOPIC}"));
    let mut clients = ["n < 2", "n BETWEEN 1 AND 3"].map(|it| join(world, subscribe(topic, it)));
    publish(world, topic, [entry(0..6), entry(6..7)]);
    assert_eq!(
        clients.each_mut().map(|it| received(world, it)),
        [[0, 1], [2, 3]]
    );
}

#[test]
fn a_new_selector_of_the_subscription_applies_to_what_waits() {
    let world = &mut world();
    join(world, subscribe(TOPIC, "FALSE"));
    publish(world, TOPIC, [entry(0..3), entry(3..6)]);
    let properties = selecting("n > 3").into_iter().map(|it| (it.key, it.value));
    let request = SubscriptionRequest::SetProperties(properties.collect());
    world.expect_done(
        TOPIC,
        TopicRequest::Subscription {
            name: "s".into(),
            request,
        },
    );
    assert_eq!(world.stats(TOPIC).subscriptions["s"].backlog, 1);
    let mut client = join(world, subscribe(TOPIC, ""));
    assert_eq!(received(world, &mut client), [4, 5]);
}

#[test]
fn a_selector_that_cannot_be_served_is_refused() {
    let world = &mut world();
    let assert_refused = |world: &mut World, command, why| {
        let mut client = ScriptedClient::connect(world, 0);
        client.send_subscribe(world, command);
        let (code, text) = client.error(world, 1);
        assert!(
            code == ServerError::NotAllowedError && text.contains(why),
            "{text}"
        );
    };
    let of_type = |it: SubType| CommandSubscribe {
        sub_type: it as i32,
        ..subscribe(TOPIC, "n < 0")
    };
    assert_refused(world, subscribe(TOPIC, "n = = 1"), "character 5");
    assert_refused(
        world,
        CommandSubscribe {
            subscription_properties: selecting("n ="),
            ..subscribe(TOPIC, "")
        },
        "character 4",
    );
    assert_refused(world, of_type(SubType::KeyShared), "order");
    assert_refused(
        world,
        CommandSubscribe {
            read_compacted: Some(true),
            ..of_type(SubType::Exclusive)
        },
        "readCompacted",
    );
    assert!(world.stats(TOPIC).subscriptions.is_empty());
    (0..257).for_each(|n| _ = join(world, subscribe(TOPIC, &format!("n = {}", n % 256))));
    assert_refused(world, of_type(SubType::Shared), "256");
}

#[test]
fn a_seek_into_an_excerpt_skips_only_the_consumers_own_messages() {
    let world = &mut world();
    let mut even = join(world, subscribe(TOPIC, "n % 2 = 0"));
    publish(world, TOPIC, [entry(0..6)]);
    let mut id = even.messages(world)[0].id();
    id.ack_set = vec![0b100];
    even.say(world, &say::seek_id(1, 9, id));
    world.run_until_idle();
    let mut all = join(world, subscribe(TOPIC, ""));
    assert_eq!(received(world, &mut all), [1, 3, 4, 5]);
}

#[test]
fn a_second_consumer_gives_a_replicated_subscription_no_selector() {
    for kind in [SubType::Exclusive, SubType::Shared] {
        let world = &mut world();
        let plain = CommandSubscribe {
            sub_type: kind as i32,
            replicate_subscription_state: Some(true),
            ..subscribe(TOPIC, "")
        };
        let mut first = join(world, plain.clone());
        let second = CommandSubscribe {
            subscription_properties: selecting("n = 1"),
            ..plain
        };
        ScriptedClient::connect(world, 0).say(world, &say::subscribe_command(second));
        world.run_until_idle();
        publish(world, TOPIC, [entry(0..3)]);
        assert_eq!(received(world, &mut first), [0, 1, 2]);
    }
}

#[test]
fn the_failures_of_one_part_of_a_batch_do_not_count_for_another() {
    let world = &mut world();
    let mut workers =
        [0, 1, 2].map(|it| (join(world, subscribe(TOPIC, &format!("n % 3 = {it}"))), 0));
    publish(world, TOPIC, [entry(0..6)]);
    for _ in 0..9 {
        for (client, deliveries) in &mut workers {
            for got in client.messages(world) {
                assert_eq!(got.redelivery_count, *deliveries);
                *deliveries += 1;
                match deliveries {
                    3 => client.ack_all(world, 1, &[got]),
                    _ => client.say(world, &say::redeliver(1, vec![got.id()], None)),
                }
            }
        }
    }
    assert_eq!(workers.map(|it| it.1), [3; 3]);
}

#[test]
fn a_prefetched_batch_comes_without_an_ack_set_after_a_wider_selector() {
    let world = &mut world();
    let narrow = CommandSubscribe {
        subscription_properties: selecting("n < 2"),
        ..subscribe(TOPIC, "")
    };
    let mut client = join(world, narrow);
    publish(world, TOPIC, [entry(0..6)]);
    assert_eq!(received(world, &mut client), [0, 1]);
    client.close_consumer(world, 1);
    let properties = selecting("n < 4").into_iter().map(|it| (it.key, it.value));
    let (name, request) = (
        "s".into(),
        SubscriptionRequest::SetProperties(properties.collect()),
    );
    world.expect_done(TOPIC, TopicRequest::Subscription { name, request });
    let mut client = join(world, subscribe(TOPIC, ""));
    let got = client.messages(world);
    assert_eq!((got[0].batch, got[0].ack_set.len()), (Some(4), 0));
    client.ack_all(world, 1, &got);
    let stats = world.stats(TOPIC);
    assert_eq!(
        (
            stats.subscriptions["s"].backlog,
            stats.discarded["selector"]
        ),
        (0, 2)
    );
}

#[test]
fn an_exclusive_consumer_keeps_no_memory_for_the_parts_that_it_has_finished() {
    let world = &mut world();
    let exclusive = CommandSubscribe {
        sub_type: SubType::Exclusive as i32,
        ..subscribe(TOPIC, "n = 0")
    };
    let mut client = join(world, exclusive.clone());
    publish(world, TOPIC, vec![entry(0..2); 1000]);
    let got = client.messages(world);
    for _ in 0..2 {
        (0..2).for_each(|_| client.ack_all(world, 1, &got));
        assert_eq!(world.stats(TOPIC).subscriptions["s"].backlog, 1000);
        assert!(world.account().held(vela_limiter::Kind::Deliveries) < 50_000);
        client.close_consumer(world, 1);
        client = join(world, exclusive.clone());
        assert!(received(world, &mut client).is_empty());
    }
}

#[test]
fn a_hung_worker_holds_only_its_own_messages() {
    for healthy in ["n % 10 > 0", ""] {
        let world = &mut world();
        let mut hung = join(world, subscribe(TOPIC, "n % 10 = 0"));
        publish(world, TOPIC, (0..5).map(|it| entry(10 * it..10 * it + 10)));
        assert_eq!(received(world, &mut hung), [0, 10, 20, 30, 40]);
        let mut client = join(world, subscribe(TOPIC, healthy));
        let got = client.messages(world);
        assert_eq!(got.iter().flat_map(numbers).count(), 45);
        client.ack_all(world, 1, &got);
        client.say(
            world,
            &say::ack(
                1,
                got.iter().map(DeliveredTestMessage::id).collect(),
                false,
                None,
            ),
        );
        client.close_consumer(world, 1);
        world.cut(hung.peer);
        let mut next = join(world, subscribe(TOPIC, ""));
        assert_eq!(received(world, &mut next), [0, 10, 20, 30, 40]);
    }
}

#[test]
fn a_go_consumer_gets_rising_ids_after_a_seek() {
    let world = &mut world();
    world.config.format = Some(vela_log::Format::NEWEST);
    world.restart_or_crash(true);
    let attach = |world: &mut World| {
        let mut client = ScriptedClient::connect_as(world, 0, "Pulsar Go v0.19.0");
        client.subscribe_with(world, subscribe(TOPIC, "n % 2 = 0"));
        client
    };
    let mut client = attach(world);
    publish(world, TOPIC, [entry(0..4), entry(4..5), entry(5..9)]);
    let first = client.receive(world, 1, 100)[0].id();
    client.say(world, &say::seek_id(1, 9, first));
    world.run_until_idle();
    world.restart_or_crash(false);
    let mut client = attach(world);
    let got = client.receive(world, 1, 100);
    assert!(got.len() == 3 && got.is_sorted_by_key(|it| it.entry));
    client.ack_all(world, 1, &got);
    let mut rest = join(world, subscribe(TOPIC, ""));
    assert_eq!(received(world, &mut rest), [1, 3, 5, 7]);
}

#[test]
fn a_seek_to_the_id_of_another_part_skips_nothing() {
    for (library, selector) in ["test", "Pulsar Go v0.19.0"]
        .into_iter()
        .flat_map(|it| [(it, ""), (it, "n > 0")])
    {
        let world = &mut world();
        join(world, subscribe(TOPIC, "n % 2 = 0"));
        publish(world, TOPIC, [entry(0..6)]);
        let mut client = ScriptedClient::connect_as(world, 0, library);
        client.subscribe_with(world, subscribe(TOPIC, selector));
        let mut id = client.receive(world, 1, 100)[0].id();
        id.ack_set = vec![0b110];
        client.say(world, &say::seek_id(1, 9, id));
        if library == "test" {
            world.run_until_idle();
            let mut all = join(world, subscribe(TOPIC, ""));
            assert_eq!(received(world, &mut all), [0, 1, 2, 3, 4, 5]);
        } else {
            assert_eq!(client.error(world, 9).0, ServerError::NotAllowedError);
        }
    }
}

#[test]
fn chunks_keep_their_order_while_their_worker_lacks_permits() {
    let world = &mut world();
    join(world, subscribe(TOPIC, "n = 1"));
    let mut client = ScriptedClient::connect(world, 0);
    client.subscribe_with(world, subscribe(TOPIC, "n = 0"));
    let chunk = |id| {
        let (whole, payload) = entry(0..1);
        (
            MessageMetadata {
                uuid: Some("u".into()),
                chunk_id: Some(id),
                num_chunks_from_msg: Some(4),
                ..whole
            },
            payload,
        )
    };
    publish(world, TOPIC, (0..2).map(chunk));
    let mut got = client.receive(world, 1, 1);
    publish(world, TOPIC, (2..4).map(chunk));
    got.extend(client.receive(world, 1, 10));
    assert_eq!(Vec::from_iter(got.iter().map(|it| it.entry)), [0, 1, 2, 3]);
}

/// Publishes chunked messages that exceed the cache, and returns the number of chunks of each.
fn publish_chunked(world: &mut World, rng: &mut Rng) -> Vec<usize> {
    let counts = Vec::from_iter((0..12).map(|_| rng.range(1, 4) as usize));
    for (number, count) in counts.iter().enumerate() {
        let chunks = (0..*count).map(|index| {
            let metadata = MessageMetadata {
                properties: vec![pair("n", number)],
                ..crate::jobs::chunk(&number.to_string(), index as i32, *count as i32)
            };
            (metadata, format!("{number:01500}").into_bytes())
        });
        publish(world, TOPIC, chunks);
    }
    counts
}

#[test]
fn a_late_acknowledgment_takes_all_chunks_of_a_message_or_none() {
    let number = |it: &DeliveredTestMessage| it.text().parse::<usize>().unwrap();
    for seed in seeds(200) {
        let (rng, mut config) = (&mut Rng::new(seed), SimulatedBrokerConfig::small_cache());
        config.settings.selectors_enabled = true;
        let world = &mut World::new(config);
        let kind = rng.pick(&[SubType::Exclusive, SubType::Shared]).unwrap();
        let library = rng.pick(&["Pulsar-Java-v4.2.4", "test"]).unwrap();
        let open = |world: &mut World| {
            let mut client = ScriptedClient::connect_as(world, 0, library);
            let mut command = subscribe(TOPIC, "n >= 0");
            command.set_sub_type(kind);
            client.subscribe_with(world, command);
            client
        };
        let mut client = open(world);
        let counts = publish_chunked(world, rng);
        let got = client.receive(world, 1, 100);
        assert_eq!(got.len(), counts.iter().sum::<usize>());
        client.close_consumer(world, 1);

        let mut client = open(world);
        client.flow(world, 1, rng.range(1, 20) as u32);
        (0..rng.below(60)).for_each(|_| world.random_step(rng));
        let is_done = Vec::from_iter(counts.iter().map(|_| !rng.one_in(4)));
        let done = got.iter().filter(|it| is_done[number(it)]);
        let ack = say::ack(1, done.map(DeliveredTestMessage::id).collect(), false, None);
        client.listen(world);
        let earlier = client.inbox.len();
        client.say(world, &ack);
        // The client acknowledges again each message that it completes after that ACK.
        let again = client.receive(world, 1, 100);
        for n in (0..counts.len()).filter(|n| is_done[*n]) {
            let chunks = Vec::from_iter(again.iter().filter(|it| number(it) == n));
            if chunks.len() == counts[n] && again[earlier..].iter().any(|it| number(it) == n) {
                client.ack(world, 1, chunks.iter().map(|it| it.id()).collect(), false);
            }
        }
        client.close_consumer(world, 1);

        let left = open(world).receive(world, 1, 100);
        for (n, count) in counts.into_iter().enumerate() {
            let left = left.iter().filter(|it| number(it) == n).count();
            let expected = if is_done[n] { 0 } else { count };
            assert_eq!(left, expected, "seed {seed}: the chunks of message {n}");
        }
    }
}
