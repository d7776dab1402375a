//! Sets the replication clusters of namespaces and topics. The validation rules are in [`lists`].

use crate::geo::lists::{self, ALLOWED};
use crate::geo::{events, remote_topics};
use crate::policies::{self, topic_policies};
use crate::{ControlPlane, ControlPlaneError, Result, error, scalable};
use serde_json::{Value, json};
use vela_engine::metadata::cluster_list::{OF_NAMESPACE, OF_TOPIC};
use vela_engine::name::TopicName;
use vela_metadata::policy::TopicPolicyHierarchy;
use vela_metadata::policy::topic::LocalOrGlobalPolicy;
use vela_metadata::{JsonDocument, set_field};

/// Sets the clusters to which a namespace is replicated.
pub async fn set_replication(
    control: &ControlPlane,
    tenant: &str,
    name: &str,
    clusters: &[String],
) -> Result<()> {
    let full = format!("{tenant}/{name}");
    let changing = control.lock().await?;
    let mut stored = control.store.policies(tenant, name).await?;
    let before = lists::targets_of_namespace(control, &stored);
    lists::check_request(control, tenant, &stored, &before, clusters).await?;
    if lists::replicates(control, clusters) {
        scalable::refuse_within(
            control,
            &format!("{tenant}/{name}/"),
            "be replicated to other clusters",
        )
        .await?;
    }
    let change = |policies: &mut JsonDocument| {
        policies.insert(OF_NAMESPACE.to_owned(), json!(clusters));
        lists::confirm(control, policies, OF_NAMESPACE);
    };
    control.store.change_policies(&full, change).await?;
    drop(changing);
    change(&mut stored);
    let after = lists::targets_of_namespace(control, &stored);
    lists::warn_if_foreign(control, &full, clusters);
    lists::log_change(&full, &before, &after);
    events::follow_listed(control, &full).await?;
    Ok(())
}

/// Sets the clusters to which a namespace and its topics may be replicated.
pub async fn set_allowed(
    control: &ControlPlane,
    tenant: &str,
    name: &str,
    clusters: &[String],
) -> Result<()> {
    let _changing = control.lock().await?;
    let stored = control.store.policies(tenant, name).await?;
    lists::check_known(control, clusters).await?;
    let targets = lists::targets_of_namespace(control, &stored);
    if let Some(cluster) = targets.iter().find(|it| !clusters.contains(it)) {
        return Err(error::invalid(&format!(
            "Allowed clusters do not contain the replication cluster [{cluster}]; remove it from the namespace's replication clusters first"
        )));
    }
    lists::check_narrowing(control, &format!("{tenant}/{name}/"), clusters).await?;
    let change = |policies: &mut JsonDocument| _ = policies.insert(ALLOWED.into(), json!(clusters));
    control
        .store
        .change_policies(&format!("{tenant}/{name}"), change)
        .await?;
    Ok(())
}

/// Sets or removes a topic's list of replication clusters.
pub async fn set_of_topic(
    control: &ControlPlane,
    topic: &TopicName,
    scope: LocalOrGlobalPolicy,
    list: Option<&Value>,
) -> Result<()> {
    topic_policies(control, topic).await?;
    let parent = control.store.parent(topic).await?;
    let partitions = control
        .store
        .partitions(topic)
        .await?
        .or(parent)
        .map_or(0, |it| it.topic.count);
    // Remote clusters are queried only if they are allowed, and without holding the metadata lock.
    // The cluster list is therefore validated both before and after the query.
    check_of_topic(control, topic, list).await?;
    remote_topics::check_alike(control, topic, partitions, lists::names(list)).await?;
    let changing = control.lock().await?;
    check_of_topic(control, topic, list).await?;
    let before = lists::targets_of_topic(control, topic).await?;
    let change = |own: &mut JsonDocument, _: &TopicPolicyHierarchy<'_>| {
        set_field(own, OF_TOPIC, list.cloned());
        lists::confirm(control, own, OF_TOPIC);
        Ok(())
    };
    policies::change_locked_topic::<ControlPlaneError>(control, topic, scope, change).await?;
    let after = lists::targets_of_topic(control, topic).await?;
    drop(changing);
    lists::warn_if_foreign(control, topic.base(), &lists::names(list));
    lists::log_change(topic.base(), &before, &after);
    remote_topics::create_on_remote_clusters(control, topic, partitions).await?;
    Ok(())
}

async fn check_of_topic(
    control: &ControlPlane,
    topic: &TopicName,
    list: Option<&Value>,
) -> Result<()> {
    if list.is_none() {
        return Ok(());
    }
    if lists::replicates(control, &lists::names(list)) && scalable::is_taken(control, topic).await?
    {
        let name = topic.scalable();
        return Err(error::precondition(&format!(
            "Scalable topics cannot be replicated to other clusters, and {name} is one"
        )));
    }
    let namespace = control.store.namespace_of(topic).await?;
    let mut targets = lists::targets_of_topic(control, topic).await?;
    // A cluster list in the global topic policies is also sent to the namespace's target clusters.
    targets.extend(lists::targets_of_namespace(control, &namespace));
    lists::check_request(
        control,
        topic.tenant(),
        &namespace,
        &targets,
        &lists::names(list),
    )
    .await
}
