//! The budget of one turn for expensive commands.
//!
//! Most commands cost next to nothing. Some cause much work, such as adding a consumer to a Key_Shared subscription or
//! matching a pattern against all topics, and thousands of them fit into one read. So each turn has a number of units
//! for such commands. When they are used up, the next such command waits, and its connection with it. Waiting
//! connections are served in order in the next turns, and all others in between.

use std::collections::VecDeque;

use vela_codec::hot;
use vela_proto::base_command::Type;

use super::ending::Ending;
use super::{Session, Sessions, rechecks};
use crate::context::Context;
use crate::message::SessionRef;
use crate::time::Now;

/// Units of one turn: sixteen SUBSCRIBEs.
pub(crate) const UNITS: u32 = 64;
/// Bytes of topic names that are matched against patterns in one turn. Large patterns count several times.
const NAME_BYTES: usize = 32 << 10;
/// Frames after which a session waits for the next turn, if it has more producers and consumers than that.
const FRAMES: u8 = 128;
/// An ACK with many ids counts as one more frame for each so many bytes.
const COMMAND_BYTES: usize = 128;
/// Such an ACK also ends the turn of a session with more clients than this. For fewer, queueing its frames costs more.
const FEW_CLIENTS: usize = 8;
/// Such sessions that go on in one turn.
const RESUMED: usize = 2;

/// Counts a frame without a cost. These add up too if each is for another topic: they then share no dispatch and no cache line.
#[inline]
pub(super) fn has_had_its_turn(session: &mut Session, command_len: usize) -> bool {
    let count = usize::from(session.holds.frames) + 1 + command_len / COMMAND_BYTES;
    if count < FRAMES.into() {
        session.holds.frames = count as u8;
        return false;
    }
    session.holds.frames = 0;
    let clients = session.producers.len() + session.consumers.len();
    clients > FRAMES.into() || (clients > FEW_CLIENTS && command_len >= COMMAND_BYTES)
}

/// What a command costs, in units.
#[inline]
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

/// The sessions that wait for a turn. A session is in each queue at most once, because its later frames wait too.
#[derive(Default)]
pub(super) struct Turns {
    /// The sessions with a command that waits.
    pub(super) commands: VecDeque<SessionRef>,
    /// The sessions that [have had their turn](has_had_its_turn). They need no units to go on.
    pub(super) paused: VecDeque<SessionRef>,
    /// The sessions whose topic list is being filtered.
    pub(super) lists: VecDeque<SessionRef>,
    /// The sessions that have layout updates to send.
    pub(super) layouts: VecDeque<SessionRef>,
    /// The sessions that are to be authorized again.
    recheck: super::revocation::Recheck,
    pub(super) ending: Ending,
}

impl Sessions {
    /// Permissions or super users have changed: the next turns authorize every session again.
    pub(crate) fn permissions_changed(&mut self, cx: &Context) {
        if cx.settings.authorizer.is_some() {
            self.turns.recheck.schedule(self.sessions.slots());
        }
    }

    fn resume_paused(&mut self, cx: &mut Context, now: Now) {
        for _ in 0..RESUMED {
            let Some(session) = self.turns.paused.pop_front().and_then(|it| self.find(it)) else {
                continue;
            };
            session.holds.turn = false;
            // Even if a hold has come since: behind a held frame, nothing overtakes the publishes that wait for a rate.
            if let Some(frame) = session.conn.held_frame.take() {
                session.handle(cx, hot::command_type(frame.command()).ok(), *frame, now);
            }
            session.settle(cx, now);
        }
    }

    /// Ends a turn and renews the units. True if work is left for the next turn.
    pub(crate) fn next_turn(&mut self, cx: &mut Context, now: Now) -> bool {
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
                session.settle(cx, now);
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
            if session.topic_lists.filter(&mut session.conn, cx, &mut left) {
                session.settle(cx, now);
            } else {
                // The others first.
                self.turns.lists.push_back(target);
            }
        }
        self.send_layout_updates(cx);
        !self.turns.commands.is_empty()
            || !self.turns.lists.is_empty()
            || !self.turns.layouts.is_empty()
            || !self.turns.paused.is_empty()
            || !self.turns.ending.is_empty()
            || self.turns.recheck.is_pending()
            || cx.metadata_sync.has_work()
    }
}
