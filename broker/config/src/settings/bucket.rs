//! Settings of backup and offload. Those with Pulsar's names are text, so that no value of them keeps a broker without
//! a bucket from starting.

macro_rules! bucket { ($($before:tt)*) => { settings! { $($before)*
    /// Where to keep a continuous backup and offloaded messages: s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX, file:///DIRECTORY, or `offload` for the bucket of Pulsar's offload settings. Empty: no backup, and nothing is offloaded.
    storage_url: Option<String> = None,
    "storageUrl";

    /// Time between two restore points. A lost disk costs a single broker this time and that of an upload.
    backup_interval_seconds: u64 = 10,
    "backupIntervalSeconds" in 1..=3600 as "seconds";

    /// How long restore points are kept, and with them the messages that were deleted since. The newest is always kept.
    backup_retention_seconds: u64 = 86_400,
    "backupRetentionSeconds" in 1..=8640000 as "seconds";

    /// Old messages leave the disk while more than this part of its volume is in use. They always do when it is nearly full.
    offload_disk_percent: u64 = 75,
    "offloadDiskPercent" in 0..=100 as "percent";

    /// Disk space for a cache of offloaded messages. It takes at most a sixteenth of the volume.
    offload_cache_mb: u64 = 1024,
    "offloadCacheMb" in 8..=1048576 as "MiB";

    /// Bytes of a topic's newest messages beyond which its closed ledgers are offloaded. Policies override it. Empty or -1: no limit.
    managed_ledger_offload_auto_trigger_size_threshold_bytes: Option<String> = None,
    "managedLedgerOffloadAutoTriggerSizeThresholdBytes" as "bytes";

    /// Seconds after which a closed ledger is offloaded. Policies override it. Empty or -1: no limit.
    managed_ledger_offload_threshold_in_seconds: Option<String> = None,
    "managedLedgerOffloadThresholdInSeconds" as "seconds";

    /// Milliseconds for which a closed ledger stays on the disk although a threshold offloads it. Policies override it. Empty: four hours.
    managed_ledger_offload_deletion_lag_ms: Option<String> = None,
    "managedLedgerOffloadDeletionLagMs" as "milliseconds";

    /// With storageUrl=offload, the kind of bucket: aws-s3, S3, aliyun-oss, google-cloud-storage or azureblob. The prefix is vela/CLUSTERNAME.
    managed_ledger_offload_driver: Option<String> = None,
    "managedLedgerOffloadDriver";

    /// With storageUrl=offload, the bucket or container, unless the driver's own setting names one.
    managed_ledger_offload_bucket: Option<String> = None,
    "managedLedgerOffloadBucket";

    /// With storageUrl=offload, the bucket in S3.
    s3_managed_ledger_offload_bucket: Option<String> = None,
    "s3ManagedLedgerOffloadBucket";

    /// The region of a bucket in S3. Empty: AWS_REGION.
    s3_managed_ledger_offload_region: Option<String> = None,
    "s3ManagedLedgerOffloadRegion";

    /// The URL of a server that is compatible with S3. Empty: AWS_ENDPOINT_URL, or else Amazon's.
    s3_managed_ledger_offload_service_endpoint: Option<String> = None,
    "s3ManagedLedgerOffloadServiceEndpoint";

    /// With storageUrl=offload, the bucket in Google Cloud Storage.
    gcs_managed_ledger_offload_bucket: Option<String> = None,
    "gcsManagedLedgerOffloadBucket";

    /// The key file of a service account for Google Cloud Storage. Empty: GOOGLE_APPLICATION_CREDENTIALS, or else the machine's account.
    gcs_managed_ledger_offload_service_account_key_file: Option<String> = None,
    "gcsManagedLedgerOffloadServiceAccountKeyFile";
}}}
