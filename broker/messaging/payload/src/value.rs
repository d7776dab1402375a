//! The schema of one value: a whole payload, or one half of a key-value pair.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8};
use vela_schema::avro::ParsedAvroSchema;
use vela_schema::{Schema, SchemaType};

use crate::budget::Budget;
use crate::fields::FieldList;
use crate::primitive::{self, parsed};
use crate::protobuf::ProtobufSchema;
use crate::{Notation, avro, json};

pub(crate) struct ValueSchema {
    pub(crate) kind: SchemaType,
    definition: Definition,
}

enum Definition {
    None,
    Charset(&'static Encoding),
    Avro(ParsedAvroSchema),
    Protobuf(ProtobufSchema),
}

impl Default for ValueSchema {
    fn default() -> Self {
        Self {
            kind: SchemaType::None,
            definition: Definition::None,
        }
    }
}

impl ValueSchema {
    pub(crate) fn parse(schema: &Schema, budget: &mut Budget<'_>) -> Result<Self, String> {
        budget.spend(schema.parsed_size() as usize)?;
        let avro = || ParsedAvroSchema::parse(&schema.data).map(Definition::Avro);
        let definition = match schema.kind {
            SchemaType::Avro => avro().map_err(|error| format!("Invalid Avro schema: {error}"))?,
            // Old clients describe JSON with JSON Schema instead of Avro.
            SchemaType::Json => avro().unwrap_or(Definition::None),
            SchemaType::Protobuf | SchemaType::ProtobufNative => {
                let protobuf = ProtobufSchema::parse(schema, budget);
                Definition::Protobuf(
                    protobuf.map_err(|it| format!("Invalid Protobuf schema: {it}"))?,
                )
            }
            SchemaType::String => {
                let name = schema.property("__charset").unwrap_or("UTF-8");
                let charset = Encoding::for_label(name.as_bytes());
                Definition::Charset(charset.ok_or(format!("The charset {name:.64} is not known"))?)
            }
            _ => Definition::None,
        };
        let kind = schema.kind;
        Ok(Self { kind, definition })
    }

    /// Returns the value's text, or `None` for bytes that are not text.
    pub(crate) fn decode<'a>(
        &self,
        bytes: &'a [u8],
        budget: &mut Budget<'_>,
        problem: &mut Option<String>,
    ) -> Result<Option<Cow<'a, str>>, String> {
        let utf8 = || str::from_utf8(bytes).map_err(|error| error.to_string());
        Ok(Some(match &self.definition {
            _ if self.kind == SchemaType::Json => utf8()?.into(),
            Definition::Charset(charset) if *charset == UTF_8 => utf8()?.into(),
            Definition::Charset(charset) => {
                budget.spend(3 * bytes.len())?;
                let (text, _, is_malformed) = charset.decode(bytes);
                if is_malformed {
                    return Err(format!("it is not text in {}", charset.name()));
                }
                text
            }
            Definition::Avro(schema) => avro::decode(schema, bytes, budget)?.into(),
            Definition::Protobuf(schema) => schema.decode(bytes, budget, problem)?.into(),
            Definition::None => return primitive::decode(self.kind, bytes),
        }))
    }

    pub(crate) fn encode(
        &self,
        text: &str,
        notation: Notation,
        budget: &mut Budget<'_>,
    ) -> Result<Vec<u8>, String> {
        let mut tree = || budget.spend_on_tree(text).and_then(|()| parsed(text));
        match (&self.definition, notation) {
            (Definition::Avro(schema), Notation::Shown) if self.kind == SchemaType::Json => {
                avro::check_json(schema, schema.root(), &tree()?, budget)?;
                json::compact(text)
            }
            _ if self.kind == SchemaType::Json => json::compact(text),
            (Definition::Avro(schema), Notation::Shown) => avro::encode(schema, &tree()?, budget),
            (Definition::Avro(schema), Notation::Rest) => {
                schema.encode(&tree()?).map_err(|error| error.to_string())
            }
            (Definition::Protobuf(schema), _) => schema.encode(text, budget),
            (Definition::Charset(charset), _) => match charset.encode(text) {
                (bytes, used, false) if used == *charset => Ok(bytes.into()),
                _ => Err(format!("the text cannot be written in {}", charset.name())),
            },
            (Definition::None, _) => primitive::encode(self.kind, text),
        }
    }

    pub(crate) fn sample(&self) -> Option<String> {
        match &self.definition {
            Definition::Avro(schema) => avro::sample(schema, self.kind == SchemaType::Avro),
            Definition::Protobuf(schema) => schema.sample(),
            Definition::None | Definition::Charset(_) => None,
        }
    }

    pub(crate) fn list_fields(&self, path: &str, list: &mut FieldList) -> Option<()> {
        match &self.definition {
            Definition::Avro(schema) => avro::list_fields(schema, path, list),
            Definition::Protobuf(schema) => schema.list_fields(path, list),
            Definition::None | Definition::Charset(_) => Some(()),
        }
    }
}
