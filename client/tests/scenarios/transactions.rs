//! Tests of transactions. Against Pulsar, they need `transactionCoordinatorEnabled=true`.

use crate::harness::{BrokerProcess, LIMIT, broker, run, run_alone, topic};
use crate::traffic::*;
use bytes::Bytes;
use std::time::Duration;
use vela_client::SubscriptionType::{Exclusive, Failover, KeyShared, Shared};
use vela_client::{Client, Error, InitialPosition, Result, Transaction, blocking};
use vela_proto::ServerError;

async fn begin(client: &Client) -> Transaction {
    client.begin_transaction(LIMIT).await.unwrap()
}

fn code(result: Result<()>) -> ServerError {
    match result {
        Err(Error::Broker { code, .. }) => code,
        other => panic!("not a broker's refusal: {other:?}"),
    }
}

/// Subscribes again and returns the payloads of the expected `count` messages, plus any unexpected
/// further messages.
async fn left(client: &Client, topic: &str, count: usize) -> Vec<Bytes> {
    let mut consumer = subscribe(client, topic, Shared).await;
    let mut messages = take(&mut consumer, count).await;
    messages.extend(rest(&mut consumer).await);
    consumer.close().await.unwrap();
    payloads(&messages)
}

#[test]
#[ignore = "needs a broker"]
fn sends_to_all_partitions_come_after_the_commit() {
    run(async |broker| {
        let (client, topic) = (broker.client().await, topic("commit"));
        broker.create_partitions(&topic, 3);
        let mut consumer = subscribe(&client, &topic, Shared).await;
        let producer = client.producer(&topic).batching(false);
        let producer = producer
            .lazy_start_partitioned_producers(true)
            .build()
            .await
            .unwrap();
        let transaction = begin(&client).await;
        for number in numbers(9) {
            transaction
                .send(&producer, number)
                .await
                .unwrap()
                .await
                .unwrap();
        }
        assert!(rest(&mut consumer).await.is_empty());
        transaction.commit().await.unwrap();
        let mut got = payloads(&take(&mut consumer, 9).await);
        got.sort();
        assert_eq!(got, numbers(9));
        let late = transaction.send(&producer, "late").await;
        assert_eq!(late.err(), Some(Error::Closed("the transaction")));
    });
}

#[test]
#[ignore = "needs a broker"]
fn a_batch_has_one_transaction_and_goes_at_the_commit() {
    run(async |broker| {
        let (client, topic) = (broker.client().await, topic("batches"));
        let mut consumer = subscribe(&client, &topic, Exclusive).await;
        let producer = client
            .producer(&topic)
            .batching_max_publish_delay(10 * LIMIT);
        let producer = producer.send_timeout(Duration::ZERO).build().await.unwrap();
        let (aborted, committed) = (begin(&client).await, begin(&client).await);
        // Flush the first send, because Pulsar lets a non-transactional message overtake a topic's
        // first transactional message.
        aborted.send(&producer, "first").await.unwrap().detach();
        aborted.flush().await.unwrap();
        aborted.send(&producer, "a").await.unwrap().detach();
        producer.send("0").await.unwrap().detach();
        aborted.send(&producer, "b").await.unwrap().detach();
        aborted.send(&producer, "c").await.unwrap().detach();
        // In a transaction, dropping the receipt does not abandon the message.
        drop(committed.send(&producer, "1").await.unwrap());
        drop(committed.send(&producer, "2").await.unwrap());
        committed.commit().await.unwrap();
        aborted.abort().await.unwrap();
        let messages = take(&mut consumer, 3).await;
        assert_eq!(payloads(&messages), numbers(3));
        assert_eq!(messages[2].id().batch_size, 2);
        assert!(rest(&mut consumer).await.is_empty());
    });
}

#[test]
#[ignore = "needs a broker"]
fn an_abort_brings_acknowledged_messages_back_and_a_commit_does_not() {
    run(async |broker| {
        let client = broker.client().await;
        for kind in [Exclusive, Failover, Shared, KeyShared] {
            let (topic, _) = filled(&client, "acks").await;
            let mut consumer = subscribe(&client, &topic, kind).await;
            let messages = take(&mut consumer, 10).await;
            let transaction = begin(&client).await;
            transaction.ack_all(&consumer, &messages).await.unwrap();
            transaction.abort().await.unwrap();
            let messages = take(&mut consumer, 10).await;
            assert_eq!(payloads(&messages), numbers(10), "{kind:?}");
            assert!(rest(&mut consumer).await.is_empty(), "{kind:?}");
            let transaction = begin(&client).await;
            transaction
                .ack_all(&consumer, &messages[..7])
                .await
                .unwrap();
            transaction.commit().await.unwrap();
            consumer.close().await.unwrap();
            assert_eq!(left(&client, &topic, 3).await, numbers(10)[7..], "{kind:?}");
        }
    });
}

