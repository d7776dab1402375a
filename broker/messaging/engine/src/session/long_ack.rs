//! An individual ACK that is too long for one turn. Its frame is held, and its ids go to the topic a part at a time: each in
//! a turn of its own, after the topic has taken the one before.

use vela_codec::Frame;
use vela_codec::hot::{AckMark, AckView};
use vela_log::Position;

use super::{Session, turns};
use crate::context::Context;
use crate::message::{AckPart, AckedId, ClientRef, Route, ToTopic};
use crate::subscription::ack::MAX_WORDS;

/// Bytes of an ACK that is handled at once. A longer one is handled in parts.
pub(super) const SHORT_BYTES: usize = 32 << 10;
/// Ids and words of ack sets in a part, about.
const PART_IDS: usize = 2048;

/// What is left of the ACK in the held frame.
#[derive(Debug)]
pub(super) struct LongAck {
    client: ClientRef,
    route: Route,
    request_id: Option<u64>,
    next: AckMark,
}

impl LongAck {
    pub(super) fn new(ack: &AckView<'_>, client: ClientRef, route: Route) -> Box<Self> {
        Box::new(Self {
            client,
            route,
            request_id: ack.request_id,
            next: ack.ids().mark(),
        })
    }

    /// Sends the next part, and has the session hold the rest.
    #[cold]
    pub(super) fn advance(
        mut self: Box<Self>,
        session: &mut Session,
        cx: &mut Context,
        frame: Frame,
    ) {
        let (mut rest, mut ids, mut weight) = (self.next.resume(frame.command()), Vec::new(), 0);
        while weight < PART_IDS
            && let Some(id) = rest.next()
        {
            // One word too many is enough for the refusal.
            let ack_set = Vec::from_iter(id.ack_set.iter().take(MAX_WORDS + 1));
            let position = Position::new(id.ledger as i64, id.entry as i64);
            weight += 1 + ack_set.len();
            ids.push(AckedId { position, ack_set });
        }
        self.next = rest.mark();
        let (client, is_last) = (self.client, rest.next().is_none());
        let request_id = self.request_id.filter(|_| is_last);
        let part = Box::new(AckPart {
            ids,
            is_last,
            request_id,
        });
        cx.post_to_topic(self.route, ToTopic::AckPart { client, part });
        cx.turn_units = cx.turn_units.saturating_sub(turns::UNITS / 2);
        if !is_last {
            session.holds.await_charge(cx);
            session.conn.held_frame = Some(Box::new(frame));
            session.conn.long_ack = Some(self);
        }
    }
}
