//! Diagnostic findings about settings that are accepted at startup but are probably a mistake.

use super::cluster::finding;
use crate::ApiState;
use serde_json::Value;
use vela_config::record::Difference;
use vela_engine::admin::diagnosis::WaitSeverity::{Stopped, Waiting};

/// Returns the findings about suspicious settings. Differences between brokers are reported only by
/// the leader.
pub(crate) async fn findings(api: &ApiState) -> Vec<Value> {
    let mut found = Vec::from_iter(api.diagnostics.differences.lock().await.iter().map(differs));
    if let Some(cause) = api.settings().cluster_mistake() {
        let remedy = "this broker keeps messages on its own disk: give both \
                      `storageUrl` and `metadataStoreUrl`, or remove `metadataStoreUrl`";
        found.push(finding(
            ("no-cluster", Stopped, remedy),
            "Joining a cluster",
            cause,
        ));
    }
    if api.broker.startup().backup_off_since.is_some() {
        let remedy = "restart with it, or delete the file `bucket` in the data directory and restart to end the backup permanently";
        let cause = "the broker was started without storageUrl";
        found.push(finding(
            ("backup-off", Stopped, remedy),
            "The backup to the bucket",
            cause,
        ));
    }
    found
}

fn differs(Difference { name, brokers }: &Difference) -> Value {
    let values = brokers
        .iter()
        .map(|(value, brokers)| format!("{value:?} on {}", brokers.join(", ")));
    let remedy =
        "that is normal during a rolling restart, and otherwise all brokers need the same value";
    finding(
        ("settings-differ", Waiting, remedy),
        &format!("Agreement on {name}"),
        &format!(
            "its value at the start was {}",
            Vec::from_iter(values).join(" and ")
        ),
    )
}
