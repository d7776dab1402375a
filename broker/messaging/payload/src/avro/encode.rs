//! Reads values in the notation in which they are shown.

use serde_json::{Map, Value};
use vela_schema::avro::{AvroField, AvroTypeKind, ParsedAvroSchema};

use super::is_labelled;
use super::logical::{LogicalType, parse_decimal};
use crate::budget::{Budget, DEPTH_MAX, TOO_DEEP};

/// Estimated memory of a JSON value, and of the first member of an object, without their texts.
const VALUE_BYTES: usize = 96;
const OBJECT_BYTES: usize = 640;

pub(crate) fn encode(
    schema: &ParsedAvroSchema,
    value: &Value,
    budget: &mut Budget<'_>,
) -> Result<Vec<u8>, String> {
    let mut converter = Converter {
        schema,
        budget,
        is_default: false,
    };
    let standard = converter.convert(schema.root(), value, DEPTH_MAX)?;
    schema.encode(&standard).map_err(|error| error.to_string())
}

/// Converts to Avro's JSON encoding. It leaves a value of the wrong type to the encoder's check.
struct Converter<'a, 'b> {
    schema: &'a ParsedAvroSchema,
    budget: &'a mut Budget<'b>,
    /// Whether the value is a field's default, whose bytes are in Avro's notation already.
    is_default: bool,
}

/// Returns the steps that it takes to look for a value's place in a type.
fn width(schema: &ParsedAvroSchema, node: usize) -> usize {
    match schema.kind(node) {
        AvroTypeKind::Union(branches) => branches.iter().map(|it| 4 + width(schema, *it)).sum(),
        AvroTypeKind::Enum { symbols, .. } => symbols.len(),
        _ => 1,
    }
}

/// Returns the bytes of the texts and containers that a value has itself.
fn own_bytes(value: &Value) -> usize {
    match value {
        Value::String(text) => 3 * text.len(),
        Value::Object(members) => OBJECT_BYTES + members.keys().map(String::len).sum::<usize>(),
        _ => 0,
    }
}

impl Converter<'_, '_> {
    fn convert(&mut self, node: usize, value: &Value, depth: usize) -> Result<Value, String> {
        let (schema, depth) = (self.schema, depth.checked_sub(1).ok_or(TOO_DEEP)?);
        self.budget.work(width(schema, node))?;
        if !matches!(schema.kind(node), AvroTypeKind::Union(_)) {
            self.budget.spend(VALUE_BYTES + own_bytes(value))?;
        }
        Ok(match (schema.kind(node), value) {
            (AvroTypeKind::Float, _)
                if value.as_f64().is_some_and(|it| (it as f32).is_infinite()) =>
            {
                return Err("the number is too large for a float".into());
            }
            (AvroTypeKind::Bytes | AvroTypeKind::Fixed { .. }, _) if self.is_default => {
                value.clone()
            }
            (AvroTypeKind::Union(branches), _) => self.union(branches, value, depth)?,
            (AvroTypeKind::Record { fields, .. }, Value::Object(given)) => {
                self.record(fields, given, depth)?
            }
            (AvroTypeKind::Array(inner), Value::Array(items)) => {
                let items = items.iter().map(|it| self.convert(*inner, it, depth));
                items.collect::<Result<_, _>>()?
            }
            (AvroTypeKind::Map(inner), Value::Object(entries)) => {
                let entries = entries.iter();
                let entries = entries.map(|(key, it)| Ok((key, self.convert(*inner, it, depth)?)));
                entries.collect::<Result<_, String>>()?
            }
            (AvroTypeKind::Int | AvroTypeKind::Long, Value::String(text))
                if let Some(logical) = LogicalType::of(schema, node) =>
            {
                logical.parse_number(text)?.into()
            }
            (AvroTypeKind::Bytes, _) => self.bytes(node, value, 0)?,
            (AvroTypeKind::Fixed { size, .. }, _) => self.bytes(node, value, *size as usize)?,
            _ => value.clone(),
        })
    }

    fn record(
        &mut self,
        fields: &[AvroField],
        given: &Map<String, Value>,
        depth: usize,
    ) -> Result<Value, String> {
        let mut record = Map::new();
        for field in fields {
            let name = &field.name;
            let value = match given.get(name) {
                Some(value) => self.convert(field.schema, value, depth),
                None => {
                    let value = stand_in(self.schema, field)?;
                    self.budget.spend(name.len())?;
                    let outer = std::mem::replace(&mut self.is_default, true);
                    let value = self.convert(field.schema, value, depth);
                    self.is_default = outer;
                    value
                }
            };
            record.insert(name.clone(), value.map_err(|it| format!("{name}: {it}"))?);
        }
        match given.keys().find(|name| !record.contains_key(*name)) {
            Some(name) => Err(format!("there is no field {name:.200}")),
            None => Ok(record.into()),
        }
    }

