//! Metrics of the broker's memory usage and memory limit.

use super::float;
use metrics::{counter, describe_counter, describe_gauge, gauge};
use vela_limiter::{Account, Kind};

const USED: &str = "vela_memory_used_bytes";
const REFUSALS: &str = "vela_memory_refusals_total";

/// Records the memory metrics in the current recorder.
pub(super) fn record(account: &Account) {
    for (name, help, value) in [
        (
            "vela_memory_max_bytes",
            "The limit of all memory (memoryLimit)",
            account.limit(),
        ),
        (
            "vela_memory_needed_bytes",
            "Memory in use, plus the reserve for its growth and for a copy of stored state",
            account.needed(),
        ),
        (
            "vela_memory_full_bytes",
            "The value of vela_memory_needed_bytes above which tenants and roles with a large share are refused more memory",
            account.full_mark(),
        ),
        (
            "vela_memory_level",
            "0 normally, 1 while caches and idle state are being evicted, 2 while memory is full",
            account.level() as u64,
        ),
    ] {
        describe_gauge!(name, help);
        gauge!(name).set(float(value));
    }
    describe_gauge!(USED, "Memory in use, by what it is used for");
    describe_counter!(
        REFUSALS,
        "Requests that were refused for lack of memory, by what they asked for"
    );
    for kind in Kind::ALL {
        gauge!(USED, "kind" => kind.name()).set(float(account.held(kind)));
        counter!(REFUSALS, "kind" => kind.name()).absolute(account.refusals(kind));
    }
}
