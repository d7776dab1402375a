//! The properties of a namespace, and its anti-affinity group.

use super::change::change_namespace;
use crate::body::{self, RequestBody};
use crate::target::NamespacePath;
use crate::{ApiResult, ApiState, response};
use axum::extract::Path;
use serde_json::Value;
use vela_control::policies::warn_of_no_effect;
use vela_control::store::NO_NAMESPACE;
use vela_metadata::{JsonDocument, set_field};

const PROPERTIES: &str = "properties";

fn take(stored: &mut JsonDocument) -> JsonDocument {
    match stored.remove(PROPERTIES) {
        Some(Value::Object(properties)) => properties,
        _ => JsonDocument::new(),
    }
}

async fn change_properties(
    api: &ApiState,
    tenant: &str,
    name: &str,
    change: impl Fn(&mut JsonDocument),
) -> ApiResult {
    let change = |stored: &mut JsonDocument| {
        let mut properties = take(stored);
        change(&mut properties);
        stored.insert(PROPERTIES.into(), Value::Object(properties));
        Ok(())
    };
    change_namespace(api, &format!("{tenant}/{name}"), NO_NAMESPACE, change).await
}

pub(super) async fn properties(api: ApiState, Path((tenant, name)): NamespacePath) -> ApiResult {
    let properties = take(&mut api.store.policies(&tenant, &name).await?);
    Ok(response::value(&Value::Object(properties)))
}

pub(super) async fn set_properties(
    api: ApiState,
    Path((tenant, name)): NamespacePath,
    body: RequestBody,
) -> ApiResult {
    let body = body.json()?;
    let given = body::string_map(body)?;
    let change = |properties: &mut JsonDocument| {
        let given = given.iter();
        properties.extend(given.map(|(key, value)| (key.clone(), Value::from(value.as_str()))));
    };
    change_properties(&api, &tenant, &name, change).await
}

pub(super) async fn remove_properties(
    api: ApiState,
    Path((tenant, name)): NamespacePath,
) -> ApiResult {
    change_properties(&api, &tenant, &name, JsonDocument::clear).await
}

pub(super) async fn property(
    api: ApiState,
    Path((tenant, name, key)): Path<(String, String, String)>,
) -> ApiResult {
    let properties = take(&mut api.store.policies(&tenant, &name).await?);
    Ok(response::text_of(properties.get(&key)))
}

pub(super) async fn set_property(
    api: ApiState,
    Path((tenant, name, key, value)): Path<(String, String, String, String)>,
) -> ApiResult {
    let change = |properties: &mut JsonDocument| {
        properties.insert(key.clone(), Value::from(value.as_str()));
    };
    change_properties(&api, &tenant, &name, change).await
}

/// Removes a namespace property, and responds with its previous value.
pub(super) async fn remove_property(
    api: ApiState,
    Path((tenant, name, key)): Path<(String, String, String)>,
) -> ApiResult {
    let before = take(&mut api.store.policies(&tenant, &name).await?);
    let change = |properties: &mut JsonDocument| {
        properties.remove(&key);
    };
    change_properties(&api, &tenant, &name, change).await?;
    Ok(response::text_of(before.get(&key)))
}

/// The stored field for the anti-affinity group. It is hidden from the policies document that
/// clients see.
pub(super) const AFFINITY: &str = "antiAffinity";
/// Maximum length of the anti-affinity group name, in bytes.
pub(super) const AFFINITY_MAX: usize = 4096;

pub(super) async fn affinity(api: ApiState, Path((tenant, name)): NamespacePath) -> ApiResult {
    let stored = api.store.policies(&tenant, &name).await?;
    Ok(response::text_of(stored.get(AFFINITY)))
}

/// Sets the anti-affinity group. As in Pulsar, the request body is stored verbatim.
pub(super) async fn set_affinity(
    api: ApiState,
    Path((tenant, name)): NamespacePath,
    body: RequestBody,
) -> ApiResult {
    let text = body.short_text(AFFINITY_MAX).unwrap_or_default();
    if text.trim().is_empty() {
        return Err(response::precondition_failed(
            "anti-affinity-group can't be empty or longer than 4096 bytes",
        ));
    }
    let name = format!("{tenant}/{name}");
    let done = store_affinity(&api, &name, Some(text)).await?;
    let reason = match api.peers {
        Some(_) => "each shard has topics of all namespaces",
        None => "there is one broker",
    };
    warn_of_no_effect(&name, AFFINITY, reason);
    Ok(done)
}

pub(super) async fn remove_affinity(
    api: ApiState,
    Path((tenant, name)): NamespacePath,
) -> ApiResult {
    store_affinity(&api, &format!("{tenant}/{name}"), None).await
}

async fn store_affinity(api: &ApiState, name: &str, group: Option<&str>) -> ApiResult {
    let change = |stored: &mut JsonDocument| {
        set_field(stored, AFFINITY, group.map(Value::from));
        Ok(())
    };
    change_namespace(api, name, NO_NAMESPACE, change).await
}