    /// A value that does not name its branch gets the first that has its shape.
    fn union(&mut self, branches: &[usize], value: &Value, depth: usize) -> Result<Value, String> {
        let schema = self.schema;
        let label = |branch: usize| schema.kind(branch).label();
        let named = value.as_object().filter(|it| it.len() == 1);
        let named = named
            .and_then(|it| it.iter().next())
            .and_then(|(name, inner)| {
                Some((*branches.iter().find(|it| label(**it) == name)?, inner))
            });
        let fitting = branches.iter().find(|it| has_shape(schema, **it, value));
        let fitting = fitting.map(|it| (*it, value));
        let chosen = match is_labelled(schema, branches) {
            true => named.or(fitting),
            false => fitting.or(named),
        };
        let (branch, inner) = chosen.ok_or_else(|| expected(schema, branches))?;
        Ok(match self.convert(branch, inner, depth)? {
            Value::Null if label(branch) == "null" => Value::Null,
            inner => {
                self.budget.spend(OBJECT_BYTES + label(branch).len())?;
                Value::from_iter([(label(branch), inner)])
            }
        })
    }

    fn bytes(&self, node: usize, value: &Value, size: usize) -> Result<Value, String> {
        let digits = value.as_str().and_then(|it| it.strip_prefix("0x"));
        let bytes = match (digits, LogicalType::of(self.schema, node), value) {
            (Some(digits), ..) => hex::decode(digits).map_err(|error| error.to_string())?,
            (_, Some(LogicalType::Decimal(scale)), Value::String(text)) => {
                let precision = self
                    .schema
                    .property(node, "precision")
                    .and_then(Value::as_u64);
                parse_decimal(text, (precision, scale), size)?
            }
            (_, Some(LogicalType::Decimal(_)), _) => {
                return Err("write a decimal number as a string, as in \"12.50\"".into());
            }
            _ => return Ok(value.clone()),
        };
        Ok(String::from_iter(bytes.into_iter().map(char::from)).into())
    }
}

/// Returns the value of a field that was omitted: its default, or else null.
fn stand_in<'a>(schema: &ParsedAvroSchema, field: &'a AvroField) -> Result<&'a Value, String> {
    let null = || Some(&Value::Null).filter(|it| has_shape(schema, field.schema, it));
    let value = field.default.as_ref().or_else(null);
    value.ok_or_else(|| format!("the field {} is missing", field.name))
}

fn expected(schema: &ParsedAvroSchema, nodes: &[usize]) -> String {
    let labels = nodes.iter().take(8).map(|it| schema.kind(*it).label());
    format!(
        "expected a value of the type {}",
        Vec::from_iter(labels).join(" or ")
    )
}

/// Returns whether a value can be of a type, without looking at the values within it.
fn has_shape(schema: &ParsedAvroSchema, node: usize, value: &Value) -> bool {
    let is_logical_text = || value.is_string() && LogicalType::of(schema, node).is_some();
    match schema.kind(node) {
        AvroTypeKind::Null => value.is_null(),
        AvroTypeKind::Boolean => value.is_boolean(),
        AvroTypeKind::Int => {
            value.as_i64().is_some_and(|it| i32::try_from(it).is_ok()) || is_logical_text()
        }
        AvroTypeKind::Long => value.is_i64() || is_logical_text(),
        AvroTypeKind::Float | AvroTypeKind::Double => {
            value.is_number() || matches!(value.as_str(), Some("NaN" | "Infinity" | "-Infinity"))
        }
        AvroTypeKind::String | AvroTypeKind::Bytes | AvroTypeKind::Fixed { .. } => {
            value.is_string()
        }
        AvroTypeKind::Enum { symbols, .. } => symbols.iter().any(|it| value == it),
        AvroTypeKind::Array(_) => value.is_array(),
        AvroTypeKind::Map(_) | AvroTypeKind::Record { .. } => value.is_object(),
        AvroTypeKind::Union(branches) => branches.iter().any(|it| has_shape(schema, *it, value)),
    }
}

/// Checks a value of a `JSON` schema. Like the clients' JSON libraries, it accepts unknown fields.
/// Those libraries differ on logical types, so any value fits one.
pub(crate) fn check_json(
    schema: &ParsedAvroSchema,
    node: usize,
    value: &Value,
    budget: &mut Budget<'_>,
) -> Result<(), String> {
    budget.work(width(schema, node))?;
    let fits = |node: &&usize| {
        let is_free = |name| schema.property(**node, name).is_some();
        has_shape(schema, **node, value) || is_free("logicalType") || is_free("java-class")
    };
    let own = [node];
    let branches = match schema.kind(node) {
        AvroTypeKind::Union(branches) => branches,
        _ => &own[..],
    };
    let mut fitting = branches.iter().filter(fits);
    let node = *fitting.next().ok_or_else(|| expected(schema, branches))?;
    match (schema.kind(node), value) {
        _ if fitting.next().is_some() => Ok(()),
        (AvroTypeKind::Array(inner), Value::Array(items)) => {
            (items.iter()).try_for_each(|it| check_json(schema, *inner, it, budget))
        }
        (AvroTypeKind::Map(inner), Value::Object(entries)) => {
            (entries.values()).try_for_each(|it| check_json(schema, *inner, it, budget))
        }
        (AvroTypeKind::Record { fields, .. }, Value::Object(given)) => {
            fields.iter().try_for_each(|field| {
                budget.work(8 + width(schema, field.schema))?;
                let Some(value) = given.get(&field.name) else {
                    return stand_in(schema, field).map(drop);
                };
                let checked = check_json(schema, field.schema, value, budget);
                checked.map_err(|error| format!("{}: {error}", field.name))
            })
        }
        _ => Ok(()),
    }
}
