//! Healthy senders, which run beside an overload and judge whether the broker still makes progress.
//!
//! A broker may treat frames differently by size and by tenant, so there is one sender for each
//! size class, in the namespace of the load. Each has its own thread, connection and topic, and
//! sends one message at a time.

use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::BytesMut;
use serde::Serialize;
use vela_codec::hot::ReceiptView;
use vela_codec::{encode, entry};
use vela_proto::base_command::Type;
use vela_proto::{BaseCommand, CommandSend, MessageMetadata};
use vela_system::wall_ms;

use crate::connection::{BlockingConnection, ResolvedBrokerAddress};
use crate::engine::{BenchRunOutcome, BenchRunSpec};
use crate::error::{BenchError, BenchErrorContext as _, Result, fail};
use crate::measure::{RunLatencyHistogram, monotonic_ns, ns};
use crate::report::{TextReportTable, grouped, time};
use crate::result::LatencyPercentiles;
use crate::worker::SharedRunState;

/// The payload size of each sender in bytes, and the interval between its sends in seconds. No
/// sender adds more than 1 MB a second to the load.
const SENDERS: [(usize, f64); 4] = [(128, 0.1), (100_000, 0.1), (500_000, 0.5), (5_000_000, 5.0)];
/// Read size in bytes for a connection that receives only receipts.
const INPUT: usize = 4096;
/// Interval at which a waiting thread checks whether the run has begun or ended.
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// What one healthy sender observed during the whole load, including the warm-up.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct HealthySenderStats {
    size: usize,
    /// A send without a receipt counts with the time for which it has waited.
    latency_us: Option<LatencyPercentiles>,
    /// Why the sender's last message has no receipt.
    failure: Option<String>,
}

impl HealthySenderStats {
    pub(crate) fn row(&self, table: &mut TextReportTable) {
        let text = self.latency_us.as_ref().map_or("no sends".into(), |us| {
            let [p50, p99, max] = [us.p50, us.p99, us.max].map(time);
            format!("p50 {p50}  p99 {p99}  max {max}  sends {}", us.count)
        });
        table.row(format!("healthy {} B", grouped(self.size as f64)), text);
    }

    /// Returns why this sender makes the run invalid, given the longest allowed wait in seconds.
    fn fault(&self, within: f64) -> Option<String> {
        let longest = self.latency_us.as_ref()?.max;
        let (size, waited) = (grouped(self.size as f64), time(longest));
        match &self.failure {
            Some(failure) => Some(format!("a healthy send of {size} B failed: {failure}")),
            None if longest > within * 1e6 => Some(format!(
                "a healthy send of {size} B waited {waited}; healthy_within is {within} s"
            )),
            None => None,
        }
    }
}

/// The running senders of a benchmark run; none if its `healthy_within` is 0.
pub(crate) struct HealthySenders {
    /// Each sender's thread, and a handle to its socket that can end a blocked read or write.
    senders: Vec<(JoinHandle<HealthySenderStats>, TcpStream)>,
    within: f64,
}

impl HealthySenders {
    /// Connects the senders. They send from the start of the load until its end.
    pub(crate) fn start(spec: &BenchRunSpec, control: &Arc<SharedRunState>) -> Result<Self> {
        let within = spec.settings.healthy_within;
        let mut senders = Vec::new();
        for (size, interval) in SENDERS.into_iter().filter(|_| within > 0.0) {
            let doing = || format!("healthy sender of {size} B");
            let sender = HealthySender::connect(spec, size).context(doing)?;
            let socket = sender.connection.stream.try_clone().context(doing)?;
            let control = Arc::clone(control);
            let thread = thread::Builder::new().spawn(move || sender.run(ns(interval), &control));
            senders.push((thread.context(doing)?, socket));
        }
        Ok(Self { senders, within })
    }

