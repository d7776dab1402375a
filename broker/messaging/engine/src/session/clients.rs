//! Opening and closing of a session's producers and consumers, with the checks of PRODUCER and SUBSCRIBE.

use std::collections::BTreeMap;

use super::revocation::AuthorizedTopicAccess;
use super::{
    ClientRequestRejection, ProducerOrConsumerLifecycleStage, ProducerOrConsumerSlot, Session,
    memory,
};
use crate::access::authorization::Operation;
use crate::base::error_code;
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::{
    AccessMode, KeySharedMeta, MAX_NAME, OpenConsumer, OpenProducer, SchemaCheckState, SubType,
    TopicCommand, is_reserved_subscription,
};
use crate::metadata::PartitionNameCheckResult;
use crate::name::{TopicDomain, TopicName};
use crate::schema::Schema;
use crate::wire::reply;
use vela_codec::Frame;
use vela_proto::{self as proto, ServerError};
use vela_selector::JmsMessageFilter;

/// The beginning of the names under which `vela-client copy` reads a topic.
const COPY_PREFIX: &str = "vela-copy-";

/// Schema type of a consumer that takes whatever schema the topic has.
const AUTO_CONSUME: i32 = proto::schema::Type::AutoConsume as i32;
/// Largest metadata of a producer, in bytes. It is kept while the producer is connected.
const MAX_PRODUCER_METADATA: usize = 8 << 10;
/// Largest properties of a subscription, in bytes.
const MAX_PROPERTIES: usize = 64 << 10;

impl Session {
    /// The checks that PRODUCER and SUBSCRIBE share. Returns the topic and whether it may be created.
    fn check_topic(
        &self,
        cx: &EngineContext,
        text: &str,
    ) -> Result<(TopicName, bool), ClientRequestRejection> {
        let name = TopicName::parse_public(text)
            .map_err(|e| (ServerError::InvalidTopicName, e.to_string()))?;
        if !cx.metadata.has_namespace(name.namespace()) {
            let text = format!(
                "Namespace {} of topic {name} is not served here; create it or look the topic up again",
                name.namespace()
            );
            return Err((error_code::TEMPORARY, text));
        }
        let (served, kind, setting) = match name.domain() {
            TopicDomain::Persistent => (
                cx.settings.enable_persistent_topics,
                "Persistent",
                "enablePersistentTopics",
            ),
            TopicDomain::NonPersistent => (
                cx.settings.enable_non_persistent_topics,
                "Non-persistent",
                "enableNonPersistentTopics",
            ),
        };
        if !served {
            let text = format!("{kind} topics are not served here, {setting} is false: {name}");
            return not_allowed(text);
        }
        let auto = cx.auto_creation(&name).allowed && !text.ends_with(char::is_whitespace);
        match cx.metadata.check_partition(&name) {
            PartitionNameCheckResult::Plain => Ok((name, auto)),
            PartitionNameCheckResult::Partition => Ok((name, true)),
            // The partition is still being added. Accept the request, because the shard holds it
            // until the partition exists.
            check
                if check.is_unlisted()
                    && cx.cluster.is_some()
                    && cx.metadata.closed(&name).is_some() =>
            {
                Ok((name, true))
            }
            check => Err(check.refusal(&name, auto)),
        }
    }

    /// May the connection have one more producer or consumer?
    fn check_clients(&self, cx: &EngineContext) -> Result<(), ClientRequestRejection> {
        let limit = cx.settings.max_clients_per_connection as usize;
        let clients = self.producers.len() + self.consumers.len();
        if limit == 0 || clients < limit {
            return Ok(());
        }
        not_allowed(format!(
            "The connection has {clients} producers and consumers, maxClientsPerConnection is {limit}: close some, or open another connection"
        ))
    }

    /// After a temporary SEND_ERROR the Java client repeats PRODUCER on the same connection without closing the producer, and
    /// resends in order. That needs a new producer, because the old one stores nothing more.
    fn drop_failed_producer(&mut self, cx: &mut EngineContext, id: u64) {
        if let Some(old) = self.producers.get(&id)
            && old.failed
            && matches!(old.state, ProducerOrConsumerLifecycleStage::Open(_))
        {
            let (client, request_id) = (self.client_ref(old, id), None);
            cx.post_to_topic(
                old.route,
                TopicCommand::CloseProducer { client, request_id },
            );
            self.producers.remove(&id);
        }
    }

