//! `KEY_VALUE` schemas: the binary definition of the protocol, and the JSON text that the admin API has for it.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};
use serde_json::Value;
use serde_json::value::RawValue;

use super::{Schema, SchemaError, SchemaType, json};

/// The JSON text for a key or value schema that has no definition.
const NO_DEFINITION: &str = r#""""#;

/// Formats a `KEY_VALUE` schema as the admin API's JSON text: `{"key":...,"value":...}`.
pub(super) fn to_text(schema: &Schema) -> Result<String, SchemaError> {
    let (key, value) = split(schema)?;
    let (key, value) = (part_text(&key), part_text(&value));
    Ok(format!(r#"{{"key":{key},"value":{value}}}"#))
}

fn part_text(part: &Schema) -> String {
    // The Python client gives STRING the definition `null`.
    if part.data.is_empty() || part.kind == SchemaType::String {
        return NO_DEFINITION.to_owned();
    }
    let is_json = json::parse(&part.data).is_ok();
    match json::without_comments(&part.data) {
        Ok(plain) if is_json => String::from_utf8_lossy(&json::compact(&plain)).into_owned(),
        _ => Value::from(String::from_utf8_lossy(&part.data)).to_string(),
    }
}

/// Converts the admin API's JSON text to the binary definition. Attributes keep their order and
/// whitespace is dropped, so the bytes, and therefore the version, match what a Java producer sends
/// for the same schema.
pub(super) fn from_text(text: &str) -> Result<Bytes, SchemaError> {
    let invalid = |reason: String| {
        SchemaError::Invalid(format!(
            "The definition of a KEY_VALUE schema must be a JSON object with \"key\" and \"value\": {reason}"
        ))
    };
    let parts: BTreeMap<String, &RawValue> =
        serde_json::from_str(text).map_err(|error| invalid(error.to_string()))?;
    let mut data = Vec::new();
    for role in ["key", "value"] {
        let part = match parts.get(role).map(|part| part.get()) {
            None => return Err(invalid(format!("it has no {role}"))),
            Some(NO_DEFINITION) => Vec::new(),
            Some(part) => json::compact(part.as_bytes()),
        };
        let length = i32::try_from(part.len());
        data.put_i32(length.map_err(|_| invalid(format!("its {role} is too long")))?);
        data.extend(part);
    }
    Ok(data.into())
}

/// The two schemas in a key-value schema: `length, key, length, value`, with lengths of 4 bytes and -1 for none. Their
/// types are in the properties.
pub(super) fn split(schema: &Schema) -> Result<(Schema, Schema), SchemaError> {
    let mut rest = schema.data.clone();
    let mut part = |role: &str| {
        let cut = || {
            SchemaError::Invalid(format!(
                "Invalid definition of a KEY_VALUE schema: its {role} is cut off"
            ))
        };
        let length = rest.first_chunk::<4>().ok_or_else(cut)?;
        let length = usize::try_from(i32::from_be_bytes(*length)).unwrap_or(0);
        if rest.len() - 4 < length {
            return Err(cut());
        }
        let _ = rest.split_to(4);
        Ok(rest.split_to(length))
    };
    let (key, value) = (part("key")?, part("value")?);
    Ok((
        component(schema, "key", key)?,
        component(schema, "value", value)?,
    ))
}

fn component(schema: &Schema, role: &str, data: Bytes) -> Result<Schema, SchemaError> {
    let property = |name: &str| schema.property(&format!("{role}.schema.{name}"));
    // A key or value schema without a type means plain bytes.
    let kind = match property("type") {
        None => SchemaType::None,
        Some(name) => SchemaType::from_name(name).ok_or_else(|| {
            SchemaError::Invalid(format!(
                "Invalid definition of a KEY_VALUE schema: {role}.schema.type is {name:?}, which is not a schema type"
            ))
        })?,
    };
    let properties: Value = property("properties")
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default();
    let properties = properties.as_object().into_iter().flatten();
    Ok(Schema {
        kind,
        data,
        properties: properties
            .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())))
            .collect(),
    })
}
