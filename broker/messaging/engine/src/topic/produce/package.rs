//! Stores a package's file (Pulsar's package management) as the entries of a topic that has no
//! clients.

use bytes::BytesMut;
use vela_codec::entry;
use vela_log::Position;
use vela_proto::MessageMetadata;

use crate::admin::{AdminResponder, AdminResponse};
use crate::message::StaticServerError;
use crate::topic::{Topic, TopicContext};

/// Handles [`TopicRequest::StorePart`](crate::admin::TopicRequest::StorePart): stores a part of a
/// package's file in the topic.
pub(crate) fn store_part(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    number: u64,
    data: &[u8],
) {
    let ledgers = &topic.state.ledgers;
    let count = |last| ledgers.entries_between(Position::EARLIEST, last);
    let stored = ledgers.last().map_or(0, count);
    if number > stored || !topic.name.is_package() {
        let text = format!(
            "part {number} does not follow the {stored} entries of {}",
            topic.name
        );
        return cx.engine.answer(responder, AdminResponse::Failed(text));
    }
    if number == stored
        && let Err((_, why)) = append(topic, cx, number, data)
    {
        return cx
            .engine
            .answer(responder, AdminResponse::Crowded(why.into()));
    }
    topic.answer_after_commit(cx, responder, AdminResponse::Done);
}

fn append(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    number: u64,
    data: &[u8],
) -> Result<(), StaticServerError> {
    cx.commits.refusal().map_or(Ok(()), Err)?;
    topic.roll_if_due(cx.commits, cx.engine, cx.now)?;
    let metadata = MessageMetadata {
        producer_name: "packages".into(),
        sequence_id: number,
        publish_time: cx.now.wall_ms,
        ..MessageMetadata::default()
    };
    let mut bytes = BytesMut::new();
    entry::write(&metadata, data, &mut bytes);
    topic.append_marker(cx, &bytes)
}
