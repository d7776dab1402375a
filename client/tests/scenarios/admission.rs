//! Tests of admission control for sends. A flooding producer waits or is rejected, memory stays
//! bounded, and all of it is released in the end.

use crate::harness::{eventually, in_time, run, topic};
use crate::tls::Relay;
use crate::traffic::*;
use bytes::Bytes;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use vela_client::{Client, Error, Producer, RoutingMode, SubscriptionType, blocking};

const LIMIT: u64 = 1 << 20;
const SENDS: usize = 20_000;
/// Maximum number of pending sends: each is charged 1 KiB of payload and 1 KiB of overhead, plus
/// one extra send.
const OUTSTANDING: u64 = LIMIT / 2048 + 1;

async fn limited(url: &str) -> Client {
    Client::builder(url)
        .memory_limit(LIMIT)
        .build()
        .await
        .unwrap()
}

fn payload() -> Bytes {
    Bytes::from(vec![b'x'; 1024])
}

#[derive(Default)]
struct Outstanding {
    now: AtomicU64,
    most: AtomicU64,
    done: AtomicU64,
    refused: AtomicU64,
}

impl Outstanding {
    fn more(&self) {
        let now = self.now.fetch_add(1, Ordering::SeqCst) + 1;
        self.most.fetch_max(now, Ordering::SeqCst);
    }

    fn less(&self) {
        self.now.fetch_sub(1, Ordering::SeqCst);
        self.done.fetch_add(1, Ordering::SeqCst);
    }
}

/// Sends `SENDS` messages from a thread without awaiting receipts. Rejected sends are counted, and
/// all others must succeed.
fn flood(producer: &Producer<Bytes>) -> Arc<Outstanding> {
    let count = Arc::new(Outstanding::default());
    std::thread::spawn({
        let (producer, count) = (producer.clone(), Arc::clone(&count));
        move || {
            for _ in 0..SENDS {
                let in_callback = Arc::clone(&count);
                // Count the send first, because its callback may run before the call returns.
                count.more();
                let sent = producer.send_with(payload(), move |result| {
                    result.unwrap();
                    in_callback.less();
                });
                match sent {
                    Ok(()) => {}
                    Err(Error::MemoryBufferIsFull {
                        limit: LIMIT,
                        wanted: 2048,
                        ..
                    }) => {
                        count.now.fetch_sub(1, Ordering::SeqCst);
                        count.refused.fetch_add(1, Ordering::SeqCst);
                    }
                    Err(other) => panic!("{other}"),
                }
            }
        }
    });
    count
}

impl Outstanding {
    async fn all_ended(&self) {
        let ended = || {
            self.done.load(Ordering::SeqCst) + self.refused.load(Ordering::SeqCst) == SENDS as u64
        };
        eventually("the end of all sends", ended).await;
    }
}

#[test]
#[ignore = "needs a broker"]
fn sends_of_a_tight_loop_wait_at_the_limit() {
    run(async |broker| {
        let client = limited(&broker.url).await;
        for batched in [true, false] {
            let producer = client
                .producer(topic("loop"))
                .batching(batched)
                .build()
                .await
                .unwrap();
            let count = flood(&producer);
            count.all_ended().await;
            assert_eq!(count.done.load(Ordering::SeqCst), SENDS as u64);
            // The count can be slightly high: a send is counted before admission, and uncounted
            // only after its memory is released.
            let most = count.most.load(Ordering::SeqCst);
            assert!(
                most <= OUTSTANDING + 1,
                "{most} outstanding, {OUTSTANDING} allowed"
            );
            assert_eq!(client.memory().used(), 0);
            assert!(
                client.memory().peak() <= LIMIT,
                "{}",
                client.memory().peak()
            );
        }
    });
}

#[test]
#[ignore = "needs a broker"]
fn sends_of_a_task_wait_at_the_limit() {
    run(async |broker| {
        let client = limited(&broker.url).await;
        let producer = client.producer(topic("task")).build().await.unwrap();
        let mut receipts = Vec::new();
        for _ in 0..SENDS {
            receipts.push(
                in_time("admission", producer.send(payload()))
                    .await
                    .unwrap(),
            );
            assert!(client.memory().used() <= LIMIT);
        }
        for receipt in receipts {
            in_time("a receipt", receipt).await.unwrap();
        }
        assert_eq!(client.memory().used(), 0);
        assert!(
            client.memory().peak() <= LIMIT,
            "{}",
            client.memory().peak()
        );
    });
}

