//! Implements [`Bucket`] on the journal table in PostgreSQL, storing each object as a row.

use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{FromSql, Type};
use vela_object_store::{
    Bucket, Clock, JournalDatabaseFailureKind, JournalDatabaseStatus, ObjectStoreError,
};

use crate::PostgresConnectOptions;
use crate::bloat::TableBloatState;
use crate::connection::{PostgresConnection, RequiredServerCapability, SILENCE, SqlParameter};
use crate::health::PostgresHealthState;
use crate::pool::{PostgresPool, PostgresPoolSharedState};
use crate::session::PostgresError;
use crate::table::{self, CHORE_SILENCE, NewJournalRow, RedactedBytea, SCHEMA};

/// Maximum number of connections for inserts: enough for all in-flight writes of this broker's
/// write-ahead journal, plus the end markers that it inserts to stop dead brokers' writes. Further
/// inserts wait.
const WRITERS_MAX: usize = 10;
/// Maximum number of connections for reads. Further reads wait.
const READERS_MAX: usize = 4;
/// Maximum number of rows per query. The next query continues after the last row.
const PAGE_ROWS: i64 = 4096;
/// Interval between calls of [`JournalDatabase::run_maintenance`], in milliseconds.
const TEND_MS: u64 = 5000;
/// Interval in milliseconds at which a new login is tested, because a takeover may need a new
/// connection.
const LOGIN_MS: u64 = 10_000;

/// One cluster's journal rows in a PostgreSQL database. Connects on demand, and needs a Tokio
/// runtime with I/O and timers.
///
/// Inserts, reads, deletions and [`Self::run_maintenance`] use separate connections, so an insert never waits
/// for the other operations.
pub struct JournalDatabase {
    target: PostgresPoolSharedState,
    writers: PostgresPool,
    readers: PostgresPool,
    chores: PostgresPool,
    watcher: PostgresPool,
    /// The read-only connections that are used while no server can commit. See
    /// [`Self::for_inspection`].
    fallback: Option<(PostgresPoolSharedState, PostgresPool)>,
    needs_vacuum: Cell<bool>,
    /// Whether the journal is appended only to a server whose commits wait for a standby.
    needs_standby: bool,
    bloat: Cell<TableBloatState>,
    login_due_ms: Cell<u64>,
    started: Instant,
    /// Notified after each write of the journal, whatever its result.
    has_appended: Notify,
}

fn failed(failure: PostgresError) -> ObjectStoreError {
    ObjectStoreError::Database(failure.contact, failure.message())
}

fn column<'a, T: FromSql<'a>>(row: &'a Row, index: usize) -> Result<T, ObjectStoreError> {
    row.try_get(index).map_err(|error| failed(error.into()))
}

/// Returns the lower and upper bound of the object names in `folder`.
fn bounds(folder: &str) -> (String, String) {
    match folder {
        "" => (String::new(), "\x7f".to_owned()),
        _ => (format!("{folder}/"), format!("{folder}0")),
    }
}

impl JournalDatabase {
    /// Creates the client without connecting.
    pub fn new(location: PostgresConnectOptions) -> Self {
        Self {
            target: PostgresPoolSharedState::new(
                location.into(),
                &SCHEMA,
                RequiredServerCapability::Commit,
            ),
            writers: PostgresPool::new(WRITERS_MAX),
            readers: PostgresPool::new(READERS_MAX),
            chores: PostgresPool::new(1),
            watcher: PostgresPool::new(1),
            fallback: None,
            needs_vacuum: Cell::new(false),
            needs_standby: true,
            bloat: Cell::default(),
            login_due_ms: Cell::new(0),
            started: Instant::now(),
            has_appended: Notify::new(),
        }
    }

    /// Allows reads from any responding server while no server can commit. Such reads may be stale,
    /// so no change may be based on them.
    #[must_use]
    pub fn for_inspection(mut self) -> Self {
        let target = PostgresPoolSharedState::new(
            Arc::clone(&self.target.location),
            &SCHEMA,
            RequiredServerCapability::Read,
        );
        self.fallback = Some((target, PostgresPool::new(1)));
        self
    }

    /// Allows appends without a synchronous standby, because the operator has declared that the
    /// database's storage is replicated.
    #[must_use]
    pub fn with_replicated_storage(mut self) -> Self {
        self.needs_standby = false;
        self
    }

    /// Lets the first request create a missing journal table, for tests. Otherwise only
    /// [`Bucket::initialize`] creates the table.
    #[must_use]
    pub fn with_creation(mut self) -> Self {
        self.target = self.creating_target();
        self
    }

    fn creating_target(&self) -> PostgresPoolSharedState {
        PostgresPoolSharedState::new(
            Arc::clone(&self.target.location),
            &SCHEMA,
            RequiredServerCapability::Create,
        )
    }

