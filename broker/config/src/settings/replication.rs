//! Geo-replication and migration: how the broker reaches other clusters, and what it does there.

macro_rules! replication { ($($before:tt)*) => { settings! { $($before)*
    /// Connect to other clusters. Turn it off in a copy whose original still runs: replicators then keep their backlogs.
    replication_enabled: bool = true,
    "replicationEnabled";

    /// Where a new replicator starts in its topic.
    replication_start_at: ReplicationStart = ReplicationStart::Latest,
    "replicationStartAt", dynamic;

    /// Create a replicated topic on the other clusters if it is missing there.
    create_topic_to_remote_cluster_for_replication: bool = true,
    "createTopicToRemoteClusterForReplication", dynamic;

    /// Entries that one replicator sends per second, unless a policy sets a rate. 0 or less: no limit.
    dispatch_throttling_rate_per_replicator_in_msg: Threshold<u64> = Threshold(Some(0)),
    "dispatchThrottlingRatePerReplicatorInMsg" in 0..=2147483647 as "messages/second", dynamic;

    /// Bytes that one replicator sends per second, unless a policy sets a rate. 0 or less: no limit.
    dispatch_throttling_rate_per_replicator_in_byte: Threshold<u64> = Threshold(Some(0)),
    "dispatchThrottlingRatePerReplicatorInByte" in 0..=9223372036854775807 as "bytes/second", dynamic;

    /// Carry the positions of replicated subscriptions to the other clusters.
    enable_replicated_subscriptions: bool = true,
    "enableReplicatedSubscriptions";

    /// Time for which the acknowledgments of a replicated subscription are gathered, and between two snapshots for Pulsar.
    replicated_subscriptions_snapshot_frequency_millis: u64 = 1000,
    "replicatedSubscriptionsSnapshotFrequencyMillis" in 1..=2147483647 as "milliseconds", dynamic;

    /// How long a snapshot waits for the other clusters.
    replicated_subscriptions_snapshot_timeout_seconds: u64 = 30,
    "replicatedSubscriptionsSnapshotTimeoutSeconds" in 1..=2147483647 as "seconds", dynamic;

    /// Before clients migrate, create their tenant, namespace and subscriptions on the new cluster.
    cluster_migration_auto_resource_creation: bool = true,
    "clusterMigrationAutoResourceCreation", dynamic;

    /// Use TLS to all other clusters, whatever their records say.
    broker_client_tls_enabled: bool = false,
    "brokerClientTlsEnabled";

    /// PEM file of the certificate that the broker shows to a cluster whose record names none.
    broker_client_certificate_file_path: Option<String> = None,
    "brokerClientCertificateFilePath";

    /// PEM file of the private key of that certificate.
    broker_client_key_file_path: Option<String> = None,
    "brokerClientKeyFilePath";

    /// How the broker authenticates to a cluster whose record has no credentials: token, basic, tls, oauth2, or Pulsar's class names of these.
    broker_client_authentication_plugin: Option<String> = None,
    "brokerClientAuthenticationPlugin";

    /// The parameters of that plugin, as in Pulsar.
    broker_client_authentication_parameters: PluginParameters = PluginParameters::default(),
    "brokerClientAuthenticationParameters";
}}}
