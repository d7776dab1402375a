//! Publishes the changes of global policies that were made on this cluster.

use super::GlobalPolicyVersion;
use crate::geo::events::{channel, event};
use crate::geo::lists;
use crate::{ControlPlane, Result, error};
use bytes::Bytes;
use serde_json::Value;
use vela_engine::metadata::topic_policies_key;
use vela_engine::name::TopicName;
use vela_metadata::JsonDocument;
use vela_metadata::policy::topic::GLOBAL;

fn payload(topic: &TopicName, document: &JsonDocument) -> Result<Bytes> {
    let global = document.get(GLOBAL).and_then(Value::as_object);
    let encoded = event::encode(topic, global.unwrap_or(&JsonDocument::new()));
    encoded.map(Bytes::from).map_err(|error| {
        error::invalid(&format!(
            "The global policies of {topic} cannot be sent to other clusters: {error}"
        ))
    })
}

/// Flags a topic's global policies as not yet sent to other clusters, if the topic's namespace is
/// replicated.
///
/// Fails if the policies cannot be encoded as a `__change_events` event.
pub(crate) async fn mark_unsent(
    control: &ControlPlane,
    topic: &TopicName,
    document: &mut JsonDocument,
) -> Result<()> {
    let namespace = control.store.namespace_of(topic).await?;
    let before = GlobalPolicyVersion::of(document);
    if before.is_unsent || !lists::targets_of_namespace(control, &namespace).is_empty() {
        payload(topic, document)?;
        let version = GlobalPolicyVersion {
            // The new timestamp must exceed that of the replaced change, even if the other
            // cluster's clock is ahead.
            at_ms: control.wall_ms().max(before.at_ms.saturating_add(1)),
            cluster: control.cluster.to_string(),
            is_unsent: true,
        };
        version.store(document);
    }
    Ok(())
}

/// Flags all previously sent or received global policies of a namespace for resending. The policies
/// keep their timestamps, so newer changes still win.
pub(crate) async fn send_again(control: &ControlPlane, namespace: &str) -> Result<()> {
    for domain in vela_metadata::keys::DOMAINS {
        let prefix = vela_metadata::Table::TopicPolicies.below(format!("{domain}/{namespace}"));
        let mut all = control.store.list(prefix).await?;
        all.retain(|(_, it)| GlobalPolicyVersion::of(&crate::store::document(it)).at_ms > 0);
        for (key, _) in all {
            let _changing = control.lock().await?;
            if let Some(mut document) = control.store.document(key.clone()).await? {
                let version = GlobalPolicyVersion::of(&document);
                GlobalPolicyVersion {
                    is_unsent: version.at_ms > 0,
                    ..version
                }
                .store(&mut document);
                control
                    .store
                    .without_memory_check()
                    .set(key, document)
                    .await?;
            }
        }
    }
    Ok(())
}

/// Publishes the global policies of `topics` to the namespace's `__change_events` topic, and clears
/// their "unsent" flags.
pub(crate) async fn publish(
    control: &ControlPlane,
    namespace: &str,
    topics: &[TopicName],
) -> Result<()> {
    if topics.is_empty() {
        return Ok(());
    }
    let events = channel::name(namespace)?;
    channel::create(control, &events).await?;
    let producer = control.host.open_events(&events, event::DEFINITION).await?;
    for topic in topics {
        let key = topic_policies_key(topic);
        let document = control
            .store
            .document(key.clone())
            .await?
            .unwrap_or_default();
        let version = GlobalPolicyVersion::of(&document);
        // Since the scan that found the unsent policies, the topic may have been deleted or a newer
        // policy event applied.
        if version.is_unsent {
            producer
                .send(event::key(topic), payload(topic, &document)?, version.at_ms)
                .await?;
            mark_sent(control, key, version).await?;
        }
    }
    Ok(())
}

async fn mark_sent(
    control: &ControlPlane,
    key: String,
    mut sent: GlobalPolicyVersion,
) -> Result<()> {
    let _changing = control.lock().await?;
    let mut document = control
        .store
        .document(key.clone())
        .await?
        .unwrap_or_default();
    if GlobalPolicyVersion::of(&document) == sent {
        sent.is_unsent = false;
        sent.store(&mut document);
        control
            .store
            .without_memory_check()
            .set(key, document)
            .await?;
    }
    Ok(())
}
