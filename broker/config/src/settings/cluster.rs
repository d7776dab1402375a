//! Settings of a cluster. Those with Pulsar's names are text, so that no value of them keeps an embedded broker from
//! starting. [`Settings::cluster`](crate::Settings::cluster) parses them.

macro_rules! cluster { ($($before:tt)*) => { settings! { $($before)*
    /// PostgreSQL as postgres://USER:PASSWORD@HOST:PORT,HOST:PORT/DATABASE, or the members of etcd as etcd:http://HOST:PORT,http://HOST:PORT, or https for TLS. Together with storageUrl it makes this a broker of a cluster, without a data directory. Any other value has no effect.
    metadata_store_url: MetadataUrl = MetadataUrl::default(),
    "metadataStoreUrl";

    /// Milliseconds of a broker's lease, 2000 to 600000, rounded up to seconds. Other brokers take over its shards when it has not renewed the lease for so long.
    metadata_store_session_timeout_millis: Option<String> = Some(crate::cluster::LEASE_MS.to_string()),
    "metadataStoreSessionTimeoutMillis" as "milliseconds";

    /// Where a cluster writes its journals for earlier receipts: postgres://USER:PASSWORD@HOST:PORT,HOST:PORT/DATABASE, or a bucket with less latency. Empty: metadataStoreUrl if that is PostgreSQL, else storageUrl.
    journal_url: Option<String> = None,
    "journalUrl";

    /// Time between two writes of a broker's journal. A shorter one gives earlier receipts and costs more requests. With 0, which is the default with PostgreSQL, it writes as soon as the last write is answered.
    journal_interval_millis: u64 = crate::cluster::BUCKET_INTERVAL_MS,
    "journalIntervalMillis" in 0..=1000 as "milliseconds";

    /// The rate of one broker's journal above which it goes to storageUrl in place of PostgreSQL. A burst may have the bytes of 10 seconds. 0: no limit.
    journal_database_max_byte_rate: u64 = 8 << 20,
    "journalDatabaseMaxByteRate" in 0..=9223372036854775807 as "bytes/second";

    /// How long test writes must succeed, below that rate, before a journal returns from storageUrl to journalUrl, if it keeps having to leave. The first wait is a thirtieth of this.
    journal_database_retry_seconds: u64 = 30,
    "journalDatabaseRetrySeconds" in 1..=86400 as "seconds";

    /// Whether the leader of a cluster moves shards to even out the load: true or false.
    load_balancer_enabled: Option<String> = Some(true.to_string()),
    "loadBalancerEnabled";

    /// Minutes before a shard that has moved may be moved again because of load.
    load_balancer_shedding_grace_period_minutes: Option<String> = Some(crate::cluster::GRACE_MINUTES.to_string()),
    "loadBalancerSheddingGracePeriodMinutes" as "minutes";

    /// Raise it to confirm guarded settings that protect or keep less than those in force. A refused start names the number.
    settings_revision: u64 = 0,
    "settingsRevision" in 0..=9223372036854775807;

    /// PEM file of the authorities that a broker trusts when it calls another broker over TLS, of its cluster or of another.
    broker_client_trust_certs_file_path: Option<String> = None,
    "brokerClientTrustCertsFilePath";

    /// PEM file of the authorities that have signed etcd's certificates. Empty: those of the system.
    etcd_trust_certs_file_path: Option<String> = None,
    "etcdTrustCertsFilePath";

    /// PEM file of the certificate that the broker shows to etcd.
    etcd_certificate_file_path: Option<String> = None,
    "etcdCertificateFilePath";

    /// PEM file of the private key of that certificate.
    etcd_key_file_path: Option<String> = None,
    "etcdKeyFilePath";

    /// The user in etcd. It needs to read and write the keys that begin with /vela/CLUSTERNAME/.
    etcd_user: Option<String> = None,
    "etcdUser";

    /// The password of that user.
    etcd_password: Password = Password::default(),
    "etcdPassword";
}}}
