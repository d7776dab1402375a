//! The `consume` command: a benchmark run without producers that consumes any messages previously
//! published by vela-bench.

use serde::Serialize;

use crate::args::ConsumeArgs;
use crate::engine::{self, BenchRunSpec};
use crate::error::Result;
use crate::measure::{LatencySummary, RunResourceUsage};
use crate::observer::BrokerStatsSources;
use crate::progress::RunProgressDisplay;
use crate::report::{CpuCostStats, MeasuredThroughput, PrintableReport, TextReportTable};
use crate::scenario::{Settings, SubscriptionType};
use crate::setup::BenchRunTarget;
use crate::verify::VerificationResults;

/// The result of the `consume` command.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct ConsumeReport {
    kind: &'static str,
    valid: bool,
    fault: Option<String>,
    topics: u32,
    consumers: usize,
    work: MeasuredThroughput,
    cpu_seconds_per_million: CpuCostStats,
    cost: RunResourceUsage,
    /// Number of messages received during the whole run.
    received: u64,
    verification: VerificationResults,
    /// Time from send to delivery. Only meaningful for messages that were sent on this machine.
    age_us: LatencySummary,
}

impl PrintableReport for ConsumeReport {
    fn rows(&self, table: &mut TextReportTable) {
        table.verdict(self.fault.as_deref());
        table.row(
            "load",
            format!(
                "consume, {} consumers of {} topics",
                self.consumers, self.topics
            ),
        );
        table.work(&self.work);
        table.cost(&self.cost, self.cpu_seconds_per_million);
        table.latency("age at delivery", &self.age_us);
        table.row("redelivered", self.verification.redelivered.to_string());
        self.verification.show_skipped(table);
    }
}

/// Runs the `consume` command, prints the report and returns whether all deliveries passed
/// verification.
pub(crate) fn run(args: &ConsumeArgs) -> Result<bool> {
    let report = measured(args)?;
    report.print(args.target.json)?;
    Ok(report.valid)
}

/// Consumes messages and returns the measurements.
fn measured(args: &ConsumeArgs) -> Result<ConsumeReport> {
    let subscription = &args.subscription;
    let spec = BenchRunSpec {
        settings: Settings {
            topics: args.topic.topics,
            topic_prefix: args.topic.topic_prefix.clone(),
            clients: 0,
            devices: 0,
            rate: 0,
            subscriptions: 1,
            subscription_type: subscription.subscription_type,
            consumers: subscription.consumers,
            first_topic: args.first_topic,
            applications: args.applications,
            receiver_queue: subscription.receiver_queue,
            ack_group: subscription.ack_group,
            warmup: args.time.warmup,
            duration: args.time.duration,
            patience: args.time.patience,
            expect_redelivered: true,
            ..Settings::default()
        },
        place: BenchRunTarget {
            url: args.target.url.clone(),
            run: 0,
            subscription: subscription.subscription.clone(),
            earliest: args.earliest,
        },
        any_run: true,
        messages: args.messages,
        // Other consumers may share the subscription, so messages missing here may have been
        // delivered to them.
        complete: args.messages.is_some()
            || subscription.subscription_type == SubscriptionType::Exclusive,
        unsubscribe: args.unsubscribe,
        cpus: args.target.cpus(),
        sources: BrokerStatsSources {
            pid: args.target.broker_pid,
            ..BrokerStatsSources::default()
        },
        interruptible: false,
    };
    let outcome = engine::run(&spec, &mut RunProgressDisplay::quiet())?;
    let cost = outcome.cost;
    let (from, to) = (outcome.from.counts, outcome.to.counts);
    let messages = to.received - from.received;
    Ok(ConsumeReport {
        kind: "consume",
        valid: outcome.faults.is_empty(),
        fault: outcome.faults.into_iter().next(),
        topics: args.topic.topics,
        consumers: outcome.consumers,
        work: MeasuredThroughput::new(
            messages,
            (to.payload_bytes - from.payload_bytes) as f64,
            &cost,
        ),
        cpu_seconds_per_million: CpuCostStats::new(messages, &cost),
        cost,
        received: outcome.end.counts.received,
        verification: outcome.verification,
        age_us: outcome.delivery.summary(),
    })
}
