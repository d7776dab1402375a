//! Decides from an idle (unloaded) topic's summary whether a periodic check has work for it.
//!
//! Nothing is deleted here: a topic that is due is loaded and gets the same check as any other, so
//! a false positive only costs a load. The check must clear every condition that makes a topic due,
//! or the topic would be loaded again and again.

use vela_config::{OffloadPolicy, QuotaPolicy, ReplicationStart};
use vela_log::summary::Summary;
use vela_log::wal::LedgerMark;

use super::retention::{self, WORTH_FREEING};
use super::{inactive, offload};
use crate::admin::QuotaKind;
use crate::commit::{CommitLog, Offload};
use crate::context::Context;
use crate::metadata::{Quotas, Retention};
use crate::name::TopicName;
use crate::time::Now;
use crate::timers::Check;
use crate::topic::ledgers::roll_policy;
use crate::topic::policies::Limits;
use crate::topic::replication::cursors;
use crate::topic::residence::Notes;

/// Whether a periodic check has work for an idle topic.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) enum Due {
    No,
    /// Only the topic's full state can tell. The summary may give the same answer after the check.
    Perhaps,
    Yes,
}

impl From<bool> for Due {
    fn from(is_due: bool) -> Self {
        if is_due { Due::Yes } else { Due::No }
    }
}

/// The information available about a topic that is not loaded.
pub(crate) struct Idle<'a> {
    pub(crate) summary: Summary,
    /// The timestamp of the topic's idle record, in monotonic seconds.
    pub(crate) since: u32,
    pub(crate) notes: &'a Notes,
    /// Whether the topic has a non-empty compacted view.
    pub(crate) has_view: bool,
}

impl Idle<'_> {
    /// Returns the number of subscriptions, excluding the compaction subscription.
    fn subscriptions(&self) -> usize {
        (self.summary.cursors as usize).saturating_sub(self.summary.is_compacted.into())
    }

    /// Returns the longest time that any subscription has had no consumers, and the longest time
    /// that any known producer has been disconnected, in milliseconds.
    fn absences(&self, now: Now) -> [u64; 2] {
        let times = self.notes.absences.split_at_checked(self.subscriptions());
        <[&[u32]; 2]>::from(times.unwrap_or_default()).map(|times| {
            let since = times.iter().min().unwrap_or(&self.since);
            now.ms.saturating_sub(u64::from(*since) * 1000)
        })
    }

    /// Returns whether the backlog may be older than `seconds`. Until a search has read its first
    /// entry, that entry is assumed to be as old as its ledger.
    fn is_older_than(&self, seconds: u64, now: Now) -> bool {
        let oldest_ms = match self.notes.oldest_ms {
            0 => self.summary.held_since_ms,
            known => known,
        };
        self.summary.is_held && now.wall_ms.saturating_sub(oldest_ms) > seconds.saturating_mul(1000)
    }
}

/// The policies that periodic checks apply to an idle topic. Topics without their own policies
/// share their namespace's rules.
pub(crate) struct Rules {
    limits: Limits,
    retention: Retention,
    offload: OffloadPolicy,
    quotas: Quotas,
    expiration_minutes: u32,
    /// Whether new replicators start at the earliest entry, so that other clusters also get the
    /// existing entries.
    replicates_earliest: bool,
    /// The result of [`inactive::rule`] for a topic that never had entries, and for one that had.
    inactive: [Option<(u64, bool)>; 2],
}

impl Rules {
    pub(crate) fn of(cx: &Context, name: &TopicName) -> Self {
        Rules {
            limits: Limits::of(cx, name),
            retention: retention::applied(cx, name),
            offload: offload::applied(cx, name),
            quotas: Quotas::of(&cx.policies(name)),
            expiration_minutes: match cx.metadata.is_scalable(name) {
                true => 0,
                false => inactive::expiration_minutes(cx, name),
            },
            replicates_earliest: cx.settings.replication_start_at == ReplicationStart::Earliest
                && cursors::wanted(cx, name).next().is_some(),
            inactive: [false, true].map(|had_entries| inactive::rule(cx, name, had_entries)),
        }
    }

    /// Returns how many milliseconds the topic may stay unused before it is deleted, or `None` if
    /// it is never deleted in its current state.
    pub(crate) fn unused_for_at_most(&self, topic: &Idle<'_>) -> Option<u64> {
        let [empty, other] = self.inactive;
        let (after, caught_up) = if topic.summary.ever_had_entries {
            other?
        } else {
            empty?
        };
        let is_unused = topic.summary.backlog == 0 && (caught_up || topic.subscriptions() == 0);
        (is_unused && !topic.has_view).then_some(after)
    }

