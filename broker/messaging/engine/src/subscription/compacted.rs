//! Consumers with `readCompacted`: they get the compacted view up to its horizon, and then the topic.
//!
//! The cursor remains a cursor of the topic. No consumer acknowledges entries that compaction has removed, so after an
//! acknowledgment the mark-delete position *catches up*: it moves to just before the first unacknowledged (*open*)
//! entry of the view. In a new view it moves over the acknowledged entries, and to the horizon if none is open.
//!
//! A cursor cannot record individual acknowledgments in trimmed ledgers, and treats the acknowledgment of the first
//! remaining entry as that of everything before it. Such acknowledgments are *deferred* until it has caught up.
//!
//! A TTL, a backlog quota eviction and a skip remove entries from the backlog by moving the cursor.
//! The compacted view is the topic's state, not a backlog: a consumer with `readCompacted` must
//! still get every key that it has not acknowledged. So the subscription keeps its *view position*,
//! the mark-delete position from before that move, until its consumer has acknowledged the view up
//! to the cursor.

use vela_proto::ServerError;

use super::ack::{UNCHECKED_WORDS, WIDE_SET};
use super::deferred::{DEFERRED_MAX, DeferredCompactedEntryAcks};
use super::dispatcher::Dispatcher;
use super::{Subscription, TopicLogView, roles};
use crate::commit::{CommitLog, attributes};
use crate::compaction::{
    CompactedEntry, CompactedReadError, CompactedView, CompactedViewReader, intersect,
};
use crate::message::{AckedId, StaticServerError};
use vela_log::attributes::SubscriptionAttribute::ViewPosition;
use vela_log::{self as log, CursorRole, Position, TopicState};

/// Maximum number of acknowledged entries of the compacted view that the mark-delete position
/// advances over in one step.
const CATCH_UP_MAX: usize = 4096;
const TOO_MANY: StaticServerError = (
    ServerError::NotAllowedError,
    "too many compacted messages are acknowledged out of order: acknowledge the oldest one",
);

/// The state of a subscription that reads the topic's compacted view.
#[derive(Default)]
pub(crate) struct CompactedReadState {
    delivery: CompactedViewReader,
    catch_up: CompactedViewReader,
    deferred: DeferredCompactedEntryAcks,
    /// Whether the mark-delete position still has to catch up with the acknowledgments in the
    /// compacted view.
    lags: bool,
    /// Whether an acknowledgment caused the mark-delete position to catch up with the compacted
    /// view. If so, the cursor also skips the compacted-away entries before the first
    /// unacknowledged entry.
    acked: bool,
    /// The ledger id of the last compacted view for which [`Subscription::meet_view`] scheduled
    /// advancing the cursor.
    met: Option<i64>,
}

impl CompactedReadState {
    /// Approximate memory, in bytes, of the acknowledgments of compacted entries that the cursor
    /// cannot record yet.
    pub(super) fn bytes(&self) -> usize {
        self.deferred.bytes()
    }

    /// Removes the acknowledged messages from a compacted entry's set of retained messages
    /// (`entry.kept`). Returns `false` if no message is left.
    fn is_open(&self, sub: &Subscription, state: &TopicState, entry: &mut CompactedEntry) -> bool {
        let acks = sub.acks(state);
        let deferred = self.deferred.get(entry.position);
        for open in [acks.ack_set(entry.position), deferred]
            .into_iter()
            .flatten()
        {
            intersect(&mut entry.kept, open);
        }
        let some = entry.kept.is_empty() || entry.kept.iter().any(|word| *word != 0);
        let acked = match entry.position <= acks.mark_delete() {
            true => entry.position <= sub.view_mark_delete(state),
            false => acks.is_acked(entry.position),
        };
        some && !acked
    }
}

impl Subscription {
    /// Whether this is the compactor's subscription, which retains uncompacted entries. No policy moves or deletes it.
    pub(crate) fn is_compaction(&self) -> bool {
        self.role == CursorRole::Compaction
    }

    /// Whether the active consumer reads the compacted view.
    pub(crate) fn reads_compacted(&self) -> bool {
        let Dispatcher::Single { single, .. } = &self.dispatcher else {
            return false;
        };
        single
            .active()
            .is_some_and(|active| self.consumers[active].read_compacted)
    }