#[test]
#[ignore = "needs a broker"]
fn cumulatively() {
    run(async |broker| {
        let client = broker.client().await;
        let (topic, _) = filled(&client, "cumulative").await;
        let mut consumer = subscribe(&client, &topic, Exclusive).await;
        for commits in [false, true] {
            let messages = take(&mut consumer, 10).await;
            assert_eq!(payloads(&messages), numbers(10));
            let transaction = begin(&client).await;
            transaction
                .ack_cumulative(&consumer, &messages[6])
                .await
                .unwrap();
            match commits {
                true => transaction.commit().await.unwrap(),
                false => transaction.abort().await.unwrap(),
            }
        }
        consumer.close().await.unwrap();
        assert_eq!(left(&client, &topic, 3).await, numbers(10)[7..]);
    });
}

#[test]
#[ignore = "needs a broker"]
fn the_messages_of_one_batch_are_committed_and_aborted_apart() {
    run(async |broker| {
        let (client, topic) = (broker.client().await, topic("indexes"));
        let mut consumer = subscribe(&client, &topic, Shared).await;
        publish(&batch_producer(&client, &topic, 3).await, &numbers(3)).await;
        let mut transactions = Vec::new();
        for message in take(&mut consumer, 3).await {
            let transaction = begin(&client).await;
            transaction.ack(&consumer, &message).await.unwrap();
            transactions.push(transaction);
        }
        transactions[0].commit().await.unwrap();
        transactions[1].abort().await.unwrap();
        let again = take(&mut consumer, 1).await;
        assert_eq!(payloads(&again), ["1"]);
        let transaction = begin(&client).await;
        transaction.ack(&consumer, &again[0]).await.unwrap();
        transaction.commit().await.unwrap();
        // The last delivery omitted this message as if it were acknowledged. The abort must still
        // redeliver it.
        transactions[2].abort().await.unwrap();
        assert_eq!(payloads(&take(&mut consumer, 1).await), ["2"]);
        assert!(rest(&mut consumer).await.is_empty());
    });
}

#[test]
#[ignore = "needs a broker"]
fn a_message_in_chunks_is_sent_and_acknowledged_whole() {
    run(async |broker| {
        let (client, topic) = (broker.client().await, topic("chunks"));
        let mut consumer = subscribe(&client, &topic, Shared).await;
        let producer = client.producer(&topic).batching(false).chunking(true);
        let producer = producer.chunk_max_message_size(1000).build().await.unwrap();
        let (aborted, committed) = (begin(&client).await, begin(&client).await);
        aborted
            .send(&producer, vec![1; 2500])
            .await
            .unwrap()
            .detach();
        committed
            .send(&producer, vec![2; 2500])
            .await
            .unwrap()
            .detach();
        aborted.abort().await.unwrap();
        committed.commit().await.unwrap();
        let messages = take(&mut consumer, 1).await;
        assert_eq!(payloads(&messages), [vec![2; 2500]]);
        let transaction = begin(&client).await;
        transaction.ack(&consumer, &messages[0]).await.unwrap();
        transaction.commit().await.unwrap();
        consumer.close().await.unwrap();
        let mut consumer = subscribe(&client, &topic, Shared).await;
        assert!(rest(&mut consumer).await.is_empty());
        assert_eq!(consumer.stats()[0].1.commands, 0, "no chunk is left");
    });
}

#[test]
#[ignore = "needs a broker"]
fn a_message_cannot_be_acknowledged_twice_among_others() {
    run(async |broker| {
        let (client, topic) = (broker.client().await, topic("copies"));
        let mut consumer = subscribe(&client, &topic, Shared).await;
        publish(&batch_producer(&client, &topic, 3).await, &numbers(3)).await;
        let messages = take(&mut consumer, 3).await;
        let transaction = begin(&client).await;
        let twice = transaction.ack_all(&consumer, [&messages[0]; 2]).await;
        assert!(matches!(twice, Err(Error::Transaction(_))), "{twice:?}");
        assert!(transaction.commit().await.is_err());
        let transaction = begin(&client).await;
        transaction.ack(&consumer, &messages[0]).await.unwrap();
        let whole = transaction.ack_all(&consumer, &messages).await;
        assert_eq!(code(whole), ServerError::TransactionConflict);
        transaction.abort().await.unwrap();
    });
}

#[test]
#[ignore = "needs a broker"]
fn after_a_conflict_the_commit_aborts() {
    run(async |broker| {
        let client = broker.client().await;
        let ((input, ids), output) = (filled(&client, "conflict").await, topic("output"));
        let mut consumer = subscribe(&client, &input, Shared).await;
        take(&mut consumer, 10).await;
        subscribe(&client, &output, Shared)
            .await
            .close()
            .await
            .unwrap();
        let producer = plain_producer(&client, &output).await;
        let (first, second) = (begin(&client).await, begin(&client).await);
        second.send(&producer, "second").await.unwrap().detach();
        first.send(&producer, "first").await.unwrap().detach();
        first.ack(&consumer, ids[0]).await.unwrap();
        assert_eq!(
            code(second.ack(&consumer, ids[0]).await),
            ServerError::TransactionConflict
        );
        assert_eq!(
            code(second.commit().await),
            ServerError::TransactionConflict
        );
        first.commit().await.unwrap();
        assert_eq!(left(&client, &output, 1).await, ["first"]);
    });
}

