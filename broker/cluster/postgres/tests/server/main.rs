//! Tests the journal store against a real PostgreSQL. `scripts/test postgres` provides the server
//! binaries and runs these tests.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod fitness;
mod metadata;
mod servers;

use std::fs;

use bytes::Bytes;
use futures_util::future::join_all;
use servers::{Servers, write};
use vela_object_store::{Bucket, BucketClient, ObjectStoreError};
use vela_postgres::{JournalDatabase, PostgresConnectOptions};

const WAITING: &str = "from pg_stat_activity where wait_event = 'SyncRep'";

fn locate(url: &str) -> PostgresConnectOptions {
    let patient = |name: &str| (name == "PGCONNECT_TIMEOUT").then(|| "60".to_owned());
    PostgresConnectOptions::parse(url, patient).unwrap()
}

fn open(url: &str) -> JournalDatabase {
    JournalDatabase::new(locate(url)).with_creation()
}

async fn create(database: &JournalDatabase, name: &str) -> Result<(), ObjectStoreError> {
    database.put(name, name.to_owned().into(), true).await
}

async fn names(database: &JournalDatabase, folder: &str, after: &str) -> Vec<String> {
    let mut names = Vec::new();
    database
        .list_after(folder, after, &mut |it| names.push(it.to_owned()))
        .await
        .unwrap();
    names
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(outcome: Result<T, ObjectStoreError>, cause: &str) {
    assert!(
        matches!(&outcome, Err(ObjectStoreError::Database(_, it)) if it.contains(cause)),
        "{outcome:?} lacks {cause:?}"
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn rows_behave_as_objects_and_clusters_stay_apart() {
    let mut servers = Servers::start(0, false);
    let url = servers.ask("db.url");
    let starting: [_; 6] = std::array::from_fn(|_| open(&format!("{url}?cluster=1")));
    let outcomes = join_all(starting.iter().map(|it| create(it, "j/0"))).await;
    let losers = Vec::from_iter(outcomes.into_iter().filter_map(Result::err));
    assert_eq!(losers, vec![ObjectStoreError::Exists("j/0".into()); 5]);

    let ([own, ..], other) = (starting, open(&format!("{url}?cluster=2")));
    assert_eq!(
        other.get("j/0", None).await,
        Err(ObjectStoreError::Absent("j/0".into()))
    );
    create(&other, "j/0").await.unwrap();
    assert_eq!(own.get("j/0", Some(1..99)).await.unwrap(), "/0");
    let large = Bytes::from(vec![7; 3 << 20]);
    own.put_pieces("j0", &[large.slice(..5), large.slice(5..)], true)
        .await
        .unwrap();
    assert!(own.get("j0", None).await.unwrap() == large);
    let status = own.run_maintenance().await;
    assert!(status.table_bytes > Some(3 << 20), "compressed: {status:?}");
    assert_eq!(status.has_synchronous_standby, Some(false));
    own.put("j0", "new".into(), false).await.unwrap();
    assert_eq!(own.get("j0", None).await.unwrap(), "new");

    servers.sql("insert into vela_journal select 1, 'j/' || n, '0123456789' from generate_series(1000, 5999) n");
    assert_eq!(names(&own, "j", "").await.len(), 5001);
    assert_eq!(names(&own, "j", "j/5998").await, ["j/5999"]);
    for (bytes, last) in [(0, 2000), (25, 2002), (u64::MAX, 2009)] {
        let found = own.get_range("j/2000", "j/2009", bytes).await.unwrap();
        assert_eq!(
            found,
            Vec::from_iter((2000..=last).map(|n| (format!("j/{n}"), Bytes::from("0123456789"))))
        );
    }
    own.delete_range("j", "j/5998").await.unwrap();
    own.delete(&["j/0".into(), "j/5999".into()]).await.unwrap();
    assert_eq!(names(&own, "", "").await, ["j/5998", "j0"]);
    assert_eq!(
        (own.has("j/0").await, other.has("j/0").await),
        (Ok(false), Ok(true))
    );
    assert_eq!(own.run_maintenance().await.error, None);
    servers
        .until("select vacuum_count from pg_stat_user_tables", "1")
        .await;

    an_insert_passes_a_slow_deletion(&mut servers, &own).await;
    a_role_needs_three_privileges(&mut servers).await;
    servers.sql("alter table vela_journal set unlogged");
    assert_fails(create(&open(&url), "a").await, "unlogged");
}

async fn an_insert_passes_a_slow_deletion(servers: &mut Servers, database: &JournalDatabase) {
    servers.sql(
        "create function slow() returns trigger language plpgsql as 'begin perform pg_sleep(600); return old; end'; \
         create trigger slow before delete on vela_journal for each row when (old.name = 'j/5998') execute function slow()",
    );
    let sleepers = "select count(*) from pg_stat_activity where wait_event = 'PgSleep'";
    let insert = async {
        servers.until(sleepers, "1").await;
        create(database, "j/6000").await.unwrap();
    };
    tokio::select! {
        outcome = database.delete_range("j", "k") => panic!("{outcome:?}"),
        () = insert => {}
    }
    servers.until(sleepers, "0").await;
}

async fn a_role_needs_three_privileges(servers: &mut Servers) {
    servers.sql(
        "create user guest password 'x'; grant select, insert, delete on vela_journal to guest",
    );
    let url = servers.ask("db.url") + "?user=guest&password=x";
    let guest = open(&url);
    create(&guest, "g/1").await.unwrap();
    assert_eq!(
        create(&guest, "g/1").await,
        Err(ObjectStoreError::Exists("g/1".into()))
    );
    guest.delete_range("g", "g/2").await.unwrap();
    assert_eq!(guest.run_maintenance().await.error, None);
    assert_fails(
        open(&format!("{url}&dbname=postgres")).has("a").await,
        "cannot create the table",
    );
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn only_a_primary_whose_standby_confirms_gives_answers() {
    let mut servers = Servers::start(2, false);
    servers.sql("alter role vela set synchronous_commit = off; alter role vela set client_min_messages = error");
    let url = servers.ask("db.url");
    let [writer, rival, reader, impatient] = std::array::from_fn(|_| open(&url));
    for (database, name) in [(&writer, "a"), (&rival, "b"), (&impatient, "c")] {
        create(database, name).await.unwrap();
    }
    assert_eq!(reader.has("a").await, Ok(true));
    assert_eq!(
        writer.run_maintenance().await.has_synchronous_standby,
        Some(true)
    );
    assert_fails(
        open(&servers.ask("db.standbys[0].url")).has("a").await,
        "standby",
    );

    // The cancelled insert leaves a row that only the primary has.
    servers.ask("[each.kill() for each in db.standbys]");
    let (cancel, count) = (
        format!("select pg_cancel_backend(pid) {WAITING}"),
        format!("select count(*) {WAITING}"),
    );
    assert_fails(
        tokio::join!(create(&writer, "d"), servers.until(&cancel, "t")).0,
        "canceling wait",
    );
    assert_eq!(
        servers.sql("select count(*) from vela_journal where name = 'd'"),
        "1"
    );
    assert_fails(
        tokio::join!(create(&rival, "d"), servers.until(&cancel, "t")).0,
        "canceling wait",
    );
    assert_fails(
        tokio::join!(reader.get("d", None), servers.until(&cancel, "t")).0,
        "canceling wait",
    );
    tokio::select! {
        outcome = create(&impatient, "e") => panic!("{outcome:?}"),
        () = servers.until(&count, "1") => {}
    }
    servers.until(&count, "0").await;

    // After the failover, the first host keeps running as a stale primary, and later hangs.
    servers.ask("db.heal(), db.promote()");
    create(&writer, "f").await.unwrap();
    assert_eq!(reader.has("f").await, Ok(true));
    servers.ask("db.servers[0].hang()");
    assert_eq!(open(&url).get("a", None).await.unwrap(), "a");
    assert_fails(
        open(&(servers.ask("db.servers[0].url") + "?connect_timeout=1"))
            .has("a")
            .await,
        "does not answer",
    );
    servers.sql(
        "select pg_terminate_backend(pid, 60000) from pg_stat_activity where usename = 'vela'",
    );
    let reader = BucketClient(reader);
    assert_eq!(
        reader.retry(async || reader.0.has("f").await).await,
        Ok(true)
    );
}

/// Tries to log in for each case. A case is a URL query string, in which `~` stands for the
/// certificate folder, and a substring of the expected error, if any.
async fn log_in(servers: &mut Servers, cases: &[(&str, &str)]) {
    let url = servers.ask("db.url");
    for (query, cause) in cases {
        let query = query.replace('~', servers.folder.path().to_str().unwrap());
        let outcome = open(&format!("{url}?{query}")).has("a").await;
        assert!(!format!("{outcome:?}").contains("hunter2"));
        match *cause {
            "" => assert_eq!(outcome, Ok(false), "{query}"),
            _ => assert_fails(outcome, cause),
        }
    }
}

const LOGINS: &[(&str, &str)] = &[
    ("channel_binding=require", ""),
    ("sslmode=allow", ""),
    ("sslmode=disable", "no encryption"),
    ("sslmode=require", ""),
    ("sslmode=require&sslrootcert=~/other.pem", "UnknownIssuer"),
    ("sslmode=verify-ca", "needs sslrootcert"),
    ("sslmode=verify-ca&sslrootcert=~/none.pem", "none.pem"),
    (
        "sslmode=verify-ca&sslrootcert=~/ca.pem&host=x.invalid&hostaddr=127.0.0.1",
        "",
    ),
    (
        "sslmode=verify-ca&sslrootcert=~/other.pem&host=x.invalid&hostaddr=127.0.0.1",
        "UnknownIssuer",
    ),
    (
        "sslmode=verify-full&sslrootcert=~/ca.pem&host=x.invalid&hostaddr=127.0.0.1",
        "not valid for name",
    ),
    ("sslmode=verify-full&sslrootcert=~/ca.pem", ""),
    ("password=hunter2", "password authentication failed"),
    ("password=&passfile=~/private", ""),
    ("password=&passfile=~/public", "chmod 600"),
];

/// The login cases after the server has switched to a self-signed certificate and requires a client
/// certificate.
const LATER_LOGINS: &[(&str, &str)] = &[
    (
        "sslmode=verify-full&sslrootcert=~/other.pem&password=&sslcert=~/vela.pem&sslkey=~/vela.key",
        "",
    ),
    (
        "sslmode=verify-ca&sslrootcert=~/ca.pem&sslcert=~/vela.pem&sslkey=~/vela.key",
        "invalid peer certificate",
    ),
    ("sslmode=require", "client certificate"),
    ("sslcert=~/vela.pem&sslkey=~/ca.key", "sslkey"),
    ("host=~/db", ""),
];

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn logins_follow_the_parameters_of_libpq() {
    let mut servers = Servers::start(0, true);
    let password = servers.ask("db.url.split(':')[2].split('@')[0]");
    for (name, mode) in [("private", 0o600), ("public", 0o644)] {
        write(
            &servers.folder,
            name,
            &format!("*:1:*:*:hunter2\n127.0.0.1:*:vela:vela:{password}\n"),
            mode,
        );
    }
    log_in(&mut servers, LOGINS).await;

    let folder = servers.folder.path().to_owned();
    servers.sql(&format!(
        "alter system set ssl_ca_file = '{}/ca.pem'",
        folder.display()
    ));
    servers.ask("db.primary.kill()");
    fs::write(
        folder.join("db/hba.conf"),
        "hostssl all vela 127.0.0.1/32 cert\nlocal all vela scram-sha-256\n",
    )
    .unwrap();
    for kind in ["pem", "key"] {
        fs::copy(
            folder.join(format!("other.{kind}")),
            folder.join(format!("db/server.{kind}")),
        )
        .unwrap();
    }
    servers.ask("db.primary.start()");
    log_in(&mut servers, LATER_LOGINS).await;
}
