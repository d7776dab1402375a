//! Classifies settings as cluster-wide, which all brokers should share, or local to one broker.

use super::Definition;
use super::groups::position;

/// Settings that describe one process, its machine or its own load. A name that ends with `*` is a
/// prefix.
const LOCAL: &str = "\
    brokerServicePort* webServicePort* bindAddress* advertised* internalListenerName corePorts statusFilePath \
    maxHttpServerConnections httpServerIdleTimeout webSocketSessionIdleTimeoutMillis webSocketPingDurationSeconds \
    keepAliveIntervalSeconds connectionLivenessCheckTimeoutMillis frameTimeout pulsarChannel* \
    maxPendingPublishRequestsPerConnection maxConcurrentNonPersistentMessagePerConnection brokerMaxConnections* \
    maxClientsPerConnection maxUnauthenticated* \
    tlsEnabled tlsCert* tlsKeyFilePath tlsTrustCertsFilePath tlsProtocols tlsCiphers webServiceTls* \
    authenticationBootstrap basicAuthConf openIDTokenIssuerTrustCertsFilePath openIDCache* openIDKeyIdCache* openIDHttp* \
    brokerPublisherThrottling* dispatchThrottlingRateIn* maxUnackedMessagesPerBroker \
    dataDir sync syncIntervalMillis cores shards tickUs segment* spareSegmentsMaxMb logBufferMb bufferMemory \
    maxMessagePublishBufferSizeInMB inProgressRequest* memory* brokerAdaptiveRecv* managedLedgerCache* \
    compactionKeyMemoryMB ioUring ioMemoryKb fault* \
    logFormat logLevel expose* splitTopicAndPartition* metricsServletTimeoutMs loadBalancerOverride* \
    storageUrl offload* managedLedgerOffload* s3ManagedLedgerOffload* gcsManagedLedgerOffload* \
    metadataStore* journal* replicationEnabled brokerClient* etcd* settingsRevision functionWorkerWebServiceURL";

/// Settings that control permissions and topic behavior. They must be equal on all brokers, so that
/// nothing changes when a topic moves to another broker.
const CLUSTER_WIDE: &str = "\
    clusterName loadBalancerEnabled loadBalancerSheddingGracePeriodMinutes backup* enablePackagesManagement packages* \
    httpMaxRequest* httpAllowedOrigins webSocketServiceEnabled webSocketMaxTextFrameSize \
    tlsRequireTrustedClientCertOnConnect authenticationEnabled authenticationProviders authenticationRefreshCheckSeconds \
    anonymousUserRole authenticateMetricsEndpoint authenticateOriginalAuthData strictAuthMethod proxyRoles token* \
    openIDAllowed* openIDRoleClaim openIDKeySetUrl openIDRequireIssuersUseHttps openIDAcceptedTimeLeewaySeconds \
    authorization* allowAcl* superUserRoles readOnlyRoles \
    allowAuto* defaultNum* maxNumPartitionsPerPartitionedTopic maxTopicsPerNamespace enablePersistentTopics \
    enableNonPersistentTopics forceDelete* managedLedgerMax* scalableTopic* \
    defaultRetention* retentionCheckIntervalInSeconds ttlDurationDefaultInSeconds messageExpiryCheckIntervalInMinutes \
    brokerDeleteInactive* brokerCloseInactiveTopicsEnabled backlogQuota* policyGraceMinutes \
    brokerServiceCompaction* topicCompactionRetainNullKey \
    maxMessageSize maxProducersPerTopic maxSameAddress* brokerDeduplication* encryptionRequireOnProducer \
    brokerEntryMetadataInterceptors exposingBrokerEntryMetadataToClientEnabled \
    subscription* maxSubscriptionsPerTopic maxConsumer* maxUnackedMessagesPerConsumer maxUnackedMessagesPerSubscription* \
    acknowledgmentAtBatchIndexLevelEnabled dispatcherMaxRoundRobinBatchSize preciseDispatcherFlowControl activeConsumer* \
    keyShared* delayedDelivery* isDelayedDeliveryDeliverAtTimeStrict ttlFromDeliveryTime countLostDeliveries entryFilterNames enableBroker* \
    replicationStartAt createTopicToRemote* enableReplicatedSubscriptions replicatedSubscriptions* clusterMigration* \
    transactionCoordinatorEnabled maxActiveTransactionsPerCoordinator \
    schemaCompatibilityStrategy isAllowAutoUpdateSchemaEnabled isSchemaValidationEnforced \
    maxPublishRate* dispatchThrottlingRatePer* dispatchThrottlingRateRelativeToPublishRate dispatchThrottlingOn* \
    managedLedgerCursorBackloggedThreshold subscribeThrottlingRatePerConsumer subscribeRatePeriodPerConsumerInSecond";

impl Definition {
    /// Returns whether all brokers of a cluster should have the same value.
    #[must_use]
    pub fn is_cluster_wide(&self) -> bool {
        position(CLUSTER_WIDE, self).is_some()
    }

    /// Returns whether each broker of a cluster may have its own value.
    #[must_use]
    pub fn is_local(&self) -> bool {
        position(LOCAL, self).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DEFINITIONS;

    #[test]
    fn every_setting_is_either_local_or_cluster_wide() {
        let unclear = DEFINITIONS
            .iter()
            .filter(|it| it.is_local() == it.is_cluster_wide());
        let unclear: Vec<_> = unclear.map(|it| it.name).collect();
        assert!(
            unclear.is_empty(),
            "name {unclear:?} in one list of scope.rs"
        );
        for name in [LOCAL, CLUSTER_WIDE]
            .into_iter()
            .flat_map(str::split_whitespace)
        {
            assert!(
                DEFINITIONS.iter().any(|it| position(name, it).is_some()),
                "{name} is no setting"
            );
        }
    }
}
