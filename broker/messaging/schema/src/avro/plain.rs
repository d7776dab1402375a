//! Converts between the binary encoding and plain JSON, in which a union has no label and a null field is absent.

use serde_json::{Map, Value, json};

use super::{AvroError, AvroTypeKind, ParsedAvroSchema};

/// Maximum estimated memory of a decoded value, in bytes. A limit is needed because a few input
/// bytes can encode any number of empty items.
const DECODED_MAX: usize = 4 << 20;
/// Estimated bytes of each decoded value, and of the first allocation of each array and object,
/// excluding strings.
const VALUE_BYTES: usize = 64;
const ARRAY_BYTES: usize = 128;
const OBJECT_BYTES: usize = 640;
/// Maximum nesting depth when decoding. A limit is needed because a type may contain itself, and
/// the decoder is recursive.
const DEPTH: usize = 32;

impl ParsedAvroSchema {
    /// Encodes a plain JSON value in Avro's binary encoding. A union uses its first branch that is
    /// not `null`, and an out-of-range `int` is clamped.
    ///
    /// # Errors
    /// The value does not fit the schema.
    pub fn encode_plain(&self, value: &Value) -> Result<Vec<u8>, AvroError> {
        self.encode(&self.labelled(self.root, value))
    }

    fn labelled(&self, node: usize, value: &Value) -> Value {
        match (self.kind(node), value) {
            (_, Value::Null) => Value::Null,
            (AvroTypeKind::Union(branches), _) => {
                let branch = branches
                    .iter()
                    .find(|it| *self.kind(**it) != AvroTypeKind::Null);
                let named = branch.map(|it| (self.kind(*it).label(), self.labelled(*it, value)));
                named.into_iter().collect()
            }
            (AvroTypeKind::Array(inner), Value::Array(items)) => {
                items.iter().map(|it| self.labelled(*inner, it)).collect()
            }
            (AvroTypeKind::Map(inner), Value::Object(entries)) => entries
                .iter()
                .map(|(key, item)| (key.as_str(), self.labelled(*inner, item)))
                .collect(),
            (AvroTypeKind::Record { fields, .. }, Value::Object(given)) => fields
                .iter()
                .map(|field| {
                    let item = given.get(&field.name).unwrap_or(&Value::Null);
                    (field.name.as_str(), self.labelled(field.schema, item))
                })
                .collect(),
            (AvroTypeKind::Int, _) => json!(
                value
                    .as_i64()
                    .map(|it| it.clamp(i32::MIN.into(), i32::MAX.into()))
            ),
            _ => value.clone(),
        }
    }

    /// Decodes Avro binary data that was written with this schema into plain JSON.
    ///
    /// # Errors
    /// The bytes do not fit the schema, or the value is deeper than 32 types or takes more than 4
    /// MiB.
    pub fn decode_plain(&self, bytes: &[u8]) -> Result<Value, AvroError> {
        let mut decoder = AvroBinaryDecoder {
            schema: self,
            rest: bytes,
            room: DECODED_MAX,
        };
        let value = decoder.value(self.root, DEPTH);
        value.filter(|_| decoder.rest.is_empty()).ok_or_else(|| {
            AvroError(format!(
                "the value does not fit its schema, is deeper than {DEPTH} types, or takes more than {DECODED_MAX} bytes"
            ))
        })
    }
}

struct AvroBinaryDecoder<'a> {
    schema: &'a ParsedAvroSchema,
    rest: &'a [u8],
    /// The remaining memory budget in bytes, out of [`DECODED_MAX`].
    room: usize,
}

impl<'a> AvroBinaryDecoder<'a> {
    fn value(&mut self, node: usize, depth: usize) -> Option<Value> {
        let (schema, depth) = (self.schema, depth.checked_sub(1)?);
        self.charge(VALUE_BYTES)?;
        Some(match schema.kind(node) {
            AvroTypeKind::Null => Value::Null,
            AvroTypeKind::Boolean => (self.take(1)? != [0]).into(),
            AvroTypeKind::Int | AvroTypeKind::Long => self.long()?.into(),
            AvroTypeKind::Float => f32::from_le_bytes(self.take(4)?.try_into().ok()?).into(),
            AvroTypeKind::Double => f64::from_le_bytes(self.take(8)?.try_into().ok()?).into(),
            AvroTypeKind::String => self.text()?.into(),
            AvroTypeKind::Bytes => self.index().and_then(|length| self.latin1(length))?,
            AvroTypeKind::Fixed { size, .. } => self.latin1(usize::try_from(*size).ok()?)?,
            AvroTypeKind::Enum { symbols, .. } => {
                let symbol = symbols.get(self.index()?)?;
                self.charge(symbol.len())?;
                symbol.as_str().into()
            }
            AvroTypeKind::Union(branches) => {
                let branch = *branches.get(self.index()?)?;
                self.value(branch, depth)?
            }
            AvroTypeKind::Array(inner) => {
                self.charge(ARRAY_BYTES)?;
                self.items(|it| it.value(*inner, depth))?.into()
            }
            AvroTypeKind::Map(inner) => {
                self.charge(OBJECT_BYTES)?;
                let entries = self.items(|it| Some((it.text()?, it.value(*inner, depth)?)))?;
                entries.into_iter().collect()
            }
            AvroTypeKind::Record { fields, .. } => {
                self.charge(OBJECT_BYTES)?;
                let mut record = Map::new();
                for field in fields {
                    let value = self.value(field.schema, depth)?;
                    if !value.is_null() {
                        self.charge(field.name.len())?;
                        record.insert(field.name.clone(), value);
                    }
                }
                record.into()
            }
        })
    }

