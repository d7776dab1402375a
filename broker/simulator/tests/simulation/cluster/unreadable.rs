//! Damaged or lost objects of a shard: what its owner still serves, and how a shard that cannot be
//! loaded waits.

use std::rc::Rc;

use bytes::Bytes;
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::name::TopicName;
use vela_simulator::client::{DeliveredTestMessage, say};
use vela_simulator::cluster::{InjectedClusterFault, SimulatedCluster};
use vela_simulator::rng::seeds;

use super::opening::{ask, connect_any, lookup, open};
use super::{MINUTE, Run, config};
use crate::unreadable::{ALL, entries, place, text};

const TOPIC: &str = "persistent://public/default/t";
const MESSAGES: u64 = 12;

/// Two brokers and one shard, whose topic has its messages in a segment that no checkpoint covers.
struct Site(Run);

impl Site {
    fn new(seed: u64) -> Self {
        println!("VELA_SIM_SEED={seed}");
        let mut config = config(seed, InjectedClusterFault::None);
        (config.brokers, config.node.shards, config.node.balances) = (2, 1, false);
        (
            config.node.round_ms,
            config.node.segment_bytes,
            config.node.held_bytes,
        ) = (20_000, 1 << 20, 1 << 20);
        (config.shard.extents, config.shard.segment_bytes) = (64, 1 << 20);
        config.settings.managed_ledger_max_entries_per_ledger = 1000;
        config.settings.checkpoint_interval_bytes = 1 << 30;
        let (cluster, is_calm) = (SimulatedCluster::new(seed, config), false);
        let site = Self(Run { cluster, is_calm });
        site.0.cluster.pass(30_000);
        site.publish(TOPIC, 0..MESSAGES);
        site
    }

    fn run<T: 'static>(&self, work: impl AsyncFnOnce(&SimulatedCluster) -> T + 'static) -> T {
        let (cluster, (sender, outcome)) = (Rc::clone(&self.0.cluster), std::sync::mpsc::channel());
        self.0
            .cluster
            .spawn(async move { drop(sender.send(work(&cluster).await)) });
        let mut output = None;
        self.0.cluster.pass_until(5 * MINUTE, || {
            output = outcome.try_recv().ok();
            output.is_some()
        });
        output.unwrap()
    }

    /// Each message gets a block, and all are uploaded.
    fn publish(&self, topic: &'static str, numbers: std::ops::Range<u64>) {
        self.run(async move |cluster| {
            open(
                cluster,
                topic,
                None,
                &say::subscribe_command(say::subscribe(topic, "s", true, 1, 1)),
            )
            .await;
            let producer = open(cluster, topic, None, &say::producer(topic, 1, 1, None)).await;
            for number in numbers {
                producer.send(say::send(1, number, None, 1, text(number).as_bytes()));
                let answer = producer.next(cluster.servers.now() + MINUTE).await;
                assert!(answer.is_ok_and(|it| it.command.send_receipt.is_some()));
            }
        });
        self.0.cluster.pass(30_000);
    }

    fn read(&self) -> Vec<u64> {
        self.run(async |cluster| {
            let reader = say::reader(TOPIC, &cluster.servers.now().to_string(), 1, 1);
            let (reader, mut got) = (
                open(cluster, TOPIC, None, &say::subscribe_command(reader)).await,
                Vec::new(),
            );
            reader.say(&say::flow(1, 100));
            while let Ok(incoming) = reader.next(cluster.servers.now() + 30_000).await {
                got.extend(DeliveredTestMessage::from(&incoming));
            }
            got.iter()
                .for_each(|it| assert_eq!(it.text(), text(it.entry)));
            got.iter().map(|it| it.entry).collect()
        })
    }

    fn give_up(&self) -> Vec<u64> {
        self.run(async move |cluster| {
            let (name, mut next, mut all) =
                (TopicName::parse(TOPIC).unwrap(), Some(ALL), Vec::new());
            while let Some(search) = next {
                let Some(AdminResponse::Unreadable(found)) =
                    cluster.ask(&name, TopicRequest::Unreadable(search)).await
                else {
                    panic!("no answer");
                };
                assert_eq!(found.obstacle, None);
                all.extend(entries(&found));
                next = found.next;
            }
            all
        })
    }

    /// Corrupts or deletes the log segment that contains message 5. `change` gets its bytes and
    /// that message's offset. Returns the messages in the segment.
    fn alter(&self, change: impl FnOnce(Vec<u8>, usize) -> Option<Vec<u8>>) -> Vec<u64> {
        let servers = &self.0.cluster.servers;
        let objects = servers.store.objects.borrow();
        let (name, bytes) = objects
            .iter()
            .find(|(name, it)| name.contains(".segment.") && place(it, 5).is_some())
            .unwrap();
        servers.count("altered objects");
        let changed = change(bytes.to_vec(), place(bytes, 5).unwrap());
        servers
            .books
            .borrow_mut()
            .altered
            .insert(name.clone(), changed.map(Bytes::from));
        (0..MESSAGES)
            .filter(|it| place(bytes, *it).is_some())
            .collect()
    }

    fn put_back(&self) {
        self.0.cluster.servers.books.borrow_mut().altered.clear();
    }

    fn restart(&self) {
        self.0.cluster.processes().for_each(|it| it.kill());
        self.0.cluster.pass(30_000);
    }
}

