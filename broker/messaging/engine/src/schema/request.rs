//! Requests about the schema of a topic, and their outcomes.

use vela_proto::ServerError;

use super::{Schema, SchemaId};
use crate::base::client::{ClientSessionRef, ProducerOrConsumerRef, ShardAndCoreId};

/// The sender of a schema request, which receives the result.
#[derive(Copy, Clone, Debug)]
pub enum SchemaRequester {
    /// A topic at which a producer or consumer is being opened.
    Opening {
        /// The shard of the topic.
        route: ShardAndCoreId,
        /// The producer or consumer.
        client: ProducerOrConsumerRef,
    },
    /// A session: GET_SCHEMA or GET_OR_CREATE_SCHEMA.
    Session {
        /// The session that sent the request.
        session: ClientSessionRef,
        /// The id of the session's request.
        request_id: u64,
    },
}

/// The kinds of schema requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SchemaQuery {
    /// A GET_SCHEMA for this schema version, or for the newest if `None`.
    Get(Option<u64>),
    /// A GET_SCHEMA for this schema version that, unlike `Get`, does not return a deleted version.
    GetLive(u64),
    /// The schema of a producer, or of GET_OR_CREATE_SCHEMA.
    Bring(Schema),
    /// Like `Bring`, for a client that may not add a version.
    Find {
        /// The client's schema.
        schema: Schema,
        /// The error message if the topic has a schema, and this one would be a new version.
        denial: String,
    },
    /// The schema of a replicator, which the source cluster has accepted already.
    Replicate(Schema),
    /// The schema of a consumer.
    Consume {
        /// The consumer's schema.
        schema: Schema,
        /// The topic has no clients and no entries, so the consumer's schema may be added as a new
        /// version.
        idle: bool,
        /// Whether the consumer's schema is accepted without being added, if the topic is `idle`.
        /// Its role may not add it, or it could contradict the schema in another cluster.
        is_read_only: bool,
    },
    /// A producer without a schema, if the namespace enforces schemas; or GET_OR_CREATE_SCHEMA for a message without
    /// one.
    Plain,
}

impl SchemaQuery {
    /// Returns the query for a producer's schema. `denial` says why its role may not add a version.
    pub(crate) fn of_producer(schema: Schema, denial: Option<String>) -> Self {
        match denial {
            None => Self::Bring(schema),
            Some(denial) => Self::Find { schema, denial },
        }
    }
}

/// A schema request on its way to the core that coordinates its schema.
#[derive(Debug)]
pub struct SchemaRequest {
    /// The schema that the request is about.
    pub id: SchemaId,
    /// The sender, which receives the result.
    pub requester: SchemaRequester,
    /// The schema operation to perform.
    pub query: SchemaQuery,
}

impl SchemaRequest {
    /// Returns the temporary memory needed to check the request's schema, in bytes.
    pub(super) fn parsed_bytes(&self) -> u64 {
        self.schema().map_or(0, Schema::parsed_size)
    }

    /// Bytes of the schema in the request.
    pub(super) fn bytes(&self) -> usize {
        self.schema().map_or(0, Schema::size)
    }

    pub(super) fn schema(&self) -> Option<&Schema> {
        match &self.query {
            SchemaQuery::Bring(schema)
            | SchemaQuery::Find { schema, .. }
            | SchemaQuery::Replicate(schema)
            | SchemaQuery::Consume { schema, .. } => Some(schema),
            SchemaQuery::Get(_) | SchemaQuery::GetLive(_) | SchemaQuery::Plain => None,
        }
    }
}

/// The result of checking a producer's or consumer's schema: the schema's version, if it is stored.
pub(crate) type SchemaCheckResult = Result<Option<u64>, (ServerError, String)>;
