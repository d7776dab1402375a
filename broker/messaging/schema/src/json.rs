//! The JSON text of schema definitions, as Avro's Java parser reads it: with comments, and nested deeper than
//! `serde_json` allows by default.

use serde_json::{Deserializer, Value};

/// The deepest nesting of arrays and objects in a definition; deeper text is invalid. A nested record takes three
/// levels.
pub(super) const MAX_JSON_DEPTH: usize = 400;

const TRAILING: &str = "text follows after the definition";

/// Parses a schema definition as JSON.
///
/// # Errors
/// Returns the reason if the text is not JSON, or is nested too deeply.
pub(super) fn parse(text: &[u8]) -> Result<Value, String> {
    let text = without_comments(text)?;
    let mut reader = Deserializer::from_slice(&text);
    reader.disable_recursion_limit();
    let mut values = reader.into_iter();
    match (values.next(), values.next()) {
        (None, _) => Err("the text is empty".into()),
        (Some(Err(error)), _) => Err(error.to_string()),
        (Some(Ok(value)), None) => Ok(value),
        (Some(Ok(_)), Some(_)) => Err(TRAILING.into()),
    }
}

/// Removes the whitespace between the tokens of valid JSON, keeping the order of attributes.
pub(super) fn compact(mut json: &[u8]) -> Vec<u8> {
    let mut compacted = Vec::with_capacity(json.len());
    while let Some(token) = next_token(&mut json) {
        compacted.extend_from_slice(token.trim_ascii());
    }
    compacted
}

/// The text with spaces in place of its comments, so that errors keep their line and column.
///
/// # Errors
/// The text is nested deeper than [`MAX_JSON_DEPTH`], or continues after its first value. Java allows no comment there
/// either.
pub(super) fn without_comments(mut text: &[u8]) -> Result<Vec<u8>, String> {
    let mut plain = Vec::with_capacity(text.len());
    let mut depth = 0_usize;
    while let Some(token) = next_token(&mut text) {
        match token {
            [b'/', _, ..] => {
                let blank = |byte: &u8| if *byte == b'\n' { b'\n' } else { b' ' };
                plain.extend(token.iter().map(blank));
                continue;
            }
            b"[" | b"{" => depth += 1,
            b"]" | b"}" => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth > MAX_JSON_DEPTH {
            return Err(format!("it is nested deeper than {MAX_JSON_DEPTH} levels"));
        }
        plain.extend_from_slice(token);
        let ended = depth == 0 && matches!(token, b"]" | b"}" | [b'"', ..]);
        if ended && !text.trim_ascii().is_empty() {
            return Err(TRAILING.into());
        }
    }
    Ok(plain)
}

/// Takes a string, a comment or one other byte off the front. An unfinished string or comment takes the rest of the
/// text.
fn next_token<'a>(text: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = match *text {
        [] => return None,
        [b'"', rest @ ..] => {
            let mut escaped = false;
            let closes = |byte: &u8| {
                let closes = *byte == b'"' && !escaped;
                escaped = *byte == b'\\' && !escaped;
                closes
            };
            rest.iter().position(closes).map(|at| at + 2)
        }
        [b'/', b'/', ..] => text.iter().position(|byte| b"\r\n".contains(byte)),
        [b'/', b'*', rest @ ..] => rest
            .windows(2)
            .position(|two| two == b"*/")
            .map(|at| at + 4),
        _ => Some(1),
    };
    text.split_off(..length.unwrap_or(text.len()))
}
