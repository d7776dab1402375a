//! The Apache Avro schema, with one headerless datum per message. A value is read with the writer's
//! schema, which the broker stores by version, and resolved to the reader's schema.

use super::{Schema, SchemaInfo, SchemaType, value_of};
use crate::{Error, ReceivedMessage, Result};
use apache_avro::schema::Name;
use apache_avro::types::Value as Datum;
use apache_avro::{
    AvroSchema, Schema as Definition, from_avro_datum, from_value, to_avro_datum, to_value,
};
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::HashMap;
use std::fmt;
use std::marker::PhantomData;
use std::sync::{Arc, PoisonError, RwLock};

/// The `AVRO` schema, for any type that serde can serialize and deserialize.
///
/// A `Vec<u8>` for an Avro `bytes` field needs `#[serde(with = "serde_bytes")]`, because serde
/// otherwise treats it as an array.
pub struct Avro<T> {
    info: SchemaInfo,
    reader: Definition,
    writers: RwLock<WriterSchemaCache>,
    values: PhantomData<fn() -> T>,
}

/// A cache of the writer schemas seen so far, by topic and version. A topic has at most about a
/// thousand versions.
#[derive(Default)]
struct WriterSchemaCache {
    by_topic: HashMap<Box<str>, AvroSchemaVersionMap>,
    /// The parsed schemas keyed by their text, so that topics with the same definition share one.
    by_text: HashMap<Box<str>, Arc<Definition>>,
}

type AvroSchemaVersionMap = HashMap<Box<[u8]>, Arc<Definition>>;

/// The cache key for schema versions registered without a topic, which apply to all topics.
const ANY_TOPIC: &str = "";

/// Strips the suffix of a partition, or of a scalable topic's segment, from a topic name, because
/// they all share their topic's schema versions.
fn without_partition(topic: &str) -> &str {
    // The segments of a scalable topic share its schemas too.
    if topic.starts_with(crate::topic::SEGMENT) {
        return topic.rsplit_once('/').map_or(topic, |(whole, _)| whole);
    }
    match topic.rsplit_once("-partition-") {
        Some((base, index)) if index.parse::<u32>().is_ok() => base,
        _ => topic,
    }
}

/// Returns the name and the JSON text of the Avro schema derived from `T`.
pub(super) fn definition_of<T: AvroSchema>() -> (String, Vec<u8>) {
    let definition = T::get_schema();
    let data = serde_json::to_vec(&definition).unwrap_or_default();
    (name_of(&definition), data)
}

fn name_of(definition: &Definition) -> String {
    definition
        .name()
        .map_or_else(|| "AVRO".to_owned(), |name| name.name.clone())
}

/// Parses an Avro schema. Its names are validated first, because the Avro parser panics on invalid
/// names.
fn parse(text: &str) -> std::result::Result<Definition, apache_avro::Error> {
    if let Ok(definition) = serde_json::from_str(text) {
        check_names(&definition, false)?;
    }
    Definition::parse_str(text)
}

/// Validates the type names in a schema definition, or in a record field if `field` is set. The
/// parser itself rejects an invalid field name.
fn check_names(definition: &Value, field: bool) -> std::result::Result<(), apache_avro::Error> {
    let object = match definition {
        Value::Object(object) => object,
        Value::Array(union) => return union.iter().try_for_each(|part| check_names(part, false)),
        _ => return Ok(()),
    };
    let kind = object.get("type").and_then(Value::as_str);
    let mut names: Vec<&str> = kind.into_iter().collect();
    if !field || matches!(kind, Some("record" | "error" | "enum" | "fixed")) {
        let aliases = object.get("aliases").and_then(Value::as_array);
        let all = object
            .get("name")
            .into_iter()
            .chain(aliases.into_iter().flatten());
        names.extend(all.filter_map(Value::as_str));
    }
    for name in names {
        Name::new(name)?;
    }
    for key in ["type", "items", "values"] {
        object
            .get(key)
            .map_or(Ok(()), |part| check_names(part, false))?;
    }
    let fields = object.get("fields").and_then(Value::as_array);
    fields
        .into_iter()
        .flatten()
        .try_for_each(|field| check_names(field, true))
}

