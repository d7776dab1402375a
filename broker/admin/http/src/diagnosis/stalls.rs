//! The findings about reads, writes, jobs and threads that make no progress.

use super::cluster;
use crate::Sample;
use serde_json::Value;
use vela_engine::admin::diagnosis::Severity::Stopped;
use vela_system::stalls::{Stall, Subject};

pub(super) fn findings(sample: &Sample) -> Vec<Value> {
    let finding = |Stall { subject, seconds }: &Stall| {
        let remedy = match subject {
            Subject::Thread(_) => "check the disk and the kernel's log, then restart the broker",
            Subject::Shard(..) => {
                "check the disk or the bucket, and restart the broker if they work"
            }
        };
        let cause = format!("it has made no progress for {seconds} s");
        cluster::finding(("stalled", Stopped, remedy), &subject.to_string(), &cause)
    };
    sample.stalls.iter().map(finding).collect()
}
