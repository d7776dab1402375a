//! Tests of scalable topics. Each test starts its own Vela broker.

use crate::harness::{Broker, BrokerProcess, broker, eventually, in_time, run_alone};
use crate::traffic::*;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;
use vela_client::{
    AccessMode, Client, CompressionType, Consumer, ConsumerBuilder, DeadLetterPolicy, Error,
    Producer, RoutingMode, StartPosition, SubscriptionType, schema,
};

const TOPIC: &str = "topic://public/default/t";
const KEYS: usize = 23;
const MEMORY: u64 = 256 << 10;
const CHANGES: [&str; 7] = [
    "/split/0",
    "/split/1",
    "/merge/4/2",
    "/rebucket/5?bucketCount=8",
    "/merge/3/6",
    "/split/7",
    "/split/9",
];

fn run(scenario: impl AsyncFnOnce(&Broker, Client)) {
    if broker().is_vela {
        let data = tempfile::tempdir().unwrap();
        let process = BrokerProcess::start(&data.path().join("data"), 0, &[]);
        run_alone(async { scenario(&process.broker, client_of(&process.broker).await).await });
    }
}

async fn client_of(broker: &Broker) -> Client {
    Client::builder(&broker.url)
        .memory_limit(MEMORY)
        .build()
        .await
        .unwrap()
}

fn call(broker: &Broker, method: &str, path: &str) {
    let (status, body) = broker.http(
        method,
        &format!("/admin/v2/scalable/public/default/t{path}"),
        "",
    );
    assert!(status < 300, "{path}: {status} {body}");
}

fn queue(client: &Client) -> ConsumerBuilder<Bytes> {
    client
        .consumer()
        .topic(TOPIC)
        .subscription("s")
        .subscription_type(SubscriptionType::Shared)
}

/// A producer that sends as fast as its memory limit allows, and a consumer.
struct Load {
    consumer: Consumer<Bytes>,
    stop: Arc<AtomicBool>,
    sending: JoinHandle<usize>,
    /// The message numbers, keyed by segment, ledger, entry and batch index. Child segments have
    /// higher ids than their parents.
    stored: BTreeMap<(u64, u64, u64, i32), usize>,
    seen: BTreeSet<usize>,
}

impl Load {
    async fn start(producer: Producer<Bytes>) -> Self {
        let consumer = queue(producer.client()).build().await.unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let sending = tokio::spawn(async move {
            let mut receipts = Vec::new();
            while !stopped.load(Ordering::SeqCst) {
                let number = receipts.len();
                let message = keyed(&format!("k{}", number % KEYS), format!("{number:030}"));
                receipts.push(producer.send(message).await.unwrap());
            }
            producer.close().await.unwrap();
            let count = receipts.len();
            for receipt in receipts {
                receipt.await.unwrap();
            }
            count
        });
        Self {
            consumer,
            stop,
            sending,
            stored: BTreeMap::new(),
            seen: BTreeSet::new(),
        }
    }

    /// Receives a message, and returns its segment.
    async fn receive(&mut self) -> u64 {
        let message = in_time("a message", self.consumer.receive()).await.unwrap();
        self.consumer.ack(&message).await.unwrap();
        let segment = message.topic().rsplit('-').next().unwrap().parse().unwrap();
        let (id, number) = (
            message.id(),
            str::from_utf8(message.payload()).unwrap().parse().unwrap(),
        );
        self.stored
            .insert((segment, id.ledger, id.entry, id.batch_index), number);
        self.seen.insert(number);
        segment
    }

    /// Receives until 100 messages have come from `segment` or later ones.
    async fn reach(&mut self, segment: u64) {
        for _ in 0..100 {
            while self.receive().await < segment {}
        }
    }

