//! Coordinates a benchmark run: opens the connections, starts one executor thread per CPU, monitors
//! the executors and the broker, and aggregates the results.

mod ending;
mod phase;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use self::ending::StopSignalFlags;
pub(crate) use self::phase::BenchRunPhase;
use crate::consumers::{DeliveredMessageCounts, LoadGenConsumerSettings};
use crate::error::{BenchError, Result, fail};
use crate::healthy::{HealthySenderStats, HealthySenders};
use crate::links::IoReadyConnectionQueue;
use crate::measure::{
    self, RssSummary, RunLatencyHistogram, RunResourceUsage, monotonic_ns, ns, own_cpu_seconds,
};
use crate::observer::{
    BrokerMetricsScraper, BrokerStatsSources, BrokerUsageObserver, BrokerUsageSample,
    PublishBufferMetrics,
};
use crate::progress::RunProgressDisplay;
use crate::scenario::Settings;
use crate::setup::{self, BenchRunTarget, ConnectedLoadGenClients};
use crate::verify::VerificationResults;
use crate::worker::{
    self, IntervalLatencies, LoadGenWorkerChannels, LoadGenWorkerCounters, LoadGenWorkerResults,
    LoadGenWorkerSettings, LoadGenWorkerWorkloadCell, SharedRunState,
};

const SECOND: u64 = 1_000_000_000;
/// An executor thread that has not started within this many nanoseconds is replaced.
const BEGIN_WITHIN: u64 = 2 * SECOND;
/// An executor thread whose event loop has not iterated for this many nanoseconds is woken. It
/// normally iterates at least every 10 ms.
const STILL: u64 = SECOND / 4;
/// Maximum interval between two checks of the executor threads' progress, in nanoseconds.
const LOOK_EVERY: u64 = 20_000_000;
/// Under rate-limited load, the number of consecutive empty reads after which a connection is no
/// longer polled, and waits for the kernel to signal data instead.
const PATIENT: u32 = 16;
/// Delay between all executor threads being ready and the start of the load, in nanoseconds.
const LEAD: u64 = 5_000_000;

/// The full specification of a benchmark run.
#[derive(Debug, Clone)]
pub(crate) struct BenchRunSpec {
    pub(crate) settings: Settings,
    pub(crate) place: BenchRunTarget,
    /// Whether to count every delivered message, not only the messages that this run published.
    pub(crate) any_run: bool,
    /// Stop after this many deliveries instead of after a duration.
    pub(crate) messages: Option<u64>,
    /// Whether to wait for missing messages at the end, and count them as lost if they do not
    /// arrive.
    pub(crate) complete: bool,
    /// Whether to delete the subscriptions at the end.
    pub(crate) unsubscribe: bool,
    /// The CPUs that each get one executor thread. `None` starts a single unpinned executor.
    pub(crate) cpus: Option<Vec<usize>>,
    pub(crate) sources: BrokerStatsSources,
    /// Whether to handle signals. SIGINT and SIGTERM then stop the load instead of the process, and
    /// the results so far are reported. SIGUSR1 ends the measurement window, and the run stays
    /// valid.
    pub(crate) interruptible: bool,
}

/// A snapshot of a benchmark run's message and resource counters.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RunCounterSnapshot {
    /// Time of the snapshot, in nanoseconds of the monotonic clock.
    pub(crate) at: u64,
    pub(crate) sent: u64,
    pub(crate) settled: u64,
    pub(crate) counts: DeliveredMessageCounts,
    outstanding: u64,
    undelivered: u64,
    own_cpu: f64,
    look: BrokerUsageSample,
}

/// The measurements for one second of a benchmark run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PerSecondSample {
    /// End of the sampled second, in seconds since the load started.
    pub(crate) t: f64,
    pub(crate) phase: BenchRunPhase,
    pub(crate) sent_per_second: f64,
    pub(crate) published_per_second: f64,
    pub(crate) delivered_per_second: f64,
    pub(crate) outstanding: u64,
    pub(crate) backlog: u64,
    pub(crate) broker_cpu_cores: Option<f64>,
    pub(crate) broker_rss: Option<u64>,
    pub(crate) metrics: PublishBufferMetrics,
    pub(crate) own_cpu_cores: f64,
}

