//! The status that a broker reports about its bucket.

/// Counts of one kind of bucket request since the broker started. Each retry counts separately.
#[derive(Copy, Clone, Debug, Default)]
pub struct BucketRequestCounts {
    /// Number of requests sent.
    pub made: u64,
    /// Number of requests that failed.
    pub failed: u64,
}

/// The status of the database configured as `journalUrl`. Values that could not be queried are
/// `None`.
#[derive(Clone, Debug, Default)]
pub struct JournalDatabaseStatus {
    /// The database's URL, without the password.
    pub url: String,
    /// Size in bytes of the database table that holds the brokers' newest log blocks, including its
    /// indexes and the rows of all brokers.
    pub table_bytes: Option<u64>,
    /// Whether the database's commits wait for a synchronous standby.
    pub has_synchronous_standby: Option<bool>,
    /// The error from querying the database's status, if that failed.
    pub error: Option<String>,
}

/// The status of backup and offloading. Times are monotonic milliseconds since the broker started.
#[derive(Clone, Debug, Default)]
pub struct BucketStatus {
    /// The URL of the bucket and prefix.
    pub url: String,
    /// Interval between the starts of consecutive backups, in milliseconds.
    pub interval_ms: u64,
    /// The time at which this status was captured.
    pub now_ms: u64,
    /// The time up to which the newest restore point contains all confirmed data. 0 until the
    /// broker has made a restore point since it started.
    pub backed_up_ms: u64,
    /// The time at which offloading last made progress: a full-size object was uploaded or a file
    /// was offloaded.
    pub progress_ms: u64,
    /// Number of bytes that the current backup round still has to upload.
    pub pending_bytes: u64,
    /// The error of the last backup round, if it failed.
    pub failure: Option<String>,
    /// Whether backups have stopped permanently because another broker owns the bucket.
    pub has_ended: bool,
    /// Whether the last check of the bucket's ownership suggested that the bucket is not this
    /// broker's. No file is offloaded while this is set.
    pub is_distrusted: bool,
    /// Whether this cluster broker stores no restore points, because it is not the leader.
    pub is_passive: bool,
    /// The error of the last garbage collection of the bucket, if it failed.
    pub sweep_failure: Option<String>,
    /// The time and error of the last read of an offloaded file, if it failed.
    pub read_failure: Option<(u64, String)>,
    /// Whether publishes are paused until offloading frees disk space.
    pub holds_publishes: bool,
    /// Total size of the offloaded files, in bytes.
    pub offloaded_bytes: u64,
    /// Disk space used by the read cache for offloaded files, in bytes.
    pub cache_bytes: u64,
    /// Requests that store an object.
    pub puts: BucketRequestCounts,
    /// Requests that read an object.
    pub gets: BucketRequestCounts,
    /// Requests for one page of an object listing.
    pub lists: BucketRequestCounts,
    /// Requests that delete objects.
    pub deletes: BucketRequestCounts,
    /// Total bytes uploaded to the bucket.
    pub uploaded_bytes: u64,
    /// Total bytes downloaded from the bucket.
    pub downloaded_bytes: u64,
    /// Number of responses that did not match their checksum.
    pub checksum_errors: u64,
    /// Number of data objects deleted by garbage collection.
    pub swept_objects: u64,
    /// Number of objects found lost or damaged, whether or not they could be uploaded again.
    pub lost_objects: u64,
    /// Number of lost objects that stored messages currently need and that have no other copy.
    pub missing_objects: u64,
    /// Set while an object is lost without a copy: a message with the object's name and the command
    /// to run.
    pub loss: Option<String>,
    /// The status of the database configured as `journalUrl`, if there is one.
    pub database: Option<JournalDatabaseStatus>,
}

impl BucketStatus {
    /// Returns the backup lag in milliseconds, which is the span of data that losing the disk now
    /// would lose.
    pub fn lag_ms(&self) -> u64 {
        self.now_ms.saturating_sub(self.backed_up_ms)
    }
}
