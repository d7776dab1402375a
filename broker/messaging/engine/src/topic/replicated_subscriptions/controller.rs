//! A topic's state for replicated subscriptions, and the markers in its log.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use vela_log::attributes::TopicAttribute::Unsettled;
use vela_log::{CursorId, Position};

use super::export::ReplicatedAckSendQueue;
use super::follow::RemoteCursorUpdateState;
use super::import::ReplicatedAckApplyProgress;
use super::interrupted;
use super::marker::ReplicatedSubMarker;
use super::origins::SourceClusterPositionCache;
use super::round::{SnapshotExchangeState, SnapshotRequestId};
use super::snapshots::ReplicatedSubSnapshots;
use super::store::{self, Key, ReplicatedSubsStore};
use crate::base::keys::SubscriptionKey;
use crate::base::timers::TopicTimerAction;
use crate::limits::RunningJobGuard;
use crate::subscription::roles;
use crate::topic::{Topic, TopicContext, replication};

/// The persisted topic-level state of replicated subscriptions.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ReplicatedSubTopicRecord {
    /// The last entry that is not known to be a marker.
    pub(super) message: Option<Position>,
    /// The last entry that is known to be a marker.
    marker: Option<Position>,
    /// The topic's last message when the latest round of replicated subscription snapshot requests
    /// (PIP-33) began.
    pub(super) covered: Option<Position>,
    /// Whether another cluster has had new messages since the latest round of snapshot requests
    /// (PIP-33), so that another request is needed.
    pub(super) owes_echo: bool,
    pub(super) request: SnapshotRequestId,
    pub(super) request_at: Option<Position>,
    /// The last message that a replicated subscription had acknowledged when the latest snapshot
    /// request was sent.
    pub(super) consumed: Option<Position>,
    pub(super) round: Option<SnapshotExchangeState>,
    /// The latest snapshot request received from each other Vela cluster.
    pub(super) heard: Vec<(String, SnapshotRequestId)>,
    /// Set if another cluster has lost entries, which may be any up to this position.
    pub(super) lost_through: Option<Position>,
    /// The last entry that an operator made a replicator skip.
    pub(super) unsent_through: Option<Position>,
    /// The range (exclusive start, inclusive end) that contains the markers with other clusters'
    /// acknowledgments that are not applied yet.
    pub(super) inbox: Option<(Position, Position)>,
    /// A cluster whose markers were dropped because it was not among the topic's replication
    /// clusters.
    pub(super) ignored: Option<String>,
    /// Whether some records of deleted replicated subscriptions were dropped for space, so that any
    /// new subscription may have had a deleted predecessor of the same name.
    pub(super) lacks_tombstones: bool,
}

/// The persisted state of a subscription that is replicated, or that updates from other clusters
/// may move.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ReplicatedSubState {
    pub(super) cursor: CursorId,
    pub(super) replicated: bool,
    /// Whether the subscription's consumers are, or last were, in this cluster. Otherwise no
    /// positions are sent, because a standby cluster's TTL or quota must not acknowledge messages
    /// in other clusters.
    pub(super) leads: bool,
    /// The time of the snapshot (PIP-33) in the last update sent for the subscription, or 0 if the
    /// other clusters only know that it exists.
    pub(super) sent: Option<u64>,
    /// The last update from another cluster.
    pub(super) goal: Option<RemoteCursorUpdateState>,
    /// The end of the topic when the subscription last did a seek, or when it replaced a deleted
    /// subscription.
    pub(super) reset_at: Option<Position>,
    /// Whether the subscription was announced to other Vela clusters.
    pub(super) is_shared: bool,
    /// Whether the other clusters still have to be told where the subscription's backlog begins.
    pub(super) owes_start: bool,
    /// Whether received acknowledgments were dropped, for lack of memory or because their sender
    /// knew only a deleted predecessor. All acknowledgments are requested again once memory is
    /// available.
    pub(super) lacks_acks: bool,
    /// The cluster whose announcement created this subscription, until that cluster has sent the
    /// start of the backlog.
    pub(super) copied_from: Option<String>,
    /// The highest [subscription generation](super::generations) seen, a number that tells
    /// subscriptions of the same name apart. `first_generation` is the lowest that does not belong
    /// to a deleted predecessor.
    pub(super) generation: u64,
    pub(super) first_generation: u64,
}

