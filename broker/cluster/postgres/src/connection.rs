//! Runs transactions on one connection to the primary. Each transaction takes one round trip and
//! leaves no session state, so a connection pooler may route the next transaction to another
//! backend.

use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::join3;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error, Row};

use crate::session::{PostgresError, PostgresSocketDriver};

/// A request times out after this long without any data from the server.
pub(crate) const SILENCE: Duration = Duration::from_secs(10);
/// After a request or row of this many bytes, the connection's buffers are too large to keep many
/// such connections in the pool.
pub(crate) const LARGE_BYTES: usize = 1 << 20;
/// Maximum number of attempts for a transaction that fails with a lock timeout.
const LOCK_ATTEMPTS: usize = 3;

/// Begins a transaction and overrides the defaults of the role and the server. Planner statistics
/// of a queue-like table are always wrong, so index scans are forced.
const BEGIN: &str = "begin isolation level read committed; set local synchronous_commit = on; \
    set local client_min_messages = warning; set local lock_timeout = '1s'; set local statement_timeout = 0; \
    set local idle_in_transaction_session_timeout = '10s'; set local enable_seqscan = off; \
    set local enable_bitmapscan = off; set local jit = off";

/// Checks that the server is writable and the tables are complete. A table later in the search path
/// counts only if the role may write to it. Primary keys are checked because `pg_restore` adds them
/// after the rows.
const STATE: &str = "select current_setting('transaction_read_only') = 'off', bool_and(relpersistence = 'p'), \
    current_setting('default_transaction_isolation') = 'serializable', \
    count(*) filter (where exists (select from pg_index where indrelid = pg_class.oid and indisprimary)) = cardinality($1) \
    from unnest($1) name join pg_class on oid = to_regclass(name) \
    where relnamespace = quote_ident(current_schema())::regnamespace or has_table_privilege(oid, 'insert')";

/// Terminates this role's sessions that have written to the tables and are waiting for a client
/// that has disappeared.
const EVICT: &str = "select pg_terminate_backend(pid) from pg_stat_activity \
    where datname = current_database() and pg_has_role(usesysid, 'usage') and wait_event = 'ClientRead' \
    and xact_start < clock_timestamp() - interval '1 s' \
    and pid in (select pid from pg_locks, unnest($1) name where relation = to_regclass(name) and mode <> 'AccessShareLock')";

pub(crate) type SqlParameter<'a> = (&'a (dyn ToSql + Sync), Type);

/// A set of tables that are created together.
pub(crate) struct PostgresTableDefinitions {
    pub(crate) tables: &'static [&'static str],
    pub(crate) create: &'static str,
    /// A write that leaves no data behind and waits for no lock. The server's WAL is replicated in
    /// order, so once this write's commit is confirmed, every row that the transaction has seen is
    /// replicated too. Without it, a row can be visible but unreplicated after a cancel or a
    /// restart.
    pub(crate) probe: &'static str,
}

/// The capability that a connection requires of the server.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum RequiredServerCapability {
    /// The server must commit writes, as for `Commit`, and missing tables are created.
    Create,
    Commit,
    /// The server only has to serve reads, which may be stale.
    Read,
}

pub(crate) struct PostgresConnection {
    pub(crate) session: PostgresSocketDriver,
    pub(crate) has_large_buffers: bool,
    /// Whether the session's default isolation is serializable, so that statements outside
    /// [`Self::transact`] can conflict with each other.
    pub(crate) is_serializable: bool,
    client: Client,
    schema: &'static PostgresTableDefinitions,
    begin: String,
}

impl PostgresConnection {
    /// Wraps a new session, after checking the server and its tables.
    pub(crate) async fn open(
        (client, session): (Client, PostgresSocketDriver),
        schema: &'static PostgresTableDefinitions,
        access: RequiredServerCapability,
    ) -> Result<Self, PostgresError> {
        let mut connection = Self {
            session,
            has_large_buffers: false,
            is_serializable: false,
            client,
            schema,
            begin: BEGIN.into(),
        };
        if access == RequiredServerCapability::Read {
            return Ok(connection);
        }
        connection.begin = format!("{BEGIN}; {}", schema.probe);
        let state = only(
            connection
                .ask(SILENCE, STATE, &[(&schema.tables, Type::TEXT_ARRAY)])
                .await?,
        )?;
        connection.is_serializable = state.try_get(2)?;
        match (state.try_get(0)?, state.try_get(1)?) {
            (false, _) => Err(PostgresError::answered("is a standby, or read-only")),
            (_, Some(false)) => Err(PostgresError::answered(format!(
                "the table {} is unlogged, so a crash would empty it",
                schema.tables.join(" or ")
            ))),
            (_, Some(true)) if state.try_get(3)? => Ok(connection),
            (_, Some(true)) => Err(PostgresError::answered(format!(
                "its tables are incomplete or lack primary keys: is a restore of the database running? Vela needs {}",
                schema.tables.join(", ")
            ))),
            (_, None) if access == RequiredServerCapability::Create => {
                connection.create().await.map(|()| connection)
            }
            (_, None) => Err(PostgresError {
                code: Some(SqlState::UNDEFINED_TABLE),
                ..PostgresError::answered(format!("has no table {}", schema.tables.join(", ")))
            }),
        }
    }

