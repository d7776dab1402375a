//! Validation of replication cluster lists. A confirmed (validated and active) list contains only
//! clusters that exist and that the tenant and the namespace allow. Every change that could break
//! this invariant is checked here under the metadata lock, so the engine needs only the list
//! itself.

use crate::geo::survey::walk;
use crate::{AdminRejectionReason, ControlPlane, ControlPlaneError, Result, error};
use serde_json::Value;
use vela_engine::metadata::cluster_list::{CONFIRMED, ReplicationClusterList};
use vela_engine::metadata::global::effective_policies;
use vela_engine::metadata::topic_policies_key;
use vela_engine::name::TopicName;
use vela_metadata::{JsonDocument, Table};

/// Namespace field that restricts the tenant's allowed clusters further. An empty list means no
/// restriction.
pub const ALLOWED: &str = "allowed_clusters";
/// The value that clients put into `replicate_to` to disable replication for a message.
const NOWHERE: &str = "__local__";

/// Returns the strings in a JSON array.
pub fn names(list: Option<&Value>) -> Vec<String> {
    let items = list.and_then(Value::as_array).into_iter().flatten();
    items.filter_map(Value::as_str).map(str::to_owned).collect()
}

fn forbidden(text: &str) -> ControlPlaneError {
    AdminRejectionReason::Forbidden.with(text)
}

/// Returns the first of `clusters` that is neither the local cluster nor in `allowed`.
fn beyond<'a>(
    control: &ControlPlane,
    clusters: &'a [String],
    allowed: &[String],
) -> Option<&'a String> {
    clusters
        .iter()
        .find(|it| it.as_str() != &*control.cluster && !allowed.contains(it))
}

/// Returns the clusters that a tenant may use.
pub(crate) async fn of_tenant(control: &ControlPlane, tenant: &str) -> Result<Vec<String>> {
    let stored = control.store.tenant(tenant).await?.unwrap_or_default();
    Ok(names(stored.get("allowedClusters")))
}

/// Fails if the list is empty or names a cluster that does not exist.
pub(crate) async fn check_known(control: &ControlPlane, clusters: &[String]) -> Result<()> {
    if clusters.is_empty() {
        return Err(error::precondition(
            "ClusterIds should not be null or empty",
        ));
    }
    let known = control.store.names(Table::Cluster.all()).await?;
    if let Some(unknown) = beyond(control, clusters, &known) {
        return Err(forbidden(&format!("Invalid cluster id: {unknown}")));
    }
    Ok(())
}

/// Returns whether `clusters` includes the local cluster.
pub(crate) fn has_own(control: &ControlPlane, clusters: &[String]) -> bool {
    clusters.iter().any(|it| it.as_str() == &*control.cluster)
}

/// Returns whether `clusters` makes the local cluster replicate to at least one other cluster.
pub(crate) fn replicates(control: &ControlPlane, clusters: &[String]) -> bool {
    has_own(control, clusters) && beyond(control, clusters, &[]).is_some()
}

/// Validates the cluster list of an admin request. Scripts may use another name for the local
/// cluster, so a list without the local cluster is accepted if it cannot stop any replication.
/// `targets` are the current target clusters.
pub(crate) async fn check_request(
    control: &ControlPlane,
    tenant: &str,
    namespace: &JsonDocument,
    targets: &[String],
    clusters: &[String],
) -> Result<()> {
    match targets.is_empty() && !has_own(control, clusters) {
        true => check_known(control, clusters).await,
        false => check(control, tenant, namespace, clusters).await,
    }
}

/// Logs a warning if the cluster list of the namespace or topic `of` omits the local cluster.
pub(crate) fn warn_if_foreign(control: &ControlPlane, of: &str, clusters: &[String]) {
    if !clusters.is_empty() && !has_own(control, clusters) {
        let own = &*control.cluster;
        tracing::warn!(
            of,
            own,
            "the list of replication clusters lacks this cluster, and has no effect"
        );
    }
}

/// Returns the error for a cluster that a tenant may not use.
pub(crate) fn not_of_tenant(cluster: &str, tenant: &str) -> ControlPlaneError {
    forbidden(&format!(
        "Cluster [{cluster}] is not in the list of allowed clusters list for tenant [{tenant}]"
    ))
}

