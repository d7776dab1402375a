//! `/admin/v2/schemas`: topic schemas. Schemas are kept in the metadata store, where the engine
//! threads also modify them. Writes are conditional, so that producers and admin requests that add
//! the same new schema get the same version.

mod describe;

use crate::body::{self, RequestBody};
use crate::params::QueryParams;
use crate::response::{self, ApiError};
use crate::routes::Operation::{AddSchema, ManageSchemas, ReadSchema};
use crate::routes::{AuthorizedRoutes, get, post};
use crate::{ApiResult, ApiState, wall_ms};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::Response;
use serde_json::{Map, Value, json};
use std::collections::HashMap;
use vela_control::error;
use vela_control::schemas::{delete_leftovers, read_record, read_version, save};
use vela_control::store::MetadataStoreClient;
use vela_control::topics::refuse_partition;
use vela_engine::name::TopicName;
use vela_metadata::Table;
use vela_metadata::policy::TopicPolicyHierarchy;
use vela_schema::{
    Schema, SchemaError, SchemaId, SchemaPutOutcome, SchemaRecord, SchemaType, SchemaVersions,
    StoredSchema, Strategy,
};

/// Maximum number of attempts of a conditional write that conflicts with other writers.
const TRIES: usize = 8;

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::under("/admin/v2/schemas/{tenant}/{namespace}/{topic}")
        .route(
            "/schema",
            get(ReadSchema, newest)
                .post(AddSchema, add)
                .delete(ManageSchemas, remove),
        )
        .route("/schema/{version}", get(ReadSchema, version))
        .route("/schemas", get(ReadSchema, all))
        .route("/metadata", get(ReadSchema, metadata))
        .route("/fields", get(ReadSchema, describe::fields))
        .route("/differences", get(ReadSchema, describe::differences))
        .route(
            "/compatibility",
            post(ManageSchemas, compatibility).read_only(),
        )
        .route("/version", post(ReadSchema, find).read_only())
}

type PathParams = Path<HashMap<String, String>>;

/// The stored schema versions of the topic named in a request path.
struct TopicSchemas {
    namespace: String,
    record: SchemaRecord,
    /// The version of the schema's key in the metadata store, or 0 if the key is absent.
    stored: u64,
}

fn unreadable(error: SchemaError) -> ApiError {
    response::internal(&error.to_string()).into()
}

fn topic_of(path: &HashMap<String, String>) -> Result<TopicName, ApiError> {
    let part = |name: &str| path.get(name).map(String::as_str).unwrap_or_default();
    let (tenant, namespace) = (part("tenant"), part("namespace"));
    let full = format!("persistent://{tenant}/{namespace}/{}", part("topic"));
    TopicName::parse_public(&full)
        .map_err(|_| response::precondition_failed("Topic name is not valid"))
}

/// Loads a topic's schema record, which includes the latest schema version.
async fn load(
    store: &MetadataStoreClient,
    path: &HashMap<String, String>,
) -> Result<TopicSchemas, ApiError> {
    let name = topic_of(path)?;
    let namespace = name.namespace().to_owned();
    let (record, stored) = read_record(store, SchemaId::of(&name)).await?;
    Ok(TopicSchemas {
        namespace,
        record,
        stored,
    })
}

/// Loads all schema versions since the schema was last deleted.
async fn load_all(
    store: &MetadataStoreClient,
    path: &HashMap<String, String>,
) -> Result<TopicSchemas, ApiError> {
    let mut found = load(store, path).await?;
    while let Some((version, _)) = found.record.missing() {
        let stored = read_version(store, &found.record, version).await?;
        found.record.fill(stored);
    }
    Ok(found)
}

/// Returns the policies of the topic's namespace. Fails with 404 if the namespace does not exist.
async fn namespace_of(
    store: &MetadataStoreClient,
    found: &TopicSchemas,
) -> Result<Map<String, Value>, ApiError> {
    let policies = store.namespace(&found.namespace).await?;
    let text = format!("Namespace {} does not exist", found.namespace);
    policies.ok_or_else(|| response::not_found(&text))
}

