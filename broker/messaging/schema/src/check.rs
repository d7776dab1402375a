//! Validation of schemas, and compatibility with earlier versions. The rules by type are those of Apache Pulsar
//! (documentation, "Schema compatibility").

use std::cell::OnceCell;

use serde_json::Value;

use super::avro::{AvroError, ParsedAvroSchema, SchemaComparisonBudget, can_read_within};
use super::key_value::split;
use super::{Schema, SchemaError, SchemaType, Strategy, native};

/// The deepest nesting of key-value schemas.
const MAX_NESTING: usize = 4;

fn invalid<T>(text: String) -> Result<T, SchemaError> {
    Err(SchemaError::Invalid(text))
}

/// Whether the type's definition is an Avro schema.
pub(super) fn is_avro(kind: SchemaType) -> bool {
    matches!(
        kind,
        SchemaType::Avro | SchemaType::Json | SchemaType::Protobuf
    )
}

/// Returns whether a schema is valid, ignoring [violations](ParsedAvroSchema::violation) of the stricter rules
/// of Avro's Java parser.
pub(super) fn is_readable(schema: &Schema) -> bool {
    validate_within(schema, false, 0).is_ok()
}

pub(super) fn validate_within(
    schema: &Schema,
    strict: bool,
    depth: usize,
) -> Result<(), SchemaError> {
    let (kind, data) = (schema.kind, &schema.data);
    let parse = || {
        let avro = ParsedAvroSchema::parse(data)?;
        match avro.violation() {
            Some(violation) if strict => Err(violation.clone()),
            _ => Ok(avro),
        }
    };
    match kind {
        SchemaType::Avro | SchemaType::Json | SchemaType::Protobuf => match parse() {
            Ok(avro) if kind == SchemaType::Avro && avro.is_union() => {
                invalid("An AVRO schema that is a union is not supported".into())
            }
            Ok(_) => Ok(()),
            Err(_) if kind == SchemaType::Json && is_old_json(data) => Ok(()),
            Err(error) => invalid(format!(
                "Invalid definition of a schema of type {}: {error}",
                kind.name()
            )),
        },
        SchemaType::ProtobufNative => native::root(data).map(drop).or_else(|error| {
            invalid(format!(
                "Invalid definition of a PROTOBUF_NATIVE schema: {error}"
            ))
        }),
        SchemaType::KeyValue => {
            if depth >= MAX_NESTING {
                return invalid(format!(
                    "KEY_VALUE schemas are nested deeper than {MAX_NESTING} levels"
                ));
            }
            let (key, value) = split(schema)?;
            validate_within(&key, strict, depth + 1)?;
            validate_within(&value, strict, depth + 1)
        }
        SchemaType::None | SchemaType::External => Ok(()),
        SchemaType::AutoConsume => invalid(format!(
            "Schema {} is a client-side schema type",
            kind.name()
        )),
        _ if data.is_empty() => Ok(()),
        // The Python client sends `null` as the definition of a STRING schema.
        SchemaType::String if data == "null" => Ok(()),
        _ => invalid(format!(
            "A schema of type {} has no definition, but this one has {} bytes",
            kind.name(),
            data.len()
        )),
    }
}

/// Clients before 2.1 define JSON schemas by a JSON Schema document instead of an Avro schema.
fn is_old_json(data: &[u8]) -> bool {
    let document: Result<Value, _> = serde_json::from_slice(data);
    document.is_ok_and(|document| document.get("type").and_then(Value::as_str) == Some("object"))
}

/// A new schema that is compared with many stored versions, and is parsed only once.
pub(super) struct LazilyParsedSchema<'a> {
    schema: &'a Schema,
    avro: OnceCell<Result<ParsedAvroSchema, AvroError>>,
    canonical: OnceCell<String>,
}

impl<'a> LazilyParsedSchema<'a> {
    pub(super) fn new(schema: &'a Schema) -> Self {
        LazilyParsedSchema {
            schema,
            avro: OnceCell::new(),
            canonical: OnceCell::new(),
        }
    }

    /// Returns the parsed Avro schema, or `None` if this schema type has no Avro definition.
    fn avro(&self) -> Option<&Result<ParsedAvroSchema, AvroError>> {
        let parse = || ParsedAvroSchema::parse(&self.schema.data);
        is_avro(self.schema.kind).then(|| self.avro.get_or_init(parse))
    }

    /// Returns whether `old` is the same schema version. Avro definitions are compared by canonical
    /// form, and other definitions by their bytes. Properties are ignored.
    pub(super) fn same(&self, old: &Schema) -> bool {
        if old.kind != self.schema.kind {
            return false;
        }
        if old.data == self.schema.data {
            return true;
        }
        let Some(canonical) = self.canonical() else {
            return false;
        };
        ParsedAvroSchema::parse(&old.data).is_ok_and(|old| old.canonical() == *canonical)
    }

    /// The canonical form of an Avro definition.
    fn canonical(&self) -> Option<&String> {
        let avro = self.avro()?.as_ref().ok()?;
        Some(self.canonical.get_or_init(|| avro.canonical()))
    }

    /// The fingerprint of an Avro definition: CRC-64-AVRO of the canonical form (Avro specification, "Schema
    /// Fingerprints").
    pub(super) fn fingerprint(&self) -> Option<u64> {
        self.canonical().map(|text| crc64(text.as_bytes()))
    }

