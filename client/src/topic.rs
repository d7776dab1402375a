//! Parsing and manipulation of topic names.

use crate::{Error, Result};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

const PARTITION: &str = "-partition-";
/// The prefix of scalable topic names.
pub(crate) const SCALABLE: &str = "topic://";
/// The prefix of the names of a scalable topic's segments.
pub(crate) const SEGMENT: &str = "segment://";

/// A topic's name, `persistent://tenant/namespace/local` or `non-persistent://…`. The short forms `local` and
/// `tenant/namespace/local` mean `persistent://public/default/local` and `persistent://tenant/namespace/local`. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicName {
    full: Arc<str>,
    /// The offset in `full` at which the tenant begins.
    tenant: usize,
    namespace_end: usize,
    /// The length of `full` without the `-partition-N` suffix.
    base: usize,
    partition: Option<u32>,
}

impl TopicName {
    /// Parses the full or short name of an ordinary topic.
    ///
    /// # Errors
    /// [`Error::Config`] if the name has the wrong number of parts, an unknown domain, or an empty
    /// part.
    pub fn parse(text: &str) -> Result<Self> {
        Self::parse_with(text, false)
    }

    /// Parses the name of an ordinary or a scalable topic.
    pub(crate) fn parse_any(text: &str) -> Result<Self> {
        Self::parse_with(text, true)
    }

    /// Parses the topic name of a received message. The name of a scalable topic's segment is
    /// mapped to the name of the whole topic.
    pub(crate) fn of_source(text: &str) -> Result<Self> {
        match text
            .strip_prefix(SEGMENT)
            .and_then(|rest| rest.rsplit_once('/'))
        {
            Some((path, _)) => Self::parse_any(&format!("{SCALABLE}{path}")),
            None => Self::parse_any(text),
        }
    }

    pub(crate) fn is_scalable(&self) -> bool {
        self.full.starts_with(SCALABLE)
    }

    /// Returns the name under which the broker stores the topic's schema and policies. For a
    /// scalable topic, this is its `persistent://` form.
    pub(crate) fn ordinary(&self) -> String {
        match self.full.strip_prefix(SCALABLE) {
            Some(path) => format!("persistent://{path}"),
            None => self.full.to_string(),
        }
    }

    fn parse_with(text: &str, takes_scalable: bool) -> Result<Self> {
        let invalid = |reason: &str| Error::Config {
            setting: "topic",
            value: text.chars().take(256).collect(),
            reason: reason.to_owned(),
        };
        let (domain, rest) = match text.split_once("://") {
            Some((domain @ ("persistent" | "non-persistent"), rest)) => (domain, rest),
            Some(("topic", rest)) if takes_scalable => ("topic", rest),
            Some(("topic", _)) => {
                return Err(invalid(
                    "only producers and consumers support a scalable topic",
                ));
            }
            Some(_) if takes_scalable => {
                return Err(invalid(
                    "the domain is persistent:// or non-persistent://, or topic://",
                ));
            }
            Some(_) => return Err(invalid("the domain is persistent:// or non-persistent://")),
            None => ("persistent", text),
        };
        let parts: Vec<&str> = rest.splitn(4, '/').collect();
        let (tenant, namespace, local) = match parts.as_slice() {
            [tenant, namespace, local] => (*tenant, *namespace, *local),
            [local] if !text.contains("://") => ("public", "default", *local),
            _ => {
                return Err(invalid(
                    "expected domain://tenant/namespace/topic, tenant/namespace/topic, or topic",
                ));
            }
        };
        if tenant.is_empty() || namespace.is_empty() || local.trim().is_empty() {
            return Err(invalid("tenant, namespace and topic may not be empty"));
        }
        let full = format!("{domain}://{tenant}/{namespace}/{local}");
        let start = domain.len() + "://".len();
        let namespace_end = start + tenant.len() + 1 + namespace.len();
        let split = full
            .rsplit_once(PARTITION)
            .filter(|(base, _)| base.len() > namespace_end + 1);
        let index = split.and_then(|(base, index)| {
            // Accept only the canonical form of the index, without a sign or leading zeros.
            let number: u32 = index.parse().ok()?;
            (number.to_string() == index).then_some((base.len(), number))
        });
        let (base, partition) = match index {
            Some((base, number)) => (base, Some(number)),
            None => (full.len(), None),
        };
        Ok(Self {
            full: full.into(),
            tenant: start,
            namespace_end,
            base,
            partition,
        })
    }

