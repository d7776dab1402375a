//! Handles a SEEK into a batch of which the consumer has seen only the messages matching its
//! selector. The SEEK's ack set indexes those messages, so the entry is read to translate it. The
//! client skips the earlier messages without acknowledging them.

use vela_log::{LogEntryReadResult, Position};

use super::PendingReadStatus;
use crate::base::error_code;
use crate::message::SeekTarget;
use crate::topic::clients::ProducerOrConsumerHandle;
use crate::topic::commands::ConsumerAndRequestId;
use crate::topic::consume::cursor;
use crate::topic::{Topic, TopicContext};

pub(super) fn poll(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    request: ConsumerAndRequestId,
    at: Position,
    ack_set: &[i64],
) -> PendingReadStatus {
    let Some(ProducerOrConsumerHandle::Consumer(key, consumer)) =
        cx.clients.get(request.client).map(|it| it.role)
    else {
        request.fail(
            cx.engine,
            error_code::NO_CONSUMER,
            "The consumer was closed during its seek",
        );
        return PendingReadStatus::Done;
    };
    let read = topic.read(cx.commits, at.stored());
    let sub = &mut topic.subs[key];
    let is_shared = sub.sub_type() == crate::base::client::SubType::Shared;
    let ack_set = match (read, &mut sub.selection) {
        (LogEntryReadResult::Miss, _) => return PendingReadStatus::Waiting,
        (LogEntryReadResult::Entry(data), Some(it)) => it.widen(
            cx.engine,
            &sub.consumers[consumer],
            &data,
            (at, ack_set),
            is_shared,
        ),
        _ => None,
    };
    match ack_set {
        Some(ack_set) => cursor::seek_stored(
            topic,
            cx,
            request,
            SeekTarget::Position(at.stored(), ack_set),
        ),
        None => cursor::seek_unmapped(topic, cx, request, consumer, at),
    }
    PendingReadStatus::Done
}
