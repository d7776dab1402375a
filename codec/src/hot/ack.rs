//! In-place parsing of ACK commands. Their message ids are iterated without being collected into a
//! list.

use vela_proto::base_command::Type;
use vela_proto::command_ack::AckType;
use vela_proto::tables;

use super::{FIRST, IN_BODY, SECOND, walk_base_command};
use crate::required::{check_field, check_seen};
use crate::wire::{LEN, Malformed, NESTING, ProtobufWireReader, VARINT, key};

/// The protobuf tag of `BaseCommand.ack`.
const ACK: u32 = key(Type::Ack as u32, LEN);
/// The protobuf tag of `CommandAck.message_id`.
const MESSAGE_ID: u32 = key(3, LEN);
/// The protobuf tags of `MessageIdData.ack_set`, in its unpacked and packed encodings.
const ACK_SET: u32 = key(5, VARINT);
const ACK_SET_PACKED: u32 = key(5, LEN);

/// An ACK command.
#[derive(Debug, Clone, Copy)]
pub struct AckView<'a> {
    /// The consumer id that the client chose on this connection.
    pub consumer_id: u64,
    /// Whether the acknowledgment is individual or cumulative.
    pub ack_type: AckType,
    /// Present if the client wants an ACK_RESPONSE.
    pub request_id: Option<u64>,
    /// Whether both halves of a transaction id are present.
    pub has_txn: bool,
    /// The raw, possibly unknown `CommandAck.ValidationError` value that says why the client
    /// discarded the message.
    pub validation_error: Option<i32>,
    command: &'a [u8],
    ids: usize,
}

impl<'a> AckView<'a> {
    /// Parses an ACK from an encoded `BaseCommand`.
    ///
    /// # Errors
    /// If the command is not a well-formed ACK.
    pub fn parse(command: &'a [u8]) -> Result<Self, Malformed> {
        const CONSUMER_ID: u32 = key(1, VARINT);
        const ACK_TYPE: u32 = key(2, VARINT);
        const VALIDATION_ERROR: u32 = key(4, VARINT);
        const TXN_LEAST: u32 = key(6, VARINT);
        const TXN_MOST: u32 = key(7, VARINT);
        const REQUEST_ID: u32 = key(8, VARINT);
        let mut view = Self {
            consumer_id: 0,
            ack_type: AckType::Individual,
            request_id: None,
            has_txn: false,
            validation_error: None,
            command,
            ids: 0,
        };
        let (mut least, mut most) = (false, false);
        walk_base_command(command, Type::Ack, |body| {
            let mut reader = ProtobufWireReader::new(body);
            let mut seen = 0;
            while let Some(key) = reader.likely_key(MESSAGE_ID)? {
                match key {
                    MESSAGE_ID => {
                        let id = reader.bytes()?;
                        if plain_id(id).is_none() {
                            check_id(id)?;
                        }
                        view.ids += 1;
                    }
                    CONSUMER_ID => {
                        view.consumer_id = reader.varint()?;
                        seen |= FIRST;
                    }
                    ACK_TYPE => {
                        let value = reader.varint()? as i32;
                        view.ack_type =
                            AckType::try_from(value).map_err(|_| Malformed::UnknownEnum {
                                message: "CommandAck",
                                field: "ack_type",
                                value,
                            })?;
                        seen |= SECOND;
                    }
                    VALIDATION_ERROR => view.validation_error = Some(reader.varint()? as i32),
                    REQUEST_ID => view.request_id = Some(reader.varint()?),
                    TXN_LEAST => {
                        reader.varint()?;
                        least = true;
                    }
                    TXN_MOST => {
                        reader.varint()?;
                        most = true;
                    }
                    other => {
                        check_field(&tables::COMMAND_ACK, other, &mut reader, IN_BODY)?;
                    }
                }
            }
            check_seen(&tables::COMMAND_ACK, seen)
        })?;
        view.has_txn = least && most;
        Ok(view)
    }

    /// Returns an iterator over the ACK's message ids, in the order sent.
    #[must_use]
    pub fn ids(&self) -> AckIds<'a> {
        AckIds {
            command: ProtobufWireReader::new(self.command),
            body: ProtobufWireReader::new(&[]),
            left: self.ids,
        }
    }
}

