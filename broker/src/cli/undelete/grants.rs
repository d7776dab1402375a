//! Removes the grants from the metadata that is restored. A restore point cannot show whether a
//! grant was revoked between that point and the deletion.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::{Value, json};
use vela_engine::authorization::permissions::{AUTH_POLICIES, DESTINATION_AUTH, NAMESPACE_AUTH};
use vela_metadata::Table;

use super::{UndeleteResult, report};

/// Removes and reports the grants of topics, namespaces and tenants. The rules on who may use a
/// subscription stay, because they only restrict.
///
/// `exists` says whether the running broker has the resource with this admin path. An existing
/// tenant or namespace keeps its own grants, so its former ones are not reported.
pub(super) fn withhold(
    metadata: &mut BTreeMap<String, Bytes>,
    exists: impl Fn(&str) -> UndeleteResult<bool>,
) -> UndeleteResult<()> {
    for (key, value) in metadata {
        let (name, pointer, path) = if let Some(name) = Table::Tenant.name(key) {
            (name.to_owned(), "/adminRoles".to_owned(), Some("tenants"))
        } else if let Some(name) = Table::Namespace.name(key) {
            let pointer = format!("/{AUTH_POLICIES}/{NAMESPACE_AUTH}");
            (name.to_owned(), pointer, Some("namespaces"))
        } else if let Some(name) = Table::TopicPolicies.topic(key) {
            (name, format!("/{DESTINATION_AUTH}"), None)
        } else {
            continue;
        };
        let mut document: Value = serde_json::from_slice(value)?;
        let Some(field) = document.pointer_mut(&pointer) else {
            continue;
        };
        let none = if field.is_array() {
            json!([])
        } else {
            json!({})
        };
        let grants = std::mem::replace(field, none.clone());
        *value = serde_json::to_vec(&document)?.into();
        let stays = |path| exists(&format!("/admin/v2/{path}/{name}"));
        if grants != none && !path.map_or(Ok(false), stays)? {
            report(&format!(
                "{name}: these permissions are not restored without --with-permissions, because they may have been revoked just before the deletion: {grants}"
            ));
        }
    }
    Ok(())
}
