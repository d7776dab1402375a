//! Simulates `vela restore` into a spare etcd, either next to the running brokers or on a copy of
//! the bucket.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use vela_backup::{Bucket, Client, Error};
use vela_cluster::CoordinationStore;
use vela_cluster::files::Files;
use vela_cluster::restore::{Request, Restored, restore};
use vela_cluster::store::{Check, Entry, Lease, Op, StoreError};

use super::etcd::{State, check_transaction, no_answer};
use super::{Link, Planted, Servers};
use crate::bucket;

/// An etcd that no broker uses yet. Its requests are delayed or lost like all others.
#[derive(Clone)]
pub struct Spare {
    link: Link,
    pub salvages: bool,
    pub state: Rc<RefCell<State>>,
}

impl Spare {
    pub fn new(servers: &Rc<Servers>) -> Self {
        Self {
            link: Link::new(servers),
            salvages: false,
            state: Rc::default(),
        }
    }

    async fn ask<T: 'static>(
        &self,
        effect: impl FnOnce(&mut State) -> T + 'static,
    ) -> Result<T, StoreError> {
        let state = Rc::clone(&self.state);
        let answer = self
            .link
            .request(|| 0, move |_| effect(&mut state.borrow_mut()));
        answer.await.ok_or_else(no_answer)
    }

    async fn fill(
        &self,
        bucket: impl Bucket + Clone + 'static,
        force: bool,
    ) -> Result<Restored, Error> {
        let nonce = self.link.servers.below(u64::MAX);
        let request = Request {
            nonce,
            force,
            salvage: self.salvages,
            has_database: true,
            ..Request::default()
        };
        restore(
            self,
            &Files::new(bucket.clone(), 0),
            &Client(bucket),
            &request,
        )
        .await
    }

    /// Runs `vela restore` once.
    pub async fn restore(self, force: bool) -> Result<Restored, Error> {
        self.fill(self.link.clone(), force).await
    }

    /// Replaces the cluster's etcd with this one, at the same address. Asserts that every shard
    /// that is not waiting can be recovered.
    pub fn install(&self, restored: &Restored) {
        let servers = &self.link.servers;
        servers.etcd.borrow_mut().replace(self.state.take());
        let served = (0..restored.shards).filter(|it| !restored.waiting.contains(it));
        served.for_each(|shard| drop(servers.recover(shard)));
    }
}

impl CoordinationStore for Spare {
    async fn read(&self, prefix: &str) -> Result<(Vec<Entry>, u64), StoreError> {
        let prefix = prefix.to_owned();
        self.ask(move |it| it.read(&prefix)).await
    }

    async fn commit(&self, checks: &[Check], ops: &[Op]) -> Result<Option<u64>, StoreError> {
        check_transaction(checks, ops, self.transaction_ops_max());
        let (checks, ops) = (checks.to_vec(), ops.to_vec());
        let commit = move |state: &mut State| {
            let holds = checks.iter().all(|it| state.holds(it));
            holds.then(|| state.apply(ops).0)
        };
        self.ask(commit).await
    }

    async fn watch(&self, _: u64, _: &mut dyn FnMut(Vec<Entry>)) -> StoreError {
        panic!("a restore watches nothing")
    }

    async fn grant(&self, _: u64) -> Result<Lease, StoreError> {
        panic!("a restore has no lease")
    }

    async fn renew(&self, _: Lease) -> Result<bool, StoreError> {
        panic!("a restore has no lease")
    }

    async fn revoke(&self, _: Lease) -> Result<(), StoreError> {
        panic!("a restore has no lease")
    }
}

/// The data that would survive if etcd and all brokers were lost now: a copy of the bucket, with
/// its own clock.
pub struct Remains(pub Rc<Servers>);

impl Remains {
    pub fn of(servers: &Servers) -> Self {
        let copy = Servers::new(servers.now(), 1, Planted::None);
        copy.store
            .objects
            .replace(servers.store.objects.borrow().clone());
        for (url, other) in servers.store.others.borrow().iter() {
            copy.store
                .open(url)
                .objects
                .replace(other.objects.borrow().clone());
        }
        copy.books.borrow_mut().blocks = servers.books.borrow().blocks.clone();
        Self(copy)
    }

    /// Restores the cluster, and checks it against all blocks that were committed.
    pub fn restore(&self) -> Result<Restored, Error> {
        let (spare, store, is_direct) = (Spare::new(&self.0), Rc::clone(&self.0.store), true);
        let mut work = pin!(spare.fill(bucket::Link { store, is_direct }, false));
        loop {
            if let Poll::Ready(outcome) =
                work.as_mut().poll(&mut Context::from_waker(Waker::noop()))
            {
                return outcome.inspect(|restored| spare.install(restored));
            }
            self.0.store.step(self.0.now() + 1000);
        }
    }
}
