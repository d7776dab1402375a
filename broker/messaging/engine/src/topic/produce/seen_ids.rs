//! The sequence ids that a producer has skipped. A lower id than the highest one is no duplicate if it was never stored.
//!
//! Threads that share a producer number their messages before they queue them: in the Go client without batching, and in the Java
//! client with chunking. The skipped ids are stored when a producer closes, and a crash forgets them.

use std::ops::Range;

use vela_codec::batch::all_sequence_ids;
use vela_log::DedupProducerId;
use vela_log::attributes::ProducerAttribute::Skipped;
use vela_log::attributes::SkippedIds;

use super::dedup::DedupDecision;
use super::{Producer, heritage, overlap};
use crate::commit::CommitLog;
use crate::message::{PublishRequest, SendPayloadKind};
use crate::topic::Topic;

/// Maximum number of ranges of skipped sequence ids per producer. Beyond this the lowest range is
/// dropped, and its ids count as duplicates. If the producer is known to send single messages late,
/// the lowest two ranges are merged instead, and the stored ids between them count as new.
const GAPS_MAX: usize = 32;

#[derive(Debug, Default)]
pub(super) struct SeenSequenceIds {
    /// The highest stored sequence id. The value recorded in the log is lower after a batch whose
    /// ids have gaps.
    highest: i64,
    /// The ranges of skipped sequence ids, in ascending order.
    gaps: Vec<Range<i64>>,
    /// Whether the producer has sent chunks, or had skipped sequence ids stored when it last
    /// closed.
    reorders: bool,
    /// Whether a single message has arrived with a previously skipped sequence id, so that the
    /// other skipped ids are likely to arrive too.
    sends_late: bool,
}

impl SeenSequenceIds {
    fn is_new(&self, id: i64) -> bool {
        id > self.highest || self.gaps.iter().any(|it| it.contains(&id))
    }

    fn insert(&mut self, id: i64, is_single: bool) {
        if id > self.highest {
            self.gaps
                .extend(Some(self.highest + 1..id).filter(|it| !it.is_empty()));
            self.highest = id;
        } else if let Some((index, gap)) = self
            .gaps
            .iter()
            .cloned()
            .enumerate()
            .find(|it| it.1.contains(&id))
        {
            let rest = [gap.start..id, id + 1..gap.end]
                .into_iter()
                .filter(|it| !it.is_empty());
            self.gaps.splice(index..=index, rest);
            self.sends_late |= is_single;
        }
        if self.gaps.len() >= GAPS_MAX {
            let lowest = self.gaps.remove(0);
            if let Some(next) = self.gaps.first_mut().filter(|_| self.sends_late) {
                next.start = lowest.start;
            }
        }
    }

    /// Records the sequence ids of a stored SEND. `known` is the highest id recorded in the log
    /// after it.
    pub(super) fn note(&mut self, publish: &PublishRequest, known: i64, limit: u32) {
        let is_consecutive = known == self.highest.saturating_add(publish.num_messages.into())
            && publish.send.sequence_id as i64 == self.highest.saturating_add(1);
        if !is_consecutive {
            ids_of(publish, limit)
                .into_iter()
                .for_each(|id| self.insert(id, publish.num_messages == 1));
        }
        self.highest = self.highest.max(known);
    }
}

fn ids_of(publish: &PublishRequest, limit: u32) -> Vec<i64> {
    let inside = (publish.num_messages > 1)
        .then(|| overlap::look_inside(publish.frame.rest(), limit as usize, all_sequence_ids));
    let named = publish.send.sequence_id as i64;
    inside
        .flatten()
        .filter(|it| it.contains(&named))
        .unwrap_or_else(|| vec![named])
}

/// Returns whether the producer may send sequence ids out of order. Other producers keep their
/// order, and their applications may rely on a lower id being dropped, as in Pulsar.
fn may_reorder(producer: &Producer) -> bool {
    !producer.open.user_named || producer.open.delays_late || producer.seen.reorders
}

/// Corrects a deduplication decision that was based only on the highest sequence id and would drop
/// messages that were never stored.
pub(super) fn review(
    producer: &mut Producer,
    (id, known): (DedupProducerId, i64),
    judgment: DedupDecision,
    publish: &PublishRequest,
    limit: u32,
) -> DedupDecision {
    producer.seen.reorders |= publish.send.kind == SendPayloadKind::Chunk;
    let highest = match judgment {
        DedupDecision::Plain | DedupDecision::New(..) => return judgment,
        DedupDecision::Duplicate => known,
        DedupDecision::Overlap { highest, .. } => highest,
    };
    let (ids, seen) = (ids_of(publish, limit), &producer.seen);
    if may_reorder(producer) && ids.iter().all(|it| seen.is_new(*it)) {
        return if super::dedup::is_inner_chunk(publish) {
            DedupDecision::Plain
        } else {
            DedupDecision::New(id, highest)
        };
    }
    // A client resends only after a reconnect, so on a first connection this batch comes from an
    // application's replay and has gaps in its ids.
    if judgment == DedupDecision::Duplicate
        && producer.open.epoch == 0
        && ids.iter().any(|it| *it > seen.highest)
    {
        return DedupDecision::Overlap {
            id,
            known: producer.floor.unwrap_or(seen.highest),
            highest,
        };
    }
    judgment
}

/// Loads a producer's skipped sequence ids and removes them from its attributes, where they
/// would become outdated.
pub(super) fn take(
    topic: &mut Topic,
    commits: &mut CommitLog,
    id: DedupProducerId,
) -> SeenSequenceIds {
    let stored = topic.state.attributes.producer(id).skipped.as_ref();
    let highest = (stored.map_or(-1, |it| it.highest)).max(heritage::highest(topic, id));
    let gaps = Vec::from_iter(stored.iter().flat_map(|it| &it.gaps).map(|it| it.0..it.1));
    topic.state.set(commits, (id, Skipped(None)));
    SeenSequenceIds {
        highest,
        reorders: !gaps.is_empty(),
        sends_late: false,
        gaps,
    }
}

/// Stores a closing producer's skipped sequence ids, unless the highest id in the log already says
/// the same.
pub(super) fn store(
    topic: &mut Topic,
    commits: &mut CommitLog,
    id: DedupProducerId,
    producer: &Producer,
) {
    let gaps = producer
        .seen
        .gaps
        .iter()
        .filter(|_| may_reorder(producer))
        .map(|it| (it.start, it.end));
    let (highest, gaps) = (producer.seen.highest, Vec::from_iter(gaps));
    if producer.open.replicator.is_none()
        && (!gaps.is_empty() || highest > heritage::highest(topic, id))
    {
        let skipped = SkippedIds { highest, gaps };
        topic.state.set(commits, (id, Skipped(Some(skipped))));
    }
}
