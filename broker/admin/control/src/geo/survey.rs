//! Scans the policies of all namespaces and topics for pending geo-replication work.

use crate::geo::events;
use crate::store::document;
use crate::{ControlPlane, Result};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;
use vela_engine::metadata::cluster_list::ReplicationClusterList;
use vela_engine::name::TopicName;
use vela_metadata::keys::DOMAINS;
use vela_metadata::policy::topic::GLOBAL;
use vela_metadata::{JsonDocument, Table};

/// Minimum delay between two scans of the stored policies for geo-replication work.
pub(crate) const PAUSE: Duration = Duration::from_secs(1);
/// The delay between policy scans grows with the number of scanned policy documents, which caps the
/// share of the thread's time spent on scans.
const PAUSE_PER_DOCUMENT: Duration = Duration::from_millis(1);
const PAUSE_PER_NAMESPACE: Duration = Duration::from_millis(10);
/// Maximum number of namespaces and topics that are reported by name for having a stored but
/// inactive replication cluster list. The rest are only counted.
const NAMED: usize = 20;

/// The policies of a namespace or a topic.
pub(crate) struct NamespaceOrTopicPolicies<'a> {
    pub(crate) name: &'a str,
    /// The topic, or `None` if the policies belong to a namespace.
    pub(crate) topic: Option<&'a TopicName>,
    policies: JsonDocument,
}

impl NamespaceOrTopicPolicies<'_> {
    /// Returns the replication cluster lists, starting with the effective one. A topic may have
    /// both a local and a global list.
    pub(crate) fn lists(&self) -> impl Iterator<Item = ReplicationClusterList> {
        let own = match self.topic {
            Some(_) => ReplicationClusterList::of_topic(&self.policies),
            None => ReplicationClusterList::of_namespace(&self.policies),
        };
        let global = self.policies.get(GLOBAL).and_then(Value::as_object);
        own.into_iter()
            .chain(global.and_then(ReplicationClusterList::of_topic))
    }
}

/// Visits the policies of each namespace and topic under `within`, which is empty, `tenant/` or
/// `tenant/namespace/`.
pub(crate) async fn walk(
    control: &ControlPlane,
    within: &str,
    mut visit: impl FnMut(NamespaceOrTopicPolicies<'_>),
) -> Result<()> {
    let of_topics = DOMAINS.map(|domain| Table::TopicPolicies.below(domain));
    for table in [Table::Namespace.key("")].into_iter().chain(of_topics) {
        for (key, stored) in control.store.list(format!("{table}{within}")).await? {
            control.host.give_way().await;
            let topic = Table::TopicPolicies.topic(&key);
            let topic = topic.and_then(|it| TopicName::parse(&it).ok());
            let (topic, policies) = (topic.as_ref(), document(&stored));
            if let Some(name) = topic.map(TopicName::as_str).or(Table::Namespace.name(&key)) {
                visit(NamespaceOrTopicPolicies {
                    name,
                    topic,
                    policies,
                });
            }
        }
    }
    Ok(())
}

/// Stored replication cluster lists that name a remote cluster, but are inactive until they are set
/// again.
#[derive(Clone, Default, PartialEq)]
pub struct InactiveReplicationClusterLists {
    /// Number of replication cluster lists that are stored but inactive.
    pub count: usize,
    /// Names of the first few namespaces and topics with an inactive replication cluster list.
    pub first: Vec<String>,
}

/// The result of a policy scan: the geo-replication work that the stored policies require.
#[derive(Default)]
pub(crate) struct ReplicationPolicyScanResult {
    pub(crate) unconfirmed: InactiveReplicationClusterLists,
    /// The namespaces that exchange global policies, each with the topics whose policies must be
    /// sent next.
    pub(crate) namespaces: BTreeMap<String, Vec<TopicName>>,
    documents: u32,
}

impl ReplicationPolicyScanResult {
    /// Scans the stored policies for geo-replication work. Reads no policies unless a remote
    /// cluster is configured.
    pub(crate) async fn take(control: &ControlPlane) -> Result<Self> {
        let (mut survey, own) = (Self::default(), control.cluster.as_ref());
        let clusters = control.store.names(Table::Cluster.all()).await?;
        if clusters.iter().any(|name| name != own) {
            walk(control, "", |holder| survey.add(&holder, own)).await?;
        }
        Ok(survey)
    }

    fn add(&mut self, holder: &NamespaceOrTopicPolicies<'_>, own: &str) {
        self.documents += 1;
        let list = holder.lists().next();
        if list.as_ref().is_some_and(|it| it.awaits_confirmation(own)) {
            self.unconfirmed.count += 1;
            if self.unconfirmed.first.len() < NAMED {
                self.unconfirmed.first.push(holder.name.to_owned());
            }
        }
        let Some(topic) = holder.topic else {
            if list.is_some_and(|it| it.targets(own).count() > 0) {
                self.namespaces.entry(holder.name.to_owned()).or_default();
            }
            return;
        };
        let is_unsent = events::is_unsent(&holder.policies);
        if is_unsent || events::is_followed(&holder.policies) {
            let unsent = self
                .namespaces
                .entry(topic.namespace().to_owned())
                .or_default();
            if is_unsent && unsent.len() < events::ROUND {
                unsent.push(topic.clone());
            }
        }
    }

    /// Returns the delay until the next policy scan.
    pub(crate) fn pause(&self) -> Duration {
        let namespaces = u32::try_from(self.namespaces.len()).unwrap_or(u32::MAX);
        PAUSE.max(PAUSE_PER_DOCUMENT * self.documents + PAUSE_PER_NAMESPACE * namespaces)
    }
}