fn fault(what: &str, error: &apache_avro::Error) -> Error {
    Error::Schema(format!("{what}: {error}"))
}

/// Converts a value to `definition`. The Avro library truncates a `long` that does not fit an
/// `int`, which is an error here.
fn resolve(value: &Datum, definition: &Definition, what: &str) -> Result<Datum> {
    let resolved = value.clone().resolve(definition);
    let resolved = resolved.map_err(|error| fault(what, &error))?;
    match truncated(value, &resolved) {
        Some(number) => Err(Error::Schema(format!(
            "{what}: {number} does not fit an int"
        ))),
        None => Ok(resolved),
    }
}

/// Returns a number in `given` that has another value in `resolved`.
fn truncated(given: &Datum, resolved: &Datum) -> Option<i64> {
    match (given, resolved) {
        (Datum::Union(_, given), _) => truncated(given, resolved),
        (_, Datum::Union(_, resolved)) => truncated(given, resolved),
        (Datum::Long(long), Datum::Int(int)) => (*long != i64::from(*int)).then_some(*long),
        (Datum::Array(given), Datum::Array(resolved)) => given
            .iter()
            .zip(resolved)
            .find_map(|(a, b)| truncated(a, b)),
        (Datum::Record(fields), _) => {
            let mut fields = fields.iter();
            fields.find_map(|(name, it)| truncated(it, member(resolved, name)?))
        }
        (Datum::Map(items), _) => {
            let mut items = items.iter();
            items.find_map(|(name, it)| truncated(it, member(resolved, name)?))
        }
        _ => None,
    }
}

fn member<'a>(value: &'a Datum, name: &str) -> Option<&'a Datum> {
    match value {
        Datum::Record(fields) => fields.iter().find(|it| it.0 == name).map(|it| &it.1),
        Datum::Map(items) => items.get(name),
        _ => None,
    }
}

impl<T> Avro<T> {
    /// Creates the schema from a definition in JSON.
    ///
    /// # Errors
    /// [`Error::Schema`] if the definition is not a valid Avro schema.
    pub fn with_definition(definition: &str) -> Result<Self> {
        let reader = parse(definition).map_err(|error| fault("not an Avro schema", &error))?;
        Ok(Self::of(reader, definition.as_bytes().to_vec()))
    }

    fn of(reader: Definition, data: Vec<u8>) -> Self {
        Self {
            info: SchemaInfo {
                name: name_of(&reader),
                kind: SchemaType::Avro,
                data: data.into(),
                properties: Vec::new(),
            },
            reader,
            writers: RwLock::default(),
            values: PhantomData,
        }
    }

    fn writer(&self, topic: &str, version: &[u8]) -> Option<Arc<Definition>> {
        let writers = self.writers.read().unwrap_or_else(PoisonError::into_inner);
        let of = |topic: &str| writers.by_topic.get(topic)?.get(version).cloned();
        of(without_partition(topic)).or_else(|| of(ANY_TOPIC))
    }
}

impl<T: DeserializeOwned> Avro<T> {
    fn read(&self, mut payload: &[u8], topic: &str, version: Option<&[u8]>) -> Result<T> {
        let what = "not a valid Avro value of this type";
        let invalid = |error| fault(what, &error);
        let datum = match version.and_then(|version| self.writer(topic, version)) {
            Some(writer) => {
                let written = from_avro_datum(&writer, &mut payload, None).map_err(invalid)?;
                resolve(&written, &self.reader, what)?
            }
            // Avro data has no field names, so another schema could read it as wrong values.
            None if version.is_some_and(|version| !version.is_empty()) => {
                return Err(Error::Schema(format!(
                    "the writer's definition, version {:02x?}, is unknown or could not be fetched",
                    version.unwrap_or_default()
                )));
            }
            None => from_avro_datum(&self.reader, &mut payload, None).map_err(invalid)?,
        };
        from_value(&datum).map_err(invalid)
    }
}

impl<T: AvroSchema> Avro<T> {
    /// Creates the schema from the definition derived for `T` (`#[derive(AvroSchema)]`).
    #[must_use]
    pub fn new() -> Self {
        Self::of(T::get_schema(), definition_of::<T>().1)
    }
}

