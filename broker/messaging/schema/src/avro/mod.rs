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
pub use self::resolve::{Comparison, can_read_within};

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
pub struct Avro {
    nodes: Vec<Node>,
    root: usize,
    /// The first reason for which Avro's Java parser refuses the definition.
    violation: Option<AvroError>,
}

#[derive(Debug, Clone)]
struct Node {
    kind: Kind,
    /// Attributes that have no meaning in Avro itself, and logical types.
    properties: Map<String, Value>,
}

#[derive(Debug, Clone, Eq, PartialEq)]
enum Kind {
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
        fields: Vec<Field>,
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

#[derive(Debug, Clone, Eq, PartialEq)]
struct Field {
    name: String,
    aliases: Vec<String>,
    schema: usize,
    default: Option<Value>,
    order: String,
    properties: Map<String, Value>,
}

impl Avro {
    /// Parses a schema definition. Accepts definitions with a [violation](Avro::violation), which
    /// stored schemas may have.
    ///
    /// # Errors
    /// The text is not JSON or not an Avro definition: unknown types, missing attributes, names
    /// with two different definitions or none, a union in a union, or more than 20,000 types.
    pub fn parse(text: &[u8]) -> Result<Avro, AvroError> {
        parse::parse(text)
    }

    /// Returns the reason why Avro's Java parser would reject this otherwise unambiguous
    /// definition, if any. Java clients cannot use such a schema.
    pub fn violation(&self) -> Option<&AvroError> {
        self.violation.as_ref()
    }

    /// Whether the root type is a union, which a topic's messages must not be.
    pub fn is_union(&self) -> bool {
        matches!(self.kind(self.root), Kind::Union(_))
    }

    fn kind(&self, node: usize) -> &Kind {
        // The indexes come from the parser, and are in range.
        self.nodes.get(node).map_or(&Kind::Null, |node| &node.kind)
    }

    /// The canonical form: equal for schemas that Avro considers equal. Documentation and aliases are left out.
    ///
    /// With forward references, types may nest far deeper than the text does, so this uses a work list and no
    /// recursion.
    pub fn canonical(&self) -> String {
        let mut text = String::new();
        let mut defined = BTreeSet::new();
        let mut left = vec![Part::Node(self.root)];
        while let Some(part) = left.pop() {
            let (node, properties) = match part {
                Part::Text(part) => {
                    text.push_str(part);
                    continue;
                }
                Part::Field(field) => {
                    let default = field.default.as_ref().map(|default| json!([default]));
                    let about = json!([field.name, default, field.order, field.properties]);
                    text.push_str(&about.to_string());
                    continue;
                }
                Part::Properties(properties) => {
                    text.push_str(&json!(properties).to_string());
                    continue;
                }
                Part::Node(node) => match self.nodes.get(node) {
                    Some(Node { kind, properties }) => ((node, kind), properties),
                    None => continue,
                },
            };
            let (node, kind) = node;
            if let Kind::Record { name, .. } | Kind::Enum { name, .. } | Kind::Fixed { name, .. } =
                kind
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
enum Part<'a> {
    Text(&'static str),
    Field(&'a Field),
    Properties(&'a Map<String, Value>),
    Node(usize),
}

impl Kind {
    /// Begins the canonical form of a type in `text`, and adds its other parts to `left` in the order of writing.
    fn write<'a>(
        &'a self,
        properties: &'a Map<String, Value>,
        text: &mut String,
        left: &mut Vec<Part<'a>>,
    ) {
        match self {
            Kind::Union(branches) => {
                left.push(Part::Text("["));
                for branch in branches {
                    left.extend([Part::Node(*branch), Part::Text(",")]);
                }
                left.push(Part::Text("]"));
            }
            Kind::Array(inner) | Kind::Map(inner) => {
                left.extend([
                    Part::Text("{"),
                    Part::Text(self.name()),
                    Part::Text(" "),
                    Part::Node(*inner),
                    Part::Properties(properties),
                    Part::Text("}"),
                ]);
            }
            Kind::Record { name, fields, .. } => {
                text.push_str(&json!({"record": name}).to_string());
                left.push(Part::Text("{"));
                for field in fields {
                    left.extend([
                        Part::Field(field),
                        Part::Text(":"),
                        Part::Node(field.schema),
                    ]);
                }
                left.extend([Part::Properties(properties), Part::Text("}")]);
            }
            Kind::Enum { name, symbols, .. } => {
                text.push_str(&json!({"enum": name, "symbols": symbols}).to_string());
                left.push(Part::Properties(properties));
            }
            Kind::Fixed { name, size, .. } => {
                text.push_str(&json!({"fixed": name, "size": size}).to_string());
                left.push(Part::Properties(properties));
            }
            primitive => left.extend([
                Part::Text("{"),
                Part::Text(primitive.name()),
                Part::Properties(properties),
                Part::Text("}"),
            ]),
        }
    }

    /// The type's name in a definition.
    fn name(&self) -> &'static str {
        match self {
            Kind::Null => "null",
            Kind::Boolean => "boolean",
            Kind::Int => "int",
            Kind::Long => "long",
            Kind::Float => "float",
            Kind::Double => "double",
            Kind::Bytes => "bytes",
            Kind::String => "string",
            Kind::Array(_) => "array",
            Kind::Map(_) => "map",
            Kind::Union(_) => "union",
            Kind::Record { .. } => "record",
            Kind::Enum { .. } => "enum",
            Kind::Fixed { .. } => "fixed",
        }
    }

    /// The name of a record, an enum or a fixed, with its namespace.
    fn full_name(&self) -> Option<&str> {
        match self {
            Kind::Record { name, .. } | Kind::Enum { name, .. } | Kind::Fixed { name, .. } => {
                Some(name)
            }
            _ => None,
        }
    }

    fn primitive(name: &str) -> Option<Kind> {
        Some(match name {
            "null" => Kind::Null,
            "boolean" => Kind::Boolean,
            "int" => Kind::Int,
            "long" => Kind::Long,
            "float" => Kind::Float,
            "double" => Kind::Double,
            "bytes" => Kind::Bytes,
            "string" => Kind::String,
            _ => return None,
        })
    }
}
