//! Non-persistent topics: an entry goes to the consumers that can take it now, and is dropped for
//! the others.
//!
//! Nothing of such a topic is in the log. So no response waits for a disk, a receipt says only that
//! the entry was dispatched, and the topic does not survive a restart. Subscriptions, permits and
//! dispatchers are those of persistent topics, without everything that needs an entry twice:
//! cursors, pending acks, redelivery, the limits of unacknowledged messages. Entries still get rising
//! ids that are never reused, because the Go client drops a message whose id it has just acknowledged.
//!
//! An entry is dropped, and counted, if the chosen consumer has no permits or its connection has
//! not taken its earlier deliveries. So entries are held only in the output buffers of consumers. A
//! subscription ends with its last consumer.

use bytes::{Buf, Bytes};
use vela_codec::{Frame, entry};
use vela_limiter::{Charge, Kind, Owner};
use vela_log::Position;

use super::ledgers::NO_LEDGER_ID;
use super::produce::dedup::DUPLICATE;
use super::produce::rate;
use super::{Topic, TopicContext, discards};
use crate::base::chunk::Chunk;
use crate::base::discards::Discard;
use crate::base::keys::{ConsumerKey, ProducerKey};
use crate::base::lapses::DroppedGuaranteeReason;
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::{DispatchedEntry, PublishReceipt, PublishRequest, SessionMessage};
use crate::metadata::MessageAndByteRate;
use crate::subscription::content::{DispatchHashKind, EntryContentKind, content};
use crate::subscription::dispatch::OutgoingEntry;
use crate::subscription::dispatcher::{DispatchDecision, Dispatcher, EntryDispatchKeys};
use crate::subscription::permits::Permits;
use crate::subscription::replicator::dispatch::{ReplicationDecision, judge};
use crate::subscription::{Subscription, prepare, roles};
use crate::wire::output::COPY_LIMIT;

/// The position under which dispatchers see every entry. No acknowledgment would remove what they
/// keep for each position.
const UNTRACKED: Position = Position::new(0, 0);

/// Answers one SEND and dispatches its entry.
pub(super) fn publish(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    producer: ProducerKey,
    publish: &PublishRequest,
) {
    let (send, data, now) = (publish.send, publish.frame.rest(), cx.now);
    let (client, messages, bytes) = (
        send.client,
        u64::from(publish.num_messages),
        data.len() as u64,
    );
    let receipt = |position| SessionMessage::Receipts {
        client,
        run: vec![PublishReceipt { send, position }],
    };
    if publish.surplus {
        topic.producers[producer].dropped.add(messages, now.ms);
        cx.engine.counters.messages_dropped += messages;
        discards::count(topic, cx.engine, Discard::NonPersistent, messages);
        return cx
            .engine
            .post_to_session(client.session, receipt(DUPLICATE));
    }
    let refusal = publish.refused.or_else(|| {
        topic.limits?.refusal(
            send.kind,
            data,
            topic.producers[producer].open.replicator.is_some(),
        )
    });
    let assign = || {
        cx.commits
            .log
            .ids
            .assign_unstored()
            .map_err(|_| NO_LEDGER_ID)
    };
    let id = match refusal.map_or_else(assign, Err) {
        Ok(id) => id,
        Err(refusal) => {
            cx.engine.counters.publish_errors += 1;
            return cx.engine.refuse_send(send, refusal);
        }
    };
    cx.engine.counters.messages_in += messages;
    cx.engine.counters.bytes_in += bytes;
    topic.counters.inbound.add(messages, bytes, now);
    topic.counters.entries_added += 1;
    topic.producers[producer].inbound.add(messages, bytes, now);
    cx.engine.post_to_session(client.session, receipt(id));
    dispatch(topic, cx.engine, &publish.frame, id, now);
    rate::charge(
        topic,
        cx,
        client.session,
        MessageAndByteRate { messages, bytes },
    );
}

/// A copy of an entry, which is charged to its tenant until all its consumers have been sent it.
struct ChargedEntry(
    Box<[u8]>,
    #[expect(dead_code, reason = "held until the drop")] Charge,
);

