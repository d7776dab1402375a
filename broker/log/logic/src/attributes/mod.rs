//! Attributes: the typed, durable values of a topic, of its producers and of its subscriptions.
//!
//! [`kinds`] declares them all. A change of one value is an [`Attribute`], which is what a log record
//! holds, and a checkpoint lists the changes that rebuild the values. The attributes of a producer or a
//! subscription are deleted with it. Only [`keyed`] knows how formats up to 11 store them.

pub(crate) mod keyed;
pub mod kinds;
mod slot;
#[cfg(test)]
pub(crate) mod tests;
mod value;

use std::collections::BTreeMap;

pub use self::kinds::*;
pub use self::slot::Slot;
use self::value::Value;
use crate::fields::BinaryFieldReader;
use crate::{CursorId, DedupProducerId, Format, LogRecord, RecordDecodeError, TopicId, TopicState};

const TOPIC: u8 = 1;
const PRODUCER: u8 = 2;
const SUBSCRIPTION: u8 = 3;

/// A new value for one attribute, with its owner.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Attribute {
    /// An attribute of the topic itself.
    Topic(TopicAttribute),
    /// An attribute of a producer that deduplication tracks.
    Producer(DedupProducerId, ProducerAttribute),
    /// An attribute of a durable subscription.
    Subscription(CursorId, SubscriptionAttribute),
}

impl From<TopicAttribute> for Attribute {
    fn from(attribute: TopicAttribute) -> Self {
        Self::Topic(attribute)
    }
}

impl From<(DedupProducerId, ProducerAttribute)> for Attribute {
    fn from((producer, attribute): (DedupProducerId, ProducerAttribute)) -> Self {
        Self::Producer(producer, attribute)
    }
}

impl From<(CursorId, SubscriptionAttribute)> for Attribute {
    fn from((cursor, attribute): (CursorId, SubscriptionAttribute)) -> Self {
        Self::Subscription(cursor, attribute)
    }
}

impl Attribute {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Topic(it) => {
                out.push(TOPIC);
                it.put(out);
            }
            Self::Producer(producer, it) => {
                out.push(PRODUCER);
                producer.put(out);
                it.put(out);
            }
            Self::Subscription(cursor, it) => {
                out.push(SUBSCRIPTION);
                cursor.put(out);
                it.put(out);
            }
        }
    }

    pub(crate) fn take(r: &mut BinaryFieldReader<'_>) -> Result<Self, RecordDecodeError> {
        Ok(match r.u8()? {
            TOPIC => Self::Topic(TopicAttribute::take(r)?),
            PRODUCER => Self::Producer(r.u32()?, ProducerAttribute::take(r)?),
            SUBSCRIPTION => Self::Subscription(r.u32()?, SubscriptionAttribute::take(r)?),
            _ => return Err(RecordDecodeError::UnknownAttribute),
        })
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, RecordDecodeError> {
        let mut r = BinaryFieldReader::new(bytes);
        let attribute = Self::take(&mut r)?;
        r.end().map(|()| attribute)
    }

    /// Encodes this change of `topic` for a log of the given format. Returns `None` if that format
    /// cannot store the attribute.
    pub fn to_record(&self, topic: &TopicState, format: Format) -> Option<AttributeRecord> {
        let (key, value) = if format.allows(crate::Feature::Attributes) {
            let mut value = Vec::new();
            self.encode(&mut value);
            (None, value)
        } else {
            keyed::encode(self, topic).map(|(key, value)| (Some(key), value))?
        };
        let topic = topic.id;
        Some(AttributeRecord { topic, key, value })
    }
}

/// The bytes of a log record that changes an attribute.
#[derive(Debug)]
pub struct AttributeRecord {
    topic: TopicId,
    /// The attribute's name, in formats up to 11.
    key: Option<String>,
    value: Vec<u8>,
}

impl AttributeRecord {
    /// Returns the record to append.
    pub fn as_record(&self) -> LogRecord<'_> {
        let (topic, value) = (self.topic, self.value.as_slice());
        match &self.key {
            Some(key) => LogRecord::TopicProperty { topic, key, value },
            None => LogRecord::Attribute {
                topic,
                change: value,
            },
        }
    }
}

/// All attributes within one topic. Owners without any take no memory.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Attributes {
    topic: Option<Box<TopicAttributes>>,
    producers: BTreeMap<DedupProducerId, Box<ProducerAttributes>>,
    subscriptions: BTreeMap<CursorId, Box<SubscriptionAttributes>>,
}

