//! Avro schemas: parsing, equality, and whether data written with one can be read with another (Avro specification,
//! "Schema Resolution").

mod defaults;
mod encode;
mod parse;
mod plain;
mod resolve;
mod strict;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

#[cfg(test)]
pub use self::resolve::can_read;
pub use self::resolve::{SchemaComparisonBudget, can_read_within};

/// Maximum number of types in one schema, counting named types and each use of an unnamed type.
pub(super) const MAX_NODES: usize = 20_000;
/// Maximum length of a name including its namespace, in bytes.
const MAX_NAME: usize = 4096;
/// Maximum total length of all full names in one schema, in bytes.
const MAX_NAMES: usize = 8 << 20;

/// Why a text is not an Avro schema, or two schemas are incompatible.
#[derive(Debug, Clone, Eq, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct AvroError(pub(super) String);

/// An Avro schema. Types are numbered, so that a type may contain itself.
#[derive(Debug, Clone)]
pub struct ParsedAvroSchema {
    nodes: Vec<AvroTypeNode>,
    root: usize,
    /// The first reason for which Avro's Java parser refuses the definition.
    violation: Option<AvroError>,
}

#[derive(Debug, Clone)]
struct AvroTypeNode {
    kind: AvroTypeKind,
    /// Attributes that have no meaning in Avro itself, and logical types.
    properties: Map<String, Value>,
}

/// A type of a schema. It refers to other types by their numbers.
#[derive(Debug, Clone, Eq, PartialEq)]
#[allow(missing_docs)] // The names of the specification.
pub enum AvroTypeKind {
    Null,
    Boolean,
    Int,
    Long,
    Float,
    Double,
    Bytes,
    String,
    Array(usize),
    Map(usize),
    Union(Vec<usize>),
    Record {
        name: String,
        aliases: Vec<String>,
        fields: Vec<AvroField>,
    },
    Enum {
        name: String,
        aliases: Vec<String>,
        symbols: Vec<String>,
    },
    Fixed {
        name: String,
        aliases: Vec<String>,
        size: u64,
    },
}

/// A field of a record.
#[derive(Debug, Clone, Eq, PartialEq)]
pub struct AvroField {
    /// The field's name.
    pub name: String,
    aliases: Vec<String>,
    /// The number of the field's type.
    pub schema: usize,
    /// The value for a reader whose writer lacks the field.
    pub default: Option<Value>,
    order: String,
    properties: Map<String, Value>,
}

impl ParsedAvroSchema {
    /// Parses a schema definition. Also accepts unambiguous definitions that [Avro's Java parser
    /// rejects](ParsedAvroSchema::violation), because stored schemas may be of that kind.
    ///
    /// # Errors
    ///
    /// The text is not JSON or not an Avro definition: unknown types, missing attributes, names
    /// with two different definitions or none, a union in a union, or more than 20,000 types.
    pub fn parse(text: &[u8]) -> Result<ParsedAvroSchema, AvroError> {
        parse::parse(text)
    }

    /// Returns the reason why Avro's Java parser would reject this otherwise unambiguous
    /// definition, if any. Java clients cannot use such a schema.
    pub fn violation(&self) -> Option<&AvroError> {
        self.violation.as_ref()
    }

    /// Whether the root type is a union, which a topic's messages must not be.
    pub fn is_union(&self) -> bool {
        matches!(self.kind(self.root), AvroTypeKind::Union(_))
    }

    /// Returns the number of the outermost type.
    pub fn root(&self) -> usize {
        self.root
    }

    /// Returns an attribute of a type that has no meaning in Avro's encoding, such as `logicalType`.
    pub fn property(&self, node: usize, name: &str) -> Option<&Value> {
        self.nodes.get(node)?.properties.get(name)
    }

    /// Returns the type with this number.
    pub fn kind(&self, node: usize) -> &AvroTypeKind {
        // The type indexes come from the parser, and are in range.
        self.nodes
            .get(node)
            .map_or(&AvroTypeKind::Null, |node| &node.kind)
    }

    /// The canonical form: equal for schemas that Avro considers equal. Documentation and aliases are left out.
    ///
    /// With forward references, types may nest far deeper than the text does, so this uses a work list and no
    /// recursion.
    pub fn canonical(&self) -> String {
        let mut text = String::new();
        let mut defined = BTreeSet::new();
        let mut left = vec![AvroCanonicalFormPart::Node(self.root)];
        while let Some(part) = left.pop() {
            let (node, properties) = match part {
                AvroCanonicalFormPart::Text(part) => {
                    text.push_str(part);
                    continue;
                }
                AvroCanonicalFormPart::Field(field) => {
                    let default = field.default.as_ref().map(|default| json!([default]));
                    let about = json!([field.name, default, field.order, field.properties]);
                    text.push_str(&about.to_string());
                    continue;
                }
                AvroCanonicalFormPart::Properties(properties) => {
                    text.push_str(&json!(properties).to_string());
                    continue;
                }
                AvroCanonicalFormPart::Node(node) => match self.nodes.get(node) {
                    Some(AvroTypeNode { kind, properties }) => ((node, kind), properties),
                    None => continue,
                },
            };
            let (node, kind) = node;
            if let AvroTypeKind::Record { name, .. }
            | AvroTypeKind::Enum { name, .. }
            | AvroTypeKind::Fixed { name, .. } = kind
                && !defined.insert(node)
            {
                text.push_str(&json!(name).to_string());
                continue;
            }
            let first = left.len();
            kind.write(properties, &mut text, &mut left);
            if let Some(new) = left.get_mut(first..) {
                new.reverse();
            }
        }
        text
    }
}

