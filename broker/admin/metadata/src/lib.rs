//! The data model of the metadata store: its keys, and the policies in its JSON documents. Both the
//! engine and the admin API use this crate.
//!
//! This crate is internal: any release may change its API.

pub mod cluster_list;
pub mod keys;
pub mod policy;
pub mod restored;

use serde_json::Value;

pub use self::keys::Table;

/// The JSON object stored under a metadata key. Changes preserve the fields that this version does
/// not know.
pub type JsonDocument = serde_json::Map<String, Value>;

/// Sets or removes a field, and returns its old value.
pub fn set_field(document: &mut JsonDocument, field: &str, value: Option<Value>) -> Option<Value> {
    match value {
        Some(value) => document.insert(field.to_owned(), value),
        None => document.remove(field),
    }
}

/// Sets or removes a member of the object in `field`, and returns its old value. The field is
/// removed along with its last member.
pub fn set_member(
    document: &mut JsonDocument,
    field: &str,
    member: &str,
    value: Option<Value>,
) -> Option<Value> {
    let mut members = match document.remove(field) {
        Some(Value::Object(members)) => members,
        _ => JsonDocument::new(),
    };
    let old = set_field(&mut members, member, value);
    if !members.is_empty() {
        document.insert(field.to_owned(), members.into());
    }
    old
}

/// Returns the members of the object in `field`, or nothing if the field is not an object.
fn members<'a>(
    document: &'a JsonDocument,
    field: &str,
) -> impl Iterator<Item = (&'a String, &'a Value)> + use<'a> {
    let object = document.get(field).and_then(Value::as_object);
    object.into_iter().flatten()
}
