//! Decides how the schema registry handles one request, given the stored record of the schema.

use vela_limiter::{Account, Kind};
use vela_proto::ServerError;

use super::cache::CachedSchemaRecord;
use super::registry::asker;
use super::request::{SchemaCheckResult, SchemaQuery, SchemaRequest};
use super::{
    AcceptedSchema, Schema, SchemaCheck, SchemaError, SchemaId, SchemaPolicy, SchemaPutOutcome,
    SchemaRecord, SchemaVersions, StoredSchema,
};
use crate::base::cost;
use crate::base::time::Now;

/// The schema registry's next action for a request, given the cached schema versions.
pub(super) enum SchemaRequestAction {
    Answer(SchemaCheckResult),
    Schema(Option<StoredSchema>),
    Fetch(u64, String),
    Store(SchemaVersions, u64),
    /// The check of the request's schema needs another step.
    Check(SchemaCheck),
}

/// Returns the check that a request needs now, if any.
fn needed_check(
    policy: SchemaPolicy,
    request: &SchemaRequest,
    record: &SchemaRecord,
) -> Option<SchemaCheck> {
    let (schema, latest) = (request.schema()?, record.versions().latest());
    let is_complete = record.missing().is_none();
    match request.query {
        SchemaQuery::Consume {
            idle: true,
            is_read_only,
            ..
        } if latest.is_none() => {
            (is_complete && !is_read_only).then(|| SchemaCheck::of_producer(schema, policy))
        }
        SchemaQuery::Consume { .. } => {
            is_complete.then(|| SchemaCheck::of_consumer(schema, policy))
        }
        // Most producers send the latest schema version, which can be answered without reading
        // earlier versions.
        _ => (is_complete
            || latest.is_some_and(|it| {
                (it.schema.kind, &it.schema.data) == (schema.kind, &schema.data)
            }))
        .then(|| SchemaCheck::of_producer(schema, policy)),
    }
}

/// Decides whether a schema request can be answered from the cached versions, or needs a read or
/// write of the metadata store.
pub(super) fn decide(
    account: &Account,
    policy: SchemaPolicy,
    request: &SchemaRequest,
    known: &mut CachedSchemaRecord,
    now: Now,
) -> SchemaRequestAction {
    let mut checked = None;
    if let Some(check) = needed_check(policy, request, &known.record) {
        let check = known.take_check(check);
        checked = check.result();
        if checked.is_none() {
            return SchemaRequestAction::Check(check);
        }
        known.remember(check);
    }
    let (record, versions) = (&known.record, known.record.versions());
    if let Some((version, key)) = record.missing()
        && request.schema().is_some()
        && !matches!(checked, Some(Ok(_)))
    {
        // Check memory first, because the schema versions read so far cannot be evicted until all
        // the other versions have been read.
        let bytes = versions.size() as u64;
        return match account.admit(Kind::Consumers, asker(&request.id), bytes) {
            Ok(()) => SchemaRequestAction::Fetch(version, key),
            Err(cause) => SchemaRequestAction::Answer(Err(cost::refusal(cause))),
        };
    }
    let bring = |schema, checked| bring(account, &request.id, versions, schema, checked, now);
    match (&request.query, checked) {
        (SchemaQuery::Get(None), _) => SchemaRequestAction::Schema(versions.latest().cloned()),
        (SchemaQuery::GetLive(version), _) if record.is_deleted(*version) => {
            SchemaRequestAction::Schema(None)
        }
        (SchemaQuery::Get(Some(version)) | SchemaQuery::GetLive(version), _) => {
            match (versions.get(*version), record.key_of(*version)) {
                (None, Some(key)) => SchemaRequestAction::Fetch(*version, key),
                (found, _) => SchemaRequestAction::Schema(found.cloned()),
            }
        }
        (SchemaQuery::Plain, _) if policy.enforced && versions.latest().is_some() => {
            let text = format!(
                "Topic {} has a schema and its namespace has schemaValidationEnforced: producers need a schema",
                request.id
            );
            SchemaRequestAction::Answer(Err((ServerError::IncompatibleSchema, text)))
        }
        (SchemaQuery::Plain, _) | (_, None) => SchemaRequestAction::Answer(Ok(None)),
        (SchemaQuery::Bring(schema) | SchemaQuery::Replicate(schema), Some(checked)) => {
            bring(schema, checked)
        }
        (SchemaQuery::Find { schema, denial }, Some(checked)) => {
            without_storing(bring(schema, checked), versions, denial)
        }
        (SchemaQuery::Consume { schema, idle, .. }, Some(checked))
            if *idle && versions.latest().is_none() =>
        {
            bring(schema, checked)
        }
        (SchemaQuery::Consume { .. }, Some(Ok(_))) => SchemaRequestAction::Answer(Ok(None)),
        (SchemaQuery::Consume { .. }, Some(Err(error))) => match record.last_deleted() {
            Some((version, key)) => SchemaRequestAction::Fetch(version, key),
            None => refused(error),
        },
    }
}

/// Replaces an action that would add a version, for a producer whose role may not do that.
fn without_storing(
    action: SchemaRequestAction,
    versions: &SchemaVersions,
    denial: &str,
) -> SchemaRequestAction {
    let SchemaRequestAction::Store(..) = action else {
        return action;
    };
    SchemaRequestAction::Answer(match versions.latest() {
        // The producer works like one without a schema, whose messages have no version.
        None => Ok(None),
        Some(_) => Err((ServerError::AuthorizationError, denial.to_owned())),
    })
}

fn refused(error: SchemaError) -> SchemaRequestAction {
    SchemaRequestAction::Answer(Err((ServerError::IncompatibleSchema, error.to_string())))
}

/// Finds the version number of a client's schema, or adds the schema as a new version.
fn bring(
    account: &Account,
    id: &SchemaId,
    versions: &SchemaVersions,
    schema: &Schema,
    checked: Result<AcceptedSchema, SchemaError>,
    now: Now,
) -> SchemaRequestAction {
    // A known schema needs no clone of all schema versions.
    if let Some(version) = checked.as_ref().ok().and_then(|it| it.version) {
        return SchemaRequestAction::Answer(Ok(Some(version)));
    }
    let mut versions = versions.clone();
    match checked.and_then(|it| versions.add(schema.clone(), it, now.wall_ms)) {
        Ok(SchemaPutOutcome::Exists(version)) => SchemaRequestAction::Answer(Ok(Some(version))),
        Ok(SchemaPutOutcome::Added(version)) => {
            let (owner, bytes) = (cost::owner_of(id.as_str()), versions.size() as u64);
            match account.admit(Kind::Metadata, owner, bytes) {
                Ok(()) => SchemaRequestAction::Store(versions, version),
                Err(cause) => SchemaRequestAction::Answer(Err(cost::refusal(cause))),
            }
        }
        Err(error) => refused(error),
    }
}

/// Checks a consumer's schema against the last version before the schema was deleted, so that the
/// consumer can still read its backlog.
pub(super) fn check_deleted(
    policy: SchemaPolicy,
    schema: &Schema,
    found: Option<StoredSchema>,
) -> SchemaCheckResult {
    let mut versions = SchemaVersions::default();
    found.into_iter().for_each(|it| versions.insert(it));
    match versions.check_consumer(schema, policy) {
        Ok(()) => Ok(None),
        Err(error) => Err((ServerError::IncompatibleSchema, error.to_string())),
    }
}
