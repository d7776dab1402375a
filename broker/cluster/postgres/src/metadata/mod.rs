//! Stores a cluster's metadata in PostgreSQL, emulating etcd's revisions, transactions, leases and
//! watches.

mod expiry;
mod renewals;

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::fmt;
use std::pin::pin;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use futures_util::future::select;
use ring::digest::{SHA256, digest};
use ring::rand::{SystemRandom, generate};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{Error, Row};
use vela_cluster::store::{
    CoordinationStore, CoordinationStoreError, KeyValueEntry, LeaseId, MetadataTxnCheck,
    MetadataTxnOp, SERIAL_TRANSACTION_OPS_MAX,
};
use vela_object_store::JournalDatabaseFailureKind;

use self::expiry::{LeaseExpiryTracker, SWEEP};
use self::renewals::LeaseRenewalCoalescer;
use crate::PostgresConnectOptions;
use crate::connection::{
    PostgresConnection, PostgresTableDefinitions, RequiredServerCapability, SqlParameter, only,
};
use crate::health::PostgresHealthState;
use crate::pool::{PostgresPool, PostgresPoolSharedState};
use crate::session::PostgresError;
use crate::table::RedactedBytea;

static SCHEMA: PostgresTableDefinitions = PostgresTableDefinitions {
    tables: &["vela_head", "vela_keys", "vela_leases"],
    create: include_str!("schema.sql"),
    probe: "insert into vela_leases values (-txid_current(), '', 0, now()); delete from vela_leases where id = -txid_current()",
};

/// A request for keys times out after this long without any data from the server.
const SILENCE: Duration = Duration::from_secs(5);
/// The idle timeout for watch polls and lease requests.
const SHORT_SILENCE: Duration = Duration::from_secs(2);
/// Bounds of a watch's polling interval, which is an eighth of the time since the last change.
const POLL_MIN: Duration = Duration::from_millis(5);
const POLL_MAX: Duration = Duration::from_millis(100);
/// Number of leading key bytes that are stored in the index. A B-tree entry is limited to 2,704
/// bytes.
const ID_BYTES: usize = 512;
/// Interval between deletions of the tombstone rows of deleted keys. Only tombstones that are at
/// least an hour old are deleted.
const COMPACTION: Duration = Duration::from_secs(60);

/// An SQL expression that uniquely identifies this server process and this copy of the tables. The
/// start time is only compared for equality.
const SERVER: &str = "((extract(epoch from pg_postmaster_start_time()) * 1e6)::int8 # (coalesce(pg_relation_filenode('vela_head'), 0)::int8 << 30))";

/// Returns the query for the header row of a metadata snapshot, which has a null key and precedes
/// the key rows. A new cluster is at revision 1.
fn head() -> String {
    format!(
        "select null::bytea, null::bytea, coalesce(max(revision), 1), coalesce(max(compacted), 0), {SERVER} from vela_head where cluster = $1"
    )
}

fn check_server(bound: Option<u64>, server: u64) -> Result<(), CoordinationStoreError> {
    bound
        .is_none_or(|it| it == server)
        .then_some(())
        .ok_or(CoordinationStoreError::ServerChanged)
}

/// A consistent set of keys as of one revision.
#[derive(Default)]
struct MetadataKeySnapshot {
    entries: Vec<KeyValueEntry>,
    revision: u64,
    compacted: u64,
}

/// A result row of a snapshot query.
enum MetadataSnapshotRow {
    /// The header row: the current revision, the revision up to which tombstones were deleted, and
    /// the PostgreSQL server's id.
    Head(u64, u64, u64),
    Key(KeyValueEntry),
}

fn number(row: &Row, index: usize) -> Result<u64, Error> {
    row.try_get(index).map(i64::unsigned_abs)
}

fn part(row: Row) -> Result<MetadataSnapshotRow, Error> {
    let (value, revision): (Option<&[u8]>, _) = (row.try_get(1)?, number(&row, 2)?);
    Ok(match row.try_get(0)? {
        None => MetadataSnapshotRow::Head(revision, number(&row, 3)?, number(&row, 4)?),
        Some(key) => MetadataSnapshotRow::Key(KeyValueEntry {
            key: String::from_utf8_lossy(key).into_owned(),
            value: value.map(Bytes::copy_from_slice),
            revision,
        }),
    })
}

fn signed(number: u64) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

