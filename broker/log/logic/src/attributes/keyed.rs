//! Translates attributes to and from formats up to 11, which store each as a named byte string of
//! its topic. An empty string removes the attribute.

use std::str::FromStr;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::value::{Decoded, Value};
use super::{
    Attribute, Bookmark, Document, ProducerAttribute as Producer, SkippedIds,
    SubscriptionAttribute as Subscription, TopicAttribute as Topic,
};
use crate::RecordDecodeError::{UnknownAttribute, UnreadableAttribute};
use crate::fields::BinaryFieldReader;
use crate::{CursorId, Position, TopicState};

/// Returns the name and the value of an attribute of `topic`, or `None` if format 11 lacks it.
pub(crate) fn encode(attribute: &Attribute, topic: &TopicState) -> Option<(String, Vec<u8>)> {
    Some(match attribute {
        Attribute::Topic(it) => of_topic(it),
        Attribute::Producer(id, it) => {
            let (kind, value) = of_producer(it)?;
            (format!("{kind}/{id}"), value)
        }
        Attribute::Subscription(id, it) => match it {
            Subscription::Properties(it) => {
                let name = &topic.cursors.get(id)?.name;
                (format!("subscription/{name}"), json(it))
            }
            Subscription::ViewPosition(it) => (format!("view/{id}"), plain(it)),
            Subscription::Bookmark(it) => {
                let value = it
                    .iter()
                    .flat_map(|it| listed(&[(it.from, it.read)], &it.open));
                (format!("bookmark/{id}"), value.collect())
            }
            Subscription::DeferredAck((at, it)) => (format!("ack/{id}/{at}"), list(it)),
            Subscription::Unconsumed(it) => (format!("unconsumed/{id}"), plain(it)),
            Subscription::Replicated(it) => (format!("replicated/cursor/{id}"), text(it)),
            Subscription::Target(it) => (format!("target/{id}"), text(it)),
        },
    })
}

fn of_topic(attribute: &Topic) -> (String, Vec<u8>) {
    match attribute {
        Topic::IsAutomatic(it) => ("auto".into(), flag(*it)),
        Topic::HasReaders(it) => ("readers".into(), flag(*it)),
        Topic::IsRepaired(it) => ("repaired".into(), flag(*it)),
        Topic::HasOrderedIds(it) => ("ordered-ids".into(), flag(*it)),
        Topic::Epoch(it) => ("pulsar.topic.epoch".into(), json(it)),
        Topic::View(it) => ("compaction".into(), plain(it)),
        Topic::GivenUp(it) => {
            let runs = it.iter().flatten().map(|it| (it.0, it.1.entry));
            ("given-up".into(), list(&Some(runs.collect())))
        }
        Topic::Property((name, it)) => {
            // The prefix lets an empty value be stored.
            let value = it.as_ref().map(|it| format!("={it}")).unwrap_or_default();
            (format!("property/{name}"), value.into())
        }
        Topic::Discarded(it) => ("unconsumed".into(), plain(it)),
        Topic::Unsettled(it) => ("replicated/unsettled".into(), plain(it)),
        Topic::Replicated(it) => ("replicated/topic".into(), text(it)),
        Topic::Snapshot((at, it)) => (format!("replicated/snapshot/{at}"), text(it)),
        Topic::Tombstone((name, it)) => (format!("replicated/deleted/{name}"), text(it)),
        Topic::Interrupted((id, it)) => (format!("replicated/interrupted/{id}"), text(it)),
        Topic::Origins((at, it)) => (format!("replicated/origins/{at}"), text(it)),
    }
}

