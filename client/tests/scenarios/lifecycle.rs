//! Tests of how producers and consumers start, reconnect and end.

use crate::harness::{BrokerProcess, broker, eventually, in_time, run, run_alone, topic};
use crate::traffic::*;
use bytes::Bytes;
use std::time::Duration;
use vela_client::{
    AccessMode, Consumer, Error, InitialPosition, RegexSubscriptionMode, StartPosition,
    SubscriptionType,
};

/// Starts a `receive`, and returns once it waits.
async fn waiting(
    consumer: &Consumer<Bytes>,
) -> tokio::task::JoinHandle<vela_client::Result<Bytes>> {
    let (consumer, (polled, is_polled)) = (consumer.clone(), tokio::sync::oneshot::channel());
    let task = tokio::spawn(async move {
        let (message, ()) = tokio::join!(consumer.receive(), async { polled.send(()).unwrap() });
        Ok(message?.payload().clone())
    });
    is_polled.await.unwrap();
    task
}

#[test]
#[ignore = "needs a broker"]
fn a_dropped_consumer_is_closed_after_its_acknowledgments() {
    run(async |broker| {
        let client = broker.client().await;
        let (topic, _) = filled(&client, "dropped").await;
        let own = broker.client().await;
        let consumer = own
            .consumer()
            .topic(&topic)
            .subscription("s")
            .consumer_name("dropped-one");
        let consumer = consumer.subscription_initial_position(InitialPosition::Earliest);
        let mut consumer = consumer
            .ack_group_time(Duration::from_secs(600))
            .build()
            .await
            .unwrap();
        let first = take(&mut consumer, 1).await;
        consumer.ack_all(&first).await.unwrap();
        drop((own, consumer));
        eventually("the consumer is gone", || {
            !broker.admin("GET", &topic, "stats").contains("dropped-one")
        })
        .await;
        let mut next = subscribe(&client, &topic, SubscriptionType::Exclusive).await;
        assert_eq!(payloads(&take(&mut next, 9).await), numbers(10)[1..]);
    });
}

#[test]
#[ignore = "needs a broker"]
fn a_closed_and_dropped_reader_releases_its_client() {
    run(async |broker| {
        let (topic, _) = filled(&broker.client().await, "released").await;
        let relay = tokio::net::TcpStream::connect(broker.url.trim_start_matches("pulsar://"));
        let (input, output) = relay.await.unwrap().into_split();
        let (near, mut far) = tokio::io::duplex(1 << 16);
        let carrying = tokio::spawn(async move {
            let mut broker = tokio::io::join(input, output);
            drop(tokio::io::copy_bidirectional(&mut far, &mut broker).await);
        });
        let (input, output) = tokio::io::split(near);
        let client = vela_client::Client::builder(&broker.url).connection(input, output);
        let client = client.build().await.unwrap();
        let reader = client.reader(&topic).start(StartPosition::Earliest);
        let mut reader = reader.build().await.unwrap();
        reader.next().await.unwrap();
        reader.close().await.unwrap();
        drop((client, reader));
        in_time("the end of the connection", carrying)
            .await
            .unwrap();
    });
}

#[test]
#[ignore = "needs a broker"]
fn detached_sends_outlive_their_producer_and_client() {
    run(async |broker| {
        let topic = topic("detached");
        let mut consumer =
            subscribe(&broker.client().await, &topic, SubscriptionType::Exclusive).await;
        let producer = batch_producer(&broker.client().await, &topic, 7).await;
        for payload in numbers(100) {
            producer.send(payload).await.unwrap().detach();
        }
        drop(producer);
        assert_eq!(payloads(&take(&mut consumer, 100).await), numbers(100));
    });
}

#[test]
#[ignore = "needs a broker"]
fn a_partitioned_producer_stays_closed() {
    run(async |broker| {
        let (client, topic) = (broker.client().await, topic("closed"));
        broker.create_partitions(&topic, 2);
        for lazy in [false, true] {
            let producer = client
                .producer(&topic)
                .lazy_start_partitioned_producers(lazy);
            let producer = producer.build().await.unwrap();
            producer.close().await.unwrap();
            assert_eq!(
                producer.send_and_wait("x").await,
                Err(Error::Closed("the producer"))
            );
        }
    });
}

#[test]
#[ignore = "needs a broker"]
fn a_partitioned_producer_stays_fenced() {
    run(async |broker| {
        let topic = topic("fenced");
        broker.create_partitions(&topic, 2);
        let lead = async || {
            let producer = broker.client().await.producer(&topic).batching(false);
            producer
                .access_mode(AccessMode::ExclusiveWithFencing)
                .build()
                .await
                .unwrap()
        };
        let (old, new) = (lead().await, lead().await);
        for _ in 0..6 {
            in_time("a fenced send", old.send_and_wait("old"))
                .await
                .unwrap_err();
            new.send_and_wait("new").await.unwrap();
        }
    });
}

