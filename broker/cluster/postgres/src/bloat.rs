//! Bounds the table of the journals while an open snapshot keeps its deleted rows.
//!
//! Brokers do not know the room on the server's disk. So the limit follows what the live rows have needed.

use crate::connection::{Connection, only};
use crate::health::Health;
use crate::session::Failure;
use crate::table::{self, CHORE_SILENCE};

/// The table may exceed twice its live rows by so much.
const SPARE_BYTES: u64 = 32 << 20;
/// Probes and the rows of idle brokers leave up to so many dead rows between a vacuum and the next look.
const FEW_ROWS: u64 = 32;

/// A row may leave as much of a page free as it takes, and has a header and an index entry.
const LIVE_BYTES: &str =
    "select coalesce(sum(length(data) + least(length(data), 4096) + 200), 0) from vela_journal";

#[derive(Clone, Copy, Default)]
pub(crate) struct Bloat {
    /// A size that does not count as bloat.
    accepted_bytes: Option<u64>,
    /// While the table is too large: the most dead rows that it has had.
    dead_rows: Option<u64>,
}

impl Bloat {
    pub(crate) fn obstacle(self) -> Option<&'static str> {
        self.dead_rows.map(|_| {
            "the database cannot remove deleted rows: end its long transaction or dump, also on a standby with hot_standby_feedback"
        })
    }

    /// The state after a look at a table of so many bytes. One that does not grow takes no request.
    pub(crate) async fn after(
        mut self,
        connection: &mut Connection,
        table_bytes: u64,
    ) -> Result<Self, Failure> {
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
        let (health, most) = (Health::read(connection).await?, self.dead_rows.unwrap_or(0));
        // The size cannot tell: an index never shrinks, and one live row keeps all pages before it.
        self.dead_rows =
            (health.dead_rows > most / 2 + FEW_ROWS).then_some(most.max(health.dead_rows));
        self.accepted_bytes = Some(health.table_bytes);
        Ok(self)
    }
}
