//! The SQL: the table, and the statements on one cluster's rows.

use std::fmt;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};
use tokio_postgres::{Client, Row, Statement};

use crate::session::{Failure, Session};

/// A request is given up after this silence, and a second more for each MiB that it sends.
const SILENCE: Duration = Duration::from_secs(10);
/// The same for a deletion or a vacuum.
const CHORE_SILENCE: Duration = Duration::from_secs(120);
/// After a request or a row of so many bytes, the connection's buffers are too large to keep many.
const LARGE_BYTES: usize = 1 << 20;

/// Overrides the defaults of the role and the server. The statistics of a queue are always wrong, so plans get no choice.
const SETTINGS: &str = "set synchronous_commit = on; set client_min_messages = warning; \
    set default_transaction_isolation = 'read committed'; set enable_seqscan = off; set enable_bitmapscan = off; set jit = off";

const STATE: &str = "select current_setting('transaction_read_only') = 'off', \
    (select relpersistence = 'p' from pg_class where oid = to_regclass('vela_journal'))";

/// Truncating would lock inserts out. A row that fits a page stays there, and none is compressed.
const CREATE: &str = r#"create table vela_journal (cluster bigint, name text collate "C", data bytea not null, primary key (cluster, name))
  with (vacuum_truncate = off, toast.vacuum_truncate = off, toast_tuple_target = 8160);
alter table vela_journal alter data set storage external;"#;

const INSERT: &str = "insert into vela_journal values ($1, $2, $3)";

/// A commit that leaves nothing and waits for no lock. The server's log is replicated in order, so once it is confirmed,
/// so is every row that the connection has seen. A row can be visible before that, after a cancel or a restart.
const CONFIRM: &str = "insert into vela_journal values (0, 'probe-' || pg_backend_pid(), ''); \
    delete from vela_journal where cluster = 0 and name = 'probe-' || pg_backend_pid()";

/// A role without `pg_read_all_stats` sees that there are standbys, but not their state.
const HEALTH: &str = "select pg_total_relation_size('vela_journal'), current_setting('synchronous_standby_names') <> '' \
    and exists (select from pg_stat_replication where coalesce(sync_state, 'sync') in ('sync', 'quorum'))";

/// A parameter of a statement, from `$2` on. `$1` is the cluster.
pub(crate) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

/// The pieces of a `bytea`. `tokio-postgres` logs parameters at the debug level, and must not see messages.
pub(crate) struct Data<'a>(pub(crate) &'a [Bytes]);

impl Data<'_> {
    fn len(&self) -> usize {
        self.0.iter().map(Bytes::len).sum()
    }
}

impl fmt::Debug for Data<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.len())
    }
}

impl ToSql for Data<'_> {
    fn to_sql(
        &self,
        _: &Type,
        out: &mut BytesMut,
    ) -> Result<IsNull, Box<dyn std::error::Error + Sync + Send>> {
        self.0.iter().for_each(|piece| out.extend_from_slice(piece));
        Ok(IsNull::No)
    }

    fn accepts(kind: &Type) -> bool {
        *kind == Type::BYTEA
    }

    to_sql_checked!();
}

/// The table, through one connection to the primary.
pub(crate) struct Table {
    pub(crate) session: Session,
    pub(crate) has_large_buffers: bool,
    client: Client,
    insert: Statement,
    cluster: i64,
}