pub(crate) struct ReplicatedSubsController {
    pub(super) store: ReplicatedSubsStore,
    pub(super) stored: ReplicatedSubTopicRecord,
    pub(super) members: BTreeMap<SubscriptionKey, ReplicatedSubState>,
    pub(super) snapshots: ReplicatedSubSnapshots,
    /// The subscriptions with an update from another cluster still to apply, served round robin.
    pub(super) following: VecDeque<SubscriptionKey>,
    /// The time since which this cluster has been waiting for responses to its snapshot request, in
    /// monotonic milliseconds. Cleared on timeout.
    pub(super) waiting: Option<(u64, RunningJobGuard)>,
    /// The other clusters may not know all replicated subscriptions.
    pub(super) has_unannounced: bool,
    /// The deadline for announcing the subscriptions to the other clusters, in monotonic
    /// milliseconds.
    pub(super) announce_at: Option<u64>,
    pub(super) has_timer: bool,
    pub(super) origins: SourceClusterPositionCache,
    pub(super) outbox: ReplicatedAckSendQueue,
    pub(super) interrupted: interrupted::PartialChunkedMessageList,
    pub(super) applying: Option<ReplicatedAckApplyProgress>,
    /// Whether sending or applying replicated acknowledgments is blocked until the next snapshot
    /// interval.
    pub(super) is_stalled: bool,
    /// The subscriptions whose dispatch is held back until other clusters' acknowledgment markers
    /// up to the given position are applied.
    pub(super) awaiting: BTreeMap<SubscriptionKey, Position>,
    /// The position at which another cluster's marker is about to be stored.
    pub(super) arriving: Option<Position>,
}

/// Whether the topic has clusters to send markers to, and accepts new entries.
pub(super) fn sends_markers(topic: &Topic) -> bool {
    replication::targets(topic).next().is_some()
        && topic.state.terminated.is_none()
        && !topic.deleting
}

/// Returns the position that the next replicated subscription marker will get, or `None` if none
/// can be written now. A marker that lets entries be deleted (`releases`) may use the last free
/// disk space, like any acknowledgment.
pub(super) fn next_marker(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    releases: bool,
) -> Option<Position> {
    let is_refused = match releases {
        true => cx.commits.is_stuck() || cx.commits.is_broken(),
        false => cx.commits.refusal().is_some(),
    };
    if is_refused || !sends_markers(topic) {
        return None;
    }
    topic.roll_if_due(cx.commits, cx.engine, cx.now).ok()?;
    topic.state.ledgers.next_position()
}

impl ReplicatedSubsController {
    pub(super) fn load(topic: &mut Topic, cx: &mut TopicContext<'_>) -> Self {
        let (mut store, mut members) = (
            ReplicatedSubsStore::new(topic, &cx.engine.account),
            BTreeMap::new(),
        );
        for member in store::read_all::<ReplicatedSubState>(store::members(&topic.state)) {
            let cursor = topic.state.cursors.get(&member.cursor);
            match cursor.and_then(|it| topic.sub_names.get(&it.name)).copied() {
                Some(key) => _ = members.insert(key, member),
                None => store.remove(topic, cx.commits, Key::Member(member.cursor)),
            }
        }
        ReplicatedSubsController {
            store,
            stored: store::get(&topic.state, Key::Topic).unwrap_or_default(),
            following: members.keys().copied().collect(),
            members,
            snapshots: ReplicatedSubSnapshots::new(store::read_all(
                topic.state.attributes.topic().snapshots.values(),
            )),
            waiting: None,
            has_unannounced: true,
            announce_at: None,
            has_timer: false,
            origins: SourceClusterPositionCache::load(topic, &cx.engine.account),
            outbox: ReplicatedAckSendQueue::new(topic, &cx.engine.account),
            interrupted: interrupted::load(topic),
            applying: None,
            is_stalled: false,
            awaiting: BTreeMap::new(),
            arriving: None,
        }
    }

    pub(super) fn save(&mut self, topic: &mut Topic, cx: &mut TopicContext<'_>) {
        self.store.put(topic, cx.commits, Key::Topic, &self.stored);
    }

    /// Retains the entries after a position until their acknowledgments have been sent to other
    /// clusters or applied here.
    pub(super) fn hold(&mut self, topic: &mut Topic, cx: &mut TopicContext<'_>, after: Position) {
        if (topic.state.attributes.topic().unsettled).is_none_or(|it| after < it) {
            topic.state.set(cx.commits, Unsettled(Some(after)));
        }
    }

    /// Records that an entry from a remote replicator was stored at `at`, in case it is the
    /// expected marker.
    pub(super) fn arrived(&mut self, at: Option<Position>) {
        if self.arriving.take() == at && at.is_some() {
            self.stored.marker = at;
        }
    }

    /// Changes and stores a durable subscription's replication state, creating the state if
    /// necessary.
    pub(super) fn change(
        &mut self,
        topic: &mut Topic,
        cx: &mut TopicContext<'_>,
        key: SubscriptionKey,
        change: impl FnOnce(&mut ReplicatedSubState),
    ) {
        if let Some(cursor) = topic.subs[key].cursor {
            let member = self.members.entry(key).or_default();
            member.cursor = cursor;
            change(member);
            self.store
                .put(topic, cx.commits, Key::Member(cursor), &*member);
        }
    }

