//! Schemas: validation, compatibility, and the versions of a topic's schema.
//!
//! Nothing here does IO, so REST handlers and the engine use [`SchemaVersions`] and
//! [`SchemaRecord`] in the same way.
//!
//! This crate is internal: any release may change its API.

pub mod avro;
mod check;
mod json;
mod key_value;
mod native;
mod policy;
mod progress;
mod record;
mod versions;

use std::fmt;

use bytes::Bytes;
use vela_metadata::Table;
use vela_proto as proto;
use vela_topic_name::TopicName;

pub use self::policy::{SchemaPolicy, Strategy};
pub use self::progress::{AcceptedSchema, SchemaCheck};
pub use self::record::{SchemaMetadataWrites, SchemaRecord};
pub use self::versions::{SchemaPutOutcome, SchemaVersions, StoredSchema};

/// Largest schema, bytes: definition and properties together.
pub const MAX_SCHEMA: usize = 1 << 20;
/// Most versions that a topic's schema may have since it was last deleted.
pub const MAX_VERSIONS: usize = 1000;
/// Maximum total size of a topic's schema versions, in bytes. A compatibility check holds them all
/// in memory.
pub const MAX_ALL_VERSIONS: usize = 4_000_000;

/// The name under which a topic's schemas are kept: one for all partitions of a topic, persistent or not.
#[derive(Clone, Eq, PartialEq, Ord, PartialOrd, Hash, Debug)]
pub struct SchemaId(String);

impl SchemaId {
    /// Returns the schema id of a topic.
    pub fn of(topic: &TopicName) -> SchemaId {
        let base = topic.base();
        let name = base.split_once("://").map_or(base, |(_, name)| name);
        SchemaId(name.to_owned())
    }

    /// Returns the id as `tenant/namespace/topic`.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the metadata key of the schema's [`SchemaRecord`].
    pub fn key(&self) -> String {
        Table::Schema.key(self)
    }

    /// Returns the prefix of the metadata keys of the schema's earlier versions.
    pub fn version_prefix(&self) -> String {
        Table::SchemaVersion.below(self)
    }

    /// Extracts the schema id from the metadata key of a schema version.
    pub fn from_version_key(key: &str) -> Option<SchemaId> {
        let (id, _) = Table::SchemaVersion.name(key)?.rsplit_once('/')?;
        Some(SchemaId(id.to_owned()))
    }

    /// Extracts the schema id from the metadata key of a schema record.
    pub fn from_key(key: &str) -> Option<SchemaId> {
        Table::Schema.name(key).map(|id| SchemaId(id.to_owned()))
    }

    /// Returns the shard that the schema's name hashes to, which determines the core (event loop
    /// thread) that handles requests for this schema.
    pub fn shard(&self, shards: u32) -> u32 {
        crc32c::crc32c(self.0.as_bytes()) % shards.max(1)
    }
}

impl fmt::Display for SchemaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The type of a schema, with the numbers of the protocol.
#[derive(Copy, Clone, Eq, PartialEq, Hash, Debug)]
#[repr(i32)]
#[allow(missing_docs)] // The names of the protocol.
pub enum SchemaType {
    None = 0,
    String = 1,
    Json = 2,
    Protobuf = 3,
    Avro = 4,
    Bool = 5,
    Int8 = 6,
    Int16 = 7,
    Int32 = 8,
    Int64 = 9,
    Float = 10,
    Double = 11,
    Date = 12,
    Time = 13,
    Timestamp = 14,
    KeyValue = 15,
    Instant = 16,
    LocalDate = 17,
    LocalTime = 18,
    LocalDateTime = 19,
    ProtobufNative = 20,
    AutoConsume = 21,
    External = 22,
}

