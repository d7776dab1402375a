//! Memory accounting for metadata keys: the memory counted for each key, the tenant that it counts
//! against, and whether the key's value may grow.

use vela_limiter::{Account, Kind, OutOfMemory, Owner};
use vela_metadata::keys::{self, Table};

use crate::base::cost;

/// Memory overhead of a metadata key in addition to the key and value, in bytes.
const ENTRY: u64 = 128;
/// Size in bytes up to which an existing namespace's policy document may grow regardless of the
/// tenant's memory use, because setting a TTL or a quota frees memory.
const PLAIN_POLICIES: usize = 2048;

/// Returns the tenant that is charged for a metadata key's memory. All keys that only super users
/// write have one common owner.
pub fn owner(key: &str) -> Owner {
    cost::owner_of(keys::charged_tenant(key).unwrap_or_default())
}

/// Returns the bytes of memory charged for a metadata key with a value of this length.
pub fn bytes(key: &str, length: usize) -> u64 {
    ENTRY + (key.len() + length) as u64
}

/// Checks whether memory allows setting a key to `value`. `before` is the length of its current
/// value.
///
/// # Errors
/// Fails if the value grows, and there is no memory to store and parse it. Changes to settings are
/// always allowed.
pub fn admit(
    account: &Account,
    key: &str,
    before: Option<usize>,
    value: &[u8],
) -> Result<(), OutOfMemory> {
    let is_setting = Table::DynamicSetting.has(key) || Table::Settings.has(key);
    if is_setting || before >= Some(value.len()) {
        return Ok(());
    }
    let is_plain = before.is_some() && Table::Namespace.has(key) && value.len() <= PLAIN_POLICIES;
    let owner = if is_plain { Owner::BROKER } else { owner(key) };
    account.admit(Kind::Metadata, owner, needed(key, value))
}

/// Returns whether there is memory to set a key to `value`, regardless of its current value.
pub fn has_room(account: &Account, key: &str, value: &[u8]) -> bool {
    account.has_room(Kind::Metadata, owner(key), needed(key, value))
}

/// Returns the memory needed to store and parse `value`. Schema keys have no parsing cost, because
/// their versions are not parsed together.
fn needed(key: &str, value: &[u8]) -> u64 {
    let tree = if Table::Schema.has(key) || Table::SchemaVersion.has(key) {
        0
    } else {
        cost::json_tree(value)
    };
    bytes(key, value.len()) + tree
}
