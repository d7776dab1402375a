//! Converts a value from Avro's JSON encoding to its binary encoding (Avro specification, "Encodings").

use serde_json::Value;

use super::{AvroError, AvroField, AvroTypeKind, ParsedAvroSchema};

impl ParsedAvroSchema {
    /// The binary encoding of a value in the JSON encoding. As in Avro's Java decoder, unknown fields are ignored and
    /// defaults do not stand in for missing ones. The recursion is as deep as the value.
    ///
    /// # Errors
    /// The value does not fit the schema.
    pub fn encode(&self, value: &Value) -> Result<Vec<u8>, AvroError> {
        let mut out = Vec::new();
        self.encode_node(self.root, value, &mut out)?;
        Ok(out)
    }

    fn encode_node(&self, node: usize, value: &Value, out: &mut Vec<u8>) -> Result<(), AvroError> {
        let kind = self.kind(node);
        match (kind, value) {
            (AvroTypeKind::Array(inner), Value::Array(items)) => {
                block_start(items.len(), out);
                for item in items {
                    self.encode_node(*inner, item, out)?;
                }
                out.push(0);
            }
            (AvroTypeKind::Map(inner), Value::Object(entries)) => {
                block_start(entries.len(), out);
                for (key, item) in entries {
                    sized(key.as_bytes(), out);
                    self.encode_node(*inner, item, out)?;
                }
                out.push(0);
            }
            (AvroTypeKind::Record { fields, .. }, Value::Object(given)) => {
                for AvroField { name, schema, .. } in fields {
                    let item = given.get(name);
                    let item =
                        item.ok_or_else(|| AvroError(format!("the field {name} is missing")))?;
                    self.encode_node(*schema, item, out)
                        .map_err(|error| AvroError(format!("{name}: {error}")))?;
                }
            }
            (AvroTypeKind::Union(branches), _) => self.encode_union(branches, value, out)?,
            _ => simple(kind, value, out).ok_or_else(|| {
                AvroError(format!("expected a value of the type {}", kind.label()))
            })?,
        }
        Ok(())
    }

    /// A value of a union is `null`, or an object whose only field names the branch.
    fn encode_union(
        &self,
        branches: &[usize],
        value: &Value,
        out: &mut Vec<u8>,
    ) -> Result<(), AvroError> {
        let named = match value {
            Value::Null => Some(("null", value)),
            Value::Object(one) if one.len() == 1 => one
                .iter()
                .next()
                .map(|(name, inner)| (name.as_str(), inner)),
            _ => None,
        };
        let labels = || branches.iter().map(|branch| self.kind(*branch).label());
        let found = named.and_then(|(name, inner)| {
            let index = labels().position(|label| label == name)?;
            Some((index, *branches.get(index)?, inner))
        });
        let Some((index, branch, inner)) = found else {
            let types: Vec<&str> = labels().take(8).collect();
            return Err(AvroError(format!(
                "expected null or {{\"TYPE\": value}} for a union of {}",
                types.join(", ")
            )));
        };
        long(index as i64, out);
        self.encode_node(branch, inner, out)
    }
}

/// A floating-point number. JSON has no notation for those that are not finite, so they are strings.
fn real(value: &Value) -> Option<f64> {
    match value.as_str() {
        Some(text @ ("NaN" | "Infinity" | "-Infinity")) => text.parse().ok(),
        _ => value.as_f64(),
    }
}

/// Encodes a value that contains no others; `None` if it does not fit the type.
fn simple(kind: &AvroTypeKind, value: &Value, out: &mut Vec<u8>) -> Option<()> {
    match kind {
        AvroTypeKind::Null => value.as_null()?,
        AvroTypeKind::Boolean => out.push(value.as_bool()?.into()),
        AvroTypeKind::Int => long(i32::try_from(value.as_i64()?).ok()?.into(), out),
        AvroTypeKind::Long => long(value.as_i64()?, out),
        AvroTypeKind::Float => out.extend((real(value)? as f32).to_le_bytes()),
        AvroTypeKind::Double => out.extend(real(value)?.to_le_bytes()),
        AvroTypeKind::String => sized(value.as_str()?.as_bytes(), out),
        AvroTypeKind::Bytes => sized(&latin1(value)?, out),
        AvroTypeKind::Fixed { size, .. } => {
            out.extend(latin1(value).filter(|bytes| bytes.len() as u64 == *size)?)
        }
        AvroTypeKind::Enum { symbols, .. } => {
            let symbol = value.as_str()?;
            long(symbols.iter().position(|each| each == symbol)? as i64, out);
        }
        AvroTypeKind::Array(_)
        | AvroTypeKind::Map(_)
        | AvroTypeKind::Union(_)
        | AvroTypeKind::Record { .. } => return None,
    }
    Some(())
}

/// Bytes are written as a string of the code points 0 to 255.
fn latin1(value: &Value) -> Option<Vec<u8>> {
    value
        .as_str()?
        .chars()
        .map(|c| u8::try_from(c).ok())
        .collect()
}

fn long(number: i64, out: &mut Vec<u8>) {
    prost::encoding::encode_varint(((number << 1) ^ (number >> 63)) as u64, out);
}

fn sized(bytes: &[u8], out: &mut Vec<u8>) {
    long(bytes.len() as i64, out);
    out.extend_from_slice(bytes);
}

/// An array or a map is one block of items, if it has any, and then an empty block.
fn block_start(items: usize, out: &mut Vec<u8>) {
    if items > 0 {
        long(items as i64, out);
    }
}
