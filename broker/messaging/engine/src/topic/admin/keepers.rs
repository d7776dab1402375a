//! Finds what prevents most of a topic's entries from being deleted (the topic's *keeper*), and
//! reports the entries that only wait for a first subscription or a reader.

use vela_log::summary::{IdleTopicSummary, backlog_size};
use vela_log::{CursorRole, Position};

use super::diagnosis::DiagnosisFindingCollector;
use crate::admin::diagnosis::{
    DeletionBlockedReason, DiagnosisSubject, UnclaimedLedgers, WaitDiagnosis, WaitReason,
    WaitSeverity, WorkQueueProblemKind,
};
use crate::base::discards::Discard;
use crate::base::time::Now;
use crate::commit::CommitLog;
use crate::context::EngineContext;
use crate::name::TopicName;
use crate::subscription::{Subscription, roles};
use crate::topic::Topic;
use crate::topic::lifetime::readers;
use crate::topic::lifetime::retention::{self, WORTH_FREEING};
use crate::topic::lifetime::unclaimed::{self, UnclaimedEntryPolicy};
use crate::topic::transactions::report;
use vela_log::idle::IdleTopic;

impl DiagnosisFindingCollector<'_> {
    /// Adds a finding on what prevents a topic's entries from being deleted.
    pub(crate) fn keeper(&mut self, topic: &Topic, commits: &CommitLog) {
        self.examined += 1 + topic.subs.len();
        if self.query.lists_unclaimed {
            self.add_unclaimed(Some(unclaimed::list(topic, commits, self.now)));
        } else if let Some(cause) = of(topic, commits, self.cx, self.now) {
            self.add_of_topic(&topic.name, cause, WaitSeverity::Waiting);
        }
    }

    /// Adds a finding on what prevents an unloaded topic's entries from being deleted.
    pub(crate) fn idle_keeper(&mut self, topic: &IdleTopic) {
        self.examined += 1;
        let summary = topic.summary();
        if self.query.lists_unclaimed {
            self.add_unclaimed(unclaimed::list_idle(topic.name(), &summary, self.cx));
        } else if summary.bytes >= WORTH_FREEING
            && let Ok(name) = TopicName::parse(topic.name())
        {
            self.add_of_topic(
                &name,
                of_idle(&name, &summary, self.cx),
                WaitSeverity::Waiting,
            );
        }
    }

    fn add_unclaimed(&mut self, ledgers: Option<UnclaimedLedgers>) {
        if let Some(ledgers) = ledgers.filter(|it| it.bytes > 0) {
            self.examined += ledgers.oldest.len() / 8;
            self.unclaimed.push(ledgers);
        }
    }

    /// Adds a finding for each of a shard's recent deletions of unclaimed messages. Their expiry is
    /// routine in a topic that only has readers.
    pub(crate) fn recent_discards(&mut self, commits: &CommitLog) {
        if self.query.filter.is_below_topic() {
            return;
        }
        for it in commits.discards.iter(self.now) {
            let cause = WaitReason::Job(WorkQueueProblemKind::Discarded(it.reason, it.entries));
            let severity = match it.reason {
                Discard::Unclaimed => WaitSeverity::Ok,
                _ => WaitSeverity::Waiting,
            };
            self.add_of_topic(&it.topic, cause, severity);
        }
    }

    fn add_of_topic(&mut self, name: &TopicName, cause: WaitReason, severity: WaitSeverity) {
        let wanted = self.query.filter.topic.as_ref();
        if wanted.is_none_or(|it| [name.as_str(), name.base()].contains(&it.as_str())) {
            let subject = DiagnosisSubject {
                topic: Some(name.clone()),
                ..DiagnosisSubject::default()
            };
            self.add(subject, WaitDiagnosis::new(cause, severity, 0));
        }
    }
}

