//! Acknowledgment and redelivery.

use vela_proto::ServerError;

use super::content::stored_batch_size;
use super::pending_acks::PendingAckRequeueReason;
use super::selection::excerpts::FilteredBatchAckMapper;
use super::{Subscription, TopicLogView, cumulative, masked, memory, recall, selection};
use crate::base::error_code;
use crate::base::keys::ConsumerKey;
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::{AckedId, StaticServerError};
use vela_base::invariant::broken;
use vela_log::{self as log, CursorAckOutcome, LogRecord, Position};

const BEYOND: StaticServerError = (
    ServerError::UnknownError,
    "the position is beyond the last message of the topic",
);
const BEFORE_MARK_DELETE: StaticServerError = (
    ServerError::UnknownError,
    "the position is behind the mark-delete position of the subscription",
);
pub(super) const WIDE_SET: StaticServerError = (
    ServerError::UnknownError,
    "the ack set is wider than the batch can be",
);
const RESETTING: StaticServerError = (error_code::TEMPORARY, "the subscription is being reset");
/// Maximum number of 64-bit words in the ack set of an undelivered entry whose batch size is
/// unknown. This covers twice the clients' default batch size.
pub(super) const UNCHECKED_WORDS: usize = 32;
/// Maximum number of 64-bit words in any ack set (65,536 messages). An entry may claim far more
/// messages than it holds, and that claim must not determine how much memory and log space an ack
/// set takes.
pub(crate) const MAX_WORDS: usize = 1024;
/// Number of message ids of an ACK that are appended to the log at a time, so that a large ACK is
/// never copied whole.
const APPENDED_IDS: usize = 8192;

/// Returns whether an ack set covers only part of a batch while batch index acknowledgment is
/// disabled. Subscriptions with message selectors always have it enabled.
fn is_partial(sub: &Subscription, cx: &EngineContext, ack_set: &[i64]) -> bool {
    !cx.settings.acknowledgment_at_batch_index_level_enabled
        && ack_set.iter().any(|word| *word != 0)
        && sub.selection.is_none()
}

/// Returns whether both ids acknowledge whole entries and `next` directly follows `id`.
#[inline]
pub(super) fn is_next_whole_entry(id: &AckedId, next: &AckedId) -> bool {
    id.position.ledger == next.position.ledger
        && id.position.entry.checked_add(1) == Some(next.position.entry)
        && id.ack_set.is_empty()
        && next.ack_set.is_empty()
}

/// The outcome of an ACK.
#[derive(Default)]
pub(crate) struct AckResult {
    /// Why part of the ACK was refused, if it was.
    pub(crate) refusal: Option<StaticServerError>,
    /// Whether the mark-delete position has moved to a later ledger, so that ledgers may be
    /// trimmed.
    pub(crate) trims: bool,
    /// Whether the ACK has unblocked an entry that was waiting to be dispatched.
    pub(crate) unblocks: bool,
}

impl Subscription {
    /// Handles an ACK command. On return, the accepted ids are appended to the log but not yet
    /// committed.
    pub(crate) fn ack(
        &mut self,
        cx: &EngineContext,
        log: &mut TopicLogView<'_>,
        consumer: ConsumerKey,
        ids: &mut Vec<AckedId>,
        cumulative: bool,
        now: Now,
    ) -> AckResult {
        if self.resetting {
            return AckResult {
                refusal: Some(RESETTING),
                ..AckResult::default()
            };
        }
        let before = self.mark_delete(log.state);
        let mut done = AckResult::default();
        let mut unmapped = None;
        if self.selection.is_some() {
            unmapped = FilteredBatchAckMapper::new(self, cx, log, consumer).plain(ids);
            done.unblocks = self.memory.holds_due();
        }
        let deferring = log
            .view
            .and_then(|view| self.defer_acks(log, view, ids, cumulative));
        if !cumulative {
            // The Go client lists ids in no order. The order has no effect on the outcome.
            ids.sort_unstable_by_key(|id| id.position);
            masked::exclude(self, log.state, ids);
            if self.memory.screens(ids.len()) {
                done.refusal = memory::screen(self, log.state, &cx.account, ids);
            }
            for ids in ids.chunks(APPENDED_IDS) {
                let messages = self.ack_individually(cx, log, ids, &mut done);
                self.consumers[consumer].acked.add(messages, now.ms);
            }
        } else if let [id] = ids.as_slice()
            && !self.dispatcher.tracks_pending()
        {
            // A cumulative ACK with other than one id, or on a Shared subscription, is accepted and ignored.
            done.refusal = self.ack_cumulative(cx, log, consumer, id);
            // As in Pulsar, it counts as one acknowledgment, however many messages it covers.
            let count = u64::from(done.refusal.is_none());
            self.consumers[consumer].acked.add(count, now.ms);
            if let Some(replicator) = &mut self.replicator {
                replicator.target.confirm(id.position, now.ms);
                // The replicator's cursor may now advance past entries that are not to be
                // replicated.
                done.unblocks = true;
            }
        }
        if let Some(view) = log.view {
            let settling = self.settle_deferred(log, view);
            done.refusal = done.refusal.or(deferring).or(settling);
            done.unblocks |= self.lags();
        }
        if unmapped.is_some() {
            done.refusal = unmapped;
        }
        done.trims = self.finish_ack(log, before, ids.len(), now);
        done
    }