/// A part of a canonical form that is yet to be written.
enum AvroCanonicalFormPart<'a> {
    Text(&'static str),
    Field(&'a AvroField),
    Properties(&'a Map<String, Value>),
    Node(usize),
}

impl AvroTypeKind {
    /// Begins the canonical form of a type in `text`, and adds its other parts to `left` in the order of writing.
    fn write<'a>(
        &'a self,
        properties: &'a Map<String, Value>,
        text: &mut String,
        left: &mut Vec<AvroCanonicalFormPart<'a>>,
    ) {
        match self {
            AvroTypeKind::Union(branches) => {
                left.push(AvroCanonicalFormPart::Text("["));
                for branch in branches {
                    left.extend([
                        AvroCanonicalFormPart::Node(*branch),
                        AvroCanonicalFormPart::Text(","),
                    ]);
                }
                left.push(AvroCanonicalFormPart::Text("]"));
            }
            AvroTypeKind::Array(inner) | AvroTypeKind::Map(inner) => {
                left.extend([
                    AvroCanonicalFormPart::Text("{"),
                    AvroCanonicalFormPart::Text(self.name()),
                    AvroCanonicalFormPart::Text(" "),
                    AvroCanonicalFormPart::Node(*inner),
                    AvroCanonicalFormPart::Properties(properties),
                    AvroCanonicalFormPart::Text("}"),
                ]);
            }
            AvroTypeKind::Record { name, fields, .. } => {
                text.push_str(&json!({"record": name}).to_string());
                left.push(AvroCanonicalFormPart::Text("{"));
                for field in fields {
                    left.extend([
                        AvroCanonicalFormPart::Field(field),
                        AvroCanonicalFormPart::Text(":"),
                        AvroCanonicalFormPart::Node(field.schema),
                    ]);
                }
                left.extend([
                    AvroCanonicalFormPart::Properties(properties),
                    AvroCanonicalFormPart::Text("}"),
                ]);
            }
            AvroTypeKind::Enum { name, symbols, .. } => {
                text.push_str(&json!({"enum": name, "symbols": symbols}).to_string());
                left.push(AvroCanonicalFormPart::Properties(properties));
            }
            AvroTypeKind::Fixed { name, size, .. } => {
                text.push_str(&json!({"fixed": name, "size": size}).to_string());
                left.push(AvroCanonicalFormPart::Properties(properties));
            }
            primitive => left.extend([
                AvroCanonicalFormPart::Text("{"),
                AvroCanonicalFormPart::Text(primitive.name()),
                AvroCanonicalFormPart::Properties(properties),
                AvroCanonicalFormPart::Text("}"),
            ]),
        }
    }

    /// The type's name in a definition.
    fn name(&self) -> &'static str {
        match self {
            AvroTypeKind::Null => "null",
            AvroTypeKind::Boolean => "boolean",
            AvroTypeKind::Int => "int",
            AvroTypeKind::Long => "long",
            AvroTypeKind::Float => "float",
            AvroTypeKind::Double => "double",
            AvroTypeKind::Bytes => "bytes",
            AvroTypeKind::String => "string",
            AvroTypeKind::Array(_) => "array",
            AvroTypeKind::Map(_) => "map",
            AvroTypeKind::Union(_) => "union",
            AvroTypeKind::Record { .. } => "record",
            AvroTypeKind::Enum { .. } => "enum",
            AvroTypeKind::Fixed { .. } => "fixed",
        }
    }

    /// The name of the type as a branch of a union.
    pub fn label(&self) -> &str {
        self.full_name().unwrap_or(self.name())
    }

    /// The name of a record, an enum or a fixed, with its namespace.
    fn full_name(&self) -> Option<&str> {
        match self {
            AvroTypeKind::Record { name, .. }
            | AvroTypeKind::Enum { name, .. }
            | AvroTypeKind::Fixed { name, .. } => Some(name),
            _ => None,
        }
    }

    fn primitive(name: &str) -> Option<AvroTypeKind> {
        Some(match name {
            "null" => AvroTypeKind::Null,
            "boolean" => AvroTypeKind::Boolean,
            "int" => AvroTypeKind::Int,
            "long" => AvroTypeKind::Long,
            "float" => AvroTypeKind::Float,
            "double" => AvroTypeKind::Double,
            "bytes" => AvroTypeKind::Bytes,
            "string" => AvroTypeKind::String,
            _ => return None,
        })
    }
}
