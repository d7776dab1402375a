//! Sends acknowledgments to other Vela clusters, as markers in the topic's log.
//!
//! Until its marker is written, an acknowledgment to replicate is known only in memory. So the
//! topic stores the position at which unsent acknowledgments begin, and after a crash resends
//! everything that its cursors have acknowledged from there on.

use std::collections::BTreeMap;
use std::task::{Poll, ready};

use vela_limiter::{Account, Charge, Kind, Owner};
use vela_log::{CursorAckState, Position, PositionSet, TopicLedgerList};

use super::controller::{ReplicatedSubsController, next_marker, sends_markers};
use super::marker::{ReplicatedSubMarker, ReplicatedSubUpdate};
use super::origins::{SourceClusterPositionCache, last_of_page};
use super::ranges::{ReplicatedAckKind, ReplicatedAcks};
use super::start::SourceClusterBacklogStartSearch;
use super::{interrupted, unconsumed};
use crate::base::keys::SubscriptionKey;
use crate::topic::replication::target;
use crate::topic::{Topic, TopicContext};

/// Number of acknowledged entries translated per step to their positions in the cluster where they
/// were published. A marker that carries acknowledgments to other clusters exceeds its limit on
/// ranges by at most this number.
const STEP_RANGES: usize = 64;

/// The acknowledgments of one subscription that still have to be sent to other clusters.
#[derive(Default)]
struct PendingReplicatedAcks {
    /// The entries acknowledged in the current snapshot interval of replicated subscriptions.
    fresh: PositionSet,
    /// The entries acknowledged in earlier snapshot intervals, which are due to be sent to other
    /// clusters.
    due: PositionSet,
    /// If set, all of the cursor's acknowledgments after this position must be resent too.
    repeat_after: Option<Position>,
    start: Option<SourceClusterBacklogStartSearch>,
    /// The acknowledgment marker that is being filled, and the position before the entries that it
    /// acknowledges.
    open: Option<(Position, ReplicatedAcks)>,
}

impl PendingReplicatedAcks {
    fn sets(&self) -> impl Iterator<Item = &PositionSet> {
        [&self.fresh, &self.due].into_iter()
    }

    /// Returns a position up to which this subscription has no unsent acknowledgments.
    fn after(&self) -> Option<Position> {
        let sets = self.sets().filter_map(|it| Some(it.first()?.before()));
        sets.chain(self.repeat_after)
            .chain(self.open.as_ref().map(|it| it.0))
            .min()
    }

    fn is_due(&self) -> bool {
        !self.due.is_empty() || self.repeat_after.is_some() || self.open.is_some()
    }
}

pub(super) struct ReplicatedAckSendQueue {
    unsent: BTreeMap<SubscriptionKey, PendingReplicatedAcks>,
    /// The subscription whose acknowledgments are sent next, in round-robin order.
    turn: Option<SubscriptionKey>,
    charge: Charge,
}

impl ReplicatedAckSendQueue {
    pub(super) fn new(topic: &Topic, account: &Account) -> Self {
        let charge = account.charge(Kind::Acknowledgments, Owner::tenant(topic.name.tenant()), 0);
        ReplicatedAckSendQueue {
            unsent: BTreeMap::new(),
            turn: None,
            charge,
        }
    }

    /// Returns a position up to which no entry has an unsent acknowledgment.
    pub(super) fn after(&self) -> Option<Position> {
        self.unsent
            .values()
            .filter_map(PendingReplicatedAcks::after)
            .min()
    }

    /// Returns a position up to which no entry must be read to send the unsent acknowledgments.
    pub(super) fn reads_after(&self, origins: &SourceClusterPositionCache) -> Option<Position> {
        let unknown = |set: &PositionSet| {
            let mut at = set.first()?;
            while origins.known_until(at) > at {
                at = set.next_present(origins.known_until(at))?;
            }
            Some(at.before())
        };
        self.unsent
            .values()
            .flat_map(|it| it.sets().filter_map(unknown).chain(it.repeat_after))
            .min()
    }

    pub(super) fn add(
        &mut self,
        key: SubscriptionKey,
        ranges: impl Iterator<Item = (Position, Position)>,
    ) {
        let fresh = &mut self.unsent.entry(key).or_default().fresh;
        let others = self.charge.bytes().saturating_sub(fresh.bytes() as u64);
        ranges.for_each(|(first, last)| _ = fresh.insert_range(first, last.entry));
        self.charge.set(others + fresh.bytes() as u64);
    }

