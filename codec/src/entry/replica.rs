//! The metadata of an entry as another cluster gets it.

use super::fields;
use crate::encode::varint;
use crate::wire::{LEN, Malformed, NESTING, Reader, VARINT, key};

/// The property that a replicator appends to each entry: `ledger:entry` in the source cluster.
pub const SOURCE_POSITION: &str = "__MSG_PROP_REPL_SOURCE_POSITION";

/// Keys of `MessageMetadata`.
const PROPERTY: u32 = key(4, LEN);
const REPLICATED_FROM: u32 = key(5, LEN);
const SCHEMA_VERSION: u32 = key(16, LEN);
const TXN_LEAST: u32 = key(22, VARINT);
const TXN_MOST: u32 = key(23, VARINT);

/// A field that Pulsar does not have: the [stamp](crate::replication) of the source ledger.
const STAMP_FIELD: u32 = 2047;

/// Appends the stamp of its source ledger to the metadata of a replica.
pub fn write_source_stamp(stamp: u64, metadata: &mut Vec<u8>) {
    write_field(key(STAMP_FIELD, LEN), &stamp.to_le_bytes(), metadata);
}

/// What [`write_source_stamp`] has written.
#[must_use]
pub fn source_stamp(metadata: &[u8]) -> Option<u64> {
    Some(u64::from_le_bytes(
        fields(metadata, STAMP_FIELD).last()?.try_into().ok()?,
    ))
}

/// The most bytes that replication from a cluster of this name adds to an entry: a checksum, the position, the name and the stamp.
#[must_use]
pub const fn replica_growth(source: &[u8]) -> usize {
    6 + (6 + SOURCE_POSITION.len() + 41) + (4 + source.len()) + 11
}

/// What a replicator changes in an entry's metadata.
#[derive(Debug, Clone, Copy)]
pub struct Replica<'a> {
    /// The name of the source cluster.
    pub source: &'a str,
    /// Ledger and entry in the source. A non-persistent topic has none.
    pub position: Option<(u64, u64)>,
    /// The version of the entry's schema in the target.
    pub schema_version: Option<&'a [u8]>,
}

impl Replica<'_> {
    /// Appends an encoded `MessageMetadata` with these changes and without a transaction id. All other fields, unknown
    /// ones too, keep their bytes.
    ///
    /// # Errors
    /// If a field of `original` cannot be passed over.
    pub fn write_metadata(&self, original: &[u8], out: &mut Vec<u8>) -> Result<(), Malformed> {
        let mut reader = Reader::new(original);
        // Both reach to the end: from the first byte that is still to be copied, and from the current field.
        let (mut kept, mut field) = (original, original);
        while let Some(key) = reader.key()? {
            let is_replaced = if key == PROPERTY {
                // An application may have republished a replicated message, and Pulsar deduplicates by the first position.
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

/// The property has less than 128 bytes, so each key and length in it is one byte.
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