    /// Acknowledges the messages that the consumers' message selectors have rejected.
    pub(crate) fn ack_rejected(
        &mut self,
        cx: &EngineContext,
        log: &mut TopicLogView<'_>,
        ids: &[AckedId],
        now: Now,
    ) -> AckResult {
        let (before, mut done) = (self.mark_delete(log.state), AckResult::default());
        self.ack_individually(cx, log, ids, &mut done);
        done.trims = self.finish_ack(log, before, ids.len(), now);
        done
    }

    /// Updates the read position and statistics after an ACK. Returns `true` if the mark-delete
    /// position has moved from `before` to another ledger.
    #[inline]
    fn finish_ack(
        &mut self,
        log: &TopicLogView<'_>,
        before: Position,
        ids: usize,
        now: Now,
    ) -> bool {
        self.memory.note(ids.max(1));
        let after = self.mark_delete(log.state);
        self.read = self.read.max(self.view_position.unwrap_or(after));
        if after > before {
            self.advanced.note(now.ms);
        }
        before.ledger != after.ledger
    }

    fn ack_cumulative(
        &mut self,
        cx: &EngineContext,
        log: &mut TopicLogView<'_>,
        consumer: ConsumerKey,
        id: &AckedId,
    ) -> Option<StaticServerError> {
        if id.position > log.confirmed || id.position.is_excerpt() {
            return Some(BEYOND);
        }
        if let Err(refusal) = cumulative::admit(self, log.state, consumer, id, None) {
            return Some(refusal);
        }
        let wide = self.is_too_wide(log, id).then_some(WIDE_SET);
        let id = if wide.is_some() || is_partial(self, cx, &id.ack_set) {
            // If batch index acknowledgment is off or the ack set is refused, only the entries
            // before the batch are acknowledged.
            let position = log.state.ledgers.prev(id.position);
            if position <= self.mark_delete(log.state) {
                return wide;
            }
            &AckedId {
                position,
                ack_set: Vec::new(),
            }
        } else {
            id
        };
        self.mark_through(log, id.position, &id.ack_set).or(wide)
    }

    /// Cumulatively acknowledges the entries before `to`, and the messages of entry `to` whose bits
    /// are clear in `ack_set`.
    #[inline]
    pub(super) fn mark_through(
        &mut self,
        log: &mut TopicLogView<'_>,
        to: Position,
        ack_set: &[i64],
    ) -> Option<StaticServerError> {
        let Some(cursor) = self.cursor else {
            let outcome = self.own.ack_cumulative(&log.state.ledgers, to, ack_set);
            return outcome.err().map(|_| BEFORE_MARK_DELETE);
        };
        let in_part = |log: &TopicLogView<'_>| self.acks(log.state).ack_set(to).is_some();
        let was_in_part = in_part(log);
        let outcome = log.state.ack_cumulative(cursor, to, ack_set);
        let Some(outcome) = outcome else {
            broken!("{} has no cursor {cursor}", self.name);
            return Some(BEFORE_MARK_DELETE);
        };
        // The first ack set of an entry is stored even if it clears no bit, because the batch size
        // is unknown here.
        let first_set = !was_in_part && in_part(log);
        if outcome.is_ok_and(|o| o.newly_acked || o.cleared > 0 || first_set) {
            log.commits.append(&LogRecord::MarkDeleted {
                topic: log.state.id,
                cursor,
                to,
                ack_set: ack_set.into(),
            });
        }
        outcome.err().map(|_| BEFORE_MARK_DELETE)
    }