    /// Returns whether `check` has work for the topic. Ledgers that are due for offloading are
    /// added to `offload` directly if the summary identifies them.
    pub(crate) fn due(
        &self,
        check: Check,
        topic: &Idle<'_>,
        (cx, commits): (&Context, &CommitLog),
        offload: &mut Offload,
        now: Now,
    ) -> Due {
        let it = &topic.summary;
        Due::from(match check {
            Check::CompactionThreshold => {
                let threshold = self.limits.compaction_threshold;
                threshold > 0 && (!it.is_compacted || it.uncompacted_bytes > threshold)
            }
            Check::InactiveTopics => self.unused_for_at_most(topic).is_some_and(|after| {
                now.ms
                    .saturating_sub(topic.notes.unused_since.unwrap_or(now.ms))
                    >= after
            }),
            Check::Retention if self.forgets_producers(topic, cx, now) => true,
            Check::Retention if cx.metadata.in_grace() => false,
            Check::Retention if self.rolls(it, cx, commits, now) => true,
            Check::Retention if self.trims(it, commits, now) => true,
            Check::Retention => {
                let offloads = self.offloads(it, offload, now);
                // The summary does not say which replicators the topic has.
                let may_lack = it.bytes > 0 && self.replicates_earliest;
                return if may_lack { Due::Perhaps } else { offloads };
            }
            Check::MessageExpiry => {
                let ttl = self.limits.ttl_seconds;
                ttl > 0 && topic.is_older_than(ttl.into(), now)
            }
            Check::BacklogQuota => return self.exceeds_quota(topic, now),
            Check::SubscriptionExpiry => {
                let (most, [absent, _]) = (self.expiration_minutes, topic.absences(now));
                most > 0 && topic.subscriptions() > 0 && absent > u64::from(most) * 60_000
            }
        })
    }

    fn forgets_producers(&self, topic: &Idle<'_>, cx: &Context, now: Now) -> bool {
        let timeout = cx
            .settings
            .broker_deduplication_producer_inactivity_timeout_ms;
        topic.summary.has_sequences && (!self.limits.dedup || topic.absences(now)[1] >= timeout)
    }

    /// Returns whether the newest ledger should be closed. Its age counts only if closing it frees
    /// it or starts the retention or offload period; a ledger with a backlog can stay open until
    /// the topic is used again.
    fn rolls(&self, it: &Summary, cx: &Context, commits: &CommitLog, now: Now) -> bool {
        let mut policy = roll_policy(cx);
        if let Some(bytes @ 1..) = self.retention.bytes {
            policy.bytes = policy.bytes.min(bytes);
        }
        let retention_needs_it = match self.retention.keeps(0, 0) {
            true => self.retention.time_ms.is_some(),
            false => it.backlog == 0,
        };
        let offloads = commits.offload.state.is_some() && self.offload.offloads(u64::MAX, it.bytes);
        if !retention_needs_it && !offloads {
            policy.age_ms = u64::MAX;
        }
        let frees_room = commits.disk.is_full()
            && it.backlog == 0
            && ((it.cursors > 0 && commits.is_short_of_room()) || it.bytes >= WORTH_FREEING);
        let age_ms = now.wall_ms.saturating_sub(it.newest_opened_ms);
        let is_due = policy.is_reached(
            it.ledgers as usize,
            it.newest_entries,
            it.newest_bytes,
            age_ms,
        );
        it.newest_entries > 0 && !it.is_terminated && (is_due || frees_room)
    }

    /// Whether [`retention::last_expendable`] would find the oldest ledger.
    fn trims(&self, it: &Summary, commits: &CommitLog, now: Now) -> bool {
        let urgent = commits.disk.is_full() && it.bytes >= WORTH_FREEING;
        let newer =
            it.bytes.saturating_sub(it.oldest_bytes) + u64::from(urgent) * it.oldest_bytes / 2;
        let age_ms = now.wall_ms.saturating_sub(it.oldest_closed_ms);
        let unclaimed = it.cursors == 0
            && !urgent
            && retention::awaits_subscriber(self.retention, (age_ms, newer), commits, now);
        it.is_oldest_passed && !unclaimed && !self.retention.keeps(age_ms, newer)
    }

    fn offloads(&self, it: &Summary, offload: &mut Offload, now: Now) -> Due {
        let is_due = |closed_ms, bytes| {
            (self.offload).offloads(now.wall_ms.saturating_sub(closed_ms), bytes)
        };
        if offload.state.is_none() || it.ledgers < 2 || !is_due(it.oldest_closed_ms, it.bytes) {
            return Due::No;
        }
        let closed_ms = match it.ledgers {
            2 => it.oldest_closed_ms,
            _ if is_due(it.newest_opened_ms, it.newest_bytes + 1) => it.newest_opened_ms,
            _ => return Due::Perhaps,
        };
        let (sort, unsorted) = (it.closed_sort, Some(it.closed_block).filter(|seq| *seq > 0));
        offload.want_through(LedgerMark { sort, closed_ms }, unsorted);
        Due::No
    }

    /// Returns whether the backlog quota check has work. A quota that rejects producers is enforced
    /// when a producer opens, but the backlog's age must be known by then.
    fn exceeds_quota(&self, topic: &Idle<'_>, now: Now) -> Due {
        let evicts = |kind| {
            self.quotas
                .get(kind)
                .is_some_and(|it| it.policy == QuotaPolicy::Evict)
        };
        let [size, age] = QuotaKind::ALL.map(|kind| self.quotas.limit(kind));
        if age.is_some_and(|seconds| topic.is_older_than(seconds, now))
            && (evicts(QuotaKind::Age) || topic.notes.oldest_ms == 0)
        {
            return Due::Yes;
        }
        let it = &topic.summary;
        match it.is_held
            && evicts(QuotaKind::Size)
            && size.is_some_and(|most| it.held_bytes >= most)
        {
            true => Due::Perhaps,
            false => Due::No,
        }
    }
}
