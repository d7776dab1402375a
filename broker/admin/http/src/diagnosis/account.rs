//! Reports the broker's memory usage by category, and the diagnostic finding that memory is
//! exhausted.

use super::cluster;
use serde_json::{Value, json};
use vela_engine::admin::diagnosis::WaitSeverity::Slowed;
use vela_limiter::{Account, Kind, Level, Owner};

/// Maximum number of memory categories or tenants named in one sentence of the memory diagnosis.
const NAMED: usize = 4;

/// Returns the memory categories in use with their sizes in bytes, largest first.
fn kinds(account: &Account) -> Vec<(&'static str, u64)> {
    let mut kinds = Vec::from(Kind::ALL.map(|kind| (kind.name(), account.held(kind))));
    kinds.retain(|(_, bytes)| *bytes > 0);
    kinds.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    kinds
}

fn mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / 1_048_576.0)
}

/// Returns a sentence that names the tenants using the most memory, or `None` if no tenant uses at
/// least 1 MiB.
fn largest(account: &Account, tenants: &[String]) -> Option<String> {
    let held = |it| account.held_by(Owner::tenant(it)) + account.held_by(Owner::consumers_of(it));
    let mut tenants = Vec::from_iter(tenants.iter().map(|name| (held(name.as_str()), name)));
    tenants.retain(|(bytes, _)| *bytes >= 1 << 20);
    tenants.sort_unstable();
    let named = tenants.iter().rev().take(NAMED);
    let named = Vec::from_iter(named.map(|(bytes, name)| format!("{name} {}", mib(*bytes))));
    (!named.is_empty()).then(|| format!(" Tenants that use the most: {}.", named.join(", ")))
}

fn usage(account: &Account, most: usize) -> String {
    let part = |(name, bytes): (&str, u64)| format!("{} {}", name.replace('_', " "), mib(bytes));
    let parts = Vec::from_iter(kinds(account).into_iter().take(most).map(part)).join(", ");
    let [used, needed, limit] = [account.used(), account.needed(), account.limit()].map(mib);
    format!(
        "the broker uses {used} of {limit} ({parts}), and needs {needed} including a reserve for growth and for a copy of its stored state"
    )
}

pub(super) fn json(account: &Account, tenants: &[String]) -> Value {
    let largest = largest(account, tenants).unwrap_or_default();
    let level = account.level().name();
    json!({
        "limit": account.limit(),
        "used": account.used(),
        "needed": account.needed(),
        "level": level,
        "kinds": Value::from_iter(kinds(account)),
        "sentence": format!("Memory is {level}: {}.{largest}", usage(account, usize::MAX)),
    })
}

/// Returns the `memory-full` finding, if it applies. The finding starts slightly below the memory
/// limit, where buffers have already been shrunk and large requests are rejected.
pub(super) fn finding(account: &Account) -> Option<Value> {
    let state = account.needed().saturating_sub(account.held(Kind::Buffers));
    let remedy = "tenants and roles that use a large share are refused more memory: close \
                  or delete what is unused, or give the broker more memory (`memoryLimit`)";
    (state >= account.tight_mark() || account.level() == Level::Full).then(|| {
        cluster::finding(
            ("memory-full", Slowed, remedy),
            "Memory allocation",
            &usage(account, NAMED),
        )
    })
}
