//! Applies replicated subscription updates from other clusters.
//!
//! An update covers only the messages that the sending cluster has received. So the entries up to
//! its position are read, as a consumer would read them, and those that the sender never had stay
//! unacknowledged.

use std::task::Poll;

use serde::{Deserialize, Serialize};
use vela_codec::entry::Entry;
use vela_log::{LogEntryReadResult, Position, SequentialReadHint};

use super::controller::{ReplicatedSubState, ReplicatedSubsController};
use super::marker::{ReplicatedSubMarker, ReplicatedSubUpdate, position_of};
use super::round::SnapshotRequestId;
use super::{generations, is_eligible};
use crate::base::discards::Discard;
use crate::base::keys::SubscriptionKey;
use crate::commit::CommitLog;
use crate::commit::catch_up::STRIDE;
use crate::message::{AckedId, MAX_NAME, is_reserved_subscription};
use crate::subscription::skip;
use crate::topic::footprint::MemoryUsageByKind;
use crate::topic::reads::{self, PendingReadRequest, PendingReadStatus};
use crate::topic::{Topic, TopicContext, discards, replication};

/// A subscription update from another cluster, and the progress of applying it.
#[derive(Serialize, Deserialize)]
pub(super) struct RemoteCursorUpdateState {
    source: String,
    /// The other clusters that have responded to the snapshot request of the update's source
    /// cluster, and so replicate to that cluster.
    others: Vec<String>,
    asked_ms: Option<u64>,
    to: Position,
    /// The last entry that was read to apply the update.
    read: Position,
    /// Whether the update's position (`to`) was verified to be that of this cluster's snapshot
    /// response marker.
    is_checked: bool,
    /// Whether the source cluster also replicates individual acknowledgments, which name each entry
    /// by its position in the cluster where it was published. This update then applies only to
    /// entries that lack such a position.
    #[serde(default)]
    is_by_origin: bool,
}

pub(super) fn on_update(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    source: String,
    update: ReplicatedSubUpdate,
) {
    let name = &update.subscription;
    let is_new = !topic.sub_names.contains_key(name);
    if is_new && generations::is_buried(topic, &update) {
        return;
    }
    let key = match find_or_create(this, topic, cx, name) {
        Ok(key) => key,
        Err(why) => {
            return tracing::warn!(topic = %topic.name, cluster = source, subscription = name, "an update of a replicated subscription is ignored: {why}");
        }
    };
    let sub = &mut topic.subs[key];
    let (cursor, has_consumers) = (sub.mark_delete(&topic.state), !sub.consumers.is_empty());
    // A subscription that is in use in another cluster does not expire.
    sub.renew_idleness(cx.now);
    if !is_new && !this.members.get(&key).is_some_and(|it| it.replicated) {
        if !this.members.contains_key(&key) {
            tracing::warn!(topic = %topic.name, cluster = source, subscription = name, "a subscription does not follow the other cluster until its replicatedSubscriptionStatus is set here too");
            this.change(topic, cx, key, |_| {});
        }
        return generations::follow_while_paused(this, topic, cx, key, update.generation);
    }
    let is_by_origin = update.acks.is_some();
    let to = position_of(&update.positions, &cx.engine.settings.cluster_name);
    let to = to.filter(|to| {
        *to > cursor && *to <= topic.last_readable() && topic.state.ledgers.contains(*to)
    });
    let answered = |it: &&str| *it != source && position_of(&update.positions, it).is_some();
    let others = replication::targets(topic)
        .filter(answered)
        .map(str::to_owned)
        .collect();
    this.change(topic, cx, key, |member| {
        generations::adopt(member, update.generation);
        if is_new {
            (member.replicated, member.copied_from) = (true, is_by_origin.then(|| source.clone()));
        }
        member.sent.get_or_insert(0);
        let before = member.goal.as_ref().filter(|it| it.source == source);
        let Some(to) = to.filter(|_| to > member.reset_at.max(before.map(|it| it.to))) else {
            return;
        };
        let (read, asked_ms) = (
            before.map_or(Position::EARLIEST, |it| it.read),
            update.asked_ms,
        );
        member.goal = Some(RemoteCursorUpdateState {
            source,
            others,
            asked_ms,
            to,
            read,
            is_checked: false,
            is_by_origin,
        });
        member.leads = has_consumers;
    });
    if !this.following.contains(&key) {
        this.following.push_back(key);
    }
    resume(this, topic, cx);
}

