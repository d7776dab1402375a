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
    current_setting('fsync') = 'on', current_setting('server_version_num')::int, \
    current_setting('max_wal_senders') = '0'";

/// The bounds of the ranges of `server_version_num` in which a commit always waits for its standby.
/// Each range starts with a release of May 2025; earlier releases can skip the wait after a start.
pub(crate) const SAFE_RELEASES: &[i32] = &[
    130_021, 140_000, 140_018, 150_000, 150_013, 160_000, 160_009, 170_000, 170_005,
];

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
    /// Whether no standby can connect. Commits then ignore `synchronous_standby_names`.
    lacks_senders: bool,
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
            lacks_senders: row.try_get(6)?,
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

    /// Returns the reason why a commit is not durable enough for a send receipt, if any, with its
    /// remedy. The statement that appends a journal row checks the same conditions.
    pub(crate) fn obstacle(&self, needs_standby: bool) -> Option<String> {
        if !self.has_fsync {
            return Some("the database runs with fsync=off".to_owned());
        }
        let (doubt, remedy) = self.standby_doubt().filter(|_| needs_standby)?;
        Some(format!(
            "a failover of the database could lose confirmed messages: {doubt}. {remedy}, or set \
             journalDatabaseStorageReplicated=true if the database's storage is replicated"
        ))
    }

    /// Returns why a commit does not prove that a standby has it, and the remedy.
    fn standby_doubt(&self) -> Option<(&'static str, &'static str)> {
        if !self.waits_for_standby() {
            Some((
                "its commits wait for no standby",
                "List its standbys in synchronous_standby_names",
            ))
        } else if self.lacks_senders {
            Some((
                "with max_wal_senders=0 its commits wait for no standby",
                "Raise max_wal_senders and connect a standby",
            ))
        } else if self.standby_names.contains('*') {
            Some((
                "the * in synchronous_standby_names also matches backup tools and subscribers",
                "List its standbys there by name",
            ))
        } else if SAFE_RELEASES.partition_point(|it| *it <= self.version) % 2 == 0 {
            Some((
                "a PostgreSQL from before May 2025 can skip the wait for its standby after a start",
                "Install a newer minor release",
            ))
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_named_standbys_of_a_recent_release_or_the_declaration_are_trusted() {
        for (names, version, doubt) in [
            ("a", 150_013, ""),
            ("any 1 (a, b)", 170_005, ""),
            ("a", 180_000, ""),
            ("", 180_000, "no standby"),
            ("*", 180_000, "backup tools"),
            ("any 1 (a, *)", 180_000, "backup tools"),
            ("a", 120_022, "May 2025"),
            ("a", 150_012, "May 2025"),
            ("a", 160_000, "May 2025"),
            ("a", 170_004, "May 2025"),
        ] {
            let mut health = PostgresHealthState {
                standby_names: names.into(),
                version,
                has_fsync: true,
                ..PostgresHealthState::default()
            };
            let found = health.obstacle(true).unwrap_or_default();
            assert!(found.contains(doubt), "{names} {version}: {found}");
            assert_eq!(found.is_empty(), doubt.is_empty(), "{names} {version}");
            assert_eq!(health.obstacle(false), None);
            health.lacks_senders = true;
            assert!(health.obstacle(true).unwrap().contains("no standby"));
            health.has_fsync = false;
            assert!(health.obstacle(false).unwrap().contains("fsync=off"));
        }
    }
}