/// How long the consumers took to drain the initial backlog.
#[derive(Debug, Clone, Copy, PartialEq, serde::Serialize)]
pub(crate) struct BacklogCatchUpStats {
    pub(crate) messages: u64,
    pub(crate) seconds: f64,
    pub(crate) messages_per_second: f64,
}

/// The results of a benchmark run.
#[derive(Debug)]
pub(crate) struct BenchRunOutcome {
    pub(crate) producers: usize,
    pub(crate) consumers: usize,
    /// Wall-clock time at which the load started.
    pub(crate) started: SystemTime,
    /// Time at which the load started, in nanoseconds of the monotonic clock.
    pub(crate) start_ns: u64,
    /// Counter snapshots at the start (`from`) and end (`to`) of the measured period, and at the
    /// end of the benchmark run (`end`).
    pub(crate) from: RunCounterSnapshot,
    pub(crate) to: RunCounterSnapshot,
    pub(crate) end: RunCounterSnapshot,
    pub(crate) cost: RunResourceUsage,
    pub(crate) publish: RunLatencyHistogram,
    pub(crate) delivery: RunLatencyHistogram,
    /// Publish and delivery latencies for each second of the load.
    pub(crate) intervals: BTreeMap<u64, (RunLatencyHistogram, RunLatencyHistogram)>,
    pub(crate) samples: Vec<PerSecondSample>,
    pub(crate) drain: Option<BacklogCatchUpStats>,
    /// Maximum delay between the scheduled and the actual send time of a message in the measurement
    /// window, in nanoseconds.
    pub(crate) late_max: u64,
    /// Number of messages that were due in the measurement window but never sent.
    pub(crate) unsent: u64,
    pub(crate) verification: VerificationResults,
    pub(crate) healthy: Vec<HealthySenderStats>,
    pub(crate) interrupted: bool,
    /// The reasons why the benchmark run is invalid, such as lost messages. Empty for a valid run.
    pub(crate) faults: Vec<String>,
}

impl BenchRunSpec {
    fn order(&self, plan: &ConnectedLoadGenClients) -> LoadGenWorkerSettings {
        let settings = &self.settings;
        let run = (!self.any_run).then_some(self.place.run);
        let paced = settings.rate > 0 || settings.clients == 0;
        let per_tick = settings.rate * u64::from(settings.tick_us) / 1_000_000;
        LoadGenWorkerSettings {
            cpu: None,
            conduct: LoadGenConsumerSettings::new(settings, plan, run),
            batch: settings.batch,
            rate: settings.rate,
            has_backlog: settings.backlog > 0,
            tick: if paced {
                u64::from(settings.tick_us) * 1000
            } else {
                0
            },
            // With less than one message per polling interval (`--tick-us`), periodic polling would
            // cost more than waiting for readiness.
            patient: if per_tick > 0 { PATIENT } else { 1 },
            patience: ns(settings.patience),
            unsubscribe: self.unsubscribe,
            complete: self.complete,
        }
    }
}

struct LoadGenExecutorHandle {
    gauges: Arc<LoadGenWorkerCounters>,
    woken: Arc<IoReadyConnectionQueue>,
    parcel: LoadGenWorkerWorkloadCell,
    order: LoadGenWorkerSettings,
    ties: LoadGenWorkerChannels,
    /// The executor's number of event loop iterations at the last check, and the time at which that
    /// number last increased.
    turns: (u64, u64),
}

struct BenchRunCoordinator<'a> {
    spec: &'a BenchRunSpec,
    signals: StopSignalFlags,
    control: Arc<SharedRunState>,
    executors: Vec<LoadGenExecutorHandle>,
    done: Receiver<Result<LoadGenWorkerResults>>,
    results: Vec<LoadGenWorkerResults>,
    finished: usize,
    intervals_from: Receiver<IntervalLatencies>,
    intervals: BTreeMap<u64, (RunLatencyHistogram, RunLatencyHistogram)>,
    observer: BrokerUsageObserver,
    scraper: Option<BrokerMetricsScraper>,
    rss: Vec<u64>,
    samples: Vec<PerSecondSample>,
}

