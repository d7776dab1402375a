//! Reads the fields of a cluster record or of an authentication plugin's parameters, and the files
//! that those fields name.

use serde_json::{Map, Value};

/// Maximum size in bytes of a token, key or certificate file. Larger files are rejected.
const FILE_MAX: u64 = 4 << 20;

pub(crate) type JsonObjectFields = Map<String, Value>;

/// Returns a string field, trimmed. An empty string counts as absent, as in Pulsar.
pub(crate) fn text<'a>(fields: &'a JsonObjectFields, name: &str) -> Option<&'a str> {
    Some(fields.get(name)?.as_str()?.trim()).filter(|text| !text.is_empty())
}

pub(crate) fn flag(fields: &JsonObjectFields, name: &str) -> bool {
    fields.get(name).and_then(Value::as_bool) == Some(true)
        || text(fields, name).is_some_and(|text| text.eq_ignore_ascii_case("true"))
}

/// Returns the path of a `file:` URL, or `None` for any other text.
pub(crate) fn file_of(url: &str) -> Option<&str> {
    url.strip_prefix("file://")
        .or_else(|| url.strip_prefix("file:"))
}

/// Rejects a path that is not a small regular file, such as a pipe or a device, because reading it
/// could block. The error names `what` instead of the path, which may be a secret entered in the
/// wrong field.
pub(crate) fn small_file<'a>(what: &str, path: &'a str) -> Result<&'a str, String> {
    match std::fs::metadata(path) {
        Ok(file) if file.is_file() && file.len() <= FILE_MAX => Ok(path),
        Ok(_) => Err(format!(
            "the file of {what} must be a regular file of at most {} MiB",
            FILE_MAX >> 20
        )),
        Err(error) => Err(unreadable(what, &error)),
    }
}

pub(crate) fn read(what: &str, path: &str) -> Result<String, String> {
    vela_input::read_text(small_file(what, path)?).map_err(|error| unreadable(what, &error))
}

fn unreadable(what: &str, error: &std::io::Error) -> String {
    format!("cannot read the file of {what}: {error}")
}
