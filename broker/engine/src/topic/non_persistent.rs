//! Non-persistent topics: an entry goes to the consumers that can take it now, and is dropped for the others.
//!
//! Nothing of such a topic is in the log. So no response waits for a disk, a receipt says only that the entry was
//! dispatched, and the topic does not survive a restart. Subscriptions, permits and dispatchers are those of persistent
//! topics, without everything that needs an entry twice: cursors, pending acks, redelivery, the limits of
//! unacknowledged messages. Every entry has the id 0:0.
//!
//! An entry is dropped, and counted, if the chosen consumer has no permits or its connection has not taken its earlier
//! deliveries. So entries are held only in the windows of consumers. A subscription ends with its last consumer.

use bytes::{Buf, Bytes};
use vela_codec::{Frame, entry};
use vela_log::Position;

use super::produce::dedup::DUPLICATE;
use super::produce::rate;
use super::{Topic, TopicContext};
use crate::context::Context;
use crate::keys::{ConsumerKey, ProducerKey};
use crate::message::{Delivery, Publish, Receipt, ToSession};
use crate::metadata::Rate;
use crate::output::COPY_LIMIT;
use crate::settings::Settings;
use crate::subscription::content::{Content, Hashed, content};
use crate::subscription::dispatcher::{Candidate, Choice};
use crate::subscription::permits::Permits;
use crate::subscription::replicator::dispatch::{Verdict, judge};
use crate::subscription::{Subscription, prepare, roles};
use crate::time::Now;

/// The id of every entry.
const ID: Position = Position::new(0, 0);

/// Answers one SEND and dispatches its entry.
pub(super) fn publish(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    producer: ProducerKey,
    publish: &Publish,
) {
    let (send, data, now) = (publish.send, publish.frame.rest(), cx.now);
    let (client, messages, bytes) = (
        send.client,
        u64::from(publish.num_messages),
        data.len() as u64,
    );
    let receipt = |position| ToSession::Receipts {
        client,
        run: vec![Receipt { send, position }],
    };
    if publish.surplus {
        topic.producers[producer].dropped.add(messages, now.ms);
        cx.engine.counters.messages_dropped += messages;
        return cx
            .engine
            .post_to_session(client.session, receipt(DUPLICATE));
    }
    if let Some(refusal) = publish.refused.or_else(|| {
        topic.limits?.refusal(
            send.kind,
            data,
            topic.producers[producer].open.replicator.is_some(),
        )
    }) {
        cx.engine.counters.publish_errors += 1;
        return cx.engine.refuse_send(send, refusal);
    }
    cx.engine.counters.messages_in += messages;
    cx.engine.counters.bytes_in += bytes;
    topic.counters.inbound.add(messages, bytes, now);
    topic.counters.entries_added += 1;
    topic.producers[producer].inbound.add(messages, bytes, now);
    cx.engine.post_to_session(client.session, receipt(ID));
    dispatch(topic, cx.engine, &publish.frame, now);
    rate::charge(topic, cx, client.session, Rate { messages, bytes });
}

/// The entry of a frame: in the frame's own memory, or in a copy if the frame would pin much of its receive buffer.
/// Sessions copy small entries at once anyway.
fn entry_of(cx: &Context, frame: &Frame) -> Bytes {
    let mut data = if frame.pins_much() && frame.rest().len() > COPY_LIMIT {
        frame.compact(cx.accounting.clone()).rest_bytes()
    } else {
        frame.rest_bytes()
    };
    // Only the broker writes broker entry metadata.
    data.advance(entry::broker_metadata_len(&data));
    data
}

/// Delivers an entry to one consumer of each subscription. Its delivery time is ignored, since nothing is kept.
fn dispatch(topic: &mut Topic, cx: &mut Context, frame: &Frame, now: Now) {
    let partition = topic.name.partition();
    let hashed = match topic
        .subs
        .values(roles::any)
        .all(|sub| sub.dispatcher.hashed() == Hashed::Nothing)
    {
        true => Hashed::Nothing,
        false => Hashed::Key,
    };
    let messages = match content(frame.rest(), hashed) {
        Content::Messages(messages) => messages,
        Content::Hidden(why) => return why.report(cx, topic.name.as_str(), "", ID, false),
    };
    let (count, key_hash) = (messages.count, messages.key_hash);
    let Some(permits) = Permits::finalize(count, &[]) else {
        return;
    };
    let candidate = Candidate {
        position: ID,
        chunk: messages.chunk,
        key_hash,
    };
    let mut data = None;
    for sub in topic.subs.values_mut(roles::any) {
        let stays = |cluster| !matches!(judge(frame.rest(), cluster), Verdict::Travels { .. });
        if !sub.dispatcher.wants(key_hash) || sub.replicates_to().is_some_and(stays) {
            continue;
        }
        let chosen = choose(sub, &candidate, &cx.settings);
        let chosen = chosen.filter(|consumer| sub.can_read(cx, *consumer, messages.batch));
        let admitted = chosen.and_then(|index| {
            let mut data = data.get_or_insert_with(|| entry_of(cx, frame)).clone();
            let consumer = &sub.consumers[index];
            let bytes = prepare(consumer, &mut data);
            (cx.output.admit_at_once(consumer.outlet, bytes)).then_some((index, data))
        });
        let Some((consumer, data)) = admitted else {
            sub.dropped.add(u64::from(count), now.ms);
            cx.counters.messages_dropped += u64::from(count);
            continue;
        };
        sub.dispatcher.sent(&candidate, consumer);
        let mut permits = permits;
        if let Some(replicator) = &mut sub.replicator {
            replicator.count(count, data.len(), now);
            permits = Permits::of_bytes(&data);
        }
        let delivery = Delivery {
            position: ID,
            partition,
            redelivery_count: 0,
            ack_set: Vec::new(),
            epoch: None,
            permits: permits.get(),
            data,
        };
        sub.deliver(cx, consumer, permits, permits.get(), delivery, now);
        end_pass(sub);
    }
}

/// The dispatcher's choice, if that consumer can take the entry now.
fn choose(
    sub: &mut Subscription,
    candidate: &Candidate,
    settings: &Settings,
) -> Option<ConsumerKey> {
    if !sub.dispatcher.is_ready(&sub.consumers) {
        return None;
    }
    match sub
        .dispatcher
        .choose(&mut sub.consumers, candidate, settings)
    {
        Choice::Send(consumer) => Some(consumer),
        Choice::Aside => {
            sub.dispatcher.forget(candidate.position);
            None
        }
        Choice::Nobody => None,
    }
}

/// Each entry is a dispatch pass of its own: permits are checked before each, and consumers take turns entry by entry.
pub(super) fn end_pass(sub: &mut Subscription) {
    sub.dispatcher.end_pass();
    sub.consumers.end_turn();
    sub.consumers.settle();
}
