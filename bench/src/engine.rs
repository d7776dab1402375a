//! Coordinates a benchmark run: opens the connections, starts one executor thread per CPU, monitors
//! the executors and the broker, and aggregates the results.

mod ending;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use self::ending::Signals;
use crate::consumers::{Conduct, Counts};
use crate::error::{Failure, Result, fail};
use crate::links::Woken;
use crate::measure::{self, Cost, Latencies, RssSummary, monotonic_ns, ns, own_cpu_seconds};
use crate::observer::{Look, Metrics, Observer, Scraper, Sources};
use crate::progress::Progress;
use crate::scenario::Settings;
use crate::setup::{self, Place, Plan};
use crate::verify::Verification;
use crate::worker::{self, Control, Done, Gauges, Interval, Order, Parcel, Ties};

const SECOND: u64 = 1_000_000_000;
/// An executor whose thread has not started within this time is replaced.
const BEGIN_WITHIN: u64 = 2 * SECOND;
/// An executor whose event loop has not iterated for this long is woken. It normally iterates at
/// least every 10 ms.
const STILL: u64 = SECOND / 4;
/// Maximum interval between two polls of the executors' progress, in nanoseconds.
const LOOK_EVERY: u64 = 20_000_000;
/// Under rate-limited load, the number of consecutive empty reads after which a connection waits
/// for readiness instead of being polled.
const PATIENT: u32 = 16;
/// Delay between all executors being ready and the start of the load, in nanoseconds.
const LEAD: u64 = 5_000_000;

/// The full specification of a benchmark run.
#[derive(Debug, Clone)]
pub(crate) struct Spec {
    pub(crate) settings: Settings,
    pub(crate) place: Place,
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
    pub(crate) sources: Sources,
    /// Whether to handle signals. SIGINT and SIGTERM then stop the load instead of the process, and
    /// the results so far are reported. SIGUSR1 ends the measurement window, and the run stays
    /// valid.
    pub(crate) interruptible: bool,
}

/// The phase of a benchmark run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Phase {
    Warmup,
    Measured,
    Drain,
}

/// A snapshot of the run's counters.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Mark {
    /// Time of the snapshot, in nanoseconds of the monotonic clock.
    pub(crate) at: u64,
    pub(crate) sent: u64,
    pub(crate) settled: u64,
    pub(crate) counts: Counts,
    outstanding: u64,
    undelivered: u64,
    own_cpu: f64,
    look: Look,
}

/// The measurements for one second of the run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sample {
    /// End of the sampled second, in seconds since the load started.
    pub(crate) t: f64,
    pub(crate) phase: Phase,
    pub(crate) sent_per_second: f64,
    pub(crate) published_per_second: f64,
    pub(crate) delivered_per_second: f64,
    pub(crate) outstanding: u64,
    pub(crate) backlog: u64,
    pub(crate) broker_cpu_cores: Option<f64>,
    pub(crate) broker_rss: Option<u64>,
    pub(crate) metrics: Metrics,
    pub(crate) own_cpu_cores: f64,
}

/// How long the consumers took to catch up.
#[derive(Debug, Clone, Copy, PartialEq, serde::Serialize)]
pub(crate) struct Drain {
    pub(crate) messages: u64,
    pub(crate) seconds: f64,
    pub(crate) messages_per_second: f64,
}

