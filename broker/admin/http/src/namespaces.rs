//! `/admin/v2/namespaces`: listing, creating, deleting and unloading. Individual policies are in
//! `policies`.

use crate::authorization::authorize;
use crate::body::{self, RequestBody};
use crate::params::QueryParams;
use crate::permissions::show_with_permissions;
use crate::response::{self, ApiError, no_content, not_found};
use crate::routes::Operation::{
    AssignResourceGroup, ListTopics, ManageBroker, ManageNamespaces, ManagePolicies,
    UnloadNamespace,
};
use crate::routes::{AuthorizedRoutes, get, put};
use crate::target::NamespacePath;
use crate::{ApiResult, ApiState, topic_list};
use axum::extract::Path;
use axum::http::StatusCode;
use serde_json::{Value, json};
use vela_control::audit::AdminCaller;
use vela_control::bundles::{boundaries, topics_of_bundle};
use vela_control::namespaces;
use vela_control::resource_groups::GROUP;
use vela_control::topic_list::{PagedTopicIterator, WITH_SEGMENTS};
use vela_control::topics::unload_after;
use vela_engine::authorization::ProtectedResource;
use vela_engine::metadata::cluster_list::OF_NAMESPACE;
use vela_metadata::keys::DOMAINS;
use vela_metadata::policy::namespace;
use vela_metadata::{JsonDocument, Table};

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::under("/admin/v2/namespaces/{tenant}")
        .route("", get(ManageNamespaces, list))
        .route(
            "/{namespace}",
            get(ManagePolicies, policies)
                .put(ManageNamespaces, create)
                .delete(ManageNamespaces, remove),
        )
        .route("/{namespace}/topics", get(ListTopics, topics))
        .route("/{namespace}/bundles", get(ListTopics, bundles))
        .route("/{namespace}/unload", put(UnloadNamespace, unload))
        .route(
            "/{namespace}/{bundle}/unload",
            put(UnloadNamespace, unload_bundle),
        )
}

/// Returns the default values of a namespace's policies document.
fn defaults(cluster: &str) -> JsonDocument {
    let defaults = json!({
        "replication_clusters": [cluster],
        "allowed_clusters": [],
        "backlog_quota_map": {},
        "clusterDispatchRate": {},
        "topicDispatchRate": {},
        "subscriptionDispatchRate": {},
        "replicatorDispatchRate": {},
        "clusterSubscribeRate": {},
        "publishMaxMessageRate": {},
        "latency_stats_sample_rate": {},
        "deleted": false,
        "encryption_required": false,
        "subscription_auth_mode": "None",
        "offload_threshold": -1,
        "offload_threshold_in_seconds": -1,
        "schema_compatibility_strategy": "UNDEFINED",
        "is_allow_auto_update_schema": true,
        "is_allow_auto_update_schema_with_replicator": true,
        "schema_validation_enforced": false,
        "subscription_types_enabled": [],
        "properties": {},
        "migrated": false,
    });
    match defaults {
        Value::Object(defaults) => defaults,
        _ => JsonDocument::new(),
    }
}

async fn list(api: ApiState, Path(tenant): Path<String>) -> ApiResult {
    if api.store.tenant(&tenant).await?.is_none() {
        return Err(not_found("Tenant not found"));
    }
    let found = api.store.list(Table::Namespace.below(&tenant)).await?;
    let names = found
        .iter()
        .filter_map(|(key, _)| Table::Namespace.name(key));
    Ok(response::value(&names.map(Value::from).collect()))
}

async fn policies(api: ApiState, Path((tenant, name)): NamespacePath) -> ApiResult {
    let stored = api.store.policies(&tenant, &name).await?;
    let mut all = defaults(&api.cluster);
    all.insert("bundles".into(), bundles_json(&stored));
    all.extend(namespace::shown(stored, &api.cluster));
    show_with_permissions(&api, &format!("{tenant}/{name}"), all).await
}

async fn create(
    api: ApiState,
    actor: AdminCaller,
    Path((tenant, name)): NamespacePath,
    body: RequestBody,
) -> ApiResult {
    let body = body.json()?;
    let (mut stored, _lease) = match body.is_null() {
        true => (JsonDocument::new(), api.bodies.empty(api.owner())),
        false => body::documents(&api, body, &namespace::fields(), "policies")?,
    };
    if !response::is_name(&tenant) || !response::is_name(&name) {
        return Err(response::precondition_failed("Namespace name is not valid"));
    }
    stored.remove("deleted");
    let name = format!("{tenant}/{name}");
    namespace::parse(&mut stored, &api.cluster)?;
    // These fields need the same permissions as their own routes.
    for (field, operation) in [(GROUP, AssignResourceGroup), ("migrated", ManageBroker)] {
        if stored.get(field).is_some_and(|it| *it != false) {
            let resource = ProtectedResource::namespace(&name);
            authorize(&api, actor.principal.as_ref(), operation, resource).await?;
        }
    }
    let clusters = body::string_set(body.field(OF_NAMESPACE), OF_NAMESPACE)?;
    no_content(namespaces::create(&api, actor, &name, stored, &clusters).await)
}

async fn remove(
    api: ApiState,
    Path((tenant, name)): NamespacePath,
    params: QueryParams,
) -> ApiResult {
    no_content(namespaces::delete(&api, format!("{tenant}/{name}"), params.flag("force")).await)
}

async fn topics(
    api: ApiState,
    Path((tenant, name)): NamespacePath,
    params: QueryParams,
) -> ApiResult {
    let domains: &[&str] = match params.get("mode").unwrap_or("PERSISTENT") {
        "PERSISTENT" => &["persistent"],
        "NON_PERSISTENT" => &["non-persistent"],
        "ALL" => &DOMAINS,
        _ => return Ok(response::bare(StatusCode::NOT_FOUND)),
    };
    api.store.policies(&tenant, &name).await?;
    let full = format!("{tenant}/{name}");
    let system = params.flag("includeSystemTopic");
    topic_list::respond(&api, PagedTopicIterator::new(&api, &full, domains), system).await
}

async fn bundles(api: ApiState, Path((tenant, name)): NamespacePath) -> ApiResult {
    let stored = api.store.policies(&tenant, &name).await?;
    Ok(response::value(&bundles_json(&stored)))
}

fn bundles_json(stored: &JsonDocument) -> Value {
    let bounds = boundaries(stored);
    let count = bounds.len().saturating_sub(1);
    json!({ "boundaries": bounds, "numBundles": count })
}

async fn unload(api: ApiState, Path((tenant, name)): NamespacePath) -> ApiResult {
    api.store.policies(&tenant, &name).await?;
    let topics = PagedTopicIterator::new(&api, &format!("{tenant}/{name}"), &WITH_SEGMENTS);
    no_content(unload_after(&api, topics, async { Ok::<_, ApiError>(()) }).await)
}

async fn unload_bundle(
    api: ApiState,
    Path((tenant, name, bundle)): Path<(String, String, String)>,
    params: QueryParams,
) -> ApiResult {
    let full = format!("{tenant}/{name}");
    let topics = || topics_of_bundle(&api, &full, &bundle);
    let moved = crate::cluster::placement::move_to_destination(&api, &params, topics().await?);
    no_content(unload_after(&api, topics().await?, moved).await)
}
