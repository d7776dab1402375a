//! Clocks, latency histograms, and measurement of a process's CPU time and memory.

use std::fs;
use std::ops::Range;
use std::time::Duration;

use hdrhistogram::Histogram;
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};
use serde::Serialize;

use crate::args::CpuList;
use crate::error::{BenchError, BenchErrorContext as _, Result, fail};

/// Largest recordable latency in nanoseconds. Larger values are clamped to it.
const LATENCY_MAX: u64 = 600_000_000_000;

/// Returns the monotonic clock in nanoseconds. Values are comparable between processes on one
/// machine.
pub(crate) fn monotonic_ns() -> u64 {
    nanoseconds(ClockId::Monotonic)
}

/// Returns the CPU seconds used by all threads of this process.
pub(crate) fn own_cpu_seconds() -> f64 {
    nanoseconds(ClockId::ProcessCPUTime) as f64 / 1e9
}

fn nanoseconds(clock: ClockId) -> u64 {
    let time = clock_gettime(clock);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Converts seconds to nanoseconds.
pub(crate) fn ns(seconds: f64) -> u64 {
    Duration::from_secs_f64(seconds).as_nanos() as u64
}

/// Returns the CPU seconds that a process has used, including exited threads and io_uring's kernel
/// workers. The resolution is one nanosecond, but a running thread's time since the last scheduler
/// tick (a few milliseconds) is missing.
///
/// Also returns the start time of the process in clock ticks since boot, which distinguishes it
/// from a later process with the same PID.
pub(crate) fn cpu_seconds(pid: u32) -> Result<(f64, u64)> {
    let doing = || format!("cannot measure process {pid}");
    // The CPU clock is like the sum of `/proc/PID/task/*/schedstat`, but that lacks exited threads.
    // `/proc/PID/stat` includes them, but has a resolution of 10 ms.
    let used = clock_getcpuclockid(Pid::from_raw(pid as i32))
        .and_then(|clock| clock.now())
        .context(doing)?;
    let started = start_time(&read_proc(pid, "stat")?)
        .ok_or_else(|| BenchError(format!("/proc/{pid}/stat is unreadable")))?;
    Ok((Duration::from(used).as_secs_f64(), started))
}

/// Parses the start time from `/proc/PID/stat`. The process name in parentheses may contain any
/// character, so fields are counted from the last `)`.
fn start_time(stat: &str) -> Option<u64> {
    let (_, fields) = stat.rsplit_once(')')?;
    fields.split_ascii_whitespace().nth(19)?.parse().ok()
}

/// Resident memory of a process in bytes.
pub(crate) fn rss(pid: u32) -> Result<u64> {
    let text = read_proc(pid, "status")?;
    status_bytes(&text, "VmRSS:")
        .ok_or_else(|| BenchError(format!("/proc/{pid}/status has no VmRSS: did it exit?")))
}

/// Largest resident memory of this process so far, in bytes.
pub(crate) fn own_rss_max() -> Option<u64> {
    let text = read_proc(std::process::id(), "status").ok()?;
    status_bytes(&text, "VmHWM:")
}

fn status_bytes(status: &str, key: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(key))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

fn read_proc(pid: u32, file: &str) -> Result<String> {
    fs::read_to_string(format!("/proc/{pid}/{file}"))
        .context(|| format!("cannot measure process {pid}"))
}

/// Memory of a process over time, in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct RssSummary {
    pub(crate) min: u64,
    pub(crate) median: u64,
    pub(crate) max: u64,
    pub(crate) last: u64,
    pub(crate) samples: usize,
}

impl RssSummary {
    /// Summarizes the memory samples. Returns `None` if there are none.
    pub(crate) fn of(mut samples: Vec<u64>) -> Option<Self> {
        let last = *samples.last()?;
        samples.sort_unstable();
        Some(Self {
            last,
            min: *samples.first()?,
            median: *samples.get(samples.len() / 2)?,
            max: *samples.last()?,
            samples: samples.len(),
        })
    }
}

/// CPU and memory usage during the measurement window.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(crate) struct RunResourceUsage {
    /// Length of the measurement window in seconds.
    pub(crate) seconds: f64,
    /// CPU seconds that the load generator used in the measurement window.
    pub(crate) own_cpu_seconds: f64,
    /// CPU seconds that the broker used in the measurement window, if its process is known.
    pub(crate) broker_cpu_seconds: Option<f64>,
    /// Resident memory of the broker during the measurement, if its process is known.
    pub(crate) broker_rss: Option<RssSummary>,
}

/// A distribution of latencies, in microseconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(crate) struct LatencySummary {
    pub(crate) messages: u64,
    pub(crate) mean: f64,
    pub(crate) p50: f64,
    pub(crate) p75: f64,
    pub(crate) p90: f64,
    pub(crate) p99: f64,
    pub(crate) p999: f64,
    pub(crate) p9999: f64,
    pub(crate) max: f64,
}

