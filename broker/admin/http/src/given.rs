//! Zero-copy access to JSON sent by a client. Callers convert the members that they know into their
//! own types, and all other members use no memory. A parsed tree of small objects would take 90
//! times the size of its text.

use serde::de::{self, Deserialize, DeserializeOwned, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::fmt;

/// Number of an object's members that are indexed. Members beyond that are scanned on each lookup.
const INDEXED: usize = 32;
/// Maximum number of characters of an array or object that are quoted in an error message.
const QUOTED: usize = 1024;
/// Approximate memory of a parsed JSON tree, in bytes: per map node, per map member and per array
/// item.
const NODE_BYTES: usize = 640;
const MEMBER_BYTES: usize = 128;
const ITEM_BYTES: usize = 32;

/// The unparsed text of one valid JSON value, without surrounding whitespace.
#[derive(Clone, Copy)]
pub(super) struct RawJson<'a>(&'a str);

impl Default for RawJson<'_> {
    fn default() -> Self {
        Self::NULL
    }
}

impl<'a> RawJson<'a> {
    pub(super) const NULL: Self = Self("null");

    /// Validates `text` as JSON. Accepts and rejects the same inputs as parsing into a tree, with
    /// the same errors.
    pub(super) fn parse(text: &'a str) -> serde_json::Result<Self> {
        serde_json::from_str::<JsonTreeSize>(text)?;
        Ok(Self(text.trim()))
    }

    pub(super) fn is_null(self) -> bool {
        self.0 == "null"
    }

    /// Returns the parsed value, or `None` for an array or an object.
    pub(super) fn scalar(self) -> Option<Value> {
        Some(self)
            .filter(|it| !it.0.starts_with(['[', '{']))?
            .read()
    }

    /// Returns the unescaped string, or `None` if the value is not a string.
    pub(super) fn text(self) -> Option<Cow<'a, str>> {
        let inner = self.0.strip_prefix('"')?.strip_suffix('"')?;
        match inner.contains('\\') {
            true => self.read().map(Cow::Owned),
            false => Some(inner.into()),
        }
    }

    /// Returns a string, or the text of a number or boolean.
    pub(super) fn lenient_text(self) -> Option<Cow<'a, str>> {
        let other = || Some(self.scalar().filter(|it| !it.is_null())?.to_string().into());
        self.text().or_else(other)
    }

    /// Returns an iterator over the items, or `None` if the value is not an array.
    pub(super) fn items(self) -> Option<RawJsonItemIter<'a>> {
        self.0.strip_prefix('[').map(RawJsonItemIter)
    }

    /// Returns an iterator over an object's members, in text order. If a name is repeated, its last
    /// value is the effective one.
    pub(super) fn members(self) -> Option<RawJsonMemberIter<'a>> {
        self.0
            .strip_prefix('{')
            .map(RawJsonItemIter)
            .map(RawJsonMemberIter)
    }

    pub(super) fn object(self) -> Option<RawJsonObject<'a>> {
        let mut rest = self.members()?;
        let first = rest.by_ref().take(INDEXED).collect();
        Some(RawJsonObject { first, rest })
    }

    /// Returns the member `name`, or `null` if the member is absent or the value is not an object.
    pub(super) fn field(self, name: &str) -> Self {
        self.members()
            .and_then(|it| it.last_named(name))
            .unwrap_or_default()
    }

    /// Returns the number of bytes by which the parsed tree would exceed `factor` times the text's
    /// size.
    pub(super) fn excess(self, factor: u64) -> u64 {
        let bytes = self.read().map_or(0, |JsonTreeSize(bytes)| bytes as u64);
        bytes.saturating_sub(self.0.len() as u64 * factor)
    }

    /// Parses the whole value into a JSON tree.
    pub(super) fn tree(self) -> Option<Value> {
        self.read()
    }

    fn read<T: DeserializeOwned>(self) -> Option<T> {
        serde_json::from_str(self.0).ok()
    }
}

/// Formats the value for error messages, truncating long arrays and objects.
impl fmt::Display for RawJson<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let short = || Some(self).filter(|it| it.0.len() <= QUOTED)?.read();
        match self.scalar().or_else(short) {
            Some(value) => write!(f, "{value}"),
            None => write!(f, "{:.QUOTED$}...", self.0),
        }
    }
}

/// Iterator over the remaining items of an array, or over an object's alternating names and values.
#[derive(Clone)]
pub(super) struct RawJsonItemIter<'a>(&'a str);