/// Fails if `clusters` is not a valid replication list for a namespace with the given policies, or
/// for one of its topics.
pub(crate) async fn check(
    control: &ControlPlane,
    tenant: &str,
    namespace: &JsonDocument,
    clusters: &[String],
) -> Result<()> {
    check_known(control, clusters).await?;
    if let Some(cluster) = beyond(control, clusters, &of_tenant(control, tenant).await?) {
        return Err(not_of_tenant(cluster, tenant));
    }
    if clusters.iter().any(|cluster| cluster == NOWHERE) {
        return Err(forbidden(&format!(
            "Cluster [{NOWHERE}] needs another name: it would get the messages whose replication is disabled"
        )));
    }
    let (own, allowed) = (&*control.cluster, names(namespace.get(ALLOWED)));
    if let Some(cluster) = beyond(control, clusters, &allowed).filter(|_| !allowed.is_empty()) {
        return Err(forbidden(&format!(
            "Cluster [{cluster}] is not in the allowedClusters of the namespace"
        )));
    }
    if !has_own(control, clusters) {
        return Err(error::precondition(&format!(
            "Can not remove the local cluster [{own}] from the replication clusters. To leave this cluster, set the \
             list to [{own}] and delete the topics"
        )));
    }
    Ok(())
}

/// Activates the replication cluster list in `field` by copying it to the confirmed list, which is
/// the one that replication uses. Clears the confirmed list if `field` is absent or omits the local
/// cluster.
pub(crate) fn confirm(control: &ControlPlane, policies: &mut JsonDocument, field: &str) {
    let list = policies.get(field).cloned();
    match list.filter(|it| has_own(control, &names(Some(it)))) {
        Some(list) => policies.insert(CONFIRMED.to_owned(), list),
        None => policies.remove(CONFIRMED),
    };
}

fn targets(control: &ControlPlane, list: Option<&ReplicationClusterList>) -> Vec<String> {
    let targets = list.into_iter().flat_map(|it| it.targets(&control.cluster));
    targets.map(str::to_owned).collect()
}

/// Returns the clusters to which a namespace with these policies is replicated.
pub fn targets_of_namespace(control: &ControlPlane, policies: &JsonDocument) -> Vec<String> {
    targets(
        control,
        ReplicationClusterList::of_namespace(policies).as_ref(),
    )
}

/// Returns the clusters to which a topic is replicated.
pub async fn targets_of_topic(control: &ControlPlane, topic: &TopicName) -> Result<Vec<String>> {
    let own = control.store.document(topic_policies_key(topic)).await?;
    if let Some(list) =
        ReplicationClusterList::of_topic(&effective_policies(own.unwrap_or_default()))
    {
        return Ok(targets(control, Some(&list)));
    }
    Ok(targets_of_namespace(
        control,
        &control.store.namespace_of(topic).await?,
    ))
}

/// Logs the target clusters that were added to or removed from the namespace or topic `of`.
pub(crate) fn log_change(of: &str, before: &[String], after: &[String]) {
    for cluster in after.iter().filter(|it| !before.contains(it)) {
        tracing::info!(of, cluster, "replication is turned on");
    }
    for cluster in before.iter().filter(|it| !after.contains(it)) {
        tracing::warn!(
            of,
            cluster,
            "replication is turned off: what was not sent yet will not be sent"
        );
    }
}

/// Finds a namespace or topic under `within` that is replicated to a cluster matching `is_meant`,
/// and returns a message that names it. `within` is empty, `tenant/` or `tenant/namespace/`.
pub(crate) async fn find_use(
    control: &ControlPlane,
    within: &str,
    is_meant: impl Fn(&str) -> bool,
) -> Result<Option<String>> {
    let mut found = None;
    walk(control, within, |holder| {
        for list in holder.lists() {
            if let Some(cluster) = list.targets(&control.cluster).find(|it| is_meant(it)) {
                found.get_or_insert_with(|| {
                    let name = holder.name;
                    format!(
                        "{name} is replicated to [{cluster}]; remove that cluster from its replication clusters first"
                    )
                });
            }
        }
    })
    .await?;
    Ok(found)
}

/// Fails if a namespace or topic under `within` is replicated to a cluster that is not in
/// `allowed`.
pub(crate) async fn check_narrowing(
    control: &ControlPlane,
    within: &str,
    allowed: &[String],
) -> Result<()> {
    let found = find_use(control, within, |cluster| {
        allowed.iter().all(|it| it != cluster)
    })
    .await?;
    found.map_or(Ok(()), |text| Err(error::conflict(&text)))
}

/// Rejects deleting a replicated topic: messages not yet replicated would be lost, and the remote
/// cluster would recreate the topic.
pub(crate) async fn check_deletion(control: &ControlPlane, topic: &TopicName) -> Result<()> {
    let targets = targets_of_topic(control, topic).await?;
    if targets.is_empty() {
        return Ok(());
    }
    let text = format!(
        "Delete forbidden topic is replicated on clusters [{}]. Set its list to [{}] first, or use force",
        targets.join(", "),
        control.cluster
    );
    Err(AdminRejectionReason::Unprocessable.with(&text))
}