    /// Handles a PRODUCER command: validates it and forwards it to the topic.
    pub(super) fn open_producer(
        &mut self,
        cx: &mut EngineContext,
        producer: proto::CommandProducer,
        frame: Frame,
        now: Now,
    ) {
        let (id, request_id) = (producer.producer_id, producer.request_id);
        self.drop_failed_producer(cx, id);
        match self.producers.get(&id).map(|client| &client.state) {
            Some(ProducerOrConsumerLifecycleStage::Closing) => {
                self.conn.held_frame = Some(Box::new(frame));
                return;
            }
            Some(ProducerOrConsumerLifecycleStage::Opening) => {
                let text = format!("Producer {id} is still being created on this connection");
                return self
                    .conn
                    .send_error(cx, request_id, error_code::TEMPORARY, text);
            }
            Some(ProducerOrConsumerLifecycleStage::Open(open)) => {
                let answer = open.producer_success(request_id);
                return self.answer_producer(cx, id, answer);
            }
            None => {}
        }
        let sent_name = producer.exact.as_ref();
        let sent_name = sent_name.and_then(|exact| exact.strings().producer_name.clone());
        let open = self.read_producer(cx, producer, now);
        let (open, charge) = match open.and_then(|open| memory::of_producer(cx, open)) {
            Ok(admitted) => admitted,
            Err((error, message)) => return self.conn.send_error(cx, request_id, error, message),
        };
        let client = self.next_client(id);
        if let Some(closed) = self.closed_by_broker.get_mut(&id) {
            closed.open_again = true;
        }
        let operation = match open.replicator {
            Some(_) => Operation::Replicate,
            None => Operation::Produce,
        };
        let known = ProducerOrConsumerSlot {
            sent_name,
            authorized: AuthorizedTopicAccess::keep(cx, operation, &open.topic, None, request_id),
            ..ProducerOrConsumerSlot::opening(cx, client, &open.topic, charge)
        };
        let route = known.route;
        self.producers.insert(id, Box::new(known));
        cx.post_to_topic(route, TopicCommand::OpenProducer { client, open });
    }

    /// Checks a PRODUCER and extracts the fields that the topic needs.
    fn read_producer(
        &self,
        cx: &EngineContext,
        producer: proto::CommandProducer,
        now: Now,
    ) -> Result<OpenProducer, ClientRequestRejection> {
        let closed = self.closed_by_broker.get(&producer.producer_id);
        if closed.is_some_and(|it| it.is_fenced) {
            let (error, text) = error_code::BATCH_IN_TRANSACTION;
            return Err((error, format!("Topic {}: {text}", producer.topic)));
        }
        let (topic, create) = self.check_topic(cx, &producer.topic)?;
        self.check_clients(cx)?;
        check_producer(&producer)?;
        let schema = open_schema(self, cx, &topic, producer.schema.as_ref())?;
        check_name("Producer", producer.producer_name.as_deref())?;
        let replicator = self.conn.peer.replicator_of(&producer, &topic)?;
        let initial = producer.initial_subscription_name;
        check_name("Initial subscription", initial.as_deref())?;
        let initial_subscription = initial.filter(|name| !name.is_empty());
        if initial_subscription.is_some() && !cx.auto_subscriptions(&topic) {
            let text = "The initial subscription may not be created: allowAutoSubscriptionCreation is false";
            return not_allowed(text);
        }
        let metadata = producer.metadata.into_iter();
        Ok(OpenProducer {
            topic,
            request_id: producer.request_id,
            renumbers: self.conn.peer.is_cpp()
                && producer.producer_name.is_some()
                && producer.user_provided_producer_name == Some(false),
            may_repeat_ids: self.conn.peer.is_cpp()
                && producer.epoch > Some(0)
                && producer.user_provided_producer_name != Some(false),
            may_restart_ids: !self.conn.peer.is_official() && !self.conn.peer.is_vela(),
            delays_late: self.conn.peer.is_go(),
            is_brittle: self.conn.peer.brittle,
            name: producer.producer_name,
            epoch: producer.epoch.unwrap_or(0),
            access: match producer.producer_access_mode {
                Some(1) => AccessMode::Exclusive,
                Some(2) => AccessMode::WaitForExclusive,
                Some(3) => AccessMode::ExclusiveWithFencing,
                _ => AccessMode::Shared,
            },
            topic_epoch: producer.topic_epoch,
            // A replicator forwards messages that others have encrypted. A topic that requires encryption checks each
            // entry.
            encrypted: producer.encrypted.unwrap_or(false) || replicator.is_some(),
            user_named: producer.user_provided_producer_name.unwrap_or(true),
            metadata: metadata.map(|pair| (pair.key, pair.value)).collect(),
            address: self.conn.peer.address.to_string(),
            asked_ms: now.wall_ms,
            create,
            initial_subscription,
            schema,
            replicator,
        })
    }