fn without(lost: &[u64]) -> Vec<u64> {
    (0..MESSAGES).filter(|it| !lost.contains(it)).collect()
}

/// Returns the offset of the header of the block that contains byte `at`.
fn header(bytes: &[u8], at: usize) -> usize {
    bytes[..at]
        .windows(4)
        .rposition(|it| it == b"VCHK")
        .unwrap()
}

#[test]
fn a_shard_is_loaded_if_only_the_data_of_an_entry_is_damaged() {
    for seed in seeds(4) {
        let site = Site::new(seed);
        site.alter(|mut bytes, at| {
            bytes[at..][..1 + seed as usize % 2 * 9].fill(0);
            Some(bytes)
        });
        site.restart();
        assert_eq!(site.read(), [0, 1, 2, 3, 4]);
        assert_eq!(site.give_up(), [5]);
        site.restart();
        assert_eq!(site.read(), without(&[5]));
    }
}

#[test]
fn a_shard_that_lacks_other_records_waits_for_its_object_and_every_broker_says_so() {
    for seed in seeds(4) {
        let site = Site::new(seed);
        let cluster = &site.0.cluster;
        site.alter(|mut bytes, at| {
            let name = bytes
                .windows(TOPIC.len())
                .position(|it| it == TOPIC.as_bytes());
            match seed % 4 {
                0 => return None,
                1 => bytes.clear(),
                2 => bytes[name.unwrap()] ^= 1,
                _ => bytes[at - 60..at].fill(0),
            }
            Some(bytes)
        });
        site.restart();
        assert!(!cluster.serves(0) && cluster.processes().all(|it| it.routing.is_stuck(0)));
        site.run(async |cluster| {
            let any = connect_any(cluster).await.unwrap();
            let found = ask(cluster, &any, &lookup(TOPIC))
                .await
                .unwrap()
                .lookup_topic_response
                .unwrap();
            let refusal = ask(cluster, &any, &say::producer(TOPIC, 1, 2, None))
                .await
                .unwrap()
                .error
                .unwrap();
            assert!(
                found.message().contains("vela repair") && refusal.message.contains("vela repair")
            );
            let owner = cluster.servers.shard_record(0).owner;
            let owner = cluster
                .processes()
                .find(|it| it.id.get() == owner)
                .unwrap()
                .handle();
            assert_eq!(
                owner
                    .unloadable_shards_without("public/default".into())
                    .await,
                Ok(vec![])
            );
            assert_eq!(
                owner.unloadable_shards_without("public/other".into()).await,
                Ok(vec![0])
            );
        });
        let reads = || cluster.servers.books.borrow().counts["reads of altered objects"];
        let before = reads();
        cluster.pass(2 * MINUTE);
        assert!(reads() - before <= 60, "{}", reads() - before);
        site.put_back();
        assert_eq!(site.read(), without(&[]));
        assert!(cluster.processes().all(|it| !it.routing.is_stuck(0)));
    }
}

#[test]
fn a_running_shard_sorts_on_and_gives_up_only_what_its_segment_has_lost() {
    for seed in seeds(8) {
        let site = Site::new(seed);
        site.restart();
        let mut lost = site.alter(|mut bytes, at| {
            let header = header(&bytes, at);
            match seed % 4 {
                0 => return None,
                1 => bytes.truncate(at),
                2 => bytes[header..at].fill(0),
                _ => bytes[header..][..64].fill(0),
            }
            Some(bytes)
        });
        lost.retain(|it| [true, *it >= 5, *it == 5, false][seed as usize % 4]);
        if seed % 8 >= 4 {
            site.publish("persistent://public/default/u", 100..180);
            assert!(
                site.0
                    .cluster
                    .servers
                    .store
                    .objects
                    .borrow()
                    .keys()
                    .any(|it| it.contains(".index"))
            );
        }
        assert_eq!(site.give_up(), lost);
        assert_eq!(site.read(), without(&lost));
        site.put_back();
        site.0.cluster.pass(11_000);
        assert_eq!(site.read(), without(&[]));
    }
}

#[test]
fn a_proxy_that_answers_404_has_nothing_given_up() {
    let site = Site::new(0);
    site.restart();
    let store = &site.0.cluster.servers.store;
    store.not_found_until.set(store.now() + 6000);
    assert_eq!(site.give_up(), [0; 0]);
    assert_eq!(site.read(), without(&[]));
}
