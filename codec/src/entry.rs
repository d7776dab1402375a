//! Parses and writes entries. An entry follows a producer's SEND, is stored, and follows a
//! consumer's MESSAGE. Its layout is:
//!
//! `[0x0e02, size, broker entry metadata] [0x0e01, CRC-32C] metadata size, metadata, payload`

mod replica;

use std::borrow::Cow;

use bytes::{BufMut, BytesMut};
use prost::Message as _;
use thiserror::Error;
use vela_proto::{BrokerEntryMetadata, CompressionType, MessageMetadata};

pub use self::replica::{
    Replica, SOURCE_POSITION, replica_growth, source_stamp, write_source_stamp,
};
use crate::checksum;
use crate::compress::decompress;
use crate::hot::MetadataView;
use crate::required::decode_metadata;
use crate::wire::{self, LEN, Malformed, NESTING, ProtobufWireReader};

/// The magic number that precedes an entry's checksum.
pub const MAGIC_CHECKSUM: u16 = 0x0e01;
/// The magic number that precedes broker entry metadata.
pub const MAGIC_BROKER_METADATA: u16 = 0x0e02;

/// Size in bytes of the checksum and its magic number.
const CHECKSUM_LEN: usize = 6;

/// An entry that is too malformed to be stored. The connection that sent it must be closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum EntryError {
    /// Fewer than two bytes follow the command.
    #[error("the SEND carries {0} bytes after its command, too few for an entry")]
    TooShort(usize),
    /// The checksum's magic number is followed by fewer than four bytes.
    #[error("the checksum of the entry is cut off")]
    ChecksumCut,
}

/// An entry's checksum does not match the bytes that it covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("the entry has the checksum {computed:#010x}, but {sent:#010x} was sent")]
pub struct ChecksumMismatch {
    /// The checksum that the entry carries.
    pub sent: u32,
    /// The checksum computed from the received bytes.
    pub computed: u32,
}

/// The parts of an entry, borrowed from its bytes.
///
/// Parsing is deliberately lenient. The broker still stores an entry with unreadable metadata, and
/// drops it at delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The encoded `BrokerEntryMetadata`, if the entry has it.
    pub broker_metadata: Option<&'a [u8]>,
    /// The checksum as sent, if there is one.
    pub checksum: Option<u32>,
    /// The encoded `MessageMetadata`, or `None` if its size field is truncated or exceeds the
    /// entry.
    pub metadata: Option<&'a [u8]>,
    /// The payload; empty if there is no metadata.
    pub payload: &'a [u8],
    /// The entry without broker entry metadata, starting at the checksum's magic number or, without
    /// a checksum, at the metadata size.
    stored: &'a [u8],
    /// The bytes that the checksum covers, from the metadata size to the end.
    covered: &'a [u8],
}

impl<'a> Entry<'a> {
    /// Parses a stored entry, or the bytes that follow a SEND or MESSAGE command.
    ///
    /// # Errors
    /// If there are fewer than two bytes, or the checksum is truncated.
    #[inline]
    pub fn parse(bytes: &'a [u8]) -> Result<Self, EntryError> {
        let (broker_metadata, stored) = match split_magic(bytes) {
            None => return Err(EntryError::TooShort(bytes.len())),
            Some((MAGIC_BROKER_METADATA, rest)) => match split_sized(rest) {
                Some((metadata, rest)) => (Some(metadata), rest),
                // The broker entry metadata is truncated, so the other parts cannot be located.
                None => {
                    let (stored, nothing) = (bytes, bytes.get(..0).unwrap_or_default());
                    return Ok(Self {
                        broker_metadata: None,
                        checksum: None,
                        metadata: None,
                        payload: nothing,
                        stored,
                        covered: stored,
                    });
                }
            },
            Some(_) => (None, bytes),
        };
        let (checksum, covered) = match split_magic(stored) {
            Some((MAGIC_CHECKSUM, rest)) => {
                let (sum, rest) = split_u32(rest).ok_or(EntryError::ChecksumCut)?;
                (Some(sum), rest)
            }
            _ => (None, stored),
        };
        let (metadata, payload) = match split_sized(covered) {
            Some((metadata, payload)) => (Some(metadata), payload),
            None => (None, &[][..]),
        };
        Ok(Self {
            broker_metadata,
            checksum,
            metadata,
            payload,
            stored,
            covered,
        })
    }