    /// Returns the full name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.full
    }

    /// Returns the full name as a shared string.
    #[must_use]
    pub fn shared(&self) -> Arc<str> {
        Arc::clone(&self.full)
    }

    /// Returns whether the topic is persistent.
    #[must_use]
    pub fn is_persistent(&self) -> bool {
        self.full.starts_with("persistent")
    }

    /// Returns the namespace as `tenant/namespace`.
    #[must_use]
    pub fn namespace(&self) -> &str {
        self.full
            .get(self.tenant..self.namespace_end)
            .unwrap_or_default()
    }

    /// Returns the local name after the namespace, including any `-partition-N` suffix.
    #[must_use]
    pub fn local(&self) -> &str {
        self.full.get(self.namespace_end + 1..).unwrap_or_default()
    }

    /// Returns the partition index, if this is the name of a partition.
    #[must_use]
    pub fn partition_index(&self) -> Option<u32> {
        self.partition
    }

    /// Returns the name without any partition suffix.
    #[must_use]
    pub fn base(&self) -> Self {
        match self.partition {
            None => self.clone(),
            Some(_) => Self {
                full: self.full.get(..self.base).unwrap_or_default().into(),
                partition: None,
                ..*self
            },
        }
    }

    /// Returns the name of partition `index` of this topic. An existing partition suffix is
    /// replaced.
    #[must_use]
    pub fn partition(&self, index: u32) -> Self {
        let base = self.full.get(..self.base).unwrap_or_default();
        Self {
            full: format!("{base}{PARTITION}{index}").into(),
            partition: Some(index),
            ..*self
        }
    }

    /// Returns the topic's path in REST URLs: `persistent/tenant/namespace/local`, with the local
    /// name percent-encoded.
    #[must_use]
    pub fn rest_path(&self) -> String {
        let domain = self
            .full
            .get(..self.tenant.saturating_sub("://".len()))
            .unwrap_or_default();
        format!(
            "{domain}/{}/{}",
            self.namespace(),
            percent_encode(self.local())
        )
    }
}

/// Percent-encodes all characters except letters, digits, `-`, `.`, `_` and `~`.
#[must_use]
pub fn percent_encode(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'.')
        .remove(b'_')
        .remove(b'~');
    utf8_percent_encode(text, ESCAPED).collect()
}

impl FromStr for TopicName {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::parse(text)
    }
}

impl fmt::Display for TopicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.full)
    }
}

impl fmt::Debug for TopicName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.full)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn only_unreserved_characters_stay_unencoded() {
        assert_eq!(
            percent_encode("aZ9-._~ +*/%é"),
            "aZ9-._~%20%2B%2A%2F%25%C3%A9"
        );
    }

    #[test]
    fn short_names_are_completed() {
        for (text, full) in [
            ("t", "persistent://public/default/t"),
            ("a/b/c", "persistent://a/b/c"),
            ("persistent://a/b/c/d", ""),
            ("non-persistent://a/b/c", "non-persistent://a/b/c"),
        ] {
            match TopicName::parse(text) {
                Ok(name) => assert_eq!(name.as_str(), full),
                Err(_) => assert!(full.is_empty(), "{text}"),
            }
        }
        for text in [
            "",
            " ",
            "a/b",
            "http://a/b/c",
            "persistent://t",
            "persistent://a//c",
            "a/b/",
        ] {
            TopicName::parse(text).unwrap_err();
        }
    }

    #[test]
    fn partitions_are_named_and_recognised() {
        let topic = TopicName::parse("a/b/c").unwrap();
        let third = topic.partition(3);
        assert_eq!(third.as_str(), "persistent://a/b/c-partition-3");
        assert_eq!(TopicName::parse(third.as_str()).unwrap(), third);
        assert_eq!(third.base(), topic);
        assert_eq!(
            third.partition(4).as_str(),
            "persistent://a/b/c-partition-4"
        );
        assert_eq!(
            (topic.partition_index(), third.partition_index()),
            (None, Some(3))
        );
        for local in [
            "c-partition-",
            "c-partition-03",
            "c-partition-x",
            "-partition-3",
            "c-partition--1",
        ] {
            let name = TopicName::parse(&format!("a/b/{local}")).unwrap();
            assert_eq!((name.partition_index(), name.local()), (None, local));
        }
    }

    #[test]
    fn paths_are_encoded() {
        let name = TopicName::parse("non-persistent://a/b/ä %").unwrap();
        assert_eq!((name.namespace(), name.is_persistent()), ("a/b", false));
        assert_eq!(name.rest_path(), "non-persistent/a/b/%C3%A4%20%25");
    }
}
