//! Is the default of a field a value of the field's type?
//!
//! The answer is that of Avro's Java library, which encodes a default when a reader needs it. That is more lenient than
//! the specification: any number is an int, and `null` is an empty array or map.

use serde_json::Value;

use super::resolve::MAX_DEPTH;
use super::{Avro, Field, Kind};

/// Returns whether a field's default is valid for its type. `left` is the remaining budget of
/// steps. A record's default can consist of its fields' defaults, so a short default can expand to
/// a huge or infinite value, which is invalid.
pub(super) fn is_valid(avro: &Avro, field: &Field, left: &mut usize) -> bool {
    Checker { avro, left }.default(field, 0)
}

struct Checker<'a> {
    avro: &'a Avro,
    left: &'a mut usize,
}

impl Checker<'_> {
    /// Deducts `steps` from the budget. Returns `false` once the budget is exhausted.
    fn spend(&mut self, steps: usize) -> bool {
        *self.left = self.left.saturating_sub(steps);
        *self.left > 0
    }

    fn default(&mut self, field: &Field, depth: usize) -> bool {
        match (self.avro.kind(field.schema), &field.default) {
            (_, None) => false,
            // "NaN" and the like; the parser has checked the text.
            (Kind::Float | Kind::Double, Some(Value::String(_))) => self.spend(1),
            (_, Some(default)) => self.value(field.schema, default, depth),
        }
    }

    fn value(&mut self, node: usize, value: &Value, depth: usize) -> bool {
        if !self.spend(1) || depth > MAX_DEPTH {
            return false;
        }
        let (avro, depth) = (self.avro, depth + 1);
        match (avro.kind(node), value) {
            (Kind::Record { fields, .. }, _) => {
                fields.iter().all(|field| match value.get(&field.name) {
                    Some(given) => self.value(field.schema, given, depth),
                    None => self.default(field, depth),
                })
            }
            (Kind::Enum { symbols, .. }, _) => symbols
                .iter()
                .any(|symbol| self.spend(1) && value == symbol),
            (Kind::Array(inner), Value::Array(items)) => {
                items.iter().all(|item| self.value(*inner, item, depth))
            }
            (Kind::Array(inner) | Kind::Map(inner), Value::Object(items)) => {
                items.values().all(|item| self.value(*inner, item, depth))
            }
            (Kind::Map(_), Value::Array(items)) => items.is_empty(),
            (Kind::Union(branches), _) => {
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
fn may_fit(kind: &Kind, value: &Value) -> bool {
    match kind {
        Kind::Null => value.is_null(),
        Kind::Boolean => value.is_boolean(),
        Kind::Int | Kind::Long | Kind::Float | Kind::Double => value.is_number(),
        Kind::Bytes | Kind::String | Kind::Fixed { .. } => value.is_string(),
        Kind::Array(_)
        | Kind::Map(_)
        | Kind::Union(_)
        | Kind::Record { .. }
        | Kind::Enum { .. } => true,
    }
}
