//! Queries the server settings and statistics that determine whether a commit is durable enough for
//! a send receipt.

use crate::connection::{PostgresConnection, SILENCE, only};
use crate::session::PostgresError;

/// The health query. A role without `pg_read_all_stats` can see that standbys exist, but not their
/// sync state.
const HEALTH: &str = "select coalesce(pg_total_relation_size(to_regclass('vela_journal')), 0), \
    coalesce(pg_stat_get_dead_tuples(to_regclass('vela_journal')), 0), \
    current_setting('synchronous_standby_names'), \
    exists (select from pg_stat_replication where coalesce(sync_state, 'sync') in ('sync', 'quorum')), \
    current_setting('fsync') = 'on', current_setting('server_version_num')::int";

#[derive(Default)]
pub(crate) struct PostgresHealthState {
    /// The size of the journal table in bytes, including its indexes.
    pub(crate) table_bytes: u64,
    /// The number of deleted rows that no vacuum has removed yet.
    pub(crate) dead_rows: u64,
    standby_names: String,
    has_standby: bool,
    has_fsync: bool,
    version: i32,
}

impl PostgresHealthState {
    pub(crate) async fn read(connection: &mut PostgresConnection) -> Result<Self, PostgresError> {
        let row = only(connection.ask(SILENCE, HEALTH, &[]).await?)?;
        Ok(Self {
            table_bytes: row.try_get::<_, i64>(0)?.unsigned_abs(),
            dead_rows: row.try_get::<_, i64>(1)?.unsigned_abs(),
            standby_names: row.try_get(2)?,
            has_standby: row.try_get(3)?,
            has_fsync: row.try_get(4)?,
            version: row.try_get(5)?,
        })
    }

    /// Returns whether commits are configured to wait for a synchronous standby, whether or not a
    /// standby is connected.
    pub(crate) fn waits_for_standby(&self) -> bool {
        !self.standby_names.is_empty()
    }

    pub(crate) fn has_synchronous_standby(&self) -> bool {
        self.waits_for_standby() && self.has_standby
    }

    /// Returns whether a commit survives the loss of the server's machine.
    pub(crate) fn is_durable(&self) -> bool {
        self.has_fsync && self.waits_for_standby()
    }

    /// Returns the reason why a commit is not durable enough for a send receipt, if any.
    pub(crate) fn obstacle(&self, needs_standby: bool) -> Option<&'static str> {
        if !self.has_fsync {
            Some("the database runs with fsync=off")
        } else if needs_standby && !self.waits_for_standby() {
            Some(
                "the database no longer waits for a standby: set synchronous_standby_names again, or restart the broker to run without a standby",
            )
        } else {
            None
        }
    }

    /// Returns warnings about configurations that can confirm a commit without a real standby.
    pub(crate) fn warnings(&self) -> Vec<&'static str> {
        let is_old = matches!(
            (self.version / 10_000, self.version % 10_000),
            (..13, _) | (13, ..21) | (14, ..18) | (15, ..13) | (16, ..9) | (17, ..5)
        );
        let all = [
            (
                self.standby_names.contains('*'),
                "the * in synchronous_standby_names also matches backup tools",
            ),
            (
                is_old && self.waits_for_standby(),
                "a PostgreSQL from before May 2025 can skip the wait for its standby after a start",
            ),
        ];
        all.into_iter().filter(|it| it.0).map(|it| it.1).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_and_an_old_release_are_warned_of() {
        for (names, version, count) in [
            ("a", 150_013, 0),
            ("a", 150_012, 1),
            ("", 150_012, 0),
            ("any 1 (*)", 180_000, 1),
            ("*", 170_004, 2),
        ] {
            let health = PostgresHealthState {
                standby_names: names.into(),
                version,
                ..PostgresHealthState::default()
            };
            assert_eq!(health.warnings().len(), count, "{names} {version}");
        }
    }
}
