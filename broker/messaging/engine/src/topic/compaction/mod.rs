//! A topic's compaction state: its compacted view, the subscription that retains entries not yet
//! compacted, and statistics.

mod job;

use std::collections::{BTreeMap, BTreeSet};

use vela_log::{Position, TopicId, TopicState};

use self::job::CompactionJob;
pub(crate) use self::job::{cancel, refusal, start};
use super::lifetime::backlog_size::backlog_size;
use super::{Topic, TopicContext};
use crate::admin::{CompactionStats, CompactionStatus};
use crate::base::keys::SubscriptionKey;
use crate::base::time::Now;
use crate::commit::CommitLog;
use crate::compaction::{
    CompactedView, CompactionMeters, SUBSCRIPTION, delete_companion, is_companion,
};
use crate::subscription::roles;

/// The compaction state of a topic that has a compacted view or was asked to build one.
#[derive(Default)]
pub(super) struct TopicCompactionState {
    view: Option<CompactedView>,
    /// The compaction that is running or queued.
    job: Option<CompactionJob>,
    status: CompactionStatus,
    stats: CompactionStats,
    meters: CompactionMeters,
}

/// Returns the topic's compacted view. Takes only the field, for callers that also borrow other
/// fields of the topic.
#[inline]
pub(super) fn view_of(compaction: &Option<Box<TopicCompactionState>>) -> Option<&CompactedView> {
    compaction.as_ref()?.view.as_ref()
}

/// Returns the topic's compaction subscription, if it exists.
pub(super) fn subscription(topic: &Topic) -> Option<SubscriptionKey> {
    let key = topic.sub_names.get(SUBSCRIPTION).copied();
    key.filter(|key| topic.subs[*key].is_compaction())
}

/// Creates the compaction subscription if needed, so that entries are retained until they are
/// compacted. Returns `None` if a reader uses that subscription name.
pub(super) fn ensure_subscription(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
) -> Option<SubscriptionKey> {
    if !topic.sub_names.contains_key(SUBSCRIPTION) {
        topic.create_durable(cx, SUBSCRIPTION, Position::EARLIEST, &[]);
    }
    subscription(topic)
}

pub(super) fn status(topic: &Topic) -> CompactionStatus {
    topic
        .compaction
        .as_ref()
        .map(|own| own.status.clone())
        .unwrap_or_default()
}

pub(super) fn stats(topic: &mut Topic, now: Now) -> Option<Box<CompactionStats>> {
    let TopicCompactionState {
        view,
        stats,
        meters,
        ..
    } = topic.compaction.as_deref_mut()?;
    Some(Box::new(CompactionStats {
        entries: view.map_or(0, |view| view.entries),
        bytes: view.map_or(0, |view| view.bytes),
        read_throughput: meters.read.rate(now.ms),
        write_throughput: meters.written.rate(now.ms),
        writes: meters.latency.last(now.ms),
        ..*stats
    }))
}

pub(super) fn is_running(topic: &Topic) -> bool {
    topic.compaction.as_ref().is_some_and(|it| it.job.is_some())
}

/// Returns the id of the hidden companion topic that stores this topic's compacted view.
pub(crate) fn companion(topic: &Topic) -> Option<TopicId> {
    topic.view().map(|view| view.companion)
}

fn load_view<'a>(topic: &mut Topic, find: impl FnOnce(&str) -> Option<&'a TopicState>) {
    if let Some(view) = subscription(topic).and_then(|_| CompactedView::load(&topic.state, find)) {
        topic.compaction.get_or_insert_default().view = Some(view);
        for sub in topic.subs.values_mut(roles::any) {
            sub.load_view_position(&topic.state);
        }
    }
}

/// When a topic is loaded, finds its compacted view among the hidden topics (companions) that store
/// views for it, and deletes the other companions.
pub(crate) fn claim_view(topic: &mut Topic, commits: &mut CommitLog, companions: &[TopicId]) {
    let mut states = companions
        .iter()
        .filter_map(|id| Some(&**commits.companions.get(id)?));
    load_view(topic, |name| states.find(|state| state.name == name));
    for id in companions
        .iter()
        .filter(|id| Some(**id) != companion(topic))
    {
        delete_companion(commits, *id);
    }
}

