//! Applies policy events from other clusters. A rejected event is logged and skipped. After any
//! other failure, the event is read again.

use super::GlobalPolicyVersion;
use crate::geo::events::event::TopicPolicyEvent;
use crate::geo::events::{ROUND, channel};
use crate::geo::lists;
use crate::intents::ScopedMetadataLock;
use crate::{ControlPlane, ControlPlaneError, Result, error, schemas};
use serde_json::{Value, json};
use std::fmt::Display;
use vela_codec::entry::Entry;
use vela_codec::weight;
use vela_engine::admin::{AdminResponse, MessageIdToSkip, SubscriptionRequest};
use vela_engine::cost::json_tree;
use vela_engine::metadata::cluster_list::{CONFIRMED, OF_TOPIC};
use vela_engine::metadata::topic_policies_key;
use vela_engine::name::TopicName;
use vela_metadata::JsonDocument;
use vela_metadata::policy::topic::GLOBAL;
use vela_schema::avro::ParsedAvroSchema;
use vela_schema::{SchemaId, read_version};

/// Applies the next batch of a namespace's pending policy events.
pub(crate) async fn apply_waiting(control: &ControlPlane, namespace: &str) -> Result<()> {
    let events = channel::name(namespace)?;
    let mut left = ROUND;
    for part in channel::parts(control, &events).await? {
        // Check that the subscription exists: a peek would create a missing subscription at the
        // earliest message.
        let probe = channel::about(SubscriptionRequest::Properties);
        match control.cores.ask(&part, probe).await? {
            AdminResponse::Properties(_) => {}
            AdminResponse::NoTopic if part.partition() < 0 => {
                return channel::follow_missing(control, &events).await;
            }
            AdminResponse::NoTopic | AdminResponse::NoSubscription => {
                return channel::follow(control, &events, false).await;
            }
            other => return Err(error::from_topic_answer(&part, "", other)),
        }
        while left > 0 && apply_next(control, &part).await? {
            left -= 1;
        }
    }
    Ok(())
}

/// Applies and acknowledges the next policy event. Returns false if no event was pending.
async fn apply_next(control: &ControlPlane, events: &TopicName) -> Result<bool> {
    let peek = channel::about(SubscriptionRequest::Peek(1));
    let (position, data) = match control.cores.ask(events, peek).await? {
        AdminResponse::Entry { position, data } => (position, data),
        AdminResponse::NoMessage => return Ok(false),
        other => return Err(error::from_topic_answer(events, "", other)),
    };
    if let Err(error) = apply_entry(control, events, &data).await {
        let error = refusal(error)?;
        tracing::warn!(topic = %events, %position, error, "an event of global topic policies is skipped");
    }
    let id = MessageIdToSkip {
        position,
        batch_index: None,
        first_chunk: None,
    };
    let skip = channel::about(SubscriptionRequest::SkipIds(vec![id]));
    match control.cores.ask(events, skip).await? {
        AdminResponse::Done => Ok(true),
        other => Err(error::from_topic_answer(events, "", other)),
    }
}

/// Returns the message of a permanent error (a rejection) as `Ok`. Any other error is returned as
/// `Err`.
fn refusal(error: ControlPlaneError) -> Result<String> {
    if !error.is_refusal() {
        return Err(error);
    }
    Ok(error.to_string())
}

fn unreadable(cause: impl Display) -> ControlPlaneError {
    error::invalid(&format!("It cannot be read: {cause}"))
}

async fn apply_entry(control: &ControlPlane, events: &TopicName, data: &[u8]) -> Result<()> {
    let entry = Entry::parse(data).map_err(unreadable)?;
    let mut lease = control.empty_lease().await;
    lease.grow_to((data.len() + entry.metadata.map_or(0, weight::of_metadata)) as u64)?;
    let metadata = entry.decode_metadata().map_err(unreadable)?;
    let (Some(cluster), None) = (metadata.replicated_from.clone(), metadata.marker_type) else {
        return Ok(());
    };
    if !lists::of_tenant(control, events.tenant())
        .await?
        .contains(&cluster)
    {
        return Err(lists::not_of_tenant(
            &format!("{cluster:.256}"),
            events.tenant(),
        ));
    }
    let event = if entry.payload.is_empty() {
        metadata
            .partition_key
            .as_deref()
            .and_then(TopicPolicyEvent::of_key)
    } else {
        let schema = metadata.schema_version.as_deref().and_then(read_version);
        let value = decode(control, events, schema, entry.payload).await?;
        TopicPolicyEvent::of_value(&value)
    };
    let version = GlobalPolicyVersion {
        // Pulsar publishes a change when it is made, and gives it no event time.
        at_ms: metadata
            .event_time
            .filter(|at| *at > 0)
            .unwrap_or(metadata.publish_time),
        cluster,
        is_unsent: false,
    };
    match event {
        Some(event) if event.topic.namespace() == events.namespace() => {
            apply(control, event, version).await
        }
        Some(event) => Err(error::invalid(&format!(
            "{} is in another namespace",
            event.topic
        ))),
        None => Ok(()),
    }
}

