//! The rules for lists of replication clusters. A confirmed list has only targets that exist, and that its tenant and
//! its namespace allow. Every change that could break this is checked here under the lock of changes, so the engine
//! needs nothing but the list.

use super::survey::walk;
use crate::namespaces::Policies;
use crate::response::{self, ApiError};
use crate::{ApiState, CLUSTER};
use axum::http::StatusCode;
use serde_json::Value;
use vela_base::format::Feature;
use vela_engine::metadata::cluster_list::{CONFIRMED, ClusterList};
use vela_engine::metadata::global::effective_policies;
use vela_engine::metadata::topic_policies_key;
use vela_engine::name::TopicName;

/// The field of a namespace that narrows its tenant's clusters, unless it is empty.
pub(crate) const ALLOWED: &str = "allowed_clusters";
/// What clients put into `replicate_to` of a message that must not leave its cluster.
const NOWHERE: &str = "__local__";

/// The strings of a JSON list.
pub(crate) fn names(list: Option<&Value>) -> Vec<String> {
    let items = list.and_then(Value::as_array).into_iter().flatten();
    items.filter_map(Value::as_str).map(str::to_owned).collect()
}

fn forbidden(text: &str) -> ApiError {
    response::reason(StatusCode::FORBIDDEN, text).into()
}

/// The first of `clusters` that is neither this one nor among `allowed`.
fn beyond<'a>(api: &ApiState, clusters: &'a [String], allowed: &[String]) -> Option<&'a String> {
    clusters
        .iter()
        .find(|it| it.as_str() != &*api.cluster && !allowed.contains(it))
}

/// The clusters that a tenant may use.
pub(super) async fn of_tenant(api: &ApiState, tenant: &str) -> Result<Vec<String>, ApiError> {
    let stored = api.store.tenant(tenant).await?.unwrap_or_default();
    Ok(names(stored.get("allowedClusters")))
}

/// Refuses an empty list, and clusters that do not exist.
pub(crate) async fn check_known(api: &ApiState, clusters: &[String]) -> Result<(), ApiError> {
    if clusters.is_empty() {
        return Err(response::failed("ClusterIds should not be null or empty"));
    }
    let known = api.store.names(CLUSTER).await?;
    if let Some(unknown) = beyond(api, clusters, &known) {
        return Err(forbidden(&format!("Invalid cluster id: {unknown}")));
    }
    Ok(())
}

/// Whether a list names this cluster.
pub(crate) fn has_own(api: &ApiState, clusters: &[String]) -> bool {
    clusters.iter().any(|it| it.as_str() == &*api.cluster)
}

/// Whether a list has this cluster send messages to another.
pub(crate) fn replicates(api: &ApiState, clusters: &[String]) -> bool {
    has_own(api, clusters) && beyond(api, clusters, &[]).is_some()
}

/// Checks the list of a request. Scripts may know this cluster by another name, so a list without it passes where it
/// can end no replication. `targets` are the present ones.
pub(crate) async fn check_request(
    api: &ApiState,
    tenant: &str,
    namespace: &Policies,
    targets: &[String],
    clusters: &[String],
) -> Result<(), ApiError> {
    match targets.is_empty() && !has_own(api, clusters) {
        true => check_known(api, clusters).await,
        false => check(api, tenant, namespace, clusters).await,
    }
}

/// Warns if the list that the namespace or topic `of` has got lacks this cluster.
pub(crate) fn warn_if_foreign(api: &ApiState, of: &str, clusters: &[String]) {
    if !clusters.is_empty() && !has_own(api, clusters) {
        let own = &*api.cluster;
        tracing::warn!(
            of,
            own,
            "the list of replication clusters lacks this cluster, and has no effect"
        );
    }
}

/// 403 for a cluster that a tenant may not use.
pub(crate) fn not_of_tenant(cluster: &str, tenant: &str) -> ApiError {
    forbidden(&format!(
        "Cluster [{cluster}] is not in the list of allowed clusters list for tenant [{tenant}]"
    ))
}