    /// Returns whether the cursor still has to [catch up](Self::catch_up) with the acknowledgments
    /// in the compacted view.
    pub(crate) fn lags(&self) -> bool {
        self.compacted
            .as_ref()
            .is_some_and(|compacted| compacted.lags)
    }

    /// Schedules, once for each new compacted view, advancing a durable cursor over the entries
    /// that compaction has removed. If compaction removed the whole backlog, no acknowledgment
    /// would ever arrive, and that backlog would retain its ledgers and count against the backlog
    /// quota forever.
    pub(crate) fn meet_view(&mut self, state: &TopicState, view: &CompactedView) {
        if self.cursor.is_some() && !self.resetting && self.reads_compacted() {
            let mut compacted = self.take_compacted(state);
            let is_new = compacted.met.replace(view.ledger) != Some(view.ledger);
            let is_behind = self.view_mark_delete(state) < view.horizon;
            compacted.lags |= is_new && (is_behind || !compacted.deferred.is_empty());
            self.compacted = Some(compacted);
        }
    }

    fn take_compacted(&mut self, state: &TopicState) -> Box<CompactedReadState> {
        self.compacted.take().unwrap_or_else(|| {
            Box::new(CompactedReadState {
                deferred: DeferredCompactedEntryAcks::load(state, self.cursor),
                ..CompactedReadState::default()
            })
        })
    }

    /// Drops the subscription's state in the compacted view. Called when the cursor is reset or
    /// deleted, or the view is deleted.
    pub(crate) fn leave_view(&mut self, commits: &mut CommitLog, state: &mut TopicState) {
        self.take_compacted(state)
            .deferred
            .forget(commits, state, Position::LATEST);
        self.set_view_position(commits, state, None);
    }

    /// Saves, outside the cursor, the acknowledgments of compacted entries that the cursor is about
    /// to lose, each with its entry's unacknowledged messages. Those that exceed the limit are
    /// dropped, and their messages are redelivered.
    fn defer_all(&mut self, log: &mut TopicLogView<'_>, acked: Vec<(Position, Vec<i64>)>) {
        let mut compacted = self.take_compacted(log.state);
        for (position, open) in acked {
            compacted.deferred.add(position, &open);
        }
        compacted.deferred.save(log);
        // Force the cursor to catch up with the compacted view for the current or next
        // `readCompacted` consumer.
        compacted.met = None;
        self.compacted = Some(compacted);
    }

    /// Saves, outside the cursor, the acknowledgments of undeliverable entries (such as markers)
    /// that the cursor cannot record yet because their ledger is trimmed, and removes those entries
    /// from `hidden`.
    #[cold]
    pub(super) fn defer_hidden(&mut self, log: &mut TopicLogView<'_>, hidden: &mut Vec<Position>) {
        if let Some(view) = log.view
            && self.reads_compacted()
        {
            let through = self.deferred_through(log, view);
            let early = hidden.extract_if(.., |position| Some(*position) <= through);
            let early: Vec<_> = early.map(|position| (position, Vec::new())).collect();
            if !early.is_empty() {
                self.defer_all(log, early);
            }
        }
    }

    /// Advances the read position past the next log entries that are acknowledged although the
    /// cursor cannot record that yet (deferred acknowledgments).
    pub(super) fn pass_deferred(&mut self, state: &TopicState) {
        while let Some(compacted) = &self.compacted
            && !compacted.deferred.is_empty()
            && let Some(next) = self.acks(state).next_unacked(&state.ledgers, self.read)
            && compacted.deferred.is_whole(next)
        {
            self.read = next;
        }
    }

    /// Returns the next entry of the compacted view, and whether any of its messages is
    /// unacknowledged.
    pub(super) fn next_compacted(
        &mut self,
        log: &mut TopicLogView<'_>,
        view: &CompactedView,
    ) -> Result<Option<(CompactedEntry, bool)>, CompactedReadError> {
        let mut compacted = self.take_compacted(log.state);
        let next = compacted.delivery.next(view, log.commits, self.read);
        let judge = |mut entry| {
            let open = compacted.is_open(self, log.state, &mut entry);
            (entry, open)
        };
        let next = next.map(|entry| entry.map(judge));
        self.compacted = Some(compacted);
        next
    }

