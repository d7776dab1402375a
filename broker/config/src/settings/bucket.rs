//! Settings of backup and offloading. The settings with Pulsar's names are plain strings, so that
//! an invalid value cannot prevent a broker without a bucket from starting.

macro_rules! bucket { ($($before:tt)*) => { settings! { $($before)*
    /// Object storage for the continuous backup and offloaded messages: s3://BUCKET/PREFIX,
    /// gs://BUCKET/PREFIX, az://CONTAINER/PREFIX, file:///DIRECTORY, or `offload` for the bucket in
    /// Pulsar's offload settings. Empty: no backup, and nothing is offloaded.
    storage_url: Option<String> = None,
    "storageUrl";

    /// Interval between restore points. If a single broker loses its disk, it loses the data of
    /// this interval plus the duration of one upload.
    backup_interval_seconds: u64 = 10,
    "backupIntervalSeconds" in 1..=3600 as "seconds";

    /// How long restore points are kept, along with the messages deleted since then. The newest
    /// restore point is always kept.
    backup_retention_seconds: u64 = 86_400,
    "backupRetentionSeconds" in 1..=8640000 as "seconds";

    /// Disk usage above which old messages are offloaded from the local disk. They are always
    /// offloaded when the disk is nearly full.
    offload_disk_percent: u64 = 75,
    "offloadDiskPercent" in 0..=100 as "percent";

    /// Disk space for caching offloaded messages. The cache uses at most a sixteenth of the volume.
    offload_cache_mb: u64 = 1024,
    "offloadCacheMb" in 8..=1048576 as "MiB";

    /// Size of a topic's newest messages beyond which older closed ledgers are offloaded. Policies
    /// override this setting. Empty or -1: no limit.
    managed_ledger_offload_auto_trigger_size_threshold_bytes: Option<String> = None,
    "managedLedgerOffloadAutoTriggerSizeThresholdBytes" as "bytes";

    /// Seconds after which a closed ledger is offloaded. Policies override this setting. Empty or
    /// -1: no limit.
    managed_ledger_offload_threshold_in_seconds: Option<String> = None,
    "managedLedgerOffloadThresholdInSeconds" as "seconds";

    /// Milliseconds for which a ledger that a threshold has offloaded stays on the local disk.
    /// Policies override this setting. Empty: four hours.
    managed_ledger_offload_deletion_lag_ms: Option<String> = None,
    "managedLedgerOffloadDeletionLagMs" as "milliseconds";

    /// With storageUrl=offload, the type of object storage: aws-s3, S3, aliyun-oss,
    /// google-cloud-storage or azureblob. Objects are stored under the prefix vela/CLUSTERNAME.
    managed_ledger_offload_driver: Option<String> = None,
    "managedLedgerOffloadDriver";

    /// With storageUrl=offload, the bucket or container, unless the driver's own bucket setting is
    /// set.
    managed_ledger_offload_bucket: Option<String> = None,
    "managedLedgerOffloadBucket";

    /// With storageUrl=offload, the bucket in S3.
    s3_managed_ledger_offload_bucket: Option<String> = None,
    "s3ManagedLedgerOffloadBucket";

    /// Region of the S3 bucket. Empty: AWS_REGION.
    s3_managed_ledger_offload_region: Option<String> = None,
    "s3ManagedLedgerOffloadRegion";

    /// URL of an S3-compatible server. Empty: AWS_ENDPOINT_URL, or else Amazon S3.
    s3_managed_ledger_offload_service_endpoint: Option<String> = None,
    "s3ManagedLedgerOffloadServiceEndpoint";

    /// With storageUrl=offload, the bucket in Google Cloud Storage.
    gcs_managed_ledger_offload_bucket: Option<String> = None,
    "gcsManagedLedgerOffloadBucket";

    /// Service account key file for Google Cloud Storage. Empty: GOOGLE_APPLICATION_CREDENTIALS, or
    /// else the machine's service account.
    gcs_managed_ledger_offload_service_account_key_file: Option<String> = None,
    "gcsManagedLedgerOffloadServiceAccountKeyFile";
}}}
