//! Tests the durability conditions for journal appends, and the database access that a takeover or
//! a repair needs.

use bytes::Bytes;
use futures_util::future::try_join_all;
use vela_object_store::{Bucket, JournalDatabaseFailureKind, ObjectStoreError};
use vela_postgres::JournalDatabase;

use super::servers::Servers;
use super::{WAITING, assert_fails, create, open};

async fn append(
    database: &JournalDatabase,
    name: &str,
    earlier: &[&str],
) -> Result<(), ObjectStoreError> {
    let earlier = Vec::from_iter(earlier.iter().map(ToString::to_string));
    database.append(name, &[Bytes::new()], &earlier).await
}

#[track_caller]
fn assert_unfit(outcome: Result<(), ObjectStoreError>, cause: &str) {
    assert!(
        matches!(&outcome, Err(ObjectStoreError::Refused(it)) if it.contains(cause)),
        "{outcome:?}"
    );
}

#[track_caller]
fn contact<T: std::fmt::Debug>(outcome: Result<T, ObjectStoreError>) -> JournalDatabaseFailureKind {
    match outcome {
        Err(ObjectStoreError::Database(contact, _)) => contact,
        other => panic!("{other:?} is no failure of the database"),
    }
}

async fn set(servers: &mut Servers, name: &str, value: &str) {
    servers.ask(&format!("db.primary.configure({name:?}, {value:?})"));
    servers.until(&format!("show {name}"), value).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_row_needs_its_predecessors_a_sync_and_a_named_standby() {
    let mut servers = Servers::start(1, false);
    servers.sql("alter role vela set synchronous_commit = off; alter role vela set client_min_messages = error");
    let url = servers.ask("db.pool()");
    let refused = open(&format!("{url}?password=wrong")).has("1").await;
    assert_eq!(contact(refused), JournalDatabaseFailureKind::LoginRefused);
    let database = open(&url);
    append(&database, "1", &[]).await.unwrap();
    append(&database, "2", &["1"]).await.unwrap();
    servers.sql("delete from vela_journal where name = '1'");
    assert_unfit(append(&database, "3", &["1", "2"]).await, "lost rows");

    servers.ask("db.standbys[0].kill()");
    let cancel = format!("select pg_cancel_backend(pid) {WAITING}");
    assert_fails(
        tokio::join!(append(&database, "4", &[]), servers.until(&cancel, "t")).0,
        "canceling wait",
    );
    servers.ask("db.heal()");
    for (names, cause) in [("any 1 (*)", "backup tools"), ("", "no standby")] {
        set(&mut servers, "synchronous_standby_names", names).await;
        assert_unfit(append(&database, "5", &[]).await, cause);
        // A restarted broker has never seen the standby.
        assert_unfit(append(&open(&url), "5", &[]).await, cause);
    }
    create(&database, "a fence").await.unwrap();
    let declared = open(&url).with_replicated_storage();
    append(&declared, "5", &[]).await.unwrap();
    set(&mut servers, "fsync", "off").await;
    assert_unfit(append(&declared, "6", &[]).await, "fsync=off");
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn open_connections_serve_a_fence_and_are_closed_when_a_login_fails() {
    let mut servers = Servers::start(0, false);
    let database = open(&servers.ask("db.url")).with_replicated_storage();
    append(&database, "1", &[]).await.unwrap();
    servers.sql("alter role vela password 'another'");
    try_join_all(["a", "b", "c", "d"].map(|it| create(&database, it)))
        .await
        .unwrap();
    assert!(database.run_maintenance().await.error.is_some());
    assert_eq!(
        contact(append(&database, "2", &[]).await),
        JournalDatabaseFailureKind::LoginRefused
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_fence_passes_an_abandoned_insert_and_a_read_only_server_is_not_lost() {
    let mut servers = Servers::start(0, false);
    let url = servers.ask("db.url");
    let database = open(&url);
    create(&database, "1").await.unwrap();
    servers.leave_open("insert into vela_journal values (0, '2', '')");
    create(&database, "2").await.unwrap();
    set(&mut servers, "default_transaction_read_only", "on").await;
    assert!(open(&url).has("2").await.unwrap_err().is_answered());
    assert_eq!(open(&url).for_inspection().has("2").await, Ok(true));
    servers.ask("db.primary.kill()");
    assert!(!open(&url).has("2").await.unwrap_err().is_answered());
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn the_wording_of_an_error_does_not_decide_whether_a_server_has_the_database() {
    let mut servers = Servers::start(1, false);
    let url = servers.ask("db.url");
    // The server quotes the database name in its error, so this name makes the error resemble a
    // rejected login.
    let missing = open(&format!("{url}?dbname=it%20refuses%20the%20login"))
        .has("1")
        .await;
    assert_fails(missing.clone(), "it refuses the login");
    assert_eq!(contact(missing), JournalDatabaseFailureKind::Unreachable);
    servers.ask("db.primary.kill()");
    assert_eq!(
        contact(open(&url).has("1").await),
        JournalDatabaseFailureKind::Answered
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_table_that_a_snapshot_swells_is_left_and_shrinks_afterwards() {
    let mut servers = Servers::start(0, false);
    let database = open(&servers.ask("db.url")).with_replicated_storage();
    database.run_maintenance().await;
    servers.leave_open("select txid_current()");
    servers.sql("insert into vela_journal select 0, 'j/' || n, repeat('x', 100000)::bytea from generate_series(1, 400) n");
    servers.sql("delete from vela_journal");
    assert!(database.run_maintenance().await.table_bytes > Some(40_000_000));
    assert_unfit(append(&database, "1", &[]).await, "long transaction");
    servers.sql("select pg_terminate_backend(pid, 60000) from pg_stat_activity where state = 'idle in transaction'");
    database.run_maintenance().await;
    append(&database, "1", &[]).await.unwrap();
    assert!(database.run_maintenance().await.table_bytes < Some(2_000_000));
}
