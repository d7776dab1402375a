//! Message deduplication: a message that a producer resends is stored only once.
//!
//! Producers are identified by name. Each entry's log record carries its producer's highest
//! sequence id, so recovery restores the exact state after any crash. As in Pulsar, a duplicate
//! gets a receipt with position -1:-1, in order with the other receipts. By then the original is
//! committed, so the outcome is never uncertain.
//!
//! A batch is compared by its lowest sequence id and remembered by its highest. If it begins at or
//! below the known id and ends above it, only its new messages are stored ([`super::overlap`]); if
//! it cannot be split, it is rejected. Only the last chunk of a message raises the id;
//! [`chunk_mark`] handles the other chunks. [`overtaking`] handles batches that arrive late, and
//! [`restarts`] a producer that begins its ids again.
//!
//! `brokerDeduplicationMaxNumberOfProducers` bounds the number of remembered producers. An
//! additional producer evicts the one that has been inactive the longest, preferring those with
//! generated names. It is rejected if all remembered producers are connected.

use std::ops::RangeInclusive;

use vela_base::invariant::broken;
use vela_log::attributes::ProducerAttribute::{Floor, HasEnded};
use vela_log::{DedupProducerId, LogRecord, Position, ProducerDedupState};

use super::closing::{self, ProducerCloseReason};
use super::{chunk_mark, heritage, overlap, overtaking, restarts, seen_ids};
use crate::base::chunk;
use crate::base::discards::Discard;
use crate::base::keys::ProducerKey;
use crate::base::lapses::DroppedGuaranteeReason;
use crate::base::timers::TopicTimerAction;
use crate::commit::{CommitLog, attributes};
use crate::message::{
    OpenProducer, PublishRequest, SendPayloadKind, SendReceiptContext, StaticServerError,
};
use crate::topic::footprint::MemoryUsageByKind;
use crate::topic::{Topic, TopicContext, discards};

/// The position in the receipt of a duplicate.
pub(crate) const DUPLICATE: Position = Position::new(-1, -1);
/// Interval between checks for producers that have been inactive for too long, in milliseconds.
const CHECK_MS: u64 = 60_000;
/// A sequence id offset that is larger than the number of messages a client can have pending.
pub(super) const PENDING_IDS: i64 = 1 << 32;

/// The deduplication decision for a SEND.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(super) enum DedupDecision {
    /// Store the entry without updating the sequence id: it is a marker or a non-final chunk.
    Plain,
    /// Store the entry, and record this as the producer's highest sequence id.
    New(DedupProducerId, i64),
    /// The entry is already stored.
    Duplicate,
    /// Part of the batch is already stored: the messages with sequence ids up to `known`. `highest`
    /// is the id of its last message.
    Overlap {
        id: DedupProducerId,
        known: i64,
        highest: i64,
    },
}

/// Returns the lowest and highest sequence id of a SEND's messages, as signed numbers like the
/// clients use.
///
/// The classic Java client sends both ends of a batch. The C++, Python, Node and Go clients send
/// the first id, and Pulsar 5's new client sends the last id in both fields; the other ids are only
/// inside the batch. They cannot be derived from `messages`, since some clients give a whole batch
/// one id. Pulsar uses that single id for all messages, so it mistakes new messages for duplicates
/// and stores old ones again.
///
/// Pulsar 5's client builds one batch per key bucket, and sends the batches in the order of their
/// last ids. The ids missing from one batch are in the others, so an id below the known one does
/// not prove a duplicate. For such a batch, only the id in the SEND command counts.
fn ids(send: &SendReceiptContext, messages: u32, data: &[u8], limit: usize) -> RangeInclusive<i64> {
    let lowest = send.sequence_id as i64;
    let highest = send.highest_sequence_id.unwrap_or(send.sequence_id) as i64;
    let named = lowest..=highest.max(lowest);
    if messages <= 1 || highest > lowest || send.kind != SendPayloadKind::Message {
        return named;
    }
    let may_interleave = |ids: &RangeInclusive<i64>| {
        let has_gaps = ids.end().abs_diff(*ids.start()) >= u64::from(messages);
        has_gaps && lowest > *ids.start()
    };
    overlap::ids_inside(data, limit)
        .filter(|ids| ids.contains(&lowest) && !may_interleave(ids))
        .unwrap_or(named)
}

