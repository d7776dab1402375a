//! Reports each policy's value at the topic, namespace and broker level, for the web UI and
//! `vela policies`.

use super::with_sources;
use crate::target::{NamespacePath, TopicPathParams};
use crate::{ApiResult, ApiState, response};
use axum::extract::Path;
use axum::response::Response;
use serde_json::{Value, json};
use vela_control::policies::topic_policies;
use vela_metadata::JsonDocument;
use vela_metadata::policy::topic::LocalOrGlobalPolicy;
use vela_metadata::policy::{PolicyDefinition, PolicyHierarchyLevel, TopicPolicyHierarchy};

pub(crate) async fn of_namespace(api: ApiState, Path((tenant, name)): NamespacePath) -> ApiResult {
    Ok(levels(&TopicPolicyHierarchy {
        namespace: &api.store.policies(&tenant, &name).await?,
        topic: &JsonDocument::new(),
        settings: &api.settings(),
    }))
}

pub(crate) async fn of_topic(api: ApiState, target: TopicPathParams) -> ApiResult {
    let own = LocalOrGlobalPolicy::Local.applied(topic_policies(&api, &target.name).await?.0);
    with_sources(&api, &target.name, &own, levels).await
}

/// Responds with `{"topic":...,"namespace":...,"broker":...}` for each topic policy, and for each
/// namespace-only policy whose value is an object.
fn levels(sources: &TopicPolicyHierarchy<'_>) -> Response {
    let of_namespaces =
        PolicyDefinition::all(PolicyHierarchyLevel::Namespace).filter(|(policy, _)| {
            policy.name(PolicyHierarchyLevel::Topic).is_empty() && policy.members().is_some()
        });
    let policies = PolicyDefinition::all(PolicyHierarchyLevel::Topic)
        .chain(of_namespaces)
        .map(|(policy, place)| {
            let levels = PolicyHierarchyLevel::ALL
                .map(|level| (level.name(), json!(sources.at(level, policy))));
            (place.name, Value::from_iter(levels))
        });
    response::value(&policies.collect())
}
