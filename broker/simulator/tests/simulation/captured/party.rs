//! The addressee of a frame, and which frames may be reordered.

use vela_codec::proto::BaseCommand;
use vela_codec::proto::base_command::Type;

/// The addressee of a response.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Debug)]
pub enum Party {
    Connection,
    /// A request about a topic: brokers answer these as the results become available.
    Question(u64),
    Producer(u64),
    Consumer(u64),
}

/// The ordering class of a frame.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub enum Class {
    /// MESSAGE.
    Delivery,
    /// A response about a consumer that does not change the consumer.
    Answer,
    /// Any other frame, which must keep its order relative to all frames.
    Change,
    /// PING and PONG, which must keep their order only relative to each other.
    KeepAlive,
}

impl Class {
    pub fn of(kind: Type) -> Class {
        match kind {
            Type::Message => Class::Delivery,
            Type::AckResponse | Type::GetLastMessageIdResponse | Type::ConsumerStatsResponse => {
                Class::Answer
            }
            Type::Ping | Type::Pong => Class::KeepAlive,
            _ => Class::Change,
        }
    }

    pub fn may_cross(self, other: Class) -> bool {
        use Class::{Answer, Delivery, KeepAlive};
        matches!(
            (self, other),
            (Delivery, Answer) | (Answer, Delivery) | (KeepAlive, _) | (_, KeepAlive)
        )
    }
}

/// Returns the request id of a request or response.
pub fn request_id(command: &BaseCommand) -> Option<u64> {
    let c = command;
    [
        c.producer.as_ref().map(|c| c.request_id),
        c.subscribe.as_ref().map(|c| c.request_id),
        c.close_producer.as_ref().map(|c| c.request_id),
        c.close_consumer.as_ref().map(|c| c.request_id),
        c.unsubscribe.as_ref().map(|c| c.request_id),
        c.seek.as_ref().map(|c| c.request_id),
        c.get_last_message_id.as_ref().map(|c| c.request_id),
        c.ack.as_ref().and_then(|c| c.request_id),
        c.success.as_ref().map(|c| c.request_id),
        c.error.as_ref().map(|c| c.request_id),
        c.producer_success.as_ref().map(|c| c.request_id),
        c.ack_response.as_ref().and_then(|c| c.request_id),
        c.get_last_message_id_response
            .as_ref()
            .map(|c| c.request_id),
    ]
    .into_iter()
    .flatten()
    .next()
}

/// Returns the producer or consumer that a client's or broker's command refers to.
pub fn named(command: &BaseCommand) -> Option<Party> {
    let c = command;
    let producer = [
        c.producer.as_ref().map(|c| c.producer_id),
        c.send.as_ref().map(|c| c.producer_id),
        c.close_producer.as_ref().map(|c| c.producer_id),
        c.send_receipt.as_ref().map(|c| c.producer_id),
        c.send_error.as_ref().map(|c| c.producer_id),
    ];
    let consumer = [
        c.subscribe.as_ref().map(|c| c.consumer_id),
        c.close_consumer.as_ref().map(|c| c.consumer_id),
        c.unsubscribe.as_ref().map(|c| c.consumer_id),
        c.seek.as_ref().map(|c| c.consumer_id),
        c.get_last_message_id.as_ref().map(|c| c.consumer_id),
        c.ack.as_ref().map(|c| c.consumer_id),
        c.flow.as_ref().map(|c| c.consumer_id),
        c.redeliver_unacknowledged_messages
            .as_ref()
            .map(|c| c.consumer_id),
        c.message.as_ref().map(|c| c.consumer_id),
        c.ack_response.as_ref().map(|c| c.consumer_id),
        c.active_consumer_change.as_ref().map(|c| c.consumer_id),
    ];
    let question = [
        c.lookup_topic.as_ref().map(|c| c.request_id),
        c.lookup_topic_response.as_ref().map(|c| c.request_id),
        c.partition_metadata.as_ref().map(|c| c.request_id),
        c.partition_metadata_response.as_ref().map(|c| c.request_id),
    ];
    question
        .into_iter()
        .flatten()
        .map(Party::Question)
        .chain(producer.into_iter().flatten().map(Party::Producer))
        .chain(consumer.into_iter().flatten().map(Party::Consumer))
        .next()
}
