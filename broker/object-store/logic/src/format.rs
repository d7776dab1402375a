//! Storage formats shared by backups and clusters.

use std::ops::Range;

use bytes::Bytes;
use prost::Message;

use crate::ObjectStoreError;
use crate::object::{self, OBJECT_BYTES, ObjectChunk, ObjectId};

/// The name of the object that marks a prefix as belonging to a cluster.
pub const CLUSTER: &str = "cluster";

/// A run of data objects with consecutive serial numbers, which together store one byte sequence.
#[derive(Copy, Clone, Eq, PartialEq, Message)]
pub struct ObjectIdRange {
    /// The generation of the writer that stored the objects: a number that increases whenever a
    /// process claims the bucket prefix.
    #[prost(uint64, tag = "1")]
    pub generation: u64,
    /// The serial number of the first object.
    #[prost(uint64, tag = "2")]
    pub first: u64,
    /// Total content size of all the consecutive objects, in bytes.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
}

impl ObjectIdRange {
    /// The serial numbers of the objects.
    pub fn serials(&self) -> Range<u64> {
        self.first..self.first + self.bytes.div_ceil(OBJECT_BYTES)
    }

    /// Iterates over the consecutive objects, each as an [`ObjectChunk`] (byte range) that covers
    /// the whole object.
    pub fn objects(self) -> impl Iterator<Item = ObjectChunk> {
        self.serials().map(move |serial| ObjectChunk {
            object: ObjectId {
                generation: self.generation,
                serial,
            },
            start: 0,
            len: (self.bytes - (serial - self.first) * OBJECT_BYTES).min(OBJECT_BYTES),
        })
    }
}

/// Encodes a protobuf message, with checksums, for storing as the single object `name`.
pub fn seal(name: &str, message: &impl Message) -> Bytes {
    object::encode(name, &message.encode_length_delimited_to_vec())
}

/// Verifies and decodes a message encoded by [`seal`].
///
/// # Errors
/// Returns `Damaged` if the bytes were not produced by `seal` for this `name`.
pub fn unseal<M: Message + Default>(name: &str, stored: &[u8]) -> Result<M, ObjectStoreError> {
    parse(name, object::decode(name, 0, stored)?)
}

/// Returns the total length of an object encoded by [`seal`], given its first checksummed 64 KiB
/// frame.
pub(crate) fn sealed_len(name: &str, first_frame: &[u8]) -> Result<u64, ObjectStoreError> {
    let len = prost::decode_length_delimiter(object::decode(name, 0, first_frame)?);
    match len {
        Ok(len) if u32::try_from(len).is_ok() => {
            let content = prost::length_delimiter_len(len) + len;
            Ok(object::stored_len(content as u64))
        }
        _ => Err(ObjectStoreError::Damaged(name.to_owned())),
    }
}

pub(crate) fn parse<M: Message + Default>(
    name: &str,
    content: Bytes,
) -> Result<M, ObjectStoreError> {
    M::decode_length_delimited(content).map_err(|_| ObjectStoreError::Damaged(name.to_owned()))
}