    /// Drops the replication state of deleted subscriptions. Until this runs, their handles resolve
    /// to nothing.
    pub(super) fn forget_deleted(&mut self, topic: &Topic) {
        let before = self.members.len();
        (self.members).retain(|key, _| topic.subs.find(*key).is_some());
        if self.members.len() < before {
            self.store.recount(&topic.state);
        }
    }

    pub(super) fn drop_snapshots(
        &mut self,
        topic: &mut Topic,
        cx: &mut TopicContext<'_>,
        through: Position,
    ) {
        for local in self.snapshots.remove_through(through) {
            self.store.remove(topic, cx.commits, Key::Snapshot(local));
        }
    }

    /// Returns the replicated subscriptions, each with its state and mark-delete position.
    pub(super) fn cursors<'a>(
        &'a self,
        topic: &'a Topic,
    ) -> impl Iterator<Item = (SubscriptionKey, &'a ReplicatedSubState, Position)> {
        self.members.iter().filter_map(move |(key, member)| {
            let sub = topic.subs.find(*key).filter(|_| member.replicated)?;
            let cursor = match member.leads {
                true => sub.view_mark_delete(&topic.state),
                false => sub.mark_delete(&topic.state),
            };
            Some((*key, member, cursor))
        })
    }

    pub(super) fn wake(&mut self, topic: &Topic, cx: &mut TopicContext<'_>) {
        if !std::mem::replace(&mut self.has_timer, true) {
            let period = cx
                .engine
                .settings
                .replicated_subscriptions_snapshot_frequency_millis;
            let timer = topic.timer(TopicTimerAction::ReplicatedSubscriptions);
            cx.timers
                .set(cx.now.ms.saturating_add(period.max(1)), timer);
        }
    }

    /// The last entry that is not known to be a marker.
    pub(super) fn last_message(&self, topic: &Topic) -> Option<Position> {
        let last = topic.state.ledgers.last();
        last.filter(|_| last > self.stored.marker)
            .or(self.stored.message)
    }

    pub(super) fn note_messages(&mut self, topic: &Topic) {
        self.stored.message = self.last_message(topic);
    }

    /// Appends a marker at the position from [`next_marker`]. The replicated subscription state is
    /// logged first, so a crash may lose a marker that the state refers to, but never keeps a
    /// marker that the state does not know.
    pub(super) fn write(
        &mut self,
        topic: &mut Topic,
        cx: &mut TopicContext<'_>,
        at: Position,
        marker: ReplicatedSubMarker,
    ) {
        let before = self.stored.marker.replace(at);
        self.save(topic, cx);
        let entry = marker.into_entry(&cx.engine.settings.cluster_name, cx.now.wall_ms);
        if let Err((_, why)) = topic.append_marker(cx, &entry) {
            tracing::warn!(topic = %topic.name, "a marker of replicated subscriptions is not written: {why}");
            self.stored.marker = before;
            self.save(topic, cx);
        }
    }

    /// Advances subscriptions that have acknowledged all messages past the markers at the end of
    /// the topic. Returns `true` if a subscription with consumers still has unacknowledged
    /// messages.
    pub(super) fn pass_markers(&self, topic: &mut Topic, cx: &mut TopicContext<'_>) -> bool {
        let Some(marker) = self.stored.marker else {
            return false;
        };
        let (message, to) = (
            self.stored.message.unwrap_or(Position::EARLIEST),
            marker.min(topic.last_readable()),
        );
        let (subs, mut log) = topic.subscriptions(cx.commits);
        let (mut is_consumed, mut moved) = (false, false);
        for sub in subs.values_mut(roles::durable) {
            let (ledgers, cursor) = (&log.state.ledgers, sub.view_mark_delete(log.state));
            // Trimmed messages may still be in the compacted view.
            let is_behind = cursor < message
                && (log.view.is_some() || ledgers.entries_between(cursor, message) > 0);
            is_consumed |= is_behind && !sub.consumers.is_empty();
            // An update from another cluster moves the cursor, but leaves the compacted view
            // unacknowledged.
            let in_log = sub.mark_delete(log.state);
            if (!is_behind || in_log >= message) && ledgers.entries_between(in_log, to) > 0 {
                moved |= sub.expire(cx.engine, &mut log, to, cx.now).is_some();
                if !is_behind {
                    sub.pass_view(&mut log, Position::LATEST);
                }
            }
        }
        if moved {
            topic.trim(cx.commits, cx.now);
        }
        is_consumed
    }
}
