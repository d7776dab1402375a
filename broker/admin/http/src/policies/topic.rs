//! The topic-level routes that are generated from the policy definitions in
//! [`vela_metadata::policy`].

use super::change::{change_topic, remove_all};
use super::quotas::{remove_topic_quota, set_topic_quota, topic_quotas};
use super::{answer, scope_of, subscription, with_sources};
use crate::body::{self, RequestBody};
use crate::params::QueryParams;
use crate::response::no_content;
use crate::routes::{AuthorizedRoutes, MethodHandlers, Operation, delete, get, post};
use crate::target::TopicPathParams;
use crate::{ApiResult, ApiState};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde_json::Value;
use vela_control::geo::list_changes;
use vela_control::policies::{topic_policies, warn_if_inert};
use vela_metadata::policy::PolicyHierarchyLevel::Topic;
use vela_metadata::policy::topic::{self, GLOBAL, LocalOrGlobalPolicy};
use vela_metadata::policy::{self, PolicyDefinition, PolicyEndpointSpec};

pub(crate) fn routes(base: &str) -> AuthorizedRoutes {
    let operation = Operation::ManagePolicies;
    let mut router = AuthorizedRoutes::under(&format!("{base}/{{topic}}"))
        .route("/policies", delete(operation, remove_all))
        .route("/backlogQuotaMap", get(operation, topic_quotas))
        .route(
            "/backlogQuota",
            post(operation, set_topic_quota).delete(operation, remove_topic_quota),
        )
        .route("/{subscription}/dispatchRate", subscription::methods());
    for (policy, place) in PolicyDefinition::all(Topic).filter(|(_, place)| place.is_routed) {
        router = router.route(&format!("/{}", place.name), methods(policy, place));
    }
    router
}

fn methods(
    policy: &'static PolicyDefinition,
    place: &'static PolicyEndpointSpec,
) -> MethodHandlers {
    let show = move |api, target, params| show(policy, place, api, target, params);
    let set = move |api: ApiState,
                    target: TopicPathParams,
                    params: QueryParams,
                    body: RequestBody| async move {
        let topic = target.name.as_str();
        let value = if policy.is(&policy::TTL) || policy.is(&policy::EXPIRATION) {
            policy.parse(Topic, topic, params.get(place.name).into())?
        } else if policy.is(&policy::DISPATCHER_PAUSE) {
            Some(true.into())
        } else {
            body::policy(body.json()?, policy, Topic, topic)?
        };
        store(policy, api, target, params, value).await
    };
    let remove = move |api, target, params| store(policy, api, target, params, None);
    let operation = match policy.is(&policy::MAX_MESSAGE_SIZE) {
        true => Operation::LimitMessageSize,
        false => Operation::ManagePolicies,
    };
    let methods = get(operation, show);
    let methods = match place.is_put {
        true => methods.put(operation, set),
        false => methods.post(operation, set),
    };
    match place.is_removable {
        true => methods.delete(operation, remove),
        false => methods,
    }
}

async fn show(
    policy: &PolicyDefinition,
    place: &PolicyEndpointSpec,
    api: ApiState,
    target: TopicPathParams,
    params: QueryParams,
) -> ApiResult {
    let scope = scope_of(policy, &params);
    let (document, version) = topic_policies(&api, &target.name).await?;
    let never_had_policies = match scope {
        LocalOrGlobalPolicy::Local => version == 0,
        LocalOrGlobalPolicy::Global => !document.contains_key(GLOBAL),
    };
    if never_had_policies && policy.is(&policy::SUBSCRIPTION_TYPES) {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    if !params.flag("applied") {
        let own = scope.stored(document);
        let value = policy.stored(Topic, &own, &api.cluster);
        return Ok(answer(&api, policy, place, value.as_deref()));
    }
    with_sources(&api, &target.name, &scope.applied(document), |sources| {
        let value = sources.inherited(policy, place.shows_to);
        answer(&api, policy, place, value.as_deref())
    })
    .await
}

pub(super) async fn store(
    policy: &PolicyDefinition,
    api: ApiState,
    target: TopicPathParams,
    params: QueryParams,
    value: Option<Value>,
) -> ApiResult {
    let scope = scope_of(policy, &params);
    if policy.is(&policy::REPLICATION) {
        return no_content(
            list_changes::set_of_topic(&api, &target.name, scope, value.as_ref()).await,
        );
    }
    let done = change_topic(&api, &target, scope, |own, sources| {
        topic::set(own, policy, sources, value.clone())
    })
    .await?;
    if value.is_some() {
        warn_if_inert(&api, target.name.as_str(), policy, Topic);
    }
    Ok(done)
}