    /// Checks that the schema is compatible with the earlier version `old`.
    ///
    /// # Errors
    ///
    /// [`SchemaError::Incompatible`] with the reason.
    pub(super) fn follows(
        &self,
        old: &Schema,
        strategy: Strategy,
        comparison: &mut SchemaComparisonBudget,
    ) -> Result<(), SchemaError> {
        compatible_within(old, self.schema, self.avro(), strategy, 0, comparison)
    }
}

fn crc64(bytes: &[u8]) -> u64 {
    const EMPTY: u64 = 0xc15d_213a_a4d7_a795;
    bytes.iter().fold(EMPTY, |crc, byte| {
        (0..8).fold(crc ^ u64::from(*byte), |crc, _| {
            (crc >> 1) ^ (EMPTY & (crc & 1).wrapping_neg())
        })
    })
}

fn compatible_within(
    old: &Schema,
    new: &Schema,
    parsed: Option<&Result<ParsedAvroSchema, AvroError>>,
    strategy: Strategy,
    depth: usize,
    comparison: &mut SchemaComparisonBudget,
) -> Result<(), SchemaError> {
    if strategy == Strategy::AlwaysCompatible {
        return Ok(());
    }
    let refuse = |text: String| Err(SchemaError::Incompatible(text));
    if old.kind != new.kind {
        return refuse(format!(
            "Incompatible schema: exists schema type {}, new schema type {}",
            old.kind.name(),
            new.kind.name()
        ));
    }
    if strategy == Strategy::AlwaysIncompatible {
        return refuse("Schema compatibility strategy is ALWAYS_INCOMPATIBLE".into());
    }
    match new.kind {
        SchemaType::Avro | SchemaType::Json => match parsed {
            Some(parsed) => avro(old, new, parsed, strategy, comparison),
            None => avro(
                old,
                new,
                &ParsedAvroSchema::parse(&new.data),
                strategy,
                comparison,
            ),
        },
        SchemaType::ProtobufNative => match (native::root(&old.data), native::root(&new.data)) {
            (Ok(old), Ok(new)) if old == new => Ok(()),
            (Ok(old), Ok(new)) => refuse(format!(
                "Incompatible schema: the root message is {old} and may not become {new}, strategy {}",
                strategy.name()
            )),
            (Err(error), _) | (_, Err(error)) => {
                refuse(format!("A PROTOBUF_NATIVE schema cannot be read: {error}"))
            }
        },
        SchemaType::KeyValue if depth < MAX_NESTING => {
            let (old_key, old_value) = split(old)?;
            let (new_key, new_value) = split(new)?;
            let parts = [("key", old_key, new_key), ("value", old_value, new_value)];
            parts.iter().try_for_each(|(part, old, new)| {
                match compatible_within(old, new, None, strategy, depth + 1, comparison) {
                    Err(SchemaError::Incompatible(reason)) => {
                        refuse(format!("In the {part} of the KEY_VALUE schema: {reason}"))
                    }
                    outcome => outcome,
                }
            })
        }
        _ => Ok(()),
    }
}

fn avro(
    old: &Schema,
    new: &Schema,
    parsed: &Result<ParsedAvroSchema, AvroError>,
    strategy: Strategy,
    comparison: &mut SchemaComparisonBudget,
) -> Result<(), SchemaError> {
    let refuse = |text: String| Err(SchemaError::Incompatible(text));
    let was = ParsedAvroSchema::parse(&old.data);
    let (was, is) = match (&was, parsed) {
        (Ok(was), Ok(is)) => (was, is),
        (Err(error), _) | (_, Err(error)) => {
            // A JSON schema may change between the old kind of definition (a JSON Schema document)
            // and the new kind (Avro). Two old definitions must name the same class.
            let (was, is) = (old_json_id(&old.data), old_json_id(&new.data));
            return match (is_old_json(&old.data), is_old_json(&new.data)) {
                _ if new.kind != SchemaType::Json => {
                    refuse(format!("An AVRO schema cannot be read: {error}"))
                }
                (true, true) if was != is => refuse(format!(
                    "Incompatible schema: the JSON schema's id is {was:?} and may not become {is:?}"
                )),
                _ => Ok(()),
            };
        }
    };
    let failed = |reader: &str, writer: &str, error| {
        refuse(format!(
            "Error during schema compatibility check with strategy {}: the {reader} schema cannot read data of the {writer} one: {error}. \
             Existing schema: {}. New schema: {}",
            strategy.name(),
            beginning(&old.data),
            beginning(&new.data),
        ))
    };
    if strategy.new_reads_old()
        && let Err(error) = can_read_within(was, is, comparison)
    {
        return failed("new", "existing", error);
    }
    if strategy.old_reads_new()
        && let Err(error) = can_read_within(is, was, comparison)
    {
        return failed("existing", "new", error);
    }
    Ok(())
}

fn old_json_id(data: &[u8]) -> Option<String> {
    let document: Value = serde_json::from_slice(data).ok()?;
    Some(document.get("id")?.as_str()?.to_owned())
}

/// A definition, shortened for an error text.
fn beginning(data: &[u8]) -> String {
    const LONGEST: usize = 1000;
    let text = String::from_utf8_lossy(data.get(..LONGEST.min(data.len())).unwrap_or_default());
    if data.len() > LONGEST {
        format!("{text}...")
    } else {
        text.into_owned()
    }
}

#[cfg(test)]
fn same(old: &Schema, new: &Schema) -> bool {
    LazilyParsedSchema::new(new).same(old)
}

#[cfg(test)]
#[path = "check_tests.rs"]
mod tests;