/// Collects latencies with three significant digits.
#[derive(Debug)]
pub(crate) struct RunLatencyHistogram(Histogram<u64>);

impl RunLatencyHistogram {
    pub(crate) fn new() -> Result<Self> {
        Histogram::new_with_bounds(1, LATENCY_MAX, 3)
            .map(Self)
            .context(|| "cannot make a histogram".into())
    }

    /// Records the same latency, in nanoseconds, for `messages` messages.
    pub(crate) fn record(&mut self, latency_ns: u64, messages: u64) {
        self.0
            .saturating_record_n(latency_ns.clamp(1, LATENCY_MAX), messages);
    }

    /// Merges another histogram into this histogram.
    pub(crate) fn add(&mut self, other: &Self) -> Result<()> {
        self.0
            .add(&other.0)
            .context(|| "cannot add histograms".into())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes all recorded latencies.
    pub(crate) fn clear(&mut self) {
        self.0.reset();
    }

    /// Returns the recorded latencies and resets the histogram.
    pub(crate) fn take(&mut self) -> Self {
        let taken = Self(self.0.clone());
        self.0.reset();
        taken
    }

    /// Returns the underlying histogram, whose values are nanoseconds.
    pub(crate) fn histogram(&self) -> &Histogram<u64> {
        &self.0
    }

    pub(crate) fn summary(&self) -> LatencySummary {
        let at = |quantile| self.0.value_at_quantile(quantile) as f64 / 1e3;
        LatencySummary {
            messages: self.0.len(),
            mean: self.0.mean() / 1e3,
            p50: at(0.5),
            p75: at(0.75),
            p90: at(0.9),
            p99: at(0.99),
            p999: at(0.999),
            p9999: at(0.9999),
            max: self.0.max() as f64 / 1e3,
        }
    }
}

/// Records the publish or delivery latencies of a benchmark run, separately for messages inside and
/// outside the measurement window.
#[derive(Debug)]
pub(crate) struct RunLatencyRecorder {
    /// Latencies of the measurement window, up to the last [`RunLatencyRecorder::take`].
    total: RunLatencyHistogram,
    inside: RunLatencyHistogram,
    outside: RunLatencyHistogram,
    /// The measurement window in monotonic nanoseconds. A message belongs to it by its scheduled or
    /// actual send time.
    pub(crate) measured: Range<u64>,
}

impl RunLatencyRecorder {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self {
            total: RunLatencyHistogram::new()?,
            inside: RunLatencyHistogram::new()?,
            outside: RunLatencyHistogram::new()?,
            measured: 0..0,
        })
    }

    /// Records the latency of `messages` messages that were due or sent at `time` and arrived at
    /// `now`.
    pub(crate) fn record(&mut self, time: u64, now: u64, messages: u64) {
        let latency = now.saturating_sub(time);
        if self.measured.contains(&time) {
            self.inside.record(latency, messages);
        } else {
            self.outside.record(latency, messages);
        }
    }

    /// Removes and returns all latencies recorded since the last call, both inside and outside the
    /// measurement window.
    pub(crate) fn take(&mut self) -> Result<RunLatencyHistogram> {
        let mut taken = self.inside.take();
        self.total.add(&taken)?;
        if !self.outside.is_empty() {
            taken.add(&self.outside)?;
            self.outside.clear();
        }
        Ok(taken)
    }

    /// Discards all recorded latencies.
    pub(crate) fn forget(&mut self) {
        for each in [&mut self.total, &mut self.inside, &mut self.outside] {
            each.clear();
        }
    }

    /// Returns all latencies of the measurement window.
    pub(crate) fn total(mut self) -> Result<RunLatencyHistogram> {
        self.take()?;
        Ok(self.total)
    }
}

/// Pins this thread, and the threads that it starts later, to the given CPUs.
pub(crate) fn pin(cpus: &[usize]) -> Result<()> {
    let mut set = CpuSet::new();
    for cpu in cpus {
        set.set(*cpu);
    }
    sched_setaffinity(None, &set)
        .context(|| format!("cannot run on the processors {cpus:?} of this machine"))
}

/// Pins this thread to the given CPUs, if any.
pub(crate) fn pin_to(cpus: Option<&CpuList>) -> Result<()> {
    cpus.map_or(Ok(()), |CpuList(list)| pin(list))
}

