//! In-place parsing of the commands that a broker sends per entry: MESSAGE and SEND_RECEIPT.

use vela_proto::base_command::Type;
use vela_proto::tables;

use super::{FIRST, IN_BODY, SECOND, walk_base_command};
use crate::required::{check_field, check_seen};
use crate::wire::{LEN, Malformed, ProtobufWireReader, VARINT, key};

/// A MESSAGE command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MessageView {
    /// The consumer id that the client chose on this connection.
    pub consumer_id: u64,
    /// The ledger id and entry id of the delivered entry.
    pub message_id: (u64, u64),
    /// Number of earlier deliveries of the entry.
    pub redelivery_count: u32,
    /// The consumer epoch in which the entry was dispatched.
    pub consumer_epoch: Option<u64>,
    /// Number of permits that the delivery used (PIP-491).
    pub permits: Option<u32>,
}

impl MessageView {
    /// Parses a MESSAGE from an encoded `BaseCommand`.
    ///
    /// # Errors
    /// If the command is not a well-formed MESSAGE.
    pub fn parse(command: &[u8]) -> Result<Self, Malformed> {
        const CONSUMER_ID: u32 = key(1, VARINT);
        const MESSAGE_ID: u32 = key(2, LEN);
        const REDELIVERY_COUNT: u32 = key(3, VARINT);
        const CONSUMER_EPOCH: u32 = key(5, VARINT);
        const PERMITS: u32 = key(6, VARINT);
        let mut view = Self::default();
        walk_base_command(command, Type::Message, |body| {
            let mut reader = ProtobufWireReader::new(body);
            let mut seen = 0;
            while let Some(key) = reader.key()? {
                match key {
                    CONSUMER_ID => {
                        view.consumer_id = reader.varint()?;
                        seen |= FIRST;
                    }
                    MESSAGE_ID => {
                        view.message_id = message_id(reader.bytes()?)?;
                        seen |= SECOND;
                    }
                    REDELIVERY_COUNT => view.redelivery_count = reader.varint()? as u32,
                    CONSUMER_EPOCH => view.consumer_epoch = Some(reader.varint()?),
                    PERMITS => view.permits = Some(reader.varint()? as u32),
                    other => {
                        check_field(&tables::COMMAND_MESSAGE, other, &mut reader, IN_BODY)?;
                    }
                }
            }
            check_seen(&tables::COMMAND_MESSAGE, seen)
        })?;
        Ok(view)
    }
}

/// A SEND_RECEIPT command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReceiptView {
    /// The producer id that the client chose on this connection.
    pub producer_id: u64,
    /// Sequence id of the SEND.
    pub sequence_id: u64,
    /// The ledger id and entry id of the stored entry. Both are `u64::MAX` for a duplicate.
    pub message_id: Option<(u64, u64)>,
    /// Highest sequence id of the SEND; 0 if absent.
    pub highest_sequence_id: u64,
}

impl ReceiptView {
    /// Parses a SEND_RECEIPT from an encoded `BaseCommand`.
    ///
    /// # Errors
    /// If the command is not a well-formed SEND_RECEIPT.
    pub fn parse(command: &[u8]) -> Result<Self, Malformed> {
        const PRODUCER_ID: u32 = key(1, VARINT);
        const SEQUENCE_ID: u32 = key(2, VARINT);
        const MESSAGE_ID: u32 = key(3, LEN);
        const HIGHEST_SEQUENCE_ID: u32 = key(4, VARINT);
        let mut view = Self::default();
        walk_base_command(command, Type::SendReceipt, |body| {
            let mut reader = ProtobufWireReader::new(body);
            let mut seen = 0;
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
                    MESSAGE_ID => view.message_id = Some(message_id(reader.bytes()?)?),
                    HIGHEST_SEQUENCE_ID => view.highest_sequence_id = reader.varint()?,
                    other => {
                        check_field(&tables::COMMAND_SEND_RECEIPT, other, &mut reader, IN_BODY)?;
                    }
                }
            }
            check_seen(&tables::COMMAND_SEND_RECEIPT, seen)
        })?;
        Ok(view)
    }
}

fn message_id(encoded: &[u8]) -> Result<(u64, u64), Malformed> {
    const LEDGER: u32 = key(1, VARINT);
    const ENTRY: u32 = key(2, VARINT);
    let mut reader = ProtobufWireReader::new(encoded);
    let (mut ledger, mut entry, mut seen) = (0, 0, 0);
    while let Some(key) = reader.key()? {
        match key {
            LEDGER => (ledger, seen) = (reader.varint()?, seen | FIRST),
            ENTRY => (entry, seen) = (reader.varint()?, seen | SECOND),
            other => {
                check_field(&tables::MESSAGE_ID_DATA, other, &mut reader, IN_BODY - 1)?;
            }
        }
    }
    check_seen(&tables::MESSAGE_ID_DATA, seen)?;
    Ok((ledger, entry))
}
