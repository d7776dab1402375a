//! The shards of one core: which are attached, which have work in this event loop iteration, and when the others wake
//! up.
//!
//! An event makes its shard *active*. Each iteration visits only the active shards, and a shard without work goes back
//! to *resting* at the end of the iteration. A resting shard is only an entry in the wakeup queue, so it costs no CPU
//! time.

mod grace;
mod memory;
mod reads;
mod requests;
mod waiting;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use vela_base::histogram::Histogram;
use vela_base::invariant::{broken, invariant};
use vela_base::rates::RateLimiterProvider;
use vela_log::block::BufferPool;

use self::grace::PolicyGracePeriodTimer;
use self::reads::ReadMemoryPools;
use self::waiting::TopicAttachShardWaitQueue;
use crate::base::time::Now;
use crate::context::cluster::BrokerId;
use crate::context::namespaces::NamespaceTopicAndTrafficStats;
use crate::context::parts::ShardParts;
use crate::context::{EngineContext, POLL_WORK};
use crate::contract::EngineStats;
use crate::limits::PerCoreLimiters;
use crate::message::{CoreId, ShardAndCoreId, ShardId, ShardMessage, TopicCommand};
use crate::shard::{
    PerCoreSharedShardState, PeriodicCheckIntervals, PolicyChangeScope, Shard, ShardContext,
    ShardMoveDestination, ShardResourceUsage, definitions, unload_unused,
};
use crate::subscription::consumers::ConsumerPermitStats;
use crate::topic::clients::answer_unknown;

/// Maximum number of timers run, and of topics visited by periodic checks, per event loop iteration. The rest waits for
/// the next iteration.
const TIMERS_PER_TURN: usize = 250;
/// Maximum number of topics and subscriptions to which a core applies changed policies per event loop iteration.
const POLICIES_PER_TURN: usize = 250;
/// Maximum number of topics and subscriptions that a core unloads per event loop iteration.
const UNLOADS_PER_TURN: usize = 64;
/// Maximum number of subscriptions throttled by a dispatch rate that a core resumes per event loop iteration.
const RELEASES_PER_TURN: usize = 256;

/// A shard that is attached to this core, with its scheduling state.
struct ShardWithSchedulingState {
    shard: Shard,
    /// `None` while the shard has work in this event loop iteration. Otherwise the shard's next timer deadline, and its
    /// resource usage as included in the total of all inactive shards (`resting_load`).
    resting: Option<(Option<u64>, ShardResourceUsage)>,
}

pub(crate) struct PerCoreShardRegistry {
    /// The attached shards, indexed by shard number.
    shards: Vec<Option<Box<ShardWithSchedulingState>>>,
    active: Vec<ShardId>,
    /// The next timer deadline of each inactive (resting) shard, in monotonic milliseconds.
    wakeups: BTreeSet<(u64, ShardId)>,
    resting_load: ShardResourceUsage,
    /// The pool of unused log buffers, shared by all shards. A buffer may be freed while its shard
    /// is inactive, so it is not counted in any shard's resource usage.
    buffers: Option<BufferPool>,
    buffers_checked_ms: u64,
    pub(crate) common: PerCoreSharedShardState,
    reads: ReadMemoryPools,
    /// Whether subscriptions may have to release the memory in which they track delayed entries.
    reclaims: bool,
    /// Requests for shards that are finishing their writes before a move (draining), or on their
    /// way to this core.
    parked: VecDeque<(ShardId, ShardMessage)>,
    /// In a cluster, the producers and consumers whose shards have not arrived at this broker yet.
    pub(crate) waiting: TopicAttachShardWaitQueue,
    /// Whether settings or policies have changed since the core's limits and the intervals of
    /// periodic topic checks were set.
    stale: bool,
    grace: PolicyGracePeriodTimer,
    /// Number of log block reads that the running metrics scrape has requested to determine backlog ages.
    age_reads: usize,
    log_budget: usize,
    /// The time of the last event loop iteration.
    clock: Now,
}

