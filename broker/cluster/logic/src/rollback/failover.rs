//! Notices a promoted standby that lacks the last changes, before their revision numbers are used again.
//!
//! A broker uses only a server that it has verified. The first broker on a new server compares it with the journals, and records
//! the revision and the stamp at which the server began. Every broker compares those with what it has seen earlier.
//!
//! A new owner serves a shard only after its journal has the stamp of the assignment, and the old server has answered once more.
//! So the first broker finds that stamp, even if the owner is dead.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::select;
use vela_base::format::Feature;
use vela_object_store::Error;

use super::{check_start, stamp_in, too_old};
use crate::format::{ClusterRecord, STAMP, key};
use crate::generation::ended_key;
use crate::host::Host;
use crate::join::{etcd_error, read_record};
use crate::node::{Node, RETRY_MS, note};
use crate::points::refuse_older_etcd;
use crate::store::{Check, CoordinationStore, Entry, Op, StoreError};
use crate::tasks::{Limit, Signal};

const SERVERS: &str = "servers/";
/// Records of servers that the store keeps. Then the oldest is deleted.
const SERVERS_MAX: usize = 64;

/// The server that a broker uses.
#[derive(Default)]
pub(super) struct Binding {
    /// The record of the last verified server; `None` for etcd.
    record: RefCell<Option<Entry>>,
    /// The server that was examined last, whatever the outcome.
    examined: Cell<Option<u64>>,
    is_verified: Cell<bool>,
    /// The start has begun to verify a server.
    has_tried: Cell<bool>,
    /// Rises when the server changes.
    term: Cell<u64>,
    changed: Signal,
    /// No later server can lack this stamp unnoticed.
    anchored: Cell<u64>,
    anchoring: Limit,
}

impl Binding {
    pub(super) fn has_server(&self) -> bool {
        self.record.borrow().is_some()
    }

    pub(super) fn term(&self) -> u64 {
        self.term.get()
    }

    /// Makes a request to a verified server. An answer that comes after a change of the server does not count.
    pub(super) async fn request<T>(
        &self,
        request: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        if !self.is_verified.get() {
            return Err(StoreError::ServerChanged);
        }
        let term = self.term();
        let overtaken = async {
            self.changed.until(|| self.term() != term).await;
            Err(StoreError::Unavailable(
                "its server has changed during the request".into(),
            ))
        };
        let (outcome, _) = select(pin!(overtaken), pin!(request)).await.factor_first();
        if matches!(outcome, Err(StoreError::ServerChanged)) {
            self.is_verified.set(false);
            self.term.set(term + 1);
            self.changed.notify();
        }
        outcome
    }
}

/// The revision and the stamp in a server's record.
fn beginning(record: &Entry) -> Option<(u64, u64)> {
    let (revision, stamp) = std::str::from_utf8(record.value.as_ref()?)
        .ok()?
        .split_once(' ')?;
    revision.parse().ok().zip(stamp.parse().ok())
}

/// A running broker waits for a store that refuses it, or whose tables are being restored.
fn unavailable(error: StoreError) -> Error {
    Error::Local(error.to_string())
}

/// `Refused` if the store is `now` behind what this broker has seen, or was when one of the later `servers` began.
fn compare<H: Host>(node: &Node<H>, servers: &[Entry], now: (u64, u64)) -> Result<(), Error> {
    let guard = node.etcd.guard();
    let Some(own) = guard.binding.record.borrow().clone() else {
        return Ok(());
    };
    let later = servers
        .iter()
        .filter(|it| it.revision > own.revision)
        .filter_map(beginning);
    let is_behind = |(revision, stamp)| revision < guard.revision.get() || stamp < guard.stamp();
    if later.chain([now]).any(is_behind) || (servers.len() < SERVERS_MAX && !servers.contains(&own))
    {
        return Err(Error::Refused(too_old(&format!(
            "its new server has lost changes up to revision {}",
            guard.revision.get()
        ))));
    }
    Ok(())
}

/// Lets the broker use the server that answers now.
///
/// # Errors
/// `Refused` if the server has lost changes; otherwise those of the requests.
async fn verify<H: Host>(node: &Node<H>) -> Result<(), Error> {
    let guard = node.etcd.guard();
    let (store, binding) = (&guard.etcd, &guard.binding);
    while !binding.is_verified.get() {
        let server = store.bind().await.map_err(unavailable)?;
        binding.examined.set(server);
        let Some(name) = server.map(|id| key(SERVERS, id)) else {
            break;
        };
        // In this order: while a server has no record, no broker changes its stamp.
        let (stamps, revision) = store.read(STAMP).await.map_err(unavailable)?;
        let (servers, _) = store.read(SERVERS).await.map_err(unavailable)?;
        compare(node, &servers, (revision, stamp_in(&stamps)))?;
        if let Some(record) = servers.iter().find(|it| it.key == name) {
            binding.record.replace(Some(record.clone()));
            break;
        }
        compare_with_bucket(node).await?;
        let put = Op::Put(
            name.clone(),
            format!("{revision} {}", stamp_in(&stamps)).into(),
            None,
        );
        let oldest = servers
            .iter()
            .min_by_key(|it| it.revision)
            .filter(|_| servers.len() >= SERVERS_MAX);
        let ops = Vec::from_iter(
            oldest
                .map(|it| Op::Delete(it.key.clone()))
                .into_iter()
                .chain([put]),
        );
        store
            .commit(&[Check::Revision(name, 0)], &ops)
            .await
            .map_err(unavailable)?;
    }
    binding.is_verified.set(true);
    Ok(())
}

