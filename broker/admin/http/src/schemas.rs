//! `/admin/v2/schemas`: the schemas of topics. They are in the metadata store, where the cores change them too. Writes
//! are conditional, so that producers and requests with the same new schema get the same version.

use crate::body::{self, RequestBody};
use crate::params::Params;
use crate::response::{self, ApiError};
use crate::routes::Operation::{AddSchema, ManageSchemas, ReadSchema};
use crate::routes::{Routes, get, post};
use crate::{ApiResult, ApiState, wall_ms};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::Response;
use serde_json::{Map, Value, json};
use std::collections::HashMap;
use vela_control::error;
use vela_control::schemas::{delete_leftovers, read_record, read_version, save};
use vela_control::store::StoreClient;
use vela_engine::name::TopicName;
use vela_metadata::Table;
use vela_metadata::policy::PolicySources;
use vela_schema::{
    Put, Schema, SchemaError, SchemaId, SchemaRecord, SchemaType, StoredSchema, Strategy, Versions,
};

/// Attempts of a conditional write that conflicts with other writers.
const TRIES: usize = 8;

pub(super) fn routes() -> Routes {
    Routes::under("/admin/v2/schemas/{tenant}/{namespace}/{topic}")
        .route(
            "/schema",
            get(ReadSchema, newest)
                .post(AddSchema, add)
                .delete(ManageSchemas, remove),
        )
        .route("/schema/{version}", get(ReadSchema, version))
        .route("/schemas", get(ReadSchema, all))
        .route("/metadata", get(ReadSchema, metadata))
        .route(
            "/compatibility",
            post(ManageSchemas, compatibility).read_only(),
        )
        .route("/version", post(ReadSchema, find).read_only())
}

type PathParams = Path<HashMap<String, String>>;

/// The schema versions of the topic that a path names.
struct TopicSchemas {
    namespace: String,
    record: SchemaRecord,
    /// The version of the key in the metadata store; 0 if it is absent.
    stored: u64,
}

fn unreadable(error: SchemaError) -> ApiError {
    response::internal(&error.to_string()).into()
}

/// Reads the record, which has the newest version.
async fn load(
    store: &StoreClient,
    path: &HashMap<String, String>,
) -> Result<TopicSchemas, ApiError> {
    let part = |name: &str| path.get(name).map(String::as_str).unwrap_or_default();
    let namespace = format!("{}/{}", part("tenant"), part("namespace"));
    let full = format!("persistent://{namespace}/{}", part("topic"));
    let name =
        TopicName::parse_public(&full).map_err(|_| response::failed("Topic name is not valid"))?;
    let (record, stored) = read_record(store, SchemaId::of(&name)).await?;
    Ok(TopicSchemas {
        namespace,
        record,
        stored,
    })
}

/// Reads all versions since the last deletion.
async fn load_all(
    store: &StoreClient,
    path: &HashMap<String, String>,
) -> Result<TopicSchemas, ApiError> {
    let mut found = load(store, path).await?;
    while let Some((version, _)) = found.record.missing() {
        let stored = read_version(store, &found.record, version).await?;
        found.record.fill(stored);
    }
    Ok(found)
}

/// The policies of the topic's namespace; 404 if there is no such namespace.
async fn namespace_of(
    store: &StoreClient,
    found: &TopicSchemas,
) -> Result<Map<String, Value>, ApiError> {
    let policies = store.namespace(&found.namespace).await?;
    let text = format!("Namespace {} does not exist", found.namespace);
    policies.ok_or_else(|| response::not_found(&text))
}

/// The compatibility strategy of the topic, else of its namespace, else of the broker.
async fn strategy(api: &ApiState, found: &TopicSchemas) -> Result<Strategy, ApiError> {
    let namespace = namespace_of(&api.store, found).await?;
    let key = Table::TopicPolicies.topic_key(&format!("persistent://{}", found.record.id()));
    let own = api.store.document(key).await?.unwrap_or_default();
    let sources = PolicySources {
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
    let found = load(&api.store, &path).await?;
    let stored = read_version(&api.store, &found.record, number).await?;
    Ok(response::value(&shown(&stored.ok_or_else(not_found)?)?))
}

async fn all(api: ApiState, Path(path): PathParams) -> ApiResult {
    let found = load_all(&api.store, &path).await?;
    let all = found.record.versions().all().iter().map(shown);
    let all = all.collect::<Result<Vec<Value>, _>>()?;
    Ok(response::value(&json!({ "getSchemaResponses": all })))
}

/// Pulsar's storage locations of the versions. Schemas have no ledgers here, so a version stands in as its ledger id.
async fn metadata(api: ApiState, Path(path): PathParams) -> ApiResult {
    let found = load_all(&api.store, &path).await?;
    let location = |stored: &StoredSchema| json!({ "ledgerId": stored.version, "entryId": 0, "version": stored.version });
    let info = location(found.record.versions().latest().ok_or_else(not_found)?);
    let index: Vec<Value> = found.record.versions().all().iter().map(location).collect();
    Ok(response::value(&json!({ "info": info, "index": index })))
}

/// The schema in a request body, and whether its type is given as `BYTES`.
///
/// `BYTES` is stored as `NONE`. So, as in Pulsar, a `BYTES` schema can be a topic's first schema but never follows
/// another, not even itself.
struct UploadedSchema {
    schema: Schema,
    bytes: bool,
}

impl UploadedSchema {
    /// Refuses `BYTES` after any other schema, unless the strategy allows everything.
    fn check(&self, versions: &Versions, strategy: Strategy) -> Result<(), SchemaError> {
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

/// The schema of a request, if there is memory to parse its definition.
fn admitted(api: &ApiState, body: &RequestBody) -> Result<UploadedSchema, ApiError> {
    use vela_limiter::{Kind, Owner};
    let uploaded = uploaded(body)?;
    let admitted = api
        .account
        .admit(Kind::Schemas, Owner::BROKER, uploaded.schema.parsed_size());
    admitted.map_err(|cause| response::unavailable(&cause.to_string()))?;
    Ok(uploaded)
}

/// As in Pulsar, a refused schema gets an error page.
fn refused(error: &SchemaError) -> Response {
    let status = match error {
        SchemaError::Invalid(_) => StatusCode::UNPROCESSABLE_ENTITY,
        SchemaError::Incompatible(_) => StatusCode::CONFLICT,
        SchemaError::TooMany(_) => {
            return response::reason(StatusCode::PRECONDITION_FAILED, &error.to_string());
        }
    };
    response::page_of(status, &error.to_string())
}

async fn add(api: ApiState, Path(path): PathParams, body: RequestBody) -> ApiResult {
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
        if matches!(put, Put::Exists(_))
            || save(&api, &found.record, found.stored, &versions).await?
        {
            return Ok(response::value(&done));
        }
    }
    Err(error::concurrent_modification().into())
}

async fn remove(api: ApiState, Path(path): PathParams, params: Params) -> ApiResult {
    for _ in 0..TRIES {
        let found = load(&api.store, &path).await?;
        // A deletion is stored too. A schema that has outlived its namespace can still be deleted.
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

/// Responds with the version of a schema, or -1 if it has none.
async fn find(api: ApiState, Path(path): PathParams, body: RequestBody) -> ApiResult {
    let schema = admitted(&api, &body)?.schema;
    let found = load_all(&api.store, &path).await?;
    let version = found.record.versions().find(&schema).map(Value::from);
    let version = version.unwrap_or_else(|| (-1).into());
    Ok(response::value(&json!({ "version": version })))
}
