//! Describes an Avro schema by its fields, and by a sample value.

use std::collections::BTreeSet;

use serde_json::Value;
use vela_schema::avro::{AvroTypeKind, ParsedAvroSchema};

use super::is_labelled;
use super::logical::{LogicalType, decimal_text};
use crate::budget::DEPTH_MAX;
use crate::fields::{Field, FieldList, path_of};

/// Maximum length of a sample, in bytes. A schema with a longer sample has none.
const SAMPLE_BYTES_MAX: usize = 64 << 10;

pub(crate) fn list_fields(
    schema: &ParsedAvroSchema,
    path: &str,
    list: &mut FieldList,
) -> Option<()> {
    list_within(schema, schema.root(), path, &mut Vec::new(), list)
}

/// Lists the fields below a type. `within` has the types around it, so that a recursive type is
/// listed once.
fn list_within(
    schema: &ParsedAvroSchema,
    node: usize,
    path: &str,
    within: &mut Vec<usize>,
    list: &mut FieldList,
) -> Option<()> {
    if within.contains(&node) {
        return Some(());
    }
    within.push(Some(node).filter(|_| within.len() < DEPTH_MAX)?);
    match schema.kind(node) {
        AvroTypeKind::Record { fields, .. } => {
            for field in fields {
                let (path, mut used) = (path_of(path, &field.name), BTreeSet::new());
                let kind = words(schema, field.schema, &mut used);
                let details = used
                    .into_iter()
                    .flat_map(|it| details(schema, it))
                    .collect();
                list.add(Field {
                    default: field.default.as_ref().map(Value::to_string),
                    details,
                    ..Field::new(path.clone(), kind)
                })?;
                list_within(schema, field.schema, &path, within, list)?;
            }
        }
        AvroTypeKind::Array(inner) | AvroTypeKind::Map(inner) => {
            list_within(schema, *inner, path, within, list)?;
        }
        AvroTypeKind::Union(branches) => {
            for branch in branches {
                let path = match is_labelled(schema, branches) {
                    true => path_of(path, schema.kind(*branch).label()),
                    false => path.into(),
                };
                list_within(schema, *branch, &path, within, list)?;
            }
        }
        _ => {}
    }
    within.pop().map(drop)
}

/// Names a type, and collects the types that it names. Unnamed types nest only as deeply as the
/// definition's text.
fn words(schema: &ParsedAvroSchema, node: usize, used: &mut BTreeSet<usize>) -> String {
    used.insert(node);
    let own = match schema.kind(node) {
        AvroTypeKind::Union(branches) => {
            Vec::from_iter(branches.iter().map(|it| words(schema, *it, used))).join(" or ")
        }
        kind @ (AvroTypeKind::Array(inner) | AvroTypeKind::Map(inner)) => {
            format!("{}<{}>", kind.label(), words(schema, *inner, used))
        }
        kind => format!("{:.200}", kind.label()),
    };
    match schema.property(node, "logicalType").and_then(Value::as_str) {
        Some(logical) => format!("{own} ({logical:.64})"),
        None => own,
    }
}

/// Returns what distinguishes a type besides its name.
fn details(schema: &ParsedAvroSchema, node: usize) -> impl Iterator<Item = String> {
    let own = match schema.kind(node) {
        AvroTypeKind::Enum { symbols, .. } => Some(format!("symbols {}", symbols.join(" "))),
        AvroTypeKind::Fixed { size, .. } => Some(format!("{size} bytes")),
        _ => None,
    };
    let number = |name| Some(format!("{name} {}", schema.property(node, name)?.as_u64()?));
    [own, number("precision"), number("scale")]
        .into_iter()
        .flatten()
}

/// Returns a value of the schema as JSON text. `is_avro` is false for a `JSON` schema, whose unions
/// name no branch and whose bytes are not hexadecimal.
pub(crate) fn sample(schema: &ParsedAvroSchema, is_avro: bool) -> Option<String> {
    let mut sampler = Sampler {
        schema,
        is_avro,
        within: Vec::new(),
        text: String::new(),
    };
    sampler.write(schema.root())?;
    Some(sampler.text)
}

struct Sampler<'a> {
    schema: &'a ParsedAvroSchema,
    is_avro: bool,
    within: Vec<usize>,
    text: String,
}

impl Sampler<'_> {
    fn write(&mut self, node: usize) -> Option<()> {
        if self.text.len() > SAMPLE_BYTES_MAX || self.within.len() >= DEPTH_MAX {
            return None;
        }
        self.within.push(node);
        let schema = self.schema;
        match schema.kind(node) {
            AvroTypeKind::Record { fields, .. } => {
                self.object(fields.iter().map(|it| (it.name.as_str(), it.schema)))?;
            }
            AvroTypeKind::Union(branches) => {
                let is_new = |it: &&usize| !self.within.contains(it);
                let mut new = branches.iter().filter(is_new).copied();
                match new.find(|it| *schema.kind(*it) != AvroTypeKind::Null) {
                    None => self.text.push_str("null"),
                    Some(branch) if self.is_avro && is_labelled(schema, branches) => {
                        self.object([(schema.kind(branch).label(), branch)].into_iter())?;
                    }
                    Some(branch) => self.write(branch)?,
                }
            }
            _ => {
                let value = self.simple(node)?.to_string();
                self.text.push_str(&value);
            }
        }
        self.within.pop().map(drop)
    }

    fn object<'b>(&mut self, members: impl Iterator<Item = (&'b str, usize)>) -> Option<()> {
        self.text.push('{');
        for (index, (name, node)) in members.enumerate() {
            let comma = if index > 0 { "," } else { "" };
            self.text += &format!("{comma}{}:", Value::from(name));
            self.write(node)?;
        }
        self.text.push('}');
        Some(())
    }

    fn simple(&self, node: usize) -> Option<Value> {
        let logical = LogicalType::of(self.schema, node).filter(|_| self.is_avro);
        let bytes = |size: u64| match logical {
            Some(LogicalType::Decimal(scale)) => decimal_text(&[0], scale),
            _ if !self.is_avro => Some(String::new()),
            _ => (size < SAMPLE_BYTES_MAX as u64)
                .then(|| format!("0x{}", "00".repeat(size as usize))),
        };
        Some(match self.schema.kind(node) {
            AvroTypeKind::Boolean => false.into(),
            AvroTypeKind::Int | AvroTypeKind::Long => {
                (logical.and_then(|it| it.number_text(0))).map_or(0.into(), Value::from)
            }
            AvroTypeKind::Float | AvroTypeKind::Double => 0.0.into(),
            AvroTypeKind::String => "".into(),
            AvroTypeKind::Bytes => bytes(0)?.into(),
            AvroTypeKind::Fixed { size, .. } => bytes(*size)?.into(),
            AvroTypeKind::Enum { symbols, .. } => symbols.first()?.as_str().into(),
            AvroTypeKind::Array(_) => Value::Array(Vec::new()),
            AvroTypeKind::Map(_) => Value::Object(Default::default()),
            _ => Value::Null,
        })
    }
}
