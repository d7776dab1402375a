//! Computes the expected value of each gauge, and compares it with the reported one.

use vela_engine::admin::{
    AdminResponse, BacklogQuotaStats, CompactionStats, ConsumerStats, CursorStats,
    DispatchRateScope, DispatchThrottleStats, ExceededDispatchRate, InternalStats, LedgerStats,
    MetricValues, ProducerStats, ReplicatorStats, SubscriptionStats, TopicMetrics, TopicStats,
};
use vela_log::TopicState;

use super::*;

/// Sorts all fields of a struct into four groups, so that a new field does not compile until it is in one of them.
/// - `gauges` have the given values.
/// - `rates` are 0 when nothing has happened for minutes.
/// - `below` become variables, and the compiler warns of one that is not used.
/// - `others` do not follow from the state: counters, times of events, and what clients have said of themselves.
macro_rules! fields {
    ($check:expr, $name:ident = $value:expr;
     gauges: $($gauge:ident = $right:expr),*; rates: $($rate:ident)*; below: $($below:ident)*; others: $($other:ident)*) => {
        let value = $value;
        let $name { $($gauge: _,)* $($rate: _,)* $($below,)* $($other: _,)* } = value;
        $(assert_eq!(value.$gauge, $right, "{}: {} of {value:?}", $check.when, stringify!($gauge));)*
        $(assert!(!$check.at_rest || is_zero(value.$rate), "{}: {} of {value:?}", $check.when, stringify!($rate));)*
    };
}

// This module is declared after the macro because it uses it.
mod transactions;

fn is_zero<T: Default + PartialEq>(value: T) -> bool {
    value == T::default()
}

struct Check<'a> {
    run: &'a Run,
    log: TopicState,
    /// The entries and the bytes of the compacted view.
    view: Option<(u64, u64)>,
    /// The entries that are not trimmed.
    stored: Vec<Position>,
    when: &'a str,
    at_rest: bool,
}

/// The unacknowledged entries of a subscription, each with its messages that are not reserved.
type Backlog = BTreeMap<Position, i64>;

/// Returns the topic's metrics and statistics. The metrics are fetched first, because the reads for
/// the statistics trigger a dispatch pass.
fn metrics_and_statistics(run: &mut Run, when: &str) -> (TopicMetrics, TopicStats) {
    let scrape = |run: &mut Run| {
        let (home, _) = run.world.home(&run.topic);
        let mut topics = crate::metrics::page(&mut run.world, home)
            .topics
            .into_iter();
        topics.find(|it| it.name.as_str() == run.topic)
    };
    // The age of a backlog that is on the disk is known from the second scrape on.
    scrape(run);
    let before = scrape(run);
    let request = TopicRequest::Stats { oldest: true };
    let Some(AdminResponse::Stats(stats)) = run.world.ask(&run.topic, request) else {
        panic!("{when}: no statistics");
    };
    let mut metrics = before.unwrap();
    for (index, each) in metrics.subscriptions.iter_mut().enumerate() {
        // A dispatch pass before the statistics response has dropped acknowledged delayed entries,
        // so scrape the metrics again.
        if each.values.delayed_memory > stats.subscriptions[&each.name].delayed_memory {
            let after = scrape(run).unwrap();
            each.values.delayed_memory = after.subscriptions[index].values.delayed_memory;
        }
    }
    (metrics, *stats)
}