/// Executes a benchmark run.
///
/// # Errors
/// If the run cannot be set up. Later failures are reported in the returned outcome.
pub(crate) fn run(
    spec: &BenchRunSpec,
    progress: &mut RunProgressDisplay,
) -> Result<BenchRunOutcome> {
    spec.settings.check()?;
    if let Some(cpus) = &spec.cpus {
        measure::pin(cpus)?;
    }
    let observer = BrokerUsageObserver::new(spec.sources.clone())?;
    let scraper = spec
        .sources
        .metrics_url
        .as_deref()
        .map(BrokerMetricsScraper::start)
        .transpose()?;
    progress.note("opening connections");
    let control = Arc::new(SharedRunState::default());
    let healthy = HealthySenders::start(spec, &control)?;
    let mut plan = setup::open(
        &spec.settings,
        &spec.place,
        spec.cpus.as_ref().map_or(1, Vec::len),
    )?;
    let order = spec.order(&plan);
    let (intervals, intervals_from) = mpsc::channel();
    let (done_to, done) = mpsc::channel();
    let mut executors = Vec::new();
    for (i, part) in std::mem::take(&mut plan.parts).into_iter().enumerate() {
        let ties = LoadGenWorkerChannels {
            control: Arc::clone(&control),
            gauges: Arc::new(LoadGenWorkerCounters::default()),
            woken: Arc::new(IoReadyConnectionQueue::default()),
            intervals: intervals.clone(),
            done: done_to.clone(),
        };
        executors.push(LoadGenExecutorHandle {
            gauges: Arc::clone(&ties.gauges),
            woken: Arc::clone(&ties.woken),
            parcel: Arc::new(Mutex::new(Some(part))),
            order: LoadGenWorkerSettings {
                cpu: spec.cpus.as_ref().and_then(|cpus| cpus.get(i).copied()),
                ..order.clone()
            },
            ties,
            turns: (0, monotonic_ns()),
        });
    }
    let run = BenchRunCoordinator {
        spec,
        // Unix signals are handled only from here on, because there were no results to report
        // earlier.
        signals: StopSignalFlags::new(spec.interruptible)?,
        control,
        executors,
        done,
        results: Vec::new(),
        finished: 0,
        intervals_from,
        intervals: BTreeMap::new(),
        observer,
        scraper,
        rss: Vec::new(),
        samples: Vec::new(),
    };
    healthy.finish(run.carry_out(&plan, progress)?)
}

