//! Prepares the target cluster of a migration by creating the resources that a namespace's clients
//! need. Existing resources are left unchanged.

use super::unreached;
use axum::http::{Method, StatusCode};
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use vela_control::migration::ClusterMigrationConfig;
use vela_control::schemas::{read_record, read_version};
use vela_control::store::document;
use vela_control::topic_list::{PagedTopicIterator, parsed};
use vela_control::{ControlPlane, Result};
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::authorization::permissions::{AUTH_POLICIES, DESTINATION_AUTH, NAMESPACE_AUTH};
use vela_engine::name::TopicName;
use vela_engine::watch::is_system_topic;
use vela_log::summary::COMPACTION_CURSOR;
use vela_metadata::keys::DOMAINS;
use vela_metadata::policy::namespace;
use vela_metadata::{JsonDocument, Table};
use vela_replication_io::{RemoteClusterClient, encode, topic_path};
use vela_schema::{SchemaId, SchemaType, StoredSchema};

/// Number of topics that are created concurrently on the target cluster.
const AT_ONCE: usize = 8;
/// Policies that are not copied, because they refer to this cluster's resources or may contain its
/// credentials, or would delete the subscriptions whose consumers have not moved yet.
const NOT_COPIED: [&str; 6] = [
    "allowed_clusters",
    "inactive_topic_policies",
    "subscription_expiration_time_minutes",
    "migrated",
    "offload_policies",
    "resource_group_name",
];

/// Describes a permission that the `auth_policies` document `own` grants and `there` does not.
fn missing_grant(own: &Value, there: &Value) -> Option<String> {
    let of_topics = own.get(DESTINATION_AUTH).and_then(Value::as_object);
    let of_topics = of_topics
        .into_iter()
        .flatten()
        .map(|it| (it.0.as_str(), it.1));
    let of_namespace = own.get(NAMESPACE_AUTH).map(|it| ("the namespace", it));
    for (subject, roles) in of_namespace.into_iter().chain(of_topics) {
        let of_topic = there.get(DESTINATION_AUTH).and_then(|it| it.get(subject));
        let granted = [there.get(NAMESPACE_AUTH), of_topic];
        for (role, actions) in roles.as_object().into_iter().flatten() {
            let lists = granted.iter().filter_map(|it| (*it)?.get(role)?.as_array());
            let is_missing = |action: &&Value| !lists.clone().any(|it| it.contains(action));
            if let Some(action) = actions.as_array().into_iter().flatten().find(is_missing) {
                return Some(format!("{action} for the role {role:?} on {subject}"));
            }
        }
    }
    None
}

/// Returns an admin role that the tenant document `there` has and `own` lacks.
fn extra_admin<'a>(own: &JsonDocument, there: &'a Value) -> Option<&'a Value> {
    let own = own.get("adminRoles").and_then(Value::as_array);
    let mut there = there.get("adminRoles")?.as_array()?.iter();
    there.find(|role| !own.is_some_and(|own| own.contains(role)))
}

pub(super) struct NamespaceMigrationCopier<'a> {
    api: &'a ControlPlane,
    remote: RemoteClusterClient,
    /// The namespace being migrated, as `tenant/namespace`.
    name: &'a str,
}

impl<'a> NamespaceMigrationCopier<'a> {
    pub(super) fn new(
        api: &'a ControlPlane,
        plan: &ClusterMigrationConfig,
        name: &'a str,
    ) -> Result<Self> {
        let remote =
            RemoteClusterClient::new(plan.new_cluster().url(), &plan.urls, &api.settings())
                .map_err(unreached)?;
        Ok(Self { api, remote, name })
    }

    async fn get(&self, path: &str) -> Result<Option<Value>> {
        let answer = self
            .remote
            .call(Method::GET, path, None)
            .await
            .map_err(unreached)?;
        match answer.status {
            StatusCode::OK => Ok(Some(answer.json())),
            StatusCode::NOT_FOUND => Ok(None),
            _ => Err(unreached(format!(
                "the new cluster refused GET {path}: {}",
                answer.refusal()
            ))),
        }
    }

    /// Creates a resource on the target cluster. 409 counts as a failure, because it may indicate a
    /// limit. If the resource already exists, the next attempt finds it.
    async fn create(&self, path: &str, body: Value) -> Result<()> {
        let answer = self
            .remote
            .call(Method::PUT, path, Some(&body))
            .await
            .map_err(unreached)?;
        match answer.status.is_success() {
            true => Ok(()),
            false => Err(unreached(format!(
                "the new cluster refused PUT {path}: {}",
                answer.refusal()
            ))),
        }
    }