/// The remaining nesting depth allowed inside a `MessageIdData` of the ACK.
const IN_ID: u32 = IN_BODY - 1;

/// The protobuf tags of the fields of `MessageIdData`.
const LEDGER: u32 = key(1, VARINT);
const ENTRY: u32 = key(2, VARINT);
const PARTITION: u32 = key(3, VARINT);
const BATCH_INDEX: u32 = key(4, VARINT);
const BATCH_SIZE: u32 = key(6, VARINT);

/// Fast path for the common message id that has only a ledger and an entry field, in that order.
/// Returns both values.
#[inline(always)]
fn plain_id(id: &[u8]) -> Option<(u64, u64)> {
    let mut reader = ProtobufWireReader::new(id.strip_prefix(&[LEDGER as u8])?);
    let ledger = reader.varint().ok()?;
    let mut reader = ProtobufWireReader::new(reader.rest().strip_prefix(&[ENTRY as u8])?);
    let entry = reader.varint().ok()?;
    reader.is_empty().then_some((ledger, entry))
}

fn check_id(id: &[u8]) -> Result<(), Malformed> {
    let mut reader = ProtobufWireReader::new(id);
    let mut seen = 0;
    while let Some(key) = reader.key()? {
        match key {
            LEDGER => {
                reader.varint()?;
                seen |= FIRST;
            }
            ENTRY => {
                reader.varint()?;
                seen |= SECOND;
            }
            PARTITION | BATCH_INDEX | ACK_SET | BATCH_SIZE => {
                reader.varint()?;
            }
            other => {
                check_field(&tables::MESSAGE_ID_DATA, other, &mut reader, IN_ID)?;
            }
        }
    }
    check_seen(&tables::MESSAGE_ID_DATA, seen)
}

/// A message id in an ACK.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AckId<'a> {
    /// The ledger id of the entry.
    pub ledger: u64,
    /// The entry id within the ledger.
    pub entry: u64,
    /// The partition index, or −1 if absent. The broker ignores it.
    pub partition: i32,
    /// The message's index in its batch, or −1 if absent.
    pub batch_index: i32,
    /// Number of messages in the batch, according to the client.
    pub batch_size: Option<i32>,
    /// The bitset of the batch's messages that are **not** acknowledged.
    pub ack_set: AckSet<'a>,
}

impl<'a> AckId<'a> {
    /// Parses an already validated message id. Any field that cannot be read keeps its default.
    #[inline(always)]
    fn read(id: &'a [u8]) -> Self {
        let out = Self {
            ledger: 0,
            entry: 0,
            partition: -1,
            batch_index: -1,
            batch_size: None,
            ack_set: AckSet::default(),
        };
        match plain_id(id) {
            Some((ledger, entry)) => Self {
                ledger,
                entry,
                ..out
            },
            None => {
                let mut filled = out;
                // Checked by `check_id` when the command was parsed.
                let _ = filled.fill(id);
                filled
            }
        }
    }

    fn fill(&mut self, id: &'a [u8]) -> Result<(), Malformed> {
        let mut reader = ProtobufWireReader::new(id);
        while let Some(key) = reader.key()? {
            match key {
                LEDGER => self.ledger = reader.varint()?,
                ENTRY => self.entry = reader.varint()?,
                PARTITION => self.partition = reader.varint()? as i32,
                BATCH_INDEX => self.batch_index = reader.varint()? as i32,
                BATCH_SIZE => self.batch_size = Some(reader.varint()? as i32),
                ACK_SET | ACK_SET_PACKED => {
                    self.ack_set = AckSet { id };
                    reader.skip(key, NESTING)?;
                }
                other => reader.skip(other, NESTING)?,
            }
        }
        Ok(())
    }
}

/// An iterator over the message ids of an ACK.
#[derive(Debug, Clone)]
pub struct AckIds<'a> {
    command: ProtobufWireReader<'a>,
    body: ProtobufWireReader<'a>,
    left: usize,
}

