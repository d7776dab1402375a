//! Simulates how a metadata store in PostgreSQL differs from etcd: commits are serialized, watches
//! poll, and a failover can lose the last changes.

use std::collections::VecDeque;
use std::rc::Rc;

use vela_cluster::store::CoordinationStoreError;

use super::etcd::{EtcdValue, no_answer};
use super::{InjectedClusterFault, SimulatedBucketAndEtcd};

/// The maximum number of revisions by which a simulated PostgreSQL standby lags.
pub const LAG: u64 = 3;
const POLL_MS: u64 = 100;
/// A request that has been queued for this many milliseconds fails without being sent.
const QUEUE_MS: u64 = 10_000;

/// The keys that one revision changed, with their earlier values, so that a failover can undo the
/// revision.
type RevisionUndoRecord = Vec<(String, Option<EtcdValue>)>;

#[derive(Default)]
pub struct SimulatedPostgresState {
    server: u64,
    commit_ms: u64,
    busy_until: u64,
    recent: VecDeque<RevisionUndoRecord>,
}

impl SimulatedPostgresState {
    pub(super) fn note_change(&mut self, undo: RevisionUndoRecord) {
        self.recent.push_front(undo);
        self.recent.truncate(LAG as usize);
    }

    pub(super) fn successor(self) -> Self {
        Self {
            server: self.server + 1,
            recent: VecDeque::new(),
            ..self
        }
    }
}

impl SimulatedBucketAndEtcd {
    /// Makes the metadata store behave like PostgreSQL. Must be called before the brokers start.
    pub fn use_postgres(&self, commit_ms: u64) {
        let mut store = self.etcd.borrow_mut();
        store.postgres = Some(SimulatedPostgresState {
            commit_ms,
            ..SimulatedPostgresState::default()
        });
        store.merges = true;
    }

    pub(super) fn server_id(&self) -> Option<u64> {
        let id = self.etcd.borrow().postgres.as_ref()?.server;
        (self.planted != InjectedClusterFault::UnverifiedServer).then_some(id)
    }

    pub(super) async fn await_commit(&self) -> Result<(), CoordinationStoreError> {
        let now = self.now();
        let wait = self.etcd.borrow_mut().postgres.as_mut().map(|it| {
            let wait = it.busy_until.saturating_sub(now) + it.commit_ms;
            if wait <= QUEUE_MS {
                it.busy_until = now + wait;
            }
            wait
        });
        let Some(wait) = wait else { return Ok(()) };
        self.sleep(wait.min(QUEUE_MS)).await;
        (wait <= QUEUE_MS).then_some(()).ok_or_else(no_answer)
    }

    pub(super) async fn await_poll(&self) {
        if self.etcd.borrow().postgres.is_some() {
            self.sleep(self.below(POLL_MS)).await;
        }
    }

    /// Promotes a standby that lacks the last `lost` revisions. All leases then run for `lease_ms` at most.
    pub fn fail_over(self: &Rc<Self>, lost: u64, lease_ms: u64) {
        {
            let store = &mut *self.etcd.borrow_mut();
            let mut old = store.postgres.take().unwrap();
            for undo in old.recent.drain(..).take(lost as usize) {
                for (key, value) in undo {
                    store.leases.extend(
                        value
                            .as_ref()
                            .and_then(|it| it.lease)
                            .map(|it| (it, (lease_ms, 0))),
                    );
                    store.keys.remove(&key);
                    store.keys.extend(value.map(|it| (key, it)));
                }
                store.history.remove(&store.revision);
                store.revision -= 1;
                self.books.borrow_mut().is_etcd_behind = true;
            }
            store.postgres = Some(old.successor());
            store.replacements += 1;
        }
        self.take_etcd_away(1, true);
    }
}