impl PerCoreShardRegistry {
    pub(crate) fn new(shards: u32, log_budget: usize, rates: Arc<dyn RateLimiterProvider>) -> Self {
        PerCoreShardRegistry {
            shards: (0..shards).map(|_| None).collect(),
            active: Vec::new(),
            wakeups: BTreeSet::new(),
            resting_load: ShardResourceUsage::default(),
            buffers: None,
            buffers_checked_ms: 0,
            reads: ReadMemoryPools::default(),
            reclaims: false,
            common: PerCoreSharedShardState {
                limits: PerCoreLimiters::new(rates),
                namespaces: NamespaceTopicAndTrafficStats::default(),
                intervals: PeriodicCheckIntervals::default(),
                merge_work: 0,
                idle_loads_paid_at: 0,
                quota_checks: Histogram::default(),
            },
            parked: VecDeque::new(),
            waiting: TopicAttachShardWaitQueue::default(),
            stale: true,
            grace: PolicyGracePeriodTimer::default(),
            age_reads: 0,
            log_budget,
            clock: Now::default(),
        }
    }

    fn get(&self, number: ShardId) -> Option<&Shard> {
        Some(&self.shards.get(number as usize)?.as_ref()?.shard)
    }

    fn attached(&self) -> impl Iterator<Item = (ShardId, &Shard)> {
        (0..)
            .zip(&self.shards)
            .filter_map(|(number, hosted)| Some((number, &hosted.as_ref()?.shard)))
    }