/// Returns the value under which a key is stored in the SQL index: a short key unchanged, or the
/// prefix of a long key followed by its hash.
fn id(key: &str) -> Vec<u8> {
    match key.as_bytes().get(..ID_BYTES) {
        Some(beginning) => [beginning, &[0], digest(&SHA256, key.as_bytes()).as_ref()].concat(),
        None => key.into(),
    }
}

fn error(failure: PostgresError) -> CoordinationStoreError {
    let text = failure.message();
    match failure.code == Some(SqlState::INSUFFICIENT_PRIVILEGE)
        || failure.contact == JournalDatabaseFailureKind::LoginRefused
    {
        true => CoordinationStoreError::Refused(text),
        false if failure.code == Some(SqlState::UNDEFINED_TABLE) => {
            CoordinationStoreError::Uninitialized(text)
        }
        false => CoordinationStoreError::Unavailable(text),
    }
}

/// The metadata store of one cluster in PostgreSQL. Connects on demand, and needs a Tokio runtime
/// with I/O and timers.
///
/// The server has no timers, so leases expire only while some client runs a watch or renews its own
/// lease.
pub struct PostgresMetadataStore {
    target: PostgresPoolSharedState,
    cluster: String,
    /// The id of the server that this client is bound to. See [`CoordinationStore::bind`].
    server: Cell<Option<u64>>,
    keys: PostgresPool,
    /// Separate connections for reads, so that no read waits for the lock that commits take.
    reads: PostgresPool,
    /// Separate connections for leases, so that no renewal waits behind a large request or
    /// response.
    leases: PostgresPool,
    renewals: LeaseRenewalCoalescer,
    polls: PostgresPool,
    has_committed: Notify,
    witness: RefCell<LeaseExpiryTracker>,
    compaction_due: Cell<Instant>,
    is_durable: Cell<bool>,
}

impl fmt::Debug for PostgresMetadataStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in {}", self.cluster, self.target.location)
    }
}

impl PostgresMetadataStore {
    /// Creates the client without connecting.
    pub fn new(location: PostgresConnectOptions, cluster: &str) -> Self {
        Self {
            witness: RefCell::new(LeaseExpiryTracker::new(location.connect_timeout)),
            target: PostgresPoolSharedState::new(
                location.into(),
                &SCHEMA,
                RequiredServerCapability::Commit,
            ),
            cluster: cluster.to_owned(),
            server: Cell::new(None),
            keys: PostgresPool::new(3),
            reads: PostgresPool::new(2),
            leases: PostgresPool::new(3),
            renewals: LeaseRenewalCoalescer::default(),
            polls: PostgresPool::new(1),
            has_committed: Notify::new(),
            compaction_due: Cell::new(Instant::now()),
            is_durable: Cell::new(true),
        }
    }

    async fn run<T>(
        &self,
        pool: &PostgresPool,
        request: impl AsyncFnOnce(&mut PostgresConnection) -> Result<T, PostgresError>,
    ) -> Result<T, CoordinationStoreError> {
        let request = async |connection: &mut PostgresConnection| {
            // Reconnect after a failed request, because the primary may have changed. A failed
            // login closes no connection, because the open connections are then the only usable
            // ones.
            (request(connection).await).inspect_err(|_| {
                self.target
                    .reconnect([&self.keys, &self.reads, &self.leases, &self.polls])
            })
        };
        Box::pin(pool.run(&self.target, request))
            .await
            .map_err(error)
    }