    async fn check(mut self) {
        self.stop.store(true, Ordering::SeqCst);
        let count = in_time("all receipts", &mut self.sending).await.unwrap();
        while self.seen.len() < count {
            self.receive().await;
        }
        let mut last = [None; KEYS];
        for (place, &number) in &self.stored {
            let before = last[number % KEYS].replace(number);
            assert!(
                before < Some(number),
                "{number} at {place:?} follows {before:?}"
            );
        }
        let memory = self.consumer.client().memory();
        assert_eq!(memory.used(), 0);
        assert!(memory.peak() <= MEMORY);
        assert!(!self.consumer.has_reached_end_of_topic());
    }
}

#[test]
#[ignore = "needs a broker"]
fn splits_and_merges_under_load_keep_each_message_and_the_order_of_keys() {
    for kind in 0..4 {
        run(async |broker, client| {
            let builder = client.producer(TOPIC);
            let builder = match kind {
                0 => builder,
                1 => builder.compression(CompressionType::Lz4).name("p"),
                2 => builder.batching(false),
                _ => builder
                    .batching(false)
                    .chunking(true)
                    .chunk_max_message_size(12),
            };
            let mut load = Load::start(builder.build().await.unwrap()).await;
            load.reach(0).await;
            for (change, child) in CHANGES.into_iter().zip([1, 3, 5, 6, 7, 8, 10]) {
                call(broker, "POST", change);
                load.reach(child).await;
            }
            load.check().await;
        });
    }
}

#[test]
#[ignore = "needs a broker"]
fn the_layout_is_followed_after_restarts() {
    if !broker().is_vela {
        return;
    }
    run_alone(async {
        let data = tempfile::tempdir().unwrap();
        let start = |port| {
            BrokerProcess::start(
                &data.path().join("data"),
                port,
                &["--broker-deduplication-enabled=true"],
            )
        };
        let mut process = start(0);
        let port = process
            .broker
            .url
            .rsplit(':')
            .next()
            .unwrap()
            .parse()
            .unwrap();
        let client = client_of(&process.broker).await;
        let producer = client.producer(TOPIC).name("p").build().await.unwrap();
        let mut load = Load::start(producer.clone()).await;
        load.reach(0).await;
        for (change, (signal, child)) in
            CHANGES
                .into_iter()
                .zip([("KILL", 1), ("TERM", 3), ("KILL", 5)])
        {
            process.end(signal);
            process = start(port);
            // Wait for all receipts first. After a merge, a message whose receipt was lost would be
            // stored twice.
            in_time("the receipts", producer.flush()).await.unwrap();
            call(&process.broker, "POST", change);
            load.reach(child).await;
        }
        load.check().await;
    });
}

#[test]
#[ignore = "needs a broker"]
fn a_consumer_that_was_away_gets_sealed_and_new_segments() {
    run(async |broker, client| {
        queue(&client).build().await.unwrap().close().await.unwrap();
        let producer = plain_producer(&client, TOPIC).await;
        let sent = numbers(30);
        for (change, payloads) in CHANGES.into_iter().zip(sent.chunks(10)) {
            publish(&producer, payloads).await;
            call(broker, "POST", change);
        }
        let mut consumer = queue(&client).build().await.unwrap();
        assert_eq!(consumer.topics(), [TOPIC]);
        for _ in 0..2 {
            let messages = take(&mut consumer, 30).await;
            assert_eq!(
                BTreeSet::from_iter(payloads(&messages)),
                sent.iter().cloned().collect()
            );
            let transaction = client
                .begin_transaction(Duration::from_secs(60))
                .await
                .unwrap();
            transaction.ack_all(&consumer, &messages).await.unwrap();
            transaction.commit().await.unwrap();
            consumer.seek(StartPosition::Earliest).await.unwrap();
        }
    });
}

#[test]
#[ignore = "needs a broker"]
fn a_waiting_consumer_without_a_receiver_queue_asks_the_children() {
    run(async |broker, client| {
        let consumer = queue(&client).receiver_queue_size(0).build().await.unwrap();
        let waiting = tokio::spawn(async move { consumer.receive().await });
        call(broker, "POST", "/split/0");
        publish(&plain_producer(&client, TOPIC).await, &numbers(1)).await;
        in_time("a message", waiting).await.unwrap().unwrap();
    });
}