    pub(super) fn close_producer(
        &mut self,
        cx: &mut EngineContext,
        close: &proto::CommandCloseProducer,
    ) {
        let (id, request_id) = (close.producer_id, Some(close.request_id));
        let known = self.producers.get_mut(&id);
        let Some((route, client)) = known.and_then(|c| c.begin_close(self.conn.me, id)) else {
            return self.conn.send(cx, &reply::success(close.request_id));
        };
        cx.post_to_topic(route, TopicCommand::CloseProducer { client, request_id });
    }

    /// Handles a SUBSCRIBE command: validates it and forwards it to the topic.
    pub(super) fn open_consumer(
        &mut self,
        cx: &mut EngineContext,
        subscribe: proto::CommandSubscribe,
        frame: Frame,
    ) {
        let (id, request_id) = (subscribe.consumer_id, subscribe.request_id);
        match self.consumers.get(&id).map(|client| &client.state) {
            Some(ProducerOrConsumerLifecycleStage::Closing) => {
                self.conn.held_frame = Some(Box::new(frame));
                return;
            }
            Some(ProducerOrConsumerLifecycleStage::Opening) => {
                let text = format!("Consumer {id} is still being created on this connection");
                return self
                    .conn
                    .send_error(cx, request_id, error_code::TEMPORARY, text);
            }
            Some(ProducerOrConsumerLifecycleStage::Open(_)) => {
                return self.conn.send(cx, &reply::success(request_id));
            }
            None => {}
        }
        let Some(sub_type) = sub_type(&subscribe) else {
            return self.conn.protocol_error(cx);
        };
        let open = self.read_subscribe(cx, subscribe, sub_type);
        let (open, charge) = match open.and_then(|open| memory::of_consumer(cx, open)) {
            Ok(admitted) => admitted,
            Err(failure) => return self.refuse_consumer(cx, id, request_id, failure),
        };
        let client = self.next_client(id);
        let (operation, subscription) = (Operation::UseSubscription, Some(&*open.subscription));
        let known = ProducerOrConsumerSlot {
            authorized: AuthorizedTopicAccess::keep(
                cx,
                operation,
                &open.topic,
                subscription,
                request_id,
            ),
            ..ProducerOrConsumerSlot::opening(cx, client, &open.topic, charge)
        };
        let route = known.route;
        self.consumers.insert(id, Box::new(known));
        cx.post_to_topic(route, TopicCommand::OpenConsumer { client, open });
    }

