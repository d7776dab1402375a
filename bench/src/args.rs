//! Command-line arguments of vela-bench, with their units, defaults and bounds.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use vela_client::cli::Security;
use vela_input::{Unit, bytes_within, seconds};

use crate::connection::host_of;
use crate::error::BenchError;
use crate::measure::parse_cpus;
use crate::message::HEADER_LEN;
use crate::scenario::{Overrides, SubscriptionType};

/// A load generator for brokers that speak the Apache Pulsar binary protocol.
///
/// Exit code: 0 if the run is valid, 1 if it could not be carried out, 2 for wrong arguments, 3 if
/// the run is invalid (a response was missing, an error, or out of order; a message was lost,
/// duplicated or corrupted).
///
/// Sizes accept a unit (64K, 1MiB; powers of 1024), and so do times (500ms, 30s, 5min).
#[derive(Debug, Parser)]
#[command(name = "vela-bench", version)]
pub(crate) struct BenchCli {
    #[command(subcommand)]
    pub(crate) command: BenchCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BenchCommand {
    /// Run a benchmark scenario: generate load, measure, verify the messages and write a result
    /// file
    Run(Box<BenchRunArgs>),
    /// Publish at a fixed rate, or as fast as the limit on outstanding sends allows
    Publish(PublishArgs),
    /// Subscribe, then verify and acknowledge the delivered messages
    Consume(ConsumeArgs),
    /// Consume, transform and produce in transactions, on one broker or on several brokers in turn
    Transactions(crate::transactions::TransactionsArgs),
    /// Open many idle connections and report the broker's memory per connection
    Idle(IdleBenchmarkArgs),
    /// Start a broker repeatedly and report its startup time
    Start(StartupBenchmarkArgs),
    /// Run a server that confirms and discards every message, to find the load generator's own
    /// maximum throughput
    Sink(SinkServerArgs),
    /// Run a minimal server that only receives and delivers messages, as a baseline for a broker's
    /// cost
    Floor(BaselineBrokerArgs),
    /// Generate an HTML report from the result files of runs
    Report(crate::report_page::HtmlReportArgs),
    /// Run a proxy between load generator and broker that injects faults, which a run must detect
    Proxy(crate::proxy::FaultProxyArgs),
}

impl BenchCommand {
    /// Returns the arguments that identify the broker, or `None` if the command has no such
    /// arguments.
    pub(crate) fn target(&self) -> Option<&TargetBrokerArgs> {
        match self {
            Self::Run(args) => match &args.own {
                Some(StandaloneScenario::Scheduled(args)) => Some(&args.target),
                None => Some(&args.target),
            },
            Self::Publish(args) => Some(&args.target),
            Self::Consume(args) => Some(&args.target),
            Self::Idle(args) => Some(&args.target),
            _ => None,
        }
    }
}

/// The address of the broker under test, and options for measuring it.
#[derive(Debug, Clone, Args)]
pub(crate) struct TargetBrokerArgs {
    /// Broker to connect to
    #[arg(long, default_value = "pulsar://127.0.0.1:6650", value_name = "URL", value_parser = url)]
    pub(crate) url: String,
    #[command(flatten)]
    pub(crate) security: Security,
    /// Process ID of the broker on this machine, to measure its CPU time and memory
    #[arg(long, value_name = "PID")]
    pub(crate) broker_pid: Option<u32>,
    /// CPUs that this program may use, such as 1 or 0,2-3, with one executor thread on each
    /// [default: one executor, inherited affinity]
    #[arg(long, value_name = "LIST", value_parser = cpus)]
    pub(crate) cpu: Option<CpuList>,
    /// Print one line of JSON instead of a table
    #[arg(long)]
    pub(crate) json: bool,
}

impl TargetBrokerArgs {
    /// Returns the CPUs given with `--cpu`.
    pub(crate) fn cpus(&self) -> Option<Vec<usize>> {
        self.cpu.as_ref().map(|CpuList(list)| list.clone())
    }
}

/// The topics of a run, shared by the `publish` and `consume` commands.
#[derive(Debug, Clone, Args)]
pub(crate) struct TopicArgs {
    /// Number of topics. Their names are the prefix followed by -0, -1 and so on
    #[arg(long, default_value_t = 8, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) topics: u32,
    /// Prefix of the topic names
    #[arg(
        long,
        default_value = "persistent://public/default/vela-bench",
        value_name = "NAME"
    )]
    pub(crate) topic_prefix: String,
}