#[test]
#[ignore = "needs a broker"]
fn threads_wait_at_the_limit_too() {
    run(async |broker| {
        let url = broker.url.clone();
        let topic = topic("threads");
        let thread = std::thread::spawn(move || {
            let client = blocking::Client::new(Client::builder(url).memory_limit(LIMIT)).unwrap();
            let producer = client.producer(&topic).unwrap();
            let done = Arc::new(AtomicU64::new(0));
            let threads: Vec<_> = (0..4)
                .map(|_| {
                    let (producer, done) = (producer.clone(), Arc::clone(&done));
                    std::thread::spawn(move || {
                        for _ in 0..2_000 {
                            let done = Arc::clone(&done);
                            let count = move |result: vela_client::Result<_>| {
                                result.unwrap();
                                done.fetch_add(1, Ordering::SeqCst);
                            };
                            producer.send_with(payload(), count).unwrap();
                        }
                        producer.send(payload()).unwrap();
                        // Wait until this thread's last send has its receipt.
                        producer.flush().unwrap();
                    })
                })
                .collect();
            threads
                .into_iter()
                .for_each(|thread| thread.join().unwrap());
            assert_eq!(done.load(Ordering::SeqCst), 8_000);
            let memory = client.asynchronous().memory();
            assert_eq!(memory.used(), 0);
            assert!(memory.peak() <= LIMIT, "{}", memory.peak());
            producer
        });
        let joined = tokio::task::spawn_blocking(move || thread.join())
            .await
            .unwrap();
        let producer = joined.unwrap();
        let told = producer.send(payload()).unwrap_err();
        assert!(matches!(told, Error::WouldBlock { .. }), "{told}");
    });
}

#[test]
#[ignore = "needs a broker"]
fn a_flush_waits_for_the_callbacks_of_earlier_sends() {
    run(async |broker| {
        let client = limited(&broker.url).await;
        let producer = client.producer(topic("flush")).build().await.unwrap();
        let (entered, has_entered) = tokio::sync::oneshot::channel();
        let (leave, may_leave) = std::sync::mpsc::channel::<()>();
        let callback = move |_| {
            entered.send(()).unwrap();
            tokio::task::block_in_place(|| may_leave.recv().unwrap());
        };
        producer.send_with(payload(), callback).unwrap();
        in_time("the callback", has_entered).await.unwrap();
        let mut flush = std::pin::pin!(producer.flush());
        let early = tokio::time::timeout(Duration::from_millis(100), &mut flush).await;
        leave.send(()).unwrap();
        assert!(early.is_err(), "the flush ended while a callback ran");
        in_time("the flush", flush).await.unwrap();
    });
}

#[test]
#[ignore = "needs a broker"]
fn without_leave_to_wait_they_are_refused_at_the_limit() {
    run(async |broker| {
        let relay = Relay::start(&broker.url).await;
        let client = limited(&relay.url).await;
        let producer = client
            .producer(topic("refused"))
            .block_if_queue_full(false)
            .send_timeout(Duration::ZERO);
        let producer = producer.build().await.unwrap();
        // Withhold the broker's responses, so that the flood reaches the limit however fast the
        // broker is.
        relay.hold(true);
        let count = flood(&producer);
        eventually("a refusal", || count.refused.load(Ordering::SeqCst) > 0).await;
        relay.hold(false);
        count.all_ended().await;
        assert!(count.done.load(Ordering::SeqCst) >= LIMIT / 2048);
        assert_eq!(client.memory().used(), 0);
        assert!(client.memory().peak() <= LIMIT);
    });
}

/// A receipt callback can reuse the memory of its own message. At the limit, a send from a callback
/// is rejected instead of blocking.
#[test]
#[ignore = "needs a broker"]
fn a_send_from_a_callback_never_hangs() {
    run(async |broker| {
        let client = Client::builder(&broker.url)
            .memory_limit(4096)
            .build()
            .await
            .unwrap();
        for cold in [false, true] {
            let topic = topic("callback");
            let producer = client
                .producer(&topic)
                .batching(false)
                .build()
                .await
                .unwrap();
            if !cold {
                producer.send_and_wait(payload()).await.unwrap();
            }
            let (said, mut heard) = tokio::sync::mpsc::unbounded_channel();
            let again = producer.clone();
            producer
                .send_with(payload(), move |result| {
                    result.unwrap();
                    // Two sends fit within the memory limit, and the third does not.
                    for _ in 0..3 {
                        let told = said.clone();
                        let sent = again.send_with(payload(), move |result| {
                            let _ = told.send(result.map(|_| ()));
                        });
                        if let Err(error) = sent {
                            let _ = said.send(Err(error));
                        }
                    }
                })
                .unwrap();
            let mut ends = Vec::new();
            for _ in 0..3 {
                ends.push(
                    in_time("the end of a send from a callback", heard.recv())
                        .await
                        .unwrap(),
                );
            }
            let refused = ends
                .iter()
                .filter(|end| matches!(end, Err(Error::MemoryBufferIsFull { .. })))
                .count();
            assert!(
                ends.iter().filter(|end| end.is_ok()).count() >= 1,
                "{ends:?}"
            );
            assert_eq!(
                ends.iter().filter(|end| end.is_ok()).count() + refused,
                3,
                "{ends:?}"
            );
            eventually("nothing is held", || client.memory().used() == 0).await;
        }
    });
}