/// Returns the effective schema compatibility strategy: the topic's, else the namespace's, else the
/// broker's.
async fn strategy(api: &ApiState, found: &TopicSchemas) -> Result<Strategy, ApiError> {
    let namespace = namespace_of(&api.store, found).await?;
    let key = Table::TopicPolicies.topic_key(&format!("persistent://{}", found.record.id()));
    let own = api.store.document(key).await?.unwrap_or_default();
    let sources = TopicPolicyHierarchy {
        topic: &own,
        namespace: &namespace,
        settings: &api.settings(),
    };
    Ok(sources.applied().schema_strategy)
}

fn not_found() -> ApiError {
    response::not_found("Schema not found")
}

fn shown(stored: &StoredSchema) -> Result<Value, ApiError> {
    let data = stored.schema.to_text();
    let data = data.map_err(unreadable)?;
    let properties = Value::from_iter(stored.schema.properties.clone());
    Ok(json!({
        "version": stored.version,
        "type": stored.schema.kind.name(),
        "timestamp": stored.added_ms,
        "data": data,
        "properties": properties,
    }))
}

async fn newest(api: ApiState, Path(path): PathParams) -> ApiResult {
    let found = load(&api.store, &path).await?;
    let stored = found.record.versions().latest().ok_or_else(not_found)?;
    Ok(response::value(&shown(stored)?))
}

async fn version(api: ApiState, Path(path): PathParams) -> ApiResult {
    let text = path.get("version").map(String::as_str).unwrap_or_default();
    let Ok(number) = text.parse::<u64>() else {
        return Ok(response::internal(&format!("For input string: \"{text}\"")));
    };
    let stored = stored_version(&api, &path, number).await?;
    Ok(response::value(&shown(&stored)?))
}

async fn stored_version(
    api: &ApiState,
    path: &HashMap<String, String>,
    number: u64,
) -> Result<StoredSchema, ApiError> {
    let found = load(&api.store, path).await?;
    let stored = read_version(&api.store, &found.record, number).await?;
    stored.ok_or_else(not_found)
}

async fn all(api: ApiState, Path(path): PathParams) -> ApiResult {
    let found = load_all(&api.store, &path).await?;
    let all = found.record.versions().all().iter().map(shown);
    let all = all.collect::<Result<Vec<Value>, _>>()?;
    Ok(response::value(&json!({ "getSchemaResponses": all })))
}

/// Returns the storage locations of the schema versions in Pulsar's format. Vela does not store
/// schemas in ledgers, so the version number stands in for the ledger id.
async fn metadata(api: ApiState, Path(path): PathParams) -> ApiResult {
    let found = load_all(&api.store, &path).await?;
    let location = |stored: &StoredSchema| json!({ "ledgerId": stored.version, "entryId": 0, "version": stored.version });
    let info = location(found.record.versions().latest().ok_or_else(not_found)?);
    let index: Vec<Value> = found.record.versions().all().iter().map(location).collect();
    Ok(response::value(&json!({ "info": info, "index": index })))
}

/// The schema in a request body, and whether its type is given as `BYTES`.
///
/// `BYTES` is stored as `NONE`. So, as in Pulsar, a `BYTES` schema can be a topic's first schema
/// but never follows another, not even itself.
struct UploadedSchema {
    schema: Schema,
    bytes: bool,
}

impl UploadedSchema {
    /// Rejects a `BYTES` schema after any other schema, unless the strategy allows every change.
    fn check(&self, versions: &SchemaVersions, strategy: Strategy) -> Result<(), SchemaError> {
        match versions.latest() {
            Some(latest) if self.bytes && strategy != Strategy::AlwaysCompatible => {
                Err(SchemaError::Incompatible(format!(
                    "Incompatible schema: exists schema type {}, new schema type BYTES",
                    latest.schema.kind.name()
                )))
            }
            _ => Ok(()),
        }
    }
}

fn uploaded(body: &RequestBody) -> Result<UploadedSchema, ApiError> {
    let body = body.json()?;
    let kind = &*body.field("type").text().unwrap_or_default();
    let Some(data) = body.field("schema").text() else {
        return Err(response::internal("the body has no field \"schema\"").into());
    };
    let plain = kind == "BYTES";
    let Some(kind) = SchemaType::from_name(kind) else {
        return Err(response::internal(&format!("{kind:?} is not a schema type")).into());
    };
    let properties = body::string_map(body.field("properties"))?;
    let schema = Schema::from_text(kind, &data, properties.into_iter().collect());
    Ok(UploadedSchema {
        schema: schema.map_err(|error| response::internal(&error.to_string()))?,
        bytes: plain,
    })
}

