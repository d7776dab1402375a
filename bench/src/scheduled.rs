//! `run scheduled`: a job queue workload. Scheduled (delayed) messages are published in random
//! order of their delivery times, alternating with ordinary messages. Some then fall due at a fixed
//! rate while the others keep waiting.
//!
//! One thread publishes and one consumes. A message's content is derived from its number, so
//! verification needs only one bit per message.

mod consumer;
mod producer;
mod tally;
mod timetable;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use clap::{Args, value_parser};
use serde::Serialize;
use vela_input::{bytes_within, seconds};
use vela_system::wall_ms;

use crate::args::TargetBrokerArgs;
use crate::connection::{BlockingConnection, ResolvedBrokerAddress};
use crate::error::{Result, fail};
use crate::measure::{self, LatencySummary};
use crate::publish::run_id;
use crate::report::{PrintableReport, TextReportTable, grouped};
use consumer::DelayedBenchConsumer;
use tally::{DelayedDeliveryCounts, DelayedDeliveryVerifier};
use timetable::DeliveryTimeSchedule;

pub(crate) const ABOUT: &str =
    "A job queue: how late scheduled messages come while many others wait";

#[derive(Debug, Clone, Args)]
pub(crate) struct DelayedDeliveryArgs {
    #[command(flatten)]
    pub(crate) target: TargetBrokerArgs,
    /// Number of scheduled messages that stay pending during the run; they fall due a week later
    #[arg(long, default_value_t = 1_000_000, value_name = "N", value_parser = value_parser!(u64).range(..=2_000_000_000))]
    waiting: u64,
    /// Number of scheduled messages that fall due during the run
    #[arg(long, default_value_t = 200_000, value_name = "N", value_parser = value_parser!(u64).range(1..=2_000_000_000))]
    due: u64,
    /// Number of messages that fall due per second
    #[arg(long, default_value_t = 10_000, value_name = "N", value_parser = value_parser!(u64).range(1..=100_000_000))]
    rate: u64,
    /// Seconds from the start until the first message falls due; publishing must finish before then
    #[arg(long, default_value_t = 90.0, value_name = "SECONDS", value_parser = seconds)]
    lead: f64,
    /// Payload size of a message in bytes
    #[arg(long, default_value_t = 64, value_name = "BYTES", value_parser = |text: &str| bytes_within(text, timetable::HEADER_LEN, 65_536))]
    size: u32,
    /// Seconds by which a message may be delivered early: the broker's
    /// delayedDeliveryTickTimeMillis, or 0 for strict delivery times
    #[arg(long, default_value_t = 1.0, value_name = "SECONDS", value_parser = seconds)]
    tick: f64,
    /// Seconds without any progress after which receipts or deliveries count as missing
    #[arg(long, default_value_t = 30.0, value_name = "SECONDS", value_parser = seconds)]
    patience: f64,
    /// Add to the backlog of this topic, and keep it [default: a new topic, whose subscription is removed at the end]
    #[arg(long, value_name = "NAME")]
    topic: Option<String>,
}

/// State shared between the publishing thread and the consuming thread.
#[derive(Default)]
struct DelayedBenchProgress {
    /// Number of ordinary (not scheduled) messages delivered so far.
    plain: AtomicU64,
    has_ended: AtomicBool,
}

#[derive(Serialize)]
struct DelayedDeliveryReport {
    kind: &'static str,
    valid: bool,
    fault: Option<String>,
    waiting: u64,
    publish_seconds: f64,
    verification: DelayedDeliveryCounts,
    lateness_us: LatencySummary,
    broker_cpu_seconds_per_million: Option<f64>,
    own_cpu_seconds: f64,
    own_rss_max: Option<u64>,
}

impl PrintableReport for DelayedDeliveryReport {
    fn rows(&self, table: &mut TextReportTable) {
        let counts = &self.verification;
        table.verdict(self.fault.as_deref());
        table.row("published in", format!("{:.1} s", self.publish_seconds));
        table.row("plain", grouped(counts.plain as f64));
        table.row("fell due", grouped(counts.due as f64));
        table.row("still waiting", grouped(self.waiting as f64));
        table.latency("lateness", &self.lateness_us);
        table.row("early by at most", format!("{} ms", counts.early_max_ms));
        if let Some(cpu) = self.broker_cpu_seconds_per_million {
            table.row("broker CPU", format!("{cpu:.3} s per million due messages"));
        }
    }
}

fn millis(seconds: f64) -> u64 {
    measure::ns(seconds) / 1_000_000
}

/// Runs the `scheduled` (delayed delivery) benchmark and returns whether it passed verification.
pub(crate) fn run(args: &DelayedDeliveryArgs) -> Result<bool> {
    measure::pin_to(args.target.cpu.as_ref())?;
    args.target
        .broker_pid
        .map(measure::cpu_seconds)
        .transpose()?;
    let run = run_id();
    let new_topic = || format!("persistent://public/default/vela-bench-{run:08x}");
    let topic = args.topic.clone().unwrap_or_else(new_topic);
    let service = ResolvedBrokerAddress::resolve(&args.target.url)?;
    let address = BlockingConnection::open(&service, 4096)?.lookup(&service, &topic)?;
    let mut consumer = DelayedBenchConsumer::open(&address, &topic)?;
    let began = wall_ms();
    let timetable = DeliveryTimeSchedule {
        run,
        due: args.due,
        waiting: args.waiting,
        rate: args.rate,
        first_ms: began + millis(args.lead),
        size: args.size as usize,
    };
    let (mut tally, shared) = (
        DelayedDeliveryVerifier::new(timetable, millis(args.tick))?,
        DelayedBenchProgress::default(),
    );
    let (published, consumed) = std::thread::scope(|scope| {
        let publisher = scope.spawn(|| {
            producer::publish(&address, &topic, timetable, &shared, millis(args.patience))
                .inspect_err(|_| shared.has_ended.store(true, Ordering::Relaxed))
                .map(|()| wall_ms())
        });
        let consumed = consumer.run(args, timetable, &mut tally, &shared);
        if !tally.is_complete() {
            shared.has_ended.store(true, Ordering::Relaxed);
        }
        (publisher.join(), consumed)
    });
    let published_ms = published.unwrap_or_else(|_| fail("the publisher has panicked"))?;
    // The CPU time reflects the due messages only if all were delivered and publishing ended before
    // the first fell due.
    let is_measured = tally.is_complete() && published_ms + millis(args.tick) <= timetable.first_ms;
    let cpu_seconds = consumed?.filter(|_| is_measured);
    consumer.close(args.topic.is_none())?;
    let publish_seconds = published_ms.saturating_sub(began) as f64 / 1e3;
    let (verification, lateness_us, fault) = tally.finish();
    let fault = fault.or_else(|| {
        (!is_measured).then(|| {
            format!("publishing took {publish_seconds:.1} s: raise --lead above that and --tick")
        })
    });
    let report = DelayedDeliveryReport {
        kind: "scheduled",
        valid: fault.is_none(),
        fault,
        waiting: args.waiting,
        publish_seconds,
        verification,
        lateness_us,
        broker_cpu_seconds_per_million: cpu_seconds.map(|cpu| cpu * 1e6 / args.due as f64),
        own_cpu_seconds: measure::own_cpu_seconds(),
        own_rss_max: measure::own_rss_max(),
    };
    report.print(args.target.json)?;
    Ok(report.valid)
}
