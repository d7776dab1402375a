//! The identifiers in a selector. JMS headers and property types are read from where the pulsar-jms
//! client stores them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use vela_codec::headers::Headers;

use crate::SelectorEvalBudget;
use crate::value::{SelectorValue, parse};

/// The suffix of a property that holds another property's type. The misspelling comes from the
/// pulsar-jms client.
const TYPE_SUFFIX: &[u8] = b"_jsmtype";

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum SelectorVariable {
    Property(Box<str>),
    Key,
    EventTime,
    Sequence,
    Priority,
    Expiration,
    DeliveryMode,
    CorrelationId,
}

/// The value of a property, and the name of its type.
#[derive(Default)]
pub(crate) struct TypedMessageProperty<'a> {
    pub(crate) value: Option<&'a [u8]>,
    kind: Option<&'a [u8]>,
}

impl<'a> TypedMessageProperty<'a> {
    /// Looks up a message property and its type. If a name occurs twice, the last value wins, as in
    /// the clients. Returns `None` if the budget is exhausted.
    pub(crate) fn find(
        message: &Headers<'a>,
        name: &str,
        budget: &mut SelectorEvalBudget,
    ) -> Option<Self> {
        budget.spend(message.properties.len() * (1 + name.len() / 64) / 2)?;
        let mut found = Self::default();
        for (key, value) in &message.properties {
            if *key == name.as_bytes() {
                found.value = Some(value);
            } else if key.strip_suffix(TYPE_SUFFIX) == Some(name.as_bytes()) {
                found.kind = Some(value);
            }
        }
        budget
            .spend(found.value.map_or(0, <[u8]>::len) / 8)
            .map(|()| found)
    }

    fn typed(&self, is_strict: bool) -> Option<SelectorValue<'a>> {
        let text = self.value?;
        Some(match self.kind {
            Some(b"boolean") => SelectorValue::Boolean(text.eq_ignore_ascii_case(b"true")),
            Some(b"byte" | b"short" | b"int" | b"long") => SelectorValue::Integer(parse(text)?),
            Some(b"float" | b"double") => SelectorValue::Float(parse(text)?),
            None if !is_strict => SelectorValue::Untyped(text),
            _ => SelectorValue::Text(text.into()),
        })
    }

    fn integer_or(&self, default: i64) -> Option<SelectorValue<'a>> {
        Some(SelectorValue::Integer(
            self.value.and_then(parse).unwrap_or(default),
        ))
    }
}

impl SelectorVariable {
    pub(crate) fn named(name: String) -> Self {
        match name.as_str() {
            "JMSXGroupID" => Self::Key,
            "JMSTimestamp" => Self::EventTime,
            "JMSXGroupSeq" => Self::Sequence,
            "JMSPriority" => Self::Priority,
            "JMSExpiration" => Self::Expiration,
            "JMSDeliveryMode" => Self::DeliveryMode,
            "JMSCorrelationID" => Self::CorrelationId,
            "JMSMessageID" => Self::Property("JMSMessageId".into()),
            _ => Self::Property(name.into()),
        }
    }

    /// Returns the variable's value for a message, or `None` if the evaluation budget is exhausted.
    pub(crate) fn read<'a>(
        &self,
        message: &Headers<'a>,
        is_strict: bool,
        budget: &mut SelectorEvalBudget,
    ) -> Option<SelectorValue<'a>> {
        let mut find = |name| TypedMessageProperty::find(message, name, budget);
        let value = match self {
            Self::Property(name) => find(name)?.typed(is_strict),
            Self::Key => {
                budget.spend(message.key.map_or(0, <[u8]>::len) / 8)?;
                TypedMessageProperty {
                    value: message.key,
                    kind: None,
                }
                .typed(is_strict)
            }
            Self::EventTime => Some(SelectorValue::Integer(message.event_time.cast_signed())),
            Self::Sequence => find("JMSXGroupSeq")?.integer_or(message.sequence_id.cast_signed()),
            Self::Priority => find("JMSPriority")?.integer_or(4),
            Self::Expiration => find("JMSExpiration")?.integer_or(0),
            Self::DeliveryMode => Some(SelectorValue::Text(match find("JMSDeliveryMode")?.value {
                Some(b"1") => b"NON_PERSISTENT".into(),
                _ => b"PERSISTENT".into(),
            })),
            Self::CorrelationId => find("JMSCorrelationID")?
                .value
                .map(|it| SelectorValue::Text(STANDARD.decode(it).map_or(it.into(), Into::into))),
        };
        Some(value.unwrap_or(SelectorValue::Null))
    }
}
