//! Query parameters, and form encoding.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use std::collections::HashMap;
use std::convert::Infallible;

/// Query parameters by name. If a name is repeated, the first value is used.
#[derive(Debug, Default)]
pub(super) struct QueryParams(HashMap<String, String>);

impl QueryParams {
    pub(super) fn parse(query: &str) -> Self {
        let mut params = HashMap::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            params.entry(decode(name)).or_insert_with(|| decode(value));
        }
        Self(params)
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Returns the name of a parameter that is not in `known`, if there is one.
    pub(super) fn other_than(&self, known: &[&str]) -> Option<&str> {
        let mut names = self.0.keys().map(String::as_str);
        names.find(|name| !known.contains(name))
    }

    /// Returns a boolean parameter. As in Pulsar, any value other than `true` is false.
    pub(super) fn flag(&self, name: &str) -> bool {
        self.flag_or(name, false)
    }

    pub(super) fn flag_or(&self, name: &str, default: bool) -> bool {
        self.get(name)
            .map_or(default, |value| value.eq_ignore_ascii_case("true"))
    }
}

impl<S: Sync> FromRequestParts<S> for QueryParams {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::parse(parts.uri.query().unwrap_or_default()))
    }
}

/// Decodes form encoding: `+` is a space, `%XX` a byte.
pub(super) fn decode(text: &str) -> String {
    vela_codec::text::text(&unescape(text, true)).into_owned()
}

/// Decodes `%XX` to a byte, and with `form` also `+` to a space.
pub(super) fn unescape(text: &str, form: bool) -> Vec<u8> {
    match form {
        true => percent_decode_str(&text.replace('+', " ")).collect(),
        false => percent_decode_str(text).collect(),
    }
}

/// Form-encodes a string.
pub(super) fn encode(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b' ')
        .remove(b'-')
        .remove(b'_')
        .remove(b'.')
        .remove(b'*');
    utf8_percent_encode(text, ESCAPED)
        .to_string()
        .replace(' ', "+")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_encoded_is_decoded() {
        assert_eq!(encode("a/b c.é"), "a%2Fb+c.%C3%A9");
        assert_eq!(decode(&encode("a/b c.é+%")), "a/b c.é+%");
    }

    #[test]
    fn forms_are_decoded() {
        let params = QueryParams::parse("a=1%2F2+3&b&c=%zz&d=5%+5&a=9&force=TRUE");
        assert_eq!(params.get("a"), Some("1/2 3"));
        assert_eq!(params.get("b"), Some(""));
        assert_eq!(params.get("c"), Some("%zz"));
        assert_eq!(params.get("d"), Some("5% 5"));
        assert!(params.flag("force") && !params.flag("b") && params.flag_or("x", true));
    }
}