    /// Runs periodic maintenance: vacuums if rows were deleted, closes spare connections, and
    /// returns the database's status. If a new login fails, closes all connections, so that the
    /// journal leaves a database that a takeover could not read.
    pub async fn run_maintenance(&self) -> JournalDatabaseStatus {
        self.writers.shrink();
        self.readers.shrink();
        if self.now_ms() >= self.login_due_ms.get() {
            self.login_due_ms.set(self.now_ms() + LOGIN_MS);
            self.watcher.close_idle();
        }
        let mut has_logged_in = false;
        let chores = async |connection: &mut PostgresConnection| {
            has_logged_in = true;
            if self.needs_vacuum.take() {
                table::vacuum(connection, false).await?;
            }
            let health = PostgresHealthState::read(connection).await?;
            self.bloat.set(
                self.bloat
                    .get()
                    .after(connection, health.table_bytes)
                    .await?,
            );
            Ok(health)
        };
        let outcome = self.watcher.run(&self.target, chores).await;
        if !has_logged_in {
            self.reconnect();
        }
        let health = outcome.as_ref().ok();
        JournalDatabaseStatus {
            url: self.target.location.to_string(),
            table_bytes: health.map(|it| it.table_bytes),
            has_synchronous_standby: health.map(PostgresHealthState::has_synchronous_standby),
            error: outcome.err().map(|it| it.text),
        }
    }

    /// Calls [`Self::run_maintenance`] periodically until the future is dropped, and passes each status to
    /// `report`.
    pub async fn maintenance_loop(&self, mut report: impl FnMut(JournalDatabaseStatus)) {
        // A new database has no table until the journal's first write, and that is no error to report.
        timeout(Duration::from_millis(TEND_MS), self.has_appended.notified())
            .await
            .unwrap_or_default();
        let mut before = JournalDatabaseStatus::default();
        loop {
            let status = self.run_maintenance().await;
            if let (None, Some(error)) = (&before.error, &status.error) {
                tracing::warn!("cannot use the journal's database: {error}");
            }
            before = status.clone();
            report(status);
            self.sleep(TEND_MS).await;
        }
    }

    /// Runs a request on `pool`. After any failure all connections are reopened, because the
    /// primary may have changed.
    async fn run<T>(
        &self,
        pool: &PostgresPool,
        request: impl AsyncFnOnce(&mut PostgresConnection) -> Result<T, PostgresError>,
    ) -> Result<T, ObjectStoreError> {
        let outcome = pool.run(&self.target, request).await;
        outcome.map_err(|mut failure| {
            self.reconnect();
            // A server without the table does not host the journals: it has taken over their
            // address, or is still being restored.
            if failure.code == Some(SqlState::UNDEFINED_TABLE) {
                failure.contact = JournalDatabaseFailureKind::Unreachable;
                failure.text += " (if a dump has the table, finish `pg_restore` first)";
            }
            failed(failure)
        })
    }

