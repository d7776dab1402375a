//! Creating and deleting namespaces.

use crate::audit::AdminCaller;
use crate::bundles::set_bundles;
use crate::deletion::check_namespace;
use crate::geo::{events, lists};
use crate::intents::{AdminOperationScope, MultiStepAdminOperation, ScopedMetadataLock};
use crate::permissions::{self, change_topic_permissions};
use crate::{ControlPlane, Result, error, policies};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use vela_engine::authorization::permissions::AUTH_POLICIES;
use vela_engine::metadata::cluster_list::OF_NAMESPACE;
use vela_engine::name::TopicName;
use vela_metadata::policy::{TopicAutoCreationPolicy, namespace};
use vela_metadata::{JsonDocument, Table};

/// Returns the auto-creation policy that applies to `topic` if it does not exist.
pub async fn auto_creation(
    control: &ControlPlane,
    topic: &TopicName,
) -> Result<TopicAutoCreationPolicy> {
    let stored = control.store.namespace_of(topic).await?;
    let settings = control.settings();
    let most = u32::try_from(settings.max_num_partitions_per_partitioned_topic).unwrap_or(0);
    let applied = namespace::applied(&stored, &settings);
    Ok(applied.auto_creation.capped(most))
}

/// Creates `tenant/namespace` with already parsed policies and a list of replication clusters.
pub async fn create(
    control: &ControlPlane,
    actor: AdminCaller,
    name: &str,
    mut stored: JsonDocument,
    clusters: &[String],
) -> Result<()> {
    let (tenant, _) = name.split_once('/').unwrap_or_default();
    let turn = ScopedMetadataLock::take(control, AdminOperationScope::named(name)).await?;
    let Some(owner) = control.store.tenant(tenant).await? else {
        return Err(error::not_found("Tenant does not exist"));
    };
    stored.remove(OF_NAMESPACE);

    let allowed = lists::names(owner.get("allowedClusters"));
    if let Some(cluster) = clusters.iter().find(|it| !allowed.contains(it)) {
        return Err(lists::not_of_tenant(cluster, tenant));
    }
    if !clusters.is_empty() {
        stored.insert(OF_NAMESPACE.into(), json!(clusters));
    }
    // A Pulsar cluster that migrates its clients here sends a replication cluster list without the
    // local cluster. That list is stored but stays inactive.
    if lists::has_own(control, clusters) {
        lists::check(control, tenant, &stored, clusters).await?;
        lists::confirm(control, &mut stored, OF_NAMESPACE);
    }
    set_bundles(
        &mut stored,
        control.settings().default_number_of_namespace_bundles,
    )?;
    if control
        .store
        .get(Table::Namespace.key(name))
        .await?
        .is_some()
    {
        return Err(error::conflict("Namespace already exists"));
    }
    let call = NewNamespace {
        of_topics: permissions::take_of_topics(name, &mut stored),
        name: name.to_owned(),
        policies: stored,
        actor,
    };
    if !call.of_topics.is_empty() {
        return turn
            .run(MultiStepAdminOperation::CreateNamespace(call))
            .await;
    }
    call.carry_out(control).await
}

/// The multi-step operation that creates a namespace, stored so that it can be resumed after a
/// crash.
#[derive(Serialize, Deserialize)]
pub(crate) struct NewNamespace {
    name: String,
    policies: JsonDocument,
    /// Permissions (actions by role) of the namespace's topics. Each topic's permissions are stored
    /// under a separate key.
    of_topics: Vec<(TopicName, JsonDocument)>,
    #[serde(skip)]
    actor: AdminCaller,
}

impl NewNamespace {
    pub(crate) async fn carry_out(&self, control: &ControlPlane) -> Result<()> {
        let (name, actor) = (&self.name, &self.actor);
        let (key, text) = (Table::Namespace.key(name), json!(self.policies).to_string());
        // The write fails only if an earlier attempt already stored the namespace.
        if control.store.put(key, text, Some(0)).await? {
            policies::warn_of_document(control, name, &self.policies);
            lists::warn_if_foreign(
                control,
                name,
                &lists::names(self.policies.get(OF_NAMESPACE)),
            );
            lists::log_change(
                name,
                &[],
                &lists::targets_of_namespace(control, &self.policies),
            );
            events::expect_first(control, name).await?;
            let auth = self.policies.get(AUTH_POLICIES).and_then(Value::as_object);
            let none = JsonDocument::new();
            for (part, granted) in auth.into_iter().flatten() {
                actor.log_changes(part, name, &none, granted.as_object().unwrap_or(&none));
            }
        }
        for (topic, given) in &self.of_topics {
            let change = |by_role: &mut JsonDocument| by_role.clone_from(given);
            change_topic_permissions(&control.store, actor, topic, false, change).await?;
        }
        Ok(())
    }
}

/// Deletes `tenant/namespace`. With `force`, also deletes its topics.
pub async fn delete(control: &ControlPlane, full: String, force: bool) -> Result<()> {
    if force && !control.settings().force_delete_namespace_allowed {
        return Err(error::not_allowed(
            "Broker doesn't allow forced deletion of namespaces",
        ));
    }

    let turn = ScopedMetadataLock::for_deletion(control, AdminOperationScope::named(&full)).await?;
    let Some(stored) = control.store.document(Table::Namespace.key(&full)).await? else {
        return Err(error::not_found(&format!(
            "Namespace {full} does not exist."
        )));
    };
    let clusters = stored.get(OF_NAMESPACE).and_then(Value::as_array);
    if clusters.is_some_and(|all| all.iter().any(|it| Some(it) != all.first())) {
        return Err(error::precondition(&format!(
            "Cannot delete the global namespace {full}. There are still more than one replication clusters configured or \
             replication clusters is empty."
        )));
    }
    check_namespace(control, &full, force).await?;
    turn.run(MultiStepAdminOperation::DeleteNamespace { name: full, force })
        .await
}
