"""The settings that no installation draws, each with its reason."""

from ..choices import excluded

#: Sections of docs/settings.md. Their settings need no row.
SECTIONS = {
    **dict.fromkeys(["Addresses", "TLS", "Authentication", "OpenID Connect", "Authorization"], "they decide who may connect, and where"),
    **dict.fromkeys(["Functions and packages", "HTTP and WebSocket"], "the applications use only the binary protocol"),
    "Metrics and logging": "they only observe",
    "Accepted without effect": "they have no effect",
}

SETTINGS = {
    **excluded("sites.py and the harness set it", """
        dataDir brokerServicePort webServicePort bindAddress advertisedAddress cores shards segmentSizeMb storageUrl metadataStoreUrl
        faultExtraCores"""),
    **excluded("it names a server or a way to log in", """
        authenticationBootstrap journalUrl managedLedgerOffloadDriver managedLedgerOffloadBucket s3ManagedLedgerOffloadBucket
        s3ManagedLedgerOffloadRegion s3ManagedLedgerOffloadServiceEndpoint gcsManagedLedgerOffloadBucket
        gcsManagedLedgerOffloadServiceAccountKeyFile etcdTrustCertsFilePath etcdCertificateFilePath etcdKeyFilePath etcdUser etcdPassword
        brokerClientTrustCertsFilePath brokerClientTlsEnabled brokerClientCertificateFilePath brokerClientKeyFilePath
        brokerClientAuthenticationPlugin brokerClientAuthenticationParameters"""),
    **excluded("it is the default of a policy that applications draw", """
        managedLedgerOffloadAutoTriggerSizeThresholdBytes managedLedgerOffloadThresholdInSeconds managedLedgerOffloadDeletionLagMs
        allowAutoTopicCreation maxTopicsPerNamespace defaultRetentionTimeInMinutes defaultRetentionSizeInMB ttlDurationDefaultInSeconds
        subscriptionExpirationTimeMinutes brokerDeleteInactiveTopicsEnabled brokerDeleteInactiveTopicsMaxInactiveDurationSeconds
        brokerDeleteInactiveTopicsMode backlogQuotaDefaultLimitBytes backlogQuotaDefaultLimitGB backlogQuotaDefaultLimitSecond
        backlogQuotaDefaultRetentionPolicy brokerServiceCompactionThresholdInBytes maxProducersPerTopic brokerDeduplicationEnabled
        encryptionRequireOnProducer allowAutoSubscriptionCreation subscriptionTypesEnabled maxSubscriptionsPerTopic maxConsumersPerTopic
        maxConsumersPerSubscription maxUnackedMessagesPerConsumer maxUnackedMessagesPerSubscription delayedDeliveryMaxDelayInMillis
        delayedDeliveryEnabled delayedDeliveryTickTimeMillis schemaCompatibilityStrategy isAllowAutoUpdateSchemaEnabled
        isSchemaValidationEnforced maxPublishRatePerTopicInMessages maxPublishRatePerTopicInBytes dispatchThrottlingRatePerTopicInMsg
        dispatchThrottlingRatePerTopicInByte dispatchThrottlingRatePerSubscriptionInMsg dispatchThrottlingRatePerSubscriptionInByte
        dispatchThrottlingRateRelativeToPublishRate dispatchThrottlingRatePerReplicatorInMsg dispatchThrottlingRatePerReplicatorInByte
        subscribeThrottlingRatePerConsumer subscribeRatePeriodPerConsumerInSecond"""),
    **excluded("it sizes memory, buffers or storage, which a few thousand small messages do not fill", """
        memoryLimit bufferMemory segmentCleaningRateMb spareSegmentsMaxMb logBufferMb offloadDiskPercent offloadCacheMb
        journalDatabaseMaxByteRate maxMessagePublishBufferSizeInMB inProgressRequestFrameMemoryLimitEnabled memoryFairness
        brokerAdaptiveRecvByteBufAllocatorMinimumSize brokerAdaptiveRecvByteBufAllocatorInitialSize
        brokerAdaptiveRecvByteBufAllocatorMaximumSize compactionKeyMemoryMB pulsarChannelWriteBufferHighWaterMark
        pulsarChannelWriteBufferLowWaterMark pulsarChannelPauseReceivingCooldownMs pulsarChannelPauseReceivingCooldownRateLimitPermits
        pulsarChannelPauseReceivingCooldownRateLimitPeriodMs"""),
    **excluded("the cluster's single database server always needs it", "journalDatabaseStorageReplicated"),
    **excluded("it gives up a guarantee that the rules demand", "sync syncIntervalMillis brokerDeduplicationMaxNumberOfProducers"),
    **excluded("it turns off what applications use, or refuses them", """
        replicationEnabled createTopicToRemoteClusterForReplication enableReplicatedSubscriptions enablePersistentTopics
        subscriptionKeySharedEnable transactionCoordinatorEnabled maxActiveTransactionsPerCoordinator maxNumPartitionsPerPartitionedTopic
        maxSameAddressProducersPerTopic maxSameAddressConsumersPerTopic maxConsumerMetadataSize brokerMaxConnections
        brokerMaxConnectionsPerIp maxClientsPerConnection"""),
    **excluded("it acts after minutes, and applications work for seconds", """
        managedLedgerMaxLedgerRolloverTimeMinutes backupRetentionSeconds loadBalancerSheddingGracePeriodMinutes policyGraceMinutes
        brokerDeduplicationProducerInactivityTimeoutMinutes"""),
    **excluded("it is for a peer or a disk that hangs, which is no fault that is drawn", """
        keepAliveIntervalSeconds frameTimeout journalDatabaseRetrySeconds replicatedSubscriptionsSnapshotTimeoutSeconds
        faultSyncHoldFile"""),
    **excluded("it decides when shards move or segments change, which the check orders itself", """
        loadBalancerEnabled scalableTopicMinSegments scalableTopicMaxDagDepth scalableTopicMergeCooldownSeconds
        scalableTopicMergeWindowSeconds scalableTopicSplitMsgRateInThreshold scalableTopicSplitBytesRateInThreshold
        scalableTopicSplitMsgRateOutThreshold scalableTopicSplitBytesRateOutThreshold scalableTopicMergeMsgRateInThreshold
        scalableTopicMergeBytesRateInThreshold scalableTopicMergeMsgRateOutThreshold scalableTopicMergeBytesRateOutThreshold"""),
    **excluded("only plain topics are left to their first client", "allowAutoTopicCreationType defaultNumPartitions"),
    **excluded("non-persistent topics promise no delivery", "enableNonPersistentTopics maxConcurrentNonPersistentMessagePerConnection"),
    **excluded("no topic is deleted, left unused or migrated", """
        forceDeleteNamespaceAllowed forceDeleteTenantAllowed brokerDeleteInactiveTopicsFrequencySeconds
        brokerDeleteInactivePartitionedTopicMetadataEnabled clusterMigrationAutoResourceCreation"""),
    **excluded("it does not affect delivery",
               "logLevel settingsRevision defaultNumberOfNamespaceBundles subscriptionBacklogScanMaxEntries"),
    **excluded("a slow disk stays slow for the whole run", "faultSyncDelaySeconds"),
}
