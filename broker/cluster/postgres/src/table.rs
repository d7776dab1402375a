//! The PostgreSQL table that stores journal rows, and the statements that insert into it.

use std::fmt;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};

use crate::connection::{
    LARGE_BYTES, PostgresConnection, PostgresTableDefinitions, SILENCE, SqlParameter,
};
use crate::health::SAFE_RELEASES;
use crate::session::PostgresError;

/// A deletion or vacuum times out after this long without any data from the server.
pub(crate) const CHORE_SILENCE: Duration = Duration::from_secs(120);

/// Creates the journal table. Vacuum truncation is off because it would block inserts. Rows that
/// fit in a page are stored inline, and no row is compressed.
const CREATE: &str = r#"create table vela_journal (cluster bigint, name text collate "C", data bytea not null, primary key (cluster, name))
  with (vacuum_truncate = off, toast.vacuum_truncate = off, toast_tuple_target = 8160);
alter table vela_journal alter data set storage external;"#;

pub(crate) static SCHEMA: PostgresTableDefinitions = PostgresTableDefinitions {
    tables: &["vela_journal"],
    create: CREATE,
    probe: "insert into vela_journal values (0, 'probe-' || txid_current(), ''); \
        delete from vela_journal where cluster = 0 and name = 'probe-' || txid_current()",
};

const INSERT: &str =
    "insert into vela_journal values ($1, $2, $3) on conflict do nothing returning true";

/// Appends a journal row. Send receipts wait for this insert, so it is a single statement that sets
/// and checks all durability conditions. Nothing is remembered about a server, so the conditions
/// also hold after a restart, a promotion or a change of its settings.
const APPEND: &str = "insert into vela_journal select $1, $2, $3 \
    where set_config('synchronous_commit', 'on', true) || set_config('client_min_messages', 'warning', true) <> '' \
    and current_setting('fsync') = 'on' and (not $4 or (current_setting('synchronous_standby_names') <> '' \
        and current_setting('max_wal_senders') <> '0' \
        and strpos(current_setting('synchronous_standby_names'), '*') = 0 \
        and width_bucket(current_setting('server_version_num')::int, $8) % 2 = 1)) \
    and (select count(*) from vela_journal where cluster = $1 and name between $5 and $6) = $7 returning true";

/// A `bytea` parameter made of several buffers. Its `Debug` output hides the content, because
/// `tokio-postgres` logs parameters at the debug level.
pub(crate) struct RedactedBytea<'a>(pub(crate) &'a [Bytes]);

impl RedactedBytea<'_> {
    fn len(&self) -> usize {
        self.0.iter().map(Bytes::len).sum()
    }
}

impl fmt::Debug for RedactedBytea<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.len())
    }
}

impl ToSql for RedactedBytea<'_> {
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

/// A journal row to insert.
pub(crate) struct NewJournalRow<'a> {
    pub(crate) cluster: i64,
    pub(crate) name: &'a str,
    pub(crate) data: RedactedBytea<'a>,
}

impl NewJournalRow<'_> {
    /// Returns the row's column values and a timeout, which grows by one second per MiB of data.
    fn prepare(&self, connection: &mut PostgresConnection) -> ([SqlParameter<'_>; 3], Duration) {
        connection.has_large_buffers |= self.data.len() > LARGE_BYTES;
        (
            [
                (&self.cluster, Type::INT8),
                (&self.name, Type::TEXT),
                (&self.data, Type::BYTEA),
            ],
            SILENCE + Duration::from_secs(self.data.len() as u64 >> 20),
        )
    }

    /// Inserts the row. Returns false if a row of that name already exists.
    pub(crate) async fn insert(
        &self,
        connection: &mut PostgresConnection,
    ) -> Result<bool, PostgresError> {
        let (columns, limit) = self.prepare(connection);
        Ok(!connection
            .transact(limit, INSERT, &columns, Ok)
            .await?
            .is_empty())
    }

    /// Inserts the row after the consecutive rows `earlier`. Returns false if any of those rows is
    /// missing, or if the commit would not be durable.
    pub(crate) async fn append(
        &self,
        connection: &mut PostgresConnection,
        earlier: &[String],
        needs_standby: bool,
    ) -> Result<bool, PostgresError> {
        let (columns, limit) = self.prepare(connection);
        let (first, last, count) = (earlier.first(), earlier.last(), earlier.len() as i64);
        let conditions: [SqlParameter<'_>; _] = [
            (&needs_standby, Type::BOOL),
            (&first, Type::TEXT),
            (&last, Type::TEXT),
            (&count, Type::INT8),
            (&SAFE_RELEASES, Type::INT4_ARRAY),
        ];
        let all = [&columns[..], &conditions].concat();
        let rows = match connection.is_serializable {
            true => connection.transact(limit, APPEND, &all, Ok).await?,
            false => connection.ask(limit, APPEND, &all).await?,
        };
        Ok(!rows.is_empty())
    }
}

/// Vacuums the journal table. With `truncates`, free space at the end of the table is returned to
/// the file system, which blocks inserts meanwhile.
pub(crate) async fn vacuum(
    connection: &mut PostgresConnection,
    truncates: bool,
) -> Result<(), PostgresError> {
    let text = format!("vacuum (skip_locked, truncate {truncates}) vela_journal");
    match connection.execute(CHORE_SILENCE, &text).await {
        // A warning means that another vacuum is running, or that another role owns the table and
        // autovacuum must handle it.
        Err(failure) if failure.is_warning => {
            tracing::debug!("PostgreSQL: {}", failure.text);
            Ok(())
        }
        outcome => outcome,
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_manual_shows_the_table_that_is_made() {
        assert!(include_str!("../../../../docs/postgres-connection.md").contains(super::CREATE));
    }
}