    /// Returns whether the ack set has more words than the entry's batch can need, as far as the
    /// batch size is known.
    fn is_too_wide(&self, log: &mut TopicLogView<'_>, id: &AckedId) -> bool {
        let words = id.ack_set.len();
        words > UNCHECKED_WORDS
            && (words > MAX_WORDS
                || stored_batch_size(log.state, log.commits, id.position)
                    .map_or(id.position > self.read, |size| {
                        words > size.div_ceil(64) as usize
                    }))
    }

    /// Individually acknowledges the sorted `ids` and adds the outcome to `done`. Returns the
    /// number of newly acknowledged messages.
    fn ack_individually(
        &mut self,
        cx: &EngineContext,
        log: &mut TopicLogView<'_>,
        ids: &[AckedId],
        done: &mut AckResult,
    ) -> u64 {
        let before = self.mark_delete(log.state);
        let (mut released, mut changed) = (PendingAckRemovalResult::default(), Vec::new());
        for run in ids.chunk_by(is_next_whole_entry) {
            if let [first, .., last] = run
                && self.ack_run(log, first.position, last.position, &mut released)
            {
                if last.position > self.mark_delete(log.state) {
                    changed.extend(run.iter().map(|id| log::AckedId::whole(id.position)));
                }
                continue;
            }
            for id in run {
                match self.ack_one(cx, log, id, &mut released) {
                    Ok(id) => changed.extend(id),
                    Err(why) => done.refusal = Some(why),
                }
            }
        }

        self.append_acks(log, before, changed);
        released.holders.sort_unstable();
        released.holders.dedup();
        for holder in released.holders {
            released.unblocks |= self.unblock(cx, Some(holder));
        }
        done.unblocks |= released.unblocks;
        released.messages
    }

    /// Acknowledges the consecutive whole entries `first..=last` in one step. Returns `false` and
    /// changes nothing unless all of them are committed and unacknowledged, and no consumer holds a
    /// part of one that a message selector picked.
    fn ack_run(
        &mut self,
        log: &mut TopicLogView<'_>,
        first: Position,
        last: Position,
        released: &mut PendingAckRemovalResult,
    ) -> bool {
        let acked = last <= log.confirmed
            && !self.selection.as_ref().is_some_and(|it| it.has_excerpts())
            && match self.cursor {
                Some(cursor) => log.state.ack_run(cursor, first, last),
                None => self.own.ack_range(&log.state.ledgers, first, last),
            };
        if acked {
            self.release_run(first, last, released);
        }
        acked
    }

