//! The `start` command, which measures a broker's time from exec to ready, and its idle memory.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;

use crate::args::StartupBenchmarkArgs;
use crate::connection::{BlockingConnection, ResolvedBrokerAddress};
use crate::error::{BenchError, BenchErrorContext as _, Result, fail};
use crate::measure::{self, median};
use crate::report::{PrintableReport, TextReportTable, mebibytes};

/// The prefix of the line that the broker prints when it is ready. The URL follows.
const READY: &str = "vela is ready: ";

/// The result of the `start` command: medians over all starts.
#[derive(Debug, Clone, Serialize)]
struct StartupTimeReport {
    kind: &'static str,
    runs: usize,
    ready_ms: f64,
    connected_ms: f64,
    stop_ms: f64,
    idle_rss: u64,
    /// The measurements of each start, in order.
    each: Vec<StartupMeasurement>,
}

/// The measurements of one broker start.
#[derive(Debug, Clone, Copy, Serialize)]
struct StartupMeasurement {
    /// Time from exec until the broker prints its ready line.
    ready_ms: f64,
    /// Time from exec until the response to CONNECT.
    connected_ms: f64,
    /// Time from SIGTERM until the process exits.
    stop_ms: f64,
    /// Resident memory in bytes, `--settle` seconds after the broker became ready.
    idle_rss: u64,
}

impl PrintableReport for StartupTimeReport {
    fn rows(&self, table: &mut TextReportTable) {
        table.row("starts", format!("{} (medians)", self.runs));
        table.row("exec to ready line", format!("{:.1} ms", self.ready_ms));
        table.row("exec to CONNECTED", format!("{:.1} ms", self.connected_ms));
        table.row("SIGTERM to end", format!("{:.1} ms", self.stop_ms));
        table.row("idle RSS", mebibytes(self.idle_rss));
    }
}

/// Starts, measures and stops the broker `--runs` times, and prints the report.
pub(crate) fn run(args: &StartupBenchmarkArgs) -> Result<bool> {
    let each = (0..args.runs)
        .map(|_| one(args))
        .collect::<Result<Vec<_>>>()?;
    let of = |value: fn(&StartupMeasurement) -> f64| {
        median(&mut each.iter().map(value).collect::<Vec<_>>())
    };
    let report = StartupTimeReport {
        kind: "start",
        runs: each.len(),
        ready_ms: of(|run| run.ready_ms),
        connected_ms: of(|run| run.connected_ms),
        stop_ms: of(|run| run.stop_ms),
        idle_rss: of(|run| run.idle_rss as f64) as u64,
        each,
    };
    report.print(args.json)?;
    Ok(true)
}

/// A broker child process that is killed on drop.
struct BrokerChildProcess(Child);

impl Drop for BrokerChildProcess {
    fn drop(&mut self) {
        // Usually the process has already exited and been reaped, so errors are ignored.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn one(args: &StartupBenchmarkArgs) -> Result<StartupMeasurement> {
    let program = args.exec.display();
    let data = tempfile::Builder::new()
        .prefix("vela-bench-")
        .tempdir()
        .context(|| "cannot make a data directory".into())?;
    let mut command = Command::new(&args.exec);
    command
        .args(["--bind", "127.0.0.1", "--port", "0", "--web-port", "0"])
        .arg("--data-dir")
        .arg(data.path());
    if let Some(cores) = args.cores {
        command.args(["--cores", &cores.to_string()]);
    }
    command
        .args(&args.arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped());
    let began = Instant::now();
    let child = command
        .spawn()
        .context(|| format!("cannot start {program}"))?;
    let mut broker = BrokerChildProcess(child);
    let patience = Duration::from_secs_f64(args.patience);
    let url = await_ready(&mut broker, patience).context(|| program.to_string())?;
    let ready_ms = milliseconds(began);
    let connection = BlockingConnection::open(&ResolvedBrokerAddress::resolve(&url)?, 4096)?;
    let connected_ms = milliseconds(began);
    drop(connection);
    thread::sleep(Duration::from_secs_f64(args.settle));
    let idle_rss = measure::rss(broker.0.id())?;
    let stopping = Instant::now();
    stop(&mut broker, patience).context(|| program.to_string())?;
    Ok(StartupMeasurement {
        ready_ms,
        connected_ms,
        stop_ms: milliseconds(stopping),
        idle_rss,
    })
}

fn milliseconds(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1e3
}

/// Waits for the broker's ready line and returns its URL. A thread keeps draining the output, so
/// that the broker never blocks on a full pipe.
fn await_ready(broker: &mut BrokerChildProcess, patience: Duration) -> Result<String> {
    let Some(output) = broker.0.stdout.take() else {
        return fail("its output cannot be read");
    };
    let (sender, receiver) = mpsc::sync_channel(1);
    thread::spawn(move || {
        for line in BufReader::new(output).lines() {
            let Ok(line) = line else { break };
            if let Some(url) = url_of(&line) {
                // Only the first ready line is needed.
                let _ = sender.try_send(url.to_owned());
            }
        }
    });
    receiver.recv_timeout(patience).map_err(|error| {
        BenchError(match error {
            mpsc::RecvTimeoutError::Timeout => {
                format!("no line '{READY}pulsar://...' within {patience:?}")
            }
            mpsc::RecvTimeoutError::Disconnected => {
                format!("it closed its output without a line '{READY}pulsar://...'")
            }
        })
    })
}

fn url_of(line: &str) -> Option<&str> {
    line.strip_prefix(READY)?
        .split_ascii_whitespace()
        .find(|word| word.starts_with("pulsar://"))
}

fn stop(broker: &mut BrokerChildProcess, patience: Duration) -> Result<()> {
    kill_process(Pid::from_child(&broker.0), Signal::TERM)
        .context(|| "cannot be stopped".into())?;
    let until = Instant::now() + patience;
    while Instant::now() < until {
        match broker.0.try_wait() {
            Ok(Some(_)) => return Ok(()),
            Ok(None) => thread::sleep(Duration::from_millis(1)),
            Err(error) => return fail(format!("cannot be waited for: {error}")),
        }
    }
    fail(format!("still runs {patience:?} after SIGTERM; killed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ready_line_names_the_url() {
        let line = "vela is ready: pulsar://127.0.0.1:45678 http://127.0.0.1:8080";
        assert_eq!(url_of(line), Some("pulsar://127.0.0.1:45678"));
        assert_eq!(url_of("vela is getting ready"), None);
    }
}
