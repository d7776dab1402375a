//! The process's resource usage: the standard Prometheus `process_*` metrics, and the percentages
//! of Pulsar's load report. A value that the system does not report is omitted.

use super::rows::with;
use crate::{BrokerMetricsSnapshot, CpuCoreMetricsSample};
use rustix::time::{ClockId, clock_gettime};
use std::fmt::{self, Write};
use std::fs;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use vela_config::Settings;
use vela_system::capacity;

/// Minimum time over which CPU and network usage are averaged, regardless of the scrape interval,
/// once the broker has been running that long.
const WINDOW: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct NetworkInterfaceTotals {
    received_bytes: f64,
    sent_bytes: f64,
    interfaces: f64,
    /// The sum of the link speeds that the interfaces report, in Mbit/s.
    megabits: f64,
}

impl NetworkInterfaceTotals {
    /// Returns the total bandwidth of all interfaces in bits per second. `gigabits` overrides each
    /// interface's speed, or is 0 to use the reported speeds.
    fn bits(&self, gigabits: f64) -> f64 {
        match gigabits > 0.0 {
            true => gigabits * 1e9 * self.interfaces.max(1.0),
            false => self.megabits * 1e6,
        }
    }

    /// Sums the counters of the hardware interfaces that are up. If there are none, as in a
    /// container, uses the virtual interfaces.
    fn read(class: &Path) -> Self {
        let text = |dir: &Path, name| fs::read_to_string(dir.join(name)).unwrap_or_default();
        let number = |dir: &Path, name| text(dir, name).trim().parse().unwrap_or(0.0_f64).max(0.0);
        let all = fs::read_dir(class)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        let up = all.filter(|dir| {
            !dir.ends_with("lo") && matches!(text(dir, "operstate").trim(), "up" | "unknown")
        });
        let (hardware, others): (Vec<_>, Vec<_>) = up.partition(|dir| dir.join("device").exists());
        let counted = if hardware.is_empty() {
            others
        } else {
            hardware
        };
        let sum = |name| counted.iter().map(|dir| number(dir, name)).sum();
        Self {
            received_bytes: sum("statistics/rx_bytes"),
            sent_bytes: sum("statistics/tx_bytes"),
            interfaces: counted.len() as f64,
            megabits: sum("speed"),
        }
    }
}

#[derive(Clone, Copy)]
struct ProcessUsageSample {
    at: Instant,
    cpu_seconds: f64,
    network: NetworkInterfaceTotals,
}

impl ProcessUsageSample {
    fn now() -> Self {
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        Self {
            at: Instant::now(),
            cpu_seconds: cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9,
            network: NetworkInterfaceTotals::read(Path::new("/sys/class/net")),
        }
    }

    /// Returns the utilization since `before` of `cpus` CPUs, of inbound bandwidth and of outbound
    /// bandwidth, as fractions. `gigabits` overrides each interface's speed, or is 0.
    fn shares_since(&self, before: &Self, cpus: f64, gigabits: f64) -> [f64; 3] {
        let (now, then) = (self.network, before.network);
        let bits = now.bits(gigabits);
        let used = [
            (self.cpu_seconds - before.cpu_seconds, cpus),
            (now.received_bytes - then.received_bytes, bits / 8.0),
            (now.sent_bytes - then.sent_bytes, bits / 8.0),
        ];
        used.map(|(used, per_second)| {
            used.max(0.0) / per_second / (self.at - before.at).as_secs_f64()
        })
    }
}

pub(crate) struct ProcessMetrics {
    started: Duration,
    /// The usage readings at the start of the current measurement window and of the next window.
    readings: Mutex<[ProcessUsageSample; 2]>,
}

impl ProcessMetrics {
    pub(super) fn new() -> Self {
        Self {
            started: SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default(),
            readings: Mutex::new([ProcessUsageSample::now(); 2]),
        }
    }