    /// Creates the tenant, and the namespace with its policies and permissions, on the target
    /// cluster.
    pub(super) async fn namespace(&self, policies: &JsonDocument) -> Result<()> {
        let (tenant, local) = self.name.split_once('/').unwrap_or_default();
        let path = format!("/admin/v2/namespaces/{}/{}", encode(tenant), encode(local));
        let of_tenant = format!("/admin/v2/tenants/{}", encode(tenant));
        let mut owner = self.api.store.tenant(tenant).await?.unwrap_or_default();
        let owner_there = self.get(&of_tenant).await?;
        if let Some(role) = owner_there.as_ref().and_then(|it| extra_admin(&owner, it)) {
            self.refuse_difference(format!(
                "the tenant already exists on the new cluster, and has the admin role {role} only there: remove it there, or add it here"
            )).await?;
        }
        if let Some(there) = self.get(&path).await? {
            // Reject a namespace that is also marked as migrated on the target cluster, because its
            // clients would be redirected back and forth.
            return match there.get("migrated").and_then(Value::as_bool) {
                Some(true) => Err(unreached(format!(
                    "the namespace is marked as migrated on the new cluster too: POST false to its {path}/migration"
                ))),
                _ => self.check_grants(policies, &there).await,
            };
        }
        let settings = self.get("/admin/v2/brokers/configuration/runtime").await?;
        let cluster = settings
            .as_ref()
            .and_then(|it| it.get("clusterName")?.as_str());
        let cluster = cluster.ok_or_else(|| {
            unreached("the new cluster does not report its clusterName".to_owned())
        })?;
        if owner_there.is_none() {
            owner.insert("allowedClusters".into(), json!([cluster]));
            self.create(&of_tenant, owner.into()).await?;
        }
        let policies = self.policies_for(cluster, policies.clone()).await?;
        self.create(&path, policies.into()).await
    }

    /// Fails if a role would lose or gain access by being redirected, because the namespace already
    /// exists on the target cluster with the policies `there`.
    async fn check_grants(&self, policies: &JsonDocument, there: &Value) -> Result<()> {
        let own = self.policies_for("", policies.clone()).await?;
        let [own, there] =
            [own.get(AUTH_POLICIES), there.get(AUTH_POLICIES)].map(|it| it.unwrap_or(&Value::Null));
        let difference = match (missing_grant(own, there), missing_grant(there, own)) {
            (Some(missing), _) => format!("but lacks {missing}: grant the permissions there"),
            (_, Some(extra)) => {
                format!("and grants {extra} only there: revoke it there, or grant it here")
            }
            (None, None) => return Ok(()),
        };
        self.refuse_difference(format!(
            "the namespace already exists on the new cluster, {difference}"
        ))
        .await
    }

    /// Fails with a `difference` in permissions, if both clusters use authorization.
    async fn refuse_difference(&self, difference: String) -> Result<()> {
        if !self.api.settings().authorization_enabled {
            return Ok(());
        }
        let settings = self.get("/admin/v2/brokers/configuration/runtime").await?;
        let is_enabled = settings
            .as_ref()
            .and_then(|it| it.get("authorizationEnabled"));
        match is_enabled.is_some_and(|it| it == "true" || it == true) {
            true => Err(unreached(difference)),
            false => Ok(()),
        }
    }

    async fn policies_for(&self, cluster: &str, policies: JsonDocument) -> Result<JsonDocument> {
        let mut policies = namespace::moved(policies, &self.api.cluster, cluster);
        policies.retain(|field, _| !NOT_COPIED.contains(&field.as_str()));
        policies.insert("replication_clusters".into(), json!([cluster]));
        let mut of_topics = JsonDocument::new();
        for domain in DOMAINS {
            let prefix = Table::TopicPolicies.below(format!("{domain}/{}", self.name));
            for (_, stored) in self.api.store.list(prefix).await? {
                if let Some(Value::Object(granted)) = document(&stored).remove(DESTINATION_AUTH) {
                    of_topics.extend(granted);
                }
            }
        }
        if let Value::Object(auth) = policies.entry(AUTH_POLICIES).or_insert_with(|| json!({})) {
            auth.insert(DESTINATION_AUTH.into(), of_topics.into());
        }
        Ok(policies)
    }

