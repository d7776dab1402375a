//! Handles an individual ACK that is too large for one event loop iteration. Its frame is deferred,
//! and its ids go to the topic in parts: one part per iteration, each after the topic has processed
//! the previous part.

use vela_codec::Frame;
use vela_codec::hot::{AckMark, AckView};
use vela_log::Position;

use super::{Session, turns};
use crate::context::EngineContext;
use crate::message::{AckPart, AckedId, ProducerOrConsumerRef, ShardAndCoreId, TopicCommand};
use crate::subscription::ack::MAX_WORDS;

/// Maximum size in bytes of an ACK that is handled in one step. Larger ACKs are handled in parts.
pub(super) const SHORT_BYTES: usize = 32 << 10;
/// Approximate number of message ids and ack set words in each part of a large ACK.
const PART_IDS: usize = 2048;

/// The progress of a large ACK whose frame is being handled in parts.
#[derive(Debug)]
pub(super) struct LargeAckProgress {
    client: ProducerOrConsumerRef,
    route: ShardAndCoreId,
    request_id: Option<u64>,
    next: AckMark,
}

impl LargeAckProgress {
    pub(super) fn new(
        ack: &AckView<'_>,
        client: ProducerOrConsumerRef,
        route: ShardAndCoreId,
    ) -> Box<Self> {
        Box::new(Self {
            client,
            route,
            request_id: ack.request_id,
            next: ack.ids().mark(),
        })
    }

    /// Sends the next part of the ACK to the topic, and defers the frame again if more ids remain.
    #[cold]
    pub(super) fn advance(
        mut self: Box<Self>,
        session: &mut Session,
        cx: &mut EngineContext,
        frame: Frame,
    ) {
        let (mut rest, mut ids, mut weight) = (self.next.resume(frame.command()), Vec::new(), 0);
        while weight < PART_IDS
            && let Some(id) = rest.next()
        {
            // Copy at most one word beyond the limit, which is enough for the topic to reject an
            // oversized ack set.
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
        cx.post_to_topic(self.route, TopicCommand::AckPart { client, part });
        cx.turn_units = cx.turn_units.saturating_sub(turns::UNITS / 2);
        if !is_last {
            session.holds.await_charge(cx);
            session.conn.held_frame = Some(Box::new(frame));
            session.conn.long_ack = Some(self);
        }
    }
}