/// Decides whether a SEND is new, a duplicate or partly stored, by comparing its sequence ids with
/// the highest stored one, `known`.
pub(super) fn judge(known: i64, ids: &RangeInclusive<i64>, id: DedupProducerId) -> DedupDecision {
    if *ids.start() > known {
        DedupDecision::New(id, *ids.end())
    } else if *ids.end() <= known {
        DedupDecision::Duplicate
    } else {
        let highest = *ids.end();
        DedupDecision::Overlap { id, known, highest }
    }
}

/// Decides whether a SEND is a duplicate, given the producer's highest stored sequence id, `known`.
/// `limit` is `maxMessageSize`.
pub(super) fn judge_send(
    id: DedupProducerId,
    known: i64,
    publish: &PublishRequest,
    limit: u32,
) -> DedupDecision {
    let (send, data) = (&publish.send, publish.frame.rest());
    let is_inner = is_inner_chunk(publish);
    if send.kind == SendPayloadKind::Marker || (is_inner && send.sequence_id as i64 > known) {
        return DedupDecision::Plain;
    }
    let ids = ids(send, publish.num_messages, data, limit as usize);
    judge(known, &ids, id)
}

/// Decides whether a SEND from an application (not a replicator) is a duplicate. Also returns the
/// producer's new highest non-delayed sequence id (see [`overtaking`]).
pub(super) fn judge_own(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    (key, id): (ProducerKey, DedupProducerId),
    publish: &PublishRequest,
) -> Result<(DedupDecision, Option<i64>), StaticServerError> {
    let judged = judge_by_ids(topic, cx, (key, id), publish);
    let (data, limit) = (publish.frame.rest(), cx.engine.settings.max_message_size);
    let falls_back = restarts::follow(&mut topic.producers[key], publish);
    let is_new = matches!(judged.0, DedupDecision::Plain | DedupDecision::New(..));
    if (is_new && !restarts::may_fill_gap(topic, (key, id), publish))
        || !restarts::is_restart(topic, (key, id), data, falls_back, limit)
    {
        return Ok(judged);
    }
    restarts::start_over(topic, cx.commits, (key, id))?;
    Ok(judge_by_ids(topic, cx, (key, id), publish))
}

fn judge_by_ids(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    (key, id): (ProducerKey, DedupProducerId),
    publish: &PublishRequest,
) -> (DedupDecision, Option<i64>) {
    let (known, floor) = (heritage::highest(topic, id), topic.producers[key].floor);
    let (send, limit) = (&publish.send, cx.engine.settings.max_message_size);
    let named = send.sequence_id as i64;
    let leaves_gap =
        named > known.saturating_add(1) && (publish.num_messages == 1 || named == PENDING_IDS);
    let (judgment, new_floor) = match floor.is_some() || leaves_gap {
        true => overtaking::judge(
            id,
            (known, floor),
            publish,
            limit,
            topic.producers[key].open.renumbers,
        ),
        false => (judge_send(id, known, publish, limit), None),
    };
    if judgment == DedupDecision::Duplicate
        && topic.producers[key].open.delays_late
        && overtaking::is_late(&topic.state, id, known, publish)
    {
        return (DedupDecision::New(id, known), floor);
    }
    let judgment = seen_ids::review(
        &mut topic.producers[key],
        (id, known),
        judgment,
        publish,
        limit,
    );
    // A producer's first record of its highest non-delayed sequence id is logged before the entry,
    // and later raises after it. A crash in between can then only cause a duplicate, never a loss.
    if floor.is_none() {
        move_floor(topic, cx.commits, (key, id), new_floor);
    }
    let is_inner = send.kind == SendPayloadKind::Chunk && judgment == DedupDecision::Plain;
    match is_inner && !chunk_mark::admit(topic, cx.commits, id, publish.frame.rest()) {
        true => (DedupDecision::Duplicate, floor),
        false => (judgment, new_floor),
    }
}