/// Decodes an event payload with the schema version that it was written with, because each Pulsar
/// release has its own event schema.
async fn decode(
    control: &ControlPlane,
    events: &TopicName,
    version: Option<u64>,
    payload: &[u8],
) -> Result<Value> {
    let (record, _) = {
        // The schema may be new. Taking the metadata lock brings this broker's copy of the cluster
        // metadata up to date.
        let _changing = control.lock().await?;
        schemas::read_record(&control.store, SchemaId::of(events)).await?
    };
    let found = match version {
        Some(version) => schemas::read_version(&control.store, &record, version).await?,
        None => None,
    };
    let schema = &found
        .ok_or_else(|| unreadable("its schema is not known"))?
        .schema;
    let mut lease = control.empty_lease().await;
    lease.grow_to(schema.parsed_size())?;
    let avro = ParsedAvroSchema::parse(&schema.data).map_err(unreadable)?;
    avro.decode_plain(payload).map_err(unreadable)
}

/// Stores the event's policies, even if the topic has not been replicated to this cluster yet.
async fn apply(
    control: &ControlPlane,
    mut event: TopicPolicyEvent,
    version: GlobalPolicyVersion,
) -> Result<()> {
    let mut lease = control.empty_lease().await;
    lease.grow_to(json_tree(
        &serde_json::to_vec(&event.policies).map_err(unreadable)?,
    ))?;
    let _turn = ScopedMetadataLock::of_topic(control, &event.topic).await?;
    // Policies stored for a deleted namespace would never be removed.
    if control
        .store
        .namespace(event.topic.namespace())
        .await?
        .is_none()
    {
        return Err(error::not_found("Namespace does not exist"));
    }
    let (key, cluster) = (topic_policies_key(&event.topic), version.cluster.as_str());
    let mut document = control
        .store
        .document(key.clone())
        .await?
        .unwrap_or_default();
    if version.is_before(&GlobalPolicyVersion::of(&document)) {
        tracing::info!(topic = %event.topic, cluster, "global topic policies are older than the stored ones, which stay");
        return Ok(());
    }
    judge_list(control, &mut event).await?;
    version.store(&mut document);
    document.insert(GLOBAL.to_owned(), Value::Object(event.policies));
    control.store.set(key, document).await?;
    tracing::info!(topic = %event.topic, cluster, "global topic policies were changed by another cluster");
    Ok(())
}

/// Activates the policy event's replication cluster list if the local admin API would accept that
/// list. Otherwise activates only the acceptable clusters, so that one unknown cluster does not
/// discard the replication backlogs of the others.
async fn judge_list(control: &ControlPlane, event: &mut TopicPolicyEvent) -> Result<()> {
    let (topic, clusters) = (&event.topic, lists::names(event.policies.get(OF_TOPIC)));
    if clusters.is_empty() {
        return Ok(());
    }
    let namespace = control.store.namespace_of(topic).await?;
    match lists::check(control, topic.tenant(), &namespace, &clusters).await {
        Ok(()) => lists::confirm(control, &mut event.policies, OF_TOPIC),
        Err(error) => {
            let error = refusal(error)?;
            let usable = usable(control, topic, &namespace, &clusters).await?;
            tracing::warn!(%topic, error, ?usable, "the global list of clusters is refused here: the topic stays, and is replicated only to the usable ones");
            event.policies.insert(CONFIRMED.to_owned(), json!(usable));
        }
    }
    Ok(())
}

/// Returns the subset of `clusters` that the local admin API would accept as a topic's replication
/// clusters. The result is empty if `clusters` omits the local cluster.
async fn usable(
    control: &ControlPlane,
    topic: &TopicName,
    namespace: &JsonDocument,
    clusters: &[String],
) -> Result<Vec<String>> {
    let own = control.cluster.to_string();
    if !clusters.contains(&own) {
        return Ok(Vec::new());
    }
    let mut others = lists::of_tenant(control, topic.tenant()).await?;
    others.retain(|it| *it != own && clusters.contains(it));
    let mut usable = vec![own];
    for other in others {
        usable.push(other);
        if let Err(error) = lists::check(control, topic.tenant(), namespace, &usable).await {
            refusal(error)?;
            usable.pop();
        }
    }
    Ok(usable)
}
