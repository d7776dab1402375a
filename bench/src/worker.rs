//! One executor of the load generator: a pinned glommio thread with a single task that serves all
//! its connections.
//!
//! glommio 0.9 can park although its task is ready, if its preemption timer has just expired. A
//! single task needs no preemption, so that timer is set far beyond the length of any benchmark
//! run. As a safeguard, [`crate::engine`] wakes an executor that makes no progress, and replaces an
//! executor that never started.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use glommio::timer::Timer;
use glommio::{LocalExecutor, LocalExecutorBuilder, Placement};

use crate::consumers::{LoadGenConsumerSet, LoadGenConsumerSettings};
use crate::error::{BenchError, BenchErrorContext as _, Result, fail};
use crate::links::{IoReadyConnectionQueue, LoadGenConnectionSet};
use crate::measure::{self, RunLatencyHistogram, monotonic_ns};
use crate::publisher::{LoadGenProducerSet, LoadPacingMode};
use crate::schedule::FixedRateSchedule;
use crate::setup::LoadGenWorkerWorkload;
use crate::verify::VerificationResults;

/// A glommio preemption interval that never expires. Preemption is not needed, because each
/// executor has only one task.
const NEVER: Duration = Duration::from_secs(30 * 24 * 3600);
/// Memory that glommio registers with the kernel for file IO, in bytes. No files are used, so this
/// is glommio's minimum.
const IO_MEMORY: usize = 64 * 1024;
/// Number of entries in each io_uring. Excess polls wait in glommio's own queue.
const RING_DEPTH: usize = 1024;
/// Maximum wait for events in nanoseconds, which bounds how late the end of a benchmark phase is
/// noticed.
const MAX_WAIT: u64 = 10_000_000;
/// An event loop iteration that reads this many bytes is followed by the next without waiting.
const BUSY: usize = 64 * 1024;
/// Number of event loop iterations without waiting after which the task yields, so that glommio can
/// poll its io_uring rings.
const TURNS_PER_PASS: u32 = 16;
/// Grace period after the end of the load for sending messages that were already due, in
/// nanoseconds.
const LAST_SENDS: u64 = 1_000_000_000;
/// Timeout for the broker to confirm the closing of the consumers at the end of a run, in
/// nanoseconds.
const CLOSE_PATIENCE: u64 = 5_000_000_000;

/// The start and end times and the abort flag of a benchmark run, shared by all executor threads.
#[derive(Debug, Default)]
pub(crate) struct SharedRunState {
    /// Start time of the load in monotonic nanoseconds; 0 until the start is decided.
    pub(crate) start: AtomicU64,
    /// Start time of the measurement window in monotonic nanoseconds.
    pub(crate) from: AtomicU64,
    /// End time of the load in monotonic nanoseconds.
    pub(crate) to: AtomicU64,
    /// Set after a failure, to make all executor threads stop immediately.
    pub(crate) abort: AtomicBool,
    fault: Mutex<Option<String>>,
}

impl SharedRunState {
    /// Aborts the benchmark run. Only the first reason is kept.
    pub(crate) fn fail(&self, reason: String) {
        let mut fault = self.fault.lock().unwrap_or_else(PoisonError::into_inner);
        fault.get_or_insert(reason);
        self.abort.store(true, Relaxed);
    }