/// Reads the cluster's record at a start, and verifies the server. Formats before 11 have no records of servers.
pub(crate) async fn connect<H: Host>(node: &Node<H>) -> Result<ClusterRecord, Error> {
    let guard = node.etcd.guard();
    if guard.binding.has_tried.get() {
        verify(node).await?;
        return read_record(&node.etcd).await;
    }
    let cluster = read_record(&guard.etcd).await?;
    guard.binding.has_tried.set(true);
    guard
        .binding
        .is_verified
        .set(!cluster.allows(Feature::RegionState));
    verify(node).await.map(|()| cluster)
}

async fn compare_with_bucket<H: Host>(node: &Node<H>) -> Result<(), Error> {
    let store = &node.etcd.guard().etcd;
    let compare = async {
        let cluster = read_record(store).await?;
        check_start(
            store,
            &node.bucket,
            &cluster,
            node.journal_url.get().unwrap_or(&cluster.journal_url),
        )
        .await?;
        refuse_older_etcd(store, &node.open("")?).await
    };
    let outcome = Box::pin(compare).await;
    if matches!(outcome, Err(Error::Refused(_))) {
        // A refused login is no evidence of a loss.
        store.read(STAMP).await.map_err(unavailable)?;
    }
    outcome
}

/// Verifies each new server.
pub(super) async fn follow<H: Host>(node: Rc<Node<H>>) {
    let (guard, mut failure) = (node.etcd.guard(), None);
    loop {
        guard
            .binding
            .changed
            .until(|| !guard.binding.is_verified.get())
            .await;
        if guard.has_gone_back() {
            return;
        }
        let error = match verify(&node).await {
            Err(Error::Refused(reason)) => return guard.stop(reason),
            outcome => outcome.err(),
        };
        note(
            &mut failure,
            "verify the metadata store's new server",
            error.map(|it| it.to_string()),
        );
        node.sleep(RETRY_MS).await;
    }
}

/// Returns when no failover can take back unnoticed what the broker has seen so far.
pub(crate) async fn anchor<H: Host>(node: &Node<H>) {
    let guard = node.etcd.guard();
    let (binding, wanted) = (&guard.binding, guard.stamp());
    let anchor = async {
        if binding.has_server() && binding.anchored.get() < wanted {
            let stamp = guard.stamp();
            node.journal.flush().await;
            // The monitor reports a failure.
            while node.etcd.read(STAMP).await.is_err() {
                node.sleep(RETRY_MS).await;
            }
            binding.anchored.set(stamp);
        }
    };
    binding.anchoring.run(1, anchor).await;
}

/// Marks the store that has lost changes. That fails all transactions, stops the other brokers, and refuses starts until a restore.
/// The bucket is left alone, so an operator can still return to a server that has everything.
pub(super) async fn stop_all<H: Host>(node: &Node<H>) {
    let (guard, mut failure) = (node.etcd.guard(), None);
    let (store, own) = (&guard.etcd, node.replica.borrow().cluster.0.id);
    let stale = guard.binding.examined.get();
    let mark = async || {
        // A former primary and the real one may answer by turns. Another server is marked only if it has lost changes too.
        if store.bind().await.map_err(etcd_error)? != stale {
            guard.binding.is_verified.set(false);
            match Box::pin(verify(node)).await {
                Err(Error::Refused(_)) => {}
                outcome => return outcome,
            }
        }
        // The address may lead to another cluster now.
        if read_record(store).await?.id == own {
            let name = ended_key(guard.generation.get());
            let put = Op::Put(
                name.clone(),
                guard.refusal.get().cloned().unwrap_or_default().into(),
                None,
            );
            store
                .commit(&[Check::Revision(name, 0)], &[put])
                .await
                .map_err(etcd_error)?;
        }
        Ok::<_, Error>(())
    };
    while guard.binding.has_server()
        && let Err(error) = mark().await
    {
        note(
            &mut failure,
            "tell the other brokers to stop",
            Some(error.to_string()),
        );
        node.sleep(RETRY_MS).await;
    }
}
