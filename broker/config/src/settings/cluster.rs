//! Settings of a cluster. The settings with Pulsar's names are plain strings, so that an invalid
//! value cannot prevent a single broker from starting.
//! [`Settings::cluster`](crate::Settings::cluster) parses them.

macro_rules! cluster { ($($before:tt)*) => { settings! { $($before)*
    /// Metadata store of a cluster: PostgreSQL as
    /// postgres://USER:PASSWORD@HOST:PORT,HOST:PORT/DATABASE, or etcd as
    /// etcd:http://HOST:PORT,http://HOST:PORT (https for TLS). Together with storageUrl, this makes
    /// the broker a member of a cluster, without a data directory. Any other value has no effect.
    metadata_store_url: MetadataUrl = MetadataUrl::default(),
    "metadataStoreUrl";

    /// Duration of a broker's lease in milliseconds, 2000 to 600000, rounded up to whole seconds.
    /// If a broker does not renew its lease for this long, other brokers take over its shards.
    metadata_store_session_timeout_millis: Option<String> = Some(crate::cluster::LEASE_MS.to_string()),
    "metadataStoreSessionTimeoutMillis" as "milliseconds";

    /// Store for a cluster's journals (write-ahead logs), for lower publish latency:
    /// postgres://USER:PASSWORD@HOST:PORT,HOST:PORT/DATABASE, or a low-latency bucket. Empty:
    /// metadataStoreUrl if that is PostgreSQL, else storageUrl.
    journal_url: Option<String> = None,
    "journalUrl";

    /// Interval between writes of a broker's journal. A shorter interval lowers publish latency and
    /// costs more requests. With 0, the default with PostgreSQL, each write starts as soon as the
    /// previous write completes.
    journal_interval_millis: u64 = crate::cluster::BUCKET_INTERVAL_MS,
    "journalIntervalMillis" in 0..=1000 as "milliseconds";

    /// Declares that PostgreSQL's storage is replicated synchronously, as in some managed services,
    /// so that a failover loses no commit. Otherwise a journal stays in storageUrl unless the
    /// database's commits wait for a named standby.
    journal_database_storage_replicated: bool = false,
    "journalDatabaseStorageReplicated";

    /// Write rate of one broker's journal above which the journal switches from PostgreSQL to
    /// storageUrl. Bursts of up to 10 seconds' worth of bytes are allowed. 0: no limit.
    journal_database_max_byte_rate: u64 = 8 << 20,
    "journalDatabaseMaxByteRate" in 0..=9223372036854775807 as "bytes/second";

    /// Longest time for which test writes must succeed, below journalDatabaseMaxByteRate, before a
    /// journal switches back from storageUrl to journalUrl. The first wait is a thirtieth of this,
    /// and grows if the journal keeps falling back.
    journal_database_retry_seconds: u64 = 30,
    "journalDatabaseRetrySeconds" in 1..=86400 as "seconds";

    /// Whether the leader of a cluster moves shards to balance the load: true or false.
    load_balancer_enabled: Option<String> = Some(true.to_string()),
    "loadBalancerEnabled";

    /// Minutes after a requested move of a shard before load balancing may move it again.
    load_balancer_shedding_grace_period_minutes: Option<String> = Some(crate::cluster::GRACE_MINUTES.to_string()),
    "loadBalancerSheddingGracePeriodMinutes" as "minutes";

    /// Increase this number to confirm a change that weakens guarded settings (those that protect
    /// or retain data). A rejected start prints the number to use.
    settings_revision: u64 = 0,
    "settingsRevision" in 0..=9223372036854775807;

    /// PEM file with the CA certificates that a broker trusts when it connects over TLS to another
    /// broker, in the same or another cluster.
    broker_client_trust_certs_file_path: Option<String> = None,
    "brokerClientTrustCertsFilePath";

    /// PEM file with the CA certificates that signed etcd's certificates. Empty: the system's CA
    /// certificates.
    etcd_trust_certs_file_path: Option<String> = None,
    "etcdTrustCertsFilePath";

    /// PEM file with the client certificate that the broker presents to etcd.
    etcd_certificate_file_path: Option<String> = None,
    "etcdCertificateFilePath";

    /// PEM file with the private key for etcdCertificateFilePath.
    etcd_key_file_path: Option<String> = None,
    "etcdKeyFilePath";

    /// User name for etcd. The user needs read and write access to the keys that start with
    /// /vela/CLUSTERNAME/.
    etcd_user: Option<String> = None,
    "etcdUser";

    /// Password of etcdUser.
    etcd_password: Password = Password::default(),
    "etcdPassword";
}}}
