//! Applies acknowledgments received from other Vela clusters.
//!
//! Their markers are stored like messages and applied in log order. So the sender never waits for a
//! read here, and a crash loses no acknowledgment.

use std::task::{Poll, ready};

use vela_codec::entry::Entry;
use vela_log::{LogEntryReadResult, Position, SequentialReadHint};

use super::controller::ReplicatedSubsController;
use super::follow::{acknowledge, discard};
use super::marker::{ReplicatedSubMarker, ReplicatedSubUpdate};
use super::origins::{last_of_page, own_source};
use super::ranges::{ReplicatedAckKind, ReplicatedAcks};
use super::{export, generations, unconsumed};
use crate::base::keys::SubscriptionKey;
use crate::commit::catch_up::STRIDE;
use crate::topic::{Topic, TopicContext, replication};

/// The progress of applying one acknowledgment marker from another cluster.
pub(super) struct ReplicatedAckApplyProgress {
    at: Position,
    key: SubscriptionKey,
    acks: ReplicatedAcks,
    /// The position up to which the backlog has been processed.
    after: Position,
    /// The number of entries that the marker acknowledges and that have not been found yet.
    missing: u64,
}

/// Registers an acknowledgment marker that is about to be stored at `at`, so that it is applied
/// later.
pub(super) fn expect(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    at: Position,
) {
    this.hold(topic, cx, at.before());
    this.stored.inbox = Some((this.stored.inbox.map_or(at.before(), |it| it.0), at));
}

/// Returns whether a marker with another cluster's acknowledgments may be readable and is not
/// applied yet.
pub(super) fn has_work(this: &ReplicatedSubsController, topic: &Topic) -> bool {
    let next = |(after, last)| topic.state.ledgers.next(after).filter(|at| *at <= last);
    this.stored
        .inbox
        .is_some_and(|it| next(it) <= Some(topic.last_readable()))
}

/// Applies the readable markers with other clusters' acknowledgments. During a seek, or if the log
/// is full, they are retried in the next snapshot interval.
pub(super) fn poll(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
) -> Poll<()> {
    let (mut hint, mut steps) = (SequentialReadHint::default(), 0_usize);
    while let Some((after, last)) = this.stored.inbox.filter(|_| has_work(this, topic)) {
        steps += 1;
        if steps.is_multiple_of(STRIDE) && !cx.commits.catch_up.admits(topic.key) {
            return Poll::Pending;
        }
        let Some(at) = topic.state.ledgers.next(after).filter(|at| *at <= last) else {
            this.stored.inbox = None;
            break;
        };
        let applying = match this.applying.take().filter(|it| it.at == at) {
            Some(applying) => Some(applying),
            None => match cx
                .commits
                .log
                .read_skipping_lost(&topic.state, at, &mut hint)
            {
                LogEntryReadResult::Entry(data) => {
                    ReplicatedAckApplyProgress::begin(this, topic, cx, at, &data)
                }
                LogEntryReadResult::Miss => return Poll::Pending,
                LogEntryReadResult::Gone | LogEntryReadResult::Corrupt => None,
            },
        };
        if let Some(mut applying) = applying {
            let progress = applying.advance(this, topic, cx);
            if progress != Poll::Ready(true) {
                (this.applying, this.is_stalled) = (Some(applying), progress.is_ready());
                return progress.map(drop);
            }
        }
        this.stored.inbox = this.stored.inbox.map(|(_, last)| (at, last));
    }
    Poll::Ready(())
}

impl ReplicatedAckApplyProgress {
    /// Starts applying another cluster's acknowledgments from an entry. Returns `None` if the entry
    /// is not an acknowledgment marker, or its subscription is not replicated here.
    fn begin(
        this: &mut ReplicatedSubsController,
        topic: &mut Topic,
        cx: &mut TopicContext<'_>,
        at: Position,
        data: &[u8],
    ) -> Option<Self> {
        let ReplicatedSubMarker::Update(ReplicatedSubUpdate {
            subscription,
            acks: Some(mut acks),
            generation,
            ..
        }) = ReplicatedSubMarker::parse(data)?
        else {
            return None;
        };
        let key = *topic.sub_names.get(&subscription)?;
        let member = this.members.get(&key).filter(|it| it.replicated)?;
        let sender = Entry::parse(data).ok()?.metadata_view()?.replicated_from;
        let is_original = member.copied_from.as_ref().map(String::as_bytes) == sender;
        let is_outdated = sender.is_some() && generations::is_outdated(member, generation);
        if is_outdated {
            // The sender may never get this subscription's announcement, because a quota, a TTL or
            // an operator can discard that marker from the replication backlog.
            this.change(topic, cx, key, |member| member.lacks_acks = true);
        }
        if sender.is_none()
            || is_outdated
            || (acks.kind() == ReplicatedAckKind::Start && !is_original)
        {
            acks = ReplicatedAcks::new(ReplicatedAckKind::Repeated);
        }
        if acks.asks && export::is_on(topic) {
            export::share(this, topic, cx, key, false);
        }
        acks.remove_inferred();
        let missing = acks.entries();
        Some(ReplicatedAckApplyProgress {
            at,
            key,
            acks,
            after: Position::EARLIEST,
            missing,
        })
    }