/// Compares the statistics, the internal statistics and the metrics of the topic with their right values.
pub(super) fn all(run: &mut Run, when: &str, at_rest: bool) {
    run.settle();
    transactions::coordinator(run, when, at_rest);
    let (metrics, stats) = metrics_and_statistics(run, when);
    let internal = run.world.internal_stats(&run.topic);
    let joined = transactions::describe(run);
    let (views, topics): (Vec<_>, Vec<_>) = run
        .world
        .logged_beside(&run.topic)
        .partition(|it| it.name.starts_with("compacted/"));
    let log = topics.into_iter().find(|it| it.name == run.topic).unwrap();
    let view = log.attributes.topic().view.map(|stored| {
        let mut ledgers = views.iter().flat_map(|it| it.ledgers.ledgers());
        let view = ledgers.find(|it| it.id == stored.ledger).unwrap();
        (view.entries as u64, view.kept_bytes())
    });
    let stored = run
        .sent
        .keys()
        .copied()
        .filter(|at| log.ledgers.contains(*at))
        .collect();
    let check = Check {
        run,
        log,
        view,
        stored,
        when,
        at_rest,
    };
    check.topic(&stats, &internal);
    check.own_metrics(&metrics, &stats);
    check.participant(&joined);
    check.internal(&internal);
    let names = metrics.subscriptions.iter().map(|it| &it.name);
    assert!(names.eq(stats.subscriptions.keys()), "{when}");
    for each in &metrics.subscriptions {
        let (sub, cursor) = (
            &stats.subscriptions[&each.name],
            &internal.cursors[&each.name],
        );
        let backlog = check.backlog(&each.name, cursor);
        check.subscription(&each.name, sub, &backlog, cursor.read);
        check.cursor(cursor, sub, &backlog);
        let mut values = each.values.clone();
        values.add(metrics.own.as_ref().unwrap());
        check.metrics(&values, &stats, sub);
    }
}

