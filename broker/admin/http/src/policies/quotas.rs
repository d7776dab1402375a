//! The backlog quota routes. The `backlogQuotaType` parameter selects the size quota or the time
//! quota.

use super::{namespace, scope_of, topic, with_sources};
use crate::body::{self, RequestBody};
use crate::params::QueryParams;
use crate::response::{self, ApiError};
use crate::target::{NamespacePath, TopicPathParams};
use crate::{ApiResult, ApiState};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::Response;
use serde_json::Value;
use std::borrow::Cow;
use vela_control::policies::topic_policies;
use vela_metadata::policy::PolicyHierarchyLevel::{Broker, Namespace, Topic};
use vela_metadata::policy::{PolicyDefinition, QUOTAS, SIZE_QUOTA};

fn quota_of(params: &QueryParams) -> Result<&'static PolicyDefinition, ApiError> {
    let Some(wanted) = params.get("backlogQuotaType") else {
        return Ok(&SIZE_QUOTA);
    };
    let known = QUOTAS.into_iter().find(|it| it.name(Topic) == wanted);
    known.ok_or_else(|| response::bare(StatusCode::NOT_FOUND).into())
}

fn by_type<'a>(value: impl Fn(&PolicyDefinition) -> Option<Cow<'a, Value>>) -> Response {
    let entry = |quota: &PolicyDefinition| Some((quota.name(Topic), value(quota)?.into_owned()));
    response::value(&QUOTAS.into_iter().filter_map(entry).collect())
}

pub(super) async fn quotas(api: ApiState, Path((tenant, name)): NamespacePath) -> ApiResult {
    let stored = api.store.policies(&tenant, &name).await?;
    Ok(by_type(|it| it.stored(Namespace, &stored, &api.cluster)))
}

pub(super) async fn set_quota(
    api: ApiState,
    Path((tenant, name)): NamespacePath,
    params: QueryParams,
    body: RequestBody,
) -> ApiResult {
    let (quota, body) = (quota_of(&params)?, body.json()?);
    // Report a missing namespace before an invalid value.
    api.store.policies(&tenant, &name).await?;
    let name = format!("{tenant}/{name}");
    let value = body::policy(body, quota, Namespace, &name)?;
    namespace::store(&api, &name, quota, value.as_ref()).await
}

pub(super) async fn remove_quota(
    api: ApiState,
    path: NamespacePath,
    params: QueryParams,
) -> ApiResult {
    let quota = quota_of(&params)?;
    namespace::remove(quota, api, path).await
}

pub(super) async fn topic_quotas(
    api: ApiState,
    target: TopicPathParams,
    params: QueryParams,
) -> ApiResult {
    let scope = scope_of(&SIZE_QUOTA, &params);
    let (document, _) = topic_policies(&api, &target.name).await?;
    if !params.flag("applied") {
        let own = scope.stored(document);
        return Ok(by_type(|it| it.stored(Topic, &own, &api.cluster)));
    }
    with_sources(&api, &target.name, &scope.applied(document), |sources| {
        // As in Pulsar, if a topic has its own quota of one type, only that quota is shown, even
        // though the topic inherits the other type.
        let has_own = QUOTAS.iter().any(|it| sources.at(Topic, it).is_some());
        by_type(|it| sources.inherited(it, if has_own { Topic } else { Broker }))
    })
    .await
}

pub(super) async fn set_topic_quota(
    api: ApiState,
    target: TopicPathParams,
    params: QueryParams,
    body: RequestBody,
) -> ApiResult {
    let (quota, body) = (quota_of(&params)?, body.json()?);
    // Report a missing topic before an invalid value.
    topic_policies(&api, &target.name).await?;
    let value = body::policy(body, quota, Topic, target.name.as_str())?;
    topic::store(quota, api, target, params, value).await
}

pub(super) async fn remove_topic_quota(
    api: ApiState,
    target: TopicPathParams,
    params: QueryParams,
) -> ApiResult {
    let quota = quota_of(&params)?;
    topic::store(quota, api, target, params, None).await
}