    /// Returns the reason why the run was aborted, if any.
    pub(crate) fn fault(&self) -> Option<String> {
        self.fault
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

/// Live counters that an executor thread exposes to the thread that coordinates the benchmark.
#[derive(Debug, Default)]
pub(crate) struct LoadGenWorkerCounters {
    pub(crate) sent: AtomicU64,
    pub(crate) settled: AtomicU64,
    pub(crate) received: AtomicU64,
    pub(crate) timely: AtomicU64,
    pub(crate) payload_bytes: AtomicU64,
    pub(crate) outstanding: AtomicU64,
    pub(crate) undelivered: AtomicU64,
    /// Number of event loop iterations. If it stops increasing, the executor is stalled.
    pub(crate) turns: AtomicU64,
    /// Whether the initial backlog has been published, or none was requested.
    pub(crate) ready: AtomicBool,
    /// The time at which the consumers drained the backlog, in monotonic nanoseconds; 0 until then.
    pub(crate) caught_up: AtomicU64,
}

/// The latencies of the publishes and deliveries that completed within one second of the load.
#[derive(Debug)]
pub(crate) struct IntervalLatencies {
    /// Index of the second, counted from the start of the load.
    pub(crate) second: u64,
    pub(crate) publish: RunLatencyHistogram,
    pub(crate) delivery: RunLatencyHistogram,
}

/// The settings of an executor thread, apart from its assigned connections and workload.
#[derive(Debug, Clone)]
pub(crate) struct LoadGenWorkerSettings {
    pub(crate) cpu: Option<usize>,
    pub(crate) conduct: LoadGenConsumerSettings,
    pub(crate) batch: u32,
    /// Messages per second over all executor threads; 0 means as fast as the limit on outstanding
    /// sends allows.
    pub(crate) rate: u64,
    /// Whether the benchmark first publishes a backlog. A rate of 0 then means that nothing is
    /// published after the backlog.
    pub(crate) has_backlog: bool,
    /// Interval between event loop iterations under rate-limited load, in nanoseconds.
    pub(crate) tick: u64,
    /// Number of consecutive empty reads after which a connection waits for readiness through
    /// io_uring instead of being polled.
    pub(crate) patient: u32,
    pub(crate) patience: u64,
    pub(crate) unsubscribe: bool,
    /// Whether to wait for missing messages at the end, and count them as lost if they do not
    /// arrive.
    pub(crate) complete: bool,
}

/// The final latencies, counts and verification results of one executor thread.
#[derive(Debug)]
pub(crate) struct LoadGenWorkerResults {
    pub(crate) publish: RunLatencyHistogram,
    pub(crate) delivery: RunLatencyHistogram,
    pub(crate) late_max: u64,
    pub(crate) unsent: u64,
    pub(crate) verification: VerificationResults,
}

/// Holds an executor thread's connections and workload until its task takes them. If the thread
/// parks before running its task, they remain available for a replacement thread.
pub(crate) type LoadGenWorkerWorkloadCell = Arc<Mutex<Option<LoadGenWorkerWorkload>>>;

/// The shared state and channels between an executor thread and the thread that coordinates the
/// benchmark.
#[derive(Debug, Clone)]
pub(crate) struct LoadGenWorkerChannels {
    pub(crate) control: Arc<SharedRunState>,
    pub(crate) gauges: Arc<LoadGenWorkerCounters>,
    pub(crate) woken: Arc<IoReadyConnectionQueue>,
    pub(crate) intervals: mpsc::Sender<IntervalLatencies>,
    pub(crate) done: mpsc::Sender<Result<LoadGenWorkerResults>>,
}

/// Creates a glommio executor for a single task on the current thread.
pub(crate) fn executor() -> Result<LocalExecutor> {
    let builder = LocalExecutorBuilder::new(Placement::Unbound)
        .io_memory(IO_MEMORY)
        .ring_depth(RING_DEPTH)
        .preempt_timer(NEVER);
    builder.make().map_err(|error| {
        BenchError(format!(
            "cannot make an executor: {error}; io_uring must be allowed and `ulimit -l` be at least 512 KiB"
        ))
    })
}

/// Starts an executor's thread. Its result or error is sent through `ties.done`.
pub(crate) fn spawn(
    parcel: LoadGenWorkerWorkloadCell,
    order: LoadGenWorkerSettings,
    ties: LoadGenWorkerChannels,
) -> Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name("vela-bench-load".into())
        .spawn(move || {
            if let Some(cpu) = order.cpu
                && let Err(failure) = measure::pin(&[cpu])
            {
                ties.control.fail(failure.0.clone());
                let _ = ties.done.send(Err(failure));
                return;
            }
            let executor = match executor() {
                Ok(executor) => executor,
                Err(failure) => {
                    ties.control.fail(failure.0.clone());
                    let _ = ties.done.send(Err(failure));
                    return;
                }
            };
            executor.run(async move {
                let taken = parcel.lock().unwrap_or_else(PoisonError::into_inner).take();
                let Some(part) = taken else {
                    return;
                };
                // An executor's first sleep is 20 to 30 ms late, so perform it before the
                // measurement.
                Timer::new(Duration::from_micros(100)).await;
                let result = work(part, &order, &ties).await;
                if let Err(failure) = &result {
                    ties.control.fail(failure.0.clone());
                }
                // If the channel's receiver is gone, the benchmark has already ended.
                let _ = ties.done.send(result);
            });
        })
        .context(|| "cannot make a thread".into())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LoadGenWorkerPhase {
    /// Publishing the initial backlog, or waiting for the start time.
    Fill,
    Load,
    /// Waiting for the outstanding receipts and deliveries.
    Drain,
}

struct LoadGenWorker<'a> {
    order: &'a LoadGenWorkerSettings,
    ties: &'a LoadGenWorkerChannels,
    links: LoadGenConnectionSet,
    publisher: LoadGenProducerSet,
    consumers: LoadGenConsumerSet,
    /// For each connection, whether it carries consumers.
    consuming: Vec<bool>,
    share: (u64, u64),
    window: usize,
    /// Maximum number of messages that this executor publishes; 0 means no limit.
    messages: u64,
    subscriptions: u64,
    phase: LoadGenWorkerPhase,
    start: u64,
    second: u64,
    /// The number of receipts plus deliveries, and the time at which that number last changed.
    progress: (u64, u64),
}

async fn work(
    part: LoadGenWorkerWorkload,
    order: &LoadGenWorkerSettings,
    ties: &LoadGenWorkerChannels,
) -> Result<LoadGenWorkerResults> {
    let mut links = LoadGenConnectionSet::new(Arc::clone(&ties.woken));
    let consuming = consuming_links(&part);
    for connection in part.connections {
        links.add(connection)?;
    }
    let topics = Arc::clone(&order.conduct.topics);
    let consumes = !part.consumers.is_empty();
    let mut publisher = LoadGenProducerSet::new(
        part.producers,
        &part.devices,
        topics,
        part.window,
        order.batch,
    )?;
    if order.has_backlog {
        publisher.pace = LoadPacingMode::Backlog(part.backlog);
    }
    let mut worker = LoadGenWorker {
        order,
        ties,
        links,
        publisher,
        consumers: LoadGenConsumerSet::new(&part.consumers, order.conduct.clone())?,
        consuming,
        share: part.share,
        window: part.window,
        messages: part.messages,
        subscriptions: if consumes {
            order.conduct.subscriptions.len() as u64
        } else {
            0
        },
        phase: LoadGenWorkerPhase::Fill,
        start: 0,
        second: 0,
        progress: (0, monotonic_ns()),
    };
    // After a failure, the results so far are still reported, but messages in flight are not
    // counted as lost.
    if let Err(BenchError(fault)) = worker.serve().await {
        ties.control.fail(fault);
    }
    if !ties.control.abort.load(Relaxed) {
        worker.publisher.give_up();
        if order.complete {
            worker
                .consumers
                .count_lost(worker.publisher.settled_devices());
        }
        if consumes && let Err(BenchError(fault)) = worker.end().await {
            ties.control.fail(fault);
        }
    }
    worker.send_interval()?;
    results(worker)
}

/// Returns, for each connection of an executor thread, whether it has a consumer.
fn consuming_links(part: &LoadGenWorkerWorkload) -> Vec<bool> {
    let mut consuming = vec![false; part.connections.len()];
    for consumer in &part.consumers {
        if let Some(consuming) = consuming.get_mut(consumer.link) {
            *consuming = true;
        }
    }
    consuming
}

/// Combines the results of a finished worker's publisher and consumers.
fn results(worker: LoadGenWorker<'_>) -> Result<LoadGenWorkerResults> {
    let mut verification = worker.publisher.verification;
    verification.add(worker.consumers.verification);
    Ok(LoadGenWorkerResults {
        publish: worker.publisher.latencies.total()?,
        delivery: worker.consumers.latencies.total()?,
        late_max: worker.publisher.late_max,
        unsent: worker.publisher.unsent,
        verification,
    })
}

impl LoadGenWorker<'_> {
    /// Runs the event loop until all messages are sent, have receipts and are delivered, or until
    /// the benchmark times out or is aborted.
    async fn serve(&mut self) -> Result<()> {
        let (mut arm, mut busy_turns) = (false, 0);
        while !self.ties.control.abort.load(Relaxed) {
            let now = monotonic_ns();
            if self.over(now)? {
                break;
            }
            let sends = self.publisher.fill(&mut self.links)?;
            self.consumers.tick(&mut self.links, now);
            self.links.flush();
            let (publisher, consumers) = (&mut self.publisher, &mut self.consumers);
            let consuming = &self.consuming;
            let patience = if arm { 0 } else { self.order.patient };
            let turn = self.links.turn(patience, |link, frame, out, now| {
                if consuming.get(link).copied().unwrap_or(false) {
                    consumers.handle(frame, out, now)
                } else {
                    publisher.handle(frame, out, now)
                }
            })?;
            self.links.flush();
            self.show();
            if let Some((index, reason)) = self.links.closed.first() {
                return fail(format!("connection {index} ended: {reason}"));
            }
            let tick = match self.phase {
                LoadGenWorkerPhase::Load => self.order.tick,
                LoadGenWorkerPhase::Fill | LoadGenWorkerPhase::Drain => 0,
            };
            if turn.read >= BUSY || (tick == 0 && turn.read + sends > 0) {
                arm = false;
                busy_turns += 1;
                if busy_turns % TURNS_PER_PASS == 0 {
                    self.links.pass().await;
                }
                continue;
            }
            if tick == 0 && turn.hot > 0 {
                // No connection has data. The next iteration switches all of them to waiting for
                // readiness, and sleeps if it also finds nothing.
                arm = true;
                continue;
            }
            arm = false;
            let not_before = now + tick;
            let until = match turn.hot {
                0 => self.next_event(now).max(not_before),
                _ => not_before,
            };
            self.links.wait(not_before, until).await;
        }
        Ok(())
    }

