//! The findings about reads, writes, jobs and threads that make no progress.

use super::cluster;
use crate::BrokerStateSample;
use serde_json::Value;
use vela_engine::admin::diagnosis::WaitSeverity::Stopped;
use vela_system::stalls::{DetectedStall, StallSubject};

pub(super) fn findings(sample: &BrokerStateSample) -> Vec<Value> {
    let finding = |DetectedStall { subject, seconds }: &DetectedStall| {
        let remedy = match subject {
            StallSubject::Thread(_) => {
                "check the disk and the kernel's log, then restart the broker"
            }
            StallSubject::Shard(..) => {
                "check the disk or the bucket, and restart the broker if they work"
            }
        };
        let cause = format!("it has made no progress for {seconds} s");
        cluster::finding(("stalled", Stopped, remedy), &subject.to_string(), &cause)
    };
    sample.stalls.iter().map(finding).collect()
}
