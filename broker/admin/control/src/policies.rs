//! Changes to namespace and topic policies. [`vela_metadata::policy`] defines the policies and
//! their values.

use crate::geo::events;
use crate::intents::share_lock;
use crate::names::{self, TopicNameKind};
use crate::store::{TRIES, document};
use crate::topics::refuse_partition;
use crate::{ControlPlane, ControlPlaneError, Result, error};
use serde_json::Value;
use vela_engine::authorization::permissions::DESTINATION_AUTH;
use vela_engine::metadata::topic_policies_key;
use vela_engine::name::TopicName;
use vela_metadata::JsonDocument;
use vela_metadata::policy::topic::{GLOBAL, LocalOrGlobalPolicy};
use vela_metadata::policy::{PolicyDefinition, PolicyHierarchyLevel, TopicPolicyHierarchy};

/// Modifies the policies of `tenant/namespace`. `absent` is the error message for a namespace that
/// is missing or being deleted.
pub async fn change_namespace<E: From<ControlPlaneError>>(
    control: &ControlPlane,
    name: &str,
    absent: &str,
    change: impl Fn(&mut JsonDocument) -> Result<(), E>,
) -> Result<(), E> {
    let _changing = control.lock().await?;
    control
        .store
        .namespace(name)
        .await?
        .ok_or_else(|| error::not_found(absent))?;
    control
        .store
        .try_change_policies(name, absent, change)
        .await
}

/// Returns a topic's policy document and its version. Fails if the topic does not exist.
pub async fn topic_policies(
    control: &ControlPlane,
    name: &TopicName,
) -> Result<(JsonDocument, u64)> {
    let exists = match names::resolve(control, name).await? {
        TopicNameKind::Absent => false,
        TopicNameKind::Plain | TopicNameKind::Partitioned(_) => true,
        TopicNameKind::Scalable => name.partition() < 0 || control.cores.exists(name).await?,
    };
    if !exists {
        return Err(error::missing(name.as_str()));
    }
    let found = control.store.get(topic_policies_key(name)).await?;
    Ok(found.map_or_else(Default::default, |found| (document(&found), found.version)))
}

/// Returns the maximum number of subscriptions of a topic. 0 means unlimited.
pub(crate) async fn max_subscriptions(control: &ControlPlane, name: &TopicName) -> Result<u64> {
    let sources = TopicPolicyHierarchy {
        topic: &LocalOrGlobalPolicy::Local.applied(topic_policies(control, name).await?.0),
        namespace: &control.store.namespace_of(name).await?,
        settings: &control.settings(),
    };
    Ok(sources.applied().max_subscriptions.into())
}

/// Modifies a topic's local or global policies, depending on `scope`.
pub async fn change_topic<E: From<ControlPlaneError>>(
    control: &ControlPlane,
    name: &TopicName,
    scope: LocalOrGlobalPolicy,
    change: impl Fn(&mut JsonDocument, &TopicPolicyHierarchy<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let _changing = match share_lock(control, name, 0).await? {
        Some(shared) => shared,
        None => control.lock().await?,
    };
    change_locked_topic(control, name, scope, change).await
}

/// Like [`change_topic`], for a caller that already holds the metadata lock. An emptied policy
/// document is kept until the topic or all its policies are deleted, as in Pulsar, where a GET
/// distinguishes empty from absent.
pub(crate) async fn change_locked_topic<E: From<ControlPlaneError>>(
    control: &ControlPlane,
    name: &TopicName,
    scope: LocalOrGlobalPolicy,
    change: impl Fn(&mut JsonDocument, &TopicPolicyHierarchy<'_>) -> Result<(), E>,
) -> Result<(), E> {
    refuse_partition(name, "policies")?;
    let namespace = control.store.namespace_of(name).await?;
    for _ in 0..TRIES {
        let (before, version) = topic_policies(control, name).await?;
        let mut own = before.clone();
        scope.change(&mut own, |own| {
            let sources = TopicPolicyHierarchy {
                topic: &scope.applied(before.clone()),
                namespace: &namespace,
                settings: &control.settings(),
            };
            change(own, &sources)
        })?;
        // Resend a global policy even if its value is unchanged, for any cluster that has joined
        // since it was last set.
        if scope == LocalOrGlobalPolicy::Global && own.contains_key(GLOBAL) {
            events::mark_unsent(control, name, &mut own).await?;
        }
        let key = topic_policies_key(name);
        let (is_same, text) = (own == before, Value::Object(own).to_string());
        if is_same || control.store.put(key, text, Some(version)).await? {
            return Ok(());
        }
    }
    Err(error::concurrent_modification().into())
}

/// Removes a topic's local and global policies, but keeps its permissions.
pub async fn remove_all(control: &ControlPlane, name: &TopicName) -> Result<()> {
    refuse_partition(name, "policies")?;
    let _changing = control.lock().await?;
    let (mut own, _) = topic_policies(control, name).await?;
    if own.remove(GLOBAL).is_some() {
        events::mark_unsent(control, name, &mut own).await?;
    }
    own.retain(|field, _| [DESTINATION_AUTH, events::VERSION].contains(&field.as_str()));
    let key = topic_policies_key(name);
    match own.is_empty() {
        true => control.store.delete(key).await?,
        false => control.store.set(key, own).await?,
    };
    Ok(())
}

/// Logs a warning that a policy has no effect. Such policies are still stored, so that scripts
/// written for Pulsar keep working.
pub fn warn_of_no_effect(of: &str, policy: &str, reason: &str) {
    tracing::warn!(
        of,
        policy,
        "the policy is stored and has no effect: {reason}"
    );
}

/// Warns if the policy that was set on the namespace or topic `of` has no effect.
pub fn warn_if_inert(
    control: &ControlPlane,
    of: &str,
    policy: &PolicyDefinition,
    level: PolicyHierarchyLevel,
) {
    let name = policy.name(level);
    let has_bucket = control.settings().storage_url.is_some();
    let reason = match (policy.inert, name.starts_with("offload")) {
        (Some(reason), _) => reason,
        (None, true) if control.host.map().is_some() => {
            "a cluster keeps all messages in its bucket"
        }
        (None, true) if !has_bucket => "the broker has no --storage-url",
        (None, _) => return,
    };
    warn_of_no_effect(of, name, reason);
}

/// Logs a warning for each policy of a new namespace that has no effect in Vela. Empty values are
/// ignored, because admin clients send them for unset policies.
pub(crate) fn warn_of_document(control: &ControlPlane, of: &str, policies: &JsonDocument) {
    let is_set = |value: &Value| match value {
        Value::Object(members) => !members.is_empty(),
        Value::Array(items) => !items.is_empty(),
        other => other == true || other.as_u64() > Some(0),
    };
    for (policy, place) in PolicyDefinition::all(PolicyHierarchyLevel::Namespace) {
        if policies.get(place.field).is_some_and(is_set) {
            warn_if_inert(control, of, policy, PolicyHierarchyLevel::Namespace);
        }
    }
}
