//! Authorization of commands: each is checked once, here, before the session handles it.

use vela_proto::{BaseCommand, ServerError, base_command::Type};

use super::{Session, SessionConnection, layouts};
use crate::access::authorization::{Operation, ProtectedResource};
use crate::context::EngineContext;
use crate::layout::ordinary;
use crate::message::ReplicatorDedupMode;
use crate::schema::registry::{got, got_or_created};
use crate::wire::reply;

/// The resource that a command names.
#[derive(Copy, Clone)]
pub(super) enum CommandTargetResource<'a> {
    Namespace(&'a str),
    Topic(&'a str),
    /// A topic and one of its subscriptions.
    Subscription(&'a str, &'a str),
}

/// Returns the operation that a command needs permission for, its resource, and the id for the
/// response. Returns `None` if the command needs no permission.
///
/// The match lists every command type, so a new command does not compile until it is classified
/// here.
#[rustfmt::skip]
pub(super) fn required(kind: Type, command: &BaseCommand) -> Option<(Operation, CommandTargetResource<'_>, u64)> {
    use CommandTargetResource::{Namespace, Subscription, Topic};
    use Operation::{AddSchema, ListTopics, Lookup, Produce, ProduceAndSubscribe, ReadSchema, Replicate, UseSubscription};
    // Any client can use a replicator's name. It could then bypass a ban on new schemas, or claim a source position so
    // high that the real replicator's messages are dropped as duplicates.
    let replicates = |name| ReplicatorDedupMode::source(name).is_some();
    match kind {
        Type::Lookup => command.lookup_topic.as_ref()
            .map(|c| (Lookup, Topic(&c.topic), c.request_id)),
        Type::PartitionedMetadata => command.partition_metadata.as_ref()
            .map(|c| (Lookup, Topic(&c.topic), c.request_id)),
        Type::ScalableTopicLookup => command.scalable_topic_lookup.as_ref()
            .map(|c| (Lookup, Topic(&c.topic), c.session_id)),
        Type::GetTopicsOfNamespace => command.get_topics_of_namespace.as_ref()
            .map(|c| (ListTopics, Namespace(&c.namespace), c.request_id)),
        Type::WatchTopicList => command.watch_topic_list.as_ref()
            .map(|c| (ListTopics, Namespace(&c.namespace), c.request_id)),
        Type::WatchScalableTopics => command.watch_scalable_topics.as_ref()
            .map(|c| (ListTopics, Namespace(&c.namespace), c.watch_id)),
        Type::GetSchema => command.get_schema.as_ref()
            .map(|c| (ReadSchema, Topic(&c.topic), c.request_id)),
        Type::GetOrCreateSchema => command.get_or_create_schema.as_ref()
            .map(|c| (if replicates(c.producer_name()) { Replicate } else { AddSchema }, Topic(&c.topic), c.request_id)),
        Type::Producer => command.producer.as_ref().map(|c| match c.initial_subscription_name() {
            _ if replicates(c.producer_name()) => (Replicate, Topic(&c.topic), c.request_id),
            "" => (Produce, Topic(&c.topic), c.request_id),
            initial => (ProduceAndSubscribe, Subscription(&c.topic, initial), c.request_id),
        }),
        Type::Subscribe => command.subscribe.as_ref()
            .map(|c| (UseSubscription, Subscription(&c.topic, &c.subscription), c.request_id)),
        Type::ScalableTopicSubscribe => command.scalable_topic_subscribe.as_ref()
            .map(|c| (UseSubscription, Subscription(&c.topic, &c.subscription), c.request_id)),

        // These commands need no check: they refer to something that the connection has opened with
        // permission, and that is closed when the permission is revoked.
        Type::Send | Type::Flow | Type::Ack | Type::RedeliverUnacknowledgedMessages | Type::Seek | Type::Unsubscribe
        | Type::GetLastMessageId | Type::ConsumerStats | Type::CloseProducer | Type::CloseConsumer
        | Type::WatchTopicListClose | Type::ScalableTopicClose | Type::ScalableTopicUnsubscribe
        | Type::WatchScalableTopicsClose => None,

        // The commands below concern only the connection.
        Type::Connect | Type::AuthResponse | Type::Ping | Type::Pong => None,

        // Every role may open transactions. Commands that add topics to a transaction are checked
        // per topic in `transactions`.
        Type::TcClientConnectRequest | Type::NewTxn | Type::AddPartitionToTxn | Type::AddSubscriptionToTxn
        | Type::EndTxn | Type::EndTxnOnPartition | Type::EndTxnOnSubscription | Type::WatchTcAssignments
        | Type::WatchTcAssignmentsClose => None,

        // Only a broker sends the commands below. From a client they end the connection.
        Type::Connected | Type::AuthChallenge | Type::Success | Type::Error | Type::ProducerSuccess | Type::SendReceipt
        | Type::SendError | Type::Message | Type::AckResponse | Type::PartitionedMetadataResponse | Type::LookupResponse
        | Type::ConsumerStatsResponse | Type::ReachedEndOfTopic | Type::GetLastMessageIdResponse
        | Type::ActiveConsumerChange | Type::GetTopicsOfNamespaceResponse | Type::GetSchemaResponse
        | Type::GetOrCreateSchemaResponse | Type::NewTxnResponse | Type::AddPartitionToTxnResponse
        | Type::AddSubscriptionToTxnResponse | Type::EndTxnResponse | Type::EndTxnOnPartitionResponse
        | Type::EndTxnOnSubscriptionResponse | Type::TcClientConnectResponse | Type::WatchTopicListSuccess
        | Type::WatchTopicUpdate | Type::TopicMigrated | Type::ScalableTopicUpdate
        | Type::ScalableTopicSubscribeResponse | Type::ScalableTopicAssignmentUpdate
        | Type::WatchScalableTopicsUpdate | Type::WatchTcAssignmentsUpdate => None,
    }
}

/// Returns the request id that the response must carry, for a command that needs a permission.
pub(super) fn response_id(kind: Type, command: &BaseCommand) -> Option<u64> {
    required(kind, command).map(|(_, _, id)| id)
}

/// Checks the permission for a command. Returns `true` if the command may proceed; otherwise an
/// error response has been sent.
pub(super) fn authorize(
    session: &mut Session,
    cx: &mut EngineContext,
    kind: Type,
    command: &BaseCommand,
) -> bool {
    if cx.settings.authorizer.is_none() {
        return true;
    }
    let Some((operation, named, id)) = required(kind, command) else {
        return true;
    };
    // Allow lookups of the transaction coordinators' topic, because every client with transactions
    // makes them.
    if let (Operation::Lookup, CommandTargetResource::Topic(topic)) = (operation, named)
        && ordinary(topic).is_ok_and(|name| cx.is_coordinator(&name))
    {
        return true;
    }
    let check = |resource: ProtectedResource<'_>| {
        permits(session, cx, operation, resource)
            .map_err(|reason| (ServerError::AuthorizationError, reason))
    };
    // A topic name that cannot be parsed is refused here, so that no command passes unchecked.
    let on_topic =
        |topic, subscription| check(ProtectedResource::topic(&ordinary(topic)?, subscription));
    let checked = match named {
        CommandTargetResource::Namespace(namespace) => {
            check(ProtectedResource::namespace(namespace))
        }
        CommandTargetResource::Topic(topic) => on_topic(topic, None),
        CommandTargetResource::Subscription(topic, subscription) => {
            on_topic(topic, Some(subscription))
        }
    };
    let Err((error, reason)) = checked else {
        return true;
    };
    cx.counters.unauthorized +=
        u64::from(error == ServerError::AuthorizationError && !session.conn.is_repeating);
    match &command.watch_scalable_topics {
        Some(renewed) if kind == Type::WatchScalableTopics && renewed.current_hash.is_some() => {
            super::scalable_lists::suspend(session, cx, renewed.clone());
        }
        _ => refuse_command(&mut session.conn, cx, kind, id, error, reason),
    }
    false
}

