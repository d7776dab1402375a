//! Builders for protocol responses that are rare enough to be built as full `BaseCommand`s.

use bytes::Bytes;
use vela_proto::{self as proto, BaseCommand, ServerError, base_command::Type};

use crate::schema::version_bytes;
use vela_log::Position;

/// The request id of commands that answer no request: Java's -1.
pub(crate) const NO_REQUEST: u64 = u64::MAX;

pub(crate) fn base(kind: Type) -> BaseCommand {
    BaseCommand {
        r#type: kind as i32,
        ..Default::default()
    }
}

pub(crate) fn success(request_id: u64) -> BaseCommand {
    BaseCommand {
        success: Some(proto::CommandSuccess {
            request_id,
            schema: None,
        }),
        ..base(Type::Success)
    }
}

pub(crate) fn error(
    request_id: u64,
    error: ServerError,
    message: impl Into<String>,
) -> BaseCommand {
    BaseCommand {
        error: Some(proto::CommandError {
            request_id,
            error: error as i32,
            message: message.into(),
        }),
        ..base(Type::Error)
    }
}

pub(crate) fn producer_success(
    request_id: u64,
    name: String,
    last_sequence_id: i64,
    schema_version: Option<u64>,
    topic_epoch: Option<u64>,
) -> BaseCommand {
    BaseCommand {
        producer_success: Some(proto::CommandProducerSuccess {
            exact: None,
            request_id,
            producer_name: name,
            last_sequence_id: Some(last_sequence_id),
            // The schema version must be present, and is empty when there is no schema.
            schema_version: Some(schema_version.map(version_bytes).unwrap_or_default()),
            topic_epoch,
            producer_ready: Some(true),
        }),
        ..base(Type::ProducerSuccess)
    }
}

/// Returns the PRODUCER_SUCCESS `answer` with the producer name as the client sent it, if that is
/// not valid UTF-8.
pub(crate) fn with_sent_name(mut answer: BaseCommand, sent: Option<&Bytes>) -> BaseCommand {
    if let (Some(success), Some(sent)) = (&mut answer.producer_success, sent) {
        success.exact = Some(proto::Exact::ToSend(Box::new(proto::Strings {
            producer_name: Some(sent.clone()),
            ..Default::default()
        })));
    }
    answer
}

/// The early answer to a producer that waits for exclusive access.
pub(crate) fn producer_queued(request_id: u64, name: String) -> BaseCommand {
    let mut answer = producer_success(request_id, name, -1, None, None);
    if let Some(success) = &mut answer.producer_success {
        success.producer_ready = Some(false);
    }
    answer
}

/// The addresses of a broker.
#[derive(Clone, Debug, Default)]
pub(crate) struct BrokerServiceUrls {
    pub(crate) plain: Option<String>,
    pub(crate) tls: Option<String>,
}

pub(crate) fn close_producer(producer_id: u64, assigned: BrokerServiceUrls) -> BaseCommand {
    BaseCommand {
        close_producer: Some(proto::CommandCloseProducer {
            producer_id,
            request_id: NO_REQUEST,
            assigned_broker_service_url: assigned.plain,
            assigned_broker_service_url_tls: assigned.tls,
        }),
        ..base(Type::CloseProducer)
    }
}

pub(crate) fn end_of_topic(consumer_id: u64) -> BaseCommand {
    BaseCommand {
        reached_end_of_topic: Some(proto::CommandReachedEndOfTopic { consumer_id }),
        ..base(Type::ReachedEndOfTopic)
    }
}

pub(crate) fn topic_migrated(
    kind: proto::command_topic_migrated::ResourceType,
    resource_id: u64,
    to: &crate::metadata::migration::MigrationTargetCluster,
) -> BaseCommand {
    BaseCommand {
        topic_migrated: Some(proto::CommandTopicMigrated {
            resource_id,
            resource_type: kind as i32,
            broker_service_url: to.plain.clone(),
            broker_service_url_tls: to.tls.clone(),
        }),
        ..base(Type::TopicMigrated)
    }
}

pub(crate) fn close_consumer(consumer_id: u64, assigned: BrokerServiceUrls) -> BaseCommand {
    BaseCommand {
        close_consumer: Some(proto::CommandCloseConsumer {
            consumer_id,
            request_id: NO_REQUEST,
            assigned_broker_service_url: assigned.plain,
            assigned_broker_service_url_tls: assigned.tls,
        }),
        ..base(Type::CloseConsumer)
    }
}

pub(crate) fn partitions(request_id: u64, partitions: u32) -> BaseCommand {
    use proto::command_partitioned_topic_metadata_response::LookupType;
    BaseCommand {
        partition_metadata_response: Some(proto::CommandPartitionedTopicMetadataResponse {
            partitions: Some(partitions),
            request_id,
            response: Some(LookupType::Success as i32),
            error: None,
            message: None,
        }),
        ..base(Type::PartitionedMetadataResponse)
    }
}

pub(crate) fn partitions_failed(request_id: u64, error: ServerError, text: String) -> BaseCommand {
    use proto::command_partitioned_topic_metadata_response::LookupType;
    BaseCommand {
        partition_metadata_response: Some(proto::CommandPartitionedTopicMetadataResponse {
            partitions: None,
            request_id,
            response: Some(LookupType::Failed as i32),
            error: Some(error as i32),
            message: Some(text),
        }),
        ..base(Type::PartitionedMetadataResponse)
    }
}

