//! When a subscription has to be polled for its delayed messages, and how many delivery times it keeps in memory.

use vela_limiter::{Account, Kind};

use super::queue::LIMIT_BYTES;
use super::{Delayed, Queue, Rule};
use crate::context::Context;
use crate::settings::Settings;
use crate::time::Now;

/// The wall clock may be set, so a timer for a delivery time runs at most this long, milliseconds.
const RECHECK_MS: u64 = 60_000;
/// The sum of the limits of a core's subscriptions.
const CORE_ENTRIES: usize = 1 << 20;
/// What each subscription may keep while there is memory.
const LEAST: usize = 256;
/// The bounds of a subscription's share, once deliveries take more than their part of the memory.
const SHARE_MIN: usize = 32;
const SHARE_MAX: usize = 4096;
/// Their part is one in this many of the working size.
const MEMORY_PARTS: u64 = 8;
/// The same while memory [is short](is_short).
const SHORT_PARTS: u64 = 64;

#[inline]
fn holds_little(account: &Account) -> bool {
    account.held(Kind::Deliveries) <= account.working_size() / SHORT_PARTS
}

/// Whether delayed entries have to give way: buffers have nearly nothing left to give, and refusals come next.
pub(crate) fn is_short(account: &Account) -> bool {
    let state = account.needed().saturating_sub(account.held(Kind::Buffers));
    !holds_little(account) && state + account.headroom() / 2 >= account.tight_mark()
}

/// The share of [`CORE_ENTRIES`] of one among so many subscriptions with delayed messages.
pub(crate) fn limit(subscriptions: usize, settings: &Settings) -> usize {
    let share = CORE_ENTRIES / subscriptions.max(1);
    share
        .max(LEAST)
        .min(settings.delayed_delivery_max_entries_in_memory as usize)
}

impl Delayed {
    /// The rule for one pass of one among so many `subscriptions` with delayed messages.
    #[inline]
    pub(crate) fn within_memory(&self, rule: Rule, cx: &Context, subscriptions: usize) -> Rule {
        match holds_little(&cx.account) {
            true => rule,
            false => self.within_share(rule, cx, subscriptions),
        }
    }

    /// Beyond their part of the memory, queues halve with each pass until they have equal shares of it.
    fn within_share(&self, rule: Rule, cx: &Context, subscriptions: usize) -> Rule {
        let (account, is_short) = (&cx.account, is_short(&cx.account));
        let share = |parts: u64| {
            let of_core = account.working_size() / parts / u64::from(cx.cores.max(1));
            (of_core as usize / subscriptions.max(1) / LIMIT_BYTES).clamp(SHARE_MIN, SHARE_MAX)
        };
        let most = if is_short {
            share(SHORT_PARTS)
        } else if account.held(Kind::Deliveries) > account.working_size() / MEMORY_PARTS {
            share(MEMORY_PARTS).max(self.queue().map_or(0, Queue::used) / 2)
        } else {
            rule.limit
        };
        let limit = rule.limit.min(most);
        Rule {
            limit,
            is_short,
            ..rule
        }
    }

    /// After a pass with this rule: whether another one would free memory once that [is short](is_short).
    #[inline]
    pub(crate) fn could_give_way(&self, rule: &Rule) -> bool {
        !self.is_empty() && !rule.is_short
    }

    /// When the next messages may be due, monotonic milliseconds.
    #[inline]
    pub(crate) fn deadline(&self, rule: &Rule, now: Now) -> Option<u64> {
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
