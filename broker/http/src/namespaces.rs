//! `/admin/v2/namespaces`: listing, creating, deleting and unloading. Individual policies are in `policies`.

use crate::audit::Actor;
use crate::body::{self, RequestBody};
use crate::deletion::check_namespace;
use crate::geo::{events, lists};
use crate::intents::{Intent, Scope, Turn};
use crate::params::Params;
use crate::permissions::{change_topic_permissions, show_with_permissions};
use crate::response::{self, ApiError, not_found};
use crate::routes::Operation::{ListTopics, ManageNamespaces, ManagePolicies, UnloadNamespace};
use crate::routes::{Routes, get, put};
use crate::topic_list::{DOMAINS, TopicList, WITH_SEGMENTS};
use crate::{ApiResult, ApiState};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use vela_engine::admin::{Answer, TopicRequest};
use vela_engine::authorization::permissions::AUTH_POLICIES;
use vela_engine::metadata::NAMESPACE;
use vela_engine::metadata::cluster_list::OF_NAMESPACE;
use vela_engine::name::TopicName;
use vela_metadata::policy::{AutoCreation, namespace};

/// Bundles of a namespace whose document has none.
const BUNDLES: u64 = 4;
/// Most bundles of a namespace.
pub(super) const BUNDLES_MAX: u64 = 1 << 16;

pub(super) type Policies = Map<String, Value>;
/// The tenant and the namespace of a path.
pub(super) type NamespacePath = Path<(String, String)>;

pub(super) fn routes() -> Routes {
    Routes::under("/admin/v2/namespaces/{tenant}")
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

/// The defaults of the policies document.
fn defaults(cluster: &str) -> Policies {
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
        _ => Policies::new(),
    }
}

/// What the first use of this topic creates, if the topic is missing.
pub(super) async fn auto_creation(
    api: &ApiState,
    topic: &TopicName,
) -> Result<AutoCreation, ApiError> {
    let stored = api.store.namespace_of(topic).await?;
    let settings = api.settings();
    let most = u32::try_from(settings.max_num_partitions_per_partitioned_topic).unwrap_or(0);
    let applied = namespace::applied(&stored, &settings);
    Ok(applied.auto_creation.capped(most))
}