/// The durations of a run's warm-up and measurement.
#[derive(Debug, Clone, Args)]
pub(crate) struct RunDurationArgs {
    /// Duration of the measurement in seconds
    #[arg(long, default_value_t = 10.0, value_name = "SECONDS", value_parser = seconds)]
    pub(crate) duration: f64,
    /// Seconds of load before the measurement starts
    #[arg(long, default_value_t = 3.0, value_name = "SECONDS", value_parser = seconds)]
    pub(crate) warmup: f64,
    /// Seconds without any progress after which outstanding receipts or deliveries count as missing
    #[arg(long, default_value_t = 10.0, value_name = "SECONDS", value_parser = seconds)]
    pub(crate) patience: f64,
}

// Scenarios that have their own flags and their own report format.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum StandaloneScenario {
    #[command(about = crate::scheduled::ABOUT)]
    Scheduled(crate::scheduled::DelayedDeliveryArgs),
}

#[derive(Debug, Clone, Args)]
#[command(subcommand_negates_reqs = true, args_conflicts_with_subcommands = true)]
pub(crate) struct BenchRunArgs {
    #[command(subcommand)]
    pub(crate) own: Option<StandaloneScenario>,
    /// Name of a built-in scenario
    #[arg(value_name = "SCENARIO", required_unless_present_any = ["file", "list"], conflicts_with = "file")]
    pub(crate) scenario: Option<String>,
    /// TOML file with a custom scenario
    #[arg(long, value_name = "PATH")]
    pub(crate) file: Option<PathBuf>,
    /// List the built-in scenarios
    #[arg(long)]
    pub(crate) list: bool,
    /// Print the scenario with all overrides applied, without running it
    #[arg(long)]
    pub(crate) show: bool,
    #[command(flatten)]
    pub(crate) target: TargetBrokerArgs,
    /// Cgroup of the broker, such as /sys/fs/cgroup/broker, whose CPU time is measured instead of
    /// that of the process
    #[arg(long, value_name = "PATH")]
    pub(crate) broker_cgroup: Option<PathBuf>,
    /// URL of the broker's metrics, such as http://127.0.0.1:8080/metrics; scraped once per second
    #[arg(long, value_name = "URL")]
    pub(crate) metrics_url: Option<String>,
    /// Write the result to this file, as JSON
    #[arg(long, value_name = "PATH")]
    pub(crate) out: Option<PathBuf>,
    /// Write PREFIX.publish.hlog and PREFIX.delivery.hlog, HdrHistogram interval logs
    #[arg(long, value_name = "PREFIX")]
    pub(crate) hdr: Option<PathBuf>,
    /// Label to copy into the result
    #[arg(long, value_name = "TEXT")]
    pub(crate) label: Option<String>,
    /// Do not print progress to standard error
    #[arg(long)]
    pub(crate) quiet: bool,
    /// Use the topic names unchanged. By default a run id is appended, so that runs do not share
    /// topics
    #[arg(long)]
    pub(crate) same_topics: bool,
    #[command(flatten)]
    pub(crate) overrides: Overrides,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct PublishArgs {
    #[command(flatten)]
    pub(crate) target: TargetBrokerArgs,
    #[command(flatten)]
    pub(crate) topic: TopicArgs,
    #[command(flatten)]
    pub(crate) time: RunDurationArgs,
    /// Number of connections. Each connection and each topic gets at least one producer
    #[arg(long, default_value_t = 10, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) connections: u32,
    /// Payload size of a message in bytes
    #[arg(long, default_value_t = 128, value_name = "BYTES", value_parser = |text: &str| bytes_within(text, HEADER_LEN as u32, 5_000_000))]
    pub(crate) size: u32,
    /// Maximum number of outstanding SENDs over all connections
    #[arg(long, default_value_t = 1024, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) window: u32,
    /// Number of messages per SEND; 1 disables batching
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) batch: u32,
    /// Total messages per second, regardless of the broker's speed (open loop). Latency is measured
    /// from a message's scheduled time, not from its actual send time [default: as fast as the
    /// window allows]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub(crate) rate: Option<u64>,
    /// With --rate: interval in microseconds at which sockets are polled and due messages are sent;
    /// 0 reacts to every event
    #[arg(long, default_value_t = 200, value_name = "MICROSECONDS", value_parser = micros)]
    pub(crate) tick_us: u32,
    /// Also consume in the same process, with one consumer per topic, to measure end-to-end latency
    #[arg(long)]
    pub(crate) consume: bool,
    #[command(flatten)]
    pub(crate) subscription: SubscriptionArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct SubscriptionArgs {
    /// Name of the subscription
    #[arg(long, default_value = "vela-bench", value_name = "NAME")]
    pub(crate) subscription: String,
    /// Type of the subscription
    #[arg(
        long,
        value_enum,
        default_value = "exclusive",
        value_name = "TYPE",
        ignore_case = true
    )]
    pub(crate) subscription_type: SubscriptionType,
    /// Number of consumers per topic; more than 1 needs a shared or key-shared subscription
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) consumers: u32,
    /// Maximum permits of a consumer, in messages. They are replenished when half are used
    #[arg(long, default_value_t = 1000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) receiver_queue: u32,
    /// Maximum number of messages per ACK. Smaller groups are sent every 100 ms
    #[arg(long, default_value_t = 1000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) ack_group: u32,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ConsumeArgs {
    #[command(flatten)]
    pub(crate) target: TargetBrokerArgs,
    #[command(flatten)]
    pub(crate) topic: TopicArgs,
    #[command(flatten)]
    pub(crate) time: RunDurationArgs,
    #[command(flatten)]
    pub(crate) subscription: SubscriptionArgs,
    /// Start a new subscription at the earliest message instead of the latest
    #[arg(long)]
    pub(crate) earliest: bool,
    /// Stop after this many messages instead of after a duration, and count missing messages
    #[arg(long, value_name = "N")]
    pub(crate) messages: Option<u64>,
    /// Number in the name of the first topic
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub(crate) first_topic: u32,
    /// Number of connections that the consumers share; 0 gives each consumer its own
    #[arg(long, default_value_t = 0, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=10_000))]
    pub(crate) applications: u32,
    /// Remove the subscription at the end
    #[arg(long)]
    pub(crate) unsubscribe: bool,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct IdleBenchmarkArgs {
    #[command(flatten)]
    pub(crate) target: TargetBrokerArgs,
    /// Number of connections to open; beyond about 28000 the client side runs out of ports
    #[arg(long, default_value_t = 10_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) connections: u32,
    /// Seconds to keep all connections open
    #[arg(long, default_value_t = 5.0, value_name = "SECONDS", value_parser = seconds)]
    pub(crate) hold: f64,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct StartupBenchmarkArgs {
    /// Path of the broker executable. It is run with --bind 127.0.0.1, --port 0, --web-port 0 and
    /// an empty --data-dir, and must print "vela is ready: pulsar://HOST:PORT ..." once it accepts
    /// connections
    #[arg(long, value_name = "PATH")]
    pub(crate) exec: PathBuf,
    /// Number of starts; the median is reported
    #[arg(long, default_value_t = 5, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) runs: u32,
    /// Seconds to wait after the broker is ready before measuring its memory
    #[arg(long, default_value_t = 2.0, value_name = "SECONDS", value_parser = seconds)]
    pub(crate) settle: f64,
    /// Seconds to wait for the ready line, and for the broker to exit after SIGTERM
    #[arg(long, default_value_t = 30.0, value_name = "SECONDS", value_parser = seconds)]
    pub(crate) patience: f64,
    /// Value of --cores to pass to the broker [default: not passed]
    #[arg(long, value_name = "N")]
    pub(crate) cores: Option<u32>,
    /// Print one line of JSON instead of a table
    #[arg(long)]
    pub(crate) json: bool,
    /// Additional arguments for the broker, after --
    #[arg(last = true, value_name = "ARGUMENTS")]
    pub(crate) arguments: Vec<String>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct SinkServerArgs {
    /// Port on 127.0.0.1; 0 picks a free port
    #[arg(long, default_value_t = 0, value_name = "PORT")]
    pub(crate) port: u16,
    /// CPUs that the sink may use, such as 1 or 0,2-3 [default: inherited affinity]
    #[arg(long, value_name = "LIST", value_parser = cpus)]
    pub(crate) cpu: Option<CpuList>,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct BaselineBrokerArgs {
    /// Port on 127.0.0.1; 0 picks a free port
    #[arg(long, default_value_t = 0, value_name = "PORT")]
    pub(crate) port: u16,
    /// CPU that the server runs on [default: inherited affinity]
    #[arg(long, value_name = "LIST", value_parser = cpus)]
    pub(crate) cpu: Option<CpuList>,
    /// Interval in microseconds at which connections are polled under light load; 0 reacts to every
    /// event
    #[arg(long, default_value_t = 2000, value_name = "MICROSECONDS", value_parser = clap::value_parser!(u64).range(0..=1_000_000))]
    pub(crate) tick_us: u64,
    /// Write every message to a synced log before confirming it (the "bare loop" baseline). The log
    /// is an unnamed file of 256 MiB in this directory, which disappears when the process exits
    #[arg(long, value_name = "DIR")]
    pub(crate) log: Option<PathBuf>,
}

fn url(text: &str) -> Result<String, String> {
    match host_of(text) {
        Some(_) => Ok(text.to_owned()),
        None => Err("must be of the form pulsar://HOST:PORT or pulsar+ssl://HOST:PORT".into()),
    }
}

/// A list of CPU numbers.
#[derive(Debug, Clone)]
pub(crate) struct CpuList(pub(crate) Vec<usize>);

fn cpus(text: &str) -> Result<CpuList, String> {
    parse_cpus(text).map(CpuList).map_err(|BenchError(why)| why)
}

/// Parses a number of microseconds, or a time with a unit that equals a whole number of
/// microseconds.
pub(crate) fn micros(text: &str) -> Result<u32, String> {
    let with_unit = || Unit::Time(Duration::from_micros(1)).count(text);
    match text.parse().ok().or_else(with_unit) {
        Some(micros @ 0..=100_000) => Ok(micros as u32),
        _ => Err("must be a number of microseconds from 0 to 100000, or a time such as 2ms".into()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::CommandFactory as _;

    use super::*;
    use crate::scenario::Settings;

    #[test]
    fn arguments_are_consistent() {
        BenchCli::command().debug_assert();
    }

    #[test]
    fn a_payload_too_small_for_its_header_is_refused() {
        assert!(BenchCli::try_parse_from(["vela-bench", "publish", "--size", "39"]).is_err());
        assert!(BenchCli::try_parse_from(["vela-bench", "publish", "--size", "40"]).is_ok());
    }

    #[test]
    fn sizes_and_times_take_units_and_plain_numbers_count_as_before() {
        let publish = |line: &str| {
            let words = ["vela-bench", "publish"].into_iter().chain(line.split(' '));
            match BenchCli::try_parse_from(words).map(|cli| cli.command) {
                Ok(BenchCommand::Publish(args)) => Ok((args.size, args.tick_us, args.time.warmup)),
                Ok(_) => unreachable!(),
                Err(error) => Err(error.to_string()),
            }
        };
        for line in [
            "--size 65536 --tick-us 1000 --warmup 1.5",
            "--size 64K --tick-us 1ms --warmup 1500ms",
            "--size 64KiB --tick-us 1000us --warmup 1.5s",
        ] {
            assert_eq!(publish(line), Ok((65_536, 1000, 1.5)), "{line}");
        }
        for (line, part) in [
            ("--size 8M", "5000000"),
            ("--size 1s", "64K"),
            ("--tick-us 1s", "100000"),
            ("--warmup=-1", "--warmup"),
            ("--warmup 5M", "30s"),
        ] {
            let error = publish(line).unwrap_err();
            assert!(error.contains(part), "{error}");
        }
        let run = "run iot --size 1K --stalled-bytes 64K --tick-us 1ms --duration 2min";
        let cli =
            BenchCli::try_parse_from(["vela-bench"].into_iter().chain(run.split(' '))).unwrap();
        let BenchCommand::Run(args) = cli.command else {
            unreachable!()
        };
        let mut settings = Settings::default();
        args.overrides.apply(&mut settings);
        assert_eq!(
            (
                settings.size,
                settings.stalled_bytes,
                settings.tick_us,
                settings.duration
            ),
            (1024, 65_536, 1000, 120.0)
        );
    }
}
