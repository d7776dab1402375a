//! Metrics of the disk, the shards and the metadata store.

use super::float;
use crate::{BrokerMetricsSnapshot, health};
use metrics::{counter, describe_counter, describe_gauge, gauge};
use vela_base::format::Format;
use vela_engine::SortedTableStats;

const ROOM: &str = "vela_disk_room_bytes";
const SIZE: &str = "vela_disk_size_bytes";
const SHARD_FAILED: &str = "vela_shard_failed";
const SHARD_FULL: &str = "vela_shard_disk_full";
const METADATA_FAILED: &str = "vela_metadata_failed";
const METADATA_ERRORS: &str = "vela_metadata_errors_total";

/// A gauge's name, its help text, and the function that reads its value from the statistics of a
/// shard's sorted tables (the files that hold older entries).
type SortedTableGaugeSpec = (&'static str, &'static str, fn(&SortedTableStats) -> u64);

const TABLES: [SortedTableGaugeSpec; 4] = [
    (
        "vela_merge_pending_bytes",
        "Bytes of the log that will be sorted unless they are consumed first, and bytes that the running merge writes",
        |stats| stats.pending_bytes,
    ),
    ("vela_tables", "Tables of sorted entries", |stats| {
        stats.tables
    }),
    (
        "vela_table_file_bytes",
        "Bytes of the indexes and sorted files of these tables",
        |stats| stats.file_bytes,
    ),
    (
        "vela_index_extents",
        "Extents of the index in memory, 20 bytes each",
        |stats| stats.index_extents,
    ),
];

/// Records the storage metrics in the local recorder.
pub(super) fn record(sample: &BrokerMetricsSnapshot) {
    describe_gauge!(
        ROOM,
        "About how many more bytes can be published before the disk counts as full; 0 while publishes are refused"
    );
    describe_gauge!(SIZE, "Size of the volume of the data directory, bytes");
    describe_gauge!(
        SHARD_FAILED,
        "1 while the shard rejects writes for any reason but a full disk, else 0"
    );
    describe_gauge!(
        SHARD_FULL,
        "1 while the shard refuses publishes because the disk is full, else 0"
    );
    describe_gauge!(
        METADATA_FAILED,
        "1 while the metadata store rejects writes for any reason but a full disk, else 0"
    );
    describe_counter!(
        METADATA_ERRORS,
        "Operations of the metadata store that failed, by cause"
    );
    for (name, help, _) in TABLES {
        describe_gauge!(name, help);
    }
    if let Some(disk) = sample.disk {
        gauge!(ROOM).set(float(disk.room));
        gauge!(SIZE).set(float(disk.size));
    }
    for core in &sample.cores {
        for shard in &core.engine.shards {
            let number = shard.number.to_string();
            let failed = health::shard_failure(core, shard).is_some();
            gauge!(SHARD_FAILED, "shard" => number.clone()).set(u8::from(failed));
            for (name, _, value) in TABLES {
                gauge!(name, "shard" => number.clone()).set(float(value(&shard.tables)));
            }
            gauge!(SHARD_FULL, "shard" => number).set(u8::from(shard.state.lacks_room()));
        }
    }
    gauge!(METADATA_FAILED).set(u8::from(health::metadata_failure(sample).is_some()));
    counter!(METADATA_ERRORS, "cause" => "disk_full").absolute(sample.metadata.disk_full_errors);
    counter!(METADATA_ERRORS, "cause" => "io").absolute(sample.metadata.io_errors);
}

pub(super) fn record_format(format: Format) {
    describe_gauge!("vela_storage_format", "The format of the stored data");
    gauge!("vela_storage_format").set(format.number());
    describe_gauge!(
        "vela_storage_format_can_go_back",
        "1 while a rollback to a version with an earlier storage format is possible; vela upgrade ends that"
    );
    gauge!("vela_storage_format_can_go_back").set(u8::from(format.can_go_back()));
}
