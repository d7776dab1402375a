//! Diagnostic findings about reads, writes, background jobs and threads that make no progress.

use super::cluster;
use crate::BrokerMetricsSnapshot;
use serde_json::Value;
use vela_engine::admin::diagnosis::WaitSeverity::Stopped;
use vela_system::stalls::{DetectedStall, MonitoredTaskKind};

pub(super) fn findings(sample: &BrokerMetricsSnapshot) -> Vec<Value> {
    let finding = |DetectedStall { subject, seconds }: &DetectedStall| {
        let remedy = match subject {
            MonitoredTaskKind::Thread(_) => {
                "check the disk and the kernel's log, then restart the broker"
            }
            MonitoredTaskKind::Shard(..) => {
                "check the disk or the bucket, and restart the broker if they work"
            }
        };
        let cause = format!("it has made no progress for {seconds} s");
        cluster::finding(("stalled", Stopped, remedy), &subject.to_string(), &cause)
    };
    sample.stalls.iter().map(finding).collect()
}
