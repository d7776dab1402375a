//! Reads in place the message properties and metadata fields that subscription selectors (filter
//! expressions) test, and builds entries that contain only the matching messages of a batch.

use bytes::{BufMut, BytesMut};
use prost::encoding::encode_varint;

use crate::batch::split_message;
use crate::entry::{self, Entry};
use crate::wire::{LEN, NESTING, ProtobufWireReader, VARINT, key};

/// Maximum number of properties read per message. A message with more is treated as unreadable.
const PROPERTIES_MAX: usize = 4096;

/// The properties and metadata fields of one message that a subscription's filter can test. Reading
/// the next message reuses the allocation.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Headers<'a> {
    /// The properties as (name, value) pairs in their original order. They need not be valid UTF-8.
    pub properties: Vec<(&'a [u8], &'a [u8])>,
    /// The partition key.
    pub key: Option<&'a [u8]>,
    /// The event time as Unix time in milliseconds, or 0 if unset.
    pub event_time: u64,
    /// The message's sequence id, or 0 if absent.
    pub sequence_id: u64,
}

/// The protobuf tags of the filterable fields in `MessageMetadata` or `SingleMessageMetadata`.
struct MessageMetadataFieldTags {
    properties: u32,
    key: u32,
    event_time: u32,
    sequence_id: u32,
}

const ENTRY: MessageMetadataFieldTags = MessageMetadataFieldTags {
    properties: key(4, LEN),
    key: key(6, LEN),
    event_time: key(12, VARINT),
    sequence_id: key(2, VARINT),
};
const BATCHED: MessageMetadataFieldTags = MessageMetadataFieldTags {
    properties: key(1, LEN),
    key: key(2, LEN),
    event_time: key(5, VARINT),
    sequence_id: key(8, VARINT),
};

impl<'a> Headers<'a> {
    /// Reads the properties and other filterable metadata of an unbatched entry. Returns `None` if
    /// its metadata is unreadable.
    pub fn read_entry(&mut self, entry: &Entry<'a>) -> Option<()> {
        self.read(&ENTRY, entry.metadata?)
    }

    /// Reads the properties and other filterable metadata of the first message of an uncompressed
    /// batch, and returns the remaining messages. Returns `None` if the message is unreadable.
    pub fn read_batched(&mut self, batch: &'a [u8]) -> Option<&'a [u8]> {
        let (metadata, rest) = split_message(batch)?;
        self.read(&BATCHED, metadata).map(|()| rest)
    }

    fn read(&mut self, layout: &MessageMetadataFieldTags, metadata: &'a [u8]) -> Option<()> {
        self.properties.clear();
        (self.key, self.event_time, self.sequence_id) = (None, 0, 0);
        let mut reader = ProtobufWireReader::new(metadata);
        while let Some(field) = reader.key().ok()? {
            if field == layout.properties {
                let pair = read_pair(reader.bytes().ok()?)?;
                (self.properties.len() < PROPERTIES_MAX).then(|| self.properties.push(pair))?;
            } else if field == layout.key {
                self.key = Some(reader.bytes().ok()?);
            } else if field == layout.event_time {
                self.event_time = reader.varint().ok()?;
            } else if field == layout.sequence_id {
                self.sequence_id = reader.varint().ok()?;
            } else {
                reader.skip(field, NESTING).ok()?;
            }
        }
        Some(())
    }
}

fn read_pair(pair: &[u8]) -> Option<(&[u8], &[u8])> {
    const NAME: u32 = key(1, LEN);
    const VALUE: u32 = key(2, LEN);
    let (mut reader, mut name, mut value) = (ProtobufWireReader::new(pair), None, None);
    while let Some(field) = reader.key().ok()? {
        match field {
            NAME => name = Some(reader.bytes().ok()?),
            VALUE => value = Some(reader.bytes().ok()?),
            other => reader.skip(other, NESTING).ok()?,
        }
    }
    name.zip(value)
}

/// Builds an uncompressed entry with those messages of the entry `stored` for which `keeps` yields
/// `true`. `batch` is the entry's [unpacked](Entry::unpack_batch) payload. Returns `None` if either
/// is unreadable.
#[must_use]
pub fn excerpt(
    stored: &[u8],
    mut batch: &[u8],
    keeps: impl Iterator<Item = bool>,
) -> Option<BytesMut> {
    const COMPRESSION: u32 = key(8, VARINT);
    const SIZE: u32 = key(9, VARINT);
    const COUNT: u32 = key(11, VARINT);
    let (mut payload, mut count) = (Vec::new(), 0);
    for keeps in keeps {
        let (_, rest) = split_message(batch)?;
        let message = batch.split_off(..batch.len() - rest.len())?;
        if keeps {
            payload.put_slice(message);
            count += 1;
        }
    }
    let mut rest = Entry::parse(stored).ok()?.metadata?;
    let (mut reader, mut metadata) = (
        ProtobufWireReader::new(rest),
        Vec::with_capacity(rest.len() + 8),
    );
    while let Some(field) = reader.key().ok()? {
        reader.skip(field, NESTING).ok()?;
        let encoded = rest.split_off(..rest.len() - reader.rest().len())?;
        if !matches!(field, COMPRESSION | SIZE | COUNT) {
            metadata.put_slice(encoded);
        }
    }
    for number in [SIZE.into(), payload.len() as u64, COUNT.into(), count] {
        encode_varint(number, &mut metadata);
    }
    let mut out = BytesMut::from(stored.get(..entry::broker_metadata_len(stored))?);
    entry::write_encoded(&metadata, &payload, &mut out);
    Some(out)
}
