//! Deduplication where batches and delayed messages overtake each other.
//!
//! The clients of C++, Python and Node send a delayed message at once, ahead of their open batch. So while the highest id of a
//! producer is that of such a message, its other entries are compared with a *floor*: the highest id among its other messages.
//!
//! The Go client does that too, and also the reverse: it numbers a delayed message at once, and batched ones only later. So its
//! delayed messages are compared with the highest delayed one.

use vela_codec::entry::Entry;
use vela_log::attributes::ProducerAttribute::LastDelayed;
use vela_log::{DedupProducerId, TopicState};

use super::dedup::{self, DedupDecision, PENDING_IDS};
use crate::commit::CommitLog;
use crate::message::{PublishRequest, SendPayloadKind};
use crate::subscription::content::delivery_time;
use crate::topic::Topic;

/// Whether a message is delayed or names its replication clusters. The Go client sends both kinds
/// outside its open batch; the C++ client batches the latter.
pub(super) fn bypasses_batch(publish: &PublishRequest) -> bool {
    let data = publish.frame.rest();
    let is_batch = |it: &Entry<'_>| {
        it.metadata_view()
            .is_some_and(|it| it.num_messages_in_batch.is_some())
    };
    delivery_time(data).is_some()
        || (publish.num_messages == 1
            && Entry::parse(data).is_ok_and(|it| !it.is_for_cluster("") && !is_batch(&it)))
}

/// Returns the sequence id of a SEND if it is a single, unchunked delayed message.
fn delayed_id(publish: &PublishRequest) -> Option<i64> {
    let is_single = publish.num_messages == 1 && publish.send.kind == SendPayloadKind::Message;
    (is_single && bypasses_batch(publish)).then_some(publish.send.sequence_id as i64)
}

/// Returns whether a delayed message from the Go client is new although a higher sequence id is
/// already `known`.
pub(super) fn is_late(
    state: &TopicState,
    id: DedupProducerId,
    known: i64,
    publish: &PublishRequest,
) -> bool {
    delayed_id(publish).filter(|it| *it < known) > state.attributes.producer(id).last_delayed
}

/// Records the sequence id of a stored SEND from the Go client if it is a delayed message.
pub(super) fn note_delayed(
    topic: &mut Topic,
    commits: &mut CommitLog,
    id: DedupProducerId,
    publish: &PublishRequest,
) {
    if let Some(delayed) = delayed_id(publish) {
        let highest = (topic.state.attributes.producer(id).last_delayed).max(Some(delayed));
        topic.state.set(commits, (id, LastDelayed(highest)));
    }
}

/// Returns the deduplication decision for a SEND, and the producer's highest non-delayed sequence
/// id once the SEND is stored. `known` is the producer's highest sequence id.
#[inline(never)]
pub(super) fn judge(
    id: DedupProducerId,
    (known, floor): (i64, Option<i64>),
    publish: &PublishRequest,
    limit: u32,
    renumbers: bool,
) -> (DedupDecision, Option<i64>) {
    let (named, is_delayed) = (publish.send.sequence_id as i64, bypasses_batch(publish));
    // The Python client replaces an application's sequence id 0 with the library's counter, and the
    // application's other ids follow far below that.
    let is_far_below = renumbers && known == PENDING_IDS && named < known;
    let is_delayed = is_delayed && !is_far_below;
    let compared = floor
        .filter(|_| !is_delayed && named != known)
        .unwrap_or(known);
    let mut judgment = dedup::judge_send(id, compared, publish, limit);
    let floor = match &mut judgment {
        DedupDecision::Plain | DedupDecision::Duplicate => floor,
        DedupDecision::New(_, PENDING_IDS) if renumbers => floor.or(Some(known)),
        _ if is_delayed => floor.or(Some(known)),
        DedupDecision::New(_, highest) | DedupDecision::Overlap { highest, .. } => {
            let own = std::mem::replace(highest, known.max(*highest));
            (own < known).then_some(own)
        }
    };
    (judgment, floor)
}