impl<T: AvroSchema> Default for Avro<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T: Serialize + DeserializeOwned + 'static> Schema for Avro<T> {
    type Value = T;

    fn info(&self) -> Option<SchemaInfo> {
        Some(self.info.clone())
    }

    fn encode(&self, value: &T) -> Result<Bytes> {
        let what = "cannot be written as Avro";
        let invalid = |error| fault(what, &error);
        let datum = resolve(&to_value(value).map_err(invalid)?, &self.reader, what)?;
        Ok(to_avro_datum(&self.reader, datum).map_err(invalid)?.into())
    }

    fn decode(&self, payload: &Bytes, version: Option<&[u8]>) -> Result<T> {
        self.read(payload, ANY_TOPIC, version)
    }

    fn decode_message(&self, message: &ReceivedMessage) -> Result<T> {
        let version = message.schema_version().map(AsRef::as_ref);
        self.read(value_of(message)?, &message.topic, version)
    }

    fn wants_version(&self, version: &[u8]) -> bool {
        self.wants_version_of(ANY_TOPIC, version)
    }

    fn learn(&self, version: &[u8], writer: &SchemaInfo) -> Result<()> {
        self.learn_version_of(ANY_TOPIC, version, writer)
    }

    fn wants_version_of(&self, topic: &str, version: &[u8]) -> bool {
        self.writer(topic, version).is_none()
    }

    fn learn_version_of(&self, topic: &str, version: &[u8], writer: &SchemaInfo) -> Result<()> {
        let text = std::str::from_utf8(&writer.data)
            .map_err(|error| Error::Schema(format!("the writer's definition: {error}")))?;
        let definition = parse(text).map_err(|error| fault("the writer's definition", &error))?;
        let mut writers = self.writers.write().unwrap_or_else(PoisonError::into_inner);
        let shared = writers.by_text.entry(text.into());
        let shared = Arc::clone(shared.or_insert_with(|| Arc::new(definition)));
        let versions = writers.by_topic.entry(without_partition(topic).into());
        versions.or_default().insert(version.into(), shared);
        Ok(())
    }
}

impl<T> fmt::Debug for Avro<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Avro").field(&self.info.name).finish()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::schema::{KeyValue, Text};
    use std::collections::BTreeMap;

    #[derive(Debug, PartialEq, Serialize, serde::Deserialize)]
    struct Item {
        price: i64,
    }

    fn record<T>(fields: &[(&str, &str)]) -> Avro<T> {
        let field = |(name, kind): &(&str, &str)| serde_json::json!({"name": name, "type": kind});
        let fields: Vec<_> = fields.iter().map(field).collect();
        let definition = serde_json::json!({"type": "record", "name": "Item", "fields": fields});
        Avro::with_definition(&definition.to_string()).unwrap()
    }

    #[test]
    fn a_long_is_not_truncated_to_an_int() {
        let (narrow, wide) = (record(&[("price", "int")]), record(&[("price", "long")]));
        let large = Item { price: 1 << 32 };
        assert!(narrow.encode(&Item { price: -1 }).is_ok());
        assert!(narrow.encode(&large).is_err());
        narrow.learn(b"1", &wide.info).unwrap();
        let written = wide.encode(&large).unwrap();
        assert!(narrow.decode(&written, Some(b"1")).is_err());
    }

    #[test]
    fn a_part_of_a_pair_is_read_with_the_writers_definition() {
        let fields = [("discount", "long"), ("price", "long")];
        let writer = KeyValue::inline(Text, record::<BTreeMap<String, i64>>(&fields));
        let reader = KeyValue::inline(Text, record::<Item>(&[("price", "long")]));
        let value = [("discount".to_owned(), 5), ("price".to_owned(), 100)];
        let payload = writer.encode(&("k".to_owned(), value.into())).unwrap();
        assert!(reader.wants_version(b"1"));
        reader.learn(b"1", &writer.info().unwrap()).unwrap();
        let (_, item) = reader.decode(&payload, Some(b"1")).unwrap();
        assert_eq!(item, Item { price: 100 });
    }
}