    /// Checks a SUBSCRIBE and extracts the fields that the topic needs.
    fn read_subscribe(
        &self,
        cx: &EngineContext,
        subscribe: proto::CommandSubscribe,
        sub_type: SubType,
    ) -> Result<OpenConsumer, ClientRequestRejection> {
        let (topic, create_topic) = self.check_topic(cx, &subscribe.topic)?;
        let is_pump = self.conn.is_replication_sender();
        if !is_pump {
            self.check_clients(cx)?;
            check_subscribe(cx, &subscribe, topic.domain())?;
        }
        let schema = subscribe.schema.as_ref();
        let any_schema = schema.is_some_and(|schema| schema.r#type == AUTO_CONSUME);
        let schema = open_schema(self, cx, &topic, schema.filter(|_| !any_schema))?;
        let create_subscription = cx.auto_subscriptions(&topic);
        let properties = subscribe.subscription_properties.into_iter();
        // The metadata size limit counts only key and value bytes, so a frame full of empty pairs
        // would pass it. Collecting into a map merges such duplicates.
        let metadata = subscribe.metadata.into_iter();
        let metadata = BTreeMap::from_iter(metadata.map(|pair| (pair.key, pair.value)));
        let earliest = proto::command_subscribe::InitialPosition::Earliest as i32;
        Ok(OpenConsumer {
            topic,
            request_id: subscribe.request_id,
            sub_type,
            key_shared: subscribe.key_shared_meta.map(key_shared_meta),
            reads_entries: subscribe.durable == Some(false)
                && subscribe.subscription.starts_with(COPY_PREFIX),
            subscription: subscribe.subscription,
            name: subscribe.consumer_name.unwrap_or_default(),
            priority: subscribe.priority_level.unwrap_or(0),
            durable: subscribe.durable.unwrap_or(true),
            start: subscribe.start_message_id.as_ref().map(reply::position),
            rollback_seconds: subscribe.start_message_rollback_duration_sec.unwrap_or(0),
            earliest: subscribe.initial_position == Some(earliest),
            create_topic: create_topic
                && !is_pump
                && subscribe.force_topic_creation.unwrap_or(true),
            create_subscription,
            properties: properties.map(|pair| (pair.key, pair.value)).collect(),
            epoch: subscribe.consumer_epoch,
            metadata: metadata.into_iter().collect(),
            address: self.conn.peer.address.to_string(),
            siblings: u32::try_from(self.consumers.len()).unwrap_or(u32::MAX),
            version: self.conn.peer.version,
            schema,
            any_schema,
            read_compacted: subscribe.read_compacted == Some(true),
            skips_lower_ids: self.conn.peer.is_go(),
            returns_whole_batches: self.conn.peer.is_cpp() || self.conn.peer.is_go(),
            expires_chunks: self.conn.peer.is_official(),
            drops_passed_chunks: !(self.conn.peer.is_cpp() || self.conn.peer.is_go()),
            reader_acknowledges: self.conn.peer.is_official() || self.conn.peer.is_vela(),
            replicate: subscribe.replicate_subscription_state == Some(true),
            is_pump,
        })
    }

    pub(super) fn close_consumer(
        &mut self,
        cx: &mut EngineContext,
        close: &proto::CommandCloseConsumer,
    ) {
        let (id, request_id) = (close.consumer_id, Some(close.request_id));
        let known = self.consumers.get_mut(&id);
        let Some((route, client)) = known.and_then(|c| c.begin_close(self.conn.me, id)) else {
            return self.conn.send(cx, &reply::success(close.request_id));
        };
        cx.post_to_topic(
            route,
            TopicCommand::CloseConsumer {
                client,
                request_id,
                is_lost: false,
            },
        );
    }
}

fn key_shared_meta(meta: proto::KeySharedMeta) -> KeySharedMeta {
    let ranges = meta.hash_ranges.iter();
    KeySharedMeta {
        sticky: meta.key_shared_mode == proto::KeySharedMode::Sticky as i32,
        allow_out_of_order: meta.allow_out_of_order_delivery.unwrap_or(false),
        buckets: meta.entry_bucket_dispatch(),
        ranges: ranges.map(|range| (range.start, range.end)).collect(),
    }
}

fn not_allowed<T>(text: impl Into<String>) -> Result<T, ClientRequestRejection> {
    Err((ServerError::NotAllowedError, text.into()))
}

/// Returns the memory used by a list of key-value pairs, in bytes.
fn memory_of(pairs: &[proto::KeyValue]) -> usize {
    let size = |pair: &proto::KeyValue| pair.key.len() + pair.value.len() + size_of_val(pair);
    pairs.iter().map(size).sum()
}

pub(super) fn check_name(what: &str, name: Option<&str>) -> Result<(), ClientRequestRejection> {
    match name.map_or(0, str::len) {
        0..=MAX_NAME => Ok(()),
        len => not_allowed(format!(
            "{what} name is {len} bytes; the limit is {MAX_NAME}. Use a shorter one"
        )),
    }
}

fn check_producer(producer: &proto::CommandProducer) -> Result<(), ClientRequestRejection> {
    let size = memory_of(&producer.metadata);
    if size > MAX_PRODUCER_METADATA {
        let text =
            format!("Producer metadata takes {size} bytes; the limit is {MAX_PRODUCER_METADATA}");
        return Err((ServerError::NotAllowedError, text));
    }
    if let Some(epoch) = producer.topic_epoch
        && i64::try_from(epoch).is_err()
    {
        return not_allowed(format!(
            "Topic epoch {epoch} is invalid: epochs must be below 2^63"
        ));
    }
    Ok(())
}

/// The type a SUBSCRIBE asks for; `None` if there is no such type.
fn sub_type(subscribe: &proto::CommandSubscribe) -> Option<SubType> {
    use proto::command_subscribe::SubType as Requested;
    Some(match Requested::try_from(subscribe.sub_type).ok()? {
        Requested::Exclusive => SubType::Exclusive,
        Requested::Shared => SubType::Shared,
        Requested::Failover => SubType::Failover,
        Requested::KeyShared => SubType::KeyShared,
    })
}

fn check_subscribe(
    cx: &EngineContext,
    subscribe: &proto::CommandSubscribe,
    domain: TopicDomain,
) -> Result<(), ClientRequestRejection> {
    use proto::command_subscribe::SubType;
    let metadata = subscribe.metadata.iter();
    let size: usize = metadata.clone().map(|p| p.key.len() + p.value.len()).sum();
    let selectors = metadata.map(|p| JmsMessageFilter::selector_bytes(&p.key, &p.value));
    let size = size - selectors.max().unwrap_or(0);
    let limit = cx.settings.max_consumer_metadata_size as usize;
    if size > limit {
        return not_allowed(format!(
            "Consumer metadata is {size} bytes, maxConsumerMetadataSize is {limit}. A selector of up to {} bytes does not count",
            vela_selector::LENGTH_MAX
        ));
    }
    check_name("Subscription", Some(&subscribe.subscription))?;
    check_name("Consumer", subscribe.consumer_name.as_deref())?;
    let size = memory_of(&subscribe.subscription_properties);
    if size > MAX_PROPERTIES {
        return not_allowed(format!(
            "Subscription properties take {size} bytes; the limit is {MAX_PROPERTIES}"
        ));
    }
    let name = &subscribe.subscription;
    if is_reserved_subscription(name) {
        return Err((
            ServerError::ProducerBusy,
            format!("'{name}' cannot be a subscription name: it is blank or reserved"),
        ));
    }
    if subscribe.read_compacted == Some(true) && domain == TopicDomain::NonPersistent {
        return not_allowed("readCompacted is for persistent topics only");
    }
    let sub_type = subscribe.sub_type;
    let single = sub_type == SubType::Exclusive as i32 || sub_type == SubType::Failover as i32;
    if subscribe.read_compacted == Some(true) && !single {
        return not_allowed("readCompacted needs an Exclusive or Failover subscription");
    }
    Ok(())
}

/// Converts and checks the schema that a PRODUCER or SUBSCRIBE command carries.
fn open_schema(
    session: &Session,
    cx: &EngineContext,
    topic: &TopicName,
    schema: Option<&proto::Schema>,
) -> Result<SchemaCheckState, ClientRequestRejection> {
    match schema.map(Schema::from_wire) {
        None => Ok(SchemaCheckState::Absent),
        Some(Ok(schema)) => Ok(SchemaCheckState::Given {
            schema,
            denial: super::schemas::denial(session, cx, topic),
        }),
        Some(Err(error)) => Err((ServerError::IncompatibleSchema, error.to_string())),
    }
}
