//! A scripted client: sends one command at a time and checks the response.

pub mod say;
pub mod transactions;

use vela_codec::entry;
use vela_engine::CoreId;
use vela_proto::command_subscribe::SubType;
use vela_proto::{self as proto, BaseCommand, base_command::Type};

use super::{IncomingFrame, SimulatedConnectionHandle, World};

/// The simulated brokers as a [`ScriptedClient`] sees them: a single broker or a whole cluster.
pub trait ClientNetwork {
    /// Sends bytes on a connection, without running the brokers.
    fn feed(&mut self, peer: SimulatedConnectionHandle, bytes: &[u8]);
    /// Removes and returns the frames that have arrived on a connection.
    fn take(&mut self, peer: SimulatedConnectionHandle) -> Vec<IncomingFrame>;
    /// Runs the brokers until their only remaining work waits for a timer or for the test.
    fn run_until_idle(&mut self);
    /// The client's wall clock, in milliseconds since the Unix epoch.
    fn wall_ms(&self) -> u64;
}

/// A message as a consumer sees it.
#[derive(Clone, Debug, PartialEq)]
pub struct DeliveredTestMessage {
    pub consumer: u64,
    pub ledger: u64,
    pub entry: u64,
    pub redelivery_count: u32,
    pub ack_set: Vec<i64>,
    pub permits: Option<u32>,
    pub epoch: Option<u64>,
    pub payload: Vec<u8>,
    /// `num_messages_in_batch`.
    pub batch: Option<i32>,
}

impl DeliveredTestMessage {
    /// Reads a MESSAGE and checks its checksum.
    pub fn from(incoming: &IncomingFrame) -> Option<DeliveredTestMessage> {
        let message = incoming.command.message.as_ref()?;
        let entry = entry::Entry::parse(&incoming.rest).unwrap();
        entry.verify_checksum().unwrap();
        let metadata = entry.decode_metadata().unwrap();
        Some(DeliveredTestMessage {
            consumer: message.consumer_id,
            ledger: message.message_id.ledger_id,
            entry: message.message_id.entry_id,
            redelivery_count: message.redelivery_count.unwrap_or(0),
            ack_set: message.ack_set.clone(),
            permits: message.message_permits,
            epoch: message.consumer_epoch,
            payload: entry.payload.to_vec(),
            batch: metadata.num_messages_in_batch,
        })
    }

    pub fn id(&self) -> proto::MessageIdData {
        say::id(self.ledger, self.entry)
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.payload).into_owned()
    }
}

/// A client with one connection.
#[derive(Clone, Debug)]
pub struct ScriptedClient {
    pub peer: SimulatedConnectionHandle,
    next_request: u64,
    /// Frames that were received and that the test has not taken yet.
    pub inbox: Vec<IncomingFrame>,
}

impl ScriptedClient {
    /// A connection that has sent nothing yet.
    pub fn open(world: &mut World, core: CoreId) -> ScriptedClient {
        ScriptedClient::of(world.open(core))
    }

    /// Wraps an existing connection that has sent nothing yet.
    pub fn of(peer: SimulatedConnectionHandle) -> ScriptedClient {
        ScriptedClient {
            peer,
            next_request: 1,
            inbox: Vec::new(),
        }
    }

    /// Connects to a core and completes the CONNECT handshake.
    pub fn connect(world: &mut World, core: CoreId) -> ScriptedClient {
        ScriptedClient::connect_as(world, core, "test")
    }

    /// Connects with this client version.
    pub fn connect_as(world: &mut World, core: CoreId, version: &str) -> ScriptedClient {
        ScriptedClient::connect_with(world, core, &say::connect_as(version))
    }

    /// The next request id.
    pub fn request(&mut self) -> u64 {
        self.next_request += 1;
        self.next_request
    }

    /// Sends a command and does not wait.
    pub fn say(&self, world: &mut impl ClientNetwork, command: &BaseCommand) {
        world.feed(self.peer, &say::bytes(command));
    }

    /// Collects the frames that have arrived.
    pub fn listen(&mut self, world: &mut impl ClientNetwork) {
        self.inbox.extend(world.take(self.peer));
    }