async fn list(api: ApiState, Path(tenant): Path<String>) -> ApiResult {
    if api.store.tenant(&tenant).await?.is_none() {
        return Err(not_found("Tenant not found"));
    }
    let found = api.store.list(format!("{NAMESPACE}{tenant}/")).await?;
    let names = found
        .iter()
        .filter_map(|(key, _)| key.strip_prefix(NAMESPACE));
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
    actor: Actor,
    Path((tenant, name)): NamespacePath,
    body: RequestBody,
) -> ApiResult {
    let body = body.json()?;
    let (mut stored, _lease) = match body.is_null() {
        true => (Policies::new(), api.bodies.empty(api.owner())),
        false => body::documents(&api, body, &namespace::fields(), "policies")?,
    };
    if !response::is_name(&tenant) || !response::is_name(&name) {
        return Err(response::failed("Namespace name is not valid"));
    }
    stored.remove("deleted");
    let name = format!("{tenant}/{name}");
    namespace::parse(&name, &mut stored, &api.cluster)?;
    let turn = Turn::take(&api, Scope::named(&name)).await?;
    let Some(owner) = api.store.tenant(&tenant).await? else {
        return Err(not_found("Tenant does not exist"));
    };
    stored.remove(OF_NAMESPACE);
    let clusters = body::string_set(body.field(OF_NAMESPACE), OF_NAMESPACE)?;
    let allowed = lists::names(owner.get("allowedClusters"));
    if let Some(cluster) = clusters.iter().find(|it| !allowed.contains(it)) {
        return Err(lists::not_of_tenant(cluster, &tenant));
    }
    if !clusters.is_empty() {
        stored.insert(OF_NAMESPACE.into(), json!(clusters));
    }
    // A Pulsar that migrates its clients to here sends a list without this cluster, which stays without effect.
    if lists::has_own(&api, &clusters) {
        lists::check(&api, &tenant, &stored, &clusters).await?;
        lists::confirm(&api, &mut stored, OF_NAMESPACE);
    }
    set_bundles(
        &mut stored,
        api.settings().default_number_of_namespace_bundles,
    )?;
    if api.store.get(format!("{NAMESPACE}{name}")).await?.is_some() {
        return Err(response::conflict("Namespace already exists"));
    }
    let call = NewNamespace {
        of_topics: super::permissions::take_of_topics(&name, &mut stored),
        name,
        policies: stored,
        actor,
    };
    if !call.of_topics.is_empty() {
        return turn.run(Intent::CreateNamespace(call)).await;
    }
    call.carry_out(&api).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Gives a new namespace the number of bundles that its document specifies, or else the broker's default.
fn set_bundles(stored: &mut Policies, default: i64) -> Result<(), ApiError> {
    let given = stored.get("bundles");
    let count = match given.and_then(|bundles| bundles.get("numBundles")?.as_i64()) {
        None if given.is_some_and(|bundles| bundles.get("boundaries").is_some()) => return Ok(()),
        None | Some(0) if default <= 0 => BUNDLES,
        None | Some(0) => default.unsigned_abs().min(BUNDLES_MAX),
        Some(count) if count < 0 || count.unsigned_abs() > BUNDLES_MAX => {
            return Err(response::failed(&format!(
                "Invalid number of bundles. Number of numBundles has to be in the range of (0, 2^32]; at most {BUNDLES_MAX} are taken"
            )));
        }
        Some(count) => count.unsigned_abs(),
    };
    match count {
        BUNDLES => stored.remove("bundles"),
        _ => stored.insert(
            "bundles".into(),
            json!({ "boundaries": even(count), "numBundles": count }),
        ),
    };
    Ok(())
}

/// A namespace that is to be created.
#[derive(Serialize, Deserialize)]
pub(super) struct NewNamespace {
    name: String,
    policies: Policies,
    /// Actions by role of its topics. Each topic's are a key of their own.
    of_topics: Vec<(TopicName, Policies)>,
    #[serde(skip)]
    actor: Actor,
}

impl NewNamespace {
    pub(super) async fn carry_out(&self, api: &ApiState) -> Result<(), ApiError> {
        let (name, actor) = (&self.name, &self.actor);
        let (key, text) = (
            format!("{NAMESPACE}{name}"),
            json!(self.policies).to_string(),
        );
        // Otherwise an earlier attempt has stored it.
        if api.store.put(key, text, Some(0)).await? {
            super::policies::warn_of_document(api, name, &self.policies);
            lists::warn_if_foreign(api, name, &lists::names(self.policies.get(OF_NAMESPACE)));
            lists::log_change(name, &[], &lists::targets_of_namespace(api, &self.policies));
            events::expect_first(api, name).await?;
            let auth = self.policies.get(AUTH_POLICIES).and_then(Value::as_object);
            let none = Policies::new();
            for (part, granted) in auth.into_iter().flatten() {
                actor.log_changes(part, name, &none, granted.as_object().unwrap_or(&none));
            }
        }
        for (topic, given) in &self.of_topics {
            let change = |by_role: &mut Policies| by_role.clone_from(given);
            change_topic_permissions(&api.store, actor, topic, change).await?;
        }
        Ok(())
    }
}

async fn remove(api: ApiState, Path((tenant, name)): NamespacePath, params: Params) -> ApiResult {
    let force = params.flag("force");
    if force && !api.settings().force_delete_namespace_allowed {
        return Err(response::not_allowed(
            "Broker doesn't allow forced deletion of namespaces",
        ));
    }
    let full = format!("{tenant}/{name}");
    let turn = Turn::for_deletion(&api, Scope::named(&full)).await?;
    let Some(stored) = api.store.document(format!("{NAMESPACE}{full}")).await? else {
        return Err(not_found(&format!("Namespace {full} does not exist.")));
    };
    let clusters = stored.get(OF_NAMESPACE).and_then(Value::as_array);
    if clusters.is_some_and(|all| all.iter().any(|it| Some(it) != all.first())) {
        return Err(response::failed(&format!(
            "Cannot delete the global namespace {full}. There are still more than one replication clusters configured or \
             replication clusters is empty."
        )));
    }
    check_namespace(&api, &full, force).await?;
    turn.run(Intent::DeleteNamespace { name: full, force })
        .await
}

async fn topics(api: ApiState, Path((tenant, name)): NamespacePath, params: Params) -> ApiResult {
    let domains: &[&str] = match params.get("mode").unwrap_or("PERSISTENT") {
        "PERSISTENT" => &["persistent"],
        "NON_PERSISTENT" => &["non-persistent"],
        "ALL" => &DOMAINS,
        _ => return Ok(response::bare(StatusCode::NOT_FOUND)),
    };
    api.store.policies(&tenant, &name).await?;
    let full = format!("{tenant}/{name}");
    let system = params.flag("includeSystemTopic");
    TopicList::new(&api, &full, domains).respond(system).await
}

async fn bundles(api: ApiState, Path((tenant, name)): NamespacePath) -> ApiResult {
    let stored = api.store.policies(&tenant, &name).await?;
    Ok(response::value(&bundles_json(&stored)))
}

/// Bounds of `count` bundles of about the same size.
fn even(count: u64) -> Vec<String> {
    let bound = |index: u64| format!("0x{:08x}", (index * (1 << 32) / count).min(0xffff_ffff));
    (0..=count).map(bound).collect()
}

/// The bounds of a namespace's bundles.
pub(super) fn boundaries(stored: &Policies) -> Vec<String> {
    let bounds = stored.get("bundles").and_then(|b| b.get("boundaries"));
    let bounds = bounds
        .and_then(Value::as_array)
        .filter(|bounds| bounds.len() > 1);
    match bounds {
        Some(bounds) => bounds
            .iter()
            .filter_map(|bound| bound.as_str().map(str::to_owned))
            .collect(),
        None => even(BUNDLES),
    }
}

fn bundles_json(stored: &Policies) -> Value {
    let bounds = boundaries(stored);
    let count = bounds.len().saturating_sub(1);
    json!({ "boundaries": bounds, "numBundles": count })
}

/// The bundle that a topic falls into.
pub(super) fn bundle_of(boundaries: &[String], topic: &str) -> String {
    // Pulsar spreads topics over bundles by CRC-32, not by CRC-32C.
    let hash = format!("0x{:08x}", crc32fast::hash(topic.as_bytes()));
    let index = boundaries.partition_point(|bound| *bound <= hash);
    let index = index.clamp(1, boundaries.len().saturating_sub(1).max(1));
    match (boundaries.get(index - 1), boundaries.get(index)) {
        (Some(low), Some(high)) => format!("{low}_{high}"),
        _ => "0x00000000_0xffffffff".to_owned(),
    }
}

/// Applies a change to those of `names` that still exist.
pub(super) async fn change_topics(
    api: &ApiState,
    names: &[TopicName],
    request: fn() -> TopicRequest,
) -> ApiResult {
    for (name, answer) in api.cores.ask_topics(names, request).await? {
        match answer {
            Answer::Done | Answer::NoTopic => {}
            other => return Err(super::target::error(name, "", other)),
        }
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// The same for all topics of a list.
pub(super) async fn change_listed(
    api: &ApiState,
    mut topics: TopicList,
    request: fn() -> TopicRequest,
) -> ApiResult {
    while let Some(names) = topics.next_parsed().await? {
        change_topics(api, &names, request).await?;
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}

pub(super) fn parsed(names: &[String]) -> Vec<TopicName> {
    names
        .iter()
        .filter_map(|name| TopicName::parse(name).ok())
        .collect()
}

async fn unload(api: ApiState, Path((tenant, name)): NamespacePath) -> ApiResult {
    api.store.policies(&tenant, &name).await?;
    let topics = TopicList::new(&api, &format!("{tenant}/{name}"), &WITH_SEGMENTS);
    change_listed(&api, topics, || TopicRequest::Unload).await
}

async fn unload_bundle(
    api: ApiState,
    Path((tenant, name, bundle)): Path<(String, String, String)>,
    params: Params,
) -> ApiResult {
    let full = format!("{tenant}/{name}");
    let topics = || topics_of_bundle(&api, &full, &bundle);
    crate::cluster::placement::move_to_destination(&api, &params, topics().await?).await?;
    change_listed(&api, topics().await?, || TopicRequest::Unload).await
}

/// The topics in a bundle of `tenant/namespace`.
pub(super) async fn topics_of_bundle(
    api: &ApiState,
    full: &str,
    bundle: &str,
) -> Result<TopicList, ApiError> {
    let stored = api.store.namespace(full).await?;
    let stored = stored.ok_or_else(|| not_found("Namespace does not exist"))?;
    let bounds = boundaries(&stored);
    let Some((low, high)) = bundle.split_once('_') else {
        return Err(response::internal("Invalid bundle range").into());
    };
    let Some(at) = bounds.iter().position(|bound| bound == low) else {
        return Err(response::failed(&format!(
            "Invalid lower boundary for bundle {full}/{bundle}."
        )));
    };
    match bounds.get(at + 1) {
        Some(upper) if upper == high => {}
        upper => {
            return Err(response::failed(&format!(
                "Invalid upper boundary for bundle {full}/{bundle}. Expected upper boundary of {full}/{low}_{}",
                upper.map_or("0xffffffff", String::as_str)
            )));
        }
    }
    Ok(TopicList::new(api, full, &WITH_SEGMENTS).in_bundle(bounds, bundle))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundles_are_those_of_pulsar() {
        let bounds = even(4);
        assert_eq!(
            bounds,
            [
                "0x00000000",
                "0x40000000",
                "0x80000000",
                "0xc0000000",
                "0xffffffff"
            ]
        );
        // As Apache Pulsar 5.0.1 answered it.
        let bundle = bundle_of(&bounds, "persistent://op/ns1/t1");
        assert_eq!(bundle, "0x80000000_0xc0000000");
        assert_eq!(bundle_of(&even(1), "x"), "0x00000000_0xffffffff");
    }
}
