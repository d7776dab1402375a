//! Normalizes the encoding of topic and subscription names in paths.
//!
//! Apache Pulsar's tools form-encode a topic's name once (`+` is a space), and a subscription's
//! name twice. The router decodes only `%XX`, once. So a path is converted to that form before it
//! is matched, and handlers need not care.

use crate::params::{decode, encode, unescape};

/// The number of times that a name in a path is encoded.
#[derive(Clone, Copy, Debug)]
enum PathNameEncoding {
    /// Form-encoded.
    Once,
    /// Form-encoded, and then percent-encoded.
    Twice,
}

/// Returns the indexes of the path segments that are topic or subscription names, each with its
/// encoding.
fn names(segments: &[&str]) -> Vec<(usize, PathNameEncoding)> {
    match segments {
        [
            "",
            "admin",
            "v2",
            "persistent" | "non-persistent",
            path @ ..,
        ] => match path {
            [_, _, _, "subscription", _, ..] => {
                vec![(6, PathNameEncoding::Once), (8, PathNameEncoding::Twice)]
            }
            [_, _, _, _, "dispatchRate"] => {
                vec![(6, PathNameEncoding::Once), (7, PathNameEncoding::Once)]
            }
            [_, _, _, ..] => vec![(6, PathNameEncoding::Once)],
            _ => Vec::new(),
        },
        // The name of a scalable topic's subscription is only percent-encoded.
        ["", "admin", "v2", "schemas" | "scalable", _, _, _, ..] => {
            vec![(6, PathNameEncoding::Once)]
        }
        ["", "admin", "v3", "transactions", _, _, _, _, ..] => vec![(7, PathNameEncoding::Once)],
        ["", "lookup", "v2", "topic", _, _, _, _, ..] => vec![(7, PathNameEncoding::Once)],
        ["", "topics", _, _, _, _, ..] => vec![(5, PathNameEncoding::Once)],
        ["", "ws", "v2", _, _, _, _, _] => vec![(7, PathNameEncoding::Once)],
        ["", "ws", "v2", _, _, _, _, _, _] => {
            vec![(7, PathNameEncoding::Once), (8, PathNameEncoding::Once)]
        }
        ["", "ws", "v3", _, _] => vec![(4, PathNameEncoding::Once)],
        _ => Vec::new(),
    }
}