impl SchemaType {
    /// All types and their names in REST documents and key-value properties.
    const NAMES: [(SchemaType, &'static str); 23] = [
        (SchemaType::None, "NONE"),
        (SchemaType::String, "STRING"),
        (SchemaType::Json, "JSON"),
        (SchemaType::Protobuf, "PROTOBUF"),
        (SchemaType::Avro, "AVRO"),
        (SchemaType::Bool, "BOOLEAN"),
        (SchemaType::Int8, "INT8"),
        (SchemaType::Int16, "INT16"),
        (SchemaType::Int32, "INT32"),
        (SchemaType::Int64, "INT64"),
        (SchemaType::Float, "FLOAT"),
        (SchemaType::Double, "DOUBLE"),
        (SchemaType::Date, "DATE"),
        (SchemaType::Time, "TIME"),
        (SchemaType::Timestamp, "TIMESTAMP"),
        (SchemaType::KeyValue, "KEY_VALUE"),
        (SchemaType::Instant, "INSTANT"),
        (SchemaType::LocalDate, "LOCAL_DATE"),
        (SchemaType::LocalTime, "LOCAL_TIME"),
        (SchemaType::LocalDateTime, "LOCAL_DATE_TIME"),
        (SchemaType::ProtobufNative, "PROTOBUF_NATIVE"),
        (SchemaType::AutoConsume, "AUTO_CONSUME"),
        (SchemaType::External, "EXTERNAL"),
    ];

    /// Returns the schema type with this protocol number.
    pub fn from_number(number: i32) -> Option<SchemaType> {
        let mut all = Self::NAMES.iter();
        all.find(|(kind, _)| *kind as i32 == number)
            .map(|(kind, _)| *kind)
    }

    /// Returns the schema type with this REST API name, such as `KEY_VALUE`.
    pub fn from_name(name: &str) -> Option<SchemaType> {
        // Plain bytes have no number of their own in the protocol.
        let name = if name == "BYTES" { "NONE" } else { name };
        let mut all = Self::NAMES.iter();
        all.find(|(_, own)| *own == name).map(|(kind, _)| *kind)
    }

    /// Returns the type's name in the REST API.
    pub fn name(self) -> &'static str {
        let mut all = Self::NAMES.iter();
        all.find(|(kind, _)| *kind == self)
            .map_or("NONE", |(_, name)| name)
    }
}

/// A schema as a client or a REST call gives it.
#[derive(Clone, Eq, PartialEq, Debug)]
pub struct Schema {
    /// The schema's type.
    pub kind: SchemaType,
    /// The schema's definition; empty for primitive types.
    pub data: Bytes,
    /// Properties that the client stores with the schema.
    pub properties: Vec<(String, String)>,
}