#[inline]
pub(super) fn move_floor(
    topic: &mut Topic,
    commits: &mut CommitLog,
    (key, id): (ProducerKey, DedupProducerId),
    to: Option<i64>,
) {
    if std::mem::replace(&mut topic.producers[key].floor, to) != to {
        topic.state.set(commits, (id, Floor(to)));
    }
}

/// Returns the `last_sequence_id` for PRODUCER_SUCCESS. A client that
/// [renumbers](OpenProducer::renumbers) its messages gets a value beyond the ids of its pending
/// messages.
pub(super) fn last_sequence_id(topic: &Topic, id: DedupProducerId, open: &OpenProducer) -> i64 {
    heritage::highest(topic, id).saturating_add(i64::from(open.renumbers) * PENDING_IDS)
}

pub(super) fn is_inner_chunk(publish: &PublishRequest) -> bool {
    publish.send.kind == SendPayloadKind::Chunk && chunk::is_inner(publish.frame.rest())
}

#[cold]
pub(super) fn count_duplicates(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: ProducerKey,
    messages: u32,
) {
    discards::count(topic, cx.engine, Discard::Duplicate, messages.into());
    let producer = &mut topic.producers[key];
    if producer.open.replicator.is_none() && producer.inbound.messages.total() > 0 {
        producer.repeated_ids += u64::from(messages);
    }
}

/// Finds or registers a producer in the deduplication state. Returns `None` if the limit is reached
/// and all known producers are connected.
pub(super) fn register(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    name: &str,
) -> Option<DedupProducerId> {
    let (settings, commits) = (&cx.engine.settings, &mut *cx.commits);
    if let Some(id) = topic.state.sequences.find(name) {
        topic.inactive_producers.take(commits, &mut topic.state, id);
        topic.state.set(commits, (id, HasEnded(false)));
        return Some(id);
    }
    let max = settings.broker_deduplication_max_number_of_producers;
    while topic.state.sequences.len() >= max.max(1) as usize {
        let longest = topic.inactive_producers.expendable(cx.now.ms)?;
        if let Some(gone) = forget(topic, commits, longest) {
            let subject = format_args!("{} of {}", gone.name, topic.name);
            let lapses = &mut cx.engine.counters.lapses;
            lapses.report(
                DroppedGuaranteeReason::DeduplicationProducers,
                subject,
                cx.now,
            );
        }
    }
    topic.inactive_producers.store(commits, &mut topic.state);
    let (id, producer) = (topic.state.id, topic.state.sequences.next());
    commits.append(&LogRecord::SequenceOpened {
        topic: id,
        producer,
        name,
    });
    let state = topic.state.change(&mut commits.checkpoint);
    if let Err(damage) = state.sequences.open(id, producer, name, -1) {
        broken!(
            "a producer of {} cannot be remembered: {damage}",
            topic.name
        );
        return None;
    }
    topic.footprint.add(MemoryUsageByKind::producer_name(name));
    Some(producer)
}

fn forget(
    topic: &mut Topic,
    commits: &mut CommitLog,
    producer: DedupProducerId,
) -> Option<ProducerDedupState> {
    topic
        .inactive_producers
        .take(commits, &mut topic.state, producer);
    let state = topic.state.change(&mut commits.checkpoint);
    let gone = attributes::close_producer(commits, state, producer)?;
    topic
        .footprint
        .remove(MemoryUsageByKind::producer_name(&gone.name));
    Some(gone)
}