impl AsRef<[u8]> for ChargedEntry {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// The entry of a frame: in the frame's own memory, or in a copy if the frame would pin much of its receive buffer,
/// or much is waiting for slow consumers. Sessions copy small entries at once anyway.
///
/// The flag is false if the entry must be dropped, because other entries wait and there is no memory for a copy.
fn entry_of(cx: &EngineContext, tenant: &str, frame: &Frame) -> (Bytes, bool) {
    let (entry, mut is_kept) = (frame.rest(), true);
    let mut data = if entry.len() <= COPY_LIMIT {
        frame.rest_bytes()
    } else if !cx.output.may_borrow(entry.len()) {
        match (cx.account).reserve(Kind::Deliveries, Owner::tenant(tenant), entry.len() as u64) {
            Ok(charge) => Bytes::from_owner(ChargedEntry(entry.into(), charge)),
            Err(_) => {
                is_kept = !cx.output.has_non_persistent();
                frame.rest_bytes()
            }
        }
    } else if frame.pins_much() {
        frame.compact(cx.accounting.clone()).rest_bytes()
    } else {
        frame.rest_bytes()
    };
    // Only the broker writes broker entry metadata.
    data.advance(entry::broker_metadata_len(&data));
    (data, is_kept)
}

/// Delivers an entry to one consumer of each subscription. Its delivery time is ignored, since nothing is kept.
fn dispatch(topic: &mut Topic, cx: &mut EngineContext, frame: &Frame, id: Position, now: Now) {
    let partition = topic.name.partition();
    let hashed = match topic
        .subs
        .values(roles::any)
        .all(|sub| sub.dispatcher.hash_kind() == DispatchHashKind::Nothing)
    {
        true => DispatchHashKind::Nothing,
        false => DispatchHashKind::Key,
    };
    let messages = match content(frame.rest(), hashed) {
        EntryContentKind::Messages(messages) => messages,
        EntryContentKind::Hidden(why) => return why.report(cx, topic.name.as_str(), "", id, false),
    };
    let key_hash = messages.key_hash;
    let candidate = EntryDispatchKeys {
        position: UNTRACKED,
        key_hash,
    };
    let (mut data, dropped) = (None, cx.counters.messages_dropped);
    for sub in topic.subs.values_mut(roles::any) {
        let stays = |cluster| {
            !matches!(
                judge(frame.rest(), cluster),
                ReplicationDecision::Travels { .. }
            )
        };
        if !sub.dispatcher.wants(key_hash) || sub.replicates_to().is_some_and(stays) {
            continue;
        }
        let mut open = Some(Vec::new());
        while let Some(ack_set) = open
            && let Some(permits) = Permits::finalize(messages.count, &ack_set)
        {
            let entry = || entry_of(cx, topic.name.tenant(), frame);
            let (data, is_kept) = data.get_or_insert_with(entry).clone();
            let (count, batch) = (messages.count, messages.batch);
            let chosen = OutgoingEntry {
                data,
                count,
                sent_count: count,
                batch,
                permits,
                ack_set,
            };
            open = deliver(
                sub,
                cx,
                (&candidate, messages.chunk.filter(|_| !batch)),
                (chosen, is_kept),
                (id, partition),
                now,
            );
        }
    }
    discards::count(
        topic,
        cx,
        Discard::NonPersistent,
        cx.counters.messages_dropped - dropped,
    );
}

/// Delivers or drops an entry. Returns the ack set of what a selector has left for other consumers.
fn deliver(
    sub: &mut Subscription,
    cx: &mut EngineContext,
    (candidate, chunk): (&EntryDispatchKeys, Option<Chunk>),
    (mut chosen, is_kept): (OutgoingEntry, bool),
    (position, partition): (Position, i32),
    now: Now,
) -> Option<Vec<i64>> {
    let open = chosen.permits.get();
    let receiver = match chunk.and_then(|it| sub.entries.bound_consumer(it)) {
        Some(owner) => Some(owner).filter(|it| sub.consumers[*it].available()),
        None => choose(sub, cx, candidate, &mut chosen),
    };
    let readable = receiver.filter(|it| sub.can_read(cx, *it, chosen.batch));
    let admitted = readable.filter(|index| {
        let consumer = &sub.consumers[*index];
        is_kept
            && cx
                .output
                .admit_at_once(consumer.outlet, prepare(consumer, &mut chosen.data))
    });
    let Some(consumer) = admitted else {
        let missed = sub.selection.as_mut().map_or(open, |it| it.missed(open));
        if missed > 0 {
            sub.dropped.add(missed.into(), now.ms);
            cx.counters.messages_dropped += u64::from(missed);
        }
        return None;
    };
    if let (Dispatcher::Shared, Some(chunk)) = (&sub.dispatcher, chunk)
        && sub.entries.bind(chunk, consumer)
    {
        let (reason, who) = (DroppedGuaranteeReason::ChunkedMessages, &sub.name);
        (cx.counters.lapses).report(reason, format_args!("{who}"), now);
    }
    let (mut permits, mut count) = (chosen.permits, chosen.sent_count);
    if let Some(replicator) = &mut sub.replicator {
        replicator.count(count, chosen.data.len(), now);
        permits = Permits::of_bytes(&chosen.data);
        count = permits.get();
    }
    let delivery = DispatchedEntry {
        position,
        partition,
        redelivery_count: 0,
        ack_set: chosen.ack_set,
        epoch: None,
        permits: permits.get(),
        data: chosen.data,
    };
    sub.deliver(cx, consumer, permits, count, delivery, now);
    end_pass(sub);
    sub.selection.as_mut()?.sent_once(permits)
}

/// Returns the consumer that the dispatcher chooses, if it can take the entry now.
fn choose(
    sub: &mut Subscription,
    cx: &mut EngineContext,
    candidate: &EntryDispatchKeys,
    chosen: &mut OutgoingEntry,
) -> Option<ConsumerKey> {
    let (dispatcher, consumers) = (&mut sub.dispatcher, &mut sub.consumers);
    let choice = match &mut sub.selection {
        Some(selection) => selection.choose(
            cx,
            (dispatcher, &sub.entries, consumers),
            candidate,
            chosen,
            Default::default(),
        )?,
        None if dispatcher.is_ready(consumers) => {
            dispatcher.choose(&sub.entries, consumers, candidate, &cx.settings)
        }
        None => return None,
    };
    match choice {
        DispatchDecision::Send(consumer) => Some(consumer),
        DispatchDecision::Park | DispatchDecision::Nobody => None,
    }
}

/// Ends the dispatch pass. On a non-persistent topic each entry is its own pass, so permits are
/// checked before every entry and consumers alternate entry by entry.
pub(super) fn end_pass(sub: &mut Subscription) {
    sub.dispatcher.end_pass();
    sub.consumers.end_turn();
    sub.consumers.finish_pass();
}
