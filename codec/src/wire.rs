//! An in-place reader for the protobuf wire format.

use thiserror::Error;

/// The reason why a command or metadata cannot be decoded. A connection that sent a malformed
/// command must be closed without a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Malformed {
    /// A field extends past the end of its message.
    #[error("a field is cut off at the end of its message")]
    Truncated,
    /// A varint of more than ten bytes or 64 bits.
    #[error("a varint is longer than 64 bits")]
    Varint,
    /// A protobuf tag with field number 0, an unknown wire type, or more than 32 bits.
    #[error("a field key is not valid")]
    Key,
    /// The wire type of a known field is not that of its schema.
    #[error("field {field} of {message} has the wrong wire type")]
    WireType {
        /// The name of the protobuf message.
        message: &'static str,
        /// The name of the field.
        field: &'static str,
    },
    /// A required field is absent.
    #[error("required field {field} of {message} is missing")]
    Missing {
        /// The name of the protobuf message.
        message: &'static str,
        /// The name of the missing field.
        field: &'static str,
    },
    /// A required enum field has a value that the schema does not define.
    #[error("required field {field} of {message} has the unknown value {value}")]
    UnknownEnum {
        /// The name of the protobuf message.
        message: &'static str,
        /// The name of the enum field.
        field: &'static str,
        /// The value received.
        value: i32,
    },
    /// More than 100 protobuf messages are nested in each other.
    #[error("messages are nested more than 100 deep")]
    Nesting,
    /// A protobuf group is not terminated, or a group end has no matching start.
    #[error("a group does not end where it should")]
    Group,
    /// The body field for the command's `type` is absent.
    #[error("the command of type {0} lacks its body")]
    MissingBody(i32),
    /// The command's type differs from the type that the parser expects.
    #[error("the command has type {0}, not the type expected")]
    UnexpectedType(i32),
}

/// Maximum nesting depth below the outermost message, as in other protobuf implementations.
pub(crate) const NESTING: u32 = 100;

pub(crate) const VARINT: u32 = 0;
pub(crate) const FIXED64: u32 = 1;
pub(crate) const LEN: u32 = 2;
const START_GROUP: u32 = 3;
const END_GROUP: u32 = 4;
const FIXED32: u32 = 5;

/// Returns a field's protobuf tag (number and wire type) as a constant that can be used in `match`
/// patterns.
pub(crate) const fn key(number: u32, wire_type: u32) -> u32 {
    number << 3 | wire_type
}

/// A cursor over the unread bytes of an encoded protobuf message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProtobufWireReader<'a> {
    rest: &'a [u8],
}

impl<'a> ProtobufWireReader<'a> {
    #[inline]
    pub(crate) fn new(message: &'a [u8]) -> Self {
        Self { rest: message }
    }

    /// Returns the unread bytes.
    pub(crate) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Reads the next field's protobuf tag, or returns `None` at the end of the message.
    #[inline]
    pub(crate) fn key(&mut self) -> Result<Option<u32>, Malformed> {
        let key = match self.rest {
            [] => return Ok(None),
            [byte @ 0..0x80, rest @ ..] => {
                self.rest = rest;
                u32::from(*byte)
            }
            _ => u32::try_from(self.varint()?).map_err(|_| Malformed::Key)?,
        };
        if key >> 3 == 0 || key & 7 > FIXED32 {
            return Err(Malformed::Key);
        }
        Ok(Some(key))
    }

    #[inline]
    pub(crate) fn varint(&mut self) -> Result<u64, Malformed> {
        match self.rest {
            [byte @ 0..0x80, rest @ ..] => {
                self.rest = rest;
                Ok(u64::from(*byte))
            }
            [low, high @ 0..0x80, rest @ ..] => {
                self.rest = rest;
                Ok(u64::from(low & 0x7f) | u64::from(*high) << 7)
            }
            _ => self.long_varint(),
        }
    }

    fn long_varint(&mut self) -> Result<u64, Malformed> {
        let mut value = 0;
        // A fixed iteration count lets the compiler unroll the loop.
        for at in 0..10 {
            let byte = *self.rest.get(at).ok_or(Malformed::Truncated)?;
            value |= u64::from(byte & 0x7f) << (7 * at);
            // The tenth byte of a 64-bit varint may hold only one bit.
            if byte < if at == 9 { 2 } else { 0x80 } {
                return self.take(at + 1).map(|_| value);
            }
        }
        Err(Malformed::Varint)
    }

    /// Reads the value of a length-delimited field.
    #[inline]
    pub(crate) fn bytes(&mut self) -> Result<&'a [u8], Malformed> {
        let len = usize::try_from(self.varint()?).map_err(|_| Malformed::Truncated)?;
        self.take(len)
    }

    #[inline]
    fn take(&mut self, len: usize) -> Result<&'a [u8], Malformed> {
        let (taken, rest) = self
            .rest
            .split_at_checked(len)
            .ok_or(Malformed::Truncated)?;
        self.rest = rest;
        Ok(taken)
    }

    pub(crate) fn fixed64(&mut self) -> Result<(), Malformed> {
        self.take(8).map(|_| ())
    }

    /// Skips the value of the field whose protobuf tag (`key`) was just read.
    pub(crate) fn skip(&mut self, key: u32, nesting: u32) -> Result<(), Malformed> {
        let inner = nesting.checked_sub(1).ok_or(Malformed::Nesting)?;
        match key & 7 {
            VARINT => self.varint().map(|_| ()),
            FIXED64 => self.fixed64(),
            FIXED32 => self.take(4).map(|_| ()),
            LEN => self.bytes().map(|_| ()),
            START_GROUP => loop {
                let next = self.key()?.ok_or(Malformed::Group)?;
                if next & 7 != END_GROUP {
                    self.skip(next, inner)?;
                } else if next >> 3 == key >> 3 {
                    return Ok(());
                } else {
                    return Err(Malformed::Group);
                }
            },
            _ => Err(Malformed::Group),
        }
    }
}
