//! Clients that change metadata through any broker: by compare-and-set, and under the cluster's lock.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::mpsc::channel;
use std::task::Poll;

use bytes::Bytes;
use vela_cluster::{MetadataError, MetadataReply, MetadataRequest};
use vela_simulator::cluster::{SimulatedBucketAndEtcd, SimulatedCluster, SimulatedProcess};

/// Keys whose values count their changes.
const COMPARED: &str = "compared";
const LOCKED: &str = "locked";

pub struct Admins {
    cluster: Rc<SimulatedCluster>,
    /// The metadata changes that were confirmed to a client, each a key and its value.
    answered: RefCell<BTreeSet<(&'static str, u64)>>,
    pub is_ending: Cell<bool>,
}

fn number(value: &[u8]) -> u64 {
    std::str::from_utf8(value).unwrap().parse().unwrap()
}

pub async fn ask(
    process: &SimulatedProcess,
    request: MetadataRequest,
) -> Result<MetadataReply, MetadataError> {
    let (sender, receiver) = channel();
    let mut call = Some((request, sender));
    let answer = poll_fn(|cx| {
        if let Some((request, sender)) = call.take() {
            let waker = cx.waker().clone();
            process.handle().metadata(request, move |outcome| {
                // The client may have been dropped.
                drop(sender.send(outcome));
                waker.wake();
            });
        }
        receiver.try_recv().map_or(Poll::Pending, Poll::Ready)
    });
    answer.await
}

/// Returns the lowest value of a key that any core of the broker has applied.
fn in_force(process: &SimulatedProcess, key: &str) -> u64 {
    let values = process
        .cores
        .iter()
        .map(|it| it.metadata.borrow().get(key).cloned());
    values
        .map(|it| it.flatten().map_or(0, |it| number(&it)))
        .min()
        .unwrap()
}

impl Admins {
    pub fn start(cluster: &Rc<SimulatedCluster>) -> Rc<Self> {
        let admins = Rc::new(Self {
            cluster: Rc::clone(cluster),
            answered: RefCell::default(),
            is_ending: Cell::new(false),
        });
        for key in [COMPARED, COMPARED, LOCKED, LOCKED] {
            cluster.spawn(Rc::clone(&admins).run(key));
        }
        admins
    }

    async fn run(self: Rc<Self>, key: &'static str) {
        let servers = &self.cluster.servers;
        while !self.is_ending.get() {
            let process = self.cluster.any_machine().process();
            if let Some(process) = process.filter(|it| it.has_joined.get()) {
                self.increment(&process, key).await;
            }
            servers.sleep(servers.below(2000)).await;
        }
    }

    /// Increments a counter key through a broker. Each change must build on the previous value in
    /// etcd, whatever response its client gets.
    async fn increment(&self, process: &SimulatedProcess, key: &'static str) -> Option<()> {
        let servers = &self.cluster.servers;
        let lock = match key {
            LOCKED => Some(process.handle().lock().await.ok()?),
            _ => None,
        };
        let Ok(MetadataReply::Found(found)) = ask(process, MetadataRequest::Get(key.into())).await
        else {
            return None;
        };
        let (value, version) = found.first().map_or((1, 0), |it| (number(&it.1) + 1, it.2));
        servers.sleep(servers.below(1000)).await;
        let change = MetadataRequest::Change {
            key: key.into(),
            value: Some(Bytes::from(value.to_string())),
            expected: lock.is_none().then_some(version),
        };
        let revision = match ask(process, change).await {
            Ok(MetadataReply::Changed(revision)) => revision,
            Err(MetadataError::Conflict(found)) => {
                assert!(lock.is_none() && found != version, "there was no conflict");
                servers.count("conflicts");
                return None;
            }
            _ => return None,
        };
        servers.count(if lock.is_some() {
            "changes under the lock"
        } else {
            "changes by compare-and-set"
        });
        assert!(
            self.answered.borrow_mut().insert((key, value)),
            "two clients have set {key} to {value}"
        );
        for other in self.cluster.processes() {
            let etcd = servers.etcd.borrow();
            let registered = etcd.keys.get(&format!("brokers/{}", other.id.get()));
            if registered.is_some_and(|it| it.created < revision) {
                assert!(
                    in_force(&other, key) >= value,
                    "{} does not go by {key} = {value}",
                    other.name
                );
            }
        }
        Some(())
    }

    /// Checks that a restored etcd has every confirmed change, and continues its version counts
    /// from there.
    pub fn check_restored(&self, servers: &SimulatedBucketAndEtcd) {
        let (mut etcd, answered) = (servers.etcd.borrow_mut(), self.answered.borrow());
        for key in [COMPARED, LOCKED] {
            let stored = etcd.keys.get_mut(&format!("meta/{key}"));
            let value = stored.as_ref().map_or(0, |it| number(&it.bytes));
            let lost = answered.range((key, value + 1)..=(key, u64::MAX)).next();
            assert_eq!(lost, None, "a change of metadata is lost");
            stored.into_iter().for_each(|it| it.version = value);
        }
    }

    /// Checks the quiescent cluster: all cores have applied etcd's values, no change has
    /// overwritten a later one, and the lock is free.
    pub fn check(&self) {
        let etcd = self.cluster.servers.etcd.borrow();
        for key in [COMPARED, LOCKED] {
            let stored = etcd.keys.get(&format!("meta/{key}"));
            let (value, changes) = stored.map_or((0, 0), |it| (number(&it.bytes), it.version));
            assert_eq!(
                value, changes,
                "two clients have set {key} to the same value"
            );
            for process in self.cluster.processes() {
                assert_eq!(in_force(&process, key), value, "{}", process.name);
            }
        }
        assert!(!etcd.keys.contains_key("lock"), "the lock is held for ever");
    }
}