/// Attaches the compacted views to the topics of a recovered shard, and deletes the leftovers of
/// interrupted compactions. Returns pairs of an unloaded topic and the hidden topic that stores its
/// view, which are kept for [`claim_view`].
pub(crate) fn load_views<'a>(
    topics: impl Iterator<Item = &'a mut Topic>,
    commits: &mut CommitLog,
) -> BTreeSet<(TopicId, TopicId)> {
    let (mut unclaimed, mut idle) = (BTreeMap::<&str, &TopicState>::new(), BTreeSet::new());
    for state in commits.companions.values() {
        let owner = state.name.splitn(3, '/').nth(2);
        match owner.and_then(|name| commits.idle().named(name)) {
            Some(owner) => idle.extend([(owner.id(), state.id)]),
            None => unclaimed.extend([(state.name.as_str(), &**state)]),
        }
    }
    for topic in topics {
        load_view(topic, |name| unclaimed.remove(name));
    }
    // A topic with an invalid name is kept, and so are its compacted views, whose hidden topics'
    // names end in that name.
    let unserved: Vec<&str> = unclaimed
        .keys()
        .copied()
        .filter(|name| !is_companion(name))
        .collect();
    unclaimed.retain(|name, _| !unserved.iter().any(|topic| name.ends_with(topic)));
    for companion in unclaimed.values().map(|state| state.id).collect::<Vec<_>>() {
        delete_companion(commits, companion);
    }
    idle
}

/// Compacts a topic again if a repair has removed entries from its compacted view, since the view's
/// last message may be among them.
pub(super) fn renew_if_repaired(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    if topic
        .view()
        .is_some_and(|view| view.is_repaired(cx.commits))
    {
        start(topic, cx);
    }
}

/// Compacts a topic if more bytes than its `compactionThreshold` are not compacted yet.
pub(super) fn check_threshold(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    let threshold = topic.limits.unwrap_or_default().compaction_threshold;
    if threshold > 0
        && let Some(sub) = ensure_subscription(topic, cx)
        && backlog_size(
            topic.subs[sub].acks(&topic.state),
            &topic.state.ledgers,
            topic.last_readable(),
        ) > threshold
    {
        // Ignore the result: the start fails only if a compaction is already running.
        start(topic, cx);
    }
}

/// Deletes the compacted view of a topic, and abandons a running compaction.
pub(crate) fn discard_view(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    let Some(compaction) = topic.compaction.take() else {
        return;
    };
    let state = topic.state.change(&mut cx.commits.checkpoint);
    if let Some(view) = compaction.view {
        if !topic.deleted {
            CompactedView::store(None, cx.commits, state);
        }
        delete_companion(cx.commits, view.companion);
    }
    for sub in topic.subs.values_mut(roles::any) {
        sub.leave_view(cx.commits, state);
    }
    topic.mark_dirty(cx.dirty);
    if let Some(job) = compaction.job {
        job.abandon(cx.commits);
        cx.limits.compactor.remove(topic.key);
    }
}

/// Continues the topic's compaction, and advances the cursors that lag behind their acknowledgments
/// in the compacted view.
#[cold]
pub(super) fn poll(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    job::poll(topic, cx);
    let (Some(view), mut lagging) = (topic.view().copied(), Vec::new()) else {
        return;
    };
    let (subs, log) = topic.subscriptions(cx.commits);
    for (key, sub) in subs.iter_mut(roles::any) {
        sub.meet_view(log.state, &view);
        lagging.extend(sub.lags().then_some(key));
    }
    let (own, mut again) = (topic.key, false);
    for &key in &lagging {
        super::consume::cursor::consuming(topic, cx, key, |topic, cx| {
            let (subs, mut log) = topic.subscriptions(cx.commits);
            match subs[key].catch_up(&mut log, &view) {
                true => _ = log.commits.readers.insert(own),
                false => again |= subs[key].lags(),
            }
        });
    }
    if !lagging.is_empty() {
        topic.trim(cx.commits, cx.now);
    }
    if again {
        topic.mark_dirty(cx.dirty);
    }
}