    pub(super) fn repeat(&mut self, key: SubscriptionKey, after: Position) {
        let repeat = &mut self.unsent.entry(key).or_default().repeat_after;
        *repeat = Some(repeat.map_or(after, |it| it.min(after)));
    }

    /// Marks the acknowledgments of the ending snapshot interval as due to be sent to other
    /// clusters, and drops those of subscriptions that are not `wanted`.
    pub(super) fn make_due(&mut self, wanted: impl Fn(SubscriptionKey) -> bool) {
        self.unsent
            .retain(|key, it| wanted(*key) && it.after().is_some());
        for it in self.unsent.values_mut().filter(|it| it.due.is_empty()) {
            it.due = std::mem::take(&mut it.fresh);
        }
        let sets = self.unsent.values().flat_map(PendingReplicatedAcks::sets);
        self.charge
            .set(sets.map(PositionSet::bytes).sum::<usize>() as u64);
    }

    pub(super) fn next_due(&self) -> Option<SubscriptionKey> {
        let later = self
            .turn
            .into_iter()
            .flat_map(|turn| self.unsent.range(turn..));
        later
            .chain(&self.unsent)
            .find(|(_, it)| it.is_due())
            .map(|(key, _)| *key)
    }
}

/// Returns whether acknowledgments are replicated by the entries' origins (their positions in the
/// cluster where they were published). A target of unknown type is assumed to be a Vela cluster
/// that supports this.
pub(super) fn is_on(topic: &Topic) -> bool {
    sends_markers(topic) && target::take_acks(topic).any(|it| it != Some(false))
}

/// The first range of existing entries after a position that a cursor has acknowledged.
fn acked_range(
    acks: &CursorAckState,
    ledgers: &TopicLedgerList,
    after: Position,
) -> Option<(Position, Position)> {
    let first = ledgers.next(after)?;
    match first <= acks.mark_delete() {
        true => Some((
            first,
            ledgers.last_of(first.ledger)?.min(acks.mark_delete()),
        )),
        false => acks.acked().range_from(first),
    }
}

/// Appends an acknowledgment marker for a subscription. Returns `None` if the log cannot accept one
/// now.
pub(super) fn write(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    acks: ReplicatedAcks,
) -> Option<()> {
    let at = next_marker(topic, cx, true)?;
    let update = ReplicatedSubUpdate {
        subscription: topic.subs[key].name.clone(),
        positions: Vec::new(),
        asked_ms: None,
        acks: Some(acks),
        generation: super::generations::of(this, key),
        published_ms: cx.now.wall_ms,
    };
    super::import::expect(this, topic, cx, at);
    this.write(topic, cx, at, ReplicatedSubMarker::Update(update));
    Some(())
}

/// Sends a subscription's full state to the other clusters. With `asks`, also requests their state
/// for it.
pub(super) fn share(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    asks: bool,
) -> Option<()> {
    if asks {
        let mut acks = ReplicatedAcks::new(ReplicatedAckKind::Repeated);
        acks.asks = true;
        write(this, topic, cx, key, acks)?;
    }
    unconsumed::begin(topic, cx);
    let after = unconsumed::through(topic, key);
    this.hold(topic, cx, after);
    this.outbox.repeat(key, after);
    this.change(topic, cx, key, |member| {
        (member.is_shared, member.owes_start) = (member.is_shared || asks, true);
        member.sent.get_or_insert(0);
        member.lacks_acks &= !asks;
    });
    Some(())
}

/// Writes the markers that carry due acknowledgments to other clusters. If the log cannot accept
/// them, they are retried in the next snapshot interval.
pub(super) fn poll(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
) -> Poll<()> {
    while let Some(key) = this.outbox.next_due() {
        let mut unsent = this.outbox.unsent.remove(&key).unwrap_or_default();
        // The subscription may be deleted.
        if topic.subs.find(key).is_none() {
            continue;
        }
        let progress = ReplicatedAckMarkerSender {
            this,
            topic,
            cx,
            key,
            unsent: &mut unsent,
        }
        .send_one();
        let next = this.outbox.unsent.range(key..).next().map(|it| *it.0);
        this.outbox.turn = if progress.is_pending() {
            Some(key)
        } else {
            next
        };
        this.outbox.unsent.insert(key, unsent);
        if ready!(progress).is_none() {
            break;
        }
    }
    Poll::Ready(())
}

