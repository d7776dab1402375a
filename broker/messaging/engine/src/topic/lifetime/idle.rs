//! Decides from an idle (unloaded) topic's summary whether a periodic check has work for it.
//!
//! Nothing is deleted here: a topic that is due is loaded and gets the same check as any other, so
//! a false positive only costs a load. The check must clear every condition that makes a topic due,
//! or the topic would be loaded again and again.

use vela_config::{OffloadPolicy, ReplicationStart};
use vela_log::summary::IdleTopicSummary;
use vela_log::wal::LedgerOffloadWatermark;

use super::inactive::InactivityRule;
use super::retention::{self, FIRST_SUBSCRIBER_MS, WORTH_FREEING};
use super::{inactive, offload};
use crate::admin::BacklogQuotaKind;
use crate::base::time::Now;
use crate::base::timers::PeriodicCheckKind;
use crate::commit::{CommitLog, ShardOffloadState};
use crate::context::EngineContext;
use crate::metadata::{BacklogQuotaLimits, Retention};
use crate::name::TopicName;
use crate::topic::ledgers::roll_policy;
use crate::topic::policies::TopicLimits;
use crate::topic::replication::cursors;
use crate::topic::residence::IdleTopicPolicyTimestamps;

/// Whether a periodic check, such as retention or expiry, has work for an unloaded topic.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) enum IdleTopicCheckResult {
    No,
    /// Only the topic's full state can tell whether the check has work. The unloaded topic's
    /// summary may be just as inconclusive after the check.
    Perhaps,
    Yes,
}

impl From<bool> for IdleTopicCheckResult {
    fn from(is_due: bool) -> Self {
        if is_due {
            IdleTopicCheckResult::Yes
        } else {
            IdleTopicCheckResult::No
        }
    }
}

/// The information available about a topic that is not loaded.
pub(crate) struct IdleTopicInfo<'a> {
    pub(crate) summary: IdleTopicSummary,
    /// The time stored in the unloaded topic's record, since which the topic is known to have had
    /// no client, in monotonic seconds.
    pub(crate) since: u32,
    pub(crate) notes: &'a IdleTopicPolicyTimestamps,
    /// Whether the topic has a non-empty compacted view.
    pub(crate) has_view: bool,
}

impl IdleTopicInfo<'_> {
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

/// The policies that periodic checks apply to an unloaded topic. Topics without their own policies
/// share their namespace's rules.
pub(crate) struct IdleTopicPolicies {
    limits: TopicLimits,
    retention: Retention,
    offload: OffloadPolicy,
    quotas: BacklogQuotaLimits,
    expiration_minutes: u32,
    /// Whether new replicators start at the earliest entry, so that other clusters also get the
    /// existing entries.
    replicates_earliest: bool,
    /// The rule for deleting inactive topics ([`inactive::rule`]), for a topic that never had
    /// entries and for one that had.
    inactive: [Option<InactivityRule>; 2],
}

