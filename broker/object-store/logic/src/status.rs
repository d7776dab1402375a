//! What a broker reports of its bucket.

/// Requests of one kind since the start, each attempt by itself.
#[derive(Copy, Clone, Debug, Default)]
pub struct Requests {
    /// Those that were made.
    pub made: u64,
    /// Those that failed.
    pub failed: u64,
}

/// The state of the database that `journalUrl` names. What could not be asked is `None`.
#[derive(Clone, Debug, Default)]
pub struct DatabaseStatus {
    /// Its URL, without the password.
    pub url: String,
    /// Bytes of the table and its indexes, with the rows of all brokers.
    pub table_bytes: Option<u64>,
    /// Whether its commits wait for a standby.
    pub has_synchronous_standby: Option<bool>,
    /// What can let a commit pass without that standby.
    pub warnings: Vec<&'static str>,
    /// Why it could not be asked.
    pub error: Option<String>,
}

/// The state of the backup and of offloading. Times are monotonic milliseconds from the broker's start.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// The bucket and the prefix.
    pub url: String,
    /// Milliseconds between rounds.
    pub interval_ms: u64,
    /// When the status was taken.
    pub now_ms: u64,
    /// The newest restore point has all that was confirmed by then. 0 until this start has made one.
    pub backed_up_ms: u64,
    /// When a full object was last uploaded, or a file last left the disk.
    pub progress_ms: u64,
    /// Bytes that the current round has yet to upload.
    pub pending_bytes: u64,
    /// Why the last round has failed.
    pub failure: Option<String>,
    /// The backup is not tried again: the bucket is another broker's.
    pub has_ended: bool,
    /// The bucket has last answered as one that is not this broker's, so no file may leave the disk.
    pub is_distrusted: bool,
    /// This broker of a cluster stores no restore points: it does not lead, or the cluster has format 1.
    pub is_passive: bool,
    /// Why the last sweep has failed.
    pub sweep_failure: Option<String>,
    /// When and why the last read of an offloaded file has failed.
    pub read_failure: Option<(u64, String)>,
    /// Publishes wait for files to leave the disk.
    pub holds_publishes: bool,
    /// Bytes of the files that are only in the bucket.
    pub offloaded_bytes: u64,
    /// Bytes of the disk that their cache takes.
    pub cache_bytes: u64,
    /// Requests that store an object.
    pub puts: Requests,
    /// Requests that read one.
    pub gets: Requests,
    /// Requests for a page of a list.
    pub lists: Requests,
    /// Requests that delete objects.
    pub deletes: Requests,
    /// Bytes that were stored.
    pub uploaded_bytes: u64,
    /// Bytes that were read.
    pub downloaded_bytes: u64,
    /// Answers that did not match their checksum.
    pub checksum_errors: u64,
    /// Data objects that sweeps have deleted.
    pub swept_objects: u64,
    /// Objects that were found lost or damaged, whether they could be uploaded again or not.
    pub lost_objects: u64,
    /// Lost objects that stored messages need now, and of which there is no copy.
    pub missing_objects: u64,
    /// While an object is lost without a copy: its name, and the command that helps.
    pub loss: Option<String>,
    /// The database of the journal, if there is one.
    pub database: Option<DatabaseStatus>,
}

impl Status {
    /// What a loss of the disk would cost now, milliseconds.
    pub fn lag_ms(&self) -> u64 {
        self.now_ms.saturating_sub(self.backed_up_ms)
    }
}