    fn window_start(&self, now: ProcessUsageSample) -> ProcessUsageSample {
        let mut readings = self.readings.lock().unwrap_or_else(PoisonError::into_inner);
        let [start, next] = &mut *readings;
        if now.at - next.at >= WINDOW {
            *start = std::mem::replace(next, now);
        }
        *start
    }

    fn write_standard(
        &self,
        out: &mut String,
        cluster: &str,
        now: &ProcessUsageSample,
        resident: f64,
    ) -> fmt::Result {
        for (name, help, value) in [
            (
                "process_cpu_seconds_total",
                "CPU time of the process",
                now.cpu_seconds,
            ),
            ("process_resident_memory_bytes", "Resident memory", resident),
            (
                "process_start_time_seconds",
                "When the broker began to serve, since 1970",
                self.started.as_secs_f64(),
            ),
        ] {
            series(out, name, help, cluster, value)?;
        }
        Ok(())
    }

    /// Returns the time at which the broker started serving, as a duration since the Unix epoch.
    pub(crate) fn started(&self) -> Duration {
        self.started
    }

    /// Returns each resource's usage and limit in the units of Pulsar's load report: CPU in percent
    /// of one CPU, memory and buffers in MiB, and inbound and outbound bandwidth in kbit/s. Values
    /// that the system does not report are 0.
    pub(crate) fn usage(
        &self,
        sample: &BrokerMetricsSnapshot,
        settings: &Settings,
    ) -> [(&'static str, f64, f64); 5] {
        const MIB: f64 = 1_048_576.0;
        let now = ProcessUsageSample::now();
        let before = self.window_start(now);
        let seconds = (now.at - before.at).as_secs_f64().max(f64::EPSILON);
        let rate = |of: fn(&ProcessUsageSample) -> f64| (of(&now) - of(&before)).max(0.0) / seconds;
        let cpus = std::thread::available_parallelism().map_or(0, usize::from) as f64;
        let kilobits = now
            .network
            .bits(settings.load_balancer_override_broker_nic_speed_gbps)
            / 1e3;
        let buffers: u64 = sample.memory.holders.iter().map(|(_, bytes)| bytes).sum();
        let resident = resident_bytes().unwrap_or(0.0);
        [
            ("cpu", rate(|at| at.cpu_seconds) * 100.0, cpus * 100.0),
            ("memory", resident / MIB, capacity::memory() as f64 / MIB),
            (
                "directMemory",
                buffers as f64 / MIB,
                sample.memory.budget as f64 / MIB,
            ),
            (
                "bandwidthIn",
                rate(|at| at.network.received_bytes) * 8e-3,
                kilobits,
            ),
            (
                "bandwidthOut",
                rate(|at| at.network.sent_bytes) * 8e-3,
                kilobits,
            ),
        ]
    }

    pub(super) fn write(
        &self,
        out: &mut String,
        sample: &BrokerMetricsSnapshot,
        settings: &Settings,
    ) -> fmt::Result {
        let now = ProcessUsageSample::now();
        let cpus = std::thread::available_parallelism().map_or(0, usize::from) as f64;
        let gigabits = settings.load_balancer_override_broker_nic_speed_gbps;
        let [cpu, received, sent] = now.shares_since(&self.window_start(now), cpus, gigabits);
        let resident = resident_bytes().unwrap_or(f64::NAN);
        let buffers: u64 = sample.memory.holders.iter().map(|(_, bytes)| bytes).sum();
        let cluster = with("", "cluster", &settings.cluster_name);
        self.write_standard(out, &cluster, &now, resident)?;
        let broker = with(
            &cluster,
            "broker",
            settings.advertised_address.as_deref().unwrap_or_default(),
        );
        let labels = with(&broker, "metric", "loadBalancing");
        for (name, help, share) in [
            (
                "pulsar_lb_cpu_usage",
                "CPU time, percent of what the process may use",
                cpu,
            ),
            (
                "pulsar_lb_memory_usage",
                "Resident memory, percent of the machine's or container's",
                resident / capacity::memory() as f64,
            ),
            (
                "pulsar_lb_directMemory_usage",
                "Buffers, percent of bufferMemory",
                buffers as f64 / sample.memory.budget as f64,
            ),
            (
                "pulsar_lb_bandwidth_in_usage",
                "What the network interfaces receive, percent of their speed",
                received,
            ),
            (
                "pulsar_lb_bandwidth_out_usage",
                "What the network interfaces send, percent of their speed",
                sent,
            ),
        ] {
            series(out, name, help, &labels, share * 100.0)?;
        }
        write_connections(out, &with(&broker, "metric", "broker_connection"), sample)?;
        super::snapshots::write(out, &cluster, &sample.cores)?;
        super::histograms::write_quota_checks(out, &cluster, &sample.cores)
    }
}

/// Writes Pulsar's metrics about binary protocol connections.
fn write_connections(
    out: &mut String,
    labels: &str,
    sample: &BrokerMetricsSnapshot,
) -> fmt::Result {
    type Value = fn(&CpuCoreMetricsSample) -> u64;
    let families: [(&str, &str, Value); 5] = [
        (
            "pulsar_active_connections",
            "Open client connections",
            |core| core.connections,
        ),
        (
            "pulsar_connection_created_total_count",
            "Connections accepted since the start",
            |core| core.engine.counters.connections_created,
        ),
        (
            "pulsar_connection_create_success_count",
            "Connections that completed the handshake",
            |core| core.engine.counters.connections_established,
        ),
        (
            "pulsar_connection_create_fail_count",
            "Connections that ended before completing the handshake",
            |core| core.engine.counters.connections_failed,
        ),
        (
            "pulsar_connection_closed_total_count",
            "Connections closed since the start",
            |core| core.engine.counters.connections_closed,
        ),
    ];
    for (name, help, value) in families {
        let sum: u64 = sample.cores.iter().map(value).sum();
        series(out, name, help, labels, sum as f64)?;
    }
    Ok(())
}

/// Writes a metric family with a single series. Writes nothing if the value is unknown (not
/// finite).
fn series(out: &mut String, name: &str, help: &str, labels: &str, value: f64) -> fmt::Result {
    if !value.is_finite() {
        return Ok(());
    }
    let kind = if name.ends_with("_total") {
        "counter"
    } else {
        "gauge"
    };
    writeln!(
        out,
        "# HELP {name} {help}\n# TYPE {name} {kind}\n{name}{{{labels}}} {value}"
    )
}

fn resident_bytes() -> Option<f64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    capacity::bytes_of(&status, "VmRSS:").map(|bytes| bytes as f64)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn shares_are_of_the_hardware_interfaces_and_their_speed() {
        let class = tempfile::tempdir().unwrap();
        for name in ["lo", "eth0", "bridge0"] {
            let dir = class.path().join(name);
            fs::create_dir_all(dir.join("statistics")).unwrap();
            for (file, text) in [
                ("operstate", "up\n"),
                ("speed", "1000\n"),
                ("statistics/rx_bytes", "125000000\n"),
            ] {
                fs::write(dir.join(file), text).unwrap();
            }
        }
        fs::create_dir(class.path().join("eth0/device")).unwrap();
        let before = ProcessUsageSample {
            at: Instant::now(),
            cpu_seconds: 1.0,
            network: NetworkInterfaceTotals::default(),
        };
        let shares = |gigabits| {
            let at = before.at + Duration::from_secs(2);
            ProcessUsageSample {
                at,
                cpu_seconds: 3.0,
                network: NetworkInterfaceTotals::read(class.path()),
            }
            .shares_since(&before, 4.0, gigabits)
        };
        assert_eq!(shares(0.0), [0.25, 0.5, 0.0]);
        fs::write(class.path().join("eth0/speed"), "-1\n").unwrap();
        assert_eq!(shares(0.0).map(f64::is_finite), [true, false, false]);
        assert_eq!(shares(4.0), [0.25, 0.125, 0.0]);
    }
}