    /// Returns the time at which the event loop must next wake up, for example to send a message
    /// that is due.
    fn next_event(&self, now: u64) -> u64 {
        let mut next = now + MAX_WAIT;
        if let Some(due) = self.publisher.next_due() {
            next = next.min(due);
        }
        if self.phase == LoadGenWorkerPhase::Fill {
            let start = self.ties.control.start.load(Relaxed);
            if start > 0 {
                next = next.min(start);
            }
        }
        next
    }

    /// Moves this executor thread to its next benchmark phase (initial backlog, load, drain) if
    /// that is due. Returns `true` when the benchmark is over.
    fn over(&mut self, now: u64) -> Result<bool> {
        let control = &self.ties.control;
        let undelivered = self.undelivered();
        let moved = self.publisher.settled + self.consumers.counts.received;
        if moved != self.progress.0 {
            self.progress = (moved, now);
        }
        match self.phase {
            LoadGenWorkerPhase::Fill => {
                if let LoadPacingMode::Backlog(0) | LoadPacingMode::Stopped = self.publisher.pace
                    && self.publisher.outstanding == 0
                {
                    self.ties.gauges.ready.store(true, Relaxed);
                }
                let start = control.start.load(Relaxed);
                if start > 0 && now >= start {
                    self.begin(start);
                    self.progress.1 = now;
                }
            }
            LoadGenWorkerPhase::Load => {
                self.send_interval_if_due(now)?;
                if self.order.has_backlog
                    && self.ties.gauges.caught_up.load(Relaxed) == 0
                    && undelivered <= self.slack()
                {
                    self.ties.gauges.caught_up.store(now, Relaxed);
                }
                if now >= control.to.load(Relaxed) {
                    let to = control.to.load(Relaxed);
                    let measured = &mut self.publisher.latencies.measured;
                    measured.end = to.min(measured.end);
                    self.publisher.finish(to);
                    self.consumers.catch_up();
                    self.phase = LoadGenWorkerPhase::Drain;
                }
            }
            LoadGenWorkerPhase::Drain => self.send_interval_if_due(now)?,
        }
        if self.phase == LoadGenWorkerPhase::Drain
            && now > control.to.load(Relaxed) + LAST_SENDS
            && self.publisher.is_behind()
        {
            self.publisher.stop();
        }
        let outstanding = self.publisher.outstanding > 0 || self.publisher.is_behind();
        let missing = match (self.phase, self.order.conduct.run) {
            (LoadGenWorkerPhase::Fill, _) => 0,
            // A consumer of messages from earlier benchmark runs does not know how many were sent,
            // so it only checks for sequence gaps at the end.
            (LoadGenWorkerPhase::Drain, None) if self.order.complete => {
                self.consumers.missing_inside()
            }
            (_, None) => 0,
            (_, Some(_)) => undelivered,
        };
        if self.phase == LoadGenWorkerPhase::Drain && !outstanding && missing == 0 {
            return Ok(true);
        }
        Ok((outstanding || missing > 0) && now > self.progress.1 + self.order.patience)
    }

