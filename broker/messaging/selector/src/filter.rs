//! The keys by which a subscription or a consumer asks for a selector. They are those of the client pulsar-jms.

use vela_codec::headers::Headers;

use crate::variable::Property;
use crate::{Budget, Selector, SelectorError};

const SELECTOR: &str = "jms.selector";
const OWN_CONNECTION: &str = "jms.filter.JMSConnectionID";

/// What the properties of a subscription or a consumer select. The default selects everything.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Filter {
    selector: Option<Selector>,
    /// The JMS connection whose messages are left out (`noLocal`).
    excluded: Option<String>,
    drops: bool,
    is_jms: bool,
}

fn get<'a>(properties: &'a [(String, String)], key: &str) -> Option<&'a str> {
    let (_, value) = properties.iter().rfind(|it| it.0 == key)?;
    Some(value.as_str()).filter(|it| !it.trim().is_empty())
}

fn is_true(properties: &[(String, String)], key: &str) -> bool {
    get(properties, key).is_some_and(|it| it.eq_ignore_ascii_case("true"))
}

impl Filter {
    /// Reads the properties. They have no effect unless filters are `enabled`, and they say `jms.filtering=true`.
    ///
    /// # Errors
    /// The selector is malformed.
    pub fn read(properties: &[(String, String)], enabled: bool) -> Result<Self, SelectorError> {
        if !enabled || !is_true(properties, "jms.filtering") {
            return Ok(Self::default());
        }
        let is_strict = get(properties, "jms.destination.type").is_some();
        let selector = Selector::parse(get(properties, SELECTOR).unwrap_or_default())?;
        Ok(Self {
            selector: selector.map(|it| Selector { is_strict, ..it }),
            excluded: get(properties, OWN_CONNECTION).map(str::to_owned),
            drops: get(properties, "jms.selector.reject.action") == Some("drop")
                || is_true(properties, "jms.force.drop.rejected"),
            is_jms: is_strict,
        })
    }

    /// Whether the properties have a selector without effect.
    pub fn is_ignored(properties: &[(String, String)], enabled: bool) -> bool {
        get(properties, SELECTOR)
            .or(get(properties, OWN_CONNECTION))
            .is_some()
            && !(enabled && is_true(properties, "jms.filtering"))
    }

    /// Whether any message can fail it.
    pub fn selects(&self) -> bool {
        self.selector.is_some() || self.excluded.is_some()
    }

    /// Whether its consumer wants other messages acknowledged, rather than kept for other consumers.
    pub fn drops(&self) -> bool {
        self.drops
    }

    /// Whether its consumer is a JMS client, which filters the messages of a batch by itself.
    pub fn is_jms(&self) -> bool {
        self.is_jms
    }

    /// `None` if the budget has run out.
    pub fn matches(&self, message: &Headers<'_>, budget: &mut Budget) -> Option<bool> {
        budget.spend(1)?;
        if let Some(own) = &self.excluded
            && Property::find(message, "JMSConnectionID", budget)?.value == Some(own.as_bytes())
        {
            return Some(false);
        }
        self.selector
            .as_ref()
            .map_or(Some(true), |it| it.matches(message, budget))
    }

    /// An upper bound of its memory on the heap, in bytes.
    pub fn bytes(&self) -> usize {
        self.selector.as_ref().map_or(0, Selector::bytes)
            + self.excluded.as_ref().map_or(0, String::len)
    }
}