/// Marks a producer as disconnected, so that its deduplication state may be dropped to make room
/// for another producer, or after the inactivity timeout.
pub(super) fn mark_inactive(topic: &mut Topic, cx: &mut TopicContext<'_>, id: DedupProducerId) {
    let is_generated =
        super::inactive::is_generated(&topic.state, id, &cx.engine.settings.cluster_name);
    topic.inactive_producers.put(id, is_generated, cx.now.ms);
    set_timer(topic, cx);
}

fn set_timer(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    if topic.inactive_producers.timer.is_none() {
        let at = *topic.inactive_producers.timer.insert(cx.now.ms + CHECK_MS);
        cx.timers
            .set(at, topic.timer(TopicTimerAction::InactiveProducers));
    }
}

/// Cancels the timer that makes deduplication forget inactive producers, for example when the topic
/// is unloaded. With thousands of unloads per second, stale timers would pile up.
pub(crate) fn cancel_timer(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    if let Some(at) = topic.inactive_producers.timer.take() {
        cx.timers
            .cancel(at, topic.timer(TopicTimerAction::InactiveProducers));
    }
}

/// Forgets the producers that have been inactive for too long.
pub(crate) fn forget_inactive(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    cancel_timer(topic, cx);
    let timeout = cx
        .engine
        .settings
        .broker_deduplication_producer_inactivity_timeout_ms;
    while let Some((since, id)) = topic.inactive_producers.first() {
        if since.saturating_add(timeout) > cx.now.ms {
            topic.inactive_producers.store(cx.commits, &mut topic.state);
            return set_timer(topic, cx);
        }
        forget(topic, cx.commits, id);
    }
}

/// Enables or disables deduplication. Disabling drops all producers' state, since sequence ids may
/// restart before it is enabled again.
pub(crate) fn switch(topic: &mut Topic, cx: &mut TopicContext<'_>, on: bool) {
    if !on {
        let known: Vec<DedupProducerId> = topic.state.sequences.expiring().collect();
        for id in known {
            forget(topic, cx.commits, id);
        }
    }
    topic
        .inactive_producers
        .load(&topic.state, &cx.engine.settings.cluster_name, cx.now.ms);
    if topic.inactive_producers.first().is_some() {
        set_timer(topic, cx);
    }
    for key in topic.producers.keys() {
        if topic.producers[key].open.has_stamps() {
            continue;
        }
        let name = topic.producers[key].name.clone();
        let sequence = on.then(|| register(topic, cx, &name)).flatten();
        if std::mem::replace(&mut topic.producers[key].sequence, sequence) != sequence {
            topic.producers[key].ids = restarts::ConnectionIds::default();
            topic.producers[key].seen = sequence
                .map(|id| seen_ids::take(topic, cx.commits, id))
                .unwrap_or_default();
        }
        topic.producers[key].floor =
            sequence.and_then(|id| topic.state.attributes.producer(id).floor);
    }
    if on {
        // Close the producers that exceed the deduplication limit. They reconnect and are then
        // rejected.
        closing::close(topic, cx, ProducerCloseReason::Policy, |producer| {
            producer.sequence.is_none()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_compared_by_its_lowest_and_remembered_by_its_highest_id() {
        let judge = |known, lowest, highest| judge(known, &(lowest..=highest), 4);
        assert_eq!(judge(-1, 0, 0), DedupDecision::New(4, 0));
        assert_eq!(judge(-1, 0, 9), DedupDecision::New(4, 9));
        assert_eq!(judge(9, 9, 9), DedupDecision::Duplicate);
        assert_eq!(judge(9, 0, 9), DedupDecision::Duplicate);
        assert_eq!(judge(9, 10, 12), DedupDecision::New(4, 12));
        let overlap = DedupDecision::Overlap {
            id: 4,
            known: 9,
            highest: 12,
        };
        assert_eq!(judge(9, 8, 12), overlap);
        // A sequence id of -1, Java's value for "none", or lower is never new.
        assert_eq!(judge(-1, -1, -1), DedupDecision::Duplicate);
    }
}