fn of_producer(attribute: &Producer) -> Option<(&'static str, Vec<u8>)> {
    Some(match attribute {
        Producer::LastChunk(it) => ("chunk", json(it)),
        Producer::HasEnded(it) => ("ended", flag(*it)),
        Producer::Inherited(it) => ("inherited", plain(it)),
        Producer::Rank(it) => ("left", plain(it)),
        Producer::Runs(it) => ("runs", list(it)),
        Producer::IsRefilled(it) => ("refilled", flag(*it)),
        Producer::Floor(it) => ("overtaken", plain(it)),
        Producer::LastDelayed(it) => ("last-delayed", plain(it)),
        Producer::Skipped(it) => {
            let value = it.iter().flat_map(|it| listed(&[it.highest], &it.gaps));
            ("seen", value.collect())
        }
        Producer::FirstMessages(_) | Producer::LowestMessages(_) => return None,
    })
}

fn flag(is_set: bool) -> Vec<u8> {
    Vec::from_iter(is_set.then_some(b'1'))
}

/// Encodes `head` and then `items`, without their numbers.
fn listed(head: &[impl Value], items: &[impl Value]) -> Vec<u8> {
    let mut out = Vec::new();
    head.iter().for_each(|it| it.put(&mut out));
    items.iter().for_each(|it| it.put(&mut out));
    out
}

fn plain<T: Value>(value: &Option<T>) -> Vec<u8> {
    listed(value.as_slice(), &[] as &[T])
}

fn list<T: Value>(items: &Option<Vec<T>>) -> Vec<u8> {
    listed(&[] as &[T], items.as_deref().unwrap_or_default())
}

fn json(value: &Option<impl Serialize>) -> Vec<u8> {
    let text = value.as_ref().map(|it| serde_json::json!(it).to_string());
    text.unwrap_or_default().into()
}

fn text(document: &Option<Document>) -> Vec<u8> {
    (document.as_ref()).map_or(Vec::new(), |it| it.as_bytes().to_vec())
}

/// Returns the attribute that a named value stands for. `find` returns the cursor with a name.
///
/// Returns `None` if the value concerns a subscription that does not exist, or removes an unknown
/// name.
pub(crate) fn decode(
    key: &str,
    value: &[u8],
    find: impl FnOnce(&str) -> Option<CursorId>,
) -> Decoded<Option<Attribute>> {
    let value = Stored(Some(value).filter(|it| !it.is_empty()));
    let (kind, rest) = key.split_once('/').unwrap_or((key, ""));
    let of_producer = |it: Producer| Ok(Attribute::Producer(number(rest)?, it));
    let of_subscription = |it: Subscription| Ok(Attribute::Subscription(number(rest)?, it));
    let attribute = match kind {
        "chunk" => of_producer(Producer::LastChunk(value.json()?)),
        "ended" => of_producer(Producer::HasEnded(value.is_set())),
        "inherited" => of_producer(Producer::Inherited(value.plain()?)),
        "left" => of_producer(Producer::Rank(value.plain()?)),
        "runs" => of_producer(Producer::Runs(value.read(remaining)?)),
        "refilled" => of_producer(Producer::IsRefilled(value.is_set())),
        "overtaken" => of_producer(Producer::Floor(value.plain()?)),
        "last-delayed" => of_producer(Producer::LastDelayed(value.plain()?)),
        "seen" => of_producer(Producer::Skipped(value.read(|r| {
            let (highest, gaps) = (r.i64()?, remaining(r)?);
            Ok(SkippedIds { highest, gaps })
        })?)),
        "subscription" => {
            let properties = Subscription::Properties(value.json()?);
            return Ok(find(rest).map(|id| (id, properties).into()));
        }
        "view" => of_subscription(Subscription::ViewPosition(value.plain()?)),
        "bookmark" => of_subscription(Subscription::Bookmark(value.read(|r| {
            let (from, read, open) = (Value::take(r)?, r.position()?, remaining(r)?);
            Ok(Bookmark { from, read, open })
        })?)),
        "ack" => {
            let (id, at) = rest.split_once('/').ok_or(UnknownAttribute)?;
            let ack = Subscription::DeferredAck((position(at)?, value.read(remaining)?));
            Ok(Attribute::Subscription(number(id)?, ack))
        }
        "unconsumed" if kind != key => of_subscription(Subscription::Unconsumed(value.plain()?)),
        "target" => of_subscription(Subscription::Target(value.document()?)),
        "replicated" => replicated(rest, value),
        "property" => Ok(Topic::Property((rest.into(), value.property()?)).into()),
        _ => topic(key, value).map(Attribute::Topic),
    };
    match attribute {
        Err(UnknownAttribute) if !value.is_set() => Ok(None),
        other => other.map(Some),
    }
}

