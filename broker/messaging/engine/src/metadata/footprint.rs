//! What a key of the metadata store is charged, to whom, and whether it may grow.

use vela_limiter::{Account, Kind, OutOfMemory, Owner};
use vela_metadata::keys::{self, Table};

use crate::cost;

/// What a key takes beside its text and its value, in bytes.
const ENTRY: u64 = 128;
/// Up to this size the policies of an existing namespace may grow whatever its tenant holds: a TTL or a quota frees
/// memory.
const PLAIN_POLICIES: usize = 2048;

/// The tenant that a key belongs to. All keys that only super users write have one owner.
pub fn owner(key: &str) -> Owner {
    cost::owner_of(keys::charged_tenant(key).unwrap_or_default())
}

/// The charge of a key with a value of this length.
pub fn bytes(key: &str, length: usize) -> u64 {
    ENTRY + (key.len() + length) as u64
}

/// Decides whether a key whose value has the length `before` may get `value`.
///
/// # Errors
/// It grows, and there is no room for that and for parsing it. Settings can always be changed.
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

/// Whether a key may get `value`, whatever it has now.
pub fn has_room(account: &Account, key: &str, value: &[u8]) -> bool {
    account.has_room(Kind::Metadata, owner(key), needed(key, value))
}

/// The versions of a schema are not parsed together.
fn needed(key: &str, value: &[u8]) -> u64 {
    let tree = if Table::Schema.has(key) || Table::SchemaVersion.has(key) {
        0
    } else {
        cost::json_tree(value)
    };
    bytes(key, value.len()) + tree
}
