//! Granting, revoking and showing permissions of namespaces, subscriptions and topics.

use crate::answer::{self, LazyJsonObject, LazyJsonValue};
use crate::authorization::authorize;
use crate::body::{self, RequestBody};
use crate::given::RawJson;
use crate::params::QueryParams;
use crate::response::{self, ApiError, no_content};
use crate::routes::{AuthorizedRoutes, Operation, delete, get, post};
use crate::target::{NamespacePath, TopicPathParams};
use crate::{ApiResult, ApiState};
use axum::extract::Path;
use axum::http::StatusCode;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use vela_control::audit::AdminCaller;
use vela_control::permissions::{
    assign, change_permissions, granted_on, set_on_topic, set_on_topics, take, topic_document,
};
use vela_control::store::document;
use vela_engine::authorization::ProtectedResource;
use vela_engine::authorization::permissions::{
    AUTH_POLICIES, DESTINATION_AUTH, NAMESPACE_AUTH, SUBSCRIPTION_ROLES,
};
use vela_engine::name::TopicName;
use vela_metadata::{JsonDocument, Table};

/// Maximum number of permission entries in one multi-topic request. Larger requests get 413,
/// because other changes are blocked while the request is stored.
const BATCH_MAX: usize = 1000;
const ACTIONS: [&str; 6] = [
    "produce",
    "consume",
    "functions",
    "sources",
    "sinks",
    "packages",
];

type NamespaceItemPathParams = Path<(String, String, String)>;

pub(super) fn routes() -> AuthorizedRoutes {
    let at =
        |path: &str| format!("/admin/v2/namespaces/{{tenant}}/{{namespace}}/permissions{path}");
    let (manage, submit) = (
        Operation::ManagePermissions,
        Operation::SubmitTopicPermissions,
    );
    let show = |part| move |api, name| show(api, name, part);
    let batch = |grants| move |api, who, body| batch(api, who, body, grants);
    AuthorizedRoutes::new()
        .route(&at(""), get(manage, show(NAMESPACE_AUTH)))
        .route(&at("/{role}"), post(manage, grant).delete(manage, revoke))
        .route(&at("/subscription"), get(manage, show(SUBSCRIPTION_ROLES)))
        .route(
            &at("/subscription/{subscription}"),
            post(manage, grant_subscription),
        )
        .route(
            &at("/{subscription}/{role}"),
            delete(manage, revoke_subscription),
        )
        .route(
            "/admin/v2/namespaces/grantPermissionsOnTopics",
            post(submit, batch(true)),
        )
        .route(
            "/admin/v2/namespaces/revokePermissionsOnTopics",
            post(submit, batch(false)),
        )
}

pub(super) fn topic_routes(base: &str) -> AuthorizedRoutes {
    let at = |path: &str| format!("{base}/{{topic}}/permissions{path}");
    let manage = Operation::ManageTopicPermissions;
    AuthorizedRoutes::new()
        .route(&at(""), get(manage, show_topic))
        .route(
            &at("/{role}"),
            post(manage, grant_topic).delete(manage, revoke_topic),
        )
}

fn distinct(actions: impl Iterator<Item = Value>) -> Value {
    let mut seen = BTreeSet::new();
    actions
        .filter(|action| seen.insert(action.to_string()))
        .collect()
}

/// Parses a list of actions into their stored form. As in Pulsar, an unknown action becomes `null`.
fn actions(given: RawJson<'_>) -> Result<Value, ApiError> {
    let known = |action: String| Value::from(ACTIONS.contains(&action.as_str()).then_some(action));
    Ok(distinct(
        body::strings(given, "permissions")?.into_iter().map(known),
    ))
}

/// Returns 200 with a namespace's policies, including its topics' permissions, which the API shows
/// under `auth_policies`.
pub(super) async fn show_with_permissions(
    api: &ApiState,
    namespace: &str,
    mut policies: JsonDocument,
) -> ApiResult {
    let (mut of_topics, mut lease) = (Vec::new(), api.answers.empty(api.owner()));
    for domain in ["non-persistent", "persistent"] {
        let found = api
            .store
            .list(Table::TopicPolicies.below(format!("{domain}/{namespace}")))
            .await?;
        of_topics.extend(found.into_iter().map(|(_, stored)| stored));
    }
    let sizes = of_topics.iter().map(|it| size_of_val(it) + it.value.len());
    lease.grow_to(sizes.sum::<usize>() as u64)?;
    let mut auth = take(&mut policies, AUTH_POLICIES);
    for part in [NAMESPACE_AUTH, SUBSCRIPTION_ROLES] {
        auth.entry(part)
            .or_insert_with(|| JsonDocument::new().into());
    }
    answer::of(api, (of_topics, lease), |(of_topics, _)| {
        let by_name = of_topics
            .iter()
            .flat_map(|it| take(&mut document(it), DESTINATION_AUTH));
        let auth = LazyJsonObject::of(auth).with(DESTINATION_AUTH, LazyJsonValue::object(by_name));
        LazyJsonObject::of(policies)
            .with(AUTH_POLICIES, auth)
            .into()
    })
    .await
}

async fn show(api: ApiState, Path((tenant, name)): NamespacePath, part: &'static str) -> ApiResult {
    let mut policies = api.store.policies(&tenant, &name).await?;
    let mut auth = take(&mut policies, AUTH_POLICIES);
    Ok(response::value(&take(&mut auth, part).into()))
}