/// Builds a successful LOOKUP_RESPONSE. The TLS URL in `urls` is for clients that connect with TLS.
pub(crate) fn lookup(
    request_id: u64,
    urls: BrokerServiceUrls,
    through_service_url: bool,
) -> BaseCommand {
    use proto::command_lookup_topic_response::LookupType;
    BaseCommand {
        lookup_topic_response: Some(proto::CommandLookupTopicResponse {
            broker_service_url: urls.plain,
            broker_service_url_tls: urls.tls,
            response: Some(LookupType::Connect as i32),
            request_id,
            authoritative: Some(true),
            proxy_through_service_url: Some(through_service_url),
            ..Default::default()
        }),
        ..base(Type::LookupResponse)
    }
}

/// Tells the client to repeat its LOOKUP at another broker, with the flag `authoritative`.
pub(crate) fn redirect(request_id: u64, urls: BrokerServiceUrls) -> BaseCommand {
    let mut command = lookup(request_id, urls, false);
    if let Some(response) = &mut command.lookup_topic_response {
        response.set_response(proto::command_lookup_topic_response::LookupType::Redirect);
    }
    command
}

pub(crate) fn lookup_failed(request_id: u64, error: ServerError, text: String) -> BaseCommand {
    use proto::command_lookup_topic_response::LookupType;
    BaseCommand {
        lookup_topic_response: Some(proto::CommandLookupTopicResponse {
            response: Some(LookupType::Failed as i32),
            request_id,
            error: Some(error as i32),
            message: Some(text),
            ..Default::default()
        }),
        ..base(Type::LookupResponse)
    }
}

/// Converts a position to a protocol message id, which stores the signed numbers in unsigned
/// fields.
pub(crate) fn message_id(position: Position) -> proto::MessageIdData {
    proto::MessageIdData {
        ledger_id: position.ledger as u64,
        entry_id: position.entry as u64,
        ..Default::default()
    }
}

/// Extracts the position from a protocol message id.
pub(crate) fn position(id: &proto::MessageIdData) -> Position {
    Position::new(id.ledger_id as i64, id.entry_id as i64)
}

pub(crate) fn last_message_id(
    request_id: u64,
    last: Position,
    partition: i32,
    batch_index: i32,
    mark_delete: Position,
) -> BaseCommand {
    BaseCommand {
        get_last_message_id_response: Some(proto::CommandGetLastMessageIdResponse {
            last_message_id: proto::MessageIdData {
                partition: Some(partition),
                batch_index: Some(batch_index),
                ..message_id(last)
            },
            request_id,
            // The Go client panics without this field. It must also differ from the last id of an
            // empty topic, or a reader with an inclusive start would expect a message.
            consumer_mark_delete_position: Some(message_id(mark_delete.max(Position::new(0, -1)))),
        }),
        ..base(Type::GetLastMessageIdResponse)
    }
}

pub(crate) fn active_consumer_change(consumer_id: u64, active: bool) -> BaseCommand {
    BaseCommand {
        active_consumer_change: Some(proto::CommandActiveConsumerChange {
            consumer_id,
            is_active: Some(active),
        }),
        ..base(Type::ActiveConsumerChange)
    }
}

pub(crate) fn topics(
    request_id: u64,
    names: Vec<String>,
    filtered: bool,
    hash: String,
    changed: bool,
) -> BaseCommand {
    BaseCommand {
        get_topics_of_namespace_response: Some(proto::CommandGetTopicsOfNamespaceResponse {
            request_id,
            topics: names,
            filtered: Some(filtered),
            topics_hash: Some(hash),
            changed: Some(changed),
        }),
        ..base(Type::GetTopicsOfNamespaceResponse)
    }
}

pub(crate) fn watched_topics(
    request_id: u64,
    watcher_id: u64,
    names: Vec<String>,
    hash: String,
) -> BaseCommand {
    BaseCommand {
        watch_topic_list_success: Some(proto::CommandWatchTopicListSuccess {
            request_id,
            watcher_id,
            topic: names,
            topics_hash: hash,
        }),
        ..base(Type::WatchTopicListSuccess)
    }
}

pub(crate) fn scalable_watch_failed(
    watch_id: u64,
    error: ServerError,
    text: String,
) -> BaseCommand {
    BaseCommand {
        watch_scalable_topics_update: Some(proto::CommandWatchScalableTopicsUpdate {
            watch_id,
            error: Some(error as i32),
            message: Some(text),
            ..Default::default()
        }),
        ..base(Type::WatchScalableTopicsUpdate)
    }
}

pub(crate) fn topic_update(
    watcher_id: u64,
    new: Vec<String>,
    deleted: Vec<String>,
    hash: String,
) -> BaseCommand {
    BaseCommand {
        watch_topic_update: Some(proto::CommandWatchTopicUpdate {
            watcher_id,
            new_topics: new,
            deleted_topics: deleted,
            topics_hash: hash,
        }),
        ..base(Type::WatchTopicUpdate)
    }
}