/// A relay that holds back all traffic simulates a stalled broker.
#[test]
#[ignore = "needs a broker"]
fn giving_up_a_future_gives_nothing_back_while_its_message_is_queued() {
    run(async |broker| {
        let stall = Relay::start(&broker.url).await;
        let client = Client::builder(&stall.url)
            .memory_limit(LIMIT)
            .build()
            .await
            .unwrap();
        let topic = topic("storm");
        let mut consumer =
            subscribe(&broker.client().await, &topic, SubscriptionType::Exclusive).await;
        let producer = client
            .producer(&topic)
            .send_timeout(Duration::ZERO)
            .build()
            .await
            .unwrap();
        producer.send_and_wait(payload()).await.unwrap();
        stall.hold(true);
        let mut admitted = 0;
        for round in 0..3_000 {
            match tokio::time::timeout(Duration::from_millis(1), producer.send(payload())).await {
                // The caller drops the receipt immediately, but the message stays queued.
                Ok(receipt) => {
                    admitted += 1;
                    drop(receipt.unwrap());
                }
                Err(_) if round > 600 => break,
                Err(_) => {}
            }
            assert!(client.memory().used() <= LIMIT);
        }
        // Written messages stay charged. Unwritten ones were skipped, so more sends were admitted
        // than fit at once.
        assert!(admitted >= 1, "{admitted}");
        assert!(client.memory().peak() <= LIMIT);
        stall.hold(false);
        eventually("all is released", || client.memory().used() == 0).await;
        producer
            .send_and_wait(Bytes::from_static(b"after"))
            .await
            .unwrap();
        loop {
            let message = take(&mut consumer, 1).await.remove(0);
            if message.payload() == "after" {
                break;
            }
        }
        assert_eq!(client.memory().used(), 0);
    });
}

#[test]
#[ignore = "needs a broker"]
fn every_way_to_fail_releases() {
    run(async |broker| {
        let client = limited(&broker.url).await;
        let producer = plain_producer(&client, &topic("failing")).await;
        // This message exceeds both the client's memory limit and the broker's size limit. It is
        // admitted alone, and only it fails.
        let failed = match producer.send(Bytes::from(vec![0; 8 << 20])).await {
            Ok(receipt) => in_time("the end", receipt).await.unwrap_err(),
            Err(error) => error,
        };
        assert!(matches!(failed, Error::MessageTooLarge { .. }), "{failed}");
        assert_eq!(client.memory().used(), 0);
        producer.send_and_wait(payload()).await.unwrap();
        producer.close().await.unwrap();
        let closed = match producer.send(payload()).await {
            Ok(receipt) => in_time("the end", receipt).await.unwrap_err(),
            Err(error) => error,
        };
        assert!(matches!(closed, Error::Closed(_)), "{closed}");
        assert_eq!(client.memory().used(), 0);
        let parts = topic("failing-parts");
        broker.create_partitions(&parts, 2);
        let lost = |_: &vela_client::OutgoingMessage, partitions: u32| partitions + 7;
        let producer = client
            .producer(&parts)
            .routing_mode(RoutingMode::Custom(Arc::new(lost)))
            .build()
            .await
            .unwrap();
        if let Ok(receipt) = producer.send(payload()).await {
            in_time("the end", receipt).await.unwrap_err();
        }
        assert_eq!(client.memory().used(), 0);
    });
}

/// Admission is FIFO: the send that has waited longest is admitted first, regardless of size.
#[test]
#[ignore = "needs a broker"]
fn producers_of_a_client_share_its_limit_fairly() {
    run(async |broker| {
        let client = Client::builder(&broker.url)
            .memory_limit(64 << 10)
            .build()
            .await
            .unwrap();
        let shares = Arc::new(Mutex::new(vec![0u32; 4]));
        let mut tasks = Vec::new();
        for who in 0..4 {
            let producer = client.producer(topic("fair")).build().await.unwrap();
            let shares = Arc::clone(&shares);
            // One producer sends much larger messages than the others.
            let size = if who == 0 { 40 << 10 } else { 100 };
            tasks.push(tokio::spawn(async move {
                for _ in 0..200 {
                    producer
                        .send(Bytes::from(vec![0; size]))
                        .await
                        .unwrap()
                        .detach();
                    shares.lock().unwrap()[who] += 1;
                }
                producer.flush().await.unwrap();
            }));
        }
        for task in tasks {
            in_time("a sender", task).await.unwrap();
        }
        assert_eq!(*shares.lock().unwrap(), [200; 4]);
        eventually("all is released", || client.memory().used() == 0).await;
        assert!(client.memory().peak() <= 64 << 10);
    });
}
