//! Tests of retry topics and dead-letter topics.

use crate::harness::{in_time, run, topic};
use crate::traffic::*;
use std::time::Duration;
use vela_client::{DeadLetterPolicy, SubscriptionType};

#[test]
#[ignore = "needs a broker"]
fn a_pattern_consumer_gets_its_retries_back() {
    run(async |broker| {
        let client = broker.client().await;
        for retry_letter_topic in [None, Some(topic("named"))] {
            let topic = topic("pattern");
            let producer = plain_producer(&client, &topic).await;
            let open = async || {
                let mut policy = DeadLetterPolicy::new(3);
                policy.retry_letter_topic.clone_from(&retry_letter_topic);
                let consumer = client.consumer().pattern(&topic).subscription("s");
                let consumer = consumer
                    .subscription_type(SubscriptionType::Shared)
                    .ack_receipt(true);
                consumer
                    .enable_retry(true)
                    .dead_letter_policy(policy)
                    .build()
                    .await
                    .unwrap()
            };
            let mut consumer = open().await;
            producer.send_and_wait("x").await.unwrap();
            for _ in 0..2 {
                let message = take(&mut consumer, 1).await.remove(0);
                consumer
                    .reconsume_later(&message, Duration::ZERO)
                    .await
                    .unwrap();
            }
            consumer.close().await.unwrap();
            let message = take(&mut open().await, 1).await.remove(0);
            assert_eq!(message.property("RECONSUMETIMES"), Some("2"));
        }
    });
}

#[test]
#[ignore = "needs a broker"]
fn a_large_message_is_retried_and_only_its_dead_letter_gets_the_initial_subscription() {
    run(async |broker| {
        let (client, topic) = (broker.client().await, topic("large"));
        let mut policy = DeadLetterPolicy::new(1);
        policy.initial_subscription_name = Some("audit".into());
        let consumer = client.consumer().topic(&topic).subscription("s");
        let consumer = consumer
            .subscription_type(SubscriptionType::Shared)
            .enable_retry(true);
        let consumer = consumer.dead_letter_policy(policy).build().await.unwrap();
        let producer = client.producer(&topic).batching(false).chunking(true);
        let producer = producer.build().await.unwrap();
        producer.send_and_wait(vec![7; 6 << 20]).await.unwrap();
        for _ in 0..2 {
            let message = in_time("a message", consumer.receive()).await.unwrap();
            consumer
                .reconsume_later(&message, Duration::from_millis(50))
                .await
                .unwrap();
        }
        let audit = client
            .consumer()
            .topic(format!("{topic}-s-DLQ"))
            .subscription("audit");
        let letter = take(&mut audit.build().await.unwrap(), 1).await.remove(0);
        assert_eq!(letter.payload().len(), 6 << 20);
        let retried = broker.admin("GET", &format!("{topic}-s-RETRY"), "subscriptions");
        assert!(!retried.contains("audit"), "{retried}");
    });
}