impl Schema {
    /// Converts a schema of the protocol; its bytes are copied out of the frame.
    ///
    /// # Errors
    /// An unknown type, or a schema larger than [`MAX_SCHEMA`].
    pub fn from_wire(schema: &proto::Schema) -> Result<Schema, SchemaError> {
        let kind = SchemaType::from_number(schema.r#type).ok_or_else(|| {
            SchemaError::Invalid(format!("Unknown schema type {}", schema.r#type))
        })?;
        let properties = schema.properties.iter();
        let schema = Schema {
            kind,
            data: Bytes::copy_from_slice(&schema.schema_data),
            properties: properties
                .map(|p| (p.key.clone(), p.value.clone()))
                .collect(),
        };
        if schema.size() > MAX_SCHEMA {
            return Err(SchemaError::Invalid(format!(
                "The schema takes {} bytes, more than the {MAX_SCHEMA} allowed",
                schema.size()
            )));
        }
        Ok(schema)
    }

    /// The schema as GET_SCHEMA returns it.
    pub fn to_wire(&self, id: &SchemaId) -> proto::Schema {
        proto::Schema {
            name: id.as_str().to_owned(),
            schema_data: self.data.clone(),
            r#type: self.kind as i32,
            properties: self
                .properties
                .iter()
                .map(|(key, value)| proto::KeyValue {
                    key: key.clone(),
                    value: value.clone(),
                })
                .collect(),
        }
    }

    /// A schema of the admin API, where the definition is text.
    ///
    /// # Errors
    /// [`SchemaError::Invalid`] for a `KEY_VALUE` definition that is not a JSON object with a key and a value.
    pub fn from_text(
        kind: SchemaType,
        text: &str,
        properties: Vec<(String, String)>,
    ) -> Result<Schema, SchemaError> {
        let data = match kind {
            SchemaType::KeyValue => key_value::from_text(text)?,
            _ => Bytes::copy_from_slice(text.as_bytes()),
        };
        Ok(Schema {
            kind,
            data,
            properties,
        })
    }

    /// The definition as the admin API shows it.
    ///
    /// # Errors
    /// [`SchemaError::Invalid`] for a `KEY_VALUE` schema that is not valid.
    pub fn to_text(&self) -> Result<String, SchemaError> {
        match self.kind {
            SchemaType::KeyValue => key_value::to_text(self),
            _ => Ok(String::from_utf8_lossy(&self.data).into_owned()),
        }
    }

    /// Returns the value of a property.
    pub fn property(&self, name: &str) -> Option<&str> {
        let found = self.properties.iter().find(|(key, _)| key == name);
        found.map(|(_, value)| value.as_str())
    }

    /// Returns the two halves of a `KEY_VALUE` schema.
    ///
    /// # Errors
    /// [`SchemaError::Invalid`] if the definition is cut off, or a half has an unknown type.
    pub fn key_and_value(&self) -> Result<(Schema, Schema), SchemaError> {
        key_value::split(self)
    }

    /// Returns the encoded `FileDescriptorSet` of a `PROTOBUF_NATIVE` schema, and the full name of
    /// its root message.
    ///
    /// # Errors
    /// A text for the user that says what is missing or wrong.
    pub fn protobuf_descriptors(&self) -> Result<(Vec<u8>, String), String> {
        native::Definition::parse(&self.data).map(|it| (it.set, it.message))
    }

    /// Returns the schema's approximate size in memory, in bytes, including a fixed overhead per
    /// property.
    pub fn size(&self) -> usize {
        let properties = self.properties.iter();
        let properties = properties.map(|pair| pair.0.len() + pair.1.len() + size_of_val(pair));
        self.data.len() + properties.sum::<usize>()
    }

    /// Returns the approximate temporary memory needed to parse and check the schema, in bytes.
    pub fn parsed_size(&self) -> u64 {
        self.size() as u64 + vela_base::json_tree(&self.data)
    }

    /// Checks that the definition is valid for its type.
    ///
    /// # Errors
    /// [`SchemaError::Invalid`] with the reason.
    pub fn validate(&self) -> Result<(), SchemaError> {
        check::validate_within(self, true, 0)
    }

    /// Checks that this schema is compatible with the earlier version `old`, regardless of other
    /// versions.
    ///
    /// # Errors
    ///
    /// [`SchemaError::Incompatible`] with the reason.
    pub fn check(&self, old: &Schema, strategy: Strategy) -> Result<(), SchemaError> {
        let mut comparison = avro::SchemaComparisonBudget::STRICT;
        check::LazilyParsedSchema::new(self).follows(old, strategy, &mut comparison)
    }
}

/// Why a schema is refused. The protocol has one code for all, `IncompatibleSchema`; REST distinguishes them.
#[derive(Debug, Clone, Eq, PartialEq, thiserror::Error)]
pub enum SchemaError {
    /// The definition is invalid for its type (REST: 422).
    #[error("{0}")]
    Invalid(String),
    /// The schema is incompatible with earlier versions (REST: 409).
    #[error("{0}")]
    Incompatible(String),
    /// The topic's schema has too many versions, or too large ones.
    #[error("{0}")]
    TooMany(String),
}

/// A version as the protocol has it: 8 bytes, big-endian.
pub fn version_bytes(version: u64) -> Bytes {
    Bytes::copy_from_slice(&version.to_be_bytes())
}

/// Reads a version: 8 bytes or more, of which the first 8 count (clients before 2.4 send 64). `None` for fewer.
pub fn read_version(bytes: &[u8]) -> Option<u64> {
    bytes
        .first_chunk::<8>()
        .map(|first| u64::from_be_bytes(*first))
}