    /// Returns the number of deliveries that may be in flight while the consumers still count as
    /// caught up.
    fn slack(&self) -> u64 {
        let in_flight =
            self.window as u64 + self.order.rate * self.share.0 / self.share.1.max(1) / 100;
        in_flight * self.subscriptions
    }

    fn undelivered(&self) -> u64 {
        (self.publisher.settled * self.subscriptions).saturating_sub(self.consumers.counts.received)
    }

    fn begin(&mut self, start: u64) {
        let control = &self.ties.control;
        let measured = control.from.load(Relaxed)..control.to.load(Relaxed);
        self.start = start;
        self.phase = LoadGenWorkerPhase::Load;
        self.publisher.pace = match self.order.rate {
            0 if self.order.has_backlog => LoadPacingMode::Stopped,
            0 if self.messages > 0 => LoadPacingMode::Backlog(self.messages),
            0 => LoadPacingMode::Window,
            rate => LoadPacingMode::Rate(FixedRateSchedule::share(
                start,
                rate,
                self.share.0,
                self.share.1,
            )),
        };
        self.publisher.latencies.forget();
        self.publisher.latencies.measured = measured.clone();
        // A consumer of messages from earlier benchmark runs records the age of every message,
        // regardless of the measurement window.
        self.consumers.latencies.measured = match self.order.conduct.run {
            Some(_) => measured,
            None => 0..u64::MAX,
        };
        self.consumers.begin(&mut self.links, start);
    }