/// The results of a benchmark run.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) producers: usize,
    pub(crate) consumers: usize,
    /// Wall-clock time at which the load started.
    pub(crate) started: SystemTime,
    /// Time at which the load started, in nanoseconds of the monotonic clock.
    pub(crate) start_ns: u64,
    /// Counter snapshots at the start (`from`) and end (`to`) of the measurement window, and at the
    /// end of the run (`end`).
    pub(crate) from: Mark,
    pub(crate) to: Mark,
    pub(crate) end: Mark,
    pub(crate) cost: Cost,
    pub(crate) publish: Latencies,
    pub(crate) delivery: Latencies,
    /// Publish and delivery latencies for each second of the load.
    pub(crate) intervals: BTreeMap<u64, (Latencies, Latencies)>,
    pub(crate) samples: Vec<Sample>,
    pub(crate) drain: Option<Drain>,
    /// Maximum delay between the scheduled and the actual send time of a message in the measurement
    /// window, in nanoseconds.
    pub(crate) late_max: u64,
    /// Number of messages that were due in the measurement window but never sent.
    pub(crate) unsent: u64,
    pub(crate) verification: Verification,
    pub(crate) interrupted: bool,
    /// The reasons why the run is invalid. Empty for a valid run.
    pub(crate) faults: Vec<String>,
}

impl Spec {
    fn order(&self, plan: &Plan) -> Order {
        let settings = &self.settings;
        let run = (!self.any_run).then_some(self.place.run);
        let paced = settings.rate > 0 || settings.clients == 0;
        let per_tick = settings.rate * u64::from(settings.tick_us) / 1_000_000;
        Order {
            cpu: None,
            conduct: Conduct::new(settings, plan, run),
            batch: settings.batch,
            rate: settings.rate,
            has_backlog: settings.backlog > 0,
            tick: if paced {
                u64::from(settings.tick_us) * 1000
            } else {
                0
            },
            // With less than one message per tick, periodic polling would cost more than waiting
            // for readiness.
            patient: if per_tick > 0 { PATIENT } else { 1 },
            patience: ns(settings.patience),
            unsubscribe: self.unsubscribe,
            complete: self.complete,
        }
    }
}

struct Executor {
    gauges: Arc<Gauges>,
    woken: Arc<Woken>,
    parcel: Parcel,
    order: Order,
    ties: Ties,
    /// The executor's number of event loop iterations at the last check, and the time at which that
    /// number last increased.
    turns: (u64, u64),
}

struct Run<'a> {
    spec: &'a Spec,
    signals: Signals,
    control: Arc<Control>,
    executors: Vec<Executor>,
    done: Receiver<Result<Done>>,
    results: Vec<Done>,
    finished: usize,
    intervals_from: Receiver<Interval>,
    intervals: BTreeMap<u64, (Latencies, Latencies)>,
    observer: Observer,
    scraper: Option<Scraper>,
    rss: Vec<u64>,
    samples: Vec<Sample>,
}

