//! Reports whether a broker with a `journalUrl` currently writes its journal (write-ahead log) to
//! that faster store or to the object store bucket, and why.

use super::cluster::finding;
use crate::BrokerMetricsSnapshot;
use serde_json::{Value, json};
use vela_cluster::{JournalFallbackReason, LowLatencyStoreStatus};
use vela_engine::admin::diagnosis::WaitSeverity::Slowed;

/// Returns the status of the broker's write-ahead log in the `journalUrl` store as JSON, for the
/// web UI and `vela why`. The database fields are null until that store's database has responded.
pub(super) fn json(detour: &LowLatencyStoreStatus, sample: &BrokerMetricsSnapshot) -> Value {
    let database = sample.bucket.as_ref().and_then(|it| it.database.as_ref());
    json!({
        "url": detour.url,
        "inUse": detour.avoided.is_none(),
        "reason": detour.avoided.as_ref().map(JournalFallbackReason::label),
        "cause": detour.avoided.as_ref().map(JournalFallbackReason::to_string),
        "switches": detour.switches,
        "tableBytes": database.and_then(|it| it.table_bytes),
        "synchronousStandby": database.and_then(|it| it.has_synchronous_standby),
    })
}

/// Returns why the broker's write-ahead log has fallen back from the `journalUrl` store to the
/// object store, with a remedy. Returns `None` during startup and shutdown, which need no remedy.
fn trouble(detour: &LowLatencyStoreStatus) -> Option<(&JournalFallbackReason, &'static str)> {
    let reason = detour.avoided.as_ref()?;
    let remedy = match reason {
        JournalFallbackReason::Starting | JournalFallbackReason::Stopping => return None,
        JournalFallbackReason::Rate => {
            "the journal switches back when the rate falls, or raise `journalDatabaseMaxByteRate`"
        }
        JournalFallbackReason::LoginRefused(_) => {
            "allow the journal's user to log in to the database, or correct the password: in the password file, or in the URL with a restart"
        }
        JournalFallbackReason::Unfit(_) => {
            "the journal switches back automatically when the cause is removed"
        }
        JournalFallbackReason::Failed(_) | JournalFallbackReason::Slow => {
            "the journal switches back automatically: check the store of `journalUrl`, its standbys and the network connection to it. If it has lost only the journal's table, finish `pg_restore`, or create the table as docs/postgres-connection.md shows. If it has lost the metadata's tables too, restart no broker: finish `pg_restore`, or stop all brokers and run `vela restore`"
        }
    };
    Some((reason, remedy))
}

/// Returns the web UI's event text if the broker's write-ahead log has fallen back from the
/// `journalUrl` store to the object store, and `None` otherwise.
pub(super) fn condition(detour: &LowLatencyStoreStatus) -> Option<String> {
    trouble(detour).map(|(reason, _)| reason.to_string())
}

pub(super) fn in_bucket(subject: &str, detour: &LowLatencyStoreStatus) -> Option<Value> {
    let (reason, remedy) = trouble(detour)?;
    let cost = JournalFallbackReason::COST;
    let cause = format!("its journal is in the bucket ({reason}), so {cost}");
    Some(finding(("store-avoided", Slowed, remedy), subject, &cause))
}