    /// Acknowledges one entry or part of its batch. Returns the id to append to the log, if any.
    fn ack_one<'a>(
        &mut self,
        cx: &EngineContext,
        log: &mut TopicLogView<'_>,
        id: &'a AckedId,
        released: &mut PendingAckRemovalResult,
    ) -> Result<Option<log::AckedId<'a>>, StaticServerError> {
        if id.position > log.confirmed || id.position.is_excerpt() {
            return Err(BEYOND);
        }
        if is_partial(self, cx, &id.ack_set)
            && self.unreserved(log.state, id.position).is_none()
            && !(self.masked.as_ref()).is_some_and(|it| it.contains(id.position))
        {
            return Ok(None);
        }
        let id = log::AckedId {
            position: id.position,
            ack_set: id.ack_set.as_slice().into(),
            batch_size: self.batch_size(log, id).map_err(|()| WIDE_SET)?,
        };
        self.memory.note(id.ack_set.len());
        let outcome = self.apply(log, &id);
        self.release_acked(log, id.position, outcome, released);
        Ok((outcome.newly_acked || !id.ack_set.is_empty()).then_some(id))
    }

    /// Appends individual acknowledgments to the log. A single mark-delete record replaces all ids
    /// that the mark-delete position has passed since `before`.
    fn append_acks(
        &self,
        log: &mut TopicLogView<'_>,
        before: Position,
        mut ids: Vec<log::AckedId<'_>>,
    ) {
        let Some(cursor) = self.cursor else {
            return;
        };
        let (topic, to) = (log.state.id, self.mark_delete(log.state));
        if to > before {
            log.commits.append(&LogRecord::MarkDeleted {
                topic,
                cursor,
                to,
                ack_set: Vec::new().into(),
            });
            ids.retain(|id| id.position > to);
        }
        log.commits.append_acks(topic, cursor, &ids);
    }

    /// Returns the batch size of the id's entry, if the id has an ack set and the size is known.
    ///
    /// # Errors
    /// The ack set is wider than any batch, or too wide to be accepted without knowing the batch
    /// size.
    pub(super) fn batch_size(
        &self,
        log: &mut TopicLogView<'_>,
        id: &AckedId,
    ) -> Result<Option<u32>, ()> {
        let words = id.ack_set.len();
        if words == 0 {
            return Ok(None);
        }
        if words > MAX_WORDS {
            return Err(());
        }
        let held = self.pending_acks.get(id.position).map(|held| held.batch);
        let size = held.or_else(|| stored_batch_size(log.state, log.commits, id.position));
        match size.is_none() && words > UNCHECKED_WORDS && id.position > self.read {
            true => Err(()),
            false => Ok(size),
        }
    }

    /// Applies an individual acknowledgment to the cursor.
    pub(super) fn apply(
        &mut self,
        log: &mut TopicLogView<'_>,
        id: &log::AckedId<'_>,
    ) -> CursorAckOutcome {
        let ledgers = &log.state.ledgers;
        match self.cursor {
            Some(cursor) => log.state.ack(cursor, id).unwrap_or_else(|| {
                broken!("{} has no cursor {cursor}", self.name);
                CursorAckOutcome::default()
            }),
            None if id.ack_set.is_empty() => self.own.ack(ledgers, id.position),
            None => self
                .own
                .ack_partial(ledgers, id.position, &id.ack_set, id.batch_size),
        }
    }

    /// Removes the acknowledged messages from the pending acks.
    pub(super) fn release_acked(
        &mut self,
        log: &TopicLogView<'_>,
        position: Position,
        outcome: CursorAckOutcome,
        released: &mut PendingAckRemovalResult,
    ) {
        let open = self.acks(log.state).ack_set(position);
        let open = open.map(|open| {
            self.unreserved(log.state, position)
                .unwrap_or_else(|| open.to_vec())
        });
        // A pending entry of a trimmed ledger counts as acknowledged.
        let trimmed =
            || self.pending_acks.get(position).is_some() && !log.state.ledgers.contains(position);
        let done = outcome.newly_acked || trimmed();
        self.release(position, done, open.as_deref(), released);
        if self.selection.is_some() {
            selection::acknowledged(self, log.state, position);
        }
        if self.masked.is_some() {
            let holder = self.pending_acks.get(position).map(|it| it.owner);
            if masked::settle(self, log.state, position) {
                released.holders.extend(holder);
                released.unblocks = true;
            }
        }
    }

    /// Handles REDELIVER_UNACKNOWLEDGED_MESSAGES. Returns `false` if nothing will be redelivered.
    pub(crate) fn redeliver(
        &mut self,
        cx: &EngineContext,
        mark_delete: Position,
        consumer: ConsumerKey,
        ids: Option<Vec<Position>>,
        epoch: Option<u64>,
    ) -> bool {
        if self.dispatcher.tracks_pending() {
            self.requeue_pending(consumer, ids);
            self.unblock(cx, Some(consumer));
            // A consumer that requests redelivery is unblocked as soon as it is below its
            // unacked-message limit, not only at half of the limit.
            let limit = self.max_unacked_per_consumer(cx);
            if self.pending_acks.unacked_of(consumer) < limit
                && !super::losses::holds_suspect(self, consumer)
            {
                self.consumers.unblock(consumer);
            }
            return true;
        }
        // All unacknowledged entries are redelivered with the new epoch, by which the client discards older deliveries.
        if epoch.is_some() {
            let entry = &mut self.consumers[consumer];
            if epoch < entry.epoch {
                // The redelivery request is stale: one with a higher consumer epoch was already
                // handled.
                return false;
            }
            entry.epoch = epoch;
        }
        self.consumers[consumer].cumulative.redelivery_requested();
        // A Failover standby has nothing to redeliver, and a pending change of the active consumer rewinds anyway.
        let served = self.dispatcher.is_served(consumer);
        if served {
            self.rewind(mark_delete);
        }
        served
    }
}