fn find_or_create(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    name: &str,
) -> Result<SubscriptionKey, String> {
    if let Some(&key) = topic.sub_names.get(name) {
        let key = is_eligible(&topic.subs[key]).then_some(key);
        return key.ok_or_else(|| "here it is not a durable subscription of an application".into());
    }
    if name.len() > MAX_NAME
        || is_reserved_subscription(name)
        || name == crate::compaction::SUBSCRIPTION
    {
        return Err("its name is too long, blank or reserved".into());
    }
    topic.check_subscription_limit()?;
    let admitted =
        MemoryUsageByKind::subscription(name, &[]).admit(&cx.engine.account, &topic.name);
    admitted.map_err(|cause| cause.to_string())?;
    // Store the replication state before creating the cursor. After a crash, a cursor without that
    // state would ignore updates.
    let member = ReplicatedSubState {
        cursor: topic.state.next_cursor,
        replicated: true,
        ..ReplicatedSubState::default()
    };
    this.store.put(
        topic,
        cx.commits,
        super::store::Key::Member(member.cursor),
        &member,
    );
    Ok(topic.create_durable(cx, name, Position::EARLIEST, &[]))
}

/// Schedules a call of [`poll`] if there are updates or acknowledgments to apply or to send.
pub(super) fn resume(
    this: &ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
) {
    let has_work = !this.following.is_empty()
        || !this.awaiting.is_empty()
        || super::by_origin::has_work(this, topic);
    if has_work
        && !topic
            .reads
            .iter()
            .any(|it| matches!(it, PendingReadRequest::Updates))
    {
        reads::push(topic, cx, PendingReadRequest::Updates);
    }
}

pub(super) fn poll(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
) -> PendingReadStatus {
    let mut reads = 0;
    while let Some(key) = this.following.pop_front() {
        // The subscription may have been deleted, and a seek cancels its pending update.
        let is_steady = topic.subs.find(key).is_some_and(|sub| !sub.resetting);
        let goal = this.members.get_mut(&key).and_then(|it| it.goal.as_mut());
        let Some(goal) = goal.filter(|it| is_steady && it.read < it.to) else {
            continue;
        };
        match goal.check(topic, cx.commits) {
            Poll::Pending => {
                this.following.push_front(key);
                return PendingReadStatus::Waiting;
            }
            Poll::Ready(false) => {
                goal.to = goal.read;
            }
            Poll::Ready(true) => {
                goal.read = goal
                    .read
                    .max(this.stored.lost_through.unwrap_or(Position::EARLIEST));
                let from = goal.read;
                let (found, progress) = goal.scan(
                    topic,
                    cx.commits,
                    key,
                    this.stored.unsent_through,
                    &mut reads,
                );
                if !discard(topic, cx, key, &found) {
                    // There was no memory to record the acknowledgments. The next update from the
                    // other cluster tries again.
                    (goal.read, goal.to) = (from, from);
                } else if progress == PendingReadStatus::Waiting {
                    // A subscription that has read nothing stays at the front of the queue, or the
                    // log block that it waits for could be dropped from the cache before it is
                    // served again.
                    let place = if goal.read == from {
                        0
                    } else {
                        this.following.len()
                    };
                    this.following.insert(place, key);
                    return PendingReadStatus::Waiting;
                }
            }
        }
        this.change(topic, cx, key, |_| {});
    }
    PendingReadStatus::Done
}

impl RemoteCursorUpdateState {
    /// Returns whether the entry at the update's position is the snapshot response that reported
    /// that position. After a restore, or in a recreated topic, another entry may be there.
    fn check(&mut self, topic: &Topic, commits: &mut CommitLog) -> Poll<bool> {
        if !self.is_checked {
            let marker = match topic.read(commits, self.to) {
                LogEntryReadResult::Entry(data) => ReplicatedSubMarker::parse(&data),
                LogEntryReadResult::Miss => return Poll::Pending,
                LogEntryReadResult::Gone => return Poll::Ready(false),
                LogEntryReadResult::Corrupt => None,
            };
            let was_asked =
                |id: &str| SnapshotRequestId::parse(id).map(|id| id.wall_ms) <= self.asked_ms;
            self.is_checked = matches!(marker, Some(ReplicatedSubMarker::Response { id, to, .. }) if to == self.source && was_asked(&id));
        }
        if !self.is_checked {
            tracing::warn!(topic = %topic.name, cluster = self.source, position = %self.to, "an update of a replicated subscription is ignored: its snapshot is not in this topic");
        }
        Poll::Ready(self.is_checked)
    }

