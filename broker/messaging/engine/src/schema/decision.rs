//! Decides how the schema registry handles one request, given the stored record of the schema.

use vela_limiter::{Account, Kind};
use vela_proto::ServerError;

use super::registry::asker;
use super::request::{SchemaCheckResult, SchemaQuery, SchemaRequest};
use super::{
    Schema, SchemaError, SchemaId, SchemaPolicy, SchemaPutOutcome, SchemaRecord, SchemaVersions,
    StoredSchema,
};
use crate::cost;
use crate::time::Now;

/// The schema registry's next action for a request, given the cached schema versions.
pub(super) enum SchemaRequestAction {
    Answer(SchemaCheckResult),
    Schema(Option<StoredSchema>),
    Fetch(u64, String),
    Store(SchemaVersions, u64),
}

/// Decides whether a schema request can be answered from the cached versions, or needs a read or
/// write of the metadata store.
pub(super) fn decide(
    account: &Account,
    policy: SchemaPolicy,
    request: &SchemaRequest,
    record: &SchemaRecord,
    now: Now,
) -> SchemaRequestAction {
    let versions = record.versions();
    if let (Some(schema), Some((version, key))) = (request.schema(), record.missing()) {
        // Most producers send the latest schema version, which can be answered without reading
        // earlier versions.
        if let SchemaQuery::Bring(_) | SchemaQuery::Find { .. } | SchemaQuery::Replicate(_) =
            request.query
            && let Some(latest) = versions.latest()
            && (latest.schema.kind, &latest.schema.data) == (schema.kind, &schema.data)
            && versions.validate(schema).is_ok()
        {
            return SchemaRequestAction::Answer(Ok(Some(latest.version)));
        }
        // Check memory first, because the schema versions read so far cannot be evicted until all
        // the other versions have been read.
        let bytes = versions.size() as u64;
        return match account.admit(Kind::Consumers, asker(&request.id), bytes) {
            Ok(()) => SchemaRequestAction::Fetch(version, key),
            Err(cause) => SchemaRequestAction::Answer(Err(cost::refusal(cause))),
        };
    }
    let bring = |schema| bring(account, &request.id, versions, schema, policy, now);
    match &request.query {
        SchemaQuery::Get(None) => SchemaRequestAction::Schema(versions.latest().cloned()),
        SchemaQuery::GetLive(version) if record.is_deleted(*version) => {
            SchemaRequestAction::Schema(None)
        }
        SchemaQuery::Get(Some(version)) | SchemaQuery::GetLive(version) => {
            match (versions.get(*version), record.key_of(*version)) {
                (None, Some(key)) => SchemaRequestAction::Fetch(*version, key),
                (found, _) => SchemaRequestAction::Schema(found.cloned()),
            }
        }
        SchemaQuery::Bring(schema) | SchemaQuery::Replicate(schema) => bring(schema),
        SchemaQuery::Find { schema, denial } => without_storing(bring(schema), versions, denial),
        SchemaQuery::Consume {
            schema,
            idle,
            is_read_only,
        } if *idle && versions.latest().is_none() => {
            if *is_read_only {
                SchemaRequestAction::Answer(Ok(None))
            } else {
                bring(schema)
            }
        }
        SchemaQuery::Consume { schema, .. } => match versions.check_consumer(schema, policy) {
            Ok(()) => SchemaRequestAction::Answer(Ok(None)),
            Err(error) => match record.last_deleted() {
                Some((version, key)) => SchemaRequestAction::Fetch(version, key),
                None => refused(error),
            },
        },
        SchemaQuery::Plain if policy.enforced && versions.latest().is_some() => {
            let text = format!(
                "Topic {} has a schema and its namespace has schemaValidationEnforced: producers need a schema",
                request.id
            );
            SchemaRequestAction::Answer(Err((ServerError::IncompatibleSchema, text)))
        }
        SchemaQuery::Plain => SchemaRequestAction::Answer(Ok(None)),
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
    policy: SchemaPolicy,
    now: Now,
) -> SchemaRequestAction {
    // Look for a known schema first, which avoids cloning all schema versions.
    if versions.validate(schema).is_ok()
        && let Some(version) = versions.find(schema)
    {
        return SchemaRequestAction::Answer(Ok(Some(version)));
    }
    let mut versions = versions.clone();
    match versions.bring(schema.clone(), policy, now.wall_ms) {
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