struct ReplicatedAckMarkerSender<'a, 'c> {
    this: &'a mut ReplicatedSubsController,
    topic: &'a mut Topic,
    cx: &'a mut TopicContext<'c>,
    key: SubscriptionKey,
    unsent: &'a mut PendingReplicatedAcks,
}

impl ReplicatedAckMarkerSender<'_, '_> {
    fn take_turn(&mut self) -> Poll<()> {
        match self.cx.commits.catch_up.admits(self.topic.key) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    }

    /// Fills and writes one acknowledgment marker. New acknowledgments go before repeated ones.
    fn send_one(&mut self) -> Poll<Option<()>> {
        let is_fresh = !self.unsent.due.is_empty();
        let (after, mut acks) = match self.unsent.open.take() {
            Some(open) => open,
            None if !is_fresh
                && self
                    .this
                    .members
                    .get(&self.key)
                    .is_some_and(|it| it.owes_start) =>
            {
                return self.send_start();
            }
            None => (
                self.unsent.after().unwrap_or(Position::LATEST),
                ReplicatedAcks::new(if is_fresh {
                    ReplicatedAckKind::Fresh
                } else {
                    ReplicatedAckKind::Repeated
                }),
            ),
        };
        let progress = self.fill(&mut acks).map(|()| self.write(&acks));
        self.unsent.open = (progress != Poll::Ready(Some(()))).then_some((after, acks));
        progress
    }

    fn write(&mut self, acks: &ReplicatedAcks) -> Option<()> {
        match acks.sources.is_empty() {
            true => Some(()),
            false => write(self.this, self.topic, self.cx, self.key, acks.clone()),
        }
    }

    fn next_range(&mut self, kind: ReplicatedAckKind) -> Option<(Position, Position)> {
        if kind == ReplicatedAckKind::Fresh {
            return self.unsent.due.range_from(self.unsent.due.first()?);
        }
        let (state, floor) = (&self.topic.state, unconsumed::through(self.topic, self.key));
        let after = self
            .unsent
            .repeat_after
            .filter(|_| self.unsent.due.is_empty())?
            .max(floor);
        let range = acked_range(self.topic.subs[self.key].acks(state), &state.ledgers, after);
        self.unsent.repeat_after = range.map(|_| after);
        range
    }

    fn fill(&mut self, acks: &mut ReplicatedAcks) -> Poll<()> {
        for step in 0_usize.. {
            let Some((first, last)) = self.next_range(acks.kind()).filter(|_| !acks.is_full())
            else {
                break;
            };
            if step.is_multiple_of(STEP_RANGES) {
                ready!(self.take_turn());
            }
            let (mut last, travels) = interrupted::split(
                &self.this.interrupted,
                &self.topic.subs[self.key],
                first,
                last.min(last_of_page(first)),
            );
            let page = ready!(self.this.origins.page(
                (self.topic, &mut self.this.store),
                self.cx,
                last,
                true
            ));
            if page.origins(first, last).nth(STEP_RANGES).is_some() {
                last.entry = last.entry.min(first.entry + STEP_RANGES as i64 - 1);
            }
            page.origins(first, last)
                .filter(|_| travels)
                .for_each(|(source, entries)| acks.push(source, entries));
            match acks.kind() {
                ReplicatedAckKind::Fresh => self
                    .unsent
                    .due
                    .remove_before(Position::new(last.ledger, last.entry + 1)),
                ReplicatedAckKind::Repeated | ReplicatedAckKind::Start => {
                    self.unsent.repeat_after = Some(last)
                }
            }
        }
        Poll::Ready(())
    }

    /// Sends the marker that tells other clusters where the subscription's backlog begins.
    fn send_start(&mut self) -> Poll<Option<()>> {
        let search = self.unsent.start.get_or_insert_with(|| {
            SourceClusterBacklogStartSearch::new(self.topic, self.cx, self.key)
        });
        ready!(search.poll(self.this, self.topic, self.cx));
        let start = search.finish();
        self.unsent.start = None;
        let written = write(self.this, self.topic, self.cx, self.key, start);
        Poll::Ready(written.map(|()| {
            self.this.change(self.topic, self.cx, self.key, |member| {
                member.owes_start = false
            })
        }))
    }
}