fn topic(key: &str, value: Stored<'_>) -> Decoded<Topic> {
    Ok(match key {
        "auto" => Topic::IsAutomatic(value.is_set()),
        "readers" => Topic::HasReaders(value.is_set()),
        "repaired" => Topic::IsRepaired(value.is_set()),
        "ordered-ids" => Topic::HasOrderedIds(value.is_set()),
        "pulsar.topic.epoch" => Topic::Epoch(value.json()?),
        "compaction" => Topic::View(value.plain()?),
        "given-up" => Topic::GivenUp(value.read(|r| {
            let runs = remaining::<(Position, i64)>(r)?.into_iter();
            Ok(Vec::from_iter(runs.map(|(first, last)| {
                (first, Position::new(first.ledger, last))
            })))
        })?),
        "unconsumed" => Topic::Discarded(value.plain()?),
        _ => return Err(UnknownAttribute),
    })
}

fn replicated(key: &str, value: Stored<'_>) -> Decoded<Attribute> {
    let (kind, rest) = key.split_once('/').unwrap_or((key, ""));
    Ok(Attribute::Topic(match kind {
        "cursor" => return Ok((number(rest)?, Subscription::Replicated(value.document()?)).into()),
        "unsettled" => Topic::Unsettled(value.plain()?),
        "topic" => Topic::Replicated(value.document()?),
        "snapshot" => Topic::Snapshot((position(rest)?, value.document()?)),
        "deleted" => Topic::Tombstone((rest.into(), value.document()?)),
        "interrupted" => Topic::Interrupted((number(rest)?, value.document()?)),
        "origins" => Topic::Origins((position(rest)?, value.document()?)),
        _ => return Err(UnknownAttribute),
    }))
}

fn number<T: FromStr>(text: &str) -> Decoded<T> {
    text.parse().map_err(|_| UnknownAttribute)
}

fn position(text: &str) -> Decoded<Position> {
    let (ledger, entry) = text.split_once(':').ok_or(UnknownAttribute)?;
    Ok(Position::new(number(ledger)?, number(entry)?))
}

/// Reads items up to the end of the value.
fn remaining<T: Value>(r: &mut BinaryFieldReader<'_>) -> Decoded<Vec<T>> {
    std::iter::from_fn(|| r.end().is_err().then(|| T::take(r))).collect()
}

/// A stored value, or `None` for a removal.
#[derive(Copy, Clone)]
struct Stored<'a>(Option<&'a [u8]>);

impl Stored<'_> {
    fn is_set(self) -> bool {
        self.0.is_some()
    }

    fn parse<T>(self, parse: impl FnOnce(&[u8]) -> Option<T>) -> Decoded<Option<T>> {
        (self.0.map(|it| parse(it).ok_or(UnreadableAttribute))).transpose()
    }

    fn read<T>(
        self,
        read: impl FnOnce(&mut BinaryFieldReader<'_>) -> Decoded<T>,
    ) -> Decoded<Option<T>> {
        self.parse(|bytes| {
            let mut r = BinaryFieldReader::new(bytes);
            read(&mut r).ok().filter(|_| r.end().is_ok())
        })
    }

    fn plain<T: Value>(self) -> Decoded<Option<T>> {
        self.read(T::take)
    }

    fn json<T: DeserializeOwned>(self) -> Decoded<Option<T>> {
        self.parse(|it| serde_json::from_slice(it).ok())
    }

    fn document(self) -> Decoded<Option<Document>> {
        self.0.map(Document::parse).transpose()
    }

    fn property(self) -> Decoded<Option<String>> {
        self.parse(|it| String::from_utf8(it.strip_prefix(b"=")?.to_vec()).ok())
    }
}