    /// Continues applying the marker. Returns `false` if it cannot continue for now.
    fn advance(
        &mut self,
        this: &mut ReplicatedSubsController,
        topic: &mut Topic,
        cx: &mut TopicContext<'_>,
    ) -> Poll<bool> {
        // The subscription may be deleted meanwhile.
        let Some((sub, member)) = topic.subs.find(self.key).zip(this.members.get(&self.key)) else {
            return Poll::Ready(true);
        };
        if sub.resetting {
            return Poll::Ready(false);
        }
        let is_news =
            |reset: &Position| self.acks.kind() == ReplicatedAckKind::Fresh && self.at > *reset;
        self.after = self.after.max(
            member
                .reset_at
                .filter(|it| !is_news(it))
                .unwrap_or(self.after),
        );
        while self.missing > 0
            && let Some(first) = topic.subs[self.key]
                .acks(&topic.state)
                .next_unacked(&topic.state.ledgers, self.after)
            && first < self.at
        {
            if !cx.commits.catch_up.admits(topic.key) {
                return Poll::Pending;
            }
            ready!(self.apply_page(this, topic, cx, first));
        }
        // Acknowledge the marker itself. This affects only the backlog count.
        acknowledge(topic, cx, self.key, &[self.at]);
        if self.acks.kind() == ReplicatedAckKind::Start {
            this.change(topic, cx, self.key, |member| member.copied_from = None);
            return Poll::Ready(true);
        }
        Poll::Ready(self.relay(this, topic, cx))
    }

    /// Acknowledges the entries that another cluster's marker names, and the markers and aborted
    /// entries among them. Covers only one page of the cache of source cluster positions: the page
    /// with the unacknowledged entry `first`.
    fn apply_page(
        &mut self,
        this: &mut ReplicatedSubsController,
        topic: &mut Topic,
        cx: &mut TopicContext<'_>,
        first: Position,
    ) -> Poll<()> {
        let last = last_of_page(first).min(self.at);
        let may_have = ready!(this.origins.page((topic, &mut this.store), cx, last, false))
            .may_have(&self.acks);
        let page = ready!(
            this.origins
                .page((topic, &mut this.store), cx, last, may_have)
        );
        let mut found = if may_have {
            page.find(&self.acks)
        } else {
            Vec::new()
        };
        let (named, end) = (found.len() as u64, found.last().copied());
        if named > 0 || page.hidden(first).next() == Some(first) {
            found.extend(page.hidden(first));
        }
        let sub = &topic.subs[self.key];
        found.retain(|at| *at >= first && !sub.acks(&topic.state).is_acked(*at));
        found.sort_unstable();
        if let (ReplicatedAckKind::Start, Some(cursor), Some(end)) =
            (self.acks.kind(), sub.cursor, end)
        {
            unconsumed::starting(topic, cx, cursor, end);
        }
        // Charge the work to this event loop iteration's budget for catch-up reads, so the next
        // page of entries may have to wait.
        _ = found
            .chunks(16 * STRIDE)
            .skip(1)
            .all(|_| cx.commits.catch_up.admits(topic.key));
        if !discard(topic, cx, self.key, &found) {
            // Later acknowledgment markers may close acknowledgment holes and so free memory. They
            // must not wait for this marker.
            this.change(topic, cx, self.key, |member| member.lacks_acks = true);
        }
        (self.after, self.missing) = (last, self.missing.saturating_sub(named));
        Poll::Ready(())
    }

    /// Resends the marker's acknowledgments of this cluster's messages, because the marker may have
    /// reached a third cluster before those messages did.
    fn relay(
        &self,
        this: &mut ReplicatedSubsController,
        topic: &mut Topic,
        cx: &mut TopicContext<'_>,
    ) -> bool {
        let (own, mut acks) = (
            own_source(topic, cx, 0).cluster,
            ReplicatedAcks::new(ReplicatedAckKind::Repeated),
        );
        acks.sources.extend(
            self.acks
                .sources
                .iter()
                .filter(|it| it.source.cluster == own)
                .cloned(),
        );
        let is_needed = !acks.sources.is_empty()
            && replication::targets(topic).count() > 1
            && export::is_on(topic);
        !is_needed || export::write(this, topic, cx, self.key, acks).is_some()
    }
}