#[test]
#[ignore = "needs a broker"]
fn retries_and_dead_letters_go_to_ordinary_topics_with_their_schema() {
    run(async |_, client| {
        let consumer = queue(&client).schema(schema::Text).enable_retry(true);
        let consumer = consumer
            .dead_letter_policy(DeadLetterPolicy::new(1))
            .build()
            .await
            .unwrap();
        let mut letters = subscribe(
            &client,
            "topic://public/default/t-s-DLQ",
            SubscriptionType::Shared,
        )
        .await;
        let producer = client
            .producer(TOPIC)
            .schema(schema::Text)
            .build()
            .await
            .unwrap();
        producer.send_and_wait("job").await.unwrap();
        for _ in 0..2 {
            let message = in_time("the job", consumer.receive()).await.unwrap();
            consumer
                .reconsume_later(&message, Duration::ZERO)
                .await
                .unwrap();
        }
        let letter = take(&mut letters, 1).await.remove(0);
        assert_eq!(letter.topic(), "persistent://public/default/t-s-DLQ");
        assert_eq!(
            letter.property("REAL_TOPIC"),
            Some("segment://public/default/t/0000-ffff-0")
        );
        client.schema("t-s-RETRY", None).await.unwrap();
    });
}

#[test]
#[ignore = "needs a broker"]
fn a_migrated_topic_delivers_its_partitions_too() {
    run(async |broker, client| {
        broker.create_partitions("persistent://public/default/t", 2);
        let old = plain_producer(&client, "t").await;
        publish(&old, &numbers(4)).await;
        old.close().await.unwrap();
        refused(client.producer(TOPIC).build().await, "not a scalable topic");
        call(broker, "POST", "/migrate");
        publish(&plain_producer(&client, TOPIC).await, &numbers(4)).await;
        let mut consumer = subscribe(&client, TOPIC, SubscriptionType::Shared).await;
        let messages = take(&mut consumer, 8).await;
        assert_eq!(
            BTreeSet::from_iter(messages.iter().map(|it| it.topic())).len(),
            4
        );
    });
}

#[test]
#[ignore = "needs a broker"]
fn a_deleted_topic_ends_its_clients() {
    run(async |broker, client| {
        let producer = plain_producer(&client, TOPIC).await;
        let consumer = queue(&client).build().await.unwrap();
        call(broker, "DELETE", "?force=true");
        refused(
            in_time("the end", producer.send_and_wait("late")).await,
            "TopicNotFound",
        );
        refused(
            in_time("the end", consumer.receive()).await,
            "TopicNotFound",
        );
        eventually("free memory", || client.memory().used() == 0).await;
    });
}

#[track_caller]
fn refused<T>(result: Result<T, Error>, text: &str) {
    let error = result.err().expect("a refusal").to_string();
    assert!(error.contains(text), "{error}");
}

#[test]
#[ignore = "needs a broker"]
fn what_is_not_supported_is_refused() {
    run(async |_, client| {
        let producer = || client.producer(TOPIC);
        refused(
            producer().access_mode(AccessMode::Exclusive).build().await,
            "only with Shared",
        );
        refused(
            producer()
                .routing_mode(RoutingMode::SinglePartition)
                .build()
                .await,
            "use keys",
        );
        refused(client.reader(TOPIC).build().await, "not a reader");
        refused(
            queue(&client)
                .subscription_type(SubscriptionType::Failover)
                .build()
                .await,
            "only as a queue",
        );
        let (producer, consumer) = (
            producer().build().await.unwrap(),
            queue(&client).build().await.unwrap(),
        );
        let transaction = client
            .begin_transaction(Duration::from_secs(60))
            .await
            .unwrap();
        refused(
            transaction.send(&producer, "x").await,
            "outside of transactions",
        );
        let id = producer.send_and_wait("x").await.unwrap();
        refused(consumer.ack(id).await, "pass the message");
        refused(consumer.unsubscribe().await, "use DELETE");
        client.close();
        refused(in_time("the end", consumer.receive()).await, "closed");
        refused(producer.send("x").await, "closed");
    });
}