impl<'a> Iterator for RawJsonItemIter<'a> {
    type Item = RawJson<'a>;

    fn next(&mut self) -> Option<RawJson<'a>> {
        let rest = self.0.trim_start_matches([',', ':', ' ', '\t', '\n', '\r']);
        if rest.starts_with([']', '}']) {
            return None;
        }
        // The text is valid, so a value begins here.
        let value = <&RawValue>::deserialize(&mut serde_json::Deserializer::from_str(rest))
            .ok()?
            .get();
        self.0 = rest.get(value.len()..)?;
        Some(RawJson(value))
    }
}

/// Iterator over the remaining members of an object.
#[derive(Clone)]
pub(super) struct RawJsonMemberIter<'a>(RawJsonItemIter<'a>);

impl<'a> Iterator for RawJsonMemberIter<'a> {
    type Item = (Cow<'a, str>, RawJson<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        Some((self.0.next()?.text()?, self.0.next()?))
    }
}

impl<'a> RawJsonMemberIter<'a> {
    fn last_named(self, name: &str) -> Option<RawJson<'a>> {
        Some(self.filter(|(known, _)| known == name).last()?.1)
    }
}

/// An unparsed JSON object, indexed for looking up several members.
pub(super) struct RawJsonObject<'a> {
    first: Vec<(Cow<'a, str>, RawJson<'a>)>,
    rest: RawJsonMemberIter<'a>,
}

impl<'a> RawJsonObject<'a> {
    /// Returns the member `name`, even if its value is `null`.
    pub(super) fn member(&self, name: &str) -> Option<RawJson<'a>> {
        let indexed = || Some(self.first.iter().rfind(|(known, _)| known == name)?.1);
        self.rest.clone().last_named(name).or_else(indexed)
    }

    /// Returns the member `name`, treating `null` as absent.
    pub(super) fn get(&self, name: &str) -> Option<RawJson<'a>> {
        self.member(name).filter(|value| !value.is_null())
    }
}

/// The estimated memory in bytes that a JSON value would use as a parsed tree.
struct JsonTreeSize(usize);

impl<'de> Deserialize<'de> for JsonTreeSize {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(Self(0))
    }
}

impl<'de> Visitor<'de> for JsonTreeSize {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_unit<E: de::Error>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_bool<E: de::Error>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E: de::Error>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E: de::Error>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E: de::Error>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Self, E> {
        Ok(Self(text.len()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self, A::Error> {
        let (mut own, mut inner) = (0, 0);
        while let Some(Self(item)) = items.next_element()? {
            (own, inner) = (own + ITEM_BYTES, inner + item);
        }
        Ok(Self(own.next_multiple_of(4 * ITEM_BYTES) + inner))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self, A::Error> {
        let (mut own, mut inner) = (0, 0);
        while let Some((Self(name), Self(value))) = members.next_entry()? {
            (own, inner) = (own + MEMBER_BYTES, inner + name + value);
        }
        Ok(Self(own.next_multiple_of(NODE_BYTES) + inner))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn rebuilt(given: RawJson<'_>) -> Value {
        match (given.items(), given.members().zip(given.object())) {
            (Some(items), _) => items.map(rebuilt).collect(),
            (_, Some((members, object))) => members
                .map(|(name, _)| (name.to_string(), rebuilt(object.member(&name).unwrap())))
                .collect(),
            _ => given.text().map_or(given.scalar().unwrap(), Value::from),
        }
    }

    #[test]
    fn a_text_reads_and_fails_as_its_tree_does() {
        let wide = Vec::from_iter((0..100).map(|n| format!("\"k{}\":{n}", n % 80))).join(",");
        let texts = [
            " {\"a\" : [ 1,-2.5e1 ,[],{ }, null,true] ,\r\n\t\"\\u0061\\\"\":\"]},:\\\\\", \"é\":1, \"é\":\"\"} ".to_owned(),
            format!("{{{wide}}}"),
            "[".repeat(200) + &"]".repeat(200),
            "[1e999]".to_owned(),
            "[\"\\ud800\"]".to_owned(),
            "{\"a\":1,}".to_owned(),
            "12 3".to_owned(),
        ];
        for text in &texts {
            for text in (0..=text.len()).filter_map(|end| text.get(..end)) {
                let tree = serde_json::from_str::<Value>(text).map_err(|error| error.to_string());
                assert_eq!(
                    RawJson::parse(text)
                        .map(rebuilt)
                        .map_err(|error| error.to_string()),
                    tree,
                    "{text}"
                );
            }
        }
    }
}
