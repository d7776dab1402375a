//! The topics, producers and subscriptions of the minimal baseline broker, with only the parts of
//! the protocol that the load generator needs. No IO.

use std::collections::VecDeque;

use bytes::BytesMut;
use rustc_hash::FxHashMap;
use vela_codec::encode::{self, MessageHead};
use vela_codec::hot::{FlowView, SendView};
use vela_codec::{decode_command, hot};
use vela_proto::base_command::Type;

use crate::answers;
use crate::error::{BenchErrorContext as _, Result, fail};
use crate::floor::log::BaselineBrokerPendingReceipt;
use crate::wire::RawFrame;

/// Maximum total bytes queued for consumers without permits. Exceeding it is an error, because this
/// minimal baseline broker is not meant for slow consumers.
const WAITING: usize = 1 << 30;

/// The output buffers of all connections.
#[derive(Debug, Default)]
pub(super) struct ConnectionOutputBuffers {
    /// Indexed by connection; `None` for a closed connection.
    outputs: Vec<Option<BytesMut>>,
    /// Connections that have pending output.
    pub(super) dirty: Vec<usize>,
}

impl ConnectionOutputBuffers {
    /// Registers a new connection and returns its index, which is never reused.
    pub(super) fn open(&mut self) -> usize {
        self.outputs.push(Some(BytesMut::new()));
        self.outputs.len() - 1
    }

    pub(super) fn close(&mut self, connection: usize) {
        if let Some(output) = self.outputs.get_mut(connection) {
            *output = None;
        }
    }

    /// Returns a connection's output buffer for appending, and records that the connection has
    /// pending output.
    fn of(&mut self, connection: usize) -> Option<&mut BytesMut> {
        let output = self.outputs.get_mut(connection)?.as_mut()?;
        if output.is_empty() {
            self.dirty.push(connection);
        }
        Some(output)
    }

    /// Swaps a connection's pending output with the empty buffer `spare`.
    pub(super) fn take(&mut self, connection: usize, spare: &mut BytesMut) {
        if let Some(Some(output)) = self.outputs.get_mut(connection) {
            std::mem::swap(output, spare);
        }
    }
}

#[derive(Debug)]
struct BaselineBrokerConsumerState {
    connection: usize,
    id: u64,
    permits: i64,
    /// Position, message count and bytes of each entry that waits for permits.
    waiting: VecDeque<(u64, u32, Box<[u8]>)>,
}

#[derive(Debug)]
struct BaselineBrokerSubscriptionState {
    name: String,
    consumers: Vec<BaselineBrokerConsumerState>,
}

#[derive(Debug, Default)]
struct BaselineBrokerTopicState {
    entries: u64,
    subscriptions: Vec<BaselineBrokerSubscriptionState>,
}