    fn send_interval_if_due(&mut self, now: u64) -> Result<()> {
        let second = now.saturating_sub(self.start) / 1_000_000_000;
        if second > self.second {
            self.send_interval()?;
            self.second = second;
        }
        Ok(())
    }

    fn send_interval(&mut self) -> Result<()> {
        if self.phase == LoadGenWorkerPhase::Fill {
            return Ok(());
        }
        let interval = IntervalLatencies {
            second: self.second,
            publish: self.publisher.latencies.take()?,
            delivery: self.consumers.latencies.take()?,
        };
        // If the channel's receiver is gone, the benchmark has already ended.
        let _ = self.ties.intervals.send(interval);
        Ok(())
    }

    fn show(&self) {
        let (gauges, counts) = (&self.ties.gauges, &self.consumers.counts);
        gauges.sent.store(self.publisher.sent, Relaxed);
        gauges.settled.store(self.publisher.settled, Relaxed);
        gauges.received.store(counts.received, Relaxed);
        gauges.timely.store(counts.timely, Relaxed);
        gauges.payload_bytes.store(counts.payload_bytes, Relaxed);
        gauges
            .outstanding
            .store(self.publisher.outstanding as u64, Relaxed);
        gauges.undelivered.store(self.undelivered(), Relaxed);
        gauges.turns.fetch_add(1, Relaxed);
    }

    /// Closes the consumers and waits until the broker confirms.
    async fn end(&mut self) -> Result<()> {
        let until = monotonic_ns() + CLOSE_PATIENCE;
        let unsubscribe = self.order.unsubscribe;
        loop {
            let all = self.consumers.close(&mut self.links, unsubscribe);
            if all && self.consumers.closed() {
                return Ok(());
            }
            if monotonic_ns() > until {
                return fail("the broker did not confirm the closing of all consumers within 5 s");
            }
            self.links.flush();
            let (publisher, consumers) = (&mut self.publisher, &mut self.consumers);
            let consuming = &self.consuming;
            let turn = self.links.turn(0, |link, frame, out, now| {
                if !consuming.get(link).copied().unwrap_or(false) {
                    publisher.handle(frame, out, now)
                } else if frame.type_is(vela_proto::base_command::Type::Message) {
                    // Deliveries that are still in flight are ignored.
                    Ok(())
                } else {
                    consumers.handle(frame, out, now)
                }
            })?;
            self.links.flush();
            if let Some((index, reason)) = self.links.closed.first() {
                return fail(format!("connection {index} ended: {reason}"));
            }
            if turn.read == 0 {
                let now = monotonic_ns();
                self.links.wait(0, now + MAX_WAIT).await;
            }
            self.ties.gauges.turns.fetch_add(1, Relaxed);
        }
    }
}