impl IdleTopicPolicies {
    pub(crate) fn of(cx: &EngineContext, name: &TopicName) -> Self {
        IdleTopicPolicies {
            limits: TopicLimits::of(cx, name),
            retention: retention::applied(cx, name),
            offload: offload::applied(cx, name),
            quotas: BacklogQuotaLimits::of(&cx.policies(name)),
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
    pub(crate) fn unused_for_at_most(&self, topic: &IdleTopicInfo<'_>) -> Option<u64> {
        let [empty, other] = self.inactive;
        let rule = if topic.summary.ever_had_entries {
            other?
        } else {
            empty?
        };
        let is_unused =
            topic.summary.backlog == 0 && (rule.caught_up || topic.subscriptions() == 0);
        let has_unclaimed = topic.subscriptions() == 0 && topic.summary.bytes > 0;
        let is_spared = !rule.is_stated && (has_unclaimed || topic.notes.checked.is_wanted);
        (is_unused && !is_spared && !topic.has_view).then_some(rule.after_ms)
    }

    /// Returns whether `check` has work for the unloaded topic. Ledgers that are due for offloading
    /// are added to `offload` directly if the topic's summary identifies them.
    pub(crate) fn due(
        &self,
        check: PeriodicCheckKind,
        topic: &IdleTopicInfo<'_>,
        (cx, commits): (&EngineContext, &CommitLog),
        offload: &mut ShardOffloadState,
        now: Now,
    ) -> IdleTopicCheckResult {
        let it = &topic.summary;
        IdleTopicCheckResult::from(match check {
            PeriodicCheckKind::CompactionThreshold => {
                let threshold = self.limits.compaction_threshold;
                threshold > 0 && (!it.is_compacted || it.uncompacted_bytes > threshold)
            }
            PeriodicCheckKind::InactiveTopics => {
                self.unused_for_at_most(topic).is_some_and(|after| {
                    now.ms
                        .saturating_sub(topic.notes.unused_since.unwrap_or(now.ms))
                        >= after
                })
            }
            PeriodicCheckKind::Retention if self.forgets_producers(topic, cx, now) => true,
            PeriodicCheckKind::Retention if cx.metadata.in_grace() => false,
            PeriodicCheckKind::Retention if self.rolls(it, cx, commits, now) => true,
            PeriodicCheckKind::Retention if self.trims(it, commits, now) => true,
            PeriodicCheckKind::Retention => {
                let offloads = self.offloads(it, offload, now);
                // The unloaded topic's summary does not say which replicators it has.
                let may_lack = it.bytes > 0 && self.replicates_earliest;
                return if may_lack {
                    IdleTopicCheckResult::Perhaps
                } else {
                    offloads
                };
            }
            PeriodicCheckKind::MessageExpiry => {
                let ttl = self.limits.ttl_seconds;
                ttl > 0 && topic.is_older_than(ttl.into(), now)
            }
            PeriodicCheckKind::BacklogQuota => return self.exceeds_quota(topic, now),
            PeriodicCheckKind::SubscriptionExpiry => {
                let (most, [absent, _]) = (self.expiration_minutes, topic.absences(now));
                most > 0 && topic.subscriptions() > 0 && absent > u64::from(most) * 60_000
            }
        })
    }

    fn forgets_producers(&self, topic: &IdleTopicInfo<'_>, cx: &EngineContext, now: Now) -> bool {
        let timeout = cx
            .settings
            .broker_deduplication_producer_inactivity_timeout_ms;
        topic.summary.has_sequences && (!self.limits.dedup || topic.absences(now)[1] >= timeout)
    }

    /// Returns whether the newest ledger should be closed. Its age counts only if closing it frees
    /// it or starts the retention or offload period; a ledger with a backlog can stay open until
    /// the topic is used again.
    fn rolls(
        &self,
        it: &IdleTopicSummary,
        cx: &EngineContext,
        commits: &CommitLog,
        now: Now,
    ) -> bool {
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
            && ((it.cursors > 0 && commits.is_disk_space_low()) || it.bytes >= WORTH_FREEING);
        let age_ms = now.wall_ms.saturating_sub(it.newest_opened_ms);
        let is_due = policy.is_reached(
            it.ledgers as usize,
            it.newest_entries,
            it.newest_bytes,
            age_ms,
        );
        it.newest_entries > 0 && !it.is_terminated && (is_due || frees_room)
    }

    /// Whether the unloaded topic's oldest ledger can be deleted, as [`retention::last_expendable`]
    /// would find after loading it.
    fn trims(&self, it: &IdleTopicSummary, commits: &CommitLog, now: Now) -> bool {
        let urgent = commits.disk.is_full() && it.bytes >= WORTH_FREEING;
        let newer =
            it.bytes.saturating_sub(it.oldest_bytes) + u64::from(urgent) * it.oldest_bytes / 2;
        let age_ms = now.wall_ms.saturating_sub(it.oldest_closed_ms);
        let unclaimed = self.limits.unclaimed;
        let waits = match unclaimed.awaits_subscription {
            _ if it.cursors > 0 => false,
            true => {
                age_ms < FIRST_SUBSCRIBER_MS
                    || unclaimed.keeps(age_ms, it.bytes.saturating_sub(it.oldest_bytes))
            }
            false => {
                !urgent
                    && retention::awaits_subscriber(self.retention, (age_ms, newer), commits, now)
            }
        };
        it.is_oldest_passed && !waits && !self.retention.keeps(age_ms, newer)
    }

    fn offloads(
        &self,
        it: &IdleTopicSummary,
        offload: &mut ShardOffloadState,
        now: Now,
    ) -> IdleTopicCheckResult {
        let is_due = |closed_ms, bytes| {
            (self.offload).offloads(now.wall_ms.saturating_sub(closed_ms), bytes)
        };
        if offload.state.is_none() || it.ledgers < 2 || !is_due(it.oldest_closed_ms, it.bytes) {
            return IdleTopicCheckResult::No;
        }
        let closed_ms = match it.ledgers {
            2 => it.oldest_closed_ms,
            _ if is_due(it.newest_opened_ms, it.newest_bytes + 1) => it.newest_opened_ms,
            _ => return IdleTopicCheckResult::Perhaps,
        };
        let (sort, unsorted) = (it.closed_sort, Some(it.closed_block).filter(|seq| *seq > 0));
        offload.want_through(LedgerOffloadWatermark { sort, closed_ms }, unsorted);
        IdleTopicCheckResult::No
    }

    /// Returns whether the backlog quota check has work. A quota that rejects producers is enforced
    /// when a producer opens, but the backlog's age must be known by then.
    fn exceeds_quota(&self, topic: &IdleTopicInfo<'_>, now: Now) -> IdleTopicCheckResult {
        let evicts = |kind| self.quotas.evicts_at(kind).is_some();
        let [size, age] = BacklogQuotaKind::ALL.map(|kind| self.quotas.limit(kind));
        if age.is_some_and(|seconds| topic.is_older_than(seconds, now))
            && (evicts(BacklogQuotaKind::Age) || topic.notes.oldest_ms == 0)
        {
            return IdleTopicCheckResult::Yes;
        }
        let it = &topic.summary;
        match it.is_held
            && evicts(BacklogQuotaKind::Size)
            && size.is_some_and(|most| it.held_bytes >= most)
        {
            true => IdleTopicCheckResult::Perhaps,
            false => IdleTopicCheckResult::No,
        }
    }
}
