//! The entries that a dispatch pass does not deliver now: delayed entries, entries that no client
//! may see (such as markers), and entries that match no message selector.

use vela_log::Position;

use super::super::content::{DispatchHashKind, NonMessageEntryKind};
use super::{DispatchContext, DispatchedEntrySource, EntryDispatchEligibility, PASS_ENTRIES};
use crate::context::{EngineContext, POLL_WORK};
use crate::subscription::selection;

impl DispatchContext<'_, '_> {
    /// Holds an entry back if its delivery time has not been reached. Returns `true` if the entry was delayed.
    #[inline(never)]
    pub(super) fn delay(
        &mut self,
        key: (u64, Position),
        source: DispatchedEntrySource,
        data: &[u8],
        now_ms: u64,
    ) -> bool {
        let is_held = self.sub.entries.held().get(key.1).is_some();
        let (delayed, rule) = (&mut self.sub.entries.delayed, &self.rule);
        let is_early = match source {
            _ if key.0 == 0 || !self.sub.dispatcher.tracks_pending() => return false,
            // Stream subscriptions of scalable topics ignore delivery times, whether one consumer
            // reads the topic's segment or several share it.
            _ if self.sub.dispatcher.hash_kind() == DispatchHashKind::Bucket => return false,
            DispatchedEntrySource::New => delayed.holds_back(rule, key.0, now_ms),
            DispatchedEntrySource::Replay if is_held => return false,
            // A transaction abort also requeues entries that were acknowledged by id before their delivery time.
            DispatchedEntrySource::Replay if rule.delays(key.0, now_ms) || delayed.has(key) => true,
            DispatchedEntrySource::Replay
            | DispatchedEntrySource::Aside
            | DispatchedEntrySource::Queued
            | DispatchedEntrySource::Compacted => return false,
            DispatchedEntrySource::Due => false,
        };
        match is_early {
            true => delayed.put_aside(key, data, rule, now_ms),
            false => delayed.let_go(key, rule, now_ms),
        }
        is_early
    }

    /// Skips an entry that was aborted or is fully reserved by transactional acks. For a partly reserved entry, stores
    /// the remaining messages in `unreserved`.
    #[cold]
    pub(super) fn inspect_transactions(
        &mut self,
        position: Position,
        source: DispatchedEntrySource,
        unreserved: &mut Option<Vec<i64>>,
    ) -> Option<EntryDispatchEligibility> {
        if source == DispatchedEntrySource::Compacted {
            return None;
        }
        let transactions = self.log.state.transactions.as_ref()?;
        if transactions.participant.is_aborted(position) {
            return Some(self.ack_hidden_entry(position, source));
        }
        *unreserved = self.sub.unreserved(self.log.state, position);
        unreserved.as_ref().filter(|left| left.is_empty())?;
        Some(self.skip_entry(position, source))
    }

    /// Skips an entry that is not to be delivered now.
    pub(super) fn skip_entry(
        &mut self,
        position: Position,
        source: DispatchedEntrySource,
    ) -> EntryDispatchEligibility {
        self.taken(position, source);
        EntryDispatchEligibility::Passed
    }

    pub(super) fn pass_unselected(&mut self, position: Position, source: DispatchedEntrySource) {
        self.taken(position, source);
        let sub = &mut *self.sub;
        let is_reserved = sub.unreserved(self.log.state, position).is_some();
        if let Some(selection) = &mut sub.selection {
            let (dispatcher, consumers) = (&sub.dispatcher, &sub.consumers);
            selection.pass(
                &mut sub.entries,
                position,
                is_reserved,
                dispatcher,
                consumers,
            );
        }
    }

    /// Moves the consumers that have not seen the queued entry `first` past a few entries that have
    /// nothing for them. Returns `false` if `first` is to be dispatched instead.
    pub(super) fn pass_unseen(&mut self, cx: &mut EngineContext, first: Position) -> bool {
        cx.work += self.sub.consumers.len() / 16;
        let Some(run) = selection::unseen_run(self.sub, self.log.state, first) else {
            return false;
        };
        let mut pass = |cx: &mut EngineContext, at| {
            let data = self.read(at, DispatchedEntrySource::Queued).flatten()?;
            cx.work += 1 + (data.len() >> 10);
            let ack_set = self.sub.acks(self.log.state).ack_set(at);
            let ack_set = ack_set.unwrap_or_default().to_vec();
            let selection = self.sub.selection.as_mut()?;
            let is_unwanted = selection.is_unwanted(cx, &run.groups, &data, &ack_set)?;
            is_unwanted.then(|| self.sub.entries.pass_unselected(&run, at))
        };
        let Some(mut next) = pass(cx, first) else {
            return false;
        };
        for _ in 1..PASS_ENTRIES {
            let Some(at) = next.filter(|_| cx.work < POLL_WORK) else {
                break;
            };
            next = pass(cx, at).flatten();
        }
        true
    }

    /// Reports and acknowledges an entry that has no messages.
    #[cold]
    pub(super) fn hide(
        &mut self,
        cx: &mut EngineContext,
        why: NonMessageEntryKind,
        position: Position,
        source: DispatchedEntrySource,
    ) -> EntryDispatchEligibility {
        let follows = self.hidden.last() == Some(&position.before());
        why.report(cx, &self.log.state.name, &self.sub.name, position, follows);
        self.unreadable += u32::from(why.is_loss());
        self.ack_hidden_entry(position, source)
    }

    /// Skips an entry that must never be delivered, and marks it for acknowledgment.
    pub(super) fn ack_hidden_entry(
        &mut self,
        position: Position,
        source: DispatchedEntrySource,
    ) -> EntryDispatchEligibility {
        self.hidden.push(position);
        self.skip_entry(position, source)
    }
}
