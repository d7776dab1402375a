//! The baseline that brokers are measured against: a server that does only the work that no broker
//! can avoid.
//!
//! This server (`vela-bench floor`) receives published messages and sends receipts and deliveries,
//! with the same connections, batches and bytes as a broker under the same load. With `--log` (the
//! "bare loop" in benchmark reports), it sends an entry's receipt only after syncing the entry to a
//! log file. It always uses one thread and one io_uring ([`turns`]). The protocol state is in
//! [`topics`], without IO. Performance varies between machines and from day to day, so a broker's
//! cost is reported as a multiple of a baseline measured within the same minutes.
//!
//! Under light load, the event loop polls all connections once per `--tick-us` interval and sleeps
//! in between. All messages of an interval then share the overhead of the sleep, the system call
//! and the TCP acknowledgment. Under heavy load, every event wakes the loop.

mod log;
mod ring;
mod topics;
mod turns;

use std::io::Write as _;
use std::time::Duration;

use crate::args::BaselineBrokerArgs;
use crate::error::{BenchErrorContext as _, Result};
use crate::floor::log::BaselineBrokerWal;
use crate::{measure, sink};

/// Runs the baseline server, a minimal broker for cost comparisons, until the process is
/// terminated.
pub(crate) fn run(args: &BaselineBrokerArgs) -> Result<()> {
    measure::pin_to(args.cpu.as_ref())?;
    // Best effort: most workloads use few connections.
    let _ = measure::raise_open_files(20_000);
    let log = args
        .log
        .as_deref()
        .map(BaselineBrokerWal::create)
        .transpose()?;
    let (listener, url) = sink::bind(args.port)?;
    let mut turns = turns::BaselineBrokerEventLoop::new(
        listener,
        &url,
        log,
        Duration::from_micros(args.tick_us),
    )?;
    println!("floor is ready: {url}");
    std::io::stdout()
        .flush()
        .context(|| "cannot write the ready line".into())?;
    turns.serve()
}
