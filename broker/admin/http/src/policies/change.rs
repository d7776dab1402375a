//! Applies changes to namespace and topic policies, and builds the HTTP responses.

use crate::response::{ApiError, no_content};
use crate::target::TopicPathParams;
use crate::{ApiResult, ApiState};
use vela_control::policies;
use vela_metadata::JsonDocument;
use vela_metadata::policy::topic::LocalOrGlobalPolicy;
use vela_metadata::policy::{PolicyError, TopicPolicyHierarchy};

/// Modifies a namespace's policies. `absent` is the 404 message for a namespace that is missing or
/// being deleted.
pub(super) async fn change_namespace(
    api: &ApiState,
    name: &str,
    absent: &str,
    change: impl Fn(&mut JsonDocument) -> Result<(), PolicyError>,
) -> ApiResult {
    no_content(
        policies::change_namespace(api, name, absent, |it| change(it).map_err(ApiError::from))
            .await,
    )
}

pub(super) async fn change_topic(
    api: &ApiState,
    target: &TopicPathParams,
    scope: LocalOrGlobalPolicy,
    change: impl Fn(&mut JsonDocument, &TopicPolicyHierarchy<'_>) -> Result<(), PolicyError>,
) -> ApiResult {
    let changed = policies::change_topic(api, &target.name, scope, |own, sources| {
        change(own, sources).map_err(ApiError::from)
    });
    no_content(changed.await)
}

pub(super) async fn remove_all(api: ApiState, target: TopicPathParams) -> ApiResult {
    no_content(policies::remove_all(&api, &target.name).await)
}