    /// The items of an array or a map. They come in blocks, and a negative count is followed by the block's size.
    fn items<T>(&mut self, item: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut items = Vec::new();
        loop {
            let count = self.long()?;
            if count == 0 {
                return Some(items);
            }
            if count < 0 {
                self.long()?;
            }
            for _ in 0..count.unsigned_abs() {
                items.push(item(self)?);
            }
        }
    }

    fn charge(&mut self, bytes: usize) -> Option<()> {
        self.room = self.room.checked_sub(bytes)?;
        Some(())
    }

    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.charge(length)?;
        self.rest.split_off(..length)
    }

    fn long(&mut self) -> Option<i64> {
        let zigzag = prost::encoding::decode_varint(&mut self.rest).ok()?;
        Some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
    }

    fn index(&mut self) -> Option<usize> {
        usize::try_from(self.long()?).ok()
    }

    /// Decodes `length` bytes as a Latin-1 string. The bytes are charged twice, because each may
    /// need two bytes in UTF-8.
    fn latin1(&mut self, length: usize) -> Option<Value> {
        self.charge(length)?;
        let bytes = self.take(length)?.iter().copied();
        Some(Value::String(bytes.map(char::from).collect()))
    }

    fn text(&mut self) -> Option<&'a str> {
        let length = self.index()?;
        str::from_utf8(self.take(length)?).ok()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn schema(definition: Value) -> ParsedAvroSchema {
        ParsedAvroSchema::parse(definition.to_string().as_bytes()).unwrap()
    }

    #[test]
    fn a_plain_value_comes_back_and_no_part_of_its_bytes_does() {
        let avro = schema(json!({"type": "record", "name": "R", "fields": [
            {"name": "absent", "type": ["null", "long"]},
            {"name": "map", "type": ["null", {"type": "map", "values": {"type": "array", "items": "int"}}]},
            {"name": "word", "type": ["null", {"type": "enum", "name": "E", "symbols": ["A", "B"]}]},
            {"name": "ratio", "type": "double"},
        ]}));
        let value = |number: i64| json!({"map": {"k": [-1, number]}, "word": "B", "ratio": 0.5});
        let bytes = avro.encode_plain(&value(1 << 40)).unwrap();
        assert_eq!(avro.decode_plain(&bytes), Ok(value(i32::MAX.into())));
        for length in 0..bytes.len() {
            assert!(avro.decode_plain(bytes.split_at(length).0).is_err());
        }
    }

    #[test]
    fn extreme_lengths_counts_and_indexes_are_refused() {
        let empty = json!({"type": "record", "name": "R", "fields": []});
        for definition in [
            json!({"type": "string"}),
            json!({"type": "bytes"}),
            json!(["null", "int"]),
            json!({"type": "enum", "name": "E", "symbols": ["A"]}),
            json!({"type": "array", "items": empty}),
            json!({"type": "array", "items": {"type": "fixed", "name": "F", "size": 0}}),
            json!({"type": "map", "values": "null"}),
        ] {
            let avro = schema(definition);
            for zigzag in [u64::MAX, u64::MAX - 1, 1 << 32] {
                let mut bytes = Vec::new();
                prost::encoding::encode_varint(zigzag, &mut bytes);
                for _ in 0..3 {
                    assert!(avro.decode_plain(&bytes).is_err());
                    bytes.push(0);
                }
            }
        }
    }

    #[test]
    fn bytes_count_with_the_size_of_their_text() {
        for (size, fits) in [(DECODED_MAX / 4, true), (DECODED_MAX / 2, false)] {
            let avro = schema(json!({"type": "fixed", "name": "F", "size": size}));
            assert_eq!(avro.decode_plain(&vec![0xff; size]).is_ok(), fits);
        }
    }

    #[test]
    fn endless_values_are_refused() {
        let nulls = schema(json!({"type": "array", "items": "null"}));
        assert_eq!(nulls.decode_plain(&[3, 0, 0]), Ok(json!([null, null])));
        assert!(
            nulls
                .decode_plain(&[0xfe, 0xff, 0xff, 0xff, 0x7f, 0])
                .is_err()
        );
        let nested = json!({"type": "record", "name": "R", "fields": [{"name": "r", "type": "R"}]});
        assert!(schema(nested).decode_plain(&[]).is_err());
    }
}