/// Executes a benchmark run.
///
/// # Errors
/// If the run cannot be set up. Later failures are reported in the returned outcome.
pub(crate) fn run(spec: &Spec, progress: &mut Progress) -> Result<Outcome> {
    spec.settings.check()?;
    if let Some(cpus) = &spec.cpus {
        measure::pin(cpus)?;
    }
    let observer = Observer::new(spec.sources.clone())?;
    let scraper = spec
        .sources
        .metrics_url
        .as_deref()
        .map(Scraper::start)
        .transpose()?;
    progress.note("opening connections");
    let mut plan = setup::open(
        &spec.settings,
        &spec.place,
        spec.cpus.as_ref().map_or(1, Vec::len),
    )?;
    let order = spec.order(&plan);
    let control = Arc::new(Control::default());
    let (intervals, intervals_from) = mpsc::channel();
    let (done_to, done) = mpsc::channel();
    let mut executors = Vec::new();
    for (i, part) in std::mem::take(&mut plan.parts).into_iter().enumerate() {
        let ties = Ties {
            control: Arc::clone(&control),
            gauges: Arc::new(Gauges::default()),
            woken: Arc::new(Woken::default()),
            intervals: intervals.clone(),
            done: done_to.clone(),
        };
        executors.push(Executor {
            gauges: Arc::clone(&ties.gauges),
            woken: Arc::clone(&ties.woken),
            parcel: Arc::new(Mutex::new(Some(part))),
            order: Order {
                cpu: spec.cpus.as_ref().and_then(|cpus| cpus.get(i).copied()),
                ..order.clone()
            },
            ties,
            turns: (0, monotonic_ns()),
        });
    }
    let run = Run {
        spec,
        // Signals are handled only from here on, because there were no results to report earlier.
        signals: Signals::new(spec.interruptible)?,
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
    run.carry_out(&plan, progress)
}

impl Run<'_> {
    fn carry_out(mut self, plan: &Plan, progress: &mut Progress) -> Result<Outcome> {
        for executor in &self.executors {
            worker::spawn(
                Arc::clone(&executor.parcel),
                executor.order.clone(),
                executor.ties.clone(),
            )?;
        }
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
        // With a message limit, the run has no deadline.
        let mut to = match self.spec.messages {
            Some(_) => u64::MAX,
            None => from + ns(settings.duration),
        };
        self.control.from.store(from, Relaxed);
        self.control.to.store(to, Relaxed);
        self.control.start.store(start, Relaxed);
        let mut interrupted = false;
        let (mut begun, mut ended): (Option<Mark>, Option<Mark>) = (None, None);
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
                let phase = match now {
                    // Classify the second that has just ended by its midpoint.
                    now if now - SECOND / 2 < from => Phase::Warmup,
                    now if now - SECOND / 2 < to => Phase::Measured,
                    _ => Phase::Drain,
                };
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

    /// Waits until every executor has started and the initial backlog, if any, has been published.
    fn await_ready(&mut self, progress: &mut Progress) -> Result<()> {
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

    /// Waits up to `wait` for the next executor to finish.
    fn receive(&mut self, wait: Duration) {
        match self.done.recv_timeout(wait) {
            Ok(Ok(done)) => {
                self.results.push(done);
                self.finished += 1;
            }
            // The executor has already recorded its error in `control`.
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
            if let Err(Failure(fault)) = added {
                self.control.fail(fault);
            }
        }
    }

    /// Wakes executors that have made no progress. An executor that missed a wakeup would otherwise
    /// stay parked forever.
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

    /// Takes a snapshot of all executors' counters. With `look`, also samples the broker's CPU time
    /// and memory.
    fn mark(&mut self, look: bool) -> Mark {
        let mut mark = Mark {
            own_cpu: own_cpu_seconds(),
            ..Mark::default()
        };
        if look {
            match self.observer.look() {
                Ok(look) => mark.look = look,
                Err(Failure(fault)) => self.control.fail(fault),
            }
        }
        for Executor { gauges, .. } in &self.executors {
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

    fn sample(&mut self, start: u64, phase: Phase, before: &Mark, mark: &Mark) {
        let seconds = ((mark.at - before.at) as f64 / 1e9).max(1e-9);
        let per_second = |now: u64, before: u64| now.saturating_sub(before) as f64 / seconds;
        if phase == Phase::Measured {
            self.rss.extend(mark.look.rss);
        }
        self.samples.push(Sample {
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
                .and_then(Scraper::take)
                .unwrap_or_default(),
            own_cpu_cores: (mark.own_cpu - before.own_cpu) / seconds,
        });
    }

    fn outcome(
        mut self,
        plan: &Plan,
        (started, start_ns): (SystemTime, u64),
        (from, to, end): (Mark, Mark, Mark),
        drain: Option<Drain>,
        interrupted: bool,
    ) -> Result<Outcome> {
        let (mut publish, mut delivery) = (Latencies::new()?, Latencies::new()?);
        let mut verification = Verification::default();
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
        let cost = Cost {
            seconds: (to.at - from.at) as f64 / 1e9,
            own_cpu_seconds: to.own_cpu - from.own_cpu,
            broker_cpu_seconds: match (from.look.cpu_seconds, to.look.cpu_seconds) {
                (Some(from), Some(to)) => Some(to - from),
                _ => None,
            },
            broker_rss: RssSummary::of(self.rss),
        };
        Ok(Outcome {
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
            interrupted,
            faults,
        })
    }
}
