//! Builds commands and frames. The caller picks the ids.

use bytes::BytesMut;
use vela_codec::{encode, entry};
use vela_proto::{self as proto, BaseCommand, base_command::Type};

pub fn base(kind: Type) -> BaseCommand {
    BaseCommand {
        r#type: kind as i32,
        ..Default::default()
    }
}

pub fn connect() -> BaseCommand {
    connect_as("test")
}

/// Builds a CONNECT with a token, for a client that supports authentication refresh.
pub fn connect_with(token: &str) -> BaseCommand {
    let mut command = connect();
    let connect = command.connect.as_mut().unwrap();
    connect.auth_method_name = Some("token".to_owned());
    connect.auth_data = Some(token.to_owned().into());
    connect
        .feature_flags
        .get_or_insert_default()
        .supports_auth_refresh = Some(true);
    command
}

pub fn connect_as(client_version: &str) -> BaseCommand {
    let connect = proto::CommandConnect {
        client_version: client_version.into(),
        protocol_version: Some(21),
        ..Default::default()
    };
    BaseCommand {
        connect: Some(connect),
        ..base(Type::Connect)
    }
}

pub fn producer(topic: &str, id: u64, request_id: u64, name: Option<&str>) -> BaseCommand {
    let producer = proto::CommandProducer {
        topic: topic.into(),
        producer_id: id,
        request_id,
        producer_name: name.map(Into::into),
        ..Default::default()
    };
    BaseCommand {
        producer: Some(producer),
        ..base(Type::Producer)
    }
}

pub fn close_producer(id: u64, request_id: u64) -> BaseCommand {
    let close = proto::CommandCloseProducer {
        producer_id: id,
        request_id,
        ..Default::default()
    };
    BaseCommand {
        close_producer: Some(close),
        ..base(Type::CloseProducer)
    }
}

pub fn subscribe(
    topic: &str,
    subscription: &str,
    shared: bool,
    id: u64,
    request_id: u64,
) -> proto::CommandSubscribe {
    use proto::command_subscribe::{InitialPosition, SubType};
    proto::CommandSubscribe {
        topic: topic.into(),
        subscription: subscription.into(),
        sub_type: if shared {
            SubType::Shared
        } else {
            SubType::Exclusive
        } as i32,
        consumer_id: id,
        request_id,
        initial_position: Some(InitialPosition::Earliest as i32),
        ..Default::default()
    }
}

/// An Exclusive, non-durable subscription that starts at the earliest message id, as a reader sends it.
pub fn reader(topic: &str, name: &str, consumer: u64, request_id: u64) -> proto::CommandSubscribe {
    proto::CommandSubscribe {
        durable: Some(false),
        start_message_id: Some(id(u64::MAX, u64::MAX)),
        ..subscribe(topic, name, false, consumer, request_id)
    }
}

pub fn subscribe_command(subscribe: proto::CommandSubscribe) -> BaseCommand {
    BaseCommand {
        subscribe: Some(subscribe),
        ..base(Type::Subscribe)
    }
}

pub fn close_consumer(id: u64, request_id: u64) -> BaseCommand {
    let close = proto::CommandCloseConsumer {
        consumer_id: id,
        request_id,
        ..Default::default()
    };
    BaseCommand {
        close_consumer: Some(close),
        ..base(Type::CloseConsumer)
    }
}

pub fn flow(id: u64, permits: u32) -> BaseCommand {
    BaseCommand {
        flow: Some(proto::CommandFlow {
            consumer_id: id,
            message_permits: permits,
        }),
        ..base(Type::Flow)
    }
}

pub fn id(ledger: u64, entry: u64) -> proto::MessageIdData {
    proto::MessageIdData {
        ledger_id: ledger,
        entry_id: entry,
        ..Default::default()
    }
}

pub fn ack(
    consumer: u64,
    ids: Vec<proto::MessageIdData>,
    cumulative: bool,
    request_id: Option<u64>,
) -> BaseCommand {
    use proto::command_ack::AckType;
    let ack = proto::CommandAck {
        consumer_id: consumer,
        ack_type: if cumulative {
            AckType::Cumulative
        } else {
            AckType::Individual
        } as i32,
        message_id: ids,
        request_id,
        ..Default::default()
    };
    BaseCommand {
        ack: Some(ack),
        ..base(Type::Ack)
    }
}

