//! A conformance test for the guarantees of [`CoordinationStore`], which the tests of every
//! implementation run.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;

use bytes::Bytes;
use futures_util::future::{Either, join_all, select};
use vela_cluster::store::{
    CoordinationStore, CoordinationStoreError, KeyValueEntry, MetadataTxnCheck, MetadataTxnOp,
    TRANSACTION_OPS_MAX,
};
use vela_cluster::{ENTRY_BYTES_MAX, LocalTaskNotifier};

type WatchedKeys = BTreeMap<String, KeyValueEntry>;

fn put(key: &str, value: &str) -> MetadataTxnOp {
    MetadataTxnOp::Put(key.into(), value.to_owned().into(), None)
}

struct CoordinationStoreConformanceTest<'a, E> {
    store: &'a E,
    /// The keys as reported by a watch.
    watched: RefCell<WatchedKeys>,
    changed: LocalTaskNotifier,
    broken: RefCell<Vec<&'static str>>,
}

/// Runs the conformance checks on an empty store, and returns the guarantees that the store
/// violates. Never returns if the watch or lease expiry stalls.
///
/// # Errors
/// Returns the error of a failed request.
pub async fn violations(
    store: &impl CoordinationStore,
) -> Result<Vec<&'static str>, CoordinationStoreError> {
    let trial = CoordinationStoreConformanceTest {
        store,
        watched: RefCell::default(),
        changed: LocalTaskNotifier::default(),
        broken: RefCell::default(),
    };
    let (_, mut revision) = store.read("").await?;
    trial.expect(revision > 0, "an empty store has a revision");
    let from = revision + 1;
    let mut apply = |entries: Vec<KeyValueEntry>| {
        let (mut keys, least) = (trial.watched.borrow_mut(), revision + 1);
        for entry in entries {
            trial.expect(
                entry.revision >= least.max(revision),
                "changes come once, in order",
            );
            revision = entry.revision;
            keys.insert(entry.key.clone(), entry);
        }
        keys.retain(|_, it| it.value.is_some());
        let value = |key| keys.get(key).map(|it: &KeyValueEntry| &it.value);
        trial.expect(
            value("pair/a") == value("pair/b"),
            "a watch shows whole transactions",
        );
        trial.changed.notify();
    };
    let steps = async {
        trial.transactions().await?;
        trial.sizes().await?;
        trial.races().await?;
        trial.leases().await?;
        let (all, _) = store.read("").await?;
        trial.until(|keys| keys.values().eq(&all)).await;
        Ok(trial.broken.take())
    };
    match select(pin!(steps), pin!(store.watch(from, &mut apply))).await {
        Either::Left((outcome, _)) => outcome,
        Either::Right((error, _)) => Err(error),
    }
}

