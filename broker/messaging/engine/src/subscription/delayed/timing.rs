//! Timers for delayed messages, and limits on how many delayed entries a subscription keeps in
//! memory.

use vela_limiter::{Account, Kind};

use super::queue::LIMIT_BYTES;
use super::{DelayedDeliveryConfig, DelayedDeliveryTracker, DelayedEntryQueue};
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::context::settings::Settings;

/// Maximum duration of a delivery timer in milliseconds, because the wall clock may be adjusted.
const RECHECK_MS: u64 = 60_000;
/// Total number of in-memory delayed entries that the subscriptions of one core share.
const CORE_ENTRIES: usize = 1 << 20;
/// Minimum limit on each subscription's in-memory delayed entries while memory is available.
const LEAST: usize = 256;
/// Lower and upper bounds on a subscription's limit of in-memory delayed entries, once the broker's
/// dispatch state (such as pending acks and delayed entries) exceeds its share of memory.
const SHARE_MIN: usize = 32;
const SHARE_MAX: usize = 4096;
/// The broker's dispatch state, such as pending acks and delayed entries, may use
/// `1 / MEMORY_PARTS` of its working memory.
const MEMORY_PARTS: u64 = 8;
/// The broker's dispatch state, such as pending acks and delayed entries, may use `1 / SHORT_PARTS`
/// of the working memory while memory [is short](is_short).
const SHORT_PARTS: u64 = 64;

#[inline]
fn holds_little(account: &Account) -> bool {
    account.held(Kind::Deliveries) <= account.working_size() / SHORT_PARTS
}

/// Returns whether delayed entries must release memory: buffers can hardly shrink further, and the
/// next step would be to reject clients.
pub(crate) fn is_short(account: &Account) -> bool {
    let state = account.needed().saturating_sub(account.held(Kind::Buffers));
    !holds_little(account) && state + account.headroom() / 2 >= account.tight_mark()
}

/// Returns how many delayed entries one subscription may keep in memory: its share of
/// [`CORE_ENTRIES`], given the number of subscriptions with delayed messages.
pub(crate) fn limit(subscriptions: usize, settings: &Settings) -> usize {
    let share = CORE_ENTRIES / subscriptions.max(1);
    share
        .max(LEAST)
        .min(settings.delayed_delivery_max_entries_in_memory as usize)
}

impl DelayedDeliveryTracker {
    /// Returns `rule` with its entry limit adjusted to the available memory. `subscriptions` is the
    /// number of subscriptions with delayed messages.
    #[inline]
    pub(crate) fn within_memory(
        &self,
        rule: DelayedDeliveryConfig,
        cx: &EngineContext,
        subscriptions: usize,
    ) -> DelayedDeliveryConfig {
        match holds_little(&cx.account) {
            true => rule,
            false => self.within_share(rule, cx, subscriptions),
        }
    }

    /// Lowers the limit on in-memory delayed entries while the state of message deliveries exceeds
    /// its share of memory. The subscriptions' queues halve with each dispatch pass until they have
    /// equal shares.
    fn within_share(
        &self,
        rule: DelayedDeliveryConfig,
        cx: &EngineContext,
        subscriptions: usize,
    ) -> DelayedDeliveryConfig {
        let (account, is_short) = (&cx.account, is_short(&cx.account));
        let share = |parts: u64| {
            let of_core = account.working_size() / parts / u64::from(cx.cores.max(1));
            (of_core as usize / subscriptions.max(1) / LIMIT_BYTES).clamp(SHARE_MIN, SHARE_MAX)
        };
        let most = if is_short {
            share(SHORT_PARTS)
        } else if account.held(Kind::Deliveries) > account.working_size() / MEMORY_PARTS {
            share(MEMORY_PARTS).max(self.queue().map_or(0, DelayedEntryQueue::used) / 2)
        } else {
            rule.limit
        };
        let limit = rule.limit.min(most);
        DelayedDeliveryConfig {
            limit,
            is_short,
            ..rule
        }
    }

    /// Returns whether, after a dispatch pass with `rule`, another pass could free memory of
    /// delayed entries if memory [becomes short](is_short).
    #[inline]
    pub(crate) fn could_give_way(&self, rule: &DelayedDeliveryConfig) -> bool {
        !self.is_empty() && !rule.is_short
    }

    /// Returns when the next messages may be due, in monotonic milliseconds.
    #[inline]
    pub(crate) fn deadline(&self, rule: &DelayedDeliveryConfig, now: Now) -> Option<u64> {
        let at = rule.check_time(self.active.as_ref()?.next_work(rule)?);
        let ahead = at.saturating_sub(now.wall_ms).clamp(1, RECHECK_MS);
        Some(now.ms.saturating_add(ahead))
    }

    /// Records the deadline of the subscription's timer, and returns the previous one.
    #[inline]
    pub(crate) fn replace_timer(&mut self, at: Option<u64>) -> Option<u64> {
        std::mem::replace(&mut self.timer, at)
    }
}
