//! Maps the source cluster's schema versions to the target's versions. A schema is registered on
//! the target when the first entry uses it.
//!
//! A target checks each schema for compatibility with its newest schema, as the source did. A Vela
//! target therefore first receives the earlier versions, in order.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use bytes::Bytes;
use vela_engine::admin::replication::{ReplicationFailureStage, UNLESS_DELETED};
use vela_log::Position;
use vela_proto::{
    BaseCommand, CommandGetOrCreateSchema, CommandGetSchema, Schema, ServerError, schema,
};

use crate::ReplicationConnId;
use crate::context::{
    ConnectionScopedId, REQUEST_MS, ReplicatorContext, ReplicatorFailure, ReplicatorIdentity,
};
use crate::wire::command;

/// Maximum number of schema versions that a producer caches. Beyond that, the oldest mapping is
/// evicted and requested again when needed.
const VERSIONS_MAX: usize = 32;

/// A schema version as encoded in message metadata.
pub(crate) type SchemaVersionBytes = [u8; 8];

/// Maximum number of earlier versions that are registered before a schema. Older versions are
/// skipped.
const EARLIER_MAX: u64 = 64;

/// A hash that identifies a schema's type and definition.
pub(crate) type SchemaFingerprint = u64;

pub(crate) fn fingerprint(schema: &Schema) -> SchemaFingerprint {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((schema.r#type, &schema.schema_data))
}

struct PendingSchemaLookup {
    version: SchemaVersionBytes,
    /// The earlier schema version that is currently being registered ahead of `version`, if any.
    earlier: Option<u64>,
    /// The entry that is waiting for the schema version.
    entry: Position,
    /// The pending request: first GET_SCHEMA to the local broker, and then GET_OR_CREATE_SCHEMA to
    /// the target.
    request: ConnectionScopedId,
    deadline: u64,
    /// Whether a new entry has arrived from the source topic since the schema was requested.
    is_overtaken: bool,
}

pub(crate) struct SourceToTargetSchemaVersions {
    /// All schema versions below this have been offered to the target cluster. `None` if the target
    /// gets only the versions that entries use.
    offered: Option<u64>,
    /// The fingerprint of the target's newest schema when the producer was opened.
    latest: Option<SchemaFingerprint>,
    known: Vec<(SchemaVersionBytes, Option<SchemaVersionBytes>)>,
    /// The schema versions that were deleted on the source cluster. Their entries are sent without
    /// a version, because those numbers may denote other schemas on the target.
    erased: Vec<SchemaVersionBytes>,
    question: Option<PendingSchemaLookup>,
    /// The position of the newest entry that has arrived from the source.
    newest: Option<Position>,
}

impl SourceToTargetSchemaVersions {
    pub(crate) fn new(sends_earlier: bool, latest: Option<SchemaFingerprint>) -> Self {
        Self {
            offered: sends_earlier.then_some(0),
            latest,
            known: Vec::new(),
            erased: Vec::new(),
            question: None,
            newest: None,
        }
    }

    pub(crate) fn forget(&mut self) {
        *self = Self::new(self.offered.is_some(), self.latest);
    }

    /// Records a new entry, and forgets the deleted versions, because the source reuses a deleted
    /// version number for its next schema. `position` is `None` for entries of a non-persistent
    /// topic.
    pub(crate) fn entry_arrived(&mut self, position: Option<Position>) {
        if position.is_some() && position <= self.newest {
            return;
        }
        self.newest = position;
        self.erased.clear();
        if let Some(question) = &mut self.question {
            question.is_overtaken = true;
        }
    }

    pub(crate) fn find(&self, version: SchemaVersionBytes) -> Option<&Option<SchemaVersionBytes>> {
        let found = self.known.iter().rfind(|(ours, _)| *ours == version);
        found
            .map(|(_, theirs)| theirs)
            .or_else(|| self.erased.contains(&version).then_some(&None))
    }

    pub(crate) fn request(&self) -> Option<ConnectionScopedId> {
        self.question.as_ref().map(|question| question.request)
    }

    pub(crate) fn deadline(&self) -> Option<u64> {
        self.question.as_ref().map(|question| question.deadline)
    }

    pub(crate) fn check_time(&mut self, now: u64) -> Result<(), ReplicatorFailure> {
        let overdue = self.question.take_if(|question| question.deadline <= now);
        overdue.map_or(Ok(()), |question| {
            let fault = ReplicatorFailure::overdue(
                ReplicationFailureStage::Schema,
                "the entry's schema",
                REQUEST_MS,
            );
            Err(fault.at(question.entry))
        })
    }

    pub(crate) fn ask(
        &mut self,
        cx: &mut ReplicatorContext,
        pair: &ReplicatorIdentity,
        version: SchemaVersionBytes,
        entry: Position,
    ) -> Result<(), ReplicatorFailure> {
        self.fetch(cx, pair, (version, entry), None)
    }

    /// Fetches the next earlier schema version that the target may lack, or else the requested
    /// version.
    fn fetch_next(
        &mut self,
        cx: &mut ReplicatorContext,
        pair: &ReplicatorIdentity,
        question: &PendingSchemaLookup,
    ) -> Result<(), ReplicatorFailure> {
        let wanted = u64::from_be_bytes(question.version);
        let next = self
            .offered
            .map(|it| it.max(wanted.saturating_sub(EARLIER_MAX)));
        self.fetch(
            cx,
            pair,
            (question.version, question.entry),
            next.filter(|it| *it < wanted),
        )
    }

    fn fetch(
        &mut self,
        cx: &mut ReplicatorContext,
        pair: &ReplicatorIdentity,
        (version, entry): (SchemaVersionBytes, Position),
        earlier: Option<u64>,
    ) -> Result<(), ReplicatorFailure> {
        let asked = earlier.map_or(version.to_vec(), |it| {
            [&it.to_be_bytes(), UNLESS_DELETED].concat()
        });
        let local = cx.links.reach(None, cx.now)?;
        let request = cx.request(pair, local, |request_id| {
            let get = CommandGetSchema {
                request_id,
                topic: pair.topic.as_str().to_owned(),
                schema_version: Some(Bytes::from(asked)),
            };
            command!(GetSchema, get_schema, get)
        });
        self.question = Some(PendingSchemaLookup {
            version,
            earlier,
            entry,
            request,
            deadline: cx.now + REQUEST_MS,
            is_overtaken: false,
        });
        Ok(())
    }

    /// Handles the response to the pending schema request, [`Self::request`].
    pub(crate) fn answered(
        &mut self,
        cx: &mut ReplicatorContext,
        pair: &ReplicatorIdentity,
        target: ReplicationConnId,
        answer: BaseCommand,
    ) -> Result<(), ReplicatorFailure> {
        let Some(mut question) = self.question.take() else {
            return Ok(());
        };
        let entry = question.entry;
        let is_offered = question.request.link == target
            || answer.get_schema_response.as_ref().is_some_and(|it| {
                it.schema
                    .as_ref()
                    .is_none_or(|it| it.r#type() == schema::Type::None)
            });
        if let Some(earlier) = question.earlier.filter(|_| is_offered) {
            // No entry is waiting for this earlier schema version, so a rejection by the target
            // cluster is ignored.
            self.offered = Some(earlier + 1);
            return self.fetch_next(cx, pair, &question);
        }
        if question.request.link == target {
            let theirs = registered(&answer).map_err(|fault| fault.at(entry))?;
            remember(&mut self.known, (question.version, theirs));
            return Ok(());
        }
        let Some(schema) = fetched(answer).map_err(|fault| fault.at(entry))? else {
            // If a new entry has arrived since the request, the schema version may exist by now, so
            // the waiting entry requests it again. That terminates, because the local consumer
            // grants no permits in the meantime.
            if !question.is_overtaken {
                remember(&mut self.erased, question.version);
            }
            return Ok(());
        };
        let lacks_earlier = self
            .offered
            .is_some_and(|it| it < u64::from_be_bytes(question.version));
        if question.earlier.is_none() && lacks_earlier && self.latest != Some(fingerprint(&schema))
        {
            return self.fetch_next(cx, pair, &question);
        }
        if cx.links.get(target).is_some_and(|link| link.is_congested()) {
            // The entry requests its schema again when the connection has capacity.
            return Ok(());
        }
        let producer_name = Some(cx.producer_name(pair));
        question.request = cx.request(pair, target, |request_id| {
            let register = CommandGetOrCreateSchema {
                request_id,
                topic: pair.topic.as_str().to_owned(),
                schema,
                producer_name,
            };
            command!(GetOrCreateSchema, get_or_create_schema, register)
        });
        self.question = Some(question);
        Ok(())
    }
}

fn remember<T>(list: &mut Vec<T>, item: T) {
    if list.len() == VERSIONS_MAX {
        list.remove(0);
    }
    list.push(item);
}

fn fetched(answer: BaseCommand) -> Result<Option<Schema>, ReplicatorFailure> {
    let cause = ReplicationFailureStage::Source;
    let Some(got) = answer.get_schema_response else {
        return Err(ReplicatorFailure::answered(cause, &answer));
    };
    if got.error_code.is_some() && got.error_code() != ServerError::TopicNotFound {
        return Err(ReplicatorFailure::refused(
            cause,
            got.error_code(),
            got.error_message(),
        ));
    }
    Ok(got.schema.filter(|it| it.r#type() != schema::Type::None))
}

fn registered(answer: &BaseCommand) -> Result<Option<SchemaVersionBytes>, ReplicatorFailure> {
    let cause = ReplicationFailureStage::Schema;
    let Some(got) = &answer.get_or_create_schema_response else {
        return Err(ReplicatorFailure::answered(cause, answer));
    };
    if got.error_code.is_some() {
        return Err(ReplicatorFailure::refused(
            cause,
            got.error_code(),
            got.error_message(),
        ));
    }
    Ok(got.schema_version().first_chunk().copied())
}
