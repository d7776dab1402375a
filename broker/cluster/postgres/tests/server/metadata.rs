//! Tests the metadata store against a real PostgreSQL.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{sleep, timeout};
use vela_cluster::store::{CoordinationStore, CoordinationStoreError, MetadataTxnOp};
use vela_postgres::PostgresMetadataStore;
use vela_test_support::coordination_contract::violations;

use super::locate;
use super::servers::Servers;

const LIMIT: Duration = Duration::from_secs(120);

async fn put(
    store: &PostgresMetadataStore,
    key: &str,
) -> Result<Option<u64>, CoordinationStoreError> {
    store
        .commit(&[], &[MetadataTxnOp::Put(key.into(), Bytes::new(), None)])
        .await
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn two_clusters_keep_the_contract_of_a_metadata_store_directly_and_through_a_pooler() {
    let mut servers = Servers::start(0, false);
    servers.sql("alter role vela set default_transaction_isolation = serializable");
    let [direct, pooled] =
        ["db.url", "db.pool()"].map(|it| PostgresMetadataStore::new(locate(&servers.ask(it)), it));
    direct.initialize().await.unwrap();
    pooled.initialize().await.unwrap();
    pooled.bind().await.unwrap();
    let broken = timeout(LIMIT, async {
        tokio::join!(violations(&direct), violations(&pooled))
    })
    .await;
    assert_eq!(broken, Ok((Ok(vec![]), Ok(vec![]))));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_silent_holder_of_the_head_is_ended_and_old_tombstones_go() {
    let mut servers = Servers::start(0, false);
    let store = PostgresMetadataStore::new(locate(&servers.ask("db.url")), "c");
    store.initialize().await.unwrap();
    put(&store, "a").await.unwrap();
    servers.leave_open("select from vela_head for update");
    assert_eq!(
        store
            .commit(&[], &[MetadataTxnOp::Delete("a".into())])
            .await,
        Ok(Some(3))
    );
    servers.sql("update vela_head set marked = revision, marked_at = now() - interval '2 h'");
    let mut ignore = |_| {};
    tokio::select! {
        error = store.watch(4, &mut ignore) => panic!("{error}"),
        () = servers.until("select count(*) from vela_keys", "0") => {}
    }
    for from in [3, 9] {
        assert_eq!(
            store.watch(from, &mut ignore).await,
            CoordinationStoreError::Compacted
        );
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_change_that_no_standby_has_is_not_shown_and_an_outage_ends_no_lease() {
    let mut servers = Servers::start(1, false);
    let url = servers.ask("db.url");
    let [writer, watcher] = [(); 2].map(|()| PostgresMetadataStore::new(locate(&url), "c"));
    writer.initialize().await.unwrap();
    let lease = writer.grant(4).await.unwrap();
    let (_, revision) = writer.read("").await.unwrap();
    watcher.read("").await.unwrap();
    let change = async {
        sleep(Duration::from_secs(1)).await;
        servers.ask("db.standbys[0].kill()");
        let cancel = "select pg_cancel_backend(pid) from pg_stat_activity where wait_event = 'SyncRep' \
            and pid in (select pid from pg_locks where relation = 'vela_keys'::regclass and mode = 'RowExclusiveLock')";
        tokio::join!(put(&writer, "a"), servers.until(cancel, "t"))
            .0
            .unwrap_err();
    };
    let mut refuse = |entries| panic!("{entries:?}");
    tokio::join!(watcher.watch(revision + 1, &mut refuse), change);
    assert_eq!(servers.sql("select count(*) from vela_keys"), "1");
    assert!(!matches!(
        timeout(Duration::from_secs(2), watcher.read("")).await,
        Ok(Ok(_))
    ));
    servers.ask("db.heal()");
    timeout(Duration::from_secs(2), watcher.end_overdue_leases())
        .await
        .unwrap_err();
    // A renewal can still fail right after the outage, so retry as a broker would.
    let renewal = async {
        loop {
            match writer.renew(lease).await {
                Ok(is_alive) => return is_alive,
                Err(_) => sleep(Duration::from_millis(100)).await,
            }
        }
    };
    assert_eq!(timeout(Duration::from_secs(30), renewal).await, Ok(true));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn only_initializing_creates_tables_and_a_bound_client_refuses_a_copy_of_them() {
    let mut servers = Servers::start(0, false);
    let store = PostgresMetadataStore::new(locate(&servers.ask("db.url")), "c");
    assert!(matches!(
        put(&store, "a").await,
        Err(CoordinationStoreError::Uninitialized(_))
    ));
    assert_eq!(
        servers.sql("select count(*) from pg_tables where tablename like 'vela%'"),
        "0"
    );
    store.initialize().await.unwrap();
    let server = store.bind().await.unwrap();
    put(&store, "a").await.unwrap();
    servers.sql("vacuum full vela_head");
    assert_eq!(
        put(&store, "b").await,
        Err(CoordinationStoreError::ServerChanged)
    );
    assert_eq!(
        store.read("").await,
        Err(CoordinationStoreError::ServerChanged)
    );
    assert_eq!(
        store.watch(3, &mut |_| {}).await,
        CoordinationStoreError::ServerChanged
    );
    assert_ne!(store.bind().await.unwrap(), server);
    assert_eq!(put(&store, "b").await, Ok(Some(3)));
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_lease_that_is_renewed_outlives_steps_of_the_servers_clock() {
    let mut servers = Servers::start(0, false);
    let store = PostgresMetadataStore::new(locate(&servers.ask("db.url")), "c");
    store.initialize().await.unwrap();
    let lease = store.grant(3).await.unwrap();
    let renew = async {
        for _ in 0..10 {
            servers.sql("update vela_leases set renewed = renewed - interval '1 h'");
            sleep(Duration::from_millis(500)).await;
            assert_eq!(store.renew(lease).await, Ok(true));
        }
        servers.until("select count(*) from vela_leases", "0").await;
    };
    let mut ignore = |_| {};
    tokio::select! {
        error = store.watch(2, &mut ignore) => panic!("{error}"),
        () = renew => {}
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn waiting_renewals_share_a_slow_commit() {
    let mut servers = Servers::start(0, false);
    let store = PostgresMetadataStore::new(locate(&servers.ask("db.url")), "c");
    store.initialize().await.unwrap();
    let lease = store.grant(60).await.unwrap();
    servers.sql("create function slow() returns trigger language plpgsql as $$ begin perform pg_sleep(0.3); return new; end $$");
    servers.sql(
        "create trigger slow after update on vela_leases for each row execute function slow()",
    );
    let outcomes = futures_util::future::join_all((0..64).map(|_| store.renew(lease))).await;
    assert_eq!(outcomes, vec![Ok(true); 64]);
}
