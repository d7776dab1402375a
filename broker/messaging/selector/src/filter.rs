//! Message filters configured through the properties of a subscription or consumer. The property
//! keys are those of the pulsar-jms client.

use vela_codec::headers::Headers;

use crate::variable::TypedMessageProperty;
use crate::{Selector, SelectorError, SelectorEvalBudget};

const SELECTOR: &str = "jms.selector";
const OWN_CONNECTION: &str = "jms.filter.JMSConnectionID";

/// The message filter defined by the properties of a subscription or consumer. The default accepts
/// every message.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct JmsMessageFilter {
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

impl JmsMessageFilter {
    /// Builds a filter from properties. They take effect only if filters are `enabled` and the
    /// properties include `jms.filtering=true`.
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

    /// Returns how many bytes of a property are within the limit of a selector's length, and so
    /// need no other limit.
    pub fn selector_bytes(key: &str, value: &str) -> usize {
        usize::from(key == SELECTOR && value.len() <= crate::LENGTH_MAX) * value.len()
    }

    /// Returns whether the properties contain a selector that is ignored, because filtering is not
    /// enabled.
    pub fn is_ignored(properties: &[(String, String)], enabled: bool) -> bool {
        get(properties, SELECTOR)
            .or(get(properties, OWN_CONNECTION))
            .is_some()
            && !(enabled && is_true(properties, "jms.filtering"))
    }

    /// Returns whether the filter can reject any message.
    pub fn selects(&self) -> bool {
        self.selector.is_some() || self.excluded.is_some()
    }

    /// Returns whether rejected messages are acknowledged, instead of being kept for other
    /// consumers.
    pub fn drops(&self) -> bool {
        self.drops
    }

    /// Returns whether the consumer is a JMS client, which filters the messages within a batch
    /// itself.
    pub fn is_jms(&self) -> bool {
        self.is_jms
    }

    /// Returns whether a message passes the filter, or `None` if the evaluation budget is
    /// exhausted.
    pub fn matches(&self, message: &Headers<'_>, budget: &mut SelectorEvalBudget) -> Option<bool> {
        budget.spend(1)?;
        if let Some(own) = &self.excluded
            && TypedMessageProperty::find(message, "JMSConnectionID", budget)?.value
                == Some(own.as_bytes())
        {
            return Some(false);
        }
        self.selector
            .as_ref()
            .map_or(Some(true), |it| it.matches(message, budget))
    }

    /// Returns an upper bound on the filter's heap memory, in bytes.
    pub fn bytes(&self) -> usize {
        self.selector.as_ref().map_or(0, Selector::bytes)
            + self.excluded.as_ref().map_or(0, String::len)
    }
}
