//! Tests that non-UTF-8 strings, which the C++ and Go clients can send, round-trip unchanged.

use crate::harness::{Broker, BrokerProcess, broker, run, run_alone, topic};
use crate::traffic::*;
use bytes::Bytes;
use vela_client::{Client, CompressionType, Message, Outgoing, SubscriptionType};

const COMPRESSIONS: [CompressionType; 5] = [
    CompressionType::None,
    CompressionType::Lz4,
    CompressionType::Zlib,
    CompressionType::Zstd,
    CompressionType::Snappy,
];
/// Number of messages for each combination of compression and batching.
const MESSAGES: usize = 8;

/// Returns the key, property name, property value and payload of message `number`. They are
/// deterministic and rarely valid UTF-8.
fn strings(number: usize) -> [Bytes; 4] {
    let mut state = number as u64;
    [(); 4].map(|()| {
        let mut next = || {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as u8
        };
        let len = 1 + next() % 12;
        (0..len).map(|_| next()).collect()
    })
}

async fn send_all(client: &Client, topic: &str) {
    for (round, compression) in COMPRESSIONS.into_iter().enumerate() {
        for batched in [false, true] {
            let producer = client
                .producer(topic)
                .batching(batched)
                .compression(compression);
            let producer = producer.build().await.unwrap();
            let mut receipts = Vec::new();
            for number in 0..MESSAGES {
                let number = (round * 2 + usize::from(batched)) * MESSAGES + number;
                let [key, name, value, payload] = strings(number);
                let message = Outgoing::new(payload).property_bytes(name, value);
                let message = match number % 2 {
                    0 => message.key_string(key),
                    _ => message.key_bytes(key),
                };
                receipts.push(producer.send(message).await.unwrap());
            }
            producer.flush().await.unwrap();
            for receipt in receipts {
                receipt.await.unwrap();
            }
            producer.close().await.unwrap();
        }
    }
}

async fn receive_all(client: &Client, topic: &str) {
    let count = COMPRESSIONS.len() * 2 * MESSAGES;
    let mut consumer = subscribe(client, topic, SubscriptionType::Exclusive).await;
    for (number, message) in take(&mut consumer, count).await.iter().enumerate() {
        check(number, message);
    }
}

fn check(number: usize, message: &Message<Bytes>) {
    let [key, name, value, payload] = strings(number);
    assert_eq!(message.key_bytes().unwrap(), key, "message {number}");
    assert_eq!(message.property_bytes(), [(name.clone(), value.clone())]);
    assert_eq!(message.payload(), &payload, "message {number}");
    // Every string also has a text form.
    let (text, _) = message.properties().next().unwrap();
    assert_eq!(text.as_bytes() == name, std::str::from_utf8(&name).is_ok());
    assert!(message.key().is_some_and(|key| !key.is_empty()));
}

#[test]
#[ignore = "needs a broker"]
fn any_bytes_in_keys_properties_and_payloads_come_back() {
    run(async |broker: &Broker| {
        let (client, topic) = (broker.client().await, topic("strings"));
        send_all(&client, &topic).await;
        receive_all(&client, &topic).await;
    });
}

#[test]
#[ignore = "needs a broker"]
fn any_bytes_come_back_after_a_restart() {
    if !broker().is_vela {
        return;
    }
    run_alone(async {
        let data = tempfile::tempdir().unwrap();
        let path = data.path().join("data");
        let process = BrokerProcess::start(&path, 0, &[]);
        let topic = topic("strings-kept");
        let client = process.broker.client().await;
        send_all(&client, &topic).await;
        drop(client);
        process.end("KILL");
        let process = BrokerProcess::start(&path, 0, &[]);
        receive_all(&process.broker.client().await, &topic).await;
    });
}

/// A message that the application encodes itself has text for all its strings, even those that are
/// not UTF-8.
#[test]
fn strings_that_are_no_text_have_one() {
    let message = Outgoing::new(Bytes::new())
        .property("a", "b")
        .key_string(&b"caf\xe9"[..])
        .property_bytes(&b"\xff"[..], "c");
    let message = message.encode(&vela_client::schema::Bytes).unwrap();
    assert_eq!(
        message.key,
        Some(vela_client::MessageKey::text("caf\u{fffd}E9"))
    );
    let pairs = [("a", "b"), ("\u{fffd}FF", "c")];
    assert_eq!(message.properties, pairs.map(|(a, b)| (a.into(), b.into())));
}
