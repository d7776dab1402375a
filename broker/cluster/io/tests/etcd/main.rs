//! Tests the etcd client against a real etcd. `scripts/test etcd` provides `etcd` and `etcdctl`,
//! and runs these tests.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing
)]

mod network;
mod servers;

use bytes::Bytes;
use rustix::process::Signal;
use servers::Servers;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use vela_cluster::store::{
    CoordinationStore, CoordinationStoreError, KeyValueEntry, MetadataTxnCheck, MetadataTxnOp,
    TRANSACTION_OPS_MAX,
};
use vela_cluster_io::EtcdClient;

const LIMIT: Duration = Duration::from_secs(30);

fn put(key: &str, value: &str) -> MetadataTxnOp {
    MetadataTxnOp::Put(key.to_owned(), value.to_owned().into(), None)
}

fn entry(key: &str, value: Option<&'static str>, revision: u64) -> KeyValueEntry {
    KeyValueEntry {
        key: key.to_owned(),
        value: value.map(Bytes::from),
        revision,
    }
}

async fn write(client: &EtcdClient, ops: &[MetadataTxnOp]) -> u64 {
    client.commit(&[], ops).await.unwrap().unwrap()
}

/// Returns the first `count` changes that a watch reports from revision `from` on.
async fn watched(client: &EtcdClient, from: u64, count: usize) -> Vec<KeyValueEntry> {
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let mut apply = |entries| sender.send(entries).unwrap();
    let mut all = Vec::new();
    let gather = async {
        while all.len() < count {
            all.extend(receiver.recv().await.unwrap());
        }
    };
    tokio::select! {
        error = client.watch(from, &mut apply) => panic!("{error}"),
        gathered = timeout(LIMIT, gather) => gathered.unwrap(),
    }
    all
}

