//! What a consumer has received and not acknowledged: how many messages, and for how long the oldest
//! has waited.
//!
//! No time is stored for an entry. A subscription instead looks at its consumers' oldest entries
//! now and then, just before a delivery or an acknowledgment. An entry that it finds twice has
//! waited since the first look, whatever else has been delivered or acknowledged.

use vela_log::{Position, TopicState};

use super::Subscription;
use super::consumers::Consumer;
use super::dispatcher::Dispatcher;
use crate::base::keys::ConsumerKey;
use crate::base::time::Now;

/// The least time between two looks at a subscription's consumers, in milliseconds.
const LOOK_MS: u64 = 2000;
/// For how long an entry whose redelivery was requested is expected back, in milliseconds.
const RETURN_MS: u64 = 5000;

/// What the last look at a consumer has found.
#[derive(Copy, Clone, Default, Debug)]
pub(super) struct HoldingSample {
    /// Its oldest unacknowledged entry, and a time by which that was its oldest, in milliseconds
    /// since the Unix epoch.
    oldest: Option<(Position, u64)>,
    /// The messages and entries that it had been sent when its oldest entry was last found settled.
    sent: (u64, u64),
    /// When it last requested a redelivery, in milliseconds since the Unix epoch.
    returned_ms: u64,
}

/// Returns since when a consumer has only requested redeliveries, if it has. That is no progress,
/// whichever entries it gets back.
fn circling_since(consumer: &Consumer, now: Now) -> Option<u64> {
    let (_, since) = consumer.holding.oldest?;
    let is_silent = consumer.acked.last_wall_ms(now) <= since;
    (is_silent && consumer.holding.returned_ms >= since).then_some(since)
}

fn last_activity_ms(consumer: &Consumer, now: Now) -> u64 {
    let (sent, acked) = (&consumer.sent, &consumer.acked);
    (sent.last_wall_ms(now).max(acked.last_wall_ms(now))).max(consumer.connected_ms)
}

impl Subscription {
    /// Must be called before messages are delivered or acknowledged.
    #[inline]
    pub(super) fn watch_holdings(&mut self, state: &TopicState, now: Now) {
        if now.ms >= self.next_look_ms {
            self.look_at_holdings(state, now);
        }
    }

    /// Must be called before a consumer's messages are taken back at its request.
    pub(crate) fn note_redelivery(&mut self, state: &TopicState, key: ConsumerKey, now: Now) {
        self.watch_holdings(state, now);
        self.consumers[key].holding.returned_ms = now.wall_ms;
    }

    #[cold]
    fn look_at_holdings(&mut self, state: &TopicState, now: Now) {
        self.next_look_ms = now.ms + LOOK_MS;
        for key in Vec::from_iter(self.consumers.iter().map(|(key, _)| key)) {
            let oldest = self.oldest_held(state, key, now);
            let consumer = &mut self.consumers[key];
            let before = consumer.holding.oldest;
            let is_expected = now.wall_ms < consumer.holding.returned_ms + RETURN_MS;
            if oldest.is_none() && is_expected && circling_since(consumer, now).is_some() {
                continue;
            }
            if oldest.is_none() || (before.is_some() && before != oldest) {
                consumer.holding.sent = (consumer.sent.total(), consumer.sent_entries);
            }
            consumer.holding.oldest = oldest;
        }
    }

    /// Whether this Exclusive or Failover consumer owes an acknowledgment for all that was read. A
    /// reader need not acknowledge, and a consumer with hash ranges is not sent all entries.
    fn holds_all_read(&self, key: ConsumerKey) -> bool {
        matches!(&self.dispatcher, Dispatcher::Single { single, .. } if !single.filters())
            && self.dispatcher.is_served(key)
            && self.cursor.is_some()
            && !self.is_replicator()
    }

    /// Returns a consumer's oldest unacknowledged entry, and a time since which it has been the
    /// oldest, in milliseconds since the Unix epoch.
    pub(super) fn oldest_held(
        &self,
        state: &TopicState,
        key: ConsumerKey,
        now: Now,
    ) -> Option<(Position, u64)> {
        let oldest = if self.holds_all_read(key) {
            let after = self.owed_after(state).max(self.view_mark_delete(state));
            let first = self.acks(state).next_unacked(&state.ledgers, after);
            first.filter(|at| *at <= self.read)?
        } else {
            self.entries.held().oldest_of(key, 1).pop()?
        };
        let consumer = &self.consumers[key];
        let known = consumer.holding.oldest.filter(|(at, _)| *at == oldest);
        let since = (known.map(|(_, since)| since)).or_else(|| circling_since(consumer, now));
        Some((oldest, since.unwrap_or(last_activity_ms(consumer, now))))
    }

    /// Returns the number of messages that a consumer has received and not acknowledged.
    pub(crate) fn unacked_of(&self, state: &TopicState, key: ConsumerKey) -> u64 {
        self.count_unacked(state, key).0
    }

    /// Returns that number, and whether it is an estimate.
    ///
    /// Exclusive and Failover subscriptions keep no record of each delivery. Their number of entries
    /// is exact, and the size of those batches is the average of the deliveries that they are among.
    pub(super) fn count_unacked(&self, state: &TopicState, key: ConsumerKey) -> (u64, bool) {
        if !self.holds_all_read(key) {
            return (self.entries.held().unacked_of(key), false);
        }
        let (acks, consumer) = (self.acks(state), &self.consumers[key]);
        let through = |at| acks.backlog(&state.ledgers, acks.mark_delete().max(at));
        let mut entries = through(self.read).saturating_sub(through(self.owed_after(state)));
        let mut messages = 0;
        for (_, open) in acks.partials().take_while(|(at, _)| *at <= self.read) {
            entries = entries.saturating_sub(1);
            messages += open
                .iter()
                .map(|it| u64::from(it.count_ones()))
                .sum::<u64>();
        }
        let (all, earlier) = (
            (consumer.sent.total(), consumer.sent_entries),
            consumer.holding.sent,
        );
        let recent = (all.0 - earlier.0, all.1 - earlier.1);
        let share = |count: u64, (messages, entries): (u64, u64)| {
            (count as f64 * messages as f64 / entries.max(1) as f64).round() as u64
        };
        let older = entries.saturating_sub(recent.1).min(earlier.1);
        let is_whole = [0, all.1].contains(&entries);
        let is_exact = (is_whole || all.0 == all.1) && consumer.sent_chunks.total() == 0;
        let count = messages + share(entries.min(recent.1), recent) + share(older, earlier);
        (count, !is_exact)
    }

    /// Returns the number of messages that all consumers have received and not acknowledged, and how
    /// many of them are estimated.
    pub(crate) fn unacked(&self, state: &TopicState) -> (u64, u64) {
        let Dispatcher::Single { single, .. } = &self.dispatcher else {
            return (self.entries.held().unacked(), 0);
        };
        let found = single.active().map(|it| self.count_unacked(state, it));
        let (count, is_estimate) = found.unwrap_or_default();
        (count, if is_estimate { count } else { 0 })
    }
}
