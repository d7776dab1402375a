//! The rules of Avro's Java parser that a definition can break while still being unambiguous. The
//! first broken rule is reported as the schema's [violation](super::ParsedAvroSchema::violation).

use serde_json::{Map, Value};

use super::AvroError;
use super::parse::{bad, check_name, short};

/// The maximum size of a `fixed` type in bytes, which is the largest array size in Java.
const LARGEST_FIXED: u64 = i32::MAX as u64 - 8;

/// Validates the namespace and the aliases of a record, enum or fixed type.
pub(super) fn named_type(object: &Map<String, Value>, full_name: &str) -> Result<(), AvroError> {
    let (namespace, _) = full_name.rsplit_once('.').unwrap_or_default();
    if !namespace.is_empty() {
        let checked = namespace.split('.').try_for_each(check_name);
        checked.or_else(|error| bad(format!("in the namespace of {full_name}: {error}")))?;
    }
    for alias in aliases(object, full_name)? {
        let checked = check_name(alias.rsplit('.').next().unwrap_or(alias));
        checked.or_else(|error| bad(format!("in the aliases of {full_name}: {error}")))?;
    }
    Ok(())
}

/// Validates the symbols and the default of an enum.
pub(super) fn symbols(
    object: &Map<String, Value>,
    name: &str,
    symbols: &[String],
) -> Result<(), AvroError> {
    let checked = symbols.iter().try_for_each(|symbol| check_name(symbol));
    checked.or_else(|error| bad(format!("in the symbols of enum {name}: {error}")))?;
    match object.get("default") {
        Some(default @ Value::String(text)) if !symbols.contains(text) => bad(format!(
            "the default {} of enum {name} is not one of its symbols",
            short(default)
        )),
        _ => Ok(()),
    }
}

/// Validates the size of a `fixed` type.
pub(super) fn size(name: &str, size: u64) -> Result<(), AvroError> {
    if size > LARGEST_FIXED {
        return bad(format!(
            "fixed {name} has {size} bytes; the limit is {LARGEST_FIXED}"
        ));
    }
    Ok(())
}

/// Validates a field's aliases and sort order, and a string default of a floating-point field.
pub(super) fn field(field: &Map<String, Value>, name: &str) -> Result<(), AvroError> {
    aliases(field, name)?;
    if let Some(order) = field.get("order") {
        let text = order.as_str().unwrap_or_default().to_ascii_lowercase();
        if !["ascending", "descending", "ignore"].contains(&text.as_str()) {
            return bad(format!(
                "the order of field {name} is {}; use ascending, descending or ignore",
                short(order)
            ));
        }
    }
    let kind = field
        .get("type")
        .map(|kind| kind.get("type").unwrap_or(kind));
    if let Some("float" | "double") = kind.and_then(Value::as_str)
        && let Some(default @ Value::String(text)) = field.get("default")
        && !is_java_double(text)
    {
        return bad(format!(
            "the default {} of field {name} is not a number",
            short(default)
        ));
    }
    Ok(())
}

fn aliases<'a>(object: &'a Map<String, Value>, name: &str) -> Result<Vec<&'a str>, AvroError> {
    let Some(aliases) = object.get("aliases") else {
        return Ok(Vec::new());
    };
    let list = aliases.as_array();
    match list.and_then(|list| list.iter().map(Value::as_str).collect()) {
        Some(texts) => Ok(texts),
        None => bad(format!(
            "the aliases of {name} must be a list of names, not {}",
            short(aliases)
        )),
    }
}

/// Returns whether `text` is a decimal number that Java's `Double.parseDouble` accepts.
fn is_java_double(text: &str) -> bool {
    let text = text.trim_ascii();
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let number = unsigned.strip_suffix(['d', 'D', 'f', 'F']);
    let number = number.unwrap_or(unsigned);
    let is_decimal = number.starts_with(|c: char| c.is_ascii_digit() || c == '.');
    matches!(unsigned, "NaN" | "Infinity") || (is_decimal && number.parse::<f64>().is_ok())
}