/// Returns the path with every name percent-encoded exactly once, or `None` if a name is not valid
/// UTF-8.
pub(super) fn plain(path: &str) -> Option<String> {
    let mut segments: Vec<&str> = path.split('/').collect();
    let names = names(&segments);
    let mut written = Vec::with_capacity(names.len());
    for (index, encoded) in names {
        let segment = segments.get(index).copied().unwrap_or_default();
        let name = match encoded {
            PathNameEncoding::Once => decode(segment),
            // Some tools encode the name only once. An invalid escape therefore stays as it is:
            // `50%25` is `50%`.
            PathNameEncoding::Twice => decode(&String::from_utf8(unescape(segment, false)).ok()?),
        };
        written.push((index, encode(&name).replace('+', "%20")));
    }
    for (index, name) in &written {
        if let Some(segment) = segments.get_mut(*index) {
            *segment = name;
        }
    }
    Some(segments.join("/"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::pulsar_paths;

    /// How Apache Pulsar 5.0.1 decodes a path segment: the segment, its value as a topic name, and
    /// its value as a subscription name.
    const UNDERSTOOD: [(&str, &str, &str); 26] = [
        ("orders", "orders", "orders"),
        ("a+b", "a b", "a b"),
        ("a%20b", "a b", "a b"),
        ("a%2520b", "a%20b", "a b"),
        ("a%2Bb", "a+b", "a b"),
        ("a%252Bb", "a%2Bb", "a+b"),
        ("a%25252Bb", "a%252Bb", "a%2Bb"),
        ("a:b", "a:b", "a:b"),
        ("a%3Ab", "a:b", "a:b"),
        ("a%253Ab", "a%3Ab", "a:b"),
        ("a%25253Ab", "a%253Ab", "a%3Ab"),
        ("a%2Fb", "a/b", "a/b"),
        ("a%252Fb", "a%2Fb", "a/b"),
        ("50%2525", "50%25", "50%"),
        ("%C3%BC", "ü", "ü"),
        ("%25C3%25BC", "%C3%BC", "ü"),
        // Pulsar replaces any invalid UTF-8 byte with just U+FFFD. Vela appends the byte's hex
        // digits, so different bytes give different names.
        ("%25FF", "%FF", "\u{fffd}FF"),
        ("a%3Fb%23c", "a?b#c", "a?b#c"),
        ("a%253Fb%2523c", "a%3Fb%23c", "a?b#c"),
        ("a&b=c", "a&b=c", "a&b=c"),
        ("a%3Bb", "a;b", "a;b"),
        ("a%5Cb", "a\\b", "a\\b"),
        ("%22q%22", "\"q\"", "\"q\""),
        ("a%09b%0Ac", "a\tb\nc", "a\tb\nc"),
        ("%2E%2E", "..", ".."),
        ("a*b~c", "a*b~c", "a*b~c"),
    ];

    /// Returns the decoded name that a handler receives for path segment `index`.
    fn seen(path: &str, index: usize) -> String {
        let path = plain(path).unwrap();
        let segment = path.split('/').nth(index).unwrap();
        String::from_utf8(unescape(segment, false)).unwrap()
    }

    #[test]
    fn names_are_those_that_pulsar_understands() {
        for (segment, topic, subscription) in UNDERSTOOD {
            let path = format!("/admin/v2/persistent/t/n/{segment}/subscription/{segment}/skip/1");
            assert_eq!(seen(&path, 6), topic, "{segment}");
            assert_eq!(seen(&path, 8), subscription, "{segment}");
        }
    }

    /// Pulsar responds with 500 to these names.
    #[test]
    fn a_subscription_that_was_encoded_once_is_understood() {
        for (segment, name) in [("50%25", "50%"), ("a%25b", "a%b"), ("a%25zz", "a%zz")] {
            let path = format!("/admin/v2/persistent/t/n/x/subscription/{segment}");
            assert_eq!(seen(&path, 8), name);
        }
    }

    #[test]
    fn what_is_no_text_is_no_name() {
        assert_eq!(plain("/admin/v2/persistent/t/n/x/subscription/%FF"), None);
    }

    /// Checks the name decoding of every Pulsar API path that names a kind of topic that Vela
    /// supports.
    #[test]
    fn every_route_reads_names_so() {
        let mut checked = 0;
        for (path, _) in pulsar_paths::all() {
            let segments: Vec<&str> = path.split('/').collect();
            let served = match segments.as_slice() {
                ["", "admin", "v2", kind, ..] => {
                    ["persistent", "non-persistent", "schemas"].contains(kind)
                }
                ["", "lookup", ..] | ["", "admin", "v3", "transactions", ..] => true,
                _ => false,
            };
            let Some(topic) = segments.iter().position(|each| *each == "{topic}") else {
                continue;
            };
            if served {
                assert_eq!(
                    seen(&path.replace("{topic}", "a+b"), topic),
                    "a b",
                    "{path}"
                );
                checked += 1;
            }
            let subscription = segments.iter().position(|each| *each == "subscription");
            if let Some(index) = subscription.filter(|_| served).map(|index| index + 1)
                && let Some(name) = segments.get(index)
            {
                assert_eq!(seen(&path.replace(name, "a%252Bb"), index), "a+b", "{path}");
            }
        }
        assert!(checked > 300, "{checked}");
    }

    #[test]
    fn other_names_are_left_alone() {
        for path in [
            "/admin/v2/namespaces/t/n/permissions/a+b",
            "/admin/v2/brokers/configuration/x/a%252Bb",
            "/metrics",
            "/",
        ] {
            assert_eq!(plain(path).as_deref(), Some(path));
        }
    }
}