pub fn redeliver(consumer: u64, ids: Vec<proto::MessageIdData>, epoch: Option<u64>) -> BaseCommand {
    let redeliver = proto::CommandRedeliverUnacknowledgedMessages {
        consumer_id: consumer,
        message_ids: ids,
        consumer_epoch: epoch,
    };
    BaseCommand {
        redeliver_unacknowledged_messages: Some(redeliver),
        ..base(Type::RedeliverUnacknowledgedMessages)
    }
}

pub fn unsubscribe(consumer: u64, request_id: u64, force: bool) -> BaseCommand {
    let unsubscribe = proto::CommandUnsubscribe {
        consumer_id: consumer,
        request_id,
        force: Some(force),
    };
    BaseCommand {
        unsubscribe: Some(unsubscribe),
        ..base(Type::Unsubscribe)
    }
}

pub fn seek_id(consumer: u64, request_id: u64, id: proto::MessageIdData) -> BaseCommand {
    let seek = proto::CommandSeek {
        consumer_id: consumer,
        request_id,
        message_id: Some(id),
        message_publish_time: None,
    };
    BaseCommand {
        seek: Some(seek),
        ..base(Type::Seek)
    }
}

pub fn seek_time(consumer: u64, request_id: u64, time: u64) -> BaseCommand {
    let seek = proto::CommandSeek {
        consumer_id: consumer,
        request_id,
        message_id: None,
        message_publish_time: Some(time),
    };
    BaseCommand {
        seek: Some(seek),
        ..base(Type::Seek)
    }
}

pub fn last_message_id(consumer: u64, request_id: u64) -> BaseCommand {
    let request = proto::CommandGetLastMessageId {
        consumer_id: consumer,
        request_id,
    };
    BaseCommand {
        get_last_message_id: Some(request),
        ..base(Type::GetLastMessageId)
    }
}

pub fn stats(consumer: u64, request_id: u64) -> BaseCommand {
    let request = proto::CommandConsumerStats {
        consumer_id: consumer,
        request_id,
    };
    BaseCommand {
        consumer_stats: Some(request),
        ..base(Type::ConsumerStats)
    }
}

pub fn ping() -> BaseCommand {
    BaseCommand {
        ping: Some(proto::CommandPing {}),
        ..base(Type::Ping)
    }
}

pub fn pong() -> BaseCommand {
    BaseCommand {
        pong: Some(proto::CommandPong {}),
        ..base(Type::Pong)
    }
}

/// GET_TOPICS_OF_NAMESPACE for `public/default`, with the options that `change` sets.
pub fn list_topics(
    request_id: u64,
    change: impl FnOnce(&mut proto::CommandGetTopicsOfNamespace),
) -> BaseCommand {
    let mut command = base(Type::GetTopicsOfNamespace);
    let list = command.get_topics_of_namespace.get_or_insert_default();
    list.request_id = request_id;
    list.namespace = "public/default".into();
    change(list);
    command
}

pub fn watch(
    request_id: u64,
    id: u64,
    namespace: &str,
    pattern: &str,
    hash: Option<&str>,
) -> BaseCommand {
    BaseCommand {
        watch_topic_list: Some(proto::CommandWatchTopicList {
            request_id,
            watcher_id: id,
            namespace: namespace.into(),
            topics_pattern: pattern.into(),
            topics_hash: hash.map(Into::into),
        }),
        ..base(Type::WatchTopicList)
    }
}

pub fn close_watcher(watcher_id: u64, request_id: u64) -> BaseCommand {
    BaseCommand {
        watch_topic_list_close: Some(proto::CommandWatchTopicListClose {
            request_id,
            watcher_id,
        }),
        ..base(Type::WatchTopicListClose)
    }
}

