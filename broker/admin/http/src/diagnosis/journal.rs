//! Which store has the journal of a broker with a `journalUrl`, and why.

use super::cluster::finding;
use crate::Sample;
use serde_json::{Value, json};
use vela_cluster::{DetourStatus, Reason};
use vela_engine::admin::diagnosis::Severity::Slowed;

/// For the page and `vela why`. The figures of a database are null until it has answered.
pub(super) fn json(detour: &DetourStatus, sample: &Sample) -> Value {
    let database = sample.bucket.as_ref().and_then(|it| it.database.as_ref());
    json!({
        "url": detour.url,
        "inUse": detour.avoided.is_none(),
        "reason": detour.avoided.as_ref().map(Reason::label),
        "cause": detour.avoided.as_ref().map(Reason::to_string),
        "switches": detour.switches,
        "tableBytes": database.and_then(|it| it.table_bytes),
        "synchronousStandby": database.and_then(|it| it.has_synchronous_standby),
        "warnings": database.map(|it| &it.warnings),
    })
}

/// The reason for which the journal is in the bucket, with its remedy. Starting and stopping need none.
fn trouble(detour: &DetourStatus) -> Option<(&Reason, &'static str)> {
    let reason = detour.avoided.as_ref()?;
    let remedy = match reason {
        Reason::Starting | Reason::Stopping => return None,
        Reason::Upgrade => "upgrade all brokers",
        Reason::Rate => {
            "the journal switches back when the rate falls, or raise `journalDatabaseMaxByteRate`"
        }
        Reason::LoginRefused(_) => {
            "allow the journal's user to log in to the database, or correct the password: in the password file, or in the URL with a restart"
        }
        Reason::Unfit(_) => "the journal switches back automatically when the cause is removed",
        Reason::Failed(_) | Reason::Slow => {
            "the journal switches back automatically: check the store of `journalUrl`, its standbys and the network connection to it. If it has lost only the journal's table, restart a broker. If it has lost the metadata's tables too, restart none: finish `pg_restore`, or stop all brokers and run `vela restore`"
        }
    };
    Some((reason, remedy))
}

/// The text of an event, while the journal is in the bucket.
pub(super) fn condition(detour: &DetourStatus) -> Option<String> {
    trouble(detour).map(|(reason, _)| reason.to_string())
}

pub(super) fn in_bucket(subject: &str, detour: &DetourStatus) -> Option<Value> {
    let (reason, remedy) = trouble(detour)?;
    let cause = format!("its journal is in the bucket ({reason})");
    Some(finding(("store-avoided", Slowed, remedy), subject, &cause))
}
