//! Changes of the stored documents of namespaces and topics.

use crate::geo::events;
use crate::response::{self, ApiError, not_found};
use crate::store_client::document;
use crate::target::TopicTarget;
use crate::{ApiResult, ApiState};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde_json::Value;
use vela_engine::admin::{Answer, TopicRequest};
use vela_engine::authorization::permissions::DESTINATION_AUTH;
use vela_engine::metadata::topic_policies_key;
use vela_metadata::policy::topic::{GLOBAL, PolicyScope};
use vela_metadata::policy::{PolicyError, PolicySources};
use vela_metadata::{Document, Table};

/// Attempts of a conditional write that conflicts with other writers.
const TRIES: usize = 16;

/// Takes `changes`, and changes the document of `tenant/namespace`. `absent` is the reason of the
/// 404 for a namespace that is missing or being deleted.
pub(super) async fn change_namespace(
    api: &ApiState,
    name: &str,
    absent: &str,
    change: impl Fn(&mut Document) -> Result<(), PolicyError>,
) -> ApiResult {
    let _changing = api.changes.lock().await?;
    let key = Table::Namespace.key(name);
    for _ in 0..TRIES {
        let found = api.store.get(key.clone()).await?;
        let found = found.map(|found| (document(&found), found.version));
        let found = found.filter(|(stored, _)| stored.get("deleted") != Some(&Value::Bool(true)));
        let (mut stored, version) = found.ok_or_else(|| not_found(absent))?;
        change(&mut stored)?;
        let text = Value::Object(stored).to_string();
        if api.store.put(key.clone(), text, Some(version)).await? {
            return Ok(StatusCode::NO_CONTENT.into_response());
        }
    }
    Err(response::concurrent_modification())
}

/// A topic's policies document and its version; 404 if the topic does not exist.
pub(crate) async fn topic_policies(
    api: &ApiState,
    target: &TopicTarget,
) -> Result<(Document, u64), ApiError> {
    let is_scalable =
        target.name.partition() < 0 && crate::scalable::is_taken(api, &target.name).await?;
    if target.partitions.is_none() && !is_scalable {
        match api.cores.ask(&target.name, TopicRequest::Clients).await? {
            Answer::Clients { .. } => {}
            other => return Err(target.error(other)),
        }
    }
    let found = api.store.get(topic_policies_key(&target.name)).await?;
    Ok(found.map_or_else(Default::default, |found| (document(&found), found.version)))
}

/// Takes `changes`, and changes the policies of one scope of a topic.
pub(super) async fn change_topic(
    api: &ApiState,
    target: &TopicTarget,
    scope: PolicyScope,
    change: impl Fn(&mut Document, &PolicySources<'_>) -> Result<(), PolicyError>,
) -> ApiResult {
    let _changing = api.changes.lock().await?;
    change_locked_topic(api, target, scope, change).await
}

/// [`change_topic`] for a caller that holds `changes`. An emptied document stays until the topic or
/// all of its policies are deleted, as in Pulsar, where GET can tell the difference.
pub(super) async fn change_locked_topic(
    api: &ApiState,
    target: &TopicTarget,
    scope: PolicyScope,
    change: impl Fn(&mut Document, &PolicySources<'_>) -> Result<(), PolicyError>,
) -> ApiResult {
    let namespace = api.store.namespace_of(&target.name).await?;
    for _ in 0..TRIES {
        let (before, version) = topic_policies(api, target).await?;
        let mut own = before.clone();
        scope.change(&mut own, |own| {
            let sources = PolicySources {
                topic: &scope.applied(before.clone()),
                namespace: &namespace,
                settings: &api.settings(),
            };
            change(own, &sources)
        })?;
        // Setting a global policy again sends it again, for a cluster that has joined since.
        if scope == PolicyScope::Global && own.contains_key(GLOBAL) {
            events::mark_unsent(api, &target.name, &mut own).await?;
        }
        let key = topic_policies_key(&target.name);
        let (is_same, text) = (own == before, Value::Object(own).to_string());
        if is_same || api.store.put(key, text, Some(version)).await? {
            return Ok(StatusCode::NO_CONTENT.into_response());
        }
    }
    Err(response::concurrent_modification())
}

/// Removes the local and the global policies of a topic. Its permissions stay.
pub(super) async fn remove_all(api: ApiState, target: TopicTarget) -> ApiResult {
    let _changing = api.changes.lock().await?;
    let (mut own, _) = topic_policies(&api, &target).await?;
    if own.remove(GLOBAL).is_some() {
        events::mark_unsent(&api, &target.name, &mut own).await?;
    }
    own.retain(|field, _| [DESTINATION_AUTH, events::VERSION].contains(&field.as_str()));
    let key = topic_policies_key(&target.name);
    match own.is_empty() {
        true => api.store.delete(key).await?,
        false => api.store.set(key, own).await?,
    };
    Ok(StatusCode::NO_CONTENT.into_response())
}