/// A saved position of an [`AckIds`] iterator that does not borrow the command.
#[derive(Debug, Clone, Copy)]
pub struct AckMark {
    /// The saved read position, as the number of bytes of the encoded `BaseCommand` that follow the
    /// `CommandAck` being read. `body` is the number of unread bytes in that `CommandAck`.
    command: usize,
    body: usize,
    left: usize,
}

impl AckMark {
    /// Returns an iterator over the remaining message ids. `command` must be the command that this
    /// saved position was taken from.
    #[must_use]
    pub fn resume(self, command: &[u8]) -> AckIds<'_> {
        let (read, rest) = command.split_at(command.len().saturating_sub(self.command));
        let (_, body) = read.split_at(read.len().saturating_sub(self.body));
        AckIds {
            command: ProtobufWireReader::new(rest),
            body: ProtobufWireReader::new(body),
            left: self.left,
        }
    }
}

impl<'a> AckIds<'a> {
    /// Saves the iterator's position, so that it can be resumed later.
    #[must_use]
    pub fn mark(&self) -> AckMark {
        AckMark {
            command: self.command.rest().len(),
            body: self.body.rest().len(),
            left: self.left,
        }
    }

    /// Advances to the value of the next message id. Returns `false` if there is none.
    fn skip_to_id(&mut self) -> Result<bool, Malformed> {
        loop {
            while let Some(key) = self.body.key()? {
                if key == MESSAGE_ID {
                    return Ok(true);
                }
                self.body.skip(key, NESTING)?;
            }
            match self.command.key()? {
                None => return Ok(false),
                Some(ACK) => self.body = ProtobufWireReader::new(self.command.bytes()?),
                Some(key) => self.command.skip(key, NESTING)?,
            }
        }
    }
}

impl<'a> Iterator for AckIds<'a> {
    type Item = AckId<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<AckId<'a>> {
        // The command was checked when parsed, so there is no error to report.
        if !self.body.next_is(MESSAGE_ID) && !self.skip_to_id().ok()? {
            return None;
        }
        let id = self.body.bytes().ok()?;
        self.left = self.left.saturating_sub(1);
        Some(AckId::read(id))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left, Some(self.left))
    }
}

impl ExactSizeIterator for AckIds<'_> {}

/// The `ack_set` of a message id: 64-bit words, lowest batch index first. A set bit is a message
/// that is **not** acknowledged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AckSet<'a> {
    /// The encoded `MessageIdData` that contains the ack set, or empty if there is none.
    id: &'a [u8],
}

impl<'a> AckSet<'a> {
    /// Returns whether no ack set was sent, which means that the whole entry is acknowledged.
    #[must_use]
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.id.is_empty() || self.iter().next().is_none()
    }

    /// Returns an iterator over the ack set's 64-bit words.
    #[must_use]
    pub fn iter(&self) -> AckSetWords<'a> {
        AckSetWords {
            id: ProtobufWireReader::new(self.id),
            packed: ProtobufWireReader::new(&[]),
        }
    }
}

impl<'a> IntoIterator for AckSet<'a> {
    type Item = i64;
    type IntoIter = AckSetWords<'a>;

    fn into_iter(self) -> AckSetWords<'a> {
        self.iter()
    }
}

/// An iterator over the words of an [`AckSet`].
#[derive(Debug, Clone)]
pub struct AckSetWords<'a> {
    id: ProtobufWireReader<'a>,
    packed: ProtobufWireReader<'a>,
}

impl AckSetWords<'_> {
    fn advance(&mut self) -> Result<Option<i64>, Malformed> {
        loop {
            if !self.packed.is_empty() {
                return self.packed.varint().map(|word| Some(word as i64));
            }
            match self.id.key()? {
                None => return Ok(None),
                Some(ACK_SET) => return self.id.varint().map(|word| Some(word as i64)),
                Some(ACK_SET_PACKED) => self.packed = ProtobufWireReader::new(self.id.bytes()?),
                Some(key) => self.id.skip(key, NESTING)?,
            }
        }
    }
}

impl Iterator for AckSetWords<'_> {
    type Item = i64;

    fn next(&mut self) -> Option<i64> {
        self.advance().ok().flatten()
    }
}