/// Returns what retains most of a loaded topic's data, or `None` if the topic is too small to
/// matter.
fn of(topic: &Topic, commits: &CommitLog, cx: &EngineContext, now: Now) -> Option<WaitReason> {
    let (state, ledgers) = (&topic.state, &topic.state.ledgers);
    let view = topic.view().map_or(0, |view| view.bytes);
    if ledgers.bytes() + view < WORTH_FREEING {
        return None;
    }
    let durable = topic.subs.values(roles::stored);
    let slowest = durable.min_by_key(|sub| sub.mark_delete(state));
    let purged = slowest.map_or(0, |sub| purged_bytes(topic, sub, commits, cx, now));
    let bytes = ledgers.bytes().saturating_sub(purged);
    let is_most = |part: u64| part > bytes / 2;
    let after = |at| ledgers.bytes_between(at, Position::LATEST);
    let holds_most =
        |sub: &&Subscription| is_most(after(sub.mark_delete(state)).saturating_sub(purged));
    let holder = slowest.filter(holds_most);
    let reader = readers::of(topic)
        .min_by_key(|it| readers::position(it))
        .filter(|it| {
            is_most(after(readers::position(it).max(topic.given_up)).saturating_sub(purged))
        });
    let awaits_subscription =
        !retention::is_subscribed(topic) && unclaimed::policy(topic).awaits_subscription;
    let is_retained = retention::applied(cx, &topic.name).keeps(0, 0);
    // Closing a reader frees only the entries that nothing else keeps.
    let reader_counts = match holder {
        Some(sub) => !is_most(backlog_size(sub.acks(state), ledgers, topic.confirmed)),
        None => !awaits_subscription,
    };
    let keeper = if view > bytes {
        DeletionBlockedReason::View
    } else if is_most(after(topic.last_readable()))
        && let Some(WaitReason::OpenTransaction(txn)) =
            report::topic_wait(topic, now).map(|it| it.cause)
    {
        DeletionBlockedReason::Transaction(txn)
    } else if let Some(sub) = reader.filter(|_| reader_counts && !is_retained).or(holder) {
        of_subscription(sub)
    } else {
        let open = ledgers.current().map_or(0, |it| it.kept_bytes());
        of_unneeded(EntryRetentionReasons {
            is_retained,
            in_grace: topic.in_grace && cx.metadata.in_grace(),
            is_unclaimed: (awaits_subscription && !topic.terminated)
                || (!retention::is_subscribed(topic) && !is_most(open)),
            is_terminated: topic.terminated,
        })
    };
    (bytes + view >= WORTH_FREEING).then_some(WaitReason::Kept(keeper, bytes + view))
}

/// Returns what retains most of an unloaded topic's data, based on the topic's in-memory summary.
fn of_idle(name: &TopicName, it: &IdleTopicSummary, cx: &EngineContext) -> WaitReason {
    let is_most = |part: u64| part > it.bytes / 2;
    let policies = cx.policies(name);
    let awaits_subscription = UnclaimedEntryPolicy::of(cx, name, &policies).awaits_subscription;
    let keeper = match is_most(it.held_bytes) {
        _ if is_most(it.uncompacted_bytes) => DeletionBlockedReason::Compaction,
        true if it.is_behind => DeletionBlockedReason::Replicator(None),
        true => DeletionBlockedReason::Subscription(None),
        false => of_unneeded(EntryRetentionReasons {
            is_retained: policies.retention.keeps(0, 0),
            in_grace: cx.metadata.in_grace(),
            is_unclaimed: it.cursors == 0
                && ((awaits_subscription && !it.is_terminated) || !is_most(it.newest_bytes)),
            is_terminated: it.is_terminated,
        }),
    };
    WaitReason::Kept(keeper, it.bytes)
}

/// Estimates the bytes that the ledgers still count although background merges of the storage files
/// remove them as acknowledged.
fn purged_bytes(
    topic: &Topic,
    slowest: &Subscription,
    commits: &CommitLog,
    cx: &EngineContext,
    now: Now,
) -> u64 {
    let (ledgers, acks) = (&topic.state.ledgers, slowest.acks(&topic.state));
    let sorted = ledgers
        .last_sorted()
        .filter(|_| commits.may_purge(&topic.state, now.ms));
    sorted.map_or(0, |last| {
        let through = last.min(retention::purgeable(topic, commits, cx, now));
        let cursors = topic.state.cursors.values().map(|it| &it.acks);
        let largest = cursors
            .max_by_key(|it| it.backlog(ledgers, through))
            .unwrap_or(acks);
        let all = ledgers.bytes_between(acks.mark_delete(), through);
        all.saturating_sub(backlog_size(largest, ledgers, through))
    })
}

fn of_subscription(sub: &Subscription) -> DeletionBlockedReason {
    let name = sub.name.clone();
    match sub.role {
        CursorRole::Replicator => {
            DeletionBlockedReason::Replicator(sub.replicates_to().map(str::to_owned))
        }
        CursorRole::Reader => DeletionBlockedReason::Reader(name),
        CursorRole::Compaction => DeletionBlockedReason::Compaction,
        CursorRole::Durable if sub.entries.delayed.next_time().is_some() => {
            DeletionBlockedReason::Delayed(name)
        }
        CursorRole::Durable => DeletionBlockedReason::Subscription(Some(name)),
    }
}

/// The possible reasons why entries that no client needs are still stored.
#[derive(Copy, Clone)]
struct EntryRetentionReasons {
    is_retained: bool,
    in_grace: bool,
    /// Whether most entries wait for the topic's first durable subscription.
    is_unclaimed: bool,
    is_terminated: bool,
}

fn of_unneeded(it: EntryRetentionReasons) -> DeletionBlockedReason {
    match () {
        () if it.is_retained => DeletionBlockedReason::Retention,
        () if it.in_grace => DeletionBlockedReason::Grace,
        () if it.is_unclaimed => DeletionBlockedReason::FirstSubscriber,
        () if it.is_terminated => DeletionBlockedReason::Termination,
        () => DeletionBlockedReason::Ledger,
    }
}
