//! Bounds the memory and the work of decoding and encoding. The size of the input is no bound: in Avro, a few
//! bytes can stand for any number of nulls.

use std::io;

use serde::Serialize;
use serde_json::ser::{CompactFormatter, Formatter, Serializer};

use crate::ReserveMemory;

/// Maximum memory for decoding one message, in bytes. A message that needs more is shown as it is
/// stored.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Within that maximum, a message may take this many bytes for each of its own, plus the next
/// constant.
const EXPANSION_MAX: usize = 512;
const SMALL_MESSAGE_BYTES: usize = 256 << 10;
/// Maximum memory of a parsed schema, in bytes. Messages of a larger one are shown as they are
/// stored.
const SCHEMA_BYTES_MAX: usize = 64 << 20;
/// Maximum work for one message or schema, in steps that each take about as long as reading a byte.
/// A message that needs more is shown as it is stored, or is refused.
const STEPS_MAX: usize = 32 << 20;
/// Maximum nesting of a value. A deeper message is shown as it is stored.
pub(crate) const DEPTH_MAX: usize = 100;

pub(crate) const TOO_SHORT: &str = "it ends too early";
pub(crate) const TOO_DEEP: &str = "its values are nested too deeply";

pub(crate) struct Budget<'a> {
    spent: usize,
    limit: usize,
    reserved: usize,
    steps: usize,
    reserve: ReserveMemory<'a>,
}

impl<'a> Budget<'a> {
    pub(crate) fn for_message(size: usize, reserve: ReserveMemory<'a>) -> Self {
        Self::new(Self::expanded(size).min(MESSAGE_BYTES_MAX), reserve)
    }

    /// The budget for encoding a text, whose size its source has already limited.
    pub(crate) fn for_text(size: usize, reserve: ReserveMemory<'a>) -> Self {
        Self::new(Self::expanded(size).max(MESSAGE_BYTES_MAX), reserve)
    }

    fn expanded(size: usize) -> usize {
        SMALL_MESSAGE_BYTES + size.saturating_mul(EXPANSION_MAX)
    }

    pub(crate) fn for_schema(reserve: ReserveMemory<'a>) -> Self {
        Self::new(SCHEMA_BYTES_MAX, reserve)
    }

    fn new(limit: usize, reserve: ReserveMemory<'a>) -> Self {
        Self {
            spent: 0,
            limit,
            reserved: 0,
            steps: 0,
            reserve,
        }
    }

    /// Charges work that takes no memory.
    pub(crate) fn work(&mut self, steps: usize) -> Result<(), String> {
        self.steps = self.steps.saturating_add(steps);
        match self.steps <= STEPS_MAX {
            true => Ok(()),
            false => Err("it takes too much work".into()),
        }
    }

    /// Charges the tree that parsing a JSON text builds.
    pub(crate) fn spend_on_tree(&mut self, json: &str) -> Result<(), String> {
        self.spend(vela_base::json_tree(json.as_bytes()) as usize)
    }

    pub(crate) fn spend(&mut self, bytes: usize) -> Result<(), String> {
        self.spent = self.spent.saturating_add(bytes);
        if self.spent > self.limit {
            return Err("it has too many values".into());
        }
        if self.spent > self.reserved {
            self.reserved = self.spent + self.spent / 4 + 1024;
            if !(self.reserve)(self.reserved) {
                return Err("there is not enough memory for it now".into());
            }
        }
        Ok(())
    }
}

/// Text whose growth is charged to a budget.
pub(crate) struct ChargedText<'a, 'b> {
    text: Vec<u8>,
    pub(crate) budget: &'a mut Budget<'b>,
}

impl<'a, 'b> ChargedText<'a, 'b> {
    pub(crate) fn new(budget: &'a mut Budget<'b>) -> Self {
        let text = Vec::new();
        Self { text, budget }
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<(), String> {
        // A vector's capacity is up to twice its length.
        self.budget.spend(2 * bytes.len())?;
        self.text.extend_from_slice(bytes);
        Ok(())
    }

    pub(crate) fn push_json(&mut self, value: &(impl Serialize + ?Sized)) -> Result<(), String> {
        value
            .serialize(&mut self.serializer())
            .map_err(|error| error.to_string())
    }

    pub(crate) fn serializer(&mut self) -> Serializer<&mut Self, ExactFloats> {
        Serializer::with_formatter(self, ExactFloats)
    }

    /// Adds bytes as a JSON string of hexadecimal digits.
    pub(crate) fn push_hex(&mut self, bytes: &[u8]) -> Result<(), String> {
        self.push(b"\"0x")?;
        (bytes.chunks(4096)).try_for_each(|part| self.push(hex::encode(part).as_bytes()))?;
        self.push(b"\"")
    }

    pub(crate) fn finish(self) -> Result<String, String> {
        String::from_utf8(self.text).map_err(|error| error.to_string())
    }
}

impl io::Write for ChargedText<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.push(bytes).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// JSON readers take a float for a double first. The shortest digits of two floats do not survive
/// that: one rounds to its neighbour, and the largest exceeds the range.
pub(crate) struct ExactFloats;

impl Formatter for ExactFloats {
    fn write_f32<W: io::Write + ?Sized>(&mut self, out: &mut W, value: f32) -> io::Result<()> {
        match [7.038531e-26, f32::MAX].contains(&value.abs()) {
            true => CompactFormatter.write_f64(out, value.into()),
            false => CompactFormatter.write_f32(out, value),
        }
    }
}
