//! The producer state that a scalable topic's segment passes on to its child segments.
//!
//! A V5 client opens a new producer on each child, with no reference to its old one. A producer
//! with an initial sequence id even restarts at that id, with new messages. So sequence ids are
//! passed on only for producers that have *ended* with CLOSE_PRODUCER.

use vela_log::attributes::ProducerAttribute::{HasEnded, Inherited};
use vela_log::sequences::DedupProducerId;

use super::{access, dedup};
use crate::admin::diagnosis::without_segment;
use crate::admin::{AdminResponder, AdminResponse, ParentTopicSegmentState};
use crate::topic::{Topic, TopicContext};

/// Maximum bytes of producer names in one response that passes producer state to a child segment of
/// a scalable topic. The remaining names follow on further pages.
const PAGE_BYTES: usize = 32 << 10;

/// Returns the application's name for a producer on a scalable topic's segment, without the segment
/// suffix that the client adds.
fn own_name<'a>(topic: &Topic, name: &'a str) -> Option<&'a str> {
    Some(without_segment(name, topic.name.segment()?.id)).filter(|it| *it != name)
}

fn has_ended(topic: &Topic, id: DedupProducerId) -> bool {
    topic.state.attributes.producer(id).has_ended
}

/// Records that a client has closed its producer. Ignored on a sealed segment of a scalable topic,
/// where clients close producers only to continue on the child segments.
pub(super) fn note_end(topic: &mut Topic, cx: &mut TopicContext<'_>, id: DedupProducerId) {
    if topic.name.segment().is_some() && topic.state.terminated.is_none() {
        topic.state.set(cx.commits, (id, HasEnded(true)));
    }
}

pub(crate) fn report(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    from: DedupProducerId,
) {
    let owners = Vec::from_iter(topic.producers.values().map(|it| &it.open.address));
    let fenced = topic.access.fenced.iter().filter(|it| !owners.contains(it));
    let mut heritage = ParentTopicSegmentState {
        epoch: topic.access.epoch,
        fenced: fenced.cloned().collect(),
        is_terminated: topic.terminated,
        is_compacted: topic.view().is_some(),
        ..ParentTopicSegmentState::default()
    };
    let mut bytes = 0;
    for (id, sequence) in topic.state.sequences.iter().filter(|(id, _)| *id >= from) {
        match own_name(topic, &sequence.name) {
            None => {}
            Some(name) if !has_ended(topic, id) => {
                _ = heritage.running.get_or_insert_with(|| name.to_owned())
            }
            Some(_) if bytes >= PAGE_BYTES => _ = heritage.next.get_or_insert(id),
            Some(name) => {
                bytes += name.len() + size_of::<(String, i64)>();
                heritage
                    .sequences
                    .push((name.to_owned(), highest(topic, id)));
            }
        }
    }
    topic.answer_after_commit(cx, responder, AdminResponse::Heritage(Box::new(heritage)));
}

/// Applies the producer state that a scalable topic's segment inherits from a parent segment.
/// Idempotent.
pub(crate) fn inherit(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    heritage: ParentTopicSegmentState,
) {
    access::inherit(topic, cx.commits, heritage.epoch, heritage.fenced);
    let segment = topic
        .name
        .segment()
        .filter(|_| topic.limits.is_some_and(|it| it.dedup));
    for (name, highest) in heritage.sequences {
        let Some(name) = segment.map(|it| format!("{name}-seg-{}", it.id)) else {
            break;
        };
        if let Some(id) = dedup::register(topic, cx, &name) {
            topic.state.set(cx.commits, (id, Inherited(Some(highest))));
            dedup::mark_inactive(topic, cx, id);
            note_end(topic, cx, id);
        }
    }
    topic.answer_after_commit(cx, responder, AdminResponse::Done);
}

/// Returns a producer's highest sequence id in this topic, or else the one inherited from ancestor
/// segments of a scalable topic, or -1 if there is none.
#[inline]
pub(super) fn highest(topic: &Topic, id: DedupProducerId) -> i64 {
    let own = topic.state.sequences.highest(id).filter(|it| *it >= 0);
    (own.or_else(|| topic.state.attributes.producer(id).inherited)).unwrap_or(-1)
}
