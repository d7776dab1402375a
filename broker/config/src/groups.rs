//! The groups in which `vela --help` and `docs/settings.md` list the settings.

use super::{DEFINITIONS, Definition};

/// A group of related settings.
#[derive(Debug)]
pub struct Group {
    /// The group's heading.
    pub title: &'static str,
    /// The names of the group's settings, separated by whitespace. A name that ends with `*` is a
    /// prefix.
    names: &'static str,
}

impl Group {
    const fn new(title: &'static str, names: &'static str) -> Self {
        Self { title, names }
    }

    /// Returns the group's settings, in the order of `names`. A setting belongs to the first group
    /// that matches it.
    #[must_use]
    pub fn settings(&self) -> Vec<&'static Definition> {
        let first = |definition: &Definition| {
            let mut groups = GROUPS.iter();
            groups.find_map(|group| Some((group.title, group.position(definition)?)))
        };
        let mut settings: Vec<_> = DEFINITIONS
            .iter()
            // Filter cheaply first: most settings match none of this group's names, which avoids
            // searching all groups for them.
            .filter(|definition| self.position(definition).is_some())
            .filter(|definition| first(definition).is_some_and(|(title, _)| title == self.title))
            .collect();
        settings.sort_by_cached_key(|definition| self.position(definition));
        settings
    }

    fn position(&self, definition: &Definition) -> Option<usize> {
        position(self.names, definition)
    }
}

/// Returns the index of the first of `names` that matches the setting. A name that ends with `*` is
/// a prefix.
pub(crate) fn position(names: &str, definition: &Definition) -> Option<usize> {
    names
        .split_whitespace()
        .position(|name| match name.strip_suffix('*') {
            Some(prefix) => definition.name.starts_with(prefix),
            None => definition.name == name,
        })
}

/// All groups of settings, in the order in which the help shows them. `vela -h` shows only the
/// first.
pub static GROUPS: &[Group] = &[
    Group::new(
        "Common settings",
        "dataDir brokerServicePort webServicePort bindAddress advertisedAddress authenticationBootstrap cores \
         memoryLimit bufferMemory sync logLevel",
    ),
    Group::new(
        "Addresses",
        "advertisedListeners internalListenerName bindAddresses corePorts clusterName",
    ),
    Group::new(
        "Storage",
        "shards syncIntervalMillis segment* spareSegments* logBufferMb managedLedgerMax*",
    ),
    Group::new(
        "Backup and offload",
        "storageUrl backup* offload* managedLedgerOffload* s3ManagedLedgerOffload* gcsManagedLedgerOffload*",
    ),
    Group::new(
        "Cluster",
        "metadataStore* journal* loadBalancerEnabled loadBalancerShedding* etcd* settingsRevision",
    ),
    Group::new(
        "Geo-replication",
        "replicationEnabled replicationStartAt createTopicToRemote* enableReplicatedSubscriptions replicatedSubscriptions* \
         clusterMigration* brokerClient*",
    ),
    Group::new(
        "Memory and CPU",
        "maxMessagePublishBufferSizeInMB inProgressRequest* memoryFairness managedLedgerCacheSizeMB \
         brokerAdaptiveRecv* tickUs ioUring",
    ),
    Group::new(
        "TLS",
        "brokerServicePortTls webServicePortTls tls* webServiceTls*",
    ),
    Group::new(
        "Authentication",
        "authentication* anonymousUserRole authenticate* strictAuthMethod proxyRoles token* basicAuthConf \
         maxUnauthenticated*",
    ),
    Group::new("OpenID Connect", "openID*"),
    Group::new(
        "Authorization",
        "authorization* allowAcl* superUserRoles readOnlyRoles httpAllowedOrigins",
    ),
    Group::new(
        "Topics",
        "allowAutoTopicCreation* defaultNumPartitions maxNumPartitions* maxTopicsPerNamespace enablePersistentTopics \
         enableNonPersistentTopics defaultNumberOfNamespaceBundles forceDelete*",
    ),
    Group::new("Scalable topics", "scalableTopic*"),
    Group::new(
        "Retention and expiry",
        "defaultRetention* retentionCheck* ttl* messageExpiry* subscriptionExpir* brokerDeleteInactive* \
         brokerCloseInactive* backlogQuota* policyGraceMinutes",
    ),
    Group::new(
        "Compaction",
        "brokerServiceCompaction* topicCompaction* compaction*",
    ),
    Group::new(
        "Producers and messages",
        "maxMessageSize maxProducers* maxSameAddressProducers* maxPendingPublish* maxConcurrentNonPersistent* \
         brokerDeduplicationEnabled brokerDeduplicationMax* brokerDeduplicationProducer* encryption* \
         brokerEntryMetadata* exposingBrokerEntryMetadata*",
    ),
    Group::new(
        "Subscriptions and consumers",
        "allowAutoSubscriptionCreation subscriptionTypesEnabled maxSubscriptions* maxConsumer* \
         maxSameAddressConsumers* maxUnacked* acknowledgment* dispatcher* preciseDispatcher* activeConsumer* \
         subscriptionKeyShared* keyShared* delayedDelivery* isDelayedDelivery* countLostDeliveries entryFilterNames enableBrokerSide* \
         enableBrokerTopicListWatcher subscriptionPattern* subscriptionBacklogScan*",
    ),
    Group::new(
        "Transactions",
        "transactionCoordinator* maxActiveTransactions*",
    ),
    Group::new(
        "Functions and packages",
        "functionWorker* enablePackagesManagement packages*",
    ),
    Group::new("Schemas", "schema* isAllowAutoUpdateSchema* isSchema*"),
    Group::new(
        "Rate limits",
        "maxPublishRate* brokerPublisherThrottling* dispatchThrottling* managedLedgerCursorBackloggedThreshold \
         subscribeThrottling* subscribeRate*",
    ),
    Group::new(
        "Connections",
        "brokerMaxConnections* maxClientsPerConnection keepAlive* connectionLiveness* frameTimeout pulsarChannel*",
    ),
    Group::new("HTTP and WebSocket", "maxHttp* http* webSocket*"),
    Group::new(
        "Metrics and logging",
        "logFormat statusFilePath expose* splitTopicAndPartition* metrics* loadBalancerOverride*",
    ),
    Group::new("Test aids", "fault*"),
    Group::new(
        "Accepted without effect",
        "ioMemoryKb managedLedgerCacheCopyEntries brokerDeduplicationEntriesInterval \
         brokerDeduplicationSnapshotIntervalSeconds",
    ),
    // A catch-all group, because every setting needs a flag. A test checks that this group stays
    // empty.
    Group::new("Other settings", "*"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setting_is_in_one_group_with_a_subject() {
        let mut listed = Vec::new();
        for group in GROUPS {
            let names: Vec<_> = group.settings().iter().map(|each| each.name).collect();
            if group.names == "*" {
                assert!(names.is_empty(), "add {names:?} to GROUPS in groups.rs");
            } else {
                assert!(!names.is_empty(), "{} has no settings", group.title);
            }
            listed.extend(names);
        }
        let mut all: Vec<_> = DEFINITIONS.iter().map(|each| each.name).collect();
        listed.sort_unstable();
        all.sort_unstable();
        assert_eq!(listed, all);
    }
}
