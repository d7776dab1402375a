//! The `idle` command, which measures the broker's memory and CPU cost of many idle connections.

use serde::Serialize;
use vela_codec::{decode_command, encode};
use vela_proto::base_command::Type;

use crate::args::IdleBenchmarkArgs;
use crate::connection::{BlockingConnection, ResolvedBrokerAddress, connect};
use crate::credentials;
use crate::error::{BenchErrorContext as _, Result};
use crate::links::EpollConnectionSet;
use crate::measure::{self, monotonic_ns, ns};
use crate::report::{PrintableReport, TextReportTable, grouped, mebibytes};

/// Number of concurrent handshakes, small enough for the backlog of any listening socket.
const AT_A_TIME: usize = 100;
/// Input buffer size in bytes. An idle connection receives only keep-alives.
const INPUT: usize = 256;

/// The result of the `idle` command.
#[derive(Debug, Clone, Serialize)]
struct IdleBenchmarkReport {
    kind: &'static str,
    valid: bool,
    fault: Option<String>,
    connections: usize,
    connect_seconds: f64,
    hold_seconds: f64,
    /// Number of connections that were closed during the idle period.
    closed: usize,
    pings: u64,
    /// The broker's CPU usage during the idle period, in percent of a core.
    core_percent: Option<f64>,
    rss: Option<IdleMemoryUsage>,
}

/// Memory of the broker, in bytes.
#[derive(Debug, Clone, Serialize)]
struct IdleMemoryUsage {
    before: u64,
    connected: u64,
    held: u64,
    /// Growth of the broker's memory from before the connections were opened (`before`) to while
    /// they are open (`held`), divided by the number of connections.
    per_connection: f64,
}

impl PrintableReport for IdleBenchmarkReport {
    fn rows(&self, table: &mut TextReportTable) {
        table.verdict(self.fault.as_deref());
        table.row("connections", grouped(self.connections as f64));
        table.row("connected in", format!("{:.2} s", self.connect_seconds));
        table.row(
            "held",
            format!("{} s, {} PINGs answered", self.hold_seconds, self.pings),
        );
        if let Some(percent) = self.core_percent {
            table.row("broker CPU held", format!("{percent:.3} % of a core"));
        }
        if let Some(rss) = &self.rss {
            table.row("broker RSS before", mebibytes(rss.before));
            table.row("broker RSS connected", mebibytes(rss.connected));
            table.row("broker RSS held", mebibytes(rss.held));
            table.row(
                "per connection",
                format!("{} B", grouped(rss.per_connection)),
            );
        }
    }
}

/// Keeps the connections alive until the time `until`, and returns the number of PINGs received.
fn hold(net: &mut EpollConnectionSet, until: u64) -> Result<u64> {
    let mut pings = 0;
    while monotonic_ns() < until {
        let left = until.saturating_sub(monotonic_ns()).min(1_000_000_000);
        net.poll(left, |_, frame, out, _| {
            if frame.type_is(Type::Ping) {
                encode::pong(out);
                pings += 1;
            } else if frame.type_is(Type::AuthChallenge) {
                let challenge =
                    decode_command(frame.command).context(|| "a challenge is damaged".into())?;
                credentials::answer(challenge, out)?;
            }
            Ok(())
        })?;
        net.flush();
    }
    Ok(pings)
}

/// Runs the `idle` command and returns whether all connections stayed open.
pub(crate) fn run(args: &IdleBenchmarkArgs) -> Result<bool> {
    measure::pin_to(args.target.cpu.as_ref())?;
    let wanted = args.connections as usize;
    measure::raise_open_files(wanted as u64 + 64)?;
    let address = ResolvedBrokerAddress::resolve(&args.target.url)?;
    let pid = args.target.broker_pid;
    let rss = || pid.map(measure::rss).transpose();

    let before = rss()?;
    let start = monotonic_ns();
    let mut net = EpollConnectionSet::new()?;
    let mut opened = 0;
    while opened < wanted {
        let mut batch = Vec::with_capacity(AT_A_TIME);
        for _ in 0..AT_A_TIME.min(wanted - opened) {
            let doing = || format!("connection {} of {wanted}", opened + batch.len() + 1);
            let mut connection = BlockingConnection::dial(&address, INPUT).context(doing)?;
            connection.send(&connect(None)?).context(doing)?;
            batch.push(connection);
        }
        for mut connection in batch {
            opened += 1;
            connection.await_connected().context(|| {
                format!(
                    "connection {opened} of {wanted} (the broker needs as many open files, too)"
                )
            })?;
            net.add(connection)?;
        }
    }
    let connect_seconds = (monotonic_ns() - start) as f64 / 1e9;
    let connected = rss()?;

    let cpu = || pid.map(measure::cpu_seconds).transpose();
    let cpu_before = cpu()?;
    let pings = hold(&mut net, monotonic_ns() + ns(args.hold))?;
    let used = cpu_before.zip(cpu()?).filter(|_| args.hold > 0.0);
    let held = rss()?;
    let closed = net.closed.len();
    let fault = net
        .closed
        .first()
        .map(|(index, reason)| format!("{closed} connections ended; connection {index}: {reason}"));
    let report = IdleBenchmarkReport {
        kind: "idle",
        valid: fault.is_none(),
        fault,
        connections: opened,
        connect_seconds,
        hold_seconds: args.hold,
        closed,
        pings,
        core_percent: used.map(|((before, _), (after, _))| (after - before) / args.hold * 100.0),
        rss: match (before, connected, held) {
            (Some(before), Some(connected), Some(held)) => Some(IdleMemoryUsage {
                before,
                connected,
                held,
                per_connection: (held as f64 - before as f64) / opened.max(1) as f64,
            }),
            _ => None,
        },
    };
    report.print(args.target.json)?;
    Ok(report.valid)
}
