//! Zero-allocation, in-place parsers for the most frequent commands.
//!
//! Every parser accepts exactly the commands that [`decode_command`](crate::decode_command)
//! accepts, and yields the same values. Fields that a parser does not use are still validated
//! against the protobuf schema.

mod ack;
mod metadata;
mod replies;
#[cfg(test)]
mod tests;

pub use ack::{AckId, AckIds, AckMark, AckSet, AckSetWords, AckView};
pub use metadata::{MetadataView, entry_hash_min};
pub use replies::{MessageView, ReceiptView};
use vela_proto::base_command::Type;
use vela_proto::tables;

use crate::required::{MISSING_TYPE, TYPE_KEY, check_field, check_seen, read_type};
use crate::wire::{LEN, Malformed, NESTING, ProtobufWireReader, VARINT, key};

/// Returns the type of an encoded command.
///
/// The rest of the command is not validated, which is left to the parser for that type.
///
/// # Errors
/// If the type is absent or unknown, or the bytes before it are malformed.
#[inline]
pub fn command_type(command: &[u8]) -> Result<Type, Malformed> {
    let mut reader = ProtobufWireReader::new(command);
    if !reader.next_is(TYPE_KEY) {
        reader.on_copy(skip_to_type)?;
    }
    read_type(&mut reader)
}

/// Advances to the value of a command's type, which encoders normally write first.
#[cold]
fn skip_to_type(reader: &mut ProtobufWireReader<'_>) -> Result<(), Malformed> {
    loop {
        match reader.key()?.ok_or(MISSING_TYPE)? {
            TYPE_KEY => return Ok(()),
            other => reader.skip(other, NESTING)?,
        }
    }
}

/// Walks a `BaseCommand`: checks its type, passes each occurrence of the command's body to `body`,
/// and validates all other fields.
///
/// A body can occur several times, because protobuf merges repeated occurrences of a message field.
#[inline(always)]
fn walk_base_command<'a>(
    command: &'a [u8],
    expected: Type,
    mut body: impl FnMut(&'a [u8]) -> Result<(), Malformed>,
) -> Result<(), Malformed> {
    let body_key = key(expected as u32, LEN);
    let mut reader = ProtobufWireReader::new(command);
    let mut command_type = None;
    let mut present = false;
    if reader.next_is(TYPE_KEY) {
        command_type = Some(read_type(&mut reader)?);
    }
    while let Some(key) = reader.likely_key(body_key)? {
        if key == body_key {
            body(reader.bytes()?)?;
            present = true;
        } else if key == TYPE_KEY {
            command_type = Some(read_type(&mut reader)?);
        } else {
            check_field(&tables::BASE_COMMAND, key, &mut reader, NESTING)?;
        }
    }
    let command_type = command_type.ok_or(MISSING_TYPE)?;
    if command_type != expected {
        return Err(Malformed::UnexpectedType(command_type as i32));
    }
    if !present {
        return Err(Malformed::MissingBody(expected as i32));
    }
    Ok(())
}

/// The remaining depth of nested protobuf messages allowed inside a command's body.
const IN_BODY: u32 = NESTING - 1;

/// Bits for tracking which required protobuf fields have been seen. The n-th required field of a
/// message has the n-th bit.
const FIRST: u64 = 1;
const SECOND: u64 = 2;
const THIRD: u64 = 4;

/// A SEND command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SendView {
    /// The producer id that the client chose on this connection.
    pub producer_id: u64,
    /// Sequence id of the message, or of the first message of a batch.
    pub sequence_id: u64,
    /// Number of messages in the entry, or 1 if absent. Not validated: a peer may send 0 or less.
    pub num_messages: i32,
    /// Sequence id of the last message of a batch.
    pub highest_sequence_id: Option<u64>,
    /// Whether both halves of a transaction id are present.
    pub has_txn: bool,
    /// Whether the entry is one chunk of a larger message.
    pub is_chunk: bool,
    /// Whether the entry is a marker, an internal control message that consumers never see.
    pub marker: bool,
    /// Whether the producer specifies the message id, as the writer of a shadow topic does.
    pub has_message_id: bool,
}

