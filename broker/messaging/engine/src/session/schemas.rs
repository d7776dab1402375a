//! Schema requests. A connection has one at a time, because the response may be much longer than the request.

use vela_proto::{self as proto, ServerError};

use super::Session;
use super::authorization::permits;
use crate::access::authorization::{Operation, ProtectedResource, schema_owner};
use crate::admin::replication::UNLESS_DELETED;
use crate::context::EngineContext;
use crate::layout::ordinary;
use crate::message::{ReplicatorDedupMode, ShardMessage};
use crate::name::TopicName;
use crate::schema::registry::{asked_version, got, got_or_created, post_request};
use crate::schema::request::{SchemaQuery, SchemaRequest, SchemaRequester};
use crate::schema::{Schema, SchemaId, SchemaType};

/// Builds a schema registry request, and pauses the session's frames until its response arrives.
fn begin(
    session: &mut Session,
    topic: &TopicName,
    request_id: u64,
    query: SchemaQuery,
) -> Box<SchemaRequest> {
    session.awaits_schema = true;
    Box::new(SchemaRequest {
        id: SchemaId::of(topic),
        requester: SchemaRequester::Session {
            session: session.conn.me,
            request_id,
        },
        query,
    })
}

/// Returns why the session may not add a version to the schema that `topic` uses; `None` if it may.
pub(super) fn denial(session: &Session, cx: &EngineContext, topic: &TopicName) -> Option<String> {
    cx.settings.authorizer.as_ref()?;
    let owner = schema_owner(topic);
    let resource = ProtectedResource::topic(&owner, None);
    permits(session, cx, Operation::AddSchema, resource).err()
}

pub(super) fn get(
    session: &mut Session,
    cx: &mut EngineContext,
    request: &proto::CommandGetSchema,
) {
    let request_id = request.request_id;
    let version = asked_version(request.schema_version.as_ref());
    let (error, text) = match (version, ordinary(&request.topic)) {
        (Ok(version), Ok(topic)) => {
            let query = match version {
                Some(it) if request.schema_version().ends_with(UNLESS_DELETED) => {
                    SchemaQuery::GetLive(it)
                }
                _ => SchemaQuery::Get(version),
            };
            let request = begin(session, &topic, request_id, query);
            return post_request(cx, request);
        }
        (Err(false), _) => return session.conn.protocol_error(cx),
        (Err(true), _) => (
            ServerError::IncompatibleSchema,
            "Empty schema version".into(),
        ),
        (_, Err(refusal)) => refusal,
    };
    let answer = got(request_id, None, Some((error, text)));
    session.conn.send(cx, &answer);
}

pub(super) fn get_or_create(
    session: &mut Session,
    cx: &mut EngineContext,
    request: &proto::CommandGetOrCreateSchema,
) {
    let request_id = request.request_id;
    let topic = TopicName::parse_public(&request.topic)
        .map_err(|error| (ServerError::InvalidTopicName, error.to_string()));
    let schema = Schema::from_wire(&request.schema)
        .map_err(|error| (ServerError::IncompatibleSchema, error.to_string()));
    let (topic, schema) = match (topic, schema) {
        (Ok(topic), Ok(schema)) => (topic, schema),
        (Err(error), _) | (_, Err(error)) => {
            return session
                .conn
                .send(cx, &got_or_created(request_id, Err(error)));
        }
    };
    // Here, unlike in PRODUCER, type None stands for a message without a schema.
    let query = match schema.kind {
        SchemaType::None => SchemaQuery::Plain,
        _ if ReplicatorDedupMode::source(request.producer_name()).is_some() => {
            SchemaQuery::Replicate(schema)
        }
        _ => SchemaQuery::of_producer(schema, denial(session, cx, &topic)),
    };
    let request = begin(session, &topic, request_id, query);
    let route = cx.routing.route(&topic);
    cx.post_to_shard(route, ShardMessage::SchemaOfTopic { topic, request });
}
