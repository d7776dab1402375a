//! Metrics of backup and offloading. A broker that never had an object store bucket does not export
//! them.

use super::float;
use metrics::{counter, describe_counter, describe_gauge, gauge};
use std::time::Instant;
use vela_object_store::BucketStatus;

const REQUESTS: &str = "vela_bucket_requests_total";
const ERRORS: &str = "vela_bucket_errors_total";
const MISSING: &str = "vela_bucket_missing_objects";

/// A metric's name, its help text, and the function that reads its value.
type ObjectStoreMetricSpec<T> = (&'static str, &'static str, fn(&BucketStatus) -> T);

const BACKUP: [ObjectStoreMetricSpec<f64>; 4] = [
    (
        "vela_backup_lag_seconds",
        "Age of the newest restore point's contents; until this start has made one, the time since the start",
        |it| float(it.lag_ms()) / 1000.0,
    ),
    (
        "vela_backup_interval_seconds",
        "The setting backupIntervalSeconds",
        |it| float(it.interval_ms) / 1000.0,
    ),
    (
        "vela_backup_pending_bytes",
        "Bytes that the current round of the backup has yet to upload",
        |it| float(it.pending_bytes),
    ),
    (
        "vela_backup_failing",
        "1 while the last round of the backup has failed, else 0",
        |it| u8::from(it.failure.is_some()).into(),
    ),
];

const OFFLOAD: [ObjectStoreMetricSpec<f64>; 2] = [
    (
        "vela_offloaded_bytes",
        "Bytes of the files that are only in the bucket",
        |it| float(it.offloaded_bytes),
    ),
    (
        "vela_offload_cache_bytes",
        "Bytes of the disk that the cache of offloaded files takes",
        |it| float(it.cache_bytes),
    ),
];

const COUNTERS: [ObjectStoreMetricSpec<u64>; 5] = [
    (
        "vela_bucket_uploaded_bytes_total",
        "Bytes that were stored in the bucket",
        |it| it.uploaded_bytes,
    ),
    (
        "vela_bucket_downloaded_bytes_total",
        "Bytes that were read from the bucket",
        |it| it.downloaded_bytes,
    ),
    (
        "vela_bucket_checksum_errors_total",
        "Responses from the bucket that did not match their checksum",
        |it| it.checksum_errors,
    ),
    (
        "vela_bucket_swept_objects_total",
        "Objects that were deleted because no restore point needs them",
        |it| it.swept_objects,
    ),
    (
        "vela_bucket_lost_objects_total",
        "Objects that were found lost or damaged, whether they could be uploaded again or not",
        |it| it.lost_objects,
    ),
];

/// Records the backup metrics in the thread's metrics recorder. In a cluster, only the leader
/// broker knows the state of the backup's restore points.
pub(super) fn record_backup(status: &BucketStatus) {
    if !status.is_passive {
        record_gauges(&BACKUP, status);
    }
}

/// Records the offloading metrics, which exist only on a single broker.
pub(super) fn record_offload(status: &BucketStatus) {
    record_gauges(&OFFLOAD, status);
}

fn record_gauges(metrics: &[ObjectStoreMetricSpec<f64>], status: &BucketStatus) {
    for &(name, help, value) in metrics {
        describe_gauge!(name, help);
        gauge!(name).set(value(status));
    }
}

/// Records a failing backup if the broker was restarted without its previous backup configuration,
/// so that the backup alert fires.
pub(super) fn record_backup_off(since: Instant, interval_seconds: u64) {
    record_offload(&BucketStatus::default());
    record_backup(&BucketStatus {
        now_ms: since.elapsed().as_millis() as u64,
        interval_ms: interval_seconds * 1000,
        failure: Some("there is no storageUrl".to_owned()),
        ..BucketStatus::default()
    });
}

/// Records the metrics of object store requests, errors and missing objects.
pub(super) fn record_requests(status: &BucketStatus) {
    for (name, help, value) in COUNTERS {
        describe_counter!(name, help);
        counter!(name).absolute(value(status));
    }
    describe_gauge!(
        MISSING,
        "Lost objects that stored messages need, and of which there is no copy"
    );
    gauge!(MISSING).set(float(status.missing_objects));
    describe_counter!(REQUESTS, "Requests to the bucket, by kind");
    describe_counter!(ERRORS, "Requests to the bucket that failed, by kind");
    for (kind, requests) in [
        ("put", status.puts),
        ("get", status.gets),
        ("list", status.lists),
        ("delete", status.deletes),
    ] {
        counter!(REQUESTS, "kind" => kind).absolute(requests.made);
        counter!(ERRORS, "kind" => kind).absolute(requests.failed);
    }
}