impl Attributes {
    /// Returns the attributes of the topic itself.
    #[inline]
    pub fn topic(&self) -> &TopicAttributes {
        self.topic.as_deref().unwrap_or(TopicAttributes::empty())
    }

    /// Returns the attributes of a producer.
    #[inline]
    pub fn producer(&self, id: DedupProducerId) -> &ProducerAttributes {
        (self.producers.get(&id)).map_or(ProducerAttributes::empty(), |it| it)
    }

    /// Returns the attributes of a durable subscription.
    #[inline]
    pub fn subscription(&self, cursor: CursorId) -> &SubscriptionAttributes {
        (self.subscriptions.get(&cursor)).map_or(SubscriptionAttributes::empty(), |it| it)
    }

    /// Iterates over the subscriptions that have attributes.
    pub fn subscriptions(&self) -> impl Iterator<Item = (CursorId, &SubscriptionAttributes)> {
        self.subscriptions.iter().map(|(id, it)| (*id, &**it))
    }

    /// Returns whether the attribute has this value already.
    pub fn holds(&self, attribute: &Attribute) -> bool {
        match attribute {
            Attribute::Topic(it) => self.topic().holds(it),
            Attribute::Producer(id, it) => self.producer(*id).holds(it),
            Attribute::Subscription(id, it) => self.subscription(*id).holds(it),
        }
    }

    pub(crate) fn set(&mut self, attribute: Attribute) {
        match attribute {
            Attribute::Topic(it) => {
                self.topic.get_or_insert_default().set(it);
                self.topic.take_if(|all| all.is_empty());
            }
            Attribute::Producer(id, it) => {
                let all = self.producers.entry(id).or_default();
                all.set(it);
                if all.is_empty() {
                    self.producers.remove(&id);
                }
            }
            Attribute::Subscription(id, it) => {
                let all = self.subscriptions.entry(id).or_default();
                all.set(it);
                if all.is_empty() {
                    self.subscriptions.remove(&id);
                }
            }
        }
    }

    pub(crate) fn remove_producer(&mut self, id: DedupProducerId) {
        self.producers.remove(&id);
    }

    pub(crate) fn remove_subscription(&mut self, cursor: CursorId) {
        self.subscriptions.remove(&cursor);
    }

    /// Returns the changes that rebuild all attributes.
    pub(crate) fn contents(&self) -> Vec<Attribute> {
        let mut all = Vec::new();
        self.topic().contents(|it| all.push(it.into()));
        for (id, producer) in &self.producers {
            producer.contents(|it| all.push((*id, it).into()));
        }
        for (id, subscription) in &self.subscriptions {
            subscription.contents(|it| all.push((*id, it).into()));
        }
        all
    }

    /// Returns the size of all values in bytes, if each value takes `each` bytes besides its
    /// encoding.
    pub(crate) fn bytes(&self, each: usize) -> usize {
        let producers = self.producers.values().map(|it| it.bytes(each));
        let subscriptions = self.subscriptions.values().map(|it| it.bytes(each));
        self.topic().bytes(each) + producers.chain(subscriptions).sum::<usize>()
    }
}

/// Returns the records that must accompany the deletion of a producer in a log of this format.
/// Versions that write formats up to 11 would otherwise keep its attributes after a rollback.
pub fn removals_of_producer(
    topic: &TopicState,
    id: DedupProducerId,
    format: Format,
) -> Vec<AttributeRecord> {
    let mut all = Vec::new();
    (topic.attributes.producer(id)).contents(|it| all.extend(removal(topic, (id, it), format)));
    all
}

/// Like [`removals_of_producer`], for a subscription.
pub fn removals_of_subscription(
    topic: &TopicState,
    id: CursorId,
    format: Format,
) -> Vec<AttributeRecord> {
    let mut all = Vec::new();
    (topic.attributes.subscription(id)).contents(|it| all.extend(removal(topic, (id, it), format)));
    all
}

fn removal(
    topic: &TopicState,
    attribute: impl Into<Attribute>,
    format: Format,
) -> Option<AttributeRecord> {
    let record = attribute.into().to_record(topic, format)?;
    let value = Vec::new();
    (record.key.is_some()).then_some(AttributeRecord { value, ..record })
}