    /// Verifies the entry's checksum. An entry without a checksum passes.
    ///
    /// # Errors
    /// If the checksum does not match the bytes that it covers.
    #[inline]
    pub fn verify_checksum(&self) -> Result<(), ChecksumMismatch> {
        match self.checksum {
            None => Ok(()),
            Some(sent) => match checksum::crc32c(self.covered) {
                computed if computed == sent => Ok(()),
                computed => Err(ChecksumMismatch { sent, computed }),
            },
        }
    }

    /// Parses the metadata in place. Returns `None` if it is missing or malformed.
    #[must_use]
    pub fn metadata_view(&self) -> Option<MetadataView<'a>> {
        MetadataView::parse(self.metadata?).ok()
    }

    /// Decodes the complete metadata.
    ///
    /// # Errors
    /// If the metadata is missing or malformed.
    pub fn decode_metadata(&self) -> Result<MessageMetadata, Malformed> {
        decode_metadata(self.metadata.ok_or(Malformed::Truncated)?)
    }

    /// Returns a batch's payload, decompressed to at most `limit` bytes, and its announced number
    /// of messages. Returns `None` if the entry is not a batch, is encrypted, or cannot be
    /// decompressed.
    #[must_use]
    pub fn unpack_batch(&self, limit: usize) -> Option<(Cow<'a, [u8]>, i32)> {
        let count = self.metadata_view()?.num_messages_in_batch?;
        Some((self.unpack(limit)?, count))
    }

    /// Returns the payload, decompressed to at most `limit` bytes. Returns `None` if the entry is
    /// encrypted, or cannot be decompressed.
    #[must_use]
    pub fn unpack(&self, limit: usize) -> Option<Cow<'a, [u8]>> {
        let metadata = self.metadata_view().filter(|it| it.encryption_keys == 0)?;
        Some(
            match CompressionType::try_from(metadata.compression).ok()? {
                CompressionType::None => Cow::Borrowed(self.payload),
                compression => {
                    let announced = metadata.uncompressed_size as usize;
                    Cow::Owned(decompress(compression, self.payload, announced, limit).ok()?)
                }
            },
        )
    }

    /// Decodes the broker entry metadata, if it is present and valid.
    #[must_use]
    pub fn decode_broker_metadata(&self) -> Option<BrokerEntryMetadata> {
        BrokerEntryMetadata::decode(self.broker_metadata?).ok()
    }

    /// Returns the time used for seeking and expiry, as Unix time in milliseconds. This is the
    /// broker's timestamp if present, and otherwise the producer's publish time. Returns `None` if
    /// neither can be read.
    #[must_use]
    pub fn timestamp(&self) -> Option<u64> {
        let stamped = self.decode_broker_metadata();
        let stamped = stamped.and_then(|metadata| metadata.broker_timestamp);
        stamped.or_else(|| Some(self.metadata_view()?.publish_time))
    }

    /// Returns the values of all properties named `key`, in order. Empty if the metadata cannot be
    /// read.
    pub fn property_values(&self, key: &'a str) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        const PROPERTIES: u32 = 4;
        const KEY: u32 = 1;
        const VALUE: u32 = 2;
        fields(self.metadata.unwrap_or_default(), PROPERTIES)
            .filter(move |pair| fields(pair, KEY).last() == Some(key.as_bytes()))
            .filter_map(|pair| fields(pair, VALUE).last())
    }

    /// Returns whether the metadata's `replicate_to` is empty or includes `cluster`.
    #[must_use]
    pub fn is_for_cluster(&self, cluster: &str) -> bool {
        const REPLICATE_TO: u32 = 7;
        let mut named = fields(self.metadata.unwrap_or_default(), REPLICATE_TO).peekable();
        named.peek().is_none() || named.any(|name| name == cluster.as_bytes())
    }

    /// Returns the entry without broker entry metadata, as delivered to clients that did not
    /// request that metadata.
    #[must_use]
    pub fn without_broker_metadata(&self) -> &'a [u8] {
        self.stored
    }

    /// Returns the entry without broker entry metadata and checksum, for peers with protocol
    /// versions below 11.
    #[must_use]
    pub fn without_checksum(&self) -> &'a [u8] {
        self.covered
    }
}