impl BenchRunCoordinator<'_> {
    fn carry_out(
        mut self,
        plan: &ConnectedLoadGenClients,
        progress: &mut RunProgressDisplay,
    ) -> Result<BenchRunOutcome> {
        self.spawn_workers()?;
        self.await_ready(progress)?;
        let settings = &self.spec.settings;
        let start = monotonic_ns() + LEAD;
        let started = SystemTime::now() + Duration::from_nanos(LEAD);
        let from = start
            + ns(if self.spec.messages.is_some() {
                0.0
            } else {
                settings.warmup
            });
        // With a limit on the number of messages, the benchmark has no deadline.
        let mut to = match self.spec.messages {
            Some(_) => u64::MAX,
            None => from + ns(settings.duration),
        };
        self.control.from.store(from, Relaxed);
        self.control.to.store(to, Relaxed);
        self.control.start.store(start, Relaxed);
        let mut interrupted = false;
        let (mut begun, mut ended): (Option<RunCounterSnapshot>, Option<RunCounterSnapshot>) =
            (None, None);
        let mut last = self.mark(true);
        let mut next_second = start + SECOND;
        let mut moved = (0, start);
        while self.finished < self.executors.len() {
            let now = monotonic_ns();
            if self.signals.interrupted() && !interrupted {
                interrupted = true;
                self.control.fail("interrupted".into());
            }
            if begun.is_none() && now >= from {
                begun = Some(self.mark(true));
            }
            if ended.is_none() {
                if let Some(end) = self.early_end(now, &mut moved) {
                    to = end;
                    self.control.to.store(to, Relaxed);
                }
                if now >= to {
                    ended = Some(self.mark(true));
                    // A run that ends during its warm-up has an empty measurement window.
                    begun = begun.or(ended);
                }
            }
            if now >= next_second {
                let mark = self.mark(true);
                let phase = BenchRunPhase::of_last_second(now, from, to);
                self.sample(start, phase, &last, &mark);
                last = mark;
                next_second += SECOND * ((now - next_second) / SECOND + 1);
                if let Some(sample) = self.samples.last() {
                    progress.second(
                        sample,
                        (from.saturating_sub(start), to.saturating_sub(start)),
                        self.intervals.values().next_back(),
                    );
                }
            }
            self.wake_the_still(now);
            let mut next = next_second.min(now + LOOK_EVERY);
            for moment in [from, to] {
                if moment > now {
                    next = next.min(moment);
                }
            }
            self.receive(Duration::from_nanos(next.saturating_sub(monotonic_ns())));
        }
        self.collect_intervals();
        progress.end();
        let end = self.mark(true);
        let from = begun.unwrap_or(end);
        let to = ended.unwrap_or(end);
        let drain = self.drained(start, settings);
        self.outcome(plan, (started, start), (from, to, end), drain, interrupted)
    }

    /// Starts the worker thread of each executor.
    fn spawn_workers(&self) -> Result<()> {
        for executor in &self.executors {
            worker::spawn(
                Arc::clone(&executor.parcel),
                executor.order.clone(),
                executor.ties.clone(),
            )?;
        }
        Ok(())
    }

    /// Waits until every executor thread has started and the initial backlog, if any, has been
    /// published.
    fn await_ready(&mut self, progress: &mut RunProgressDisplay) -> Result<()> {
        let mut asked = monotonic_ns();
        let mut said = asked;
        while self.finished == 0
            && !self
                .executors
                .iter()
                .all(|each| each.gauges.ready.load(Relaxed))
        {
            let now = monotonic_ns();
            if now > asked + BEGIN_WITHIN {
                asked = now;
                for executor in &self.executors {
                    let waits = executor
                        .parcel
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .is_some();
                    if waits {
                        worker::spawn(
                            Arc::clone(&executor.parcel),
                            executor.order.clone(),
                            executor.ties.clone(),
                        )?;
                    }
                }
            }
            if self.signals.interrupted() {
                return fail("interrupted before the load began");
            }
            if self.spec.settings.backlog > 0 && now > said + SECOND {
                said = now;
                let settled: u64 = self
                    .executors
                    .iter()
                    .map(|each| each.gauges.settled.load(Relaxed))
                    .sum();
                progress.note(&format!(
                    "backlog: {settled} of {} messages",
                    self.spec.settings.backlog
                ));
            }
            self.wake_the_still(now);
            self.receive(Duration::from_nanos(LOOK_EVERY / 10));
        }
        Ok(())
    }

    /// Waits up to `wait` for the next executor thread to finish.
    fn receive(&mut self, wait: Duration) {
        match self.done.recv_timeout(wait) {
            Ok(Ok(done)) => {
                self.results.push(done);
                self.finished += 1;
            }
            // The executor thread has already recorded its error in the shared run state.
            Ok(Err(_)) => self.finished += 1,
            // The channel cannot disconnect, because this thread also holds a sender.
            Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {}
        }
        self.collect_intervals();
    }

    fn collect_intervals(&mut self) {
        while let Ok(interval) = self.intervals_from.try_recv() {
            let added = match self.intervals.get_mut(&interval.second) {
                Some((publish, delivery)) => publish
                    .add(&interval.publish)
                    .and_then(|()| delivery.add(&interval.delivery)),
                None => {
                    self.intervals
                        .insert(interval.second, (interval.publish, interval.delivery));
                    Ok(())
                }
            };
            if let Err(BenchError(fault)) = added {
                self.control.fail(fault);
            }
        }
    }

    /// Wakes executor threads that have made no progress. A thread that missed a wakeup would
    /// otherwise stay parked forever.
    fn wake_the_still(&mut self, now: u64) {
        for executor in &mut self.executors {
            let turns = executor.gauges.turns.load(Relaxed);
            if turns != executor.turns.0 {
                executor.turns = (turns, now);
            } else if now > executor.turns.1 + STILL {
                executor.turns.1 = now;
                executor.woken.wake();
            }
        }
    }

    /// Takes a snapshot of all executor threads' message counters. With `look`, also samples the
    /// broker's CPU time and memory.
    fn mark(&mut self, look: bool) -> RunCounterSnapshot {
        let mut mark = RunCounterSnapshot {
            own_cpu: own_cpu_seconds(),
            ..RunCounterSnapshot::default()
        };
        if look {
            match self.observer.look() {
                Ok(look) => mark.look = look,
                Err(BenchError(fault)) => self.control.fail(fault),
            }
        }
        for LoadGenExecutorHandle { gauges, .. } in &self.executors {
            mark.sent += gauges.sent.load(Relaxed);
            mark.settled += gauges.settled.load(Relaxed);
            mark.counts.received += gauges.received.load(Relaxed);
            mark.counts.timely += gauges.timely.load(Relaxed);
            mark.counts.payload_bytes += gauges.payload_bytes.load(Relaxed);
            mark.outstanding += gauges.outstanding.load(Relaxed);
            mark.undelivered += gauges.undelivered.load(Relaxed);
        }
        mark.at = monotonic_ns();
        mark
    }

    fn sample(
        &mut self,
        start: u64,
        phase: BenchRunPhase,
        before: &RunCounterSnapshot,
        mark: &RunCounterSnapshot,
    ) {
        let seconds = ((mark.at - before.at) as f64 / 1e9).max(1e-9);
        let per_second = |now: u64, before: u64| now.saturating_sub(before) as f64 / seconds;
        if phase == BenchRunPhase::Measured {
            self.rss.extend(mark.look.rss);
        }
        self.samples.push(PerSecondSample {
            t: mark.at.saturating_sub(start) as f64 / 1e9,
            phase,
            sent_per_second: per_second(mark.sent, before.sent),
            published_per_second: per_second(mark.settled, before.settled),
            delivered_per_second: per_second(mark.counts.timely, before.counts.timely),
            outstanding: mark.outstanding,
            backlog: mark.undelivered,
            broker_cpu_cores: match (before.look.cpu_seconds, mark.look.cpu_seconds) {
                (Some(before), Some(now)) => Some((now - before) / seconds),
                _ => None,
            },
            broker_rss: mark.look.rss,
            metrics: self
                .scraper
                .as_ref()
                .and_then(BrokerMetricsScraper::take)
                .unwrap_or_default(),
            own_cpu_cores: (mark.own_cpu - before.own_cpu) / seconds,
        });
    }

    fn outcome(
        mut self,
        plan: &ConnectedLoadGenClients,
        (started, start_ns): (SystemTime, u64),
        (from, to, end): (RunCounterSnapshot, RunCounterSnapshot, RunCounterSnapshot),
        drain: Option<BacklogCatchUpStats>,
        interrupted: bool,
    ) -> Result<BenchRunOutcome> {
        let (mut publish, mut delivery) =
            (RunLatencyHistogram::new()?, RunLatencyHistogram::new()?);
        let mut verification = VerificationResults::default();
        let (mut late_max, mut unsent) = (0, 0);
        for done in self.results {
            publish.add(&done.publish)?;
            delivery.add(&done.delivery)?;
            late_max = late_max.max(done.late_max);
            unsent += done.unsent;
            verification.add(done.verification);
        }
        verification.note_skipped(
            self.spec,
            plan.producers > 0,
            self.control.abort.load(Relaxed),
        );
        let mut faults: Vec<_> = self.control.fault().into_iter().collect();
        faults.extend(verification.faults(self.spec.settings.expect_redelivered));
        self.rss.extend(from.look.rss);
        self.rss.extend(to.look.rss);
        let cost = RunResourceUsage {
            seconds: (to.at - from.at) as f64 / 1e9,
            own_cpu_seconds: to.own_cpu - from.own_cpu,
            broker_cpu_seconds: match (from.look.cpu_seconds, to.look.cpu_seconds) {
                (Some(from), Some(to)) => Some(to - from),
                _ => None,
            },
            broker_rss: RssSummary::of(self.rss),
        };
        Ok(BenchRunOutcome {
            producers: plan.producers,
            consumers: plan.consumers,
            started,
            start_ns,
            from,
            to,
            end,
            cost,
            publish,
            delivery,
            intervals: self.intervals,
            samples: self.samples,
            drain,
            late_max,
            unsent,
            verification,
            healthy: Vec::new(),
            interrupted,
            faults,
        })
    }
}