/// Checks that the connection's principal may perform `operation` on `resource`. The error is the
/// reason for the denial.
pub(super) fn permits(
    session: &Session,
    cx: &EngineContext,
    operation: Operation,
    resource: ProtectedResource<'_>,
) -> Result<(), String> {
    let authorizer = cx.settings.authorizer.as_ref();
    let Some(authorizer) = authorizer.filter(|_| !session.conn.is_replication_sender()) else {
        return Ok(());
    };
    let permissions = &cx.metadata.permissions;
    authorizer.check(permissions, session.principal(), operation, resource)
}

/// Checks a permission like [`permits`], and reports a denial to the log and to `vela why`.
pub(super) fn check_and_record(
    session: &Session,
    cx: &mut EngineContext,
    operation: Operation,
    resource: ProtectedResource<'_>,
) -> Result<(), String> {
    permits(session, cx, operation, resource).inspect_err(|text| {
        if !session.conn.is_repeating {
            super::refusals::denied(session, cx, (operation, resource), text);
        }
    })
}

/// Sends the error for a rejected command, using the command's own response type where clients
/// expect that.
pub(super) fn refuse_command(
    conn: &mut SessionConnection,
    cx: &mut EngineContext,
    kind: Type,
    id: u64,
    error: ServerError,
    reason: String,
) {
    let answer = match kind {
        Type::Lookup => reply::lookup_failed(id, error, reason),
        Type::PartitionedMetadata => reply::partitions_failed(id, error, reason),
        Type::GetSchema => got(id, None, Some((error, reason))),
        Type::GetOrCreateSchema => got_or_created(id, Err((error, reason))),
        Type::ScalableTopicLookup => {
            return layouts::refuse(conn, cx, id, (error, reason));
        }
        Type::ScalableTopicSubscribe => {
            return layouts::answer_member(conn, cx, id, Err((error, reason)));
        }
        Type::WatchScalableTopics => reply::scalable_watch_failed(id, error, reason),
        _ => reply::error(id, error, reason),
    };
    conn.send(cx, &answer);
}
