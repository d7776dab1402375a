//! Observes the broker under test from outside: its CPU time, its memory and two of its metrics.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio_rustls::rustls::crypto::ring;
use ureq::Agent;
use ureq::tls::TlsConfig;

use crate::error::{BenchErrorContext as _, Result, fail};
use crate::measure::{cpu_seconds, rss};

/// The metric for the buffer memory retained by publishes in progress, in bytes (PIP-442).
const RETAINED: &str = "pulsar_broker_publish_in_progress_buffer_memory_usage";
/// The metric that shows whether the broker has paused reading because publish buffer memory is at
/// its limit.
const THROTTLED: &str = "pulsar_broker_publish_in_progress_buffer_memory_throttled";
/// Timeout for scraping the metrics endpoint.
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a metrics response in bytes.
const MAX_PAGE: u64 = 64 << 20;

/// The sources from which the broker's CPU time, memory and metrics are read.
#[derive(Debug, Clone, Default)]
pub(crate) struct BrokerStatsSources {
    pub(crate) pid: Option<u32>,
    pub(crate) cgroup: Option<PathBuf>,
    pub(crate) metrics_url: Option<String>,
}

/// A sample of the broker's resource usage. Unavailable values are `None`.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct BrokerUsageSample {
    /// Cumulative CPU seconds.
    pub(crate) cpu_seconds: Option<f64>,
    /// Resident memory in bytes.
    pub(crate) rss: Option<u64>,
}

/// Samples the broker's CPU time and memory, and detects a restart of the broker.
#[derive(Debug)]
pub(crate) struct BrokerUsageObserver {
    sources: BrokerStatsSources,
    started: Option<u64>,
    last_cpu: f64,
}

impl BrokerUsageObserver {
    /// Creates an observer and takes a first sample of the broker's CPU time and memory.
    ///
    /// # Errors
    /// If the broker's process or cgroup cannot be read.
    pub(crate) fn new(sources: BrokerStatsSources) -> Result<Self> {
        let mut observer = Self {
            sources,
            started: None,
            last_cpu: 0.0,
        };
        observer.look()?;
        Ok(observer)
    }

    /// Samples the broker's CPU time and memory.
    ///
    /// # Errors
    /// If the broker has restarted or exited.
    pub(crate) fn look(&mut self) -> Result<BrokerUsageSample> {
        let of_process = match self.sources.pid {
            None => None,
            Some(pid) => {
                let (cpu, started) = cpu_seconds(pid).context(|| "the broker is gone".into())?;
                if *self.started.get_or_insert(started) != started {
                    return fail(format!(
                        "the broker was restarted: process {pid} is a later one"
                    ));
                }
                Some((cpu, rss(pid)?))
            }
        };
        let cpu_seconds = match &self.sources.cgroup {
            Some(path) => Some(cgroup_cpu_seconds(path)?),
            None => of_process.map(|(cpu, _)| cpu),
        };
        if let Some(cpu) = cpu_seconds {
            if cpu < self.last_cpu {
                return fail(format!(
                    "the broker was restarted: its processor time went back from {} to {cpu} s",
                    self.last_cpu
                ));
            }
            self.last_cpu = cpu;
        }
        Ok(BrokerUsageSample {
            cpu_seconds,
            rss: of_process.map(|(_, rss)| rss),
        })
    }
}

/// Returns the CPU seconds used by a cgroup, from `cpu.stat` (cgroup v2) or `cpuacct.usage` (cgroup
/// v1).
fn cgroup_cpu_seconds(path: &Path) -> Result<f64> {
    if let Ok(text) = fs::read_to_string(path.join("cpu.stat"))
        && let Some(seconds) = usage_seconds(&text)
    {
        return Ok(seconds);
    }
    let file = path.join("cpuacct.usage");
    let text = fs::read_to_string(&file).context(|| {
        format!(
            "neither cpu.stat with usage_usec nor {} can be read",
            file.display()
        )
    })?;
    let nanoseconds: u64 = text.trim().parse().context(|| file.display().to_string())?;
    Ok(nanoseconds as f64 / 1e9)
}

fn usage_seconds(stat: &str) -> Option<f64> {
    let line = stat
        .lines()
        .find_map(|line| line.strip_prefix("usage_usec "))?;
    Some(line.trim().parse::<u64>().ok()? as f64 / 1e6)
}

/// The values of the broker's two publish buffer metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct PublishBufferMetrics {
    pub(crate) retained: Option<f64>,
    pub(crate) throttled: Option<f64>,
}

impl PublishBufferMetrics {
    /// Parses the two publish buffer metrics from Prometheus text. If a metric has several series,
    /// the retained bytes are summed and the throttling flag is their maximum.
    fn parse(page: &str) -> Self {
        let values = |name: &'static str| {
            page.lines().filter_map(move |line| {
                let rest = line.strip_prefix(name)?;
                let value = match rest.strip_prefix('{') {
                    Some(labels) => labels.rsplit_once('}')?.1,
                    None if rest.starts_with([' ', '\t']) => rest,
                    None => return None,
                };
                value.split_ascii_whitespace().next()?.parse::<f64>().ok()
            })
        };
        Self {
            retained: values(RETAINED).reduce(|a, b| a + b),
            throttled: values(THROTTLED).reduce(f64::max),
        }
    }
}

