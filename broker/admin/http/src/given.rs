//! JSON that a client has sent, read in place. A reader turns the members that it knows into its own types, and all
//! others take no memory. A tree of small objects would take 90 times its text.

use serde::de::{self, Deserialize, DeserializeOwned, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::fmt;

/// Members of an object whose places are noted. The further ones are searched for each name that is asked for.
const INDEXED: usize = 32;
/// Characters of an array or an object that an error repeats.
const QUOTED: usize = 1024;
/// About what a tree takes for a node of a map, for a member in it, and for an item of an array, in bytes.
const NODE_BYTES: usize = 640;
const MEMBER_BYTES: usize = 128;
const ITEM_BYTES: usize = 32;

/// The text of one valid JSON value, without space around it.
#[derive(Clone, Copy)]
pub(super) struct Given<'a>(&'a str);

impl Default for Given<'_> {
    fn default() -> Self {
        Self::NULL
    }
}

impl<'a> Given<'a> {
    pub(super) const NULL: Self = Self("null");

    /// Accepts and refuses what parsing into a tree would, with the same errors.
    pub(super) fn parse(text: &'a str) -> serde_json::Result<Self> {
        serde_json::from_str::<TreeSize>(text)?;
        Ok(Self(text.trim()))
    }

    pub(super) fn is_null(self) -> bool {
        self.0 == "null"
    }

    /// The value, unless it is an array or an object.
    pub(super) fn scalar(self) -> Option<Value> {
        Some(self)
            .filter(|it| !it.0.starts_with(['[', '{']))?
            .read()
    }

    /// A string, without its escapes.
    pub(super) fn text(self) -> Option<Cow<'a, str>> {
        let inner = self.0.strip_prefix('"')?.strip_suffix('"')?;
        match inner.contains('\\') {
            true => self.read().map(Cow::Owned),
            false => Some(inner.into()),
        }
    }

    /// A string, or the text of a number or a boolean.
    pub(super) fn lenient_text(self) -> Option<Cow<'a, str>> {
        let other = || Some(self.scalar().filter(|it| !it.is_null())?.to_string().into());
        self.text().or_else(other)
    }

    /// The items of an array.
    pub(super) fn items(self) -> Option<Items<'a>> {
        self.0.strip_prefix('[').map(Items)
    }

    /// The members of an object, in the order of the text. A name may recur; then the last one counts.
    pub(super) fn members(self) -> Option<Members<'a>> {
        self.0.strip_prefix('{').map(Items).map(Members)
    }

    pub(super) fn object(self) -> Option<Object<'a>> {
        let mut rest = self.members()?;
        let first = rest.by_ref().take(INDEXED).collect();
        Some(Object { first, rest })
    }

    /// One member; `null` if it is absent, or if this is no object.
    pub(super) fn field(self, name: &str) -> Self {
        self.members()
            .and_then(|it| it.last_named(name))
            .unwrap_or_default()
    }

    /// The bytes that its tree would take beyond `factor` times its text.
    pub(super) fn excess(self, factor: u64) -> u64 {
        let bytes = self.read().map_or(0, |TreeSize(bytes)| bytes as u64);
        bytes.saturating_sub(self.0.len() as u64 * factor)
    }

    /// The whole value.
    pub(super) fn tree(self) -> Option<Value> {
        self.read()
    }

    fn read<T: DeserializeOwned>(self) -> Option<T> {
        serde_json::from_str(self.0).ok()
    }
}

/// The form for errors.
impl fmt::Display for Given<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let short = || Some(self).filter(|it| it.0.len() <= QUOTED)?.read();
        match self.scalar().or_else(short) {
            Some(value) => write!(f, "{value}"),
            None => write!(f, "{:.QUOTED$}...", self.0),
        }
    }
}

/// The rest of an array, or of an object as names and values in turn.
#[derive(Clone)]
pub(super) struct Items<'a>(&'a str);

impl<'a> Iterator for Items<'a> {
    type Item = Given<'a>;

    fn next(&mut self) -> Option<Given<'a>> {
        let rest = self.0.trim_start_matches([',', ':', ' ', '\t', '\n', '\r']);
        if rest.starts_with([']', '}']) {
            return None;
        }
        // The text is valid, so a value begins here.
        let value = <&RawValue>::deserialize(&mut serde_json::Deserializer::from_str(rest))
            .ok()?
            .get();
        self.0 = rest.get(value.len()..)?;
        Some(Given(value))
    }
}

/// The rest of an object.
#[derive(Clone)]
pub(super) struct Members<'a>(Items<'a>);

impl<'a> Iterator for Members<'a> {
    type Item = (Cow<'a, str>, Given<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        Some((self.0.next()?.text()?, self.0.next()?))
    }
}

impl<'a> Members<'a> {
    fn last_named(self, name: &str) -> Option<Given<'a>> {
        Some(self.filter(|(known, _)| known == name).last()?.1)
    }
}

/// An object of which several members are read.
pub(super) struct Object<'a> {
    first: Vec<(Cow<'a, str>, Given<'a>)>,
    rest: Members<'a>,
}

impl<'a> Object<'a> {
    /// A member, which may be `null`.
    pub(super) fn member(&self, name: &str) -> Option<Given<'a>> {
        let indexed = || Some(self.first.iter().rfind(|(known, _)| known == name)?.1);
        self.rest.clone().last_named(name).or_else(indexed)
    }

    /// A member that is not `null`.
    pub(super) fn get(&self, name: &str) -> Option<Given<'a>> {
        self.member(name).filter(|value| !value.is_null())
    }
}

/// The bytes that a value would take as a tree.
struct TreeSize(usize);

impl<'de> Deserialize<'de> for TreeSize {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(Self(0))
    }
}

impl<'de> Visitor<'de> for TreeSize {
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

    fn rebuilt(given: Given<'_>) -> Value {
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
                    Given::parse(text)
                        .map(rebuilt)
                        .map_err(|error| error.to_string()),
                    tree,
                    "{text}"
                );
            }
        }
    }
}
