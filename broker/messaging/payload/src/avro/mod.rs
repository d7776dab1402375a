//! Avro values as JSON that people can read, and that loses nothing.
//!
//! It differs from Avro's own JSON encoding in these points:
//! - A union names its branch only if it has several besides `null`, as in `{"long":5}`.
//! - Bytes are hexadecimal digits after `0x`.
//! - Dates, timestamps and decimals are strings in their usual notation.
//!
//! The schema is parsed by the code that admits producers, so each stored schema can be read.

mod decode;
mod describe;
mod encode;
mod logical;

use vela_schema::avro::{AvroTypeKind, ParsedAvroSchema};

pub(crate) use self::decode::decode;
pub(crate) use self::describe::{list_fields, sample};
pub(crate) use self::encode::{check_json, encode};

/// Returns whether the values of a union name their branch.
fn is_labelled(schema: &ParsedAvroSchema, branches: &[usize]) -> bool {
    let is_value = |it: &&usize| *schema.kind(**it) != AvroTypeKind::Null;
    branches.iter().filter(is_value).nth(1).is_some()
}