impl SendView {
    /// Parses a SEND from an encoded `BaseCommand`.
    ///
    /// # Errors
    /// If the command is not a well-formed SEND.
    #[inline]
    pub fn parse(command: &[u8]) -> Result<Self, Malformed> {
        const PRODUCER_ID: u32 = key(1, VARINT);
        const SEQUENCE_ID: u32 = key(2, VARINT);
        const NUM_MESSAGES: u32 = key(3, VARINT);
        const TXN_LEAST: u32 = key(4, VARINT);
        const TXN_MOST: u32 = key(5, VARINT);
        const HIGHEST_SEQUENCE_ID: u32 = key(6, VARINT);
        const IS_CHUNK: u32 = key(7, VARINT);
        const MARKER: u32 = key(8, VARINT);
        const MESSAGE_ID: u32 = key(9, LEN);
        let mut view = Self {
            producer_id: 0,
            sequence_id: 0,
            num_messages: 1,
            highest_sequence_id: None,
            has_txn: false,
            is_chunk: false,
            marker: false,
            has_message_id: false,
        };
        let (mut least, mut most) = (false, false);
        walk_base_command(command, Type::Send, |body| {
            let mut reader = ProtobufWireReader::new(body);
            let mut seen = 0;
            if reader.next_is(PRODUCER_ID) {
                view.producer_id = reader.varint()?;
                seen |= FIRST;
            }
            if reader.next_is(SEQUENCE_ID) {
                view.sequence_id = reader.varint()?;
                seen |= SECOND;
            }
            while let Some(key) = reader.key()? {
                match key {
                    PRODUCER_ID => {
                        view.producer_id = reader.varint()?;
                        seen |= FIRST;
                    }
                    SEQUENCE_ID => {
                        view.sequence_id = reader.varint()?;
                        seen |= SECOND;
                    }
                    NUM_MESSAGES => view.num_messages = reader.varint()? as i32,
                    TXN_LEAST => {
                        reader.varint()?;
                        least = true;
                    }
                    TXN_MOST => {
                        reader.varint()?;
                        most = true;
                    }
                    HIGHEST_SEQUENCE_ID => view.highest_sequence_id = Some(reader.varint()?),
                    IS_CHUNK => view.is_chunk = reader.varint()? != 0,
                    MARKER => view.marker = reader.varint()? != 0,
                    other => {
                        check_field(&tables::COMMAND_SEND, other, &mut reader, IN_BODY)?;
                        view.has_message_id |= other == MESSAGE_ID;
                    }
                }
            }
            check_seen(&tables::COMMAND_SEND, seen)
        })?;
        view.has_txn = least && most;
        Ok(view)
    }
}

/// A FLOW command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowView {
    /// The consumer id that the client chose on this connection.
    pub consumer_id: u64,
    /// Number of permits granted. Not validated: a peer may send 0.
    pub permits: u32,
}

impl FlowView {
    /// Parses a FLOW from an encoded `BaseCommand`.
    ///
    /// # Errors
    /// If the command is not a well-formed FLOW.
    #[inline]
    pub fn parse(command: &[u8]) -> Result<Self, Malformed> {
        const CONSUMER_ID: u32 = key(1, VARINT);
        const PERMITS: u32 = key(2, VARINT);
        let mut view = Self {
            consumer_id: 0,
            permits: 0,
        };
        walk_base_command(command, Type::Flow, |body| {
            let mut reader = ProtobufWireReader::new(body);
            let mut seen = 0;
            while let Some(key) = reader.key()? {
                match key {
                    CONSUMER_ID => {
                        view.consumer_id = reader.varint()?;
                        seen |= FIRST;
                    }
                    PERMITS => {
                        view.permits = reader.varint()? as u32;
                        seen |= SECOND;
                    }
                    other => {
                        check_field(&tables::COMMAND_FLOW, other, &mut reader, IN_BODY)?;
                    }
                }
            }
            check_seen(&tables::COMMAND_FLOW, seen)
        })?;
        Ok(view)
    }
}
