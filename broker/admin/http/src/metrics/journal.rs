//! Metrics of the low-latency store that `journalUrl` configures for the broker's write-ahead log.
//! A broker without that store does not export them.

use super::float;
use metrics::{counter, describe_counter, describe_gauge, gauge};
use vela_cluster::LowLatencyStoreStatus;
use vela_object_store::JournalDatabaseStatus;

const AVOIDED: &str = "vela_journal_store_avoided";

/// Sets a gauge, or omits the series if the value is unknown.
fn set(name: &'static str, help: &'static str, value: Option<u64>) {
    if let Some(value) = value {
        describe_gauge!(name, help);
        gauge!(name).set(float(value));
    }
}

pub(super) fn record_store(detour: &LowLatencyStoreStatus) {
    set(
        "vela_journal_store_in_use",
        "1 while the journal is written to the store of journalUrl, 0 while it is written to the bucket",
        Some(detour.avoided.is_none().into()),
    );
    if let Some(reason) = &detour.avoided {
        describe_gauge!(AVOIDED, "1 for the reason why the journal is in the bucket");
        gauge!(AVOIDED, "reason" => reason.label()).set(1.0);
    }
    for (name, help, value) in [
        (
            "vela_journal_store_switches_total",
            "Switches of the journal between its stores, in either direction",
            detour.switches,
        ),
        (
            "vela_journal_store_objects_total",
            "Objects of the journal written to the store of journalUrl",
            detour.objects,
        ),
        (
            "vela_journal_store_bytes_total",
            "Bytes of the journal written to the store of journalUrl",
            detour.bytes,
        ),
    ] {
        describe_counter!(name, help);
        counter!(name).absolute(value);
    }
}

pub(super) fn record_database(database: &JournalDatabaseStatus) {
    set(
        "vela_journal_database_table_bytes",
        "Size of the table that the journals of all brokers share",
        database.table_bytes,
    );
    set(
        "vela_journal_database_synchronous_standby",
        "1 if a commit of the database waits for a standby, else 0",
        database.has_synchronous_standby.map(u64::from),
    );
}