    /// Prepends the cluster id to `parameters`, as `$1`.
    fn with_cluster<'a>(&'a self, parameters: &[SqlParameter<'a>]) -> Vec<SqlParameter<'a>> {
        let cluster: SqlParameter<'_> = (&self.target.location.cluster, Type::INT8);
        [&[cluster], parameters].concat()
    }

    async fn read(
        &self,
        text: &str,
        parameters: &[SqlParameter<'_>],
    ) -> Result<Vec<Row>, ObjectStoreError> {
        let all = self.with_cluster(parameters);
        let read = async |it: &mut PostgresConnection| it.transact(SILENCE, text, &all, Ok).await;
        match (
            Box::pin(self.run(&self.readers, &read)).await,
            &self.fallback,
        ) {
            (Err(error), Some((target, pool))) if error.is_answered() => {
                tracing::warn!(%error, "rows are read without a commit, and may be out of date");
                Box::pin(pool.run(target, &read)).await.map_err(failed)
            }
            (outcome, _) => outcome,
        }
    }

    async fn change(
        &self,
        text: &str,
        parameters: &[SqlParameter<'_>],
    ) -> Result<(), ObjectStoreError> {
        let all = self.with_cluster(parameters);
        let change =
            async |it: &mut PostgresConnection| it.transact(CHORE_SILENCE, text, &all, Ok).await;
        Box::pin(self.run(&self.chores, change)).await?;
        self.needs_vacuum.set(true);
        Ok(())
    }

    fn row<'a>(&self, name: &'a str, pieces: &'a [Bytes]) -> NewJournalRow<'a> {
        NewJournalRow {
            cluster: self.target.location.cluster,
            name,
            data: RedactedBytea(pieces),
        }
    }
}

impl Clock for JournalDatabase {
    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    fn wall_ms(&self) -> u64 {
        vela_system::wall_ms()
    }

    async fn sleep(&self, ms: u64) {
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }
}

impl Bucket for JournalDatabase {
    async fn put(&self, name: &str, data: Bytes, only_new: bool) -> Result<(), ObjectStoreError> {
        self.put_pieces(name, &[data], only_new).await
    }

    async fn put_pieces(
        &self,
        name: &str,
        pieces: &[Bytes],
        only_new: bool,
    ) -> Result<(), ObjectStoreError> {
        let row = self.row(name, pieces);
        if !only_new {
            let text = "insert into vela_journal values ($1, $2, $3) on conflict (cluster, name) do update set data = $3";
            return self
                .change(text, &[(&name, Type::TEXT), (&row.data, Type::BYTEA)])
                .await;
        }
        match self
            .run(&self.writers, async |it| row.insert(it).await)
            .await?
        {
            true => Ok(()),
            false => Err(ObjectStoreError::Exists(name.to_owned())),
        }
    }

    async fn append(
        &self,
        name: &str,
        pieces: &[Bytes],
        earlier: &[String],
    ) -> Result<(), ObjectStoreError> {
        let (row, needs_standby) = (self.row(name, pieces), self.needs_standby);
        let append = async |it: &mut PostgresConnection| {
            if row.append(it, earlier, needs_standby).await? {
                return Ok(None);
            }
            let health = Box::pin(PostgresHealthState::read(it)).await?;
            let lost = || Some("the database has lost rows that it had committed".to_owned());
            Ok(health.obstacle(needs_standby).or_else(lost))
        };
        let obstacle = match self.bloat.get().obstacle() {
            None => self.run(&self.writers, append).await,
            Some(obstacle) => Ok(Some(obstacle.to_owned())),
        };
        self.has_appended.notify_one();
        obstacle?.map_or(Ok(()), |text| Err(ObjectStoreError::Refused(text)))
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, ObjectStoreError> {
        let found = self.get_range(name, name, 0).await?.pop();
        let (_, data) = found.ok_or_else(|| ObjectStoreError::Absent(name.to_owned()))?;
        match range.map(|it| it.start as usize..data.len().min(it.end as usize)) {
            None => Ok(data),
            Some(range) if range.is_empty() => Err(ObjectStoreError::Damaged(name.to_owned())),
            Some(range) => Ok(data.slice(range)),
        }
    }

    async fn get_range(
        &self,
        first: &str,
        last: &str,
        bytes_max: u64,
    ) -> Result<Vec<(String, Bytes)>, ObjectStoreError> {
        // PostgreSQL computes `length` without reading the value itself.
        let text = "select name, data from (\
                select name, data, sum(length(data)) over (order by name rows unbounded preceding) - length(data) as ahead \
                from vela_journal where cluster = $1 and name between $2 and $3 order by name limit $4\
            ) page where ahead < $5 order by name";
        let bytes = i64::try_from(bytes_max.max(1)).unwrap_or(i64::MAX);
        let parameters: [SqlParameter<'_>; _] = [
            (&first, Type::TEXT),
            (&last, Type::TEXT),
            (&PAGE_ROWS, Type::INT8),
            (&bytes, Type::INT8),
        ];
        let object = |row: Row| Ok((column(&row, 0)?, Bytes::copy_from_slice(column(&row, 1)?)));
        self.read(text, &parameters)
            .await?
            .into_iter()
            .map(object)
            .collect()
    }

    async fn list(
        &self,
        folder: &str,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), ObjectStoreError> {
        self.list_after(folder, "", found).await
    }

    async fn list_after(
        &self,
        folder: &str,
        after: &str,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), ObjectStoreError> {
        let text = "select name from vela_journal where cluster = $1 and name > $2 and name < $3 order by name limit $4";
        let (start, end) = bounds(folder);
        let mut after = start.max(after.to_owned());
        loop {
            let rows = self
                .read(
                    text,
                    &[
                        (&after, Type::TEXT),
                        (&end, Type::TEXT),
                        (&PAGE_ROWS, Type::INT8),
                    ],
                )
                .await?;
            for row in &rows {
                found(column(row, 0)?);
            }
            match rows.get(PAGE_ROWS as usize - 1) {
                Some(last) => after = column(last, 0)?,
                None => return Ok(()),
            }
        }
    }

    async fn has(&self, name: &str) -> Result<bool, ObjectStoreError> {
        let text = "select 1 from vela_journal where cluster = $1 and name = $2";
        Ok(!self.read(text, &[(&name, Type::TEXT)]).await?.is_empty())
    }

    async fn delete(&self, names: &[String]) -> Result<(), ObjectStoreError> {
        let text = "delete from vela_journal where cluster = $1 and name = any($2)";
        self.change(text, &[(&names, Type::TEXT_ARRAY)]).await
    }

    async fn delete_range(&self, folder: &str, before: &str) -> Result<(), ObjectStoreError> {
        let text = "delete from vela_journal where cluster = $1 and name > $2 and name < $3";
        let (start, end) = bounds(folder);
        self.change(
            text,
            &[(&start, Type::TEXT), (&before.min(&end), Type::TEXT)],
        )
        .await
    }

    async fn initialize(&self) -> Result<(), ObjectStoreError> {
        // Connecting creates the journal table. The connection then serves the first write.
        let target = self.creating_target();
        let connected = self.writers.run(&target, async |_| Ok(())).await;
        connected.map_err(failed)
    }

    fn reconnect(&self) {
        self.target
            .reconnect([&self.writers, &self.readers, &self.chores, &self.watcher]);
    }
}