/// Returns the CPUs that this process may use, excluding CPUs to which a thread of process `pid` is
/// pinned. Returns all usable CPUs if none would remain.
pub(crate) fn processors_beside(pid: Option<u32>) -> Vec<usize> {
    let list = |set: &CpuSet| {
        (0..CpuSet::MAX_CPU)
            .filter(|cpu| set.is_set(*cpu))
            .collect::<Vec<_>>()
    };
    let Ok(own) = sched_getaffinity(None) else {
        return Vec::new();
    };
    let own = list(&own);
    let tasks = pid.and_then(|pid| fs::read_dir(format!("/proc/{pid}/task")).ok());
    let bound: Vec<usize> = tasks
        .into_iter()
        .flatten()
        .filter_map(|task| task.ok()?.file_name().to_str()?.parse::<i32>().ok())
        .filter_map(|thread| sched_getaffinity(rustix::thread::Pid::from_raw(thread)).ok())
        .map(|set| list(&set))
        .filter(|cpus| cpus.len() < own.len() || own.iter().any(|cpu| !cpus.contains(cpu)))
        .flatten()
        .collect();
    let left: Vec<_> = own
        .iter()
        .copied()
        .filter(|cpu| !bound.contains(cpu))
        .collect();
    if left.is_empty() { own } else { left }
}

/// Parses a CPU list such as `0,2-3`.
pub(crate) fn parse_cpus(list: &str) -> Result<Vec<usize>> {
    let mut cpus = Vec::new();
    for part in list.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        match (first.trim().parse::<usize>(), last.trim().parse::<usize>()) {
            (Ok(first), Ok(last)) if first <= last && last < CpuSet::MAX_CPU => {
                cpus.extend(first..=last);
            }
            _ => {
                return fail(format!(
                    "'{part}' is neither a processor below {} nor a range like 2-3",
                    CpuSet::MAX_CPU
                ));
            }
        }
    }
    Ok(cpus)
}

/// Raises the limit on open files to at least `files`, or fails if the system does not allow that.
pub(crate) fn raise_open_files(files: u64) -> Result<()> {
    let now = getrlimit(Resource::Nofile);
    if now.current.is_none_or(|current| current >= files) {
        return Ok(());
    }
    // Raising the hard limit requires a privilege, so raise it only if necessary.
    let wanted = Rlimit {
        current: Some(files),
        maximum: now.maximum.map(|maximum| maximum.max(files)),
    };
    setrlimit(Resource::Nofile, wanted).context(|| {
        format!(
            "{files} open files are needed, the limit is {} and cannot be raised above {}; raise it (ulimit -Hn) or ask for fewer connections",
            now.current.unwrap_or(u64::MAX),
            now.maximum.unwrap_or(u64::MAX),
        )
    })
}

/// Returns the median of `values`, or 0 if the slice is empty.
pub(crate) fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(0.0)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_start_is_found_behind_any_name() {
        let stat = "42 (a) b (c)) S 1 2 3 4 5 6 7 8 9 10 31 11 0 0 20 0 3 0 777 5";
        assert_eq!(start_time(stat), Some(777));
        assert_eq!(start_time("42 (cut) S 1"), None);
    }

    #[test]
    fn own_process_can_be_measured() {
        let pid = std::process::id();
        assert!(rss(pid).unwrap() > 100_000);
        let used = || cpu_seconds(pid).unwrap().0;
        let before = used();
        let threads_own = std::thread::spawn(|| {
            let clock = || nanoseconds(ClockId::ThreadCPUTime);
            while clock() < 30_000_000 {
                std::hint::black_box(0);
            }
            clock() as f64 / 1e9
        });
        let ended = threads_own.join().unwrap();
        assert!(
            used() - before >= ended,
            "an ended thread's time is missing"
        );
    }

    #[test]
    fn memory_is_read_in_bytes() {
        assert_eq!(
            status_bytes("Name:\tx\nVmRSS:\t  12 kB\n", "VmRSS:"),
            Some(12288)
        );
        assert_eq!(status_bytes("Name:\tx\n", "VmRSS:"), None);
    }

    #[test]
    fn processor_lists() {
        assert_eq!(parse_cpus("0,2-3").unwrap(), [0, 2, 3]);
        for bad in ["", "x", "3-2", "99999", "1,"] {
            assert!(parse_cpus(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_latency_is_recorded_once_and_the_window_counts_its_own() {
        let mut recorder = RunLatencyRecorder::new().unwrap();
        recorder.measured = 1000..2000;
        recorder.record(999, 5999, 1);
        recorder.record(1000, 7000, 2);
        assert_eq!(recorder.take().unwrap().summary().messages, 3);
        recorder.record(1999, 2999, 1);
        recorder.record(2000, 2001, 1);
        let total = recorder.total().unwrap().summary();
        assert_eq!(total.messages, 3);
        assert!((5.99..6.01).contains(&total.max), "{total:?}");
    }

    #[test]
    fn memory_summary_is_ordered() {
        let summary = RssSummary::of(vec![3, 1, 2]).unwrap();
        assert_eq!(
            (summary.min, summary.median, summary.max, summary.last),
            (1, 2, 3, 2)
        );
        assert_eq!(RssSummary::of(Vec::new()), None);
    }
}