    /// Runs one statement in a transaction. The cluster name is prepended to `parameters`, as `$1`.
    async fn transact<T>(
        &self,
        (pool, limit): (&PostgresPool, Duration),
        text: &str,
        parameters: &[SqlParameter<'_>],
        take: fn(Row) -> Result<T, Error>,
    ) -> Result<Vec<T>, CoordinationStoreError> {
        let cluster: SqlParameter<'_> = (&self.cluster, Type::TEXT);
        let all = [&[cluster], parameters].concat();
        self.run(pool, async |it| it.transact(limit, text, &all, take).await)
            .await
    }

    fn of_keys(&self) -> (&PostgresPool, Duration) {
        (&self.keys, SILENCE)
    }

    fn of_leases(&self) -> (&PostgresPool, Duration) {
        (&self.leases, SHORT_SILENCE)
    }

    async fn snapshot(
        &self,
        pool: &PostgresPool,
        condition: &str,
        parameters: &[SqlParameter<'_>],
    ) -> Result<MetadataKeySnapshot, CoordinationStoreError> {
        let text = format!(
            "{} union all select key, value, revision, 0, 0 from vela_keys where cluster = $1 and {condition}",
            head()
        );
        let mut snapshot = MetadataKeySnapshot::default();
        let bound = self.server.get();
        for part in self
            .transact((pool, SILENCE), &text, parameters, part)
            .await?
        {
            match part {
                MetadataSnapshotRow::Head(revision, compacted, server) => {
                    check_server(bound, server)?;
                    (snapshot.revision, snapshot.compacted) = (revision, compacted)
                }
                MetadataSnapshotRow::Key(entry) => snapshot.entries.push(entry),
            }
        }
        Ok(snapshot)
    }

    async fn follow(
        &self,
        mut known: u64,
        apply: &mut dyn FnMut(Vec<KeyValueEntry>),
    ) -> Result<Infallible, CoordinationStoreError> {
        let (text, bound) = (head(), self.server.get());
        let poll = async |it: &mut PostgresConnection| {
            let head = only(
                it.ask(SHORT_SILENCE, &text, &[(&self.cluster, Type::TEXT)])
                    .await?,
            )?;
            Ok((number(&head, 2)?, number(&head, 4)?))
        };
        let mut changed = Instant::now();
        loop {
            let (revision, server) = self.run(&self.polls, &poll).await?;
            check_server(bound, server)?;
            if revision != known {
                let mut news = self
                    .snapshot(
                        &self.polls,
                        "revision > $2",
                        &[(&signed(known), Type::INT8)],
                    )
                    .await?;
                // If the database was rolled back, the full read that follows this error detects
                // the rollback.
                if !(news.compacted..=news.revision).contains(&known) {
                    return Err(CoordinationStoreError::Compacted);
                }
                news.entries
                    .sort_unstable_by(|a, b| (a.revision, &a.key).cmp(&(b.revision, &b.key)));
                if !news.entries.is_empty() {
                    apply(news.entries);
                }
                (known, changed) = (news.revision, Instant::now());
            }
            let pause = (changed.elapsed() / 8).clamp(POLL_MIN, POLL_MAX);
            timeout(pause, self.has_committed.notified())
                .await
                .unwrap_or_default();
        }
    }

    /// Expires leases and compacts tombstones periodically, which etcd does on the server side.
    async fn tend(&self) -> Result<Infallible, CoordinationStoreError> {
        loop {
            self.sweep().await?;
            if Instant::now() >= self.compaction_due.get() {
                self.compaction_due.set(Instant::now() + COMPACTION);
                self.compact().await?;
                self.check_durability().await?;
                self.keys.shrink();
                self.reads.shrink();
                self.leases.shrink();
            }
            sleep(SWEEP).await;
        }
    }

    /// Warns if the database is not durable. This is only a warning, because the metadata has no
    /// alternative store and can be restored from the bucket.
    async fn check_durability(&self) -> Result<(), CoordinationStoreError> {
        let is_durable = self
            .run(&self.keys, PostgresHealthState::read)
            .await?
            .is_durable();
        if self.is_durable.replace(is_durable) && !is_durable {
            tracing::warn!(
                "the metadata's database runs without fsync or a synchronous standby: unless its storage is replicated, \
                 it can lose a change, and all brokers then stop until `vela restore` has run"
            );
        }
        Ok(())
    }

    async fn compact(&self) -> Result<(), CoordinationStoreError> {
        let advance = "update vela_head set compacted = marked, marked = revision, marked_at = now() \
            where cluster = $1 and marked_at < now() - interval '1 h'";
        let delete = "delete from vela_keys where ctid = any(array(select ctid from vela_keys where cluster = $1 and value is null \
            and revision <= (select compacted from vela_head where cluster = $1) limit 10000 for update skip locked)) returning true";
        self.transact(self.of_keys(), advance, &[], Ok).await?;
        if !self
            .transact(self.of_keys(), delete, &[], |_| Ok(()))
            .await?
            .is_empty()
        {
            self.compaction_due.set(Instant::now());
        }
        Ok(())
    }

    /// Expires the leases that this client has seen unrenewed for their full duration while the
    /// database was available. Returns the number of other leases that are overdue by the server's
    /// clock. That clock can jump, so it never expires a lease.
    ///
    /// Checking and expiring are separate requests, because a single request might execute after a
    /// long stall of the server.
    async fn sweep(&self) -> Result<usize, CoordinationStoreError> {
        let text = "select id, seconds, renewed, abs(extract(epoch from clock_timestamp() - renewed)) > seconds from vela_leases \
            where id > 0 and cluster = $1";
        let lease = |row: Row| {
            Ok((
                row.try_get(0)?,
                number(&row, 1)?,
                row.try_get(2)?,
                row.try_get::<_, bool>(3)?,
            ))
        };
        let asked = Instant::now();
        self.witness.borrow_mut().ask(asked);
        let leases = self.transact(self.of_leases(), text, &[], lease).await;
        let available = self
            .witness
            .borrow_mut()
            .note(Instant::now(), leases.is_ok());
        let leases = leases?;
        self.witness
            .borrow_mut()
            .note_renewals(Instant::now(), leases.iter().map(|it| (it.0, it.2)));
        let mut staying = 0;
        for (lease, seconds, renewed, is_overdue) in leases {
            let unchanged = self.witness.borrow().unchanged_for(asked, (lease, renewed));
            if available.min(unchanged).as_secs() >= seconds {
                self.end_lease(lease, Some(renewed)).await?;
            } else {
                staying += usize::from(is_overdue);
            }
        }
        Ok(staying)
    }

    /// Waits until no lease is overdue. If all brokers are dead, this takes as long as their lease
    /// duration.
    ///
    /// # Errors
    /// Returns the error of a failed request.
    pub async fn end_overdue_leases(&self) -> Result<(), CoordinationStoreError> {
        while self.sweep().await? > 0 {
            sleep(SWEEP).await;
        }
        Ok(())
    }

    async fn end_lease(
        &self,
        lease: LeaseId,
        seen: Option<SystemTime>,
    ) -> Result<(), CoordinationStoreError> {
        let parameters: [SqlParameter<'_>; _] = [(&lease, Type::INT8), (&seen, Type::TIMESTAMPTZ)];
        self.transact(
            self.of_keys(),
            "select vela_end_lease_1($1, $2, $3) from vela_head where cluster = $1",
            &parameters,
            Ok,
        )
        .await?;
        self.has_committed.notify_one();
        Ok(())
    }
}

impl CoordinationStore for PostgresMetadataStore {
    fn transaction_ops_max(&self) -> usize {
        SERIAL_TRANSACTION_OPS_MAX
    }

    async fn initialize(&self) -> Result<(), CoordinationStoreError> {
        // Raise the cluster's current revision in `vela_head` to that of the newest key. A failed
        // `pg_restore` can leave keys above that revision, which every watch would then return
        // repeatedly.
        let text = "insert into vela_head select $1, coalesce(max(revision), 1) from vela_keys where cluster = $1 and revision > 0 \
            on conflict (cluster) do update set revision = greatest(vela_head.revision, excluded.revision)";
        let target = PostgresPoolSharedState::new(
            self.target.location.clone(),
            &SCHEMA,
            RequiredServerCapability::Create,
        );
        let create = async |it: &mut PostgresConnection| {
            it.transact(SILENCE, text, &[(&self.cluster, Type::TEXT)], Ok)
                .await
        };
        Box::pin(self.keys.run(&target, create))
            .await
            .map(drop)
            .map_err(error)
    }

    async fn bind(&self) -> Result<Option<u64>, CoordinationStoreError> {
        // Idle connections may still be connected to the former primary.
        self.target
            .reconnect([&self.keys, &self.reads, &self.leases, &self.polls]);
        let text = format!(
            "select {SERVER} from vela_head where cluster = $1 and (revision = 1 or exists (select from vela_keys where cluster = $1))"
        );
        let server = self
            .transact((&self.reads, SILENCE), &text, &[], |row| number(&row, 0))
            .await?
            .pop();
        let server = server.ok_or_else(|| {
            CoordinationStoreError::Uninitialized("its tables have no rows of this cluster".into())
        })?;
        self.server.set(Some(server));
        Ok(Some(server))
    }

    async fn read(
        &self,
        prefix: &str,
    ) -> Result<(Vec<KeyValueEntry>, u64), CoordinationStoreError> {
        let start = prefix
            .as_bytes()
            .get(..ID_BYTES)
            .unwrap_or(prefix.as_bytes());
        // The byte 0xff never occurs in UTF-8, so this is an exclusive upper bound for the prefix.
        let end = [start, &[0xff]].concat();
        let bounds: [SqlParameter<'_>; _] = [(&start, Type::BYTEA), (&end, Type::BYTEA)];
        let mut found = self
            .snapshot(
                &self.reads,
                "id >= $2 and id < $3 and value is not null",
                &bounds,
            )
            .await?;
        found.entries.retain(|it| it.key.starts_with(prefix));
        found.entries.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        Ok((found.entries, found.revision))
    }

    async fn commit(
        &self,
        checks: &[MetadataTxnCheck],
        ops: &[MetadataTxnOp],
    ) -> Result<Option<u64>, CoordinationStoreError> {
        let checks = checks.iter().map(|check| match check {
            MetadataTxnCheck::Revision(key, revision) => (id(key), signed(*revision)),
            MetadataTxnCheck::Exists(key) => (id(key), -1),
        });
        let ops = ops.iter().map(|op| match op {
            MetadataTxnOp::Put(key, value, lease) => (
                id(key),
                key.as_bytes(),
                Some(RedactedBytea(std::slice::from_ref(value))),
                *lease,
            ),
            MetadataTxnOp::Delete(key) => (id(key), key.as_bytes(), None, None),
        });
        let (checked, wanted): (Vec<_>, Vec<_>) = checks.collect();
        let (ids, keys, values, leases): (Vec<_>, Vec<_>, Vec<_>, Vec<_>) = ops.collect();
        let server = self.server.get().map(signed);
        let parameters: [SqlParameter<'_>; _] = [
            (&checked, Type::BYTEA_ARRAY),
            (&wanted, Type::INT8_ARRAY),
            (&ids, Type::BYTEA_ARRAY),
            (&keys, Type::BYTEA_ARRAY),
            (&values, Type::BYTEA_ARRAY),
            (&leases, Type::INT8_ARRAY),
            (&server, Type::INT8),
        ];
        let text = &format!(
            "select vela_commit_1($1, $2, $3, $4, $5, $6, $7) where $8 is null or $8 = {SERVER}"
        );
        let outcome = self
            .transact(self.of_keys(), text, &parameters, |row| {
                row.try_get::<_, i64>(0)
            })
            .await?;
        self.has_committed.notify_one();
        match *outcome
            .first()
            .ok_or(CoordinationStoreError::ServerChanged)?
        {
            ..0 => Err(CoordinationStoreError::Refused(
                "requested lease not found".into(),
            )),
            0 => Ok(None),
            revision => Ok(Some(revision.unsigned_abs())),
        }
    }

    async fn watch(
        &self,
        from: u64,
        apply: &mut dyn FnMut(Vec<KeyValueEntry>),
    ) -> CoordinationStoreError {
        let (follow, tend) = (
            pin!(self.follow(from.saturating_sub(1), apply)),
            pin!(self.tend()),
        );
        let (Err(error), _) = select(follow, tend).await.factor_first();
        self.witness.borrow_mut().note(Instant::now(), false);
        error
    }

    async fn grant(&self, seconds: u64) -> Result<LeaseId, CoordinationStoreError> {
        // Use a random lease id, because a sequence would repeat its numbers after a database
        // rollback.
        let random = generate(&SystemRandom::new()).map_err(|_| {
            CoordinationStoreError::Refused(
                "the operating system's random number generator failed".into(),
            )
        })?;
        let lease = i64::from_le_bytes(random.expose()) & i64::MAX | 1;
        let text = "insert into vela_leases values ($2, $1, $3, clock_timestamp())";
        self.transact(
            self.of_leases(),
            text,
            &[(&lease, Type::INT8), (&signed(seconds), Type::INT8)],
            Ok,
        )
        .await?;
        Ok(lease)
    }

    async fn renew(&self, lease: LeaseId) -> Result<bool, CoordinationStoreError> {
        let text = "update vela_leases set renewed = clock_timestamp() where id = $2 and cluster = $1 returning true";
        let request = async {
            let renewed = self
                .transact(self.of_leases(), text, &[(&lease, Type::INT8)], Ok)
                .await?;
            Ok(!renewed.is_empty())
        };
        let is_running = self.renewals.share(lease, request).await?;
        // CLI commands run no watch, so they must expire overdue leases here.
        if self.witness.borrow().is_idle(Instant::now()) {
            self.sweep().await?;
        }
        Ok(is_running)
    }

    async fn revoke(&self, lease: LeaseId) -> Result<(), CoordinationStoreError> {
        self.end_lease(lease, None).await
    }
}
