//! The cursor of a subscription: its position and properties, and the moves that are not a consumer's ACK.
//!
//! During a seek nothing is dispatched or acknowledged, and new consumers wait.

use super::delayed::bookmark;
use super::{Subscription, TopicLogView, roles};

use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::{OpenConsumer, ProducerOrConsumerRef};
use vela_base::invariant::invariant;
use vela_log::{CursorAckState, LogRecord, Position, TopicState};

impl Subscription {
    pub(crate) fn mark_delete(&self, state: &TopicState) -> Position {
        self.acks(state).mark_delete()
    }

    #[inline]
    pub(crate) fn acks<'a>(&'a self, state: &'a TopicState) -> &'a CursorAckState {
        self.cursor
            .and_then(|cursor| state.cursors.get(&cursor))
            .map_or(&self.own, |cursor| &cursor.acks)
    }

    /// Returns a bit set of the entry's messages that are neither acknowledged nor reserved by a
    /// transaction's pending ack, or `None` if no message is reserved.
    #[inline]
    pub(super) fn unreserved(&self, state: &TopicState, at: Position) -> Option<Vec<i64>> {
        let participant = &state.transactions.as_ref()?.participant;
        participant.unreserved(self.reserver?, at, self.acks(state).ack_set(at))
    }

    /// Returns whether open transactions have reserved all unacknowledged messages of an entry.
    pub(super) fn is_reserved(&self, state: &TopicState, at: Position) -> bool {
        self.unreserved(state, at)
            .is_some_and(|left| left.is_empty())
    }

    pub(crate) fn properties(&self, state: &TopicState) -> Vec<(String, String)> {
        let initial = self.cursor.and_then(|cursor| state.cursors.get(&cursor));
        let initial = initial.map_or(&self.own_properties, |it| &it.properties);
        self.replaced_properties(state).unwrap_or(initial).to_vec()
    }

    /// Returns the properties that have replaced a durable subscription's initial ones, if any.
    pub(crate) fn replaced_properties<'a>(
        &self,
        state: &'a TopicState,
    ) -> Option<&'a [(String, String)]> {
        (state.attributes.subscription(self.cursor?).properties).as_deref()
    }

    /// Acknowledges the log up to and including `to`.
    pub(crate) fn move_cursor(&mut self, log: &mut TopicLogView<'_>, to: Position) {
        if to <= self.mark_delete(log.state) {
            return;
        }
        let moved = if let Some(cursor) = self.cursor {
            let (topic, ack_set) = (log.state.id, Vec::new().into());
            log.commits.append(&LogRecord::MarkDeleted {
                topic,
                cursor,
                to,
                ack_set,
            });
            matches!(log.state.ack_cumulative(cursor, to, &[]), Some(Ok(_)))
        } else {
            self.own.ack_cumulative(&log.state.ledgers, to, &[]).is_ok()
        };
        invariant!(moved, "the cursor of {} does not move to {to}", self.name);
    }

    /// Suspends the subscription while the target of `client`'s seek is looked up.
    pub(crate) fn begin_seek(&mut self, client: ProducerOrConsumerRef) {
        self.resetting = true;
        self.reset_for = Some(client.key());
    }

    /// Resets the mark-delete position to `to`. In the following entry, only the messages in
    /// `ack_set` stay unacknowledged, or all messages if `ack_set` is empty.
    pub(crate) fn seek(&mut self, log: &mut TopicLogView<'_>, to: Position, ack_set: &[i64]) {
        self.leave_view(log.commits, log.state);
        bookmark::forget(self, log.commits, log.state);
        match self.cursor {
            Some(cursor) => {
                log.commits.append(&LogRecord::CursorReset {
                    topic: log.state.id,
                    cursor,
                    to,
                    ack_set_of_next: ack_set.into(),
                });
                log.state.reset_cursor(cursor, to, ack_set);
            }
            None => {
                let next = log.state.ledgers.next(to).map(|next| (next, ack_set));
                self.own.reset(to, next);
            }
        }
        self.selection.iter_mut().for_each(|it| it.forget_retries());
        self.entries.unmask();
        self.entries.forget_chunks(&mut self.memory.leftovers);
        self.rewind(to);
    }

    /// Resumes the subscription, and returns the consumers that waited for the seek.
    pub(crate) fn end_seek(&mut self) -> Vec<(ProducerOrConsumerRef, Box<OpenConsumer>)> {
        self.resetting = false;
        self.reset_for = None;
        std::mem::take(&mut self.waiting)
    }

    /// Acknowledges everything up to `to` for a TTL or a backlog quota, including pending entries. Consumers keep their
    /// permits; their later ACKs and redelivery requests for those entries have no effect. Returns the number of
    /// entries, or `None` if the cursor did not move, as a non-durable one never does.
    pub(crate) fn expire(
        &mut self,
        cx: &EngineContext,
        log: &mut TopicLogView<'_>,
        to: Position,
        now: Now,
    ) -> Option<u64> {
        self.cursor.filter(|_| roles::with_backlog(self.role))?;
        // A seek in progress decides the position of the cursor.
        if self.resetting || to <= self.mark_delete(log.state) {
            return None;
        }
        let before = self.backlog(log);
        self.keep_view(log);
        self.pass_through(cx, log, to, now);
        Some(before.saturating_sub(self.backlog(log)))
    }

    /// Acknowledges everything up to `to`, including pending and delayed entries, while consumers
    /// may be connected.
    pub(crate) fn pass_through(
        &mut self,
        cx: &EngineContext,
        log: &mut TopicLogView<'_>,
        to: Position,
        now: Now,
    ) {
        self.move_cursor(log, to);
        self.release_passed(log, now);
        self.entries
            .delayed
            .remove_through(self.mark_delete(log.state));
        self.unblock(cx, None);
    }

    /// The number of unacknowledged entries.
    fn backlog(&self, log: &TopicLogView<'_>) -> u64 {
        let ledgers = &log.state.ledgers;
        self.acks(log.state).backlog(ledgers, log.confirmed)
    }

    /// Drops the entries in flight that the mark-delete position has passed.
    pub(super) fn release_passed(&mut self, log: &TopicLogView<'_>, now: Now) {
        let done = self.mark_delete(log.state);
        self.advanced.note(now.ms);
        self.read_past(self.view_mark_delete(log.state));
        self.entries.acknowledge_through(done);
    }
}