impl Check<'_> {
    fn backlog(&self, name: &str, shown: &CursorStats) -> Backlog {
        let cursor = self.log.cursors.iter().find(|(_, it)| it.name == name);
        let open = |at: Position| {
            let all = self.run.sent[&at].messages;
            let Some((number, cursor)) = cursor else {
                // A reader's cursor is not in the log.
                let in_range = shown.ranges.iter().any(|it| (it.0..=it.1).contains(&at));
                return (at > shown.mark_delete && !in_range).then_some((at, all));
            };
            let transactions = self.log.transactions.iter();
            let reserved = transactions.flat_map(|it| it.participant.reservations(*number, at));
            let sets = reserved
                .map(|(_, it)| &it.ack_set[..])
                .chain(cursor.acks.ack_set(at));
            let left = sets.fold(all, |left, set| left & set.first().unwrap_or(&0));
            (!cursor.acks.is_acked(at)).then_some((at, left))
        };
        self.stored.iter().copied().filter_map(open).collect()
    }

    fn topic(&self, stats: &TopicStats, internal: &InternalStats) {
        let (run, when) = (self.run, self.when);
        let cursors = || self.log.cursors.values();
        let backlogs = cursors().map(|it| {
            self.stored
                .iter()
                .filter(|at| !it.acks.is_acked(**at))
                .count()
        });
        let offloaded = internal.ledgers.iter().filter(|it| it.offloaded);
        fields! { self, TopicStats = stats;
            gauges: backlog_size = ENTRY_BYTES * backlogs.max().unwrap_or(0) as u64,
                storage_size = ENTRY_BYTES * self.stored.len() as u64,
                deduplication = run.world.config.settings.policies.deduplication,
                created_ms = self.log.created_ms, offloaded_size = offloaded.map(|it| it.bytes).sum::<u64>(), owner = None,
                waiting_publishers = run.producers.values().filter(|it| !it.is_ready).count() as u64,
                epoch = run.producers.values().any(|it| it.name == WAITER && it.is_ready).then_some(0);
            rates: rate_in throughput_in drop_rate;
            below: quota publishers replicators transactions subscriptions compaction;
            others: messages_in bytes_in messages_out bytes_out rate_limited discarded last_publish_ms chunked
        }
        self.producers(publishers, replicators);
        assert_eq!(transactions.open, u64::from(run.txn.is_some()), "{when}");
        let durable = subscriptions.values().filter(|it| it.durable);
        assert_eq!(durable.count(), cursors().count(), "{when}");
        self.compaction(compaction.as_deref());
        self.quota(quota);
    }

    fn producers(
        &self,
        publishers: &[ProducerStats],
        replicators: &BTreeMap<String, ReplicatorStats>,
    ) {
        let ready = self.run.producers.iter().filter(|(_, it)| it.is_ready);
        let (remote, local): (Vec<_>, Vec<_>) = ready.partition(|(_, it)| it.name == REPLICATOR);
        assert_eq!(
            (publishers.len(), replicators.len()),
            (local.len(), remote.len()),
            "{}",
            self.when
        );
        for (stats, (id, own)) in publishers.iter().zip(local) {
            fields! { self, ProducerStats = stats;
                gauges: id = *id, name = own.name, connected_ms = own.connected_ms,
                    access_mode = if own.name == WAITER { "WaitForExclusive" } else { "Shared" };
                rates: rate_in throughput_in drop_rate chunk_rate; below: ; others: session peer user_named metadata
            }
        }
        for stats in replicators.values() {
            fields! { self, ReplicatorStats = stats;
                gauges: ; rates: rate_in throughput_in; below: ; others: messages_in bytes_in connection outbound
            }
        }
    }

    fn compaction(&self, stats: Option<&CompactionStats>) {
        let (entries, bytes) = self.view.unwrap_or_default();
        fields! { self, CompactionStats = stats.copied().unwrap_or_default();
            gauges: entries = entries, bytes = bytes; rates: read_throughput write_throughput writes; below: ;
            others: succeeded failed removed duration_ms last_removed last_duration_ms last_succeeded_ms last_failed_ms
        }
    }

    /// Checks the dispatch throttling statistics. A wait ends only when the rate limiter next
    /// serves its queue, even if the entries were removed earlier.
    fn throttle(&self, stats: &DispatchThrottleStats, is_starved: bool) {
        fields! { self, DispatchThrottleStats = stats; gauges: ; rates: held; below: ; others: events }
        let Some(held) = stats.held else {
            return assert!(!is_starved, "{}: waits for no rate", self.when);
        };
        assert!(self.run.has_rate, "{}: {held}", self.when);
        fields! { self, ExceededDispatchRate = held;
            gauges: level = DispatchRateScope::Subscription, bytes = false, limit = DISPATCH_RATE, period_seconds = 1;
            rates: ; below: ; others: since_ms
        }
    }

    /// Checks the topic's metrics that are omitted from aggregated sums.
    fn own_metrics(&self, metrics: &TopicMetrics, stats: &TopicStats) {
        let (own, when) = (metrics.own.as_ref().unwrap(), self.when);
        self.compaction(own.compaction.as_deref());
        own.quota.iter().for_each(|it| self.quota(it));
        let shown = metrics
            .producers
            .iter()
            .map(|it| (it.id, it.values.rate_in, it.values.throughput_in));
        let right = stats
            .publishers
            .iter()
            .map(|it| (it.id, it.rate_in, it.throughput_in));
        assert!(shown.eq(right), "{when}");
        for (each, sub) in metrics
            .subscriptions
            .iter()
            .zip(stats.subscriptions.values())
        {
            let shown = each
                .consumers
                .iter()
                .map(|it| (it.values.permits, it.values.unacked, it.values.blocked > 0));
            let right = sub
                .consumers
                .iter()
                .map(|it| (it.permits, it.unacked, it.blocked));
            assert!(shown.eq(right), "{when}");
        }
    }

    fn quota(&self, quota: &BacklogQuotaStats) {
        let (run, when) = (self.run, self.when);
        fields! { self, BacklogQuotaStats = quota;
            gauges: limit_bytes = (run.quota == Some(BacklogQuotaKind::Size)).then_some(QUOTA_BYTES),
                limit_seconds = (run.quota == Some(BacklogQuotaKind::Age)).then_some(QUOTA_SECONDS);
            rates: ; below: exceeded oldest; others: evictions evicted_entries
        }
        let slowest = self
            .log
            .cursors
            .values()
            .filter(|it| it.name != "__compaction")
            .map(|it| it.acks.mark_delete())
            .min();
        let slowest = slowest.unwrap_or(Position::LATEST);
        let kept = Vec::from_iter(self.stored.iter().filter(|at| **at > slowest));
        let (actual, bytes) = (
            exceeded.as_ref().map(|it| it.actual),
            ENTRY_BYTES * kept.len() as u64,
        );
        if let (Some(BacklogQuotaKind::Age), Some(first)) = (run.quota, kept.first()) {
            // The age is that of the last check, but no quota stays exceeded by entries that are gone.
            let age_ms = run.world.now.wall_ms - run.sent[first].published_ms;
            assert!(actual.is_none() || age_ms >= 1000 * QUOTA_SECONDS, "{when}");
        } else {
            let right = quota
                .limit_bytes
                .filter(|limit| bytes >= *limit)
                .map(|_| bytes);
            assert_eq!((actual, oldest), (right, &None), "{when}");
        }
    }

    fn internal(&self, stats: &InternalStats) {
        let (count, when) = (self.stored.len() as u64, self.when);
        fields! { self, InternalStats = stats;
            gauges: entries = count, bytes = ENTRY_BYTES * count, pending = 0, terminated = false,
                last_confirmed = self.log.ledgers.current().map(|it| it.last()), properties = BTreeMap::new();
            rates: ; below: ledgers cursors compacted; others: entries_added
        }
        for ledger in ledgers {
            let count = self
                .stored
                .iter()
                .filter(|at| at.ledger == ledger.id)
                .count() as u64;
            fields! { self, LedgerStats = ledger;
                gauges: entries = ledger.first + count as i64, bytes = ENTRY_BYTES * count;
                rates: ; below: id offloaded; others: first opened_ms
            }
            let logged = self.log.ledgers.ledgers().find(|it| it.id == *id).unwrap();
            let may_leave = (1..=self.run.offloaded_ms).contains(&logged.closed_ms);
            assert!(!offloaded || may_leave, "{when}: {ledger:?}");
        }
        for cursor in self.log.cursors.values() {
            let shown = &cursors[&cursor.name];
            assert_eq!(shown.mark_delete, cursor.acks.mark_delete(), "{when}");
            assert_eq!(shown.ranges, Vec::from_iter(cursor.acks.ranges()), "{when}");
        }
        let view = compacted.as_ref().map(|it| (it.entries as u64, it.bytes));
        assert_eq!(view, self.view, "{when}");
    }

    fn cursor(&self, stats: &CursorStats, sub: &SubscriptionStats, backlog: &Backlog) {
        fields! { self, CursorStats = stats;
            gauges: active = !sub.consumers.is_empty(), replay = sub.in_replay > 0, ranges_total = sub.ack_ranges,
                partials_total = stats.partials.len() as u64,
                consumed = (self.stored.len() - backlog.len()) as u64;
            rates: ; below: mark_delete read since_first_unacked ranges waiting partials; others:
        }
        assert!(
            partials.iter().all(|(at, _)| at > mark_delete),
            "{}",
            self.when
        );
        let between = self
            .stored
            .iter()
            .filter(|at| mark_delete < *at && *at < read);
        assert_eq!(
            *since_first_unacked,
            between.count() as u64 + 1,
            "{}",
            self.when
        );
        assert_eq!(ranges.len() as u64, sub.ack_ranges, "{}", self.when);
        let has_unread = self.run.txn.is_none() && backlog.range(read..).next().is_some();
        assert!(!waiting || (stats.active && !has_unread), "{}", self.when);
    }

    /// Checks a subscription's statistics. `read` is the first entry that dispatch has not seen.
    fn subscription(
        &self,
        name: &str,
        stats: &SubscriptionStats,
        backlog: &Backlog,
        read: Position,
    ) {
        let (run, when) = (self.run, format!("{}, {name}", self.when));
        let own = || {
            run.consumers
                .iter()
                .filter(|(_, it)| it.subscription == name)
        };
        let is_acked = |at: &Position| !backlog.contains_key(at);
        let ends_range = |at: &&Position| {
            let next = Position::new(at.ledger, at.entry + 1);
            is_acked(at) && !(is_acked(&next) && self.stored.contains(&next))
        };
        fields! { self, SubscriptionStats = stats;
            gauges: backlog = backlog.len() as u64, backlog_size = ENTRY_BYTES * backlog.len() as u64,
                oldest_ms = backlog.keys().next().map_or(-1, |at| run.sent[at].published_ms as i64),
                ack_ranges = self.stored.iter().skip_while(|at| is_acked(at)).filter(ends_range).count() as u64,
                unacked = stats.consumers.iter().map(|it| it.unacked).sum::<u64>(),
                active_consumer = own().find(|(_, it)| it.is_active).map(|(id, _)| id.to_string()),
                replicated = false, durable = name != READER;
            rates: drop_rate rate_out throughput_out redeliver_rate ack_rate chunk_rate expire_rate expired_lately;
            below: delayed delayed_memory in_replay blocked consumers throttle unacked_estimated;
            others: kind filtered allow_out_of_order key_shared_mode properties messages_out bytes_out expired
                last_expired_ms last_consumed_ms last_acked_ms last_flow_ms last_advanced_ms
        }
        assert_eq!(consumers.len(), own().count(), "{when}");
        let is_estimate = *unacked_estimated > 0;
        assert!(!is_estimate || name == "failover", "{when}");
        (consumers.iter()).for_each(|it| self.consumer(it, backlog, read, is_estimate));
        self.blocked(name, *blocked, stats.unacked, 2 * MAX_UNACKED);
        let has_unread = run.txn.is_none() && backlog.range(read..).next().is_some();
        let is_ready = !blocked && consumers.iter().any(|it| it.permits > 0 && !it.blocked);
        self.throttle(throttle, name == "shared" && has_unread && is_ready);
        let waiting = backlog.range(..read).filter(|(at, left)| {
            name != "failover" && **left != 0 && own().all(|(_, it)| !it.held.contains(at))
        });
        let (early, due): (Vec<_>, Vec<_>) =
            waiting.partition(|(at, _)| run.sent[at].due_ms > run.world.now.wall_ms);
        // An entry returned by a transaction abort counts as a redelivery until dispatch has read
        // its delivery time.
        let least = early
            .iter()
            .filter(|(at, _)| !run.given_back.contains(at))
            .count() as u64;
        let (early, due) = (early.len() as u64, due.len() as u64);
        assert_eq!(delayed + in_replay, early + due, "{when}: {stats:?}");
        // Due entries that did not fit in memory count as delayed until the others are dispatched.
        let room = run
            .world
            .config
            .settings
            .delayed_delivery_max_entries_in_memory;
        // A reader's trimmed entries occupy memory until dispatch reaches them.
        let trimmed = run.sent.len() - self.stored.len();
        let hidden = if name == READER { trimmed as u64 } else { 0 };
        let is_full = in_replay + hidden > 0 && run.sent.len() > room as usize;
        assert!(
            (least..=early).contains(delayed) || (*delayed > early && is_full),
            "{when}: {early}, {stats:?}"
        );
        assert!(*delayed_memory == 0 || !consumers.is_empty(), "{when}");
    }

    fn consumer(
        &self,
        stats: &ConsumerStats,
        backlog: &Backlog,
        read: Position,
        is_estimate: bool,
    ) {
        fields! { self, ConsumerStats = stats;
            gauges: ; rates: rate_out throughput_out redeliver_rate ack_rate chunk_rate;
            below: name permits unacked blocked draining key_ranges drains;
            others: session peer metadata messages_out bytes_out messages_per_entry drained
                connected_ms first_sent_ms last_consumed_ms last_acked_ms first_flow_ms last_flow_ms
        }
        let (own, when) = (&self.run.consumers[&name.parse().unwrap()], self.when);
        let count = |set: &i64| u64::from(set.count_ones());
        let held: u64 = own
            .held
            .iter()
            .filter_map(|at| backlog.get(at))
            .map(count)
            .sum();
        let trimmed = own.held.iter().filter(|at| !self.stored.contains(at));
        let right = match own.subscription {
            "failover" if !own.is_active => 0..=0,
            "failover" => self.unacked_of_failover(&own.held, backlog, read, is_estimate),
            // A reader holds entries of a trimmed ledger until it acknowledges them.
            READER => {
                held..=held
                    + trimmed
                        .map(|at| count(&self.run.sent[at].messages))
                        .sum::<u64>()
            }
            _ => held..=held,
        };
        assert!(right.contains(unacked), "{when}: {right:?}, {stats:?}");
        self.blocked(own.subscription, *blocked, *unacked, MAX_UNACKED);
        // Permits that a blocked consumer grants are held back and not reported.
        let least = if *blocked {
            i64::MIN
        } else {
            own.permits - own.left_out
        };
        assert!((least..=own.permits).contains(permits), "{when}: {stats:?}");
        assert_eq!(
            [key_ranges.is_some(), *drains],
            [own.subscription == "keyed"; 2],
            "{when}"
        );
        assert!(
            draining.iter().map(|it| u64::from(it.1)).sum::<u64>() <= held,
            "{when}"
        );
    }

    /// Any redelivery takes back all entries from `read` on. The others count in full, even if a
    /// transaction has reserved their messages.
    fn unacked_of_failover(
        &self,
        held: &[Position],
        backlog: &Backlog,
        read: Position,
        is_estimate: bool,
    ) -> std::ops::RangeInclusive<u64> {
        let size = |at| u64::from(self.run.sent[at].messages.count_ones());
        let entries = || backlog.range(..read);
        if is_estimate {
            return 1..=entries().count() as u64
                * self.run.sent.keys().map(size).max().unwrap_or(0);
        }
        let own = entries().filter(|(at, _)| held.contains(at));
        own.map(|(_, left)| u64::from(left.count_ones())).sum()
            ..=entries().map(|(at, _)| size(at)).sum()
    }

    /// Checks a `blocked` flag against the unacked count. Between half the limit and the limit,
    /// either value is valid.
    fn blocked(&self, subscription: &str, blocked: bool, unacked: u64, limit: u64) {
        let is_right = if subscription == "failover" {
            !blocked
        } else if blocked {
            unacked >= limit / 2
        } else {
            unacked < limit
        };
        assert!(is_right, "{}: {blocked} at {unacked} of {limit}", self.when);
    }

    /// Checks the summed metrics of a subscription and its topic against the statistics, which were
    /// checked earlier.
    fn metrics(&self, values: &MetricValues, topic: &TopicStats, sub: &SubscriptionStats) {
        let durable = u64::from(sub.durable);
        fields! { self, MetricValues = values;
            gauges: replicators = 0, disconnected = 0, idle_behind = 0,
                topics = 1, subscriptions = 1, producers = topic.publishers.len() as u64,
                consumers = sub.consumers.len() as u64, storage_size = topic.storage_size, backlog = sub.backlog,
                backlog_size = durable * sub.backlog_size, oldest_ms = durable * sub.oldest_ms.max(0) as u64,
                delayed = sub.delayed, delayed_memory = sub.delayed_memory, in_replay = sub.in_replay,
                unacked = sub.unacked, unacked_estimated = sub.unacked_estimated, blocked = u64::from(sub.blocked), coordinator = None,
                permits = sub.consumers.iter().map(|it| it.permits).sum::<i64>();
            rates: rate_in throughput_in rate_out throughput_out read_rate redeliver_rate ack_rate expire_rate drop_rate;
            below: transactions writes throttle replication;
            // A sum has no gauges of `quota` and `compaction`.
            others: quota compaction transactional_acks messages_in bytes_in messages_out bytes_out expired rate_limited
                last_expired_ms last_acked_ms last_flow_ms last_consumed_ms last_advanced_ms
        }
        let clusters = topic.replicators.keys();
        assert!(replication.keys().eq(clusters), "{}", self.when);
        throttle.iter().for_each(|it| self.throttle(it, false));
        let open = transactions.as_ref().map_or(0, |it| it.open);
        assert_eq!(open, topic.transactions.open, "{}", self.when);
        assert!(
            !self.at_rest || writes.iter().all(|it| it.bytes == 0),
            "{}",
            self.when
        );
    }
}
