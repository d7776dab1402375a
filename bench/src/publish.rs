//! The `publish` command: a benchmark run that is configured by flags instead of a scenario file,
//! with a short report.

use serde::Serialize;

use crate::args::PublishArgs;
use crate::engine::{self, BenchRunOutcome, BenchRunSpec};
use crate::error::Result;
use crate::measure::{LatencySummary, RunResourceUsage, monotonic_ns};
use crate::observer::BrokerStatsSources;
use crate::progress::RunProgressDisplay;
use crate::report::{CpuCostStats, MeasuredThroughput, PrintableReport, TextReportTable, grouped};
use crate::scenario::Settings;
use crate::setup::BenchRunTarget;
use crate::verify::VerificationResults;

/// The result of the `publish` command.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct PublishReport {
    kind: &'static str,
    pub(crate) valid: bool,
    pub(crate) fault: Option<String>,
    connections: u32,
    topics: u32,
    producers: usize,
    size: u32,
    window: u32,
    batch: u32,
    rate: Option<u64>,
    /// Throughput of the messages that got a receipt in the measurement window.
    pub(crate) work: MeasuredThroughput,
    cpu_seconds_per_million: CpuCostStats,
    cost: RunResourceUsage,
    /// Latency from send (with `--rate`, from the scheduled send time) to receipt, for the messages
    /// of the measurement window.
    pub(crate) receipt_us: LatencySummary,
    delivered: Option<DeliveryReport>,
    verification: VerificationResults,
}

/// The consumer results of `publish --consume`.
#[derive(Debug, Clone, Serialize)]
struct DeliveryReport {
    consumers: usize,
    /// Messages delivered in the measured window.
    work: MeasuredThroughput,
    /// Latency from send (with `--rate`, from the scheduled send time) to delivery.
    delivery_us: LatencySummary,
}

impl PrintableReport for PublishReport {
    fn rows(&self, table: &mut TextReportTable) {
        table.verdict(self.fault.as_deref());
        let rate = self.rate.map_or_else(
            || "as fast as the window allows".into(),
            |rate| format!("{rate} messages/s, open loop"),
        );
        table.row(
            "load",
            format!(
                "{} producers on {} connections and {} topics, {} B, batch {}, window {}, {rate}",
                self.producers, self.connections, self.topics, self.size, self.batch, self.window
            ),
        );
        table.work(&self.work);
        table.cost(&self.cost, self.cpu_seconds_per_million);
        table.latency("receipt latency", &self.receipt_us);
        if let Some(delivered) = &self.delivered {
            table.row("delivered/s", grouped(delivered.work.messages_per_second));
            table.latency("delivery latency", &delivered.delivery_us);
            let (redelivered, foreign) = (self.verification.redelivered, self.verification.foreign);
            if redelivered > 0 || foreign > 0 {
                table.row(
                    "besides",
                    format!("{redelivered} redelivered, {foreign} of other runs"),
                );
            }
        }
        self.verification.show_skipped(table);
    }
}

/// Runs the `publish` command, prints the report and returns whether all receipts and deliveries
/// passed verification.
pub(crate) fn run(args: &PublishArgs) -> Result<bool> {
    let report = measured(args)?;
    report.print(args.target.json)?;
    Ok(report.valid)
}

/// Generates an id that distinguishes this run's messages from those of other runs.
pub(crate) fn run_id() -> u32 {
    monotonic_ns() as u32 ^ std::process::id().rotate_left(16)
}

/// Builds the run specification from the command-line flags.
fn spec(args: &PublishArgs) -> BenchRunSpec {
    let settings = Settings {
        topics: args.topic.topics,
        topic_prefix: args.topic.topic_prefix.clone(),
        clients: args.connections,
        devices: 0,
        size: args.size,
        rate: args.rate.unwrap_or(0),
        window: args.window,
        batch: args.batch,
        subscriptions: u32::from(args.consume),
        subscription_type: args.subscription.subscription_type,
        consumers: args.subscription.consumers,
        applications: 0,
        receiver_queue: args.subscription.receiver_queue,
        ack_group: args.subscription.ack_group,
        warmup: args.time.warmup,
        duration: args.time.duration,
        patience: args.time.patience,
        tick_us: args.tick_us,
        expect_redelivered: true,
        ..Settings::default()
    };
    BenchRunSpec {
        settings,
        place: BenchRunTarget {
            url: args.target.url.clone(),
            run: run_id(),
            subscription: args.subscription.subscription.clone(),
            earliest: false,
        },
        any_run: false,
        messages: None,
        complete: true,
        unsubscribe: true,
        cpus: args.target.cpus(),
        sources: BrokerStatsSources {
            pid: args.target.broker_pid,
            ..BrokerStatsSources::default()
        },
        interruptible: false,
    }
}

/// Publishes messages and returns the measurements.
pub(crate) fn measured(args: &PublishArgs) -> Result<PublishReport> {
    let outcome = engine::run(&spec(args), &mut RunProgressDisplay::quiet())?;
    Ok(report(args, outcome))
}

fn report(args: &PublishArgs, outcome: BenchRunOutcome) -> PublishReport {
    let cost = outcome.cost;
    let (from, to) = (outcome.from, outcome.to);
    let messages = to.settled - from.settled;
    PublishReport {
        kind: "publish",
        valid: outcome.faults.is_empty(),
        fault: outcome.faults.into_iter().next(),
        connections: args.connections,
        topics: args.topic.topics,
        producers: outcome.producers,
        size: args.size,
        window: args.window,
        batch: args.batch,
        rate: args.rate,
        work: MeasuredThroughput::new(messages, messages as f64 * f64::from(args.size), &cost),
        cpu_seconds_per_million: CpuCostStats::new(messages, &cost),
        receipt_us: outcome.publish.summary(),
        delivered: args.consume.then(|| DeliveryReport {
            consumers: outcome.consumers,
            work: MeasuredThroughput::new(
                to.counts.timely - from.counts.timely,
                (to.counts.payload_bytes - from.counts.payload_bytes) as f64,
                &cost,
            ),
            delivery_us: outcome.delivery.summary(),
        }),
        cost,
        verification: outcome.verification,
    }
}

#[cfg(test)]
mod tests;