    /// Removes from an ACK the ids of compacted entries that the cursor cannot record yet, saves
    /// them for later, and records whether the mark-delete position has to advance in the compacted
    /// view.
    #[cold]
    pub(super) fn defer_acks(
        &mut self,
        log: &mut TopicLogView<'_>,
        view: &CompactedView,
        ids: &mut Vec<AckedId>,
        cumulative: bool,
    ) -> Option<StaticServerError> {
        let mark_delete = self.mark_delete(log.state);
        let had_position = self.view_position.is_some();
        if had_position && !self.reads_compacted() {
            self.leave_view(log.commits, log.state);
        }
        if (mark_delete >= view.horizon && !had_position) || !self.reads_compacted() {
            return None;
        }
        if let [id] = ids.as_slice()
            && cumulative
            && id.position <= log.confirmed
        {
            match id.ack_set.is_empty() {
                true => self.pass_view(log, id.position),
                false => self.pass_view(log, id.position.before()),
            }
        }
        let mut compacted = self.take_compacted(log.state);
        let through = self.deferred_through(log, view);
        let mut refusal = None;
        ids.retain(|id| {
            // The cursor accepts a cumulative ACK, except for the part of a batch.
            if Some(id.position) > through || (cumulative && id.ack_set.is_empty()) {
                return true;
            }
            match id.ack_set.len() <= UNCHECKED_WORDS {
                true => compacted.deferred.add(id.position, &id.ack_set),
                false => refusal = Some(WIDE_SET),
            }
            cumulative
        });
        // A cumulative ACK already covers the compacted-away entries, except those after the last
        // entry of the view.
        let at_end = ids.iter().any(|id| id.position >= view.last);
        compacted.lags |= !cumulative || at_end || !compacted.deferred.is_empty();
        compacted.acked = compacted.lags;
        self.compacted = Some(compacted);
        // The cursor would reject a cumulative ACK that is behind its mark-delete position.
        ids.retain(|id| !had_position || id.position > mark_delete);
        refusal
    }

    /// Completes an ACK in the compacted view: advances the mark-delete position, and stores the
    /// acknowledgments that the cursor still cannot record.
    #[cold]
    pub(super) fn settle_deferred(
        &mut self,
        log: &mut TopicLogView<'_>,
        view: &CompactedView,
    ) -> Option<StaticServerError> {
        self.catch_up(log, view);
        (!self.compacted.as_mut()?.deferred.save(log)).then_some(TOO_MANY)
    }

    /// Advances the mark-delete position over acknowledged and compacted-away entries. Returns
    /// `true` if a log block must be read from storage first.
    #[cold]
    pub(crate) fn catch_up(&mut self, log: &mut TopicLogView<'_>, view: &CompactedView) -> bool {
        let Some(mut compacted) = self.compacted.take_if(|compacted| compacted.lags) else {
            return false;
        };
        let (mut to, mut waits) = (self.view_mark_delete(log.state), false);
        for _ in 0..CATCH_UP_MAX {
            match compacted.catch_up.next(view, log.commits, to) {
                Ok(Some(mut entry)) => {
                    if !compacted.is_open(self, log.state, &mut entry) {
                        to = entry.position;
                        continue;
                    }
                    if compacted.acked {
                        to = entry.position.before();
                    }
                }
                Ok(None) => {
                    self.set_view_position(log.commits, log.state, None);
                    to = view.horizon;
                }
                // A damaged entry is reported by dispatch, not here.
                Err(unread) => waits = unread == CompactedReadError::Miss,
            }
            compacted.lags = waits;
            compacted.acked &= waits;
            break;
        }
        self.pass_view(log, to);
        self.move_cursor(log, to);
        if self.deferred_through(log, view).is_none() {
            for position in compacted.deferred.after(to) {
                let ack_set = compacted.deferred.get(position).unwrap_or_default().into();
                let id = log::AckedId {
                    position,
                    ack_set,
                    batch_size: None,
                };
                self.apply(log, &id);
                if let Some(cursor) = self.cursor {
                    log.commits.append_acks(log.state.id, cursor, &[id]);
                }
            }
            to = Position::LATEST;
        }
        compacted.deferred.forget(log.commits, log.state, to);
        self.read_past(self.view_mark_delete(log.state));
        self.compacted = Some(compacted);
        waits
    }