    /// Creates the namespace's topics, with their partitions, schemas and durable subscriptions,
    /// on the target cluster.
    pub(super) async fn topics(&self) -> Result<()> {
        // Fail if a shard's stored data is damaged, because the topic list would omit that shard's
        // topics.
        self.api.cores.check_shards(self.name).await?;
        for domain in DOMAINS {
            let names = self.api.store.partitioned_of(domain, self.name).await?;
            for name in parsed(&names) {
                let found = self.api.store.partitions(&name).await?;
                if let Some(found) = found.filter(|_| !is_system_topic(name.local())) {
                    self.remote
                        .ensure_topic(name.as_str(), found.topic.count, true)
                        .await
                        .map_err(|why| unreached(format!("{name}: {why}")))?;
                    self.schemas(&name).await?;
                }
            }
        }
        let mut list = PagedTopicIterator::new(self.api, self.name, &["persistent"]);
        loop {
            let Some(mut names) = list.next_parsed().await? else {
                return Ok(());
            };
            names.retain(|name| !is_system_topic(name.local()));
            for some in names.chunks(AT_ONCE) {
                let copies = Vec::from_iter(some.iter().map(|name| self.topic(name)));
                try_join_all(copies).await?;
            }
        }
    }

    /// Adds a topic's schema versions on the target cluster, oldest first. Redirected consumers
    /// still look versions up here, so an Avro version must have the same number there.
    async fn schemas(&self, name: &TopicName) -> Result<()> {
        let store = &self.api.store;
        let (mut record, _) = read_record(store, SchemaId::of(name)).await?;
        while let Some((version, _)) = record.missing() {
            let stored = read_version(store, &record, version).await?;
            record.fill(stored);
        }
        let path = topic_path(&format!("schemas://{}/{}", name.namespace(), name.local()));
        let path = format!("{path}/schema");
        for StoredSchema {
            version, schema, ..
        } in record.versions().all()
        {
            let fail =
                |why: String| unreached(format!("schema version {version} of {name}: {why}"));
            let text = schema.to_text().map_err(|it| fail(it.to_string()))?;
            let properties = Value::from_iter(schema.properties.clone());
            let body =
                json!({ "type": schema.kind.name(), "schema": text, "properties": properties });
            let answer = self.remote.call(Method::POST, &path, Some(&body)).await;
            let answer = answer.map_err(unreached)?;
            if !answer.status.is_success() {
                return Err(fail(format!(
                    "the new cluster refused it: {}",
                    answer.refusal()
                )));
            }
            let there = answer
                .json()
                .pointer("/version/version")
                .and_then(Value::as_u64);
            if schema.kind == SchemaType::Avro && there.is_some_and(|it| it != *version) {
                return Err(fail(
                    "it has another number on the new cluster, so redirected consumers would misread messages; \
                     change the applications' service URL instead".to_owned(),
                ));
            }
        }
        Ok(())
    }

    async fn topic(&self, name: &TopicName) -> Result<()> {
        let request = TopicRequest::Stats { oldest: false };
        let mut subscriptions = match self.api.cores.ask(name, request).await? {
            AdminResponse::Stats(stats) => stats.subscriptions,
            AdminResponse::NoTopic => return Ok(()),
            other => return Err(vela_control::error::unexpected(&other)),
        };
        if name.partition() < 0 {
            self.remote
                .ensure_topic(name.as_str(), 0, true)
                .await
                .map_err(|why| unreached(format!("{name}: {why}")))?;
            self.schemas(name).await?;
        }
        let topic = topic_path(name.as_str());
        let there = self.get(&format!("{topic}/subscriptions")).await?;
        if let Some(Value::Array(there)) = there {
            for existing in there.iter().filter_map(Value::as_str) {
                subscriptions.remove(existing);
            }
        }
        for (subscription, stats) in subscriptions {
            // Copy only durable subscriptions. A durable subscription with a reader's name would
            // lock that reader out.
            if stats.durable && subscription != COMPACTION_CURSOR {
                let (encoded, replicated) = (encode(&encode(&subscription)), stats.replicated);
                let path = format!("{topic}/subscription/{encoded}?replicated={replicated}");
                let properties = BTreeMap::from_iter(stats.properties);
                let earliest = json!({ "ledgerId": -1, "entryId": -1, "properties": properties });
                self.create(&path, earliest).await?;
            }
        }
        Ok(())
    }
}