    /// Continues reading the entries that another cluster's update covers, within the event loop
    /// iteration's budget for catch-up reads. Returns the entries to acknowledge.
    fn scan(
        &mut self,
        topic: &Topic,
        commits: &mut CommitLog,
        key: SubscriptionKey,
        unsent: Option<Position>,
        reads: &mut usize,
    ) -> (Vec<Position>, PendingReadStatus) {
        let (acks, ledgers) = (topic.subs[key].acks(&topic.state), &topic.state.ledgers);
        let start = replication::cursors::start(topic, &self.source).unwrap_or(Position::LATEST);
        let (mut found, mut hint) = (Vec::new(), SequentialReadHint::default());
        while let Some(at) = acks
            .next_unacked(ledgers, self.read)
            .filter(|at| *at <= self.to)
        {
            *reads += 1;
            if reads.is_multiple_of(STRIDE) && !commits.catch_up.admits(topic.key) {
                return (found, PendingReadStatus::Waiting);
            }
            let is_covered = topic.state.aborted(at).is_some()
                || match commits.log.read_skipping_lost(&topic.state, at, &mut hint) {
                    LogEntryReadResult::Entry(data) => {
                        self.covers(&data, at > start && Some(at) > unsent)
                    }
                    LogEntryReadResult::Miss => return (found, PendingReadStatus::Waiting),
                    LogEntryReadResult::Gone | LogEntryReadResult::Corrupt => false,
                };
            found.extend(is_covered.then_some(at));
            self.read = at;
        }
        self.read = self.read.max(self.to);
        (found, PendingReadStatus::Done)
    }

    /// Returns whether the update covers an entry: the source cluster has received it, or no
    /// consumer would. `is_replicated` says that the entry was stored after replication to the
    /// source began.
    fn covers(&self, data: &[u8], is_replicated: bool) -> bool {
        let parsed = Entry::parse(data)
            .ok()
            .and_then(|it| Some((it.metadata_view()?, it)));
        let Some((metadata, entry)) = parsed else {
            return true;
        };
        let (source, origin) = (self.source.as_bytes(), metadata.replicated_from);
        let has_origin =
            || origin.is_none_or(|it| super::origins::origin_of_copy(&entry, it).is_some());
        if self.is_by_origin && metadata.marker_type.is_none() && has_origin() {
            return false;
        }
        if metadata.marker_type.is_some() || origin == Some(source) {
            return true;
        }
        is_replicated
            && origin.is_none_or(|origin| self.others.iter().any(|it| it.as_bytes() == origin))
            && entry.is_for_cluster(&self.source)
    }
}

/// [Acknowledges](acknowledge) entries that were consumed in another cluster, and counts them as
/// discarded here.
pub(super) fn discard(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    found: &[Position],
) -> bool {
    discards::from_backlog(topic, cx, key, Discard::OtherCluster, |topic, cx| {
        acknowledge(topic, cx, key, found)
    })
}

/// Acknowledges the sorted entries in `found` without disconnecting consumers. Returns `false` if
/// there is no memory for the resulting acknowledgment holes.
pub(super) fn acknowledge(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    found: &[Position],
) -> bool {
    if found.is_empty() {
        return true;
    }
    let (subs, mut log) = topic.subscriptions(cx.commits);
    let (sub, mut refusal) = (&mut subs[key], None);
    let before = sub.mark_delete(log.state);
    let (acks, ledgers) = (sub.acks(log.state), &log.state.ledgers);
    let backlog = std::iter::successors(acks.next_unacked(ledgers, before), |at| {
        acks.next_unacked(ledgers, *at)
    });
    let (oldest, rest) = found.split_at(backlog.zip(found).take_while(|(a, b)| a == *b).count());
    if let Some(last) = oldest.last() {
        sub.expire(cx.engine, &mut log, *last, cx.now);
    }
    if !rest.is_empty() {
        let ids = rest.iter().map(|&position| AckedId {
            position,
            ack_set: Vec::new(),
        });
        refusal = skip::acknowledge(sub, cx.engine, &mut log, ids.collect(), cx.now);
    }
    if sub.mark_delete(log.state).ledger != before.ledger {
        topic.trim(cx.commits, cx.now);
    }
    topic.update_unacked_state(cx, key);
    refusal.is_none()
}