impl Table {
    /// Prepares a connection, and makes the table if there is none. Fails on a standby.
    pub(crate) async fn open(
        (client, mut session): (Client, Session),
        cluster: i64,
    ) -> Result<Self, Failure> {
        session.run(SILENCE, client.batch_execute(SETTINGS)).await?;
        let state = session
            .run(SILENCE, client.query_typed_one(STATE, &[]))
            .await?;
        match (state.try_get(0)?, state.try_get(1)?) {
            (false, _) => return Err(Failure::new("it is a standby, or read-only")),
            (_, Some(false)) => {
                return Err(Failure::new(
                    "the table vela_journal is unlogged, so a crash would empty it",
                ));
            }
            (_, Some(true)) => {}
            (_, None) => {
                // Whoever loses a race to make it gets one of these, even with `if not exists`.
                let lost = [
                    SqlState::DUPLICATE_TABLE,
                    SqlState::DUPLICATE_OBJECT,
                    SqlState::UNIQUE_VIOLATION,
                ]
                .map(Some);
                let made = session.run(SILENCE, client.batch_execute(CREATE)).await;
                if let Some(failure) = made.err().filter(|it| !lost.contains(&it.code)) {
                    return Err(Failure::new(format!(
                        "cannot create the table vela_journal: {}",
                        failure.text
                    )));
                }
            }
        }
        let insert = session.run(SILENCE, client.prepare(INSERT)).await?;
        Ok(Self {
            session,
            has_large_buffers: false,
            client,
            insert,
            cluster,
        })
    }

    /// Proves that the server is still the primary, and that its earlier answers survive it.
    pub(crate) async fn confirm(&mut self) -> Result<(), Failure> {
        self.session
            .run(SILENCE, self.client.batch_execute(CONFIRM))
            .await
    }

    /// False if the name is taken. A conflict is rare, and `on conflict` would make every insert dearer.
    pub(crate) async fn insert(&mut self, name: &str, data: Data<'_>) -> Result<bool, Failure> {
        self.has_large_buffers |= data.len() > LARGE_BYTES;
        let limit = SILENCE + Duration::from_secs(data.len() as u64 >> 20);
        let row: [&(dyn ToSql + Sync); 3] = [&self.cluster, &name, &data];
        match self
            .session
            .run(limit, self.client.execute(&self.insert, &row))
            .await
        {
            Err(failure) if failure.code == Some(SqlState::UNIQUE_VIOLATION) => {
                self.confirm().await.map(|()| false)
            }
            outcome => outcome.map(|_| true),
        }
    }

    async fn query(
        &mut self,
        limit: Duration,
        text: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, Failure> {
        let cluster: Parameter<'_> = (&self.cluster, Type::INT8);
        let all = [&[cluster], parameters].concat();
        self.session
            .run(limit, self.client.query_typed(text, &all))
            .await
    }

    /// The confirmed answer to a query.
    pub(crate) async fn read(
        &mut self,
        text: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, Failure> {
        let rows = self.query(SILENCE, text, parameters).await?;
        self.has_large_buffers |= rows.iter().any(|row| row.raw_size_bytes() > LARGE_BYTES);
        self.confirm().await.map(|()| rows)
    }

    /// A statement that may take long. It is confirmed even if it changes no row.
    pub(crate) async fn change(
        &mut self,
        text: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<(), Failure> {
        self.query(CHORE_SILENCE, text, parameters).await?;
        self.confirm().await
    }

    pub(crate) async fn vacuum(&mut self) -> Result<(), Failure> {
        let vacuum = self
            .client
            .batch_execute("vacuum (skip_locked) vela_journal");
        match self.session.run(CHORE_SILENCE, vacuum).await {
            // Another vacuum runs, or the table is another role's and is left to autovacuum.
            Err(failure) if failure.is_warning => {
                tracing::debug!("PostgreSQL warns: {}", failure.text);
                Ok(())
            }
            outcome => outcome,
        }
    }

    /// The bytes of the table with its indexes, and whether commits wait for a standby.
    pub(crate) async fn health(&mut self) -> Result<(u64, bool), Failure> {
        let row = self
            .session
            .run(SILENCE, self.client.query_typed_one(HEALTH, &[]))
            .await?;
        Ok((row.try_get::<_, i64>(0)?.unsigned_abs(), row.try_get(1)?))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_manual_shows_the_table_that_is_made() {
        assert!(include_str!("../../../docs/postgres-connection.md").contains(super::CREATE));
    }
}