    /// Ends the senders after the load, and adds their figures and faults to its outcome. A send
    /// that is still waiting first gets its allowed time, unless the run was interrupted.
    pub(crate) fn finish(self, mut outcome: BenchRunOutcome) -> Result<BenchRunOutcome> {
        let deadline = monotonic_ns() + ns(self.within);
        for (thread, socket) in self.senders {
            while !thread.is_finished() && !outcome.interrupted && monotonic_ns() < deadline {
                thread::sleep(LOOK_EVERY);
            }
            let is_cut_off = !thread.is_finished();
            // This fails only if the connection has already ended.
            let _ = socket.shutdown(Shutdown::Both);
            let Ok(mut stats) = thread.join() else {
                return fail("a healthy sender panicked");
            };
            if let (true, Some(failure), Some(us)) =
                (is_cut_off, &mut stats.failure, &stats.latency_us)
            {
                *failure = format!("no receipt at the end of the run, after {}", time(us.max));
            }
            if !outcome.interrupted {
                outcome.faults.extend(stats.fault(self.within));
            }
            outcome.healthy.push(stats);
        }
        Ok(outcome)
    }
}

struct HealthySender {
    connection: BlockingConnection,
    metadata: MessageMetadata,
    payload: Vec<u8>,
    waits: RunLatencyHistogram,
}

impl HealthySender {
    fn connect(spec: &BenchRunSpec, size: usize) -> Result<Self> {
        let topic = format!("{}-healthy-{size}", spec.settings.topic_prefix);
        let service = ResolvedBrokerAddress::resolve(&spec.place.url)?;
        let owner = BlockingConnection::open(&service, INPUT)?.lookup(&service, &topic)?;
        let mut connection = BlockingConnection::open(&owner, INPUT)?;
        Ok(Self {
            metadata: MessageMetadata {
                producer_name: connection.producer(&topic, 0)?,
                ..MessageMetadata::default()
            },
            connection,
            payload: vec![0; size],
            waits: RunLatencyHistogram::new()?,
        })
    }

    /// Sends every `interval` nanoseconds, until the load ends or a send fails.
    fn run(mut self, interval: u64, control: &SharedRunState) -> HealthySenderStats {
        let (mut due, mut failure) = (0, None);
        while failure.is_none() && !control.abort.load(Relaxed) {
            let now = monotonic_ns();
            // `to` is 0 until the load starts.
            match control.to.load(Relaxed) {
                to if to > 0 && now >= to => break,
                to if to > 0 && now >= due => {
                    due = now + interval;
                    failure = self.send().err().map(|BenchError(text)| text);
                }
                _ => thread::sleep(LOOK_EVERY),
            }
        }
        HealthySenderStats {
            size: self.payload.len(),
            latency_us: LatencyPercentiles::of(&self.waits),
            failure,
        }
    }

    /// Sends one message, and records the time from its first byte to its receipt or failure.
    fn send(&mut self) -> Result<()> {
        let sequence_id = self.metadata.sequence_id;
        let command = BaseCommand {
            r#type: Type::Send as i32,
            send: Some(CommandSend {
                sequence_id,
                ..CommandSend::default()
            }),
            ..BaseCommand::default()
        };
        self.metadata.publish_time = wall_ms();
        let (mut head, mut frame) = (BytesMut::new(), BytesMut::new());
        entry::write_head(&self.metadata, &self.payload, &mut head);
        encode::command_with_rest(&command, head.len() + self.payload.len(), &mut frame);
        frame.extend_from_slice(&head);
        frame.extend_from_slice(&self.payload);
        self.metadata.sequence_id += 1;

        let began = monotonic_ns();
        let (mut result, mut is_confirmed) = (self.connection.write(&frame), false);
        while result.is_ok() && !is_confirmed {
            result = self.connection.poll(|frame| {
                let receipt = ReceiptView::parse(frame.command);
                let is_ours = receipt.is_ok_and(|receipt| receipt.sequence_id == sequence_id);
                is_confirmed |= is_ours;
                is_ours
            });
        }
        self.waits.record(monotonic_ns() - began, 1);
        result
    }
}