    /// Marks a shard as active, so that this event loop iteration visits it, and returns it with
    /// its context. Returns `None` if the shard is not attached to this core.
    #[inline]
    fn enter<'a>(
        &'a mut self,
        engine: &'a mut EngineContext,
        number: ShardId,
        now: Now,
    ) -> Option<(&'a mut Shard, ShardContext<'a>)> {
        let hosted = self.shards.get_mut(number as usize)?.as_deref_mut()?;
        if let Some((wakeup, load)) = hosted.resting.take() {
            if let Some(at) = wakeup {
                self.wakeups.remove(&(at, number));
            }
            self.resting_load = self.resting_load.minus(load);
            self.active.push(number);
        }
        Some((&mut hosted.shard, self.common.context(engine, now)))
    }

    /// Passes a result from the log or the metadata store to its shard. A shard never leaves the core while it awaits
    /// such a result.
    #[inline]
    pub(crate) fn notify(
        &mut self,
        engine: &mut EngineContext,
        number: ShardId,
        now: Now,
        event: impl FnOnce(&mut Shard, &mut ShardContext<'_>),
    ) {
        match self.enter(engine, number, now) {
            Some((shard, mut cx)) => event(shard, &mut cx),
            None => broken!("shard {number} is not attached to this core"),
        }
    }

    /// Hands an event to every attached shard.
    pub(crate) fn notify_all(
        &mut self,
        engine: &mut EngineContext,
        now: Option<Now>,
        mut event: impl FnMut(&mut Shard, &mut ShardContext<'_>),
    ) {
        for number in 0..self.shards.len() as ShardId {
            if let Some((shard, mut cx)) = self.enter(engine, number, now.unwrap_or(self.clock)) {
                event(shard, &mut cx);
            }
        }
    }

    /// Hands an event to the shards that have work in this event loop iteration (the active
    /// shards).
    #[inline]
    fn notify_active(
        &mut self,
        engine: &mut EngineContext,
        now: Now,
        mut event: impl FnMut(&mut Shard, &mut ShardContext<'_>),
    ) {
        for number in &self.active {
            if let Some(Some(hosted)) = self.shards.get_mut(*number as usize) {
                event(&mut hosted.shard, &mut self.common.context(engine, now));
            }
        }
    }

    fn active(&self) -> impl Iterator<Item = &Shard> {
        self.active.iter().filter_map(|number| self.get(*number))
    }

    /// Builds a shard from its recovered or moved state, and attaches it to this core. Its periodic
    /// checks are scheduled at the end of the event loop iteration.
    pub(crate) fn attach(&mut self, engine: &mut EngineContext, mut parts: ShardParts, now: Now) {
        let number = parts.number();
        let Some(slot @ None) = self.shards.get_mut(number as usize) else {
            return broken!(
                "shard {number} cannot be attached: it does not exist, or is attached already"
            );
        };
        parts.has_moved |= engine.cluster.is_some();
        if let Some(format) = engine.format {
            parts.log.set_format(format.max(parts.log.format()));
        }
        parts.log.share_buffers(&mut self.buffers);
        let shard = Shard::new(parts, self.log_budget, now);
        *slot = Some(Box::new(ShardWithSchedulingState {
            shard,
            resting: None,
        }));
        self.active.push(number);
        self.stale = true;
        self.notify(engine, number, now, Shard::attach);
    }

    /// Begins to drain a shard (stop new work and commit its pending writes) for a move to another
    /// core.
    pub(crate) fn begin_move(
        &mut self,
        engine: &mut EngineContext,
        number: ShardId,
        to: CoreId,
        now: Now,
    ) -> Result<(), String> {
        let (core, cores) = (engine.core, engine.cores);
        match self.enter(engine, number, now) {
            None => Err(format!("core {core} does not have shard {number}")),
            Some(_) if to >= cores => Err(format!("there is no core {to}: the broker has {cores}")),
            Some((shard, _)) if to == core && !shard.is_draining() => Ok(()),
            Some((shard, mut cx)) => shard.begin_drain(&mut cx, ShardMoveDestination::Core(to)),
        }
    }

    /// Begins to drain a shard (stop new work and commit its pending writes) for a handover to
    /// another broker.
    pub(crate) fn begin_release(
        &mut self,
        engine: &mut EngineContext,
        number: ShardId,
        to: Option<BrokerId>,
        now: Now,
    ) -> Result<(), String> {
        let core = engine.core;
        match self.enter(engine, number, now) {
            None => Err(format!("core {core} does not have shard {number}")),
            Some((shard, mut cx)) => shard.begin_drain(&mut cx, ShardMoveDestination::Broker(to)),
        }
    }

    /// Passes a client's command to its shard. If the shard has left this core, the client has already been closed.
    #[inline]
    pub(crate) fn command(
        &mut self,
        engine: &mut EngineContext,
        number: ShardId,
        command: TopicCommand,
        now: Now,
    ) {
        match self.enter(engine, number, now) {
            Some((shard, mut cx)) => shard.command(&mut cx, command),
            None if number == ShardAndCoreId::WAITING => self.waiting.add(engine, command, now),
            None => answer_unknown(engine, command),
        }
    }

    /// Marks the topics in `scope` as affected by changed settings or policies. The changes are applied starting at the
    /// end of this event loop iteration.
    pub(crate) fn invalidate(&mut self, engine: &mut EngineContext, scope: &PolicyChangeScope) {
        self.stale = true;
        for number in 0..self.shards.len() as ShardId {
            if self
                .get(number)
                .is_some_and(|shard| shard.is_concerned(scope))
            {
                self.notify(engine, number, self.clock, |shard, cx| {
                    shard.policies_changed(scope, cx.now.ms)
                });
            }
        }
    }

    /// Resumes the requests that were waiting for a metadata key of a partitioned or scalable topic to be stored.
    pub(crate) fn resume_openings(
        &mut self,
        engine: &mut EngineContext,
        topic: &crate::name::TopicName,
        subscription: Option<&str>,
    ) {
        let home = topic.shard(engine.routing.shards());
        if let Some((shard, mut cx)) = self.enter(engine, home, self.clock) {
            definitions::key_stored(shard, &mut cx, topic);
        }
        self.retry_openings(engine, topic, subscription);
    }

    /// Retries the producer and consumer creations that are waiting for a topic's metadata.
    pub(crate) fn retry_openings(
        &mut self,
        engine: &mut EngineContext,
        topic: &crate::name::TopicName,
        subscription: Option<&str>,
    ) {
        for number in 0..self.shards.len() as ShardId {
            let clients = self
                .get(number)
                .map(|shard| shard.awaiting_metadata(topic, subscription));
            for client in clients.into_iter().flatten() {
                self.notify(engine, number, self.clock, |shard, cx| {
                    shard.resume_opening(cx, client)
                });
            }
        }
    }

    /// Applies changed settings and policies: immediately to the core's limits, and to a bounded number of topics per
    /// call.
    pub(crate) fn apply_policies(&mut self, engine: &mut EngineContext, now: Now) {
        if std::mem::take(&mut self.stale) {
            self.grace.configure(engine, now);
            self.common.limits.configure(engine, now);
            let intervals = PeriodicCheckIntervals::new(engine);
            match std::mem::replace(&mut self.common.intervals, intervals) == self.common.intervals
            {
                true => self.notify_active(engine, now, Shard::schedule),
                false => self.notify_all(engine, Some(now), Shard::schedule),
            }
        }
        let mut budget = POLICIES_PER_TURN;
        self.notify_active(engine, now, |shard, cx| {
            shard.apply_policies(cx, &mut budget)
        });
    }

    /// Dispatches on every topic that has pending events. Returns `true` if some topics have more to do.
    pub(crate) fn poll_topics(&mut self, engine: &mut EngineContext, now: Now) -> bool {
        self.mark_released(engine, now);
        if engine.output.has_work() {
            self.resume_consumers(engine, now);
        }
        self.notify_active(engine, now, Shard::poll_topics);
        !self.common.limits.released.is_empty() || self.active().any(Shard::has_dirty_topics)
    }

    fn mark_released(&mut self, engine: &mut EngineContext, now: Now) {
        while let Some(topic) = self.common.limits.released.pop() {
            // The topic's shard may have left this core in the meantime.
            if let Some((shard, _)) = self.enter(engine, topic.shard, now) {
                shard.mark_dirty(topic);
            }
        }
    }

    /// Ends an event loop iteration: the active shards flush their logs, then become inactive or leave the core if they
    /// can. Returns `true` if work remains.
    pub(crate) fn end_turn(&mut self, engine: &mut EngineContext, now: Now) -> bool {
        (self.clock, self.common.merge_work) = (now, 0);
        self.common.limits.wanted.end_turn(engine);
        if self.reclaims {
            self.reclaim(engine);
        }
        self.mark_released(engine, now);
        self.flush(engine, now);
        let encoding = self.load().encoding;
        self.notify_active(engine, now, |shard, cx| {
            shard.advance_checkpoint(cx, encoding)
        });
        let mut active = std::mem::take(&mut self.active);
        active.retain(|number| self.stays_active(engine, *number, now));
        if engine.work >= POLL_WORK && !active.is_empty() {
            // Rotate the shards for fairness, because the first shard may have used this event loop
            // iteration's whole dispatch budget.
            active.rotate_left(1);
        }
        self.active = active;
        if !self.parked.is_empty() {
            self.unpark(engine, now);
        }
        if let Some(number) = self.reads.next() {
            // Activate the shard, so that its waiting storage reads get memory in the next event
            // loop iteration.
            self.enter(engine, number, now);
        }
        !self.active.is_empty()
            || !self.common.limits.released.is_empty()
            || engine.output.has_work()
            || self.reclaims
    }

    /// Returns whether partly filled log blocks are waiting for an earlier block to commit before
    /// they are written. The earlier block's shard may have left the core since.
    fn awaits_commit(&self, engine: &EngineContext) -> bool {
        let is_writing = |(number, seq)| self.get(number).is_some_and(|it| it.is_writing(seq));
        engine.sealing.awaited().is_some_and(is_writing)
    }

    fn flush(&mut self, engine: &mut EngineContext, now: Now) {
        if engine.sealing.awaited().is_some() && !self.awaits_commit(engine) {
            for number in engine.sealing.release() {
                // Activate the shard so that it seals and writes its partly filled log block. A
                // shard that has left the core has already done so.
                self.enter(engine, number, now);
            }
        }
        let mut budget = UNLOADS_PER_TURN;
        for &number in &self.active {
            let Some(Some(hosted)) = self.shards.get_mut(number as usize) else {
                continue;
            };
            let (shard, cx) = (&mut hosted.shard, &mut self.common.context(engine, now));
            unload_unused(shard, cx, &mut budget);
            self.reads.lend(number, shard.log_mut());
            shard.flush(cx);
            self.reads.settle(number, shard.log_mut());
        }
        if let Some((number, block)) = engine.effects.writes.last() {
            engine.sealing.note_write(*number, block.seq());
        }
    }

    /// Returns whether a shard has more work. If not, deactivates the shard, or detaches it from
    /// the core if it is moving and has finished its writes.
    fn stays_active(&mut self, engine: &mut EngineContext, number: ShardId, now: Now) -> bool {
        let Some(slot) = self.shards.get_mut(number as usize) else {
            return false;
        };
        let Some(hosted) = slot else {
            return false;
        };
        if hosted.shard.has_work() {
            return true;
        }
        if let Some(to) = hosted.shard.drained_for() {
            self.reads.forget(number);
            let mut cx = self.common.context(engine, now);
            if let Some(parts) = slot.take().map(|hosted| hosted.shard.detach(&mut cx)) {
                hand_out(engine, parts, to);
            }
            return false;
        }
        let (wakeup, load) = (hosted.shard.next_deadline(), hosted.shard.resource_usage());
        hosted.resting = Some((wakeup, load));
        self.wakeups.extend(wakeup.map(|at| (at, number)));
        self.resting_load = self.resting_load.plus(load);
        false
    }

    pub(crate) fn next_deadline(&self) -> Option<u64> {
        let own = [
            self.wakeups.first().map(|(at, _)| *at),
            self.common.limits.next_deadline(),
            self.grace.next_deadline(),
        ];
        own.into_iter()
            .chain(self.active().map(Shard::next_deadline))
            .flatten()
            .min()
    }

    /// Runs the due timers of the core's rate limiters and of its shards.
    pub(crate) fn run_timers(&mut self, engine: &mut EngineContext, now: Now) {
        let limits = &mut self.common.limits;
        limits.publish.release_due(engine, now);
        limits.released.extend(limits.compactor.resume_due(now));
        self.grace.end_if_due(engine, now);
        self.release_throttled(engine, now);
        memory::review_output(engine, now);
        while let Some(&(at, number)) = self.wakeups.first()
            && at <= now.ms
        {
            let attached = self.enter(engine, number, now).is_some();
            if !invariant!(attached, "shard {number} has a wake-up and is not attached") {
                self.wakeups.pop_first();
            }
        }
        let mut budget = TIMERS_PER_TURN;
        self.notify_active(engine, now, |shard, cx| shard.run_timers(cx, &mut budget));
    }

    /// Resumes the subscriptions queued at dispatch rate limiters that have tokens again.
    fn release_throttled(&mut self, engine: &mut EngineContext, now: Now) {
        let mut left = RELEASES_PER_TURN;
        while left > 0
            && let Some(limiter) = self.common.limits.dispatch.pop_due(now)
        {
            while left > 0
                && let Some((topic, sub)) = self.common.limits.dispatch.release(limiter, now)
            {
                left -= 1;
                self.notify(engine, topic.shard, now, |shard, cx| {
                    shard.with_topic(cx, topic, |topic, cx| topic.resume_throttled(cx, sub));
                });
                if engine.work >= POLL_WORK / 2 {
                    left = 0;
                }
            }
            self.common.limits.dispatch.schedule(limiter, now);
        }
    }

    /// Returns the combined resource usage of all shards of this core.
    #[inline]
    pub(crate) fn load(&self) -> ShardResourceUsage {
        self.active()
            .map(Shard::resource_usage)
            .fold(self.resting_load, ShardResourceUsage::plus)
    }

    /// Returns the bytes of the pooled log buffers that no log block uses.
    pub(crate) fn idle_bytes(&self) -> usize {
        self.buffers.as_ref().map_or(0, BufferPool::idle_bytes)
    }

    /// Frees `bytes` of memory: unused log buffers first, then cached log blocks from each shard in
    /// proportion to its cache size.
    pub(crate) fn shrink_caches(&mut self, bytes: usize) {
        let idle = self.buffers.as_ref().map_or(0, |pool| pool.shrink(bytes));
        let bytes = bytes.saturating_sub(idle);
        let all = self.load().cache.max(1) as u128;
        for hosted in self.shards.iter_mut().flatten() {
            // Round each shard's part up, so that the shards together free at least `bytes`.
            let part = (bytes as u128 * hosted.shard.resource_usage().cache as u128).div_ceil(all);
            hosted
                .shard
                .shrink_cache(usize::try_from(part).unwrap_or(usize::MAX));
            if let Some((_, load)) = &mut hosted.resting {
                let before = std::mem::replace(load, hosted.shard.resource_usage());
                self.resting_load = self.resting_load.minus(before).plus(*load);
            }
        }
    }

    /// Returns whether all records appended to the logs are committed and their requests answered,
    /// and no shard is about to leave the core.
    pub(crate) fn is_quiet(&self) -> bool {
        self.attached()
            .all(|(_, shard)| shard.is_quiet() && !shard.is_draining())
    }

    /// Adds the shards' topic, subscription and client counts and their storage statistics to the core's statistics.
    pub(crate) fn add_stats(&self, stats: &mut EngineStats) {
        stats.quota_checks = self.common.quota_checks;
        stats.pending_snapshots = self.common.limits.snapshots.running() as u64;
        for (_, shard) in self.attached() {
            let [topics, subscriptions, producers, consumers] = shard.object_counts();
            stats.topics += topics as u64;
            stats.subscriptions += subscriptions as u64;
            stats.producers += producers as u64;
            stats.consumers += consumers as u64;
            stats.shards.push(shard.stats());
        }
    }

    /// Checks the permit and unacknowledged message accounting of all consumers, and returns each consumer's counts. An
    /// error describes an inconsistency, or an unexplained stall.
    pub(crate) fn audit(&self, engine: &EngineContext) -> Result<Vec<ConsumerPermitStats>, String> {
        let (limits, mut accounts, mut unacked) = (&self.common.limits, Vec::new(), 0);
        for (_, shard) in self.attached() {
            unacked += shard.audit(limits, &mut accounts)?;
        }
        let unwritten = accounts.iter().map(|it| it.unwritten).sum();
        engine.output.audit(accounts.len(), unwritten)?;
        match unacked == limits.unacked.total() {
            true => Ok(accounts),
            false => Err(format!(
                "{unacked} messages are out, the core has counted {}",
                limits.unacked.total()
            )),
        }
    }
}

/// Hands a moving shard that has finished its writes to the runtime for its next core, or drops it
/// if it goes to another broker.
fn hand_out(engine: &mut EngineContext, parts: ShardParts, to: ShardMoveDestination) {
    let number = parts.number();
    match to {
        ShardMoveDestination::Core(core) => {
            engine.routing.depart(number, core);
            engine.effects.detached.push((core, parts));
        }
        ShardMoveDestination::Broker(_) => {
            engine.routing.dismiss(number);
            engine.effects.released.push(number);
            engine.announce_shards();
        }
    }
}