impl<E: CoordinationStore> CoordinationStoreConformanceTest<'_, E> {
    fn expect(&self, holds: bool, promise: &'static str) {
        self.broken.borrow_mut().extend((!holds).then_some(promise));
    }

    async fn until(&self, holds: impl Fn(&WatchedKeys) -> bool) {
        self.changed.until(|| holds(&self.watched.borrow())).await;
    }

    async fn write(&self, ops: &[MetadataTxnOp]) -> Result<u64, CoordinationStoreError> {
        Ok(self.store.commit(&[], ops).await?.unwrap_or(0))
    }

    async fn names(&self, prefix: &str) -> Result<Vec<String>, CoordinationStoreError> {
        Ok(self
            .store
            .read(prefix)
            .await?
            .0
            .into_iter()
            .map(|it| it.key)
            .collect())
    }

    async fn transactions(&self) -> Result<(), CoordinationStoreError> {
        let first = self.write(&[put("empty", ""), put("gone", "1")]).await?;
        let second = self.write(&[MetadataTxnOp::Delete("gone".into())]).await?;
        self.expect(second == first + 1, "a change takes the next revision");
        self.expect(
            self.write(&[MetadataTxnOp::Delete("gone".into())]).await? == second,
            "a needless deletion takes none",
        );
        for (check, holds) in [
            (MetadataTxnCheck::Revision("empty".into(), first), true),
            (MetadataTxnCheck::Revision("empty".into(), second), false),
            (MetadataTxnCheck::Revision("empty".into(), 0), false),
            (MetadataTxnCheck::Exists("empty".into()), true),
            (MetadataTxnCheck::Revision("gone".into(), 0), true),
            (MetadataTxnCheck::Revision("gone".into(), second), false),
            (MetadataTxnCheck::Exists("gone".into()), false),
        ] {
            let ops = Vec::from_iter((!holds).then(|| put("never", "")));
            let outcome = self
                .store
                .commit(
                    &[MetadataTxnCheck::Revision("never".into(), 0), check],
                    &ops,
                )
                .await?;
            self.expect(
                outcome == holds.then_some(second),
                "a transaction needs all its checks",
            );
        }
        let empty = KeyValueEntry {
            key: "empty".into(),
            value: Some(Bytes::new()),
            revision: first,
        };
        self.expect(
            self.store.read("").await? == (vec![empty], second),
            "a read has the keys that exist",
        );
        Ok(())
    }

    async fn sizes(&self) -> Result<(), CoordinationStoreError> {
        let long = String::from_iter((0..1500).map(|it| format!("{it}é")));
        let mut keys = Vec::from_iter(["k/\0", "k/%", "k/';--", "k/B", "k/a"].map(String::from));
        keys.extend((keys.len()..TRANSACTION_OPS_MAX).map(|it| format!("k/{long}{it:03}")));
        self.write(&Vec::from_iter(keys.iter().map(|it| put(it, "\0"))))
            .await?;
        self.write(&[put("k0", &"x".repeat(ENTRY_BYTES_MAX))])
            .await?;
        keys.sort();
        self.expect(
            self.names("k/").await? == keys,
            "keys come in the order of their bytes",
        );
        self.expect(
            self.names("k/%").await? == ["k/%"],
            "a prefix is plain text",
        );
        self.expect(
            self.names(&format!("k/{long}01")).await?.len() == 10,
            "a prefix may be long",
        );
        Ok(())
    }

    async fn races(&self) -> Result<(), CoordinationStoreError> {
        let mut revision = 0;
        for round in 0..20 {
            let attempt = async |rival| {
                let (value, unchanged) = (
                    format!("{round} {rival}"),
                    MetadataTxnCheck::Revision("pair/a".into(), revision),
                );
                self.store
                    .commit(
                        &[unchanged],
                        &[put("pair/a", &value), put("pair/b", &value)],
                    )
                    .await
            };
            let outcomes: Result<Vec<_>, _> =
                join_all((0..4).map(attempt)).await.into_iter().collect();
            let winners = Vec::from_iter(outcomes?.into_iter().flatten());
            self.expect(winners.len() == 1, "one of several rivals wins");
            revision = winners.into_iter().max().unwrap_or(0);
        }
        Ok(())
    }

    async fn leases(&self) -> Result<(), CoordinationStoreError> {
        let store = self.store;
        let (long, short) = (store.grant(600).await?, store.grant(3).await?);
        let leased = |key: &str, lease| MetadataTxnOp::Put(key.into(), Bytes::new(), Some(lease));
        self.write(&[
            leased("l/short", short),
            leased("l/long", long),
            leased("l/moved", short),
            leased("l/freed", long),
        ])
        .await?;
        self.write(&[leased("l/moved", long), put("l/freed", "")])
            .await?;
        self.until(|keys| keys.contains_key("l/long") && !keys.contains_key("l/short"))
            .await;
        self.expect(
            self.names("l/").await?.len() == 3,
            "a key has the lease of its last change",
        );
        self.expect(
            store.renew(long).await? && !store.renew(short).await?,
            "only a running lease is renewed",
        );
        let late = store
            .commit(&[], &[put("l/never", ""), leased("l/late", short)])
            .await;
        self.expect(
            matches!(late, Err(CoordinationStoreError::Refused(_))),
            "a lease that has ended takes no key",
        );
        store.revoke(long).await?;
        store.revoke(long).await?;
        self.expect(
            self.names("l/").await? == ["l/freed"],
            "a revoked lease takes its keys along",
        );
        Ok(())
    }
}
