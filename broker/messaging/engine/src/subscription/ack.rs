//! Acknowledgment and redelivery.

use std::collections::BTreeSet;

use vela_proto::ServerError;

use super::content::stored_batch_size;
use super::entries::{Released, masked};
use super::selection::excerpts::FilteredBatchAckMapper;
use super::{Subscription, TopicLogView, cumulative, memory, recall, selection};
use crate::base::error_code;
use crate::base::keys::ConsumerKey;
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::{AckedId, StaticServerError};
use vela_base::invariant::broken;
use vela_log::{self as log, CursorAckOutcome, LogRecord, Position, TopicState};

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
const NOT_HELD: StaticServerError = (
    ServerError::UnknownError,
    "the consumer may have only a part of this chunked message, which is delivered again",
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
        self.watch_holdings(log.state, now);
        let before = self.mark_delete(log.state);
        let (mut done, mut unmapped) = (AckResult::default(), None);
        if self.selection.is_some() {
            unmapped = FilteredBatchAckMapper::new(self, cx, log, consumer).plain(ids);
            done.unblocks = self.memory.holds_due();
        }
        if !cumulative && self.entries.chunks().is_some() {
            unmapped = unmapped.or(self.refuse_discards(consumer, ids));
            self.name_all_chunks(log.state, ids, |id| id, |at| Some(AckedId::whole(at)));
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
            let mut singly = Vec::new();
            done.refusal = self.ack_cumulative(cx, log, (consumer, id), now, &mut singly);
            // As in Pulsar, it counts as one acknowledgment, however many messages it covers.
            let count = u64::from(done.refusal.is_none());
            self.consumers[consumer].acked.add(count, now.ms);
            if let Some(replicator) = &mut self.replicator {
                replicator.target.confirm(id.position, now.ms);
                // The replicator's cursor may now advance past entries that are not to be
                // replicated.
                done.unblocks = true;
            }
            ids.append(&mut singly);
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

    /// Removes the ids with which a Java consumer may be giving up half a message from before a
    /// reconnect or a failover. It acknowledges the chunks that it has, and they can have the id that
    /// stands for the whole message.
    #[cold]
    fn refuse_discards(
        &self,
        consumer: ConsumerKey,
        ids: &mut Vec<AckedId>,
    ) -> Option<StaticServerError> {
        let (chunks, client, count) =
            (self.entries.chunks()?, &self.consumers[consumer], ids.len());
        if client.expires_chunks && client.drops_passed_chunks && !self.dispatcher.tracks_pending()
        {
            let is_held = |at| at <= self.read && self.dispatcher.is_served(consumer);
            let shares_id = |at| chunks.message(at).is_some_and(|it| it.shares_id);
            ids.retain(|id| is_held(id.position) || !shares_id(id.position));
        }
        (ids.len() < count).then_some(NOT_HELD)
    }

    /// Makes `ids` name a chunked message with all its chunks if they name its last one, and with
    /// none otherwise. Each chunk is named once, by what `add` returns for it.
    #[cold]
    pub(super) fn name_all_chunks<T>(
        &self,
        state: &TopicState,
        ids: &mut Vec<T>,
        id_of: impl Fn(&T) -> &AckedId,
        add: impl Fn(Position) -> Option<T>,
    ) {
        let Some(chunks) = self.entries.chunks() else {
            return;
        };
        let mut lasts = BTreeSet::new();
        ids.retain(|it| {
            let AckedId { position, ack_set } = id_of(it);
            let is_last = chunks.message(*position).is_some() && ack_set.iter().all(|it| *it == 0);
            !is_last || lasts.insert(*position)
        });
        let inner = BTreeSet::from_iter(lasts.iter().flat_map(|at| chunks.members(*at)));
        let is_inner = |at: Position| chunks.is_inner(at) || inner.contains(&at);
        ids.retain(|it| !is_inner(id_of(it).position));
        let passed = self.view_mark_delete(state);
        ids.extend(inner.into_iter().filter(|at| *at > passed).filter_map(add));
    }

    /// Acknowledges the messages that the consumers' message selectors have rejected.
    pub(crate) fn ack_rejected(
        &mut self,
        cx: &EngineContext,
        log: &mut TopicLogView<'_>,
        ids: &mut Vec<AckedId>,
        now: Now,
    ) -> AckResult {
        let (before, mut done) = (self.mark_delete(log.state), AckResult::default());
        if self.entries.chunks().is_some() {
            self.name_all_chunks(log.state, ids, |id| id, |at| Some(AckedId::whole(at)));
            ids.sort_by_key(|id| id.position);
        }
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
        self.read_past(self.view_position.unwrap_or(after));
        if after > before {
            self.advanced.note(now.ms);
        }
        before.ledger != after.ledger
    }

    fn ack_cumulative(
        &mut self,
        cx: &EngineContext,
        log: &mut TopicLogView<'_>,
        (consumer, id): (ConsumerKey, &AckedId),
        now: Now,
        singly: &mut Vec<AckedId>,
    ) -> Option<StaticServerError> {
        let named = id.position;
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
            &AckedId::whole(position)
        } else {
            id
        };
        (self.ack_through(cx, log, (id, named), now, singly)).or(wide)
    }

    /// Acknowledges cumulatively up to `id`, except for the chunks of messages that end after the
    /// entry that the client has `named`. The entries around those are acknowledged individually,
    /// and added to `singly`.
    #[inline]
    pub(super) fn ack_through(
        &mut self,
        cx: &EngineContext,
        log: &mut TopicLogView<'_>,
        (id, named): (&AckedId, Position),
        now: Now,
        singly: &mut Vec<AckedId>,
    ) -> Option<StaticServerError> {
        let Some(spared) = cumulative::spare_chunks(self, log, (id, named), now, singly) else {
            return self.mark_through(log, id.position, &id.ack_set);
        };
        self.move_cursor(log, log.state.ledgers.prev(spared));
        let mut done = AckResult::default();
        for ids in singly.chunks(APPENDED_IDS) {
            self.ack_individually(cx, log, ids, &mut done);
        }
        done.refusal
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
        let (mut released, mut changed) = (Released::default(), Vec::new());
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
                    Ok(id) => {
                        changed.extend(id.filter(|it| it.position > self.mark_delete(log.state)))
                    }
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
        released: &mut Released,
    ) -> bool {
        let acked = last <= log.confirmed
            && self.entries.excerpts().is_none()
            && match self.cursor {
                Some(cursor) => log.state.ack_run(cursor, first, last),
                None => self.own.ack_range(&log.state.ledgers, first, last),
            };
        if acked && (self.dispatcher.tracks_pending() || self.entries.chunks().is_some()) {
            self.entries.acknowledge_run(first, last, released);
        } else if acked {
            released.messages += last.entry.abs_diff(first.entry) + 1;
        }
        acked
    }

    /// Acknowledges one entry or part of its batch. Returns the id to append to the log, if any.
    fn ack_one<'a>(
        &mut self,
        cx: &EngineContext,
        log: &mut TopicLogView<'_>,
        id: &'a AckedId,
        released: &mut Released,
    ) -> Result<Option<log::AckedId<'a>>, StaticServerError> {
        if id.position > log.confirmed || id.position.is_excerpt() {
            return Err(BEYOND);
        }
        if is_partial(self, cx, &id.ack_set)
            && self.unreserved(log.state, id.position).is_none()
            && !self.entries.is_masked(id.position)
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
        let held = self.entries.held().get(id.position).map(|held| held.batch);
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
        released: &mut Released,
    ) {
        let open = self.acks(log.state).ack_set(position);
        let open = open.map(|open| {
            self.unreserved(log.state, position)
                .unwrap_or_else(|| open.to_vec())
        });
        // A pending entry of a trimmed ledger counts as acknowledged.
        let trimmed =
            || self.entries.held().get(position).is_some() && !log.state.ledgers.contains(position);
        let done = outcome.newly_acked || trimmed();
        (self.entries).acknowledge(position, done, open.as_deref(), released);
        if self.selection.is_some() {
            selection::acknowledged(self, log.state, position);
        }
        if self.entries.is_masked(position) {
            masked::settle(self, log.state, position, released);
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
            recall::request(self, consumer, ids);
            self.unblock(cx, Some(consumer));
            // A consumer that requests redelivery is unblocked as soon as it is below its
            // unacked-message limit, not only at half of the limit.
            let limit = self.max_unacked_per_consumer(cx);
            if self.entries.held().unacked_of(consumer) < limit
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