/// Scrapes the broker's metrics once per second on a dedicated thread, so that a slow response does
/// not delay the run.
#[derive(Debug)]
pub(crate) struct BrokerMetricsScraper {
    latest: Arc<Mutex<Option<PublishBufferMetrics>>>,
    end: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl BrokerMetricsScraper {
    /// Scrapes the metrics once, then starts the scraper thread.
    ///
    /// # Errors
    /// If the first scrape fails.
    pub(crate) fn start(url: &str) -> Result<Self> {
        let first = fetch(url)?;
        let latest = Arc::new(Mutex::new(Some(first)));
        let (end, ended) = channel();
        let (url, shared) = (url.to_owned(), Arc::clone(&latest));
        let thread = std::thread::Builder::new()
            .name("vela-bench-metrics".into())
            .spawn(move || scrape(&url, &shared, &ended))
            .context(|| "cannot make a thread".into())?;
        Ok(Self {
            latest,
            end: Some(end),
            thread: Some(thread),
        })
    }

    /// Returns the latest metrics, or `None` if there has been no successful scrape since the last
    /// call.
    pub(crate) fn take(&self) -> Option<PublishBufferMetrics> {
        self.latest
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take()
    }
}

impl Drop for BrokerMetricsScraper {
    fn drop(&mut self) {
        drop(self.end.take());
        if let Some(thread) = self.thread.take() {
            // The thread is not expected to panic, and a panic would only end the scraping.
            let _ = thread.join();
        }
    }
}

fn scrape(url: &str, latest: &Mutex<Option<PublishBufferMetrics>>, ended: &Receiver<()>) {
    while let Err(RecvTimeoutError::Timeout) = ended.recv_timeout(Duration::from_secs(1)) {
        // A failed scrape yields no sample.
        let seen = fetch(url).ok();
        *latest.lock().unwrap_or_else(PoisonError::into_inner) = seen;
    }
}

fn fetch(url: &str) -> Result<PublishBufferMetrics> {
    let doing = || format!("cannot read the metrics at {url}");
    // Without a crypto provider, ureq panics on HTTPS, including after a redirect.
    let tls =
        TlsConfig::builder().unversioned_rustls_crypto_provider(Arc::new(ring::default_provider()));
    let config = Agent::config_builder()
        .tls_config(tls.build())
        .timeout_global(Some(METRICS_TIMEOUT))
        .proxy(None);
    let request = Agent::from(config.build()).get(url);
    let answer = request
        .header("Accept", "text/plain")
        .call()
        .context(doing)?;
    let mut body = answer.into_body().into_reader().take(MAX_PAGE);
    let mut page = Vec::new();
    body.read_to_end(&mut page).context(doing)?;
    Ok(PublishBufferMetrics::parse(&String::from_utf8_lossy(&page)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Write as _;
    use std::net::TcpListener;

    use super::*;

    const PAGE: &str = "# HELP x\n# TYPE pulsar_broker_publish_in_progress_buffer_memory_usage gauge\n\
        pulsar_broker_publish_in_progress_buffer_memory_usage{cluster=\"a}b\",core=\"0\"} 100\n\
        pulsar_broker_publish_in_progress_buffer_memory_usage{core=\"1\"} 2.5e1 1700000000\n\
        pulsar_broker_publish_in_progress_buffer_memory_usage_peak 7\n\
        pulsar_broker_publish_in_progress_buffer_memory_throttled 1\n";

    #[test]
    fn metrics_are_summed_and_absent_ones_are_not_zero() {
        let expected = PublishBufferMetrics {
            retained: Some(125.0),
            throttled: Some(1.0),
        };
        assert_eq!(PublishBufferMetrics::parse(PAGE), expected);
        assert_eq!(
            PublishBufferMetrics::parse("other 1\n"),
            PublishBufferMetrics::default()
        );
    }

    #[test]
    fn a_page_is_fetched_through_a_redirection() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let host = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for answer in [
                "HTTP/1.1 302 Found\r\nConnection: close\r\nLocation: /metrics/\r\n\r\n",
                "HTTP/1.1 200 OK\r\n\r\n",
                "HTTP/1.1 401 Unauthorized\r\n\r\n",
            ] {
                let (mut stream, _) = listener.accept().unwrap();
                let mut request = [0; 1024];
                let n = stream.read(&mut request).unwrap();
                assert!(n > 0);
                stream.write_all(answer.as_bytes()).unwrap();
                stream.write_all(PAGE.as_bytes()).unwrap();
            }
        });
        let url = format!("http://{host}/metrics");
        assert_eq!(fetch(&url).unwrap().throttled, Some(1.0));
        let fault = fetch(&url).unwrap_err().0;
        assert!(fault.contains("401"), "{fault}");
    }

    #[test]
    fn a_counter_that_goes_back_is_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let usage = |microseconds: u64| {
            let text = format!("nr_periods 0\nusage_usec {microseconds}\nuser_usec 1\n");
            fs::write(directory.path().join("cpu.stat"), text).unwrap();
        };
        usage(1_500_000);
        let mut observer = BrokerUsageObserver::new(BrokerStatsSources {
            cgroup: Some(directory.path().into()),
            ..BrokerStatsSources::default()
        })
        .unwrap();
        usage(2_500_000);
        assert_eq!(observer.look().unwrap().cpu_seconds, Some(2.5));
        usage(100);
        assert!(observer.look().unwrap_err().0.contains("restarted"));
    }

    #[test]
    fn a_process_that_ends_is_noticed() {
        let mut child = std::process::Command::new("sleep")
            .arg("600")
            .spawn()
            .unwrap();
        let mut observer = BrokerUsageObserver::new(BrokerStatsSources {
            pid: Some(child.id()),
            ..BrokerStatsSources::default()
        })
        .unwrap();
        assert!(observer.look().unwrap().rss.is_some());
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(observer.look().unwrap_err().0.contains("gone"));
    }

    #[test]
    fn cgroups_of_version_1_count_nanoseconds() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("cpuacct.usage"), "2000000000\n").unwrap();
        assert_eq!(cgroup_cpu_seconds(directory.path()).unwrap(), 2.0);
        assert!(cgroup_cpu_seconds(Path::new("/nowhere")).is_err());
    }
}
