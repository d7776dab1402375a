//! Rewrites an entry's metadata for geo-replication to another cluster.

use super::fields;
use crate::encode::varint;
use crate::wire::{LEN, Malformed, NESTING, ProtobufWireReader, VARINT, key};

/// The property that a replicator appends to each entry: `ledger:entry` in the source cluster.
pub const SOURCE_POSITION: &str = "__MSG_PROP_REPL_SOURCE_POSITION";

/// The protobuf tags (field number and wire type) of the `MessageMetadata` fields that replication
/// rewrites.
const PROPERTY: u32 = key(4, LEN);
const REPLICATED_FROM: u32 = key(5, LEN);
const SCHEMA_VERSION: u32 = key(16, LEN);
const TXN_LEAST: u32 = key(22, VARINT);
const TXN_MOST: u32 = key(23, VARINT);

/// The protobuf field number of a Vela-specific metadata field in a geo-replicated entry. It holds
/// a [number](crate::replication), made of creation times, that tells the entry's ledger in the
/// source cluster from other ledgers with the same id.
const STAMP_FIELD: u32 = 2047;

/// Appends the source ledger's stamp (a number that tells it from other ledgers with the same id)
/// to the encoded metadata of a replicated entry.
pub fn write_source_stamp(stamp: u64, metadata: &mut Vec<u8>) {
    write_field(key(STAMP_FIELD, LEN), &stamp.to_le_bytes(), metadata);
}

/// Reads the source ledger's stamp (a number that tells it from other ledgers with the same id)
/// that [`write_source_stamp`] wrote, if present.
#[must_use]
pub fn source_stamp(metadata: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(
        fields(metadata, STAMP_FIELD).last()?.try_into().ok()?,
    ))
}

/// Returns the maximum number of bytes that replication from the cluster `source` adds to an entry:
/// a checksum, the source position, the cluster name and the number (stamp) that identifies the
/// source ledger.
#[must_use]
pub const fn replica_growth(source: &[u8]) -> usize {
    6 + (6 + SOURCE_POSITION.len() + 41) + (4 + source.len()) + 11
}

/// The changes that a geo-replicator makes to an entry's metadata before sending it to another
/// cluster.
#[derive(Debug, Clone, Copy)]
pub struct Replica<'a> {
    /// The name of the source cluster.
    pub source: &'a str,
    /// The entry's ledger and entry ids in the source cluster. `None` for a non-persistent topic.
    pub position: Option<(u64, u64)>,
    /// The version of the entry's schema in the target cluster.
    pub schema_version: Option<&'a [u8]>,
}

impl Replica<'_> {
    /// Appends the encoded `MessageMetadata` `original` with these changes applied and its
    /// transaction id removed. All other fields, including unknown ones, keep their bytes.
    ///
    /// # Errors
    /// If a field of `original` is malformed.
    pub fn write_metadata(&self, original: &[u8], out: &mut Vec<u8>) -> Result<(), Malformed> {
        let mut reader = ProtobufWireReader::new(original);
        // Both slices extend to the end of `original`. `kept` starts at the first byte not yet
        // copied, and `field` at the current field.
        let (mut kept, mut field) = (original, original);
        while let Some(key) = reader.key()? {
            let is_replaced = if key == PROPERTY {
                // Remove an existing source position. An application may have republished a
                // replicated message, and Pulsar deduplicates by the first position.
                fields(reader.bytes()?, 1).last() == Some(SOURCE_POSITION.as_bytes())
            } else {
                reader.skip(key, NESTING)?;
                matches!(key, REPLICATED_FROM | SCHEMA_VERSION | TXN_LEAST | TXN_MOST)
            };
            if is_replaced {
                out.extend_from_slice(kept.split_at(kept.len() - field.len()).0);
                kept = reader.rest();
            }
            field = reader.rest();
        }
        out.extend_from_slice(kept);
        if let Some((ledger, entry)) = self.position {
            write_position(ledger, entry, out);
        }
        write_field(REPLICATED_FROM, self.source.as_bytes(), out);
        if let Some(version) = self.schema_version {
            write_field(SCHEMA_VERSION, version, out);
        }
        Ok(())
    }
}

fn write_field(key: u32, value: &[u8], out: &mut Vec<u8>) {
    varint(out, key.into());
    varint(out, value.len() as u64);
    out.extend_from_slice(value);
}

/// Writes the property that holds a replicated entry's position in its source cluster. It is
/// shorter than 128 bytes, so each of its protobuf tags and lengths is one byte.
fn write_position(ledger: u64, entry: u64, out: &mut Vec<u8>) {
    let len = digits(ledger) + 1 + digits(entry);
    out.extend_from_slice(&[PROPERTY as u8, (4 + SOURCE_POSITION.len() + len) as u8]);
    write_field(key(1, LEN), SOURCE_POSITION.as_bytes(), out);
    out.extend_from_slice(&[key(2, LEN) as u8, len as u8]);
    write_decimal(ledger, out);
    out.push(b':');
    write_decimal(entry, out);
}

fn digits(number: u64) -> usize {
    number.max(1).ilog10() as usize + 1
}

fn write_decimal(mut number: u64, out: &mut Vec<u8>) {
    let len = digits(number);
    out.resize(out.len() + len, 0);
    for digit in out.iter_mut().rev().take(len) {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
}