/// Appends a complete entry with a checksum.
pub fn write(metadata: &MessageMetadata, payload: &[u8], out: &mut BytesMut) {
    out.reserve(CHECKSUM_LEN + 4 + metadata.encoded_len() + payload.len());
    write_head(metadata, payload, out);
    out.put_slice(payload);
}

/// Appends an entry up to its payload, including a checksum that covers `payload`. The caller sends
/// the payload afterwards.
pub fn write_head(metadata: &MessageMetadata, payload: &[u8], out: &mut BytesMut) {
    let len = metadata.encoded_len();
    out.reserve(CHECKSUM_LEN + 4 + len);
    out.put_u16(MAGIC_CHECKSUM);
    let sum_at = out.len();
    out.put_u32(0);
    out.put_u32(len as u32);
    // BytesMut grows, so writing cannot fail.
    let _ = metadata.encode(out);
    let covered = out.get(sum_at + 4..).unwrap_or_default();
    let sum = checksum::append(checksum::crc32c(covered), payload);
    if let Some(space) = out.get_mut(sum_at..sum_at + 4) {
        space.copy_from_slice(&sum.to_be_bytes());
    }
}

/// Size in bytes of the magic number, checksum and metadata size that precede an entry's metadata.
pub const HEAD_LEN: usize = CHECKSUM_LEN + 4;

/// Appends a complete entry with a checksum, from already encoded metadata.
pub fn write_encoded(metadata: &[u8], payload: &[u8], out: &mut BytesMut) {
    out.reserve(HEAD_LEN + metadata.len() + payload.len());
    out.put_u16(MAGIC_CHECKSUM);
    let sum_at = out.len();
    out.put_u32(0);
    out.put_u32(metadata.len() as u32);
    out.extend_from_slice(metadata);
    out.extend_from_slice(payload);
    let (sum, covered) = out.split_at_mut(sum_at).1.split_at_mut(4);
    sum.copy_from_slice(&checksum::crc32c(covered).to_be_bytes());
}

/// Appends broker entry metadata. The caller then appends the entry, which must not have any of its
/// own.
pub fn write_broker_metadata(metadata: &BrokerEntryMetadata, out: &mut BytesMut) {
    out.put_u16(MAGIC_BROKER_METADATA);
    out.put_u32(metadata.encoded_len() as u32);
    let _ = metadata.encode(out);
}

/// Returns the size in bytes of the broker entry metadata at the start of an entry, or 0 if there
/// is none.
#[inline]
#[must_use]
pub fn broker_metadata_len(entry: &[u8]) -> usize {
    match split_magic(entry) {
        Some((MAGIC_BROKER_METADATA, rest)) => {
            split_sized(rest).map_or(0, |(_, stored)| entry.len() - stored.len())
        }
        _ => 0,
    }
}

/// Iterates over all occurrences of a length-delimited field in an encoded message, stopping at the
/// first malformed byte.
fn fields(message: &[u8], number: u32) -> impl Iterator<Item = &[u8]> {
    let mut reader = ProtobufWireReader::new(message);
    std::iter::from_fn(move || {
        loop {
            match reader.key().ok()?? {
                found if found == wire::key(number, LEN) => return reader.bytes().ok(),
                other => reader.skip(other, NESTING).ok()?,
            }
        }
    })
}

#[inline]
fn split_magic(bytes: &[u8]) -> Option<(u16, &[u8])> {
    let (magic, rest) = bytes.split_first_chunk()?;
    Some((u16::from_be_bytes(*magic), rest))
}

#[inline]
fn split_u32(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let (value, rest) = bytes.split_first_chunk()?;
    Some((u32::from_be_bytes(*value), rest))
}

/// Reads a four-byte size, and returns that many bytes and the remainder.
#[inline]
fn split_sized(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (size, rest) = split_u32(bytes)?;
    rest.split_at_checked(size as usize)
}

#[cfg(test)]
mod tests;