async fn grant(
    api: ApiState,
    actor: AdminCaller,
    Path((tenant, name, role)): NamespaceItemPathParams,
    body: RequestBody,
) -> ApiResult {
    let actions = actions(body.json()?)?;
    let change = |by_role: &mut JsonDocument| assign(by_role, &role, Some(actions.clone()));
    let full = format!("{tenant}/{name}");
    no_content(change_permissions(&api, &actor, &full, NAMESPACE_AUTH, change).await)
}

async fn revoke(
    api: ApiState,
    actor: AdminCaller,
    Path((tenant, name, role)): NamespaceItemPathParams,
) -> ApiResult {
    let change = |by_role: &mut JsonDocument| assign(by_role, &role, None);
    let full = format!("{tenant}/{name}");
    no_content(change_permissions(&api, &actor, &full, NAMESPACE_AUTH, change).await)
}

async fn grant_subscription(
    api: ApiState,
    actor: AdminCaller,
    Path((tenant, name, subscription)): NamespaceItemPathParams,
    body: RequestBody,
) -> ApiResult {
    let roles = body::strings(body.json()?, "roles")?;
    let roles = distinct(roles.into_iter().map(Value::from));
    let change = |reserved: &mut JsonDocument| {
        reserved.insert(subscription.clone(), roles.clone());
    };
    let full = format!("{tenant}/{name}");
    no_content(change_permissions(&api, &actor, &full, SUBSCRIPTION_ROLES, change).await)
}

async fn revoke_subscription(
    api: ApiState,
    actor: AdminCaller,
    Path((tenant, name, subscription, role)): Path<(String, String, String, String)>,
) -> ApiResult {
    let change = |reserved: &mut JsonDocument| {
        if let Some(Value::Array(roles)) = reserved.get_mut(&subscription) {
            roles.retain(|listed| *listed != role);
            if roles.is_empty() {
                reserved.remove(&subscription);
            }
        }
    };
    let full = format!("{tenant}/{name}");
    no_content(change_permissions(&api, &actor, &full, SUBSCRIPTION_ROLES, change).await)
}

/// Returns all permissions that apply to a topic, including the namespace's. With `onlyOwn`, which
/// the web UI uses, returns only the permissions granted on exactly this topic name.
async fn show_topic(api: ApiState, target: TopicPathParams, params: QueryParams) -> ApiResult {
    let name = &target.name;
    let mut own = topic_document(&api, name).await?;
    if params.flag("onlyOwn") {
        return Ok(response::value(&granted_on(name, own).into()));
    }
    let mut by_name = take(&mut own, DESTINATION_AUTH);
    let mut namespace = api.store.namespace_of(name).await?;
    let mut all = take(&mut take(&mut namespace, AUTH_POLICIES), NAMESPACE_AUTH);
    let own = [name.base(), name.as_str()].map(|name| take(&mut by_name, name));
    for (role, actions) in own.into_iter().flatten() {
        let lists = [all.remove(&role).unwrap_or_default(), actions];
        let joined = lists.iter().filter_map(Value::as_array).flatten();
        all.insert(role, distinct(joined.cloned()));
    }
    Ok(response::value(&all.into()))
}

async fn grant_topic(
    api: ApiState,
    actor: AdminCaller,
    target: TopicPathParams,
    body: RequestBody,
) -> ApiResult {
    let actions = actions(body.json()?)?;
    no_content(
        set_on_topic(
            &api,
            &actor,
            &target.name,
            target.path_param("role"),
            Some(actions),
        )
        .await,
    )
}

async fn revoke_topic(api: ApiState, actor: AdminCaller, target: TopicPathParams) -> ApiResult {
    no_content(set_on_topic(&api, &actor, &target.name, target.path_param("role"), None).await)
}

/// Parses `[{"topic":...,"role":...,"actions":[...]}]` into a map from topic to actions by role.
fn read_batch(body: RawJson<'_>) -> Result<BTreeMap<TopicName, JsonDocument>, ApiError> {
    let wrong =
        || response::malformed("the body must be a list of objects with topic, role and actions");
    let entries = body.items().ok_or_else(wrong)?;
    let count = entries.clone().count();
    if count > BATCH_MAX {
        let text = format!(
            "A request may have at most {BATCH_MAX} permissions, this one has {count}: split it"
        );
        return Err(response::reason(StatusCode::PAYLOAD_TOO_LARGE, &text).into());
    }
    let mut by_topic: BTreeMap<TopicName, JsonDocument> = BTreeMap::new();
    for entry in entries {
        let text = |field| entry.field(field).text();
        let (topic, role) = text("topic").zip(text("role")).ok_or_else(wrong)?;
        let topic = TopicName::parse(&topic)
            .map_err(|error| response::precondition_failed(&error.to_string()))?;
        let actions = actions(entry.field("actions"))?;
        assign(by_topic.entry(topic).or_default(), &role, Some(actions));
    }
    Ok(by_topic)
}

/// Grants or revokes permissions on several topics of one namespace. Nothing is changed unless all
/// topics pass the checks.
async fn batch(api: ApiState, actor: AdminCaller, body: RequestBody, grants: bool) -> ApiResult {
    let by_topic = read_batch(body.json()?)?;
    for topic in by_topic.keys() {
        let operation = Operation::ManageTopicPermissions;
        let resource = ProtectedResource::topic(topic, None);
        authorize(&api, actor.principal.as_ref(), operation, resource).await?;
    }
    no_content(set_on_topics(&api, actor, by_topic, grants).await)
}