/// The work that remains for the event loop after the baseline broker has handled a frame.
pub(super) enum BaselineBrokerFrameAction<'a> {
    Done,
    /// An entry to pass to [`BaselineBrokerTopicRegistry::publish`] once it is durable.
    Publish(BaselineBrokerPendingReceipt, &'a [u8]),
    Acknowledge(&'a [u8]),
}

pub(super) struct BaselineBrokerTopicRegistry {
    url: String,
    names: FxHashMap<String, usize>,
    topics: Vec<BaselineBrokerTopicState>,
    /// The topic index of each producer, keyed by connection and producer id.
    producers: FxHashMap<(usize, u64), usize>,
    /// The topic and subscription indexes of each consumer, keyed by connection and consumer id.
    consumers: FxHashMap<(usize, u64), (usize, usize)>,
    waiting: usize,
    pub(super) outputs: ConnectionOutputBuffers,
}

impl BaselineBrokerTopicRegistry {
    pub(super) fn new(url: &str) -> Self {
        Self {
            url: url.to_owned(),
            names: FxHashMap::default(),
            topics: Vec::new(),
            producers: FxHashMap::default(),
            consumers: FxHashMap::default(),
            waiting: 0,
            outputs: ConnectionOutputBuffers::default(),
        }
    }

    /// Handles a frame received on a connection.
    ///
    /// # Errors
    /// If the frame is malformed, or is a command that the load generator never sends.
    pub(super) fn frame<'a>(
        &mut self,
        connection: usize,
        frame: RawFrame<'a>,
    ) -> Result<BaselineBrokerFrameAction<'a>> {
        let damaged = || "a damaged command".into();
        match hot::command_type(frame.command).context(damaged)? {
            Type::Send => {
                let send = SendView::parse(frame.command).context(damaged)?;
                let record = BaselineBrokerPendingReceipt {
                    connection,
                    producer_id: send.producer_id,
                    sequence_id: send.sequence_id,
                    highest_sequence_id: send.highest_sequence_id.unwrap_or(u64::MAX),
                    messages: u32::try_from(send.num_messages).unwrap_or(1),
                };
                return Ok(BaselineBrokerFrameAction::Publish(record, frame.rest));
            }
            Type::Ack => return Ok(BaselineBrokerFrameAction::Acknowledge(frame.command)),
            Type::Flow => {
                let flow = FlowView::parse(frame.command).context(damaged)?;
                self.flow(connection, flow);
            }
            _ => self.command(connection, frame.command)?,
        }
        Ok(BaselineBrokerFrameAction::Done)
    }

    /// Sends the receipt for an entry, and delivers the entry to each subscription of its topic.
    ///
    /// # Errors
    /// If too many bytes are queued for consumers.
    pub(super) fn publish(
        &mut self,
        record: &BaselineBrokerPendingReceipt,
        entry: &[u8],
    ) -> Result<()> {
        let producer = (record.connection, record.producer_id);
        let Some(&number) = self.producers.get(&producer) else {
            return Ok(());
        };
        let Some(topic) = self.topics.get_mut(number) else {
            return Ok(());
        };
        let (ledger, position) = (number as u64 + 1, topic.entries);
        topic.entries += 1;
        if let Some(out) = self.outputs.of(record.connection) {
            encode::send_receipt(
                out,
                record.producer_id,
                record.sequence_id,
                record.highest_sequence_id,
                ledger,
                position,
            );
        }
        for subscription in &mut topic.subscriptions {
            // Choose the consumer by producer. A simulated device (message key) publishes through
            // one producer, so its messages stay in order.
            let count = subscription.consumers.len().max(1);
            let turn = (record.connection + record.producer_id as usize) % count;
            let Some(consumer) = subscription.consumers.get_mut(turn) else {
                continue;
            };
            if consumer.permits > 0 {
                consumer.deliver(
                    &mut self.outputs,
                    (ledger, position),
                    record.messages,
                    entry,
                );
                continue;
            }
            self.waiting += entry.len();
            if self.waiting > WAITING {
                return fail(format!(
                    "{} MiB are queued for consumers without permits, which is the limit: use a broker for such a load",
                    WAITING >> 20
                ));
            }
            consumer
                .waiting
                .push_back((position, record.messages, entry.into()));
        }
        Ok(())
    }

    /// Removes a closed connection with its producers and consumers.
    pub(super) fn close(&mut self, connection: usize) {
        self.outputs.close(connection);
        self.producers.retain(|(owner, _), _| *owner != connection);
        let ended: Vec<_> = self
            .consumers
            .keys()
            .filter(|(owner, _)| *owner == connection)
            .copied()
            .collect();
        for (_, id) in ended {
            self.end_consumer(connection, id);
        }
    }

    fn flow(&mut self, connection: usize, flow: FlowView) {
        let Some(&(number, subscription)) = self.consumers.get(&(connection, flow.consumer_id))
        else {
            return;
        };
        let consumer = self
            .topics
            .get_mut(number)
            .and_then(|topic| topic.subscriptions.get_mut(subscription))
            .and_then(|subscription| {
                let mut consumers = subscription.consumers.iter_mut();
                consumers.find(|it| (it.connection, it.id) == (connection, flow.consumer_id))
            });
        let Some(consumer) = consumer else {
            return;
        };
        consumer.permits += i64::from(flow.permits);
        while consumer.permits > 0
            && let Some((position, messages, entry)) = consumer.waiting.pop_front()
        {
            self.waiting -= entry.len();
            let at = (number as u64 + 1, position);
            consumer.deliver(&mut self.outputs, at, messages, &entry);
        }
    }

    /// Handles the infrequent commands, which are fully decoded.
    fn command(&mut self, connection: usize, bytes: &[u8]) -> Result<()> {
        let command = decode_command(bytes).context(|| "a damaged command".into())?;
        if let Some(producer) = &command.producer {
            let topic = self.topic(&producer.topic);
            self.producers
                .insert((connection, producer.producer_id), topic);
        }
        let Some(out) = self.outputs.of(connection) else {
            return Ok(());
        };
        if answers::answer(&command, &self.url, out) {
            return Ok(());
        }
        let request = if let Some(subscribe) = &command.subscribe {
            let number = self.topic(&subscribe.topic);
            let consumer = BaselineBrokerConsumerState {
                connection,
                id: subscribe.consumer_id,
                permits: 0,
                waiting: VecDeque::new(),
            };
            let subscription = self.subscribe(number, &subscribe.subscription, consumer);
            self.consumers
                .insert((connection, subscribe.consumer_id), (number, subscription));
            subscribe.request_id
        } else if let Some(close) = &command.close_consumer {
            self.end_consumer(connection, close.consumer_id);
            close.request_id
        } else if let Some(end) = &command.unsubscribe {
            self.end_consumer(connection, end.consumer_id);
            end.request_id
        } else if let Some(close) = &command.close_producer {
            self.producers.remove(&(connection, close.producer_id));
            close.request_id
        } else {
            return fail(format!(
                "the floor knows only what `vela-bench run` sends, not {}",
                command.r#type().as_str_name()
            ));
        };
        if let Some(out) = self.outputs.of(connection) {
            encode::success(out, request);
        }
        Ok(())
    }

    fn topic(&mut self, name: &str) -> usize {
        if let Some(&number) = self.names.get(name) {
            return number;
        }
        self.topics.push(BaselineBrokerTopicState::default());
        let number = self.topics.len() - 1;
        self.names.insert(name.to_owned(), number);
        number
    }

    fn subscribe(
        &mut self,
        topic: usize,
        name: &str,
        consumer: BaselineBrokerConsumerState,
    ) -> usize {
        let Some(topic) = self.topics.get_mut(topic) else {
            return 0;
        };
        let known = topic
            .subscriptions
            .iter_mut()
            .position(|it| it.name == name);
        let number = known.unwrap_or_else(|| {
            topic.subscriptions.push(BaselineBrokerSubscriptionState {
                name: name.to_owned(),
                consumers: Vec::new(),
            });
            topic.subscriptions.len() - 1
        });
        if let Some(subscription) = topic.subscriptions.get_mut(number) {
            subscription.consumers.push(consumer);
        }
        number
    }

    /// Removes a consumer. A subscription without consumers continues to exist but retains no
    /// messages.
    fn end_consumer(&mut self, connection: usize, id: u64) {
        let Some((topic, subscription)) = self.consumers.remove(&(connection, id)) else {
            return;
        };
        let consumers = self
            .topics
            .get_mut(topic)
            .and_then(|topic| topic.subscriptions.get_mut(subscription))
            .map(|subscription| &mut subscription.consumers);
        let Some(consumers) = consumers else {
            return;
        };
        let waiting = &mut self.waiting;
        consumers.retain(|consumer| {
            let stays = (consumer.connection, consumer.id) != (connection, id);
            if !stays {
                *waiting -= consumer.waiting.iter().map(|it| it.2.len()).sum::<usize>();
            }
            stays
        });
    }
}

impl BaselineBrokerConsumerState {
    fn deliver(
        &mut self,
        outputs: &mut ConnectionOutputBuffers,
        (ledger, entry): (u64, u64),
        messages: u32,
        bytes: &[u8],
    ) {
        self.permits -= i64::from(messages);
        if let Some(out) = outputs.of(self.connection) {
            let head = MessageHead {
                consumer_id: self.id,
                ledger,
                entry,
                partition: -1,
                redelivery_count: 0,
                ack_set: &[],
                consumer_epoch: None,
                permits: messages,
            };
            encode::message_head(out, &head, bytes.len());
            out.extend_from_slice(bytes);
        }
    }
}
