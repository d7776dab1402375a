//! The limits that the shards of a core share: rates of the broker and of resource groups, unacknowledged messages, and
//! the background work that may run at once.

mod compactor;
mod dispatch;
mod limiter;
mod publish;
mod subscribes;
mod wanted;

use std::collections::BTreeSet;
use std::sync::Arc;

use vela_base::rates::RateLimiterProvider;

pub(crate) use self::compactor::CompactionScheduler;
pub(crate) use self::dispatch::DispatchRateLimiters;
pub(crate) use self::publish::{PublishRateLimiters, RELEASES_PER_TICK, charge, release};
use self::subscribes::SubscribeRateLimiter;
use self::wanted::ReplicatorCursorReadWaitQueue;
use crate::admin::{RemoteResourceGroupUsage, ResourceGroupUsage};
use crate::base::keys::{GroupKey, SubscriptionKey, TopicKey};
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::subscription::throttle::DispatchLimiterKey;
use crate::subscription::unacked::PerCoreUnackedCounter;

const NANOS_PER_MS: u64 = 1_000_000;

/// Returns the monotonic time in nanoseconds, the unit of the rate limiters.
pub(crate) fn nanos(now: Now) -> u64 {
    now.ms.saturating_mul(NANOS_PER_MS)
}

/// Counts the background jobs of one kind, such as expiry searches, that run on a core.
#[derive(Default, Debug)]
pub(crate) struct RunningJobCounter(Arc<()>);

/// An RAII guard that counts one running job. Dropping it decrements the count, so a job deleted
/// with its topic cannot leak.
#[derive(Debug)]
pub(crate) struct RunningJobGuard {
    _counted: Arc<()>,
}

impl RunningJobCounter {
    pub(crate) fn running(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }

    pub(crate) fn begin(&self) -> RunningJobGuard {
        let _counted = Arc::clone(&self.0);
        RunningJobGuard { _counted }
    }
}

pub(crate) struct PerCoreLimiters {
    rates: Arc<dyn RateLimiterProvider>,
    pub(crate) publish: PublishRateLimiters,
    pub(crate) dispatch: DispatchRateLimiters,
    pub(crate) subscribes: SubscribeRateLimiter,
    pub(crate) unacked: PerCoreUnackedCounter,
    pub(crate) compactor: CompactionScheduler,
    pub(crate) wanted: ReplicatorCursorReadWaitQueue,
    /// Number of subscriptions that have a timer for delayed messages. These subscriptions share
    /// the memory for delivery times.
    pub(crate) delayed_subscriptions: usize,
    /// Subscriptions whose next dispatch pass frees the memory that tracks their delayed entries,
    /// if memory is short by then.
    pub(crate) dispensable: BTreeSet<(TopicKey, SubscriptionKey)>,
    /// Whether memory was [under pressure](crate::subscription::memory::is_pressed) at the last
    /// check.
    pub(crate) is_memory_pressed: bool,
    pub(crate) expiry_searches: RunningJobCounter,
    pub(crate) quota_searches: RunningJobCounter,
    pub(crate) deletions: RunningJobCounter,
    pub(crate) snapshots: RunningJobCounter,
    /// Topics of any shard that are no longer blocked by a limit. They are polled before the event
    /// loop iteration ends.
    pub(crate) released: Vec<TopicKey>,
}

impl PerCoreLimiters {
    pub(crate) fn new(rates: Arc<dyn RateLimiterProvider>) -> Self {
        PerCoreLimiters {
            publish: PublishRateLimiters::new(rates.broker()),
            rates,
            dispatch: DispatchRateLimiters::default(),
            subscribes: SubscribeRateLimiter::default(),
            unacked: PerCoreUnackedCounter::default(),
            compactor: CompactionScheduler::default(),
            wanted: ReplicatorCursorReadWaitQueue::default(),
            delayed_subscriptions: 0,
            dispensable: BTreeSet::new(),
            is_memory_pressed: false,
            expiry_searches: RunningJobCounter::default(),
            quota_searches: RunningJobCounter::default(),
            deletions: RunningJobCounter::default(),
            snapshots: RunningJobCounter::default(),
            released: Vec::new(),
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<u64> {
        let deadlines = [
            self.publish.next_deadline(),
            self.dispatch.next_deadline(),
            self.compactor.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Applies the rate limits of the broker and of resource groups. Raising a rate resumes its
    /// throttled connections immediately.
    pub(crate) fn configure(&mut self, cx: &mut EngineContext, now: Now) {
        self.publish.configure_broker(cx, now);
        let (limit, shared) = (
            cx.settings.dispatch_throttling_rate,
            self.rates.dispatch(None),
        );
        self.dispatch
            .set_shared(DispatchLimiterKey::Broker, limit, shared, now);
        for (name, group) in self.publish.groups() {
            self.configure_group(cx, &name, group, now);
        }
        self.release_unacked();
    }

    /// Returns the key of a resource group, registering the group on this core if it is new.
    pub(crate) fn group(&mut self, cx: &mut EngineContext, name: &str, now: Now) -> GroupKey {
        self.publish.find_group(name).unwrap_or_else(|| {
            let group = self.publish.add_group(name, self.rates.group(name));
            self.configure_group(cx, name, group, now);
            group
        })
    }

    fn configure_group(&mut self, cx: &mut EngineContext, name: &str, group: GroupKey, now: Now) {
        let rates = cx.metadata.resource_group(name).unwrap_or_default();
        self.publish.configure_group(cx, group, rates.publish, now);
        let shared = self.rates.dispatch(Some(name));
        self.dispatch.set_shared(
            DispatchLimiterKey::Group(group),
            rates.dispatch,
            shared,
            now,
        );
    }

    /// Returns the usage counters of the resource groups whose rate limits this core has used.
    pub(crate) fn group_usage(&self) -> Vec<(String, ResourceGroupUsage)> {
        let groups = self.publish.groups().into_iter().map(|(name, key)| {
            let (published, sent) = (self.publish.charged(key), self.dispatch.charged(key));
            (
                name,
                [
                    published.messages,
                    published.bytes,
                    sent.messages,
                    sent.bytes,
                ],
            )
        });
        groups
            .filter(|(_, usage)| *usage != ResourceGroupUsage::default())
            .collect()
    }

    /// Deducts other brokers' usage from a resource group's rate limiter tokens, but always leaves
    /// this broker an equal share of the rate.
    pub(crate) fn charge_group(&self, charge: &RemoteResourceGroupUsage, now: Now) {
        let (publish, dispatch) = (
            self.rates.group(&charge.group),
            self.rates.dispatch(Some(&charge.group)),
        );
        let buckets = [
            &publish.messages,
            &publish.bytes,
            &dispatch.messages,
            &dispatch.bytes,
        ];
        for ((bucket, used), others) in buckets.into_iter().zip(charge.used).zip(charge.brokers) {
            let all = bucket.rate().saturating_mul(charge.span_ms);
            let most = all.saturating_mul(others).div_ceil(1000 * (others + 1));
            bucket.consume(nanos(now), used.min(most));
        }
    }

    /// Resumes the topics whose subscriptions were blocked by the broker's limit on unacknowledged
    /// messages.
    pub(crate) fn release_unacked(&mut self) {
        self.released.extend(self.unacked.stopped());
    }
}
