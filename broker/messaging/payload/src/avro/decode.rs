//! Writes Avro's binary encoding as JSON text, without building a tree.

use serde::Serialize;
use vela_schema::avro::{AvroTypeKind, ParsedAvroSchema};

use super::is_labelled;
use super::logical::{LogicalType, decimal_text};
use crate::budget::{Budget, ChargedText, DEPTH_MAX, TOO_DEEP, TOO_SHORT};

pub(crate) fn decode(
    schema: &ParsedAvroSchema,
    rest: &[u8],
    budget: &mut Budget<'_>,
) -> Result<String, String> {
    let out = ChargedText::new(budget);
    let mut decoder = Decoder { schema, rest, out };
    decoder.value(schema.root(), DEPTH_MAX)?;
    if !decoder.rest.is_empty() {
        return Err("it has bytes after the last value".into());
    }
    decoder.out.finish()
}

struct Decoder<'a, 'b> {
    schema: &'a ParsedAvroSchema,
    rest: &'a [u8],
    out: ChargedText<'a, 'b>,
}

impl<'a> Decoder<'a, '_> {
    fn value(&mut self, node: usize, depth: usize) -> Result<(), String> {
        let (schema, depth) = (self.schema, depth.checked_sub(1).ok_or(TOO_DEEP)?);
        match schema.kind(node) {
            AvroTypeKind::Null => self.out.push(b"null"),
            AvroTypeKind::Boolean => {
                let value = self.array()? != [0];
                self.out.push_json(&value)
            }
            AvroTypeKind::Int | AvroTypeKind::Long => {
                let number = self.long()?;
                match LogicalType::of(schema, node).and_then(|it| it.number_text(number)) {
                    Some(text) => self.out.push_json(&text),
                    None => self.out.push_json(&number),
                }
            }
            AvroTypeKind::Float => {
                let number = f32::from_le_bytes(self.array()?);
                self.real(number)
            }
            AvroTypeKind::Double => {
                let number = f64::from_le_bytes(self.array()?);
                self.real(number)
            }
            AvroTypeKind::String => self.string(),
            AvroTypeKind::Bytes => self.length().and_then(|length| self.bytes(node, length)),
            AvroTypeKind::Fixed { size, .. } => self.bytes(node, *size as usize),
            AvroTypeKind::Enum { symbols, .. } => {
                let symbol = self.one_of(symbols)?;
                self.out.push_json(symbol)
            }
            AvroTypeKind::Union(branches) => self.union(branches, depth),
            AvroTypeKind::Array(inner) => self.items(b"[", b"]", |it| it.value(*inner, depth)),
            AvroTypeKind::Map(inner) => self.items(b"{", b"}", |it| {
                it.string()?;
                it.out.push(b":")?;
                it.value(*inner, depth)
            }),
            AvroTypeKind::Record { fields, .. } => {
                self.out.push(b"{")?;
                for (index, field) in fields.iter().enumerate() {
                    self.out.push(if index > 0 { b"," } else { b"" })?;
                    self.member(&field.name, field.schema, depth)?;
                }
                self.out.push(b"}")
            }
        }
    }

    fn member(&mut self, name: &str, node: usize, depth: usize) -> Result<(), String> {
        self.out.push_json(name)?;
        self.out.push(b":")?;
        self.value(node, depth)
    }

    fn union(&mut self, branches: &[usize], depth: usize) -> Result<(), String> {
        let (schema, branch) = (self.schema, *self.one_of(branches)?);
        let kind = schema.kind(branch);
        if *kind == AvroTypeKind::Null || !is_labelled(schema, branches) {
            return self.value(branch, depth);
        }
        self.out.push(b"{")?;
        self.member(kind.label(), branch, depth)?;
        self.out.push(b"}")
    }

    /// Writes the items of an array or a map. They come in blocks, and a negative count is followed
    /// by the block's size.
    fn items(
        &mut self,
        open: &[u8],
        close: &[u8],
        item: impl Fn(&mut Self) -> Result<(), String>,
    ) -> Result<(), String> {
        self.out.push(open)?;
        let mut separator: &[u8] = b"";
        while let Some(count) = Some(self.long()?).filter(|it| *it != 0) {
            if count < 0 {
                self.long()?;
            }
            for _ in 0..count.unsigned_abs() {
                self.out.push(std::mem::replace(&mut separator, b","))?;
                item(self)?;
            }
        }
        self.out.push(close)
    }

    fn real(&mut self, number: impl Serialize + Into<f64> + Copy) -> Result<(), String> {
        match number.into() {
            f64::INFINITY => self.out.push_json("Infinity"),
            f64::NEG_INFINITY => self.out.push_json("-Infinity"),
            other if other.is_nan() => self.out.push_json("NaN"),
            _ => self.out.push_json(&number),
        }
    }

    fn bytes(&mut self, node: usize, length: usize) -> Result<(), String> {
        let bytes = self.take(length)?;
        if let Some(LogicalType::Decimal(scale)) = LogicalType::of(self.schema, node)
            && let Some(text) = decimal_text(bytes, scale)
        {
            return self.out.push_json(&text);
        }
        self.out.push_hex(bytes)
    }

    fn string(&mut self) -> Result<(), String> {
        let bytes = self.length().and_then(|length| self.take(length))?;
        let text = str::from_utf8(bytes).map_err(|_| "it has a string that is not UTF-8")?;
        self.out.push_json(text)
    }

    fn one_of<'c, T>(&mut self, choices: &'c [T]) -> Result<&'c T, String> {
        let (index, count) = (self.long()?, choices.len());
        let chosen = usize::try_from(index).ok().and_then(|it| choices.get(it));
        chosen
            .ok_or_else(|| format!("it has the index {index} where the schema has {count} choices"))
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], String> {
        Ok(self.rest.split_off(..length).ok_or(TOO_SHORT)?)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], String> {
        Ok(*self.take(N)?.first_chunk().ok_or(TOO_SHORT)?)
    }

    fn length(&mut self) -> Result<usize, String> {
        usize::try_from(self.long()?).map_err(|_| "it has a negative length".into())
    }

    fn long(&mut self) -> Result<i64, String> {
        let zigzag = prost::encoding::decode_varint(&mut self.rest).map_err(|_| TOO_SHORT)?;
        Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
    }
}