    /// Runs until idle, then removes and returns the first frame of this type from anywhere in the
    /// inbox.
    pub fn expect(&mut self, world: &mut impl ClientNetwork, kind: Type) -> IncomingFrame {
        self.settle(world);
        match self
            .inbox
            .iter()
            .position(|i| i.command.r#type == kind as i32)
        {
            Some(at) => self.inbox.remove(at),
            None => panic!("no {kind:?} among {:?}", self.kinds()),
        }
    }

    /// Runs until idle, then removes and returns the first frame in the inbox.
    pub fn next(&mut self, world: &mut impl ClientNetwork) -> IncomingFrame {
        self.settle(world);
        assert!(!self.inbox.is_empty(), "nothing was received");
        self.inbox.remove(0)
    }

    /// Returns the command types of the frames in the inbox.
    pub fn kinds(&self) -> Vec<Type> {
        self.inbox
            .iter()
            .map(|i| Type::try_from(i.command.r#type).unwrap())
            .collect()
    }

    /// Checks that no further frame arrives.
    pub fn expect_silence(&mut self, world: &mut impl ClientNetwork) {
        self.settle(world);
        assert!(self.inbox.is_empty(), "unexpected: {:?}", self.inbox);
    }

    /// Asserts that the request was answered with SUCCESS.
    pub fn success(&mut self, world: &mut impl ClientNetwork, request_id: u64) {
        let answer = self.expect(world, Type::Success);
        assert_eq!(answer.command.success.unwrap().request_id, request_id);
    }

    /// Opens a producer; returns its name.
    pub fn producer(&mut self, world: &mut impl ClientNetwork, topic: &str, id: u64) -> String {
        let request_id = self.request();
        self.say(world, &say::producer(topic, id, request_id, None));
        let answer = self.producer_success(world);
        assert_eq!(answer.request_id, request_id);
        answer.producer_name
    }

    /// Sends a message and does not wait.
    pub fn send(
        &self,
        world: &mut impl ClientNetwork,
        producer: u64,
        sequence_id: u64,
        text: &str,
    ) {
        let time = world.wall_ms();
        world.feed(
            self.peer,
            &say::send(producer, sequence_id, None, time, text.as_bytes()),
        );
    }

    /// Sends a batch and does not wait.
    pub fn send_batch(
        &self,
        world: &mut impl ClientNetwork,
        producer: u64,
        sequence_id: u64,
        count: i32,
        text: &str,
    ) {
        let time = world.wall_ms();
        world.feed(
            self.peer,
            &say::send(producer, sequence_id, Some(count), time, text.as_bytes()),
        );
    }

    /// Returns the sequence id, ledger id and entry id of the next SEND_RECEIPT.
    pub fn receipt(&mut self, world: &mut impl ClientNetwork) -> (u64, u64, u64) {
        let receipt = self
            .expect(world, Type::SendReceipt)
            .command
            .send_receipt
            .unwrap();
        let id = receipt.message_id.unwrap();
        (receipt.sequence_id, id.ledger_id, id.entry_id)
    }

    /// Subscribes from the earliest message on.
    pub fn subscribe(
        &mut self,
        world: &mut impl ClientNetwork,
        topic: &str,
        subscription: &str,
        shared: bool,
        id: u64,
    ) {
        let subscribe = say::subscribe(topic, subscription, shared, id, self.request());
        self.subscribe_with(world, subscribe);
    }

    pub fn flow(&self, world: &mut impl ClientNetwork, consumer: u64, permits: u32) {
        self.say(world, &say::flow(consumer, permits));
    }

    /// Removes and returns all received messages, in order. Other frames stay in the inbox.
    pub fn messages(&mut self, world: &mut impl ClientNetwork) -> Vec<DeliveredTestMessage> {
        self.settle(world);
        let (messages, rest) = std::mem::take(&mut self.inbox)
            .into_iter()
            .partition(|i| i.command.message.is_some());
        self.inbox = rest;
        messages
            .iter()
            .filter_map(DeliveredTestMessage::from)
            .collect()
    }

    /// Removes all received messages and returns their payloads.
    pub fn texts(&mut self, world: &mut impl ClientNetwork) -> Vec<String> {
        self.messages(world)
            .iter()
            .map(DeliveredTestMessage::text)
            .collect()
    }

    /// Sends an ACK with a request id and checks that it succeeds.
    pub fn ack(
        &mut self,
        world: &mut impl ClientNetwork,
        consumer: u64,
        ids: Vec<proto::MessageIdData>,
        cumulative: bool,
    ) {
        let request_id = self.request();
        self.say(
            world,
            &say::ack(consumer, ids, cumulative, Some(request_id)),
        );
        let answer = self.ack_response(world);
        assert_eq!((answer.request_id, answer.error), (Some(request_id), None));
    }

    /// Expects an ERROR for the request, and returns its code and text.
    pub fn error(
        &mut self,
        world: &mut impl ClientNetwork,
        request_id: u64,
    ) -> (proto::ServerError, String) {
        let error = self.expect(world, Type::Error).command.error.unwrap();
        assert_eq!(error.request_id, request_id);
        (
            proto::ServerError::try_from(error.error).unwrap(),
            error.message,
        )
    }

    /// Checks the code of a request's ERROR, and returns its text.
    #[track_caller]
    pub fn expect_error(
        &mut self,
        world: &mut impl ClientNetwork,
        request_id: u64,
        code: proto::ServerError,
    ) -> String {
        let (error, text) = self.error(world, request_id);
        assert_eq!(error, code, "{text}");
        text
    }

    /// Connects to a core with this CONNECT command.
    pub fn connect_with(world: &mut World, core: CoreId, connect: &BaseCommand) -> ScriptedClient {
        let mut client = ScriptedClient::open(world, core);
        client.say(world, connect);
        client.expect(world, Type::Connected);
        client
    }

    /// Connects to a core and opens producer 1 on the topic.
    pub fn producing(world: &mut World, core: CoreId, topic: &str) -> ScriptedClient {
        let mut client = ScriptedClient::connect(world, core);
        client.producer(world, topic, 1);
        client
    }

    /// Runs the world until it is idle, and collects the frames that have arrived.
    pub fn settle(&mut self, world: &mut impl ClientNetwork) {
        world.run_until_idle();
        self.listen(world);
    }

    /// Like [`ScriptedClient::settle`]; returns the kinds of all frames in the inbox.
    pub fn settled_kinds(&mut self, world: &mut impl ClientNetwork) -> Vec<Type> {
        self.settle(world);
        self.kinds()
    }

    /// Drops the frames that have arrived.
    pub fn discard(&mut self, world: &mut impl ClientNetwork) {
        self.listen(world);
        self.inbox.clear();
    }

    /// Sends the command that `build` makes from a new request id, and expects its SUCCESS.
    pub fn call(&mut self, world: &mut impl ClientNetwork, build: impl FnOnce(u64) -> BaseCommand) {
        let request_id = self.request();
        self.say(world, &build(request_id));
        self.success(world, request_id);
    }

    pub fn close_producer(&mut self, world: &mut impl ClientNetwork, id: u64) {
        self.call(world, |request| say::close_producer(id, request));
    }

    pub fn close_consumer(&mut self, world: &mut impl ClientNetwork, id: u64) {
        self.call(world, |request| say::close_consumer(id, request));
    }

    /// Sends a message and returns its receipt: sequence id, ledger, entry.
    pub fn publish(
        &mut self,
        world: &mut impl ClientNetwork,
        producer: u64,
        sequence_id: u64,
        text: &str,
    ) -> (u64, u64, u64) {
        self.send(world, producer, sequence_id, text);
        self.receipt(world)
    }

    /// Sends the same text as producer 1 with each of these sequence ids, and does not wait.
    pub fn send_many(
        &self,
        world: &mut impl ClientNetwork,
        sequence_ids: std::ops::Range<u64>,
        text: &str,
    ) {
        sequence_ids.for_each(|sequence_id| self.send(world, 1, sequence_id, text));
    }

    /// Like [`ScriptedClient::send_many`], but waits for the receipt of each message.
    pub fn publish_many(
        &mut self,
        world: &mut impl ClientNetwork,
        sequence_ids: std::ops::Range<u64>,
        text: &str,
    ) {
        for sequence_id in sequence_ids {
            self.publish(world, 1, sequence_id, text);
        }
    }

    /// Publishes a message with a partition key as producer 1, and returns its receipt.
    pub fn publish_keyed(
        &mut self,
        world: &mut impl ClientNetwork,
        sequence_id: u64,
        key: &str,
        text: &str,
    ) -> (u64, u64, u64) {
        let time = world.wall_ms();
        let frame = say::send_keyed(1, sequence_id, None, time, Some(key), text.as_bytes());
        world.feed(self.peer, &frame);
        self.receipt(world)
    }

    /// Sends a message with this metadata as producer 1, and does not wait.
    pub fn send_metadata(
        &self,
        world: &mut impl ClientNetwork,
        metadata: proto::MessageMetadata,
        payload: &[u8],
    ) {
        world.feed(self.peer, &say::send_metadata(1, metadata, payload));
    }

    /// Sends SUBSCRIBE and does not wait.
    pub fn send_subscribe(
        &self,
        world: &mut impl ClientNetwork,
        subscribe: proto::CommandSubscribe,
    ) {
        self.say(world, &say::subscribe_command(subscribe));
    }

    /// Sends SUBSCRIBE and expects its SUCCESS.
    pub fn subscribe_with(
        &mut self,
        world: &mut impl ClientNetwork,
        subscribe: proto::CommandSubscribe,
    ) {
        let request_id = subscribe.request_id;
        self.send_subscribe(world, subscribe);
        self.success(world, request_id);
    }

    /// Adds a named consumer to the subscription `s`.
    pub fn join(
        &mut self,
        world: &mut impl ClientNetwork,
        topic: &str,
        kind: SubType,
        id: u64,
        name: &str,
    ) {
        let mut subscribe = say::subscribe(topic, "s", false, id, self.request());
        subscribe.sub_type = kind as i32;
        subscribe.consumer_name = Some(name.into());
        self.subscribe_with(world, subscribe);
    }

    /// Subscribes from the earliest message on, and grants permits.
    pub fn consume(
        &mut self,
        world: &mut impl ClientNetwork,
        topic: &str,
        subscription: &str,
        shared: bool,
        id: u64,
        permits: u32,
    ) {
        self.subscribe(world, topic, subscription, shared, id);
        self.flow(world, id, permits);
    }

    /// Grants permits, and returns [`ScriptedClient::messages`].
    pub fn receive(
        &mut self,
        world: &mut impl ClientNetwork,
        consumer: u64,
        permits: u32,
    ) -> Vec<DeliveredTestMessage> {
        self.flow(world, consumer, permits);
        self.messages(world)
    }

    /// Grants permits, and returns [`ScriptedClient::texts`].
    pub fn receive_texts(
        &mut self,
        world: &mut impl ClientNetwork,
        consumer: u64,
        permits: u32,
    ) -> Vec<String> {
        self.flow(world, consumer, permits);
        self.texts(world)
    }

    /// The consumer id and the payload of each received message.
    pub fn deliveries(&mut self, world: &mut impl ClientNetwork) -> Vec<(u64, String)> {
        let got = self.messages(world);
        got.iter().map(|m| (m.consumer, m.text())).collect()
    }

    /// Acknowledges these messages individually, in one request.
    pub fn ack_all(
        &mut self,
        world: &mut impl ClientNetwork,
        consumer: u64,
        messages: &[DeliveredTestMessage],
    ) {
        self.ack(
            world,
            consumer,
            messages.iter().map(DeliveredTestMessage::id).collect(),
            false,
        );
    }

    pub fn consumer_stats(
        &mut self,
        world: &mut impl ClientNetwork,
        consumer: u64,
    ) -> proto::CommandConsumerStatsResponse {
        let request_id = self.request();
        self.say(world, &say::stats(consumer, request_id));
        let response = self.expect(world, Type::ConsumerStatsResponse).command;
        response.consumer_stats_response.unwrap()
    }

    /// Sends GET_LAST_MESSAGE_ID and returns the response.
    pub fn last_message_id(
        &mut self,
        world: &mut impl ClientNetwork,
        consumer: u64,
        request_id: u64,
    ) -> proto::CommandGetLastMessageIdResponse {
        self.say(world, &say::last_message_id(consumer, request_id));
        let response = self.expect(world, Type::GetLastMessageIdResponse).command;
        response.get_last_message_id_response.unwrap()
    }

    /// Expects and returns the next PRODUCER_SUCCESS.
    pub fn producer_success(
        &mut self,
        world: &mut impl ClientNetwork,
    ) -> proto::CommandProducerSuccess {
        let response = self.expect(world, Type::ProducerSuccess).command;
        response.producer_success.unwrap()
    }

    /// Expects and returns the next SEND_ERROR.
    pub fn send_error(&mut self, world: &mut impl ClientNetwork) -> proto::CommandSendError {
        let response = self.expect(world, Type::SendError).command;
        response.send_error.unwrap()
    }

    /// Expects and returns the next ACK_RESPONSE.
    pub fn ack_response(&mut self, world: &mut impl ClientNetwork) -> proto::CommandAckResponse {
        let response = self.expect(world, Type::AckResponse).command;
        response.ack_response.unwrap()
    }
}
