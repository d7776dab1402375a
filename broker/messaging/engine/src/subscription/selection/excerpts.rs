//! Acknowledgments of *excerpts*: batches reduced to the messages that match a consumer's selector.
//!
//! An excerpt contains all matching messages, acknowledged or not. Its batch indexes therefore
//! depend only on the entry and the filters, and an acknowledgment that arrives after a reconnect
//! or a restart can still be mapped to the stored entry. The exception is an excerpt that omits
//! matches held by other consumers: it has a different message id, and a late acknowledgment of it
//! is rejected.

use bytes::Bytes;
use vela_log::{LogEntryReadResult, Position, SequentialReadHint};
use vela_proto::ServerError;

use crate::base::keys::ConsumerKey;
use crate::context::{EngineContext, POLL_WORK};
use crate::message::{AckedId, StaticServerError};
use crate::subscription::content::{DispatchHashKind, EntryContentKind, content};
use crate::subscription::entries::excerpts::Excerpt;
use crate::subscription::{Subscription, TopicLogView};

/// Work budget that one ACK may spend on re-evaluating message selectors, to map batch indexes of
/// filtered batches back to stored entries. Further ids that need re-evaluation are rejected.
const ACK_WORK: usize = 16 * POLL_WORK;

const UNKNOWN: StaticServerError = (
    ServerError::UnknownError,
    "a consumer with a selector has acknowledged a message that it does not hold: the message is delivered again",
);

/// Translates the message ids of one ACK from excerpts (batches filtered by a selector) to the
/// stored entries.
pub(crate) struct FilteredBatchAckMapper<'a, 'l> {
    sub: &'a mut Subscription,
    cx: &'a EngineContext,
    log: &'a mut TopicLogView<'l>,
    consumer: ConsumerKey,
    work: usize,
    /// The chunks that the ACK names and the consumer does not hold.
    read_chunks: Vec<Position>,
}

impl<'a, 'l> FilteredBatchAckMapper<'a, 'l> {
    pub(crate) fn new(
        sub: &'a mut Subscription,
        cx: &'a EngineContext,
        log: &'a mut TopicLogView<'l>,
        consumer: ConsumerKey,
    ) -> Self {
        FilteredBatchAckMapper {
            sub,
            cx,
            log,
            consumer,
            work: 0,
            read_chunks: Vec::new(),
        }
    }

    /// Translates the ids of a non-transactional ACK from filtered batches to stored entries, and
    /// removes those that cannot be translated.
    ///
    /// A removed id may belong to a chunk, which no client would acknowledge again without the rest
    /// of its message. So the ids of all chunks are then removed too, unless the consumer holds
    /// their whole message.
    #[inline(never)]
    pub(crate) fn plain(mut self, ids: &mut Vec<AckedId>) -> Option<StaticServerError> {
        let count = ids.len();
        ids.retain_mut(|id| self.map(id, &mut 0).is_some());
        if ids.len() == count {
            return None;
        }
        self.read_chunks.sort_unstable();
        ids.retain(|id| self.read_chunks.binary_search(&id.position).is_err());
        Some(UNKNOWN)
    }

    /// Translates the ids of a transactional ACK from filtered batches to stored entries. Each id
    /// comes with its batch size, or 0 if unknown.
    pub(crate) fn transactional(
        mut self,
        ids: &mut [(AckedId, u32)],
    ) -> Result<(), StaticServerError> {
        let mapped = ids.iter_mut().try_for_each(|(id, size)| self.map(id, size));
        mapped.ok_or((ServerError::TransactionConflict, UNKNOWN.1))
    }

    fn map(&mut self, id: &mut AckedId, size: &mut u32) -> Option<()> {
        let (sub, state) = (&mut *self.sub, &*self.log.state);
        let at = id.position.stored();
        let named = super::ordered_ids::original(std::mem::replace(&mut id.position, at));
        if sub.entries.chunks().is_some_and(|it| it.is_inner(at)) {
            return Some(());
        }
        let consumer = &sub.consumers[self.consumer];
        let is_held = match sub.dispatcher.tracks_pending() {
            true => sub.entries.held().held_by(at, self.consumer).is_some(),
            false => at <= sub.read && sub.dispatcher.is_served(self.consumer),
        };
        let is_open =
            at <= self.log.confirmed && state.ledgers.contains(at) && !sub.acks(state).is_acked(at);
        if is_held
            && sub
                .selection
                .as_ref()
                .is_some_and(|it| it.passed.contains(at))
            && let Some(open) = sub.acks(state).ack_set(at)
        {
            // The consumer is acknowledging its part again, which must not acknowledge the rest of
            // the batch.
            (id.ack_set, *size) = (open.to_vec(), 0);
            self.work += open.len() / 16;
            return (self.work < ACK_WORK).then_some(());
        }
        let Some(selection) = sub.selection.as_mut().filter(|_| is_open) else {
            return (!is_open || named == at).then_some(());
        };
        let is_own = |it: &Excerpt| it.arrival == consumer.arrival();
        let excerpts = sub.entries.excerpts().map_or(&[][..], |it| it.of_entry(at));
        if excerpts.iter().any(|it| is_own(it) && it.id == named) {
            let rejection = sub.entries.take_rejection(at, consumer.arrival());
            selection.rejected.add(at, rejection);
        }
        let excerpts = sub.entries.excerpts().map_or(&[][..], |it| it.of_entry(at));
        let mask = match excerpts.iter().find(|it| is_own(it)) {
            Some(excerpt) if excerpt.id == named => &excerpt.mask,
            None if is_held && named == at => return Some(()),
            _ if !selection.judge.cuts(consumer.group) => return (named == at).then_some(()),
            _ => {
                (self.work < ACK_WORK).then_some(())?;
                let data = read_cached(self.log, at)?;
                self.work += 1 + (data.len() >> 10);
                let judge = &mut selection.judge;
                let content = content(&data, DispatchHashKind::Nothing);
                if matches!(content, EntryContentKind::Messages(it) if it.chunk.is_some()) {
                    self.read_chunks.push(at);
                }
                let is_cut = matches!(content, EntryContentKind::Messages(it) if it.batch
                    && judge.examine(&data, Some(it.count), &[consumer.group], &self.cx.settings, &mut self.work).is_some());
                if !is_cut {
                    return (named == at).then_some(());
                }
                Some(judge.matches(consumer.group))
                    .filter(|it| named == at || named == it.excerpt_id(at))?
            }
        };
        // A few bytes of an ACK must not become megabytes of ack sets.
        self.work += mask.words().len() / 16;
        (self.work < ACK_WORK || mask.words().len() < 16).then_some(())?;
        if !mask.is_all() {
            id.ack_set = mask.widen(&id.ack_set);
            *size = mask.size() * u32::from(*size > 0);
        }
        Some(())
    }
}

fn read_cached(log: &mut TopicLogView<'_>, at: Position) -> Option<Bytes> {
    let (state, log) = (&*log.state, &mut log.commits.log);
    log.has_cached(&state.ledgers, state.id, at).then_some(())?;
    match log.read_entry(
        &state.ledgers,
        state.id,
        at,
        &mut SequentialReadHint::default(),
    ) {
        LogEntryReadResult::Entry(data) => Some(data),
        _ => None,
    }
}
