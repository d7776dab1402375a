//! Limits the bloat of the `vela_journal` table when a long-running PostgreSQL transaction prevents
//! the removal of deleted rows.
//!
//! Brokers do not know the free space on the server's disk, so the limit is derived from the size
//! of the live rows.

use crate::connection::{PostgresConnection, only};
use crate::health::PostgresHealthState;
use crate::session::PostgresError;
use crate::table::{self, CHORE_SILENCE};

/// Bytes by which the journal table may exceed twice the size of its live rows.
const SPARE_BYTES: u64 = 32 << 20;
/// Number of dead rows that test writes and idle brokers can normally leave between a vacuum and
/// the next check.
const FEW_ROWS: u64 = 32;

/// Estimates the table size of the live rows. A row may waste as much page space as it uses, and
/// has a header and an index entry.
const LIVE_BYTES: &str =
    "select coalesce(sum(length(data) + least(length(data), 4096) + 200), 0) from vela_journal";

#[derive(Clone, Copy, Default)]
pub(crate) struct TableBloatState {
    /// The table size in bytes that does not count as bloat.
    accepted_bytes: Option<u64>,
    /// While the table is bloated, the highest number of dead rows seen so far. Otherwise `None`.
    dead_rows: Option<u64>,
}

impl TableBloatState {
    pub(crate) fn obstacle(self) -> Option<&'static str> {
        self.dead_rows.map(|_| {
            "the database cannot remove deleted rows: end its long transaction or dump, also on a standby with hot_standby_feedback"
        })
    }

    /// Returns the updated bloat state for a table of `table_bytes` bytes. Makes no request if the
    /// table has not grown.
    pub(crate) async fn after(
        mut self,
        connection: &mut PostgresConnection,
        table_bytes: u64,
    ) -> Result<Self, PostgresError> {
        let accepted = self.accepted_bytes.get_or_insert(table_bytes);
        if self.dead_rows.is_none() {
            if table_bytes > *accepted {
                let live = only(connection.ask(CHORE_SILENCE, LIVE_BYTES, &[]).await?)?;
                *accepted = (2 * live.try_get::<_, i64>(0)?.unsigned_abs()).max(*accepted);
            }
            if table_bytes <= *accepted + SPARE_BYTES {
                return Ok(self);
            }
        }
        table::vacuum(connection, self.dead_rows.is_some()).await?;
        let (health, most) = (
            PostgresHealthState::read(connection).await?,
            self.dead_rows.unwrap_or(0),
        );
        // Judge by dead rows, not by size: an index never shrinks, and one live row keeps all
        // earlier pages allocated.
        self.dead_rows =
            (health.dead_rows > most / 2 + FEW_ROWS).then_some(most.max(health.dead_rows));
        self.accepted_bytes = Some(health.table_bytes);
        Ok(self)
    }
}