    async fn create(&mut self) -> Result<(), PostgresError> {
        // A client that loses a race to create the tables gets one of these errors, even with
        // `if not exists`.
        let lost = [
            SqlState::DUPLICATE_TABLE,
            SqlState::DUPLICATE_OBJECT,
            SqlState::UNIQUE_VIOLATION,
        ]
        .map(Some);
        match self.execute(SILENCE, self.schema.create).await {
            Err(failure) if !lost.contains(&failure.code) => Err(PostgresError {
                contact: failure.contact,
                ..PostgresError::new(format!(
                    "cannot create the table {}: {}",
                    self.schema.tables.join(", "),
                    failure.text
                ))
            }),
            _ => Ok(()),
        }
    }

    /// Executes SQL commands with the session's default settings.
    pub(crate) async fn execute(
        &mut self,
        limit: Duration,
        text: &str,
    ) -> Result<(), PostgresError> {
        self.session
            .run(limit, self.client.batch_execute(text))
            .await
    }

    /// Runs one query with the session's default settings. The result may include changes that a
    /// failover later loses.
    pub(crate) async fn ask(
        &mut self,
        limit: Duration,
        text: &str,
        parameters: &[SqlParameter<'_>],
    ) -> Result<Vec<Row>, PostgresError> {
        self.session
            .run(limit, self.client.query_typed(text, parameters))
            .await
    }

    /// Verifies that the server is the primary, by committing a write.
    pub(crate) async fn confirm(&mut self) -> Result<(), PostgresError> {
        self.transact(SILENCE, "select", &[], Ok).await.map(drop)
    }

    /// Runs one statement in a transaction whose effect and result survive a failover. `take`
    /// converts each row as it arrives.
    pub(crate) async fn transact<T>(
        &mut self,
        limit: Duration,
        text: &str,
        parameters: &[SqlParameter<'_>],
        take: fn(Row) -> Result<T, Error>,
    ) -> Result<Vec<T>, PostgresError> {
        for _ in 1..LOCK_ATTEMPTS {
            match self.attempt(limit, text, parameters, take).await {
                Err(failure) if failure.code == Some(SqlState::LOCK_NOT_AVAILABLE) => {
                    self.evict(limit).await?
                }
                outcome => return outcome,
            }
        }
        self.attempt(limit, text, parameters, take).await
    }

    async fn evict(&mut self, limit: Duration) -> Result<(), PostgresError> {
        let tables = self.schema.tables;
        if let sessions @ 1.. = self
            .ask(limit, EVICT, &[(&tables, Type::TEXT_ARRAY)])
            .await?
            .len()
        {
            tracing::warn!(
                sessions,
                "terminated PostgreSQL sessions that held locks while their clients were idle"
            );
        }
        Ok(())
    }

    async fn attempt<T>(
        &mut self,
        limit: Duration,
        text: &str,
        parameters: &[SqlParameter<'_>],
        take: fn(Row) -> Result<T, Error>,
    ) -> Result<Vec<T>, PostgresError> {
        let (client, is_large) = (&self.client, &mut self.has_large_buffers);
        let statement = async {
            let rows = client.query_typed_raw(text, parameters.to_vec()).await?;
            let (mut rows, mut taken) = (std::pin::pin!(rows), Vec::new());
            while let Some(row) = rows.try_next().await? {
                *is_large |= row.raw_size_bytes() > LARGE_BYTES;
                taken.push(take(row)?);
            }
            Ok(taken)
        };
        // Each request is queued on its first poll, so all three are pipelined in order. After an
        // error, `commit` rolls back.
        let all = join3(
            client.batch_execute(&self.begin),
            statement,
            client.batch_execute("commit"),
        );
        let request = async {
            let (begun, taken, committed) = all.await;
            begun.and(taken).and_then(|taken| committed.map(|()| taken))
        };
        self.session.run(limit, Box::pin(request)).await
    }
}

/// Returns the single row of a statement that always yields one row.
pub(crate) fn only<T>(mut rows: Vec<T>) -> Result<T, PostgresError> {
    rows.pop()
        .ok_or_else(|| PostgresError::new("an answer has no row"))
}