    /// Returns the last position in the compacted view whose acknowledgment the cursor cannot
    /// record yet, and which must be saved for later, if any.
    fn deferred_through(&self, log: &TopicLogView<'_>, view: &CompactedView) -> Option<Position> {
        let (ledgers, mark_delete) = (&log.state.ledgers, self.mark_delete(log.state));
        let first = match self.view_position {
            Some(_) => ledgers.next(mark_delete),
            None => ledgers.first(),
        };
        let first = first.unwrap_or(Position::LATEST);
        let defers = self.view_position.is_some() || mark_delete < first.before().min(view.horizon);
        defers.then(|| first.min(log.confirmed))
    }

    /// Loads the stored mark-delete position in the compacted view after a restart.
    pub(crate) fn load_view_position(&mut self, state: &TopicState) {
        self.view_position =
            (self.cursor).and_then(|id| state.attributes.subscription(id).view_position);
        self.read = self.view_mark_delete(state);
    }

    fn set_view_position(
        &mut self,
        commits: &mut CommitLog,
        state: &mut TopicState,
        to: Option<Position>,
    ) {
        if std::mem::replace(&mut self.view_position, to) != to
            && let Some(cursor) = self.cursor
        {
            attributes::set(commits, state, (cursor, ViewPosition(to)));
        }
    }

    /// The mark-delete position for a consumer with `readCompacted`.
    pub(crate) fn view_mark_delete(&self, state: &TopicState) -> Position {
        self.view_position
            .unwrap_or_else(|| self.mark_delete(state))
    }

    /// Keeps the compacted view unacknowledged while the cursor moves. Call this before entries are
    /// removed from the backlog. Not needed while a consumer without `readCompacted` is connected.
    pub(crate) fn keep_view(&mut self, log: &mut TopicLogView<'_>) {
        if log.view.is_none() || !roles::of_applications(self.role) {
            return;
        }
        if !self.consumers.is_empty() && !self.reads_compacted() {
            return self.leave_view(log.commits, log.state);
        }
        let position = self.view_mark_delete(log.state);
        self.set_view_position(log.commits, log.state, Some(position));
        // The cursor forgets the individual acknowledgments that it moves over.
        let acks = self.acks(log.state);
        let whole = acks.ranges().flat_map(|(first, last)| {
            (first.entry..=last.entry)
                .map(move |entry| (Position::new(first.ledger, entry), &[][..]))
        });
        let acked = whole.chain(acks.partials());
        let acked = acked.take(DEFERRED_MAX);
        let acked = acked.map(|(at, open)| (at, open.to_vec())).collect();
        self.defer_all(log, acked);
    }

    /// Acknowledges the entries up to `to` in the compacted view, but not the earlier message keys
    /// that exist only in the view. Call this before the entries are skipped. Returns `false` and
    /// does nothing if there are no such keys.
    pub(crate) fn skip_in_view(&mut self, log: &mut TopicLogView<'_>, to: Position) -> bool {
        let ledgers = &log.state.ledgers;
        let first = ledgers.next(self.mark_delete(log.state));
        let before = first.map_or(Position::LATEST, Position::before);
        let from = self.view_mark_delete(log.state);
        let trimmed = ledgers.first().is_none_or(|oldest| from < oldest.before());
        let has_keys = log.view.is_some_and(|view| from < view.last.min(before));
        if !has_keys || !(trimmed || self.view_position.is_some()) {
            return false;
        }
        let skipped = std::iter::successors(first, |at| ledgers.next(*at));
        let skipped = skipped.take_while(|at| *at <= to);
        let skipped = skipped.take(DEFERRED_MAX);
        let skipped = skipped.map(|at| (at, Vec::new())).collect();
        self.keep_view(log);
        if self.view_position.is_some() {
            self.defer_all(log, skipped);
        }
        true
    }

    /// Acknowledges the compacted view up to and including `to`.
    pub(crate) fn pass_view(&mut self, log: &mut TopicLogView<'_>, to: Position) {
        if self.view_position.is_some_and(|position| position < to) {
            let to = Some(to).filter(|to| *to < self.mark_delete(log.state));
            self.set_view_position(log.commits, log.state, to);
        }
    }
}