fn refusal<T: std::fmt::Debug>(outcome: Result<T, CoordinationStoreError>) -> String {
    match outcome {
        Err(CoordinationStoreError::Refused(reason)) => reason,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn transactions_are_checked_and_watched_within_one_cluster() {
    let servers = Servers::start(1, "http", &[]);
    let client = servers.client(&[]);
    let neighbour = servers.client(&[("clusterName", "blue2")]);
    let absent = [MetadataTxnCheck::Revision("a".into(), 0)];
    let both = [put("a", "1"), put("b/é", "")];
    let first = client.commit(&absent, &both).await.unwrap().unwrap();
    write(&neighbour, &[put("a", "other")]).await;
    assert_eq!(client.commit(&absent, &[put("a", "2")]).await, Ok(None));
    let missing = [MetadataTxnCheck::Exists("c".into())];
    assert_eq!(client.commit(&missing, &[put("a", "2")]).await, Ok(None));
    assert_eq!(
        servers.control("get /vela/blue/a --print-value-only"),
        "1\n"
    );

    let checks = [
        MetadataTxnCheck::Revision("a".into(), first),
        MetadataTxnCheck::Exists("b/é".into()),
    ];
    let second = client
        .commit(&checks, &[MetadataTxnOp::Delete("a".into())])
        .await;
    let second = second.unwrap().unwrap();
    let changes = [
        entry("a", Some("1"), first),
        entry("b/é", Some(""), first),
        entry("a", None, second),
    ];
    assert_eq!(watched(&client, 0, 3).await, changes);
    assert_eq!(client.read("").await, Ok((changes[1..2].to_vec(), second)));
    assert_eq!(client.read("a").await, Ok((vec![], second)));

    servers.control(&format!("compact {second}"));
    let error = client.watch(first, &mut |_| {}).await;
    assert_eq!(error, CoordinationStoreError::Compacted);
    let large = put("a", &"x".repeat(1_700_000));
    assert!(refusal(client.commit(&[], &[large]).await).contains("too large"));
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_read_of_many_pages_is_of_one_revision() {
    let servers = Servers::start(1, "http", &[]);
    let client = servers.client(&[]);
    let keys: Vec<String> = (0..3000).map(|n| format!("k/{n:04}")).collect();
    for some in keys.chunks(TRANSACTION_OPS_MAX) {
        let ops: Vec<MetadataTxnOp> = some.iter().map(|key| put(key, "0")).collect();
        write(&client, &ops).await;
    }
    for key in &keys[1..7] {
        write(&client, &[put(key, &"x".repeat(1 << 20))]).await;
    }
    let change_both_ends = async {
        for n in 1.. {
            let value = format!("{n}");
            write(&client, &[put(&keys[0], &value), put(&keys[2999], &value)]).await;
        }
    };
    let (entries, revision) = tokio::select! {
        read = client.read("k/") => read.unwrap(),
        () = change_both_ends => unreachable!(),
    };
    assert!(entries.iter().map(|entry| &entry.key).eq(&keys));
    assert!(entries.iter().all(|entry| entry.revision <= revision));
    assert_eq!(entries[0].value, entries[2999].value);
    assert!(client.read("none").await.unwrap().1 > revision);
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_keeps_the_contract_of_a_metadata_store() {
    let servers = Servers::start(1, "http", &[]);
    let broken = timeout(
        4 * LIMIT,
        vela_test_support::coordination_contract::violations(&servers.client(&[])),
    )
    .await;
    assert_eq!(broken, Ok(Ok(vec![])));
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_paused_dead_or_leaderless_member_is_left() {
    let servers = Servers::start(3, "http", &[]);
    let leader = servers.leader();
    let (first, second) = ((leader + 1) % 3, (leader + 2) % 3);
    for signal in [Signal::STOP, Signal::KILL] {
        let [renewing, writing, watching] = [(); 3].map(|()| servers.client_of(&[first, second]));
        let lease = renewing.grant(60).await.unwrap();
        write(&writing, &[put("a", "1")]).await;
        let fail = async {
            sleep(Duration::from_millis(200)).await;
            servers.signal(first, signal);
            sleep(Duration::from_millis(50)).await;
            let start = Instant::now();
            assert_eq!(renewing.renew(lease).await, Ok(true));
            assert!(start.elapsed() < Duration::from_millis(1500));
            write(&writing, &[put("a", "2")]).await
        };
        let mut ignore = |_| {};
        let watch = timeout(Duration::from_secs(5), watching.watch(0, &mut ignore));
        let (revision, error) = tokio::join!(fail, watch);
        assert!(
            matches!(error, Ok(CoordinationStoreError::Unavailable(_))),
            "{error:?}"
        );
        let change = watched(&watching, revision, 1).await;
        assert_eq!(change, [entry("a", Some("2"), revision)]);
        servers.signal(first, Signal::CONT);
    }

    let client = servers.client_of(&[second]);
    servers.signal(leader, Signal::KILL);
    let error = timeout(LIMIT, client.watch(0, &mut |_| {})).await.unwrap();
    assert!(error.to_string().contains("no leader"), "{error}");
    let error = servers.client(&[]).read("").await.unwrap_err().to_string();
    assert!(
        servers.urls.iter().all(|url| error.contains(url)),
        "{error}"
    );
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn both_sides_check_certificates() {
    let flags = [
        "--cert-file=server.pem",
        "--key-file=server.key",
        "--trusted-ca-file=ca.pem",
        "--client-cert-auth",
    ];
    let servers = Servers::start(1, "https", &flags);
    let [ca, certificate, key] = ["ca.pem", "client.pem", "client.key"].map(|n| servers.file(n));
    let good = [
        ("etcdTrustCertsFilePath", ca.as_str()),
        ("etcdCertificateFilePath", &certificate),
        ("etcdKeyFilePath", &key),
    ];
    let client = servers.client(&good);
    let revision = write(&client, &[put("a", "1")]).await;
    assert_eq!(
        watched(&client, 0, 1).await,
        [entry("a", Some("1"), revision)]
    );
    assert_eq!(
        client.renew(client.grant(60).await.unwrap()).await,
        Ok(true)
    );
    assert!(servers.client(&good[..1]).read("").await.is_err());

    let strangers = tempfile::tempdir().unwrap();
    servers::write_certificates(strangers.path());
    let other = strangers.path().join("ca.pem").display().to_string();
    let client = servers.client(&[(good[0].0, &other), good[1], good[2]]);
    let error = client.read("").await.unwrap_err().to_string();
    assert!(error.contains("invalid peer certificate"), "{error}");

    for (name, file) in [
        (good[0].0, "missing.pem"),
        (good[1].0, "client.key"),
        (good[2].0, "server.key"),
    ] {
        let file = servers.file(file);
        let values = [good[0], good[1], good[2], (name, &file)];
        let error = servers.try_client(&values).unwrap_err();
        assert!(error.contains(name) && error.contains(&file), "{error}");
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn a_user_logs_in_again_when_the_token_has_expired() {
    let servers = Servers::start(1, "http", &["--auth-token-ttl=1", "--bcrypt-cost=4"]);
    std::fs::write(servers.file("password"), "hunter2\n").unwrap();
    let file = format!("file://{}", servers.file("password"));
    let user = ("etcdUser", "vela");
    let client = servers.client(&[user, ("etcdPassword", &file)]);
    write(&client, &[put("a", "before")]).await;
    for command in [
        "user add root:root",
        "user grant-role root root",
        "user add vela:hunter2",
        "role add vela",
        "role grant-permission vela --prefix readwrite /vela/blue/",
        "user grant-role vela vela",
        "auth enable",
    ] {
        servers.control(command);
    }
    let lease = client.grant(60).await.unwrap();
    write(
        &client,
        &[MetadataTxnOp::Put("b".into(), Bytes::new(), Some(lease))],
    )
    .await;
    // Each use extends the token's lifetime, so the test must sleep instead of polling for the
    // expiry.
    sleep(Duration::from_secs(3)).await;
    let revision = write(&client, &[put("a", "1")]).await;
    let change = watched(&client, revision, 1).await;
    assert_eq!(change, [entry("a", Some("1"), revision)]);
    assert_eq!(client.renew(lease).await, Ok(true));
    assert_eq!(client.revoke(lease).await, Ok(()));

    let wrong = servers.client(&[user, ("etcdPassword", "hunter3")]);
    let reason = refusal(wrong.read("").await);
    assert!(reason.contains("authentication failed"), "{reason}");
    assert!(!format!("{reason} {wrong:?} {client:?}").contains("hunter"));
    assert!(refusal(servers.client(&[]).read("").await).contains("user name is empty"));
    let other = servers.client(&[user, ("etcdPassword", "hunter2"), ("clusterName", "red")]);
    assert!(refusal(other.read("").await).contains("permission denied"));
}

#[test]
fn versions_before_the_fix_of_leases_are_known() {
    for version in ["3.3.27", "3.4.16", "3.4.30", "3.5.0-rc.1", "3.5.12"] {
        assert!(EtcdClient::revokes_good_leases(version), "{version}");
    }
    for version in ["3.4.31", "3.5.13", "3.6.0", "3.10.1", "4.0.0", ""] {
        assert!(!EtcdClient::revokes_good_leases(version), "{version}");
    }
}
