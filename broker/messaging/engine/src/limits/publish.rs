//! Publish rate limits of the broker and of resource groups, and the logic that they share with
//! topic-level limits.
//!
//! A publish that has been read is always charged in full and proceeds. If the token balance drops
//! to zero or below, the connection is throttled until the debt is paid. Each throttling of a
//! connection by a limiter is matched by exactly one resume, so a late resume from an earlier burst
//! never clears newer throttling.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use vela_limiter::{Pace, RateLimiter, Reason, SharedBucket, SharedRate};

use super::{NANOS_PER_MS, nanos};
use crate::admin::diagnosis::LimitUsage;
use crate::base::keys::{GroupKey, KeyedSlab};
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::ClientSessionRef;
use crate::metadata::MessageAndByteRate;

/// Maximum number of throttled connections that one rate limiter resumes per millisecond. Their
/// publishes are charged on arrival, so any excess makes the token balance negative.
pub(crate) const RELEASES_PER_TICK: usize = 64;

type SharedPublishLimiter = RateLimiter<Arc<SharedRate>, ClientSessionRef>;

/// Returns the time at which a limiter can resume its next throttled connection, if it has any.
fn deadline<P: Pace>(limiter: &mut RateLimiter<P, ClientSessionRef>, now: Now) -> Option<u64> {
    let wait = limiter.wait(nanos(now))?;
    Some(now.ms + wait.div_ceil(NANOS_PER_MS).max(1))
}

/// Charges a publish to a limiter. If that throttles the connection, returns the time at which
/// [`release`] must be called.
#[inline]
pub(crate) fn charge<P: Pace>(
    limiter: &mut RateLimiter<P, ClientSessionRef>,
    cx: &mut EngineContext,
    (session, reason): (ClientSessionRef, Reason),
    published: MessageAndByteRate,
    now: Now,
) -> Option<u64> {
    let _ticket = limiter.charge(nanos(now), session, published.messages, published.bytes)?;
    cx.throttle_connection(session, reason);
    Some(deadline(limiter, now).unwrap_or(now.ms + 1))
}

/// Resumes up to `most` connections that a publish rate limiter has throttled, as its token balance
/// allows. If others remain, returns the time to call again.
pub(crate) fn release<P: Pace>(
    limiter: &mut RateLimiter<P, ClientSessionRef>,
    cx: &mut EngineContext,
    reason: Reason,
    most: usize,
    now: Now,
) -> Option<u64> {
    for (session, _ticket) in std::iter::from_fn(|| limiter.release(nanos(now))).take(most) {
        cx.unthrottle_connection(session, reason);
    }
    deadline(limiter, now)
}

/// One core's view of the publish rate limiters of the broker and of resource groups.
pub(crate) struct PublishRateLimiters {
    broker: SharedPublishLimiter,
    /// For each resource group: its name, its limiter, and the traffic that this core has charged
    /// to it.
    groups: KeyedSlab<GroupKey, (String, SharedPublishLimiter, MessageAndByteRate)>,
    group_names: BTreeMap<String, GroupKey>,
    /// When to resume throttled connections, in monotonic milliseconds, for a resource group's
    /// limiter or (`None`) the broker's limiter.
    due: BTreeSet<(u64, Option<GroupKey>)>,
}

impl PublishRateLimiters {
    pub(super) fn new(broker: Arc<SharedRate>) -> Self {
        PublishRateLimiters {
            broker: RateLimiter::new(broker),
            groups: KeyedSlab::default(),
            group_names: BTreeMap::new(),
            due: BTreeSet::new(),
        }
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.due.first().map(|(at, _)| *at)
    }

    pub(super) fn groups(&self) -> BTreeMap<String, GroupKey> {
        self.group_names.clone()
    }

    pub(super) fn find_group(&self, name: &str) -> Option<GroupKey> {
        self.group_names.get(name).copied()
    }

    pub(super) fn add_group(&mut self, name: &str, rate: Arc<SharedRate>) -> GroupKey {
        let group = self.groups.insert((
            name.to_owned(),
            RateLimiter::new(rate),
            MessageAndByteRate::default(),
        ));
        self.group_names.insert(name.to_owned(), group);
        group
    }

    pub(super) fn configure_broker(&mut self, cx: &mut EngineContext, now: Now) {
        let messages = cx.settings.broker_publisher_throttling_max_message_rate;
        let bytes = cx.settings.broker_publisher_throttling_max_byte_rate;
        self.broker.shared().set(nanos(now), messages, bytes);
        self.release(cx, None, usize::MAX, now);
    }

    pub(super) fn configure_group(
        &mut self,
        cx: &mut EngineContext,
        group: GroupKey,
        rate: MessageAndByteRate,
        now: Now,
    ) {
        self.groups[group]
            .1
            .shared()
            .set(nanos(now), rate.messages, rate.bytes);
        self.release(cx, Some(group), usize::MAX, now);
    }

    /// Charges a publish to its topic's resource group and to the broker.
    #[inline]
    pub(crate) fn charge(
        &mut self,
        cx: &mut EngineContext,
        session: ClientSessionRef,
        group: Option<GroupKey>,
        published: MessageAndByteRate,
        now: Now,
    ) {
        if let Some(key) = group {
            let charged = &mut self.groups[key].2;
            charged.messages += published.messages;
            charged.bytes += published.bytes;
            let hold = (session, Reason::ResourceGroupRate);
            if let Some(at) = charge(&mut self.groups[key].1, cx, hold, published, now) {
                self.due.insert((at, group));
            }
        }
        let hold = (session, Reason::BrokerRate);
        if let Some(at) = charge(&mut self.broker, cx, hold, published, now) {
            self.due.insert((at, None));
        }
    }

    /// Resumes the throttled connections whose rate limiter has tokens again.
    pub(crate) fn release_due(&mut self, cx: &mut EngineContext, now: Now) {
        while let Some(&(at, group)) = self.due.first()
            && at <= now.ms
        {
            self.due.pop_first();
            self.release(cx, group, RELEASES_PER_TICK, now);
        }
    }

    fn release(&mut self, cx: &mut EngineContext, group: Option<GroupKey>, most: usize, now: Now) {
        let (limiter, reason) = match group {
            Some(key) => (&mut self.groups[key].1, Reason::ResourceGroupRate),
            None => (&mut self.broker, Reason::BrokerRate),
        };
        self.due
            .extend(release(limiter, cx, reason, most, now).map(|at| (at, group)));
    }

    /// Returns the traffic that this core has charged to a resource group, or zero if the group has
    /// no publish rate.
    pub(super) fn charged(&self, group: GroupKey) -> MessageAndByteRate {
        let (_, limiter, charged) = &self.groups[group];
        let rate = limiter.shared();
        match rate.messages.rate() > 0 || rate.bytes.rate() > 0 {
            true => *charged,
            false => MessageAndByteRate::default(),
        }
    }

    pub(crate) fn group_name(&self, group: GroupKey) -> &str {
        &self.groups[group].0
    }

    /// Returns the exhausted publish limit of a resource group, or of the broker if `group` is
    /// `None`, for diagnosis.
    pub(crate) fn usage(&self, group: Option<GroupKey>, now: Now) -> Option<LimitUsage> {
        let rate = group
            .map_or(&self.broker, |key| &self.groups[key].1)
            .shared();
        let level = |bucket: &SharedBucket| Some((bucket.rate(), bucket.balance(nanos(now))?));
        LimitUsage::of_rate(level(&rate.messages), level(&rate.bytes))
    }
}
