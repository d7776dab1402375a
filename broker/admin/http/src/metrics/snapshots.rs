//! Pulsar's metrics for replicated subscription snapshots, summed over all cores (engine threads).

use crate::CpuCoreMetricsSample;
use std::fmt::{self, Write};
use vela_engine::EngineStats;

const PENDING: &str = "pulsar_replicated_subscriptions_pending_snapshots";
const TIMED_OUT: &str = "pulsar_replicated_subscriptions_timedout_snapshots_total";
const DURATION: &str = "pulsar_replicated_subscriptions_snapshot_ms";

/// Writes the metrics of replicated subscription snapshots. `cluster` is the formatted `cluster`
/// label, including its value.
pub(super) fn write(
    out: &mut String,
    cluster: &str,
    cores: &[CpuCoreMetricsSample],
) -> fmt::Result {
    let sum = |of: fn(&EngineStats) -> u64| cores.iter().map(|core| of(&core.engine)).sum::<u64>();
    let (pending, timed_out) = (
        sum(|it| it.pending_snapshots),
        sum(|it| it.counters.snapshots_timed_out),
    );
    let (count, ms) = (
        sum(|it| it.counters.snapshots),
        sum(|it| it.counters.snapshot_ms),
    );
    writeln!(
        out,
        "# HELP {PENDING} Snapshots that wait for answers of other clusters\n\
         # TYPE {PENDING} gauge\n\
         {PENDING}{{{cluster}}} {pending}\n\
         # HELP {TIMED_OUT} Snapshots for which another cluster did not answer in time\n\
         # TYPE {TIMED_OUT} counter\n\
         {TIMED_OUT}{{{cluster}}} {timed_out}\n\
         # HELP {DURATION} Time to take a snapshot, in milliseconds\n\
         # TYPE {DURATION} summary\n\
         {DURATION}_count{{{cluster}}} {count}\n\
         {DURATION}_sum{{{cluster}}} {ms}"
    )
}