/// The effect of acknowledgments on the pending acks.
#[derive(Default)]
pub(super) struct PendingAckRemovalResult {
    /// The consumers at which the acknowledged entries were pending.
    holders: Vec<ConsumerKey>,
    /// The number of newly acknowledged messages.
    messages: u64,
    /// Whether the acknowledgments have unblocked an entry that was waiting to be dispatched.
    pub(super) unblocks: bool,
}

/// Returns an upper bound on the number of an entry's messages that are still pending at a consumer
/// after an acknowledgment.
#[inline]
pub(super) fn messages_left(whole: bool, open: Option<&[i64]>) -> u32 {
    match open {
        _ if whole => 0,
        Some(set) => set.iter().map(|word| word.count_ones()).sum(),
        // Nothing changed: the entry was acknowledged before, or does not exist.
        None => u32::MAX,
    }
}

impl PendingAckRemovalResult {
    #[inline]
    pub(super) fn add(&mut self, holder: ConsumerKey, messages: u32) {
        self.messages += u64::from(messages);
        if self.holders.last() != Some(&holder) {
            self.holders.push(holder);
        }
    }
}

impl Subscription {
    /// Removes an acknowledged entry, or its acknowledged part, from the consumer that holds it.
    pub(super) fn release(
        &mut self,
        position: Position,
        whole: bool,
        open: Option<&[i64]>,
        released: &mut PendingAckRemovalResult,
    ) {
        if self.selection.is_some() && selection::release(self, position, whole, open, released) {
            return;
        }
        if !self.dispatcher.tracks_pending() {
            released.messages += u64::from(whole);
            return;
        }
        match self
            .pending_acks
            .shrink(position, messages_left(whole, open))
        {
            Some((held, messages)) => {
                released.add(held.owner, messages);
                released.unblocks |=
                    held.open == 0 && self.dispatcher.released(held.owner, held.slot);
            }
            None if whole => self.release_unheld(position, released),
            None => {}
        }
    }

    /// Removes the acknowledged whole entries `first..=last` of one ledger from the consumers that
    /// hold them, like [`Self::release`].
    fn release_run(
        &mut self,
        first: Position,
        last: Position,
        released: &mut PendingAckRemovalResult,
    ) {
        if !self.dispatcher.tracks_pending() {
            released.messages += last.entry.abs_diff(first.entry) + 1;
            return;
        }
        let (mut next, mut unheld) = (first.entry, Vec::new());
        self.pending_acks.take_run(first, last, |position, held| {
            if position.entry > next {
                unheld.extend(next..position.entry);
            }
            next = position.entry + 1;
            released.add(held.owner, held.open);
            released.unblocks |= self.dispatcher.released(held.owner, held.slot);
        });
        for entry in unheld.into_iter().chain(next..=last.entry) {
            self.release_unheld(Position::new(first.ledger, entry), released);
        }
    }

    /// Removes an acknowledged entry that is not pending at any consumer from all queues in which
    /// it may be waiting for delivery.
    fn release_unheld(&mut self, position: Position, released: &mut PendingAckRemovalResult) {
        self.replay.remove(&position);
        self.selection
            .iter_mut()
            .for_each(|it| it.unqueue(position));
        released.unblocks |= self.delayed.take(position);
        released.messages += 1;
        released.unblocks |= self.dispatcher.remove_parked(position);
    }

    /// Moves a consumer's pending entries to the replay set; `None` means all of them.
    fn requeue_pending(&mut self, consumer: ConsumerKey, ids: Option<Vec<Position>>) {
        let Some(ids) = ids else {
            return recall::begin(self, consumer, PendingAckRequeueReason::Requested);
        };
        for id in ids.into_iter().map(Position::stored) {
            let earlier = self
                .held_chunks
                .as_mut()
                .map(|it| it.take_earlier(id, consumer, &self.pending_acks));
            for at in earlier.into_iter().flatten().chain([id]) {
                if let Some(held) = self.pending_acks.take(at, consumer) {
                    recall::reject(self, at, held);
                }
            }
        }
    }
}