#[test]
#[ignore = "needs a broker"]
fn a_panic_in_a_callback_spares_the_others() {
    run(async |broker| {
        let producer = batch_producer(&broker.client().await, &topic("panic"), 2).await;
        let (called, calls) = std::sync::mpsc::channel();
        producer.send_with("x", |_| panic!("intended")).unwrap();
        for _ in 0..3 {
            let called = called.clone();
            producer
                .send_with("x", move |result| called.send(result.is_ok()).unwrap())
                .unwrap();
        }
        producer.flush().await.unwrap();
        assert_eq!(Vec::from_iter(calls.try_iter()), [true; 3]);
    });
}

#[test]
#[ignore = "needs a broker"]
fn a_receive_without_a_queue_outlasts_discovery_and_reconnects() {
    run(async |broker| {
        let (client, topic) = (broker.client().await, topic("zero"));
        let consumer = client
            .consumer()
            .pattern(&topic)
            .subscription("s")
            .receiver_queue_size(0);
        let consumer = consumer.ack_receipt(true).build().await.unwrap();
        let receiving = waiting(&consumer).await;
        let producer = plain_producer(&client, &topic).await;
        let id = producer.send_and_wait("found").await.unwrap();
        assert_eq!(
            in_time("a message", receiving).await.unwrap().unwrap(),
            "found"
        );
        consumer.ack(id).await.unwrap();
        let receiving = waiting(&consumer).await;
        broker.admin("PUT", &topic, "unload");
        producer.send_and_wait("again").await.unwrap();
        assert_eq!(
            in_time("a message", receiving).await.unwrap().unwrap(),
            "again"
        );
    });
}

#[test]
#[ignore = "needs a broker"]
fn a_reader_of_the_latest_misses_nothing_over_a_restart() {
    if !broker().is_vela {
        return;
    }
    run_alone(async {
        let data = tempfile::tempdir().unwrap();
        let path = data.path().join("data");
        let process = BrokerProcess::start(&path, 0, &[]);
        let port = process
            .broker
            .url
            .rsplit(':')
            .next()
            .unwrap()
            .parse()
            .unwrap();
        let client = process.broker.client().await;
        let (topic, _) = filled(&client, "latest").await;
        let _retaining = subscribe(&client, &topic, SubscriptionType::Exclusive).await;
        let reader = client
            .consumer()
            .topic(&topic)
            .subscription("r")
            .start_paused(true);
        let mut reader = reader
            .non_durable(StartPosition::Latest)
            .build()
            .await
            .unwrap();
        publish(&plain_producer(&client, &topic).await, &numbers(3)).await;
        process.end("KILL");
        let _process = BrokerProcess::start(&path, port, &[]);
        reader.resume();
        assert_eq!(payloads(&take(&mut reader, 3).await), numbers(3));
    });
}

#[test]
#[ignore = "needs a broker"]
fn messages_of_new_partitions_can_be_acknowledged_at_once() {
    run(async |broker| {
        let (client, topic) = (broker.client().await, topic("grown"));
        let consumer = client.consumer().pattern(&topic).subscription("s");
        // Without a watcher, the partitions are likely to have messages when they are found.
        let consumer = consumer.regex_subscription_mode(RegexSubscriptionMode::AllTopics);
        let consumer = consumer.pattern_auto_discovery_period(Duration::from_millis(500));
        let consumer = consumer.build().await.unwrap();
        let acknowledging = tokio::spawn(async move {
            for _ in 0..128 {
                consumer
                    .ack(&consumer.receive().await.unwrap())
                    .await
                    .unwrap();
            }
        });
        broker.create_partitions(&topic, 256);
        // The first partition delivers while the broker still loads the others.
        let producer = plain_producer(&client, &format!("{topic}-partition-0")).await;
        publish(&producer, &numbers(128)).await;
        in_time("all messages", acknowledging).await.unwrap();
    });
}

#[test]
#[ignore = "needs a broker"]
fn closing_the_client_ends_a_pattern_consumer() {
    run(async |broker| {
        let client = broker.client().await;
        let consumer = client.consumer().pattern(topic("none")).subscription("s");
        let receiving = waiting(&consumer.build().await.unwrap()).await;
        client.close();
        let ended = in_time("the end", receiving).await.unwrap();
        assert_eq!(ended, Err(Error::Closed("the client")));
    });
}