/// Parses the schema in a request. Fails with 503 if there is not enough memory to parse its
/// definition.
fn admitted(api: &ApiState, body: &RequestBody) -> Result<UploadedSchema, ApiError> {
    use vela_limiter::{Kind, Owner};
    let uploaded = uploaded(body)?;
    let admitted = api
        .account
        .admit(Kind::Schemas, Owner::BROKER, uploaded.schema.parsed_size());
    admitted.map_err(|cause| response::unavailable(&cause.to_string()))?;
    Ok(uploaded)
}

/// Builds the response for a rejected schema. As in Pulsar, an invalid or incompatible schema gets
/// an error page.
fn refused(error: &SchemaError) -> Response {
    let status = match error {
        SchemaError::Invalid(_) => StatusCode::UNPROCESSABLE_ENTITY,
        SchemaError::Incompatible(_) => StatusCode::CONFLICT,
        SchemaError::TooMany(_) => {
            return response::reason(StatusCode::PRECONDITION_FAILED, &error.to_string());
        }
    };
    response::error_page(status, &error.to_string())
}

async fn add(api: ApiState, Path(path): PathParams, body: RequestBody) -> ApiResult {
    refuse_partition(&topic_of(&path)?, "schema")?;
    let uploaded = admitted(&api, &body)?;
    for _ in 0..TRIES {
        let found = load_all(&api.store, &path).await?;
        let strategy = strategy(&api, &found).await?;
        let (mut versions, now) = (found.record.versions().clone(), wall_ms());
        let fits = uploaded.check(&versions, strategy);
        let put = fits.and_then(|()| versions.put(uploaded.schema.clone(), strategy, now));
        let put = match put {
            Ok(put) => put,
            Err(error) => return Ok(refused(&error)),
        };
        let done = json!({ "version": { "version": put.version() } });
        if matches!(put, SchemaPutOutcome::Exists(_))
            || save(&api, &found.record, found.stored, &versions).await?
        {
            return Ok(response::value(&done));
        }
    }
    Err(error::concurrent_modification().into())
}

async fn remove(api: ApiState, Path(path): PathParams, params: QueryParams) -> ApiResult {
    refuse_partition(&topic_of(&path)?, "schema")?;
    for _ in 0..TRIES {
        let found = load(&api.store, &path).await?;
        // A deletion also writes the schema's record (its list of versions), so require the
        // namespace if no record exists yet. A schema that has outlived its namespace can still be
        // deleted.
        if found.stored == 0 {
            namespace_of(&api.store, &found).await?;
        }
        if params.flag("force") {
            api.store.delete(found.record.id().key()).await?;
            delete_leftovers(&api.store, found.record.id()).await?;
            return Ok(response::value(&json!({ "version": -1 })));
        }
        let mut versions = found.record.versions().clone();
        let number = versions.delete();
        if save(&api, &found.record, found.stored, &versions).await? {
            return Ok(response::value(&json!({ "version": number })));
        }
    }
    Err(error::concurrent_modification().into())
}

async fn compatibility(api: ApiState, Path(path): PathParams, body: RequestBody) -> ApiResult {
    let uploaded = admitted(&api, &body)?;
    let found = load_all(&api.store, &path).await?;
    let strategy = strategy(&api, &found).await?;
    let checked = found.record.versions().validate(&uploaded.schema);
    let checked = checked.and_then(|()| uploaded.check(found.record.versions(), strategy));
    match checked.and_then(|()| found.record.versions().check(&uploaded.schema, strategy)) {
        Ok(()) => {
            let mut response = response::value(&json!({
                "schemaCompatibilityStrategy": strategy.name(), "compatibility": true,
            }));
            *response.status_mut() = StatusCode::ACCEPTED;
            Ok(response)
        }
        Err(error) => Ok(response::internal(&error.to_string())),
    }
}

/// Responds with the version of the given schema, or -1 if the topic does not have that schema.
async fn find(api: ApiState, Path(path): PathParams, body: RequestBody) -> ApiResult {
    let schema = admitted(&api, &body)?.schema;
    let found = load_all(&api.store, &path).await?;
    let version = found.record.versions().find(&schema).map(Value::from);
    let version = version.unwrap_or_else(|| (-1).into());
    Ok(response::value(&json!({ "version": version })))
}
