//! Parses Java properties files as `java.util.Properties` does: `name = value`, `name: value` or
//! `name value`.

/// The characters that the properties format treats as whitespace.
const BLANK: [char; 3] = [' ', '\t', '\u{c}'];

/// One `name = value` entry of a properties file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Property {
    /// The line on which the property begins, counted from 1.
    pub line: usize,
    /// The text before the first unescaped `=`, `:` or blank.
    pub name: String,
    /// The text after the separator, with surrounding whitespace removed.
    pub value: String,
}

/// Parses all properties, in order, from a text with LF line endings. A name may be repeated.
///
/// # Errors
/// Returns the line number and a message for the operator if a `\u` is not followed by four
/// hexadecimal digits. The format has no other errors.
pub(super) fn properties(text: &str) -> Result<Vec<Property>, (usize, String)> {
    let mut found = Vec::new();
    let mut lines = text.lines().zip(1..);
    while let Some((start, line)) = lines.next() {
        let start = start.trim_start_matches(BLANK);
        if start.is_empty() || start.starts_with(['#', '!']) {
            continue;
        }
        let mut whole = start.to_owned();
        while is_continued(&whole) {
            whole.pop();
            match lines.next() {
                Some((next, _)) => whole.push_str(next.trim_start_matches(BLANK)),
                None => break,
            }
        }
        let (name, value) = split(&whole);
        found.push(Property {
            line,
            name: unescape(name).map_err(|fault| (line, fault))?,
            value: unescape(value)
                .map_err(|fault| (line, fault))?
                .trim()
                .to_owned(),
        });
    }
    Ok(found)
}

/// Returns whether the line ends with an unescaped backslash, so that it continues on the next
/// line.
fn is_continued(line: &str) -> bool {
    let before = line.trim_end_matches('\\');
    (line.len() - before.len()) % 2 == 1
}

fn split(line: &str) -> (&str, &str) {
    let mut escaped = false;
    let end = line.find(|c: char| {
        let ends = !escaped && (matches!(c, '=' | ':') || BLANK.contains(&c));
        escaped = c == '\\' && !escaped;
        ends
    });
    let (name, rest) = line
        .split_at_checked(end.unwrap_or(line.len()))
        .unwrap_or((line, ""));
    let rest = rest.trim_start_matches(BLANK);
    (name, rest.strip_prefix(['=', ':']).unwrap_or(rest))
}

/// Resolves escapes. A character outside the Basic Multilingual Plane is written as two `\u`.
fn unescape(text: &str) -> Result<String, String> {
    if !text.contains('\\') {
        return Ok(text.to_owned());
    }
    let mut units = Vec::with_capacity(text.len());
    let mut rest = text.chars();
    while let Some(c) = rest.next() {
        let c = match c {
            '\\' => match rest.next() {
                Some('t') => '\t',
                Some('n') => '\n',
                Some('r') => '\r',
                Some('f') => '\u{c}',
                Some('u') => {
                    let digits: String = rest.by_ref().take(4).collect();
                    let unit = (digits.len() == 4 && digits.chars().all(|c| c.is_ascii_hexdigit()))
                        .then(|| u16::from_str_radix(&digits, 16).ok())
                        .flatten();
                    units.push(unit.ok_or_else(|| {
                        "\\u takes four hexadecimal digits; write a backslash itself as \\\\"
                            .to_owned()
                    })?);
                    continue;
                }
                Some(other) => other,
                None => break,
            },
            other => other,
        };
        units.extend_from_slice(c.encode_utf16(&mut [0; 2]));
    }
    Ok(String::from_utf16_lossy(&units))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use proptest::prelude::*;

    fn pairs(text: &str) -> Vec<(String, String)> {
        let found = properties(text).unwrap().into_iter();
        found.map(|each| (each.name, each.value)).collect()
    }

    /// The expected values are those of `java.util.Properties` in Java 25, without trailing
    /// whitespace, which Pulsar trims.
    #[test]
    fn a_text_says_what_it_says_to_java() {
        for (text, expected) in [
            ("a = b", &[("a", "b")][..]),
            ("a==b", &[("a", "=b")]),
            ("a b=c", &[("a", "b=c")]),
            ("a:b\n", &[("a", "b")]),
            ("a\\ b\\=c : d", &[("a b=c", "d")]),
            ("\u{c}a\u{c}=\u{c}1", &[("a", "1")]),
            ("=x\n:", &[("", "x"), ("", "")]),
            ("a=1 \na=2\t ", &[("a", "1"), ("a", "2")]),
            ("a\\\n", &[("a", "")]),
            ("a=b\\", &[("a", "b")]),
            ("a\\\\\nb=c", &[("a\\", ""), ("b", "c")]),
            (
                "a = b \\\n   # no comment\\\n\n c=1",
                &[("a", "b # no comment"), ("c", "1")],
            ),
            ("  ! x\n\t#y \\\na:b\\\\\\\n c", &[("a", "b\\c")]),
            ("a\\u0062=\\uD834\\uDD1E\\q\\t|", &[("ab", "𝄞q\t|")]),
            ("url=http://h:1/?a=b#c", &[("url", "http://h:1/?a=b#c")]),
        ] {
            let expected: Vec<_> = expected
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect();
            assert_eq!(pairs(text), expected, "{text:?}");
        }
    }

    #[test]
    fn lines_are_counted_where_a_property_begins() {
        let found = properties("# x\n\na = 1 \\\n 2\nb = 3\n").unwrap();
        let lines: Vec<_> = found.iter().map(|each| each.line).collect();
        assert_eq!(lines, [3, 5]);
        for wrong in ["a=1\nb=C:\\users\n", "a=1\nb=\\u12", "a=1\n\\u+123=b"] {
            let (line, fault) = properties(wrong).unwrap_err();
            assert_eq!(line, 2);
            assert!(fault.contains("four hexadecimal digits"), "{fault}");
        }
    }

    proptest! {
        #[test]
        fn no_text_panics(text in "[a\\\\u0-9D= :#\n\t𝄞]{0,40}") {
            let _ = properties(&text);
        }
    }
}
