//! Searches for text in a payload, including text that is JSON-escaped.

pub(super) fn contains(payload: &[u8], text: &str) -> bool {
    let has =
        |part: &str| part.contains(text) || part.contains('\\') && unescape(part).contains(text);
    text.is_empty() || payload.utf8_chunks().any(|chunk| has(chunk.valid()))
}

/// Decodes JSON's optional escapes, `\uXXXX` and `\/`, as the web UI does when it displays a value.
fn unescape(mut rest: &str) -> String {
    let mut plain = String::with_capacity(rest.len());
    while let Some((before, escape)) = rest.find('\\').map(|at| rest.split_at(at)) {
        plain.push_str(before);
        let unit = |at| u16::from_str_radix(escape.get(at..at + 6)?.strip_prefix("\\u")?, 16).ok();
        let decoded = char::decode_utf16([0, 6].into_iter().map_while(unit)).next();
        let mut buffer = [0; 4];
        let (text, length) = match decoded {
            Some(Ok(it)) => (&*it.encode_utf8(&mut buffer), 6 * it.len_utf16()),
            _ if escape.starts_with("\\/") => ("/", 2),
            _ if escape.starts_with("\\\\") => ("\\\\", 2),
            _ => ("\\", 1),
        };
        plain.push_str(text);
        rest = escape.get(length..).unwrap_or_default();
    }
    plain + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_escapes_are_replaced() {
        assert_eq!(unescape(r"Zo\u00eb\u00EB \ud83d\ude00 a\/b"), "Zoëë 😀 a/b");
        for kept in [r"\\u00eb", r"\ud83d!", r"\u00e", r"\u000é", r"\é\n\"] {
            assert_eq!(unescape(kept), kept);
        }
    }
}
