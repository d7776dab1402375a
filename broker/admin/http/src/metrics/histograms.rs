//! Histograms of the engine threads' event loop iterations and of the shards' log writes. They are
//! formatted here, because the engine threads count in histogram buckets while the Prometheus
//! exporter accepts only individual values.

use crate::CpuCoreMetricsSample;
use std::fmt::{self, Write};
use std::ops::RangeInclusive;
use vela_base::histogram::Histogram;

/// Statistics of one engine thread's event loop iterations since startup.
#[derive(Debug, Clone, Copy, Default)]
pub struct EventLoopHistograms {
    /// The duration of each event loop iteration, in microseconds.
    pub micros: Histogram,
    /// Number of protocol frames read per event loop iteration, counting only iterations that read
    /// anything.
    pub frames: Histogram,
    /// Number of bytes read per event loop iteration, counting only iterations that read anything.
    pub bytes: Histogram,
    /// The CPU time of the longest event loop iteration, in microseconds.
    pub longest_cpu_micros: u64,
    /// The most work done in one event loop iteration, as the sum of frames, internal messages,
    /// entries and KiB.
    pub largest_work: u64,
}

/// Statistics of one shard's log writes (blocks) since startup.
#[derive(Debug, Clone, Copy, Default)]
pub struct LogWriteHistograms {
    /// The time from submitting each block (one log write) until it was committed, in microseconds.
    pub micros: Histogram,
    /// Number of records (entries, acknowledgments and other changes) per log write.
    pub records: Histogram,
    /// Size of each log write in bytes, including padding.
    pub bytes: Histogram,
    /// The time since which log writes have been pending without any being committed.
    pub waiting_since: Option<std::time::Instant>,
}

struct HistogramFamily<T> {
    name: &'static str,
    help: &'static str,
    /// The exported histogram bucket bounds, as exponents of two.
    exponents: RangeInclusive<usize>,
    /// Divisor that converts recorded values to the metric's unit.
    per_unit: f64,
    of: fn(&T) -> &Histogram,
}

const TURNS: [HistogramFamily<EventLoopHistograms>; 3] = [
    HistogramFamily {
        name: "vela_core_turn_duration_seconds",
        help: "Duration of one turn (iteration) of the core's event loop; the rate of the sum is the share of time that it is busy",
        exponents: 3..=20,
        per_unit: 1e6,
        of: |turns| &turns.micros,
    },
    HistogramFamily {
        name: "vela_core_turn_frames",
        help: "Frames read in one turn, of turns that read anything",
        exponents: 0..=14,
        per_unit: 1.0,
        of: |turns| &turns.frames,
    },
    HistogramFamily {
        name: "vela_core_turn_bytes",
        help: "Bytes read in one turn, of turns that read anything",
        exponents: 8..=23,
        per_unit: 1.0,
        of: |turns| &turns.bytes,
    },
];

const WRITES: [HistogramFamily<LogWriteHistograms>; 3] = [
    HistogramFamily {
        name: "vela_log_write_duration_seconds",
        help: "Time until a block of the log was acknowledged; with --sync always that includes its sync",
        exponents: 5..=24,
        per_unit: 1e6,
        of: |writes| &writes.micros,
    },
    HistogramFamily {
        name: "vela_log_block_records",
        help: "Records that one write of the log commits together",
        exponents: 0..=14,
        per_unit: 1.0,
        of: |writes| &writes.records,
    },
    HistogramFamily {
        name: "vela_log_block_bytes",
        help: "Bytes of one write of the log, with padding",
        exponents: 12..=23,
        per_unit: 1.0,
        of: |writes| &writes.bytes,
    },
];

const QUOTA_CHECKS: HistogramFamily<Histogram> = HistogramFamily {
    name: "pulsar_storage_backlog_quota_check_duration_seconds",
    help: "Time that one shard took to check the backlog quotas of its topics",
    exponents: 0..=16,
    per_unit: 1e3,
    of: |checks| checks,
};

/// Writes the backlog quota check histograms of all cores (engine threads) as a single series.
pub(super) fn write_quota_checks(
    out: &mut String,
    cluster: &str,
    cores: &[CpuCoreMetricsSample],
) -> fmt::Result {
    let mut all = Histogram::default();
    for core in cores {
        all.add(&core.engine.quota_checks);
    }
    QUOTA_CHECKS.write(out, &[(cluster.to_owned(), &all)])
}

pub(super) fn write(out: &mut String, cores: &[CpuCoreMetricsSample]) -> fmt::Result {
    let (mut turns, mut writes) = (Vec::new(), Vec::new());
    for (number, core) in cores.iter().enumerate() {
        turns.push((format!("core=\"{number}\""), &core.turn_sample));
        for (shard, sample) in &core.writes {
            writes.push((format!("core=\"{number}\",shard=\"{shard}\""), sample));
        }
    }
    write_longest_turns(out, &turns)?;
    TURNS
        .iter()
        .try_for_each(|family| family.write(out, &turns))?;
    WRITES
        .iter()
        .try_for_each(|family| family.write(out, &writes))
}

fn write_longest_turns(out: &mut String, turns: &[(String, &EventLoopHistograms)]) -> fmt::Result {
    let name = "vela_core_longest_turn_cpu_seconds";
    let help = "CPU time of the core's longest turn since the start; up to 2 ms too high";
    writeln!(out, "# HELP {name} {help}\n# TYPE {name} gauge")?;
    turns.iter().try_for_each(|(labels, sample)| {
        let seconds = sample.longest_cpu_micros as f64 / 1e6;
        writeln!(out, "{name}{{{labels}}} {seconds}")
    })?;
    let name = "vela_core_largest_turn_work";
    let help =
        "The most frames, internal messages, entries and KiB that one turn of the core has handled";
    writeln!(out, "# HELP {name} {help}\n# TYPE {name} gauge")?;
    (turns.iter())
        .try_for_each(|(labels, it)| writeln!(out, "{name}{{{labels}}} {}", it.largest_work))
}

impl<T> HistogramFamily<T> {
    fn write(&self, out: &mut String, series: &[(String, &T)]) -> fmt::Result {
        let Self { name, help, .. } = self;
        writeln!(out, "# HELP {name} {help}\n# TYPE {name} histogram")?;
        for (labels, sample) in series {
            let histogram = (self.of)(sample);
            for exponent in self.exponents.clone() {
                let (bound, count) = (
                    f64::from(1 << exponent) / self.per_unit,
                    histogram.up_to(exponent),
                );
                writeln!(out, "{name}_bucket{{{labels},le=\"{bound}\"}} {count}")?;
            }
            let (count, sum) = (histogram.count(), histogram.sum() as f64 / self.per_unit);
            writeln!(out, "{name}_bucket{{{labels},le=\"+Inf\"}} {count}")?;
            writeln!(out, "{name}_sum{{{labels}}} {sum}")?;
            writeln!(out, "{name}_count{{{labels}}} {count}")?;
        }
        Ok(())
    }
}
