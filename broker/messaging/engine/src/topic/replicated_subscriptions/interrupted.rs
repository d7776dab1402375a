//! Tracks chunked messages whose replication was interrupted.
//!
//! A consumer discards an incomplete message by acknowledging its chunks, and later does the same
//! with the remaining chunks. The source cluster has the whole message, so those acknowledgments
//! must not be replicated.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use vela_log::Position;

use super::controller::ReplicatedSubsController;
use super::store::{self, Key};
use crate::base::chunk::Chunk;
use crate::base::lapses::DroppedGuaranteeReason;
use crate::base::murmur::murmur3;
use crate::subscription::Subscription;
use crate::subscription::content::{DispatchHashKind, EntryContentKind, content};
use crate::topic::{Topic, TopicContext};

/// Maximum number of replicated chunked messages that a topic tracks as incomplete. Acknowledgments
/// of further ones are replicated normally.
const MESSAGES_MAX: usize = 1024;
/// Maximum number of entry ranges tracked per chunked message. Beyond this, the last range is
/// extended over the entries between the chunks.
const STRETCHES_MAX: usize = 64;

/// A replicated chunked message that is incomplete, or was acknowledged while incomplete. The field
/// names are part of the stored format.
#[derive(Serialize, Deserialize)]
pub(super) struct PartialChunkedMessage {
    /// The hash of the message's uuid.
    id: u32,
    /// The first and last position of each range of the message's chunks.
    stretches: Vec<(Position, Position)>,
    /// The [hashes](subscription_id) of the subscriptions whose selectors reject the message. Their
    /// acknowledgments do not mean that it was discarded as incomplete.
    rejected_by: Vec<u32>,
    /// The subscriptions that had already acknowledged the first chunk when the last chunk arrived.
    /// Empty while the message is incomplete.
    given_up_by: Vec<u32>,
}

impl PartialChunkedMessage {
    fn is_withheld_from(&self, subscription: u32) -> bool {
        if self.given_up_by.is_empty() {
            !self.rejected_by.contains(&subscription)
        } else {
            self.given_up_by.contains(&subscription)
        }
    }
}

fn subscription_id(sub: &Subscription) -> u32 {
    murmur3(sub.name.as_bytes())
}

/// The replicated subscriptions whose selectors reject an entry.
fn rejecting(
    this: &ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    data: &[u8],
) -> Vec<u32> {
    let EntryContentKind::Messages(messages) = content(data, DispatchHashKind::Nothing) else {
        return Vec::new();
    };
    let keys = Vec::from_iter(this.cursors(topic).map(|it| it.0));
    let id_if_rejecting = |key| {
        let sub: &mut Subscription = &mut topic.subs[key];
        let counts = sub.selection.as_mut()?.preview(cx.engine, data, &messages);
        (counts.rejected > 0).then(|| subscription_id(sub))
    };
    keys.into_iter().filter_map(id_if_rejecting).collect()
}

pub(super) type PartialChunkedMessageList = BTreeMap<u32, PartialChunkedMessage>;

pub(super) fn load(topic: &Topic) -> PartialChunkedMessageList {
    let all = store::read_all::<PartialChunkedMessage>(
        topic.state.attributes.topic().interrupted.values(),
    );
    all.into_iter().map(|it| (it.id, it)).collect()
}

/// Records that a chunk from a remote replicator was stored at `at`.
pub(super) fn arrived(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    chunk: Chunk,
    (at, data): (Position, &[u8]),
) {
    let id = chunk.uuid.stored();
    let mut message = match this.interrupted.remove(&id) {
        Some(known) => known,
        None if chunk.is_last() => return,
        None if this.interrupted.len() < MESSAGES_MAX
            && this.store.may_grow(&cx.engine.account) =>
        {
            PartialChunkedMessage {
                id,
                stretches: Vec::new(),
                rejected_by: Vec::new(),
                given_up_by: Vec::new(),
            }
        }
        None => {
            return cx.engine.counters.lapses.report(
                DroppedGuaranteeReason::ReplicatedChunks,
                format_args!("{at} of {}", topic.name),
                cx.now,
            );
        }
    };
    if chunk.is_first() {
        message.rejected_by = rejecting(this, topic, cx, data);
        message.given_up_by.clear();
        // A reopened producer repeats its uuids, so these may be chunks of an abandoned message.
        let trimmed = topic.state.ledgers.trimmed_through();
        message.stretches.retain(|it| Some(it.1) > trimmed);
    }
    if let Some(&(first, _)) = message.stretches.first().filter(|_| chunk.is_last()) {
        let subs = this.cursors(topic).map(|it| &topic.subs[it.0]);
        let acknowledged = subs.filter(|it| it.acks(&topic.state).is_acked(first));
        let given_up = acknowledged
            .map(subscription_id)
            .filter(|it| !message.rejected_by.contains(it));
        message.given_up_by = given_up.collect();
        if message.given_up_by.is_empty() {
            return this.store.remove(topic, cx.commits, Key::Interrupted(id));
        }
    }
    let is_full = message.stretches.len() >= STRETCHES_MAX;
    match message.stretches.last_mut() {
        Some((_, last)) if is_full || *last == at.before() => *last = at,
        _ => message.stretches.push((at, at)),
    }
    this.store
        .put(topic, cx.commits, Key::Interrupted(id), &message);
    this.interrupted.insert(id, message);
}

/// Forgets the interrupted chunked messages whose chunks are trimmed. An incomplete message may
/// still get its last chunk, so it is forgotten only to make room for others.
pub(super) fn forget_trimmed(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
) {
    let trimmed = topic.state.ledgers.trimmed_through();
    let is_crowded = this.interrupted.len() > MESSAGES_MAX / 2;
    let is_gone = |_: &u32, it: &mut PartialChunkedMessage| {
        it.stretches.last().map(|it| it.1) <= trimmed && (is_crowded || !it.given_up_by.is_empty())
    };
    for (id, _) in this.interrupted.extract_if(.., is_gone) {
        this.store.remove(topic, cx.commits, Key::Interrupted(id));
    }
}

/// Splits a range of one ledger at the first boundary of a chunked message whose replication was
/// interrupted. Returns the end of the first part, and whether the subscription's acknowledgments
/// of that part are replicated.
pub(super) fn split(
    all: &PartialChunkedMessageList,
    sub: &Subscription,
    first: Position,
    last: Position,
) -> (Position, bool) {
    let id = subscription_id(sub);
    let withheld = all.values().filter(|it| it.is_withheld_from(id));
    let stretches = withheld.flat_map(|it| &it.stretches);
    match stretches
        .filter(|(from, to)| *from <= last && *to >= first)
        .min()
    {
        None => (last, true),
        Some((from, _)) if *from > first => (from.before(), true),
        Some((_, to)) => (last.min(*to), false),
    }
}
