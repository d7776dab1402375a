//! The budget for expensive commands in one event loop iteration (turn).
//!
//! Most commands are very cheap. Some cause much work, such as adding a consumer to a Key_Shared
//! subscription or matching a pattern against all topics, and thousands of them fit into one read.
//! So each iteration has a budget of units for such commands. When the budget is used up, the next
//! expensive command waits, which blocks its connection. Waiting connections are served in order in
//! later iterations, and other connections are served in between.

use std::collections::VecDeque;

use vela_codec::hot;
use vela_proto::base_command::Type;

use super::ending::ClosingSessionSet;
use super::{PerCoreSessions, Session, rechecks};
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::ClientSessionRef;

/// The budget for expensive commands per event loop iteration, in cost units. This allows sixteen
/// SUBSCRIBEs.
pub(crate) const UNITS: u32 = 64;
/// Bytes of topic names matched against patterns per event loop iteration. Names matched against
/// large patterns count several times.
const NAME_BYTES: usize = 32 << 10;
/// Number of frames after which a session yields until the next event loop iteration, if it has
/// more than this many producers and consumers.
const FRAMES: u8 = 128;
/// When frames are counted to decide whether a session must yield to others, a large command, such
/// as an ACK with many ids, counts as one extra frame per this many bytes.
const COMMAND_BYTES: usize = 128;
/// A large ACK also makes a session yield to other sessions if it has more than this many producers
/// and consumers. With fewer, queueing its frames would cost more than it saves.
const FEW_CLIENTS: usize = 8;
/// Maximum number of sessions that yielded to others and are resumed per event loop iteration.
const RESUMED: usize = 2;

/// Counts a cheap frame (such as SEND, FLOW or ACK), and returns whether the session must yield to
/// other sessions. Cheap frames add up if each is for a different topic, because they then share no
/// dispatch pass and no cache lines.
#[inline]
pub(super) fn must_yield(session: &mut Session, command_len: usize) -> bool {
    let count = usize::from(session.holds.frames) + 1 + command_len / COMMAND_BYTES;
    if count < FRAMES.into() {
        session.holds.frames = count as u8;
        return false;
    }
    session.holds.frames = 0;
    let clients = session.producers.len() + session.consumers.len();
    clients > FRAMES.into() || (clients > FEW_CLIENTS && command_len >= COMMAND_BYTES)
}

/// Returns the cost of a command, in units of an event loop iteration's budget for expensive
/// commands.
#[inline(always)]
pub(super) fn cost(kind: Type) -> u32 {
    match kind {
        Type::Subscribe
        | Type::GetTopicsOfNamespace
        | Type::WatchTopicList
        | Type::ScalableTopicSubscribe => 4,
        Type::Producer
        | Type::CloseConsumer
        | Type::Unsubscribe
        | Type::Seek
        | Type::GetSchema
        | Type::GetOrCreateSchema
        | Type::ScalableTopicLookup
        | Type::ScalableTopicUnsubscribe => 2,
        Type::Lookup | Type::PartitionedMetadata | Type::CloseProducer => 1,
        _ => 0,
    }
}

/// The queues of sessions with work deferred to a later event loop iteration. A session is in each
/// queue at most once, because its later frames wait too.
#[derive(Default)]
pub(super) struct SessionWorkQueues {
    /// The sessions whose next command is expensive, and waits for a later event loop iteration's
    /// budget.
    pub(super) commands: VecDeque<ClientSessionRef>,
    /// The sessions that [had to yield](must_yield) to others after many cheap frames, such as
    /// SENDs. They resume without using the budget for expensive commands.
    pub(super) paused: VecDeque<ClientSessionRef>,
    /// The sessions whose topic list is being filtered.
    pub(super) lists: VecDeque<ClientSessionRef>,
    /// The sessions that have topic layout updates to send to V5 clients.
    pub(super) layouts: VecDeque<ClientSessionRef>,
    /// The scan that re-authorizes all sessions after a permission change.
    recheck: super::revocation::ReauthorizationScan,
    pub(super) ending: ClosingSessionSet,
}

impl PerCoreSessions {
    /// Schedules the re-authorization of every session after permissions or super users have
    /// changed.
    pub(crate) fn permissions_changed(&mut self, cx: &EngineContext) {
        if cx.settings.authorizer.is_some() {
            self.turns.recheck.schedule(self.sessions.slots());
        }
    }

    fn resume_paused(&mut self, cx: &mut EngineContext, now: Now) {
        for _ in 0..RESUMED {
            let Some(session) = self.turns.paused.pop_front().and_then(|it| self.find(it)) else {
                continue;
            };
            session.holds.turn = false;
            // Handle the deferred frame even if the session was throttled in the meantime, because
            // a deferred frame stops control commands from overtaking rate-limited publishes.
            if let Some(frame) = session.conn.held_frame.take() {
                session.handle(cx, hot::command_type(frame.command()).ok(), *frame, now);
            }
            session.resume_if_unblocked(cx, now);
        }
    }

    /// Renews the budget for expensive commands, and continues deferred session work. Returns
    /// `true` if work remains for the next event loop iteration.
    pub(crate) fn next_turn(&mut self, cx: &mut EngineContext, now: Now) -> bool {
        cx.turn_units = UNITS;
        self.turns.ending.advance(cx);
        self.turns.recheck.advance(&mut self.sessions, cx, now);
        if cx.metadata_sync.has_work() {
            rechecks::advance(self, cx, now);
        }
        let mut waiting = self.turns.commands.len();
        while waiting > 0
            && cx.turn_units > 0
            && let Some(target) = self.turns.commands.pop_front()
        {
            waiting -= 1;
            if let Some(session) = self.find(target) {
                session.holds.turn = false;
                session.resume_if_unblocked(cx, now);
            }
        }
        if !self.turns.paused.is_empty() {
            self.resume_paused(cx, now);
        }
        let mut left = NAME_BYTES;
        while left > 0
            && let Some(target) = self.turns.lists.pop_front()
        {
            let Some(session) = self.find(target) else {
                continue;
            };
            if session
                .topic_lists
                .filter(&mut session.conn, cx, &mut left, now)
            {
                session.resume_if_unblocked(cx, now);
            } else {
                // Requeue the session at the back, so that other sessions' topic listings are
                // served first.
                self.turns.lists.push_back(target);
            }
        }
        self.send_layout_updates(cx);
        !self.turns.commands.is_empty()
            || !self.turns.lists.is_empty()
            || !cx.watch.changes.is_empty()
            || !self.turns.layouts.is_empty()
            || !self.turns.paused.is_empty()
            || !self.turns.ending.is_empty()
            || self.turns.recheck.is_pending()
            || cx.metadata_sync.has_work()
    }
}
