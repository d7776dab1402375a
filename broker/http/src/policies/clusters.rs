//! The routes for the clusters of a namespace and of a topic. Their rules are in [`lists`].

use super::change::{change_locked_topic, topic_policies};
use super::{NO_NAMESPACE, NamespacePath};
use crate::body::{self, RequestBody};
use crate::geo::lists::{self, ALLOWED};
use crate::geo::{events, remote_topics};
use crate::response::{self, ApiError};
use crate::target::TopicTarget;
use crate::{ApiResult, ApiState, scalable};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde_json::{Value, json};
use vela_engine::metadata::cluster_list::{OF_NAMESPACE, OF_TOPIC};
use vela_engine::name::TopicName;
use vela_metadata::policy::PolicySources;
use vela_metadata::policy::topic::PolicyScope;
use vela_metadata::{Document, set_field};

pub(super) async fn replication(api: ApiState, Path((tenant, name)): NamespacePath) -> ApiResult {
    let stored = api.store.policies(&tenant, &name).await?;
    let own = json!([api.cluster.as_ref()]);
    Ok(response::value(stored.get(OF_NAMESPACE).unwrap_or(&own)))
}

pub(super) async fn allowed(api: ApiState, Path((tenant, name)): NamespacePath) -> ApiResult {
    let stored = api.store.policies(&tenant, &name).await?;
    Ok(response::value(stored.get(ALLOWED).unwrap_or(&json!([]))))
}

pub(super) async fn set_replication(
    api: ApiState,
    Path((tenant, name)): NamespacePath,
    body: RequestBody,
) -> ApiResult {
    let clusters = body::string_set(body.json()?, "clusters")?;
    let changing = api.changes.lock().await?;
    let mut stored = api.store.policies(&tenant, &name).await?;
    let before = lists::targets_of_namespace(&api, &stored);
    lists::check_request(&api, &tenant, &stored, &before, &clusters).await?;
    if lists::replicates(&api, &clusters) {
        scalable::refuse_within(
            &api,
            &format!("{tenant}/{name}/"),
            "be replicated to other clusters",
        )
        .await?;
    }
    let change = |policies: &mut Document| {
        policies.insert(OF_NAMESPACE.to_owned(), json!(clusters));
        lists::confirm(&api, policies, OF_NAMESPACE);
    };
    api.store
        .change_policies(&tenant, &name, NO_NAMESPACE, change)
        .await?;
    drop(changing);
    change(&mut stored);
    let (full, after) = (
        format!("{tenant}/{name}"),
        lists::targets_of_namespace(&api, &stored),
    );
    lists::warn_if_foreign(&api, &full, &clusters);
    lists::log_change(&full, &before, &after);
    events::follow_listed(&api, &full).await?;
    Ok(StatusCode::OK.into_response())
}

pub(super) async fn set_allowed(
    api: ApiState,
    Path((tenant, name)): NamespacePath,
    body: RequestBody,
) -> ApiResult {
    let clusters = body::string_set(body.json()?, "clusters")?;
    let _changing = api.changes.lock().await?;
    let stored = api.store.policies(&tenant, &name).await?;
    lists::check_known(&api, &clusters).await?;
    let targets = lists::targets_of_namespace(&api, &stored);
    if let Some(cluster) = targets.iter().find(|it| !clusters.contains(it)) {
        return Err(response::invalid(&format!(
            "Allowed clusters do not contain the replication cluster [{cluster}]; take it off the namespace's list first"
        )));
    }
    lists::check_narrowing(&api, &format!("{tenant}/{name}/"), &clusters).await?;
    let change = |policies: &mut Document| _ = policies.insert(ALLOWED.into(), json!(clusters));
    api.store
        .change_policies(&tenant, &name, NO_NAMESPACE, change)
        .await?;
    Ok(StatusCode::OK.into_response())
}

/// Sets or removes the list of a topic.
pub(super) async fn set_of_topic(
    api: &ApiState,
    target: &TopicTarget,
    scope: PolicyScope,
    list: Option<&Value>,
) -> ApiResult {
    let topic = &target.name;
    topic_policies(api, target).await?;
    let parent = api.store.parent(topic).await?;
    let partitions = target
        .partitions
        .as_ref()
        .or(parent.as_ref())
        .map_or(0, |it| it.topic.count);
    // Only allowed clusters are asked, and without the lock. So the list is checked twice.
    check_of_topic(api, topic, list).await?;
    remote_topics::check_alike(api, topic, partitions, lists::names(list)).await?;
    let changing = api.changes.lock().await?;
    check_of_topic(api, topic, list).await?;
    let before = lists::targets_of_topic(api, topic).await?;
    let change = |own: &mut Document, _: &PolicySources<'_>| {
        set_field(own, OF_TOPIC, list.cloned());
        lists::confirm(api, own, OF_TOPIC);
        Ok(())
    };
    let done = change_locked_topic(api, target, scope, change).await?;
    let after = lists::targets_of_topic(api, topic).await?;
    drop(changing);
    lists::warn_if_foreign(api, topic.base(), &lists::names(list));
    lists::log_change(topic.base(), &before, &after);
    remote_topics::spread(api, topic, partitions).await?;
    Ok(done)
}

async fn check_of_topic(
    api: &ApiState,
    topic: &TopicName,
    list: Option<&Value>,
) -> Result<(), ApiError> {
    if list.is_none() {
        return Ok(());
    }
    if lists::replicates(api, &lists::names(list)) && scalable::is_taken(api, topic).await? {
        let name = topic.scalable();
        return Err(response::failed(&format!(
            "Scalable topics cannot be replicated to other clusters, and {name} is one"
        )));
    }
    let namespace = api.store.namespace_of(topic).await?;
    let mut targets = lists::targets_of_topic(api, topic).await?;
    // A global list travels to these.
    targets.extend(lists::targets_of_namespace(api, &namespace));
    lists::check_request(
        api,
        topic.tenant(),
        &namespace,
        &targets,
        &lists::names(list),
    )
    .await
}
