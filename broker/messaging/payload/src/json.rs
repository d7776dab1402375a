//! Works on JSON as text, so that numbers keep their digits and fields their order.

use serde_json::value::RawValue;

/// Removes the white space between the tokens of JSON text.
pub(crate) fn compact(text: &str) -> Result<Vec<u8>, String> {
    serde_json::from_str::<&RawValue>(text).map_err(|error| error.to_string())?;
    let (mut in_string, mut escaped) = (false, false);
    let kept = text.bytes().filter(|byte| {
        in_string ^= *byte == b'"' && !escaped;
        escaped = *byte == b'\\' && !escaped;
        in_string || !byte.is_ascii_whitespace()
    });
    Ok(kept.collect())
}

/// Returns whether the text in `bytes` contains `wanted`, with or without JSON's escapes.
pub fn contains_text(bytes: &[u8], wanted: &str) -> bool {
    let has_escaped = |part: &str| {
        let plain = unescape(part);
        plain.contains(wanted) || wanted.contains('\\') && plain.contains(&unescape(wanted))
    };
    let has = |part: &str| part.contains(wanted) || part.contains('\\') && has_escaped(part);
    wanted.is_empty() || bytes.utf8_chunks().any(|chunk| has(chunk.valid()))
}

/// Replaces JSON's escapes. `text` need not be JSON, so any other backslash stays.
fn unescape(mut text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    while let Some((before, escape)) = text.find('\\').map(|at| text.split_at(at)) {
        let unit = |at| u16::from_str_radix(escape.get(at..at + 6)?.strip_prefix("\\u")?, 16).ok();
        let decoded = char::decode_utf16([0, 6].into_iter().map_while(unit)).next();
        let (character, length) = match (decoded, escape.as_bytes().get(1)) {
            (Some(Ok(it)), _) => (it, 6 * it.len_utf16()),
            (_, Some(it @ (b'"' | b'/' | b'\\'))) => (char::from(*it), 2),
            (_, Some(b'n')) => ('\n', 2),
            (_, Some(b'r')) => ('\r', 2),
            (_, Some(b't')) => ('\t', 2),
            _ => ('\\', 1),
        };
        plain.push_str(before);
        plain.push(character);
        text = escape.get(length..).unwrap_or_default();
    }
    plain + text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_escapes_are_replaced() {
        assert_eq!(unescape(r"Zo\u00eb\u00EB \ud83d\ude00 a\/b"), "Zoëë 😀 a/b");
        assert_eq!(unescape(r"\\u00eb"), r"\u00eb");
        for kept in [r"\ud83d!", r"\u00e", r"\u000é", r"\é\"] {
            assert_eq!(unescape(kept), kept);
        }
    }

    #[test]
    fn text_is_found_as_it_was_written_and_as_it_is_shown() {
        let json = br#"{"html":"<a href=\"Zo\u00eb\">","path":"C:\\new"}"#;
        for wanted in [r#"<a href="Zoë">"#, r#"=\"Zoë\""#, r"C:\new", r"C:\\new"] {
            assert!(contains_text(json, wanted), "{wanted}");
        }
        assert!(!contains_text(json, "C:/new"));
    }
}
