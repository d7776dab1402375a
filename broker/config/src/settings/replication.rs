//! Settings of geo-replication and cluster migration.

macro_rules! replication { ($($before:tt)*) => { settings! { $($before)*
    /// Connect to other clusters. Turn this off in a copy of a cluster whose original is still
    /// running. Replicators then keep their backlogs.
    replication_enabled: bool = true,
    "replicationEnabled";

    /// Position in its topic at which a new replicator starts.
    replication_start_at: ReplicationStart = ReplicationStart::Latest,
    "replicationStartAt", dynamic;

    /// Create a replicated topic on the other clusters if it is missing there.
    create_topic_to_remote_cluster_for_replication: bool = true,
    "createTopicToRemoteClusterForReplication", dynamic;

    /// Maximum number of entries that one replicator sends per second, unless a policy sets a rate.
    /// 0 or less: no limit.
    dispatch_throttling_rate_per_replicator_in_msg: Threshold<u64> = Threshold(Some(0)),
    "dispatchThrottlingRatePerReplicatorInMsg" in 0..=2147483647 as "messages/second", dynamic;

    /// Maximum number of bytes that one replicator sends per second, unless a policy sets a rate. 0
    /// or less: no limit.
    dispatch_throttling_rate_per_replicator_in_byte: Threshold<u64> = Threshold(Some(0)),
    "dispatchThrottlingRatePerReplicatorInByte" in 0..=9223372036854775807 as "bytes/second", dynamic;

    /// Replicate the positions of replicated subscriptions to the other clusters.
    enable_replicated_subscriptions: bool = true,
    "enableReplicatedSubscriptions";

    /// Interval over which a replicated subscription's acknowledgments are batched, and between the
    /// snapshots used with Pulsar clusters.
    replicated_subscriptions_snapshot_frequency_millis: u64 = 1000,
    "replicatedSubscriptionsSnapshotFrequencyMillis" in 1..=2147483647 as "milliseconds", dynamic;

    /// Time that a replicated subscription snapshot waits for responses from the other clusters.
    replicated_subscriptions_snapshot_timeout_seconds: u64 = 30,
    "replicatedSubscriptionsSnapshotTimeoutSeconds" in 1..=2147483647 as "seconds", dynamic;

    /// Before clients migrate, create their tenant, namespace and subscriptions on the new cluster.
    cluster_migration_auto_resource_creation: bool = true,
    "clusterMigrationAutoResourceCreation", dynamic;

    /// Use TLS for all other clusters, regardless of their cluster metadata.
    broker_client_tls_enabled: bool = false,
    "brokerClientTlsEnabled";

    /// PEM file with the client certificate that the broker presents to a cluster whose metadata
    /// specifies none.
    broker_client_certificate_file_path: Option<String> = None,
    "brokerClientCertificateFilePath";

    /// PEM file with the private key for brokerClientCertificateFilePath.
    broker_client_key_file_path: Option<String> = None,
    "brokerClientKeyFilePath";

    /// How the broker authenticates to a cluster whose metadata has no credentials: token, basic,
    /// tls, oauth2, or their Pulsar class names.
    broker_client_authentication_plugin: Option<String> = None,
    "brokerClientAuthenticationPlugin";

    /// Parameters of brokerClientAuthenticationPlugin, in the same format as in Pulsar.
    broker_client_authentication_parameters: PluginParameters = PluginParameters::default(),
    "brokerClientAuthenticationParameters";
}}}
