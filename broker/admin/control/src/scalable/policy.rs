//! The policies of scaling: a topic's own, in its record, and a namespace's.

use crate::intents::Turn;
use crate::scalable::StoredTopic;
use crate::{Control, ControlError, Result};
use serde_json::json;
use vela_engine::name::TopicName;
use vela_engine::scalable::scaling::{Overrides, Policy};
use vela_metadata::Document;

/// The field of a namespace's document, and the end of its path.
pub const FIELD: &str = "scalableTopicAutoScalePolicy";

/// The policy of the topics of a namespace. An invalid one, as the document of a new namespace may have, sets nothing.
fn of_namespace(control: &Control, namespace: &Document) -> Policy {
    let stored = namespace
        .get(FIELD)
        .and_then(|it| serde_json::from_value(it.clone()).ok());
    Policy::of(&control.settings()).with(stored.as_ref())
}

/// The policy that is in effect on a topic.
pub async fn applied(control: &Control, stored: &StoredTopic) -> Result<Policy> {
    let namespace = control.store.namespace_of(&stored.name).await?;
    Ok(of_namespace(control, &namespace).with(stored.record.scaling.as_ref()))
}

/// Gives a topic the overrides that `checked` finds valid beside what it inherits.
pub async fn set<E: From<ControlError>>(
    control: &Control,
    name: &TopicName,
    checked: impl FnOnce(Policy) -> Result<Option<Overrides>, E>,
) -> Result<(), E> {
    let _turn = Turn::of_topic(control, name).await?;
    let stored = StoredTopic::load(control, name).await?;
    let mut record = stored.record.clone();
    record.scaling = checked(of_namespace(
        control,
        &control.store.namespace_of(name).await?,
    ))?;
    Ok(stored.replace(control, &record).await?)
}

/// Sets or removes the overrides of `tenant/namespace`.
pub async fn set_of_namespace(
    control: &Control,
    name: &str,
    overrides: Option<Overrides>,
) -> Result<()> {
    let change = |policies: &mut Document| {
        match &overrides {
            Some(overrides) => policies.insert(FIELD.into(), json!(overrides)),
            None => policies.remove(FIELD),
        };
    };
    let _changing = control.lock().await?;
    control.store.change_policies(name, change).await
}