pub fn layout(session_id: u64, topic: &str) -> BaseCommand {
    BaseCommand {
        scalable_topic_lookup: Some(proto::CommandScalableTopicLookup {
            session_id,
            topic: topic.into(),
            create_if_missing: None,
        }),
        ..base(Type::ScalableTopicLookup)
    }
}

/// Builds the command that joins a group of stream consumers of a scalable topic.
pub fn join_group(
    request_id: u64,
    id: u64,
    topic: &str,
    subscription: &str,
    name: &str,
) -> BaseCommand {
    BaseCommand {
        scalable_topic_subscribe: Some(proto::CommandScalableTopicSubscribe {
            request_id,
            topic: topic.into(),
            subscription: subscription.into(),
            consumer_name: name.into(),
            consumer_id: id,
            consumer_type: proto::ScalableConsumerType::Stream as i32,
        }),
        ..base(Type::ScalableTopicSubscribe)
    }
}

/// Builds the Key_Shared metadata for a consumer that shares one segment of a scalable topic with
/// other consumers, and reads the given hash ranges.
pub fn buckets(hash_ranges: Vec<proto::IntRange>) -> proto::KeySharedMeta {
    proto::KeySharedMeta {
        key_shared_mode: proto::KeySharedMode::Sticky as i32,
        hash_ranges,
        entry_bucket_dispatch: Some(true),
        ..Default::default()
    }
}

pub fn partitioned_metadata(topic: &str, request_id: u64, create: Option<bool>) -> BaseCommand {
    let request = proto::CommandPartitionedTopicMetadata {
        topic: topic.into(),
        request_id,
        metadata_auto_creation_enabled: create,
        ..Default::default()
    };
    BaseCommand {
        partition_metadata: Some(request),
        ..base(Type::PartitionedMetadata)
    }
}

pub fn get_or_create_schema(
    topic: &str,
    request_id: u64,
    schema: proto::Schema,
    producer: Option<&str>,
) -> BaseCommand {
    let request = proto::CommandGetOrCreateSchema {
        request_id,
        topic: topic.into(),
        schema,
        producer_name: producer.map(Into::into),
    };
    BaseCommand {
        get_or_create_schema: Some(request),
        ..base(Type::GetOrCreateSchema)
    }
}

/// Builds a complete SEND frame, which is a batch if `batch` is given.
pub fn send(
    producer: u64,
    sequence_id: u64,
    batch: Option<i32>,
    publish_time: u64,
    payload: &[u8],
) -> BytesMut {
    send_keyed(producer, sequence_id, batch, publish_time, None, payload)
}

/// Like [`send`], with a partition key.
pub fn send_keyed(
    producer: u64,
    sequence_id: u64,
    batch: Option<i32>,
    publish_time: u64,
    key: Option<&str>,
    payload: &[u8],
) -> BytesMut {
    let metadata = proto::MessageMetadata {
        producer_name: "p".into(),
        sequence_id,
        publish_time,
        num_messages_in_batch: batch,
        partition_key: key.map(str::to_owned),
        ..Default::default()
    };
    send_metadata(producer, metadata, payload)
}

/// A whole SEND frame with this metadata.
pub fn send_metadata(producer: u64, metadata: proto::MessageMetadata, payload: &[u8]) -> BytesMut {
    let command = proto::CommandSend {
        producer_id: producer,
        sequence_id: metadata.sequence_id,
        num_messages: metadata.num_messages_in_batch,
        ..Default::default()
    };
    send_frame(command, &metadata, payload)
}

/// A whole SEND frame whose command need not agree with its metadata.
pub fn send_frame(
    command: proto::CommandSend,
    metadata: &proto::MessageMetadata,
    payload: &[u8],
) -> BytesMut {
    let mut stored = BytesMut::new();
    entry::write(metadata, payload, &mut stored);
    let mut out = BytesMut::new();
    encode::command_with_rest(
        &BaseCommand {
            send: Some(command),
            ..base(Type::Send)
        },
        stored.len(),
        &mut out,
    );
    out.extend_from_slice(&stored);
    out
}

/// Encodes a command as a frame.
pub fn bytes(command: &BaseCommand) -> BytesMut {
    let mut out = BytesMut::new();
    encode::command(command, &mut out);
    out
}
