//! Tests that a message whose processing did not take effect is delivered again.

use crate::harness::{LIMIT, in_time, run, topic};
use crate::traffic::*;
use bytes::Bytes;
use std::time::Duration;
use vela_client::SubscriptionType::Exclusive;
use vela_client::{Client, CompressionType, Consumer, Error};

async fn filled(client: &Client, name: &str) -> Consumer<Bytes> {
    let topic = topic(name);
    let consumer = subscribe(client, &topic, Exclusive).await;
    let producer = client.producer(&topic).batching(false);
    let producer = producer.build().await.unwrap();
    for number in numbers(3) {
        producer.send_and_wait(number).await.unwrap();
    }
    consumer
}

#[test]
#[ignore = "needs a broker"]
fn a_cumulative_acknowledgment_passes_only_committed_messages() {
    run(async |broker| {
        let (client, other) = (broker.client().await, broker.client().await);
        for end in ["abort", "abort-elsewhere", "commit-elsewhere", "nack"] {
            let consumer = filled(&client, end).await;
            let first = consumer.receive().await.unwrap();
            let transaction = client.begin_transaction(LIMIT).await.unwrap();
            if end != "nack" {
                transaction.ack_cumulative(&consumer, &first).await.unwrap();
            }
            match end {
                "abort" => client.abort_transaction(transaction.id()).await,
                "abort-elsewhere" => other.abort_transaction(transaction.id()).await,
                "commit-elsewhere" => other.commit_transaction(transaction.id()).await,
                _ => consumer.nack(&first).await,
            }
            .unwrap();
            let mut committed = Vec::new();
            if end == "commit-elsewhere" {
                committed.push(first.payload().clone());
            }
            while committed.last() != numbers(3).last() {
                let message = in_time("an input", consumer.receive()).await.unwrap();
                let transaction = client.begin_transaction(LIMIT).await.unwrap();
                if transaction
                    .ack_cumulative(&consumer, &message)
                    .await
                    .is_ok()
                {
                    transaction.commit().await.unwrap();
                    committed.push(message.payload().clone());
                }
            }
            assert_eq!(committed, numbers(3), "{end}");
        }
    });
}

#[test]
#[ignore = "needs a broker"]
fn a_cancelled_batch_receive_puts_its_messages_back() {
    run(async |broker| {
        let consumer = filled(&broker.client().await, "cancelled").await;
        let taken = async {
            while consumer.stats()[0].1.taken < 3 {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            _ = consumer.batch_receive(100, LIMIT) => panic!("the batch is incomplete"),
            () = taken => {}
        }
        let batch = consumer.batch_receive(3, LIMIT).await.unwrap();
        assert_eq!(payloads(&batch), numbers(3));
    });
}

#[test]
#[ignore = "needs a broker"]
fn an_oversized_message_waits_for_a_consumer_with_a_higher_limit() {
    run(async |broker| {
        let (client, topic) = (broker.client().await, topic("oversized"));
        let builder = || client.consumer().topic(&topic).subscription("s");
        let consumer = builder().max_uncompressed_size(1000).build().await.unwrap();
        let producer = client.producer(&topic).compression(CompressionType::Zstd);
        let producer = producer.build().await.unwrap();
        producer.send_and_wait(vec![0; 100_000]).await.unwrap();
        producer.send_and_wait("small").await.unwrap();
        let refused = in_time("the error", consumer.receive()).await;
        assert!(matches!(refused, Err(Error::Config { .. })));
        let small = consumer.receive().await.unwrap();
        consumer.ack_cumulative(&small).await.unwrap();
        consumer.close().await.unwrap();
        let consumer = builder().build().await.unwrap();
        let large = in_time("the message", consumer.receive()).await.unwrap();
        assert_eq!(large.payload().len(), 100_000);
    });
}

#[test]
#[ignore = "needs a broker"]
fn a_batch_stays_below_the_message_size_limit() {
    run(async |broker| {
        let client = broker.client().await;
        let producer = client.producer(topic("large-batch"));
        let producer = producer
            .batching_max_bytes(8 << 20)
            .batching_max_publish_delay(Duration::from_secs(10));
        let producer = producer.build().await.unwrap();
        let mut receipts = Vec::new();
        for _ in 0..7 {
            receipts.push(producer.send(vec![1; 1 << 20]).await.unwrap());
        }
        producer.flush().await.unwrap();
        for receipt in receipts {
            receipt.await.unwrap();
        }
    });
}