/// Refuses a list that cannot be confirmed for a namespace with these policies, or for one of its topics.
pub(crate) async fn check(
    api: &ApiState,
    tenant: &str,
    namespace: &Policies,
    clusters: &[String],
) -> Result<(), ApiError> {
    check_known(api, clusters).await?;
    if let Some(cluster) = beyond(api, clusters, &of_tenant(api, tenant).await?) {
        return Err(not_of_tenant(cluster, tenant));
    }
    if clusters.iter().any(|cluster| cluster == NOWHERE) {
        return Err(forbidden(&format!(
            "Cluster [{NOWHERE}] needs another name: it would get the messages whose replication is disabled"
        )));
    }
    let (own, allowed) = (&*api.cluster, names(namespace.get(ALLOWED)));
    if let Some(cluster) = beyond(api, clusters, &allowed).filter(|_| !allowed.is_empty()) {
        return Err(forbidden(&format!(
            "Cluster [{cluster}] is not in the allowedClusters of the namespace"
        )));
    }
    if !has_own(api, clusters) {
        return Err(response::failed(&format!(
            "Can not remove the local cluster [{own}] from the replication clusters. To leave this cluster, set the \
             list to [{own}] and delete the topics"
        )));
    }
    if let Err(too_old) = api.format().require(Feature::Replication)
        && beyond(api, clusters, &[]).is_some()
    {
        return Err(response::failed(&format!("Replication {too_old}")));
    }
    Ok(())
}

/// Gives effect to the list in `field`, or to its absence. One without this cluster gets none.
pub(crate) fn confirm(api: &ApiState, policies: &mut Policies, field: &str) {
    let list = policies.get(field).cloned();
    match list.filter(|it| has_own(api, &names(Some(it)))) {
        Some(list) => policies.insert(CONFIRMED.to_owned(), list),
        None => policies.remove(CONFIRMED),
    };
}

fn targets(api: &ApiState, list: Option<&ClusterList>) -> Vec<String> {
    let targets = list.into_iter().flat_map(|it| it.targets(&api.cluster));
    targets.map(str::to_owned).collect()
}

/// The clusters to which a namespace with these policies is replicated.
pub(crate) fn targets_of_namespace(api: &ApiState, policies: &Policies) -> Vec<String> {
    targets(api, ClusterList::of_namespace(policies).as_ref())
}

/// The clusters to which a topic is replicated.
pub(crate) async fn targets_of_topic(
    api: &ApiState,
    topic: &TopicName,
) -> Result<Vec<String>, ApiError> {
    let own = api.store.document(topic_policies_key(topic)).await?;
    if let Some(list) = ClusterList::of_topic(&effective_policies(own.unwrap_or_default())) {
        return Ok(targets(api, Some(&list)));
    }
    Ok(targets_of_namespace(
        api,
        &api.store.namespace_of(topic).await?,
    ))
}

/// Logs the targets that the namespace or topic `of` has gained and lost.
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

/// Says which namespace or topic inside `within` is replicated to a cluster that `is_meant`, if any is. `within` is
/// empty, `tenant/` or `tenant/namespace/`.
pub(crate) async fn find_use(
    api: &ApiState,
    within: &str,
    is_meant: impl Fn(&str) -> bool,
) -> Result<Option<String>, ApiError> {
    let mut found = None;
    walk(api, within, |holder| {
        for list in holder.lists() {
            if let Some(cluster) = list.targets(&api.cluster).find(|it| is_meant(it)) {
                found.get_or_insert_with(|| {
                    let name = holder.name;
                    format!(
                        "{name} is replicated to [{cluster}]; take the cluster off its list first"
                    )
                });
            }
        }
    })
    .await?;
    Ok(found)
}

/// Refuses with 409 to allow only `allowed` inside `within`, while another cluster is a target there.
pub(crate) async fn check_narrowing(
    api: &ApiState,
    within: &str,
    allowed: &[String],
) -> Result<(), ApiError> {
    let found = find_use(api, within, |cluster| {
        allowed.iter().all(|it| it != cluster)
    })
    .await?;
    found.map_or(Ok(()), |text| Err(response::conflict(&text)))
}

/// Refuses to delete a replicated topic, which would lose what was not sent, and which the other side would make anew.
pub(crate) async fn check_deletion(api: &ApiState, topic: &TopicName) -> Result<(), ApiError> {
    let targets = targets_of_topic(api, topic).await?;
    if targets.is_empty() {
        return Ok(());
    }
    let text = format!(
        "Delete forbidden topic is replicated on clusters [{}]. Set its list to [{}] first, or use force",
        targets.join(", "),
        api.cluster
    );
    Err(response::reason(StatusCode::UNPROCESSABLE_ENTITY, &text).into())
}