#[test]
#[ignore = "needs a broker"]
fn a_send_that_fails_unwatched_fails_the_commit() {
    run(async |broker| {
        let (client, topic) = (broker.client().await, topic("unwatched"));
        let mut consumer = subscribe(&client, &topic, Shared).await;
        let producer = plain_producer(&client, &topic).await;
        let transaction = begin(&client).await;
        transaction.send(&producer, "fits").await.unwrap().detach();
        // The payload alone fits, so the oversized metadata is detected only when the message is
        // encoded.
        let large = keyed(&"k".repeat(1 << 20), vec![0; 9 << 19]);
        transaction.send(&producer, large).await.unwrap().detach();
        assert!(matches!(
            transaction.commit().await,
            Err(Error::MessageTooLarge { .. })
        ));
        producer.send_and_wait("plain").await.unwrap();
        assert_eq!(payloads(&take(&mut consumer, 1).await), ["plain"]);

        let fleeting = plain_producer(&client, &format!("non-{topic}")).await;
        let foreign = plain_producer(&broker.client().await, &topic).await;
        for producer in [fleeting, foreign] {
            let refused = begin(&client).await.send(&producer, "m").await;
            assert!(matches!(refused, Err(Error::Transaction(_))), "{refused:?}");
        }
    });
}

#[test]
#[ignore = "needs a broker"]
fn at_its_time_out_a_transaction_is_aborted() {
    run(async |broker| {
        let (client, topic) = (broker.client().await, topic("timeout"));
        let mut consumer = subscribe(&client, &topic, Shared).await;
        let producer = plain_producer(&client, &topic).await;
        let transaction = client
            .begin_transaction(Duration::from_secs(5))
            .await
            .unwrap();
        transaction
            .send(&producer, "open")
            .await
            .unwrap()
            .await
            .unwrap();
        producer.send_and_wait("behind").await.unwrap();
        assert_eq!(payloads(&take(&mut consumer, 1).await), ["behind"]);
        let refusal = code(client.commit_transaction(transaction.id()).await);
        assert!(refusal == ServerError::TransactionNotFound || !broker.is_vela);
        let late = transaction.send(&producer, "late").await;
        assert!(matches!(late, Err(Error::Transaction(_))), "{late:?}");
        assert!(transaction.commit().await.is_err());
    });
}

#[test]
#[ignore = "needs a broker"]
fn another_client_ends_a_transaction_by_its_id() {
    let (url, topic) = (&broker().url, topic("by-id"));
    let connect = || blocking::Client::new(Client::builder(url)).unwrap();
    let (first, second) = (connect(), connect());
    let consumer = second
        .asynchronous()
        .consumer()
        .topic(&*topic)
        .subscription("s");
    let consumer = consumer.subscription_initial_position(InitialPosition::Earliest);
    let consumer = second.build_consumer(consumer).unwrap();
    let producer = first.producer(&topic).unwrap();
    let [aborted, committed] = ["aborted", "committed"].map(|payload| {
        let transaction = first.begin_transaction(LIMIT).unwrap();
        transaction.send(&producer, payload).unwrap().detach();
        transaction.flush().unwrap();
        transaction.id().to_string()
    });
    first.asynchronous().close();
    let (aborted, committed) = (aborted.parse().unwrap(), committed.parse().unwrap());
    second.abort_transaction(aborted).unwrap();
    second.commit_transaction(committed).unwrap();
    let message = consumer.receive_timeout(LIMIT).unwrap().unwrap();
    assert_eq!(message.payload(), "committed");
    assert!(second.commit_transaction(aborted).is_err());
    if broker().is_vela {
        second.commit_transaction(committed).unwrap();
    }
}

#[test]
#[ignore = "needs a broker"]
fn a_transaction_goes_on_after_a_restart_and_none_begins_once_they_are_off() {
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
        let ((input, ids), output) = (filled(&client, "restart").await, topic("output"));
        let consumer = subscribe(&client, &input, Shared).await;
        let producer = plain_producer(&client, &output).await;
        let transaction = begin(&client).await;
        transaction
            .send(&producer, "0")
            .await
            .unwrap()
            .await
            .unwrap();
        transaction.ack(&consumer, ids[0]).await.unwrap();
        process.end("KILL");
        transaction.send(&producer, "1").await.unwrap().detach();
        let process = BrokerProcess::start(&path, port, &[]);
        transaction.ack(&consumer, ids[1]).await.unwrap();
        transaction.commit().await.unwrap();
        consumer.close().await.unwrap();
        assert_eq!(left(&client, &output, 2).await, numbers(2));
        assert_eq!(left(&client, &input, 8).await, numbers(10)[2..]);

        process.end("KILL");
        let process =
            BrokerProcess::start(&path, port, &["--transaction-coordinator-enabled", "false"]);
        for client in [client, process.broker.client().await] {
            let error = client.begin_transaction(LIMIT).await.unwrap_err();
            assert!(
                error.to_string().contains("transactionCoordinatorEnabled"),
                "{error}"
            );
        }
    });
}
