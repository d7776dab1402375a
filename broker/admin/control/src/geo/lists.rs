//! The rules for lists of replication clusters. A confirmed list has only targets that exist, and that its tenant and
//! its namespace allow. Every change that could break this is checked here under the lock of changes, so the engine
//! needs nothing but the list.

use crate::geo::survey::walk;
use crate::{Control, ControlError, Refusal, Result, error};
use serde_json::Value;
use vela_base::format::Feature;
use vela_engine::metadata::cluster_list::{CONFIRMED, ClusterList};
use vela_engine::metadata::global::effective_policies;
use vela_engine::metadata::topic_policies_key;
use vela_engine::name::TopicName;
use vela_metadata::{Document, Table};

/// The field of a namespace that narrows its tenant's clusters, unless it is empty.
pub const ALLOWED: &str = "allowed_clusters";
/// What clients put into `replicate_to` of a message that must not leave its cluster.
const NOWHERE: &str = "__local__";

/// The strings of a JSON list.
pub fn names(list: Option<&Value>) -> Vec<String> {
    let items = list.and_then(Value::as_array).into_iter().flatten();
    items.filter_map(Value::as_str).map(str::to_owned).collect()
}

fn forbidden(text: &str) -> ControlError {
    Refusal::Forbidden.with(text)
}

/// The first of `clusters` that is neither this one nor among `allowed`.
fn beyond<'a>(control: &Control, clusters: &'a [String], allowed: &[String]) -> Option<&'a String> {
    clusters
        .iter()
        .find(|it| it.as_str() != &*control.cluster && !allowed.contains(it))
}

/// The clusters that a tenant may use.
pub(crate) async fn of_tenant(control: &Control, tenant: &str) -> Result<Vec<String>> {
    let stored = control.store.tenant(tenant).await?.unwrap_or_default();
    Ok(names(stored.get("allowedClusters")))
}

/// Refuses an empty list, and clusters that do not exist.
pub(crate) async fn check_known(control: &Control, clusters: &[String]) -> Result<()> {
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

/// Whether a list names this cluster.
pub(crate) fn has_own(control: &Control, clusters: &[String]) -> bool {
    clusters.iter().any(|it| it.as_str() == &*control.cluster)
}

/// Whether a list has this cluster send messages to another.
pub(crate) fn replicates(control: &Control, clusters: &[String]) -> bool {
    has_own(control, clusters) && beyond(control, clusters, &[]).is_some()
}

/// Checks the list of a request. Scripts may know this cluster by another name, so a list without it passes where it
/// can end no replication. `targets` are the present ones.
pub(crate) async fn check_request(
    control: &Control,
    tenant: &str,
    namespace: &Document,
    targets: &[String],
    clusters: &[String],
) -> Result<()> {
    match targets.is_empty() && !has_own(control, clusters) {
        true => check_known(control, clusters).await,
        false => check(control, tenant, namespace, clusters).await,
    }
}

/// Warns if the list that the namespace or topic `of` has got lacks this cluster.
pub(crate) fn warn_if_foreign(control: &Control, of: &str, clusters: &[String]) {
    if !clusters.is_empty() && !has_own(control, clusters) {
        let own = &*control.cluster;
        tracing::warn!(
            of,
            own,
            "the list of replication clusters lacks this cluster, and has no effect"
        );
    }
}

/// The refusal of a cluster that a tenant may not use.
pub(crate) fn not_of_tenant(cluster: &str, tenant: &str) -> ControlError {
    forbidden(&format!(
        "Cluster [{cluster}] is not in the list of allowed clusters list for tenant [{tenant}]"
    ))
}

/// Refuses a list that cannot be confirmed for a namespace with these policies, or for one of its topics.
pub(crate) async fn check(
    control: &Control,
    tenant: &str,
    namespace: &Document,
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
    if let Err(too_old) = control.format().require(Feature::Replication)
        && beyond(control, clusters, &[]).is_some()
    {
        return Err(error::precondition(&format!("Replication {too_old}")));
    }
    Ok(())
}

/// Gives effect to the list in `field`, or to its absence. One without this cluster gets none.
pub(crate) fn confirm(control: &Control, policies: &mut Document, field: &str) {
    let list = policies.get(field).cloned();
    match list.filter(|it| has_own(control, &names(Some(it)))) {
        Some(list) => policies.insert(CONFIRMED.to_owned(), list),
        None => policies.remove(CONFIRMED),
    };
}

fn targets(control: &Control, list: Option<&ClusterList>) -> Vec<String> {
    let targets = list.into_iter().flat_map(|it| it.targets(&control.cluster));
    targets.map(str::to_owned).collect()
}

/// The clusters to which a namespace with these policies is replicated.
pub fn targets_of_namespace(control: &Control, policies: &Document) -> Vec<String> {
    targets(control, ClusterList::of_namespace(policies).as_ref())
}

/// The clusters to which a topic is replicated.
pub async fn targets_of_topic(control: &Control, topic: &TopicName) -> Result<Vec<String>> {
    let own = control.store.document(topic_policies_key(topic)).await?;
    if let Some(list) = ClusterList::of_topic(&effective_policies(own.unwrap_or_default())) {
        return Ok(targets(control, Some(&list)));
    }
    Ok(targets_of_namespace(
        control,
        &control.store.namespace_of(topic).await?,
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
    control: &Control,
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

/// Refuses to allow only `allowed` inside `within`, while another cluster is a target there.
pub(crate) async fn check_narrowing(
    control: &Control,
    within: &str,
    allowed: &[String],
) -> Result<()> {
    let found = find_use(control, within, |cluster| {
        allowed.iter().all(|it| it != cluster)
    })
    .await?;
    found.map_or(Ok(()), |text| Err(error::conflict(&text)))
}

/// Refuses to delete a replicated topic, which would lose what was not sent, and which the other side would make anew.
pub(crate) async fn check_deletion(control: &Control, topic: &TopicName) -> Result<()> {
    let targets = targets_of_topic(control, topic).await?;
    if targets.is_empty() {
        return Ok(());
    }
    let text = format!(
        "Delete forbidden topic is replicated on clusters [{}]. Set its list to [{}] first, or use force",
        targets.join(", "),
        control.cluster
    );
    Err(Refusal::Unprocessable.with(&text))
}
