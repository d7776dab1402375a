//! Is the default of a field a value of the field's type?
//!
//! The answer is that of Avro's Java library, which encodes a default when a reader needs it. That is more lenient than
//! the specification: any number is an int, and `null` is an empty array or map.

use serde_json::Value;

use super::resolve::MAX_DEPTH;
use super::{AvroField, AvroTypeKind, ParsedAvroSchema};

/// Returns whether a field's default is valid for its type. `left` is the remaining budget of
/// steps. A record's default can consist of its fields' defaults, so a short default can expand to
/// a huge or infinite value, which is invalid.
pub(super) fn is_valid(avro: &ParsedAvroSchema, field: &AvroField, left: &mut usize) -> bool {
    DefaultValueChecker { avro, left }.default(field, 0)
}

struct DefaultValueChecker<'a> {
    avro: &'a ParsedAvroSchema,
    left: &'a mut usize,
}

impl DefaultValueChecker<'_> {
    /// Deducts `steps` from the budget. Returns `false` once the budget is exhausted.
    fn spend(&mut self, steps: usize) -> bool {
        *self.left = self.left.saturating_sub(steps);
        *self.left > 0
    }

    fn default(&mut self, field: &AvroField, depth: usize) -> bool {
        match (self.avro.kind(field.schema), &field.default) {
            (_, None) => false,
            // A floating-point default may be a string such as "NaN"; the schema parser has already
            // checked the text.
            (AvroTypeKind::Float | AvroTypeKind::Double, Some(Value::String(_))) => self.spend(1),
            (_, Some(default)) => self.value(field.schema, default, depth),
        }
    }

    fn value(&mut self, node: usize, value: &Value, depth: usize) -> bool {
        if !self.spend(1) || depth > MAX_DEPTH {
            return false;
        }
        let (avro, depth) = (self.avro, depth + 1);
        match (avro.kind(node), value) {
            (AvroTypeKind::Record { fields, .. }, _) => {
                fields.iter().all(|field| match value.get(&field.name) {
                    Some(given) => self.value(field.schema, given, depth),
                    None => self.default(field, depth),
                })
            }
            (AvroTypeKind::Enum { symbols, .. }, _) => symbols
                .iter()
                .any(|symbol| self.spend(1) && value == symbol),
            (AvroTypeKind::Array(inner), Value::Array(items)) => {
                items.iter().all(|item| self.value(*inner, item, depth))
            }
            (AvroTypeKind::Array(inner) | AvroTypeKind::Map(inner), Value::Object(items)) => {
                items.values().all(|item| self.value(*inner, item, depth))
            }
            (AvroTypeKind::Map(_), Value::Array(items)) => items.is_empty(),
            (AvroTypeKind::Union(branches), _) => {
                let mut branches = branches.iter().copied();
                let first =
                    branches.find(|branch| self.spend(1) && may_fit(avro.kind(*branch), value));
                first.is_some_and(|branch| self.value(branch, value, depth))
            }
            (kind, _) => may_fit(kind, value),
        }
    }
}

/// Whether a simple type accepts the value; true for all other types. A union uses its first branch for which this is
/// true.
fn may_fit(kind: &AvroTypeKind, value: &Value) -> bool {
    match kind {
        AvroTypeKind::Null => value.is_null(),
        AvroTypeKind::Boolean => value.is_boolean(),
        AvroTypeKind::Int | AvroTypeKind::Long | AvroTypeKind::Float | AvroTypeKind::Double => {
            value.is_number()
        }
        AvroTypeKind::Bytes | AvroTypeKind::String | AvroTypeKind::Fixed { .. } => {
            value.is_string()
        }
        AvroTypeKind::Array(_)
        | AvroTypeKind::Map(_)
        | AvroTypeKind::Union(_)
        | AvroTypeKind::Record { .. }
        | AvroTypeKind::Enum { .. } => true,
    }
}
