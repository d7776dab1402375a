//! Auto-scaling policies of scalable topics, at the topic level (stored in the topic's record) and
//! at the namespace level.

use crate::intents::ScopedMetadataLock;
use crate::scalable::StoredScalableTopic;
use crate::{ControlPlane, ControlPlaneError, Result};
use serde_json::json;
use vela_engine::name::TopicName;
use vela_engine::scalable::scaling::{Overrides, Policy};
use vela_metadata::JsonDocument;

/// The name of the namespace policy field for auto-scaling, which is also the last part of its REST
/// path.
pub const FIELD: &str = "scalableTopicAutoScalePolicy";

/// Returns the auto-scaling policy for a namespace's topics. An invalid stored policy, which a
/// namespace may have been created with, is ignored.
fn of_namespace(control: &ControlPlane, namespace: &JsonDocument) -> Policy {
    let stored = namespace
        .get(FIELD)
        .and_then(|it| serde_json::from_value(it.clone()).ok());
    Policy::of(&control.settings()).with(stored.as_ref())
}

/// Returns the effective auto-scaling policy of a topic.
pub async fn applied(control: &ControlPlane, stored: &StoredScalableTopic) -> Result<Policy> {
    let namespace = control.store.namespace_of(&stored.name).await?;
    Ok(of_namespace(control, &namespace).with(stored.record.scaling.as_ref()))
}

/// Sets a topic's auto-scaling overrides to the result of `checked`, which validates them against
/// the inherited policy.
pub async fn set<E: From<ControlPlaneError>>(
    control: &ControlPlane,
    name: &TopicName,
    checked: impl FnOnce(Policy) -> Result<Option<Overrides>, E>,
) -> Result<(), E> {
    let _turn = ScopedMetadataLock::of_topic(control, name).await?;
    let stored = StoredScalableTopic::load(control, name).await?;
    let mut record = stored.record.clone();
    record.scaling = checked(of_namespace(
        control,
        &control.store.namespace_of(name).await?,
    ))?;
    Ok(stored.replace(control, &record).await?)
}

/// Sets or removes the auto-scaling overrides of `tenant/namespace`.
pub async fn set_of_namespace(
    control: &ControlPlane,
    name: &str,
    overrides: Option<Overrides>,
) -> Result<()> {
    let change = |policies: &mut JsonDocument| {
        match &overrides {
            Some(overrides) => policies.insert(FIELD.into(), json!(overrides)),
            None => policies.remove(FIELD),
        };
    };
    let _changing = control.lock().await?;
    control.store.change_policies(name, change).await
}
