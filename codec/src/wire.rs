//! An in-place reader for the protobuf wire format.

use std::num::NonZeroUsize;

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

/// Maximum length of a varint, in bytes.
pub(crate) const VARINT_MAX: usize = 10;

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
///
/// A parser is much faster if its reader stays in registers, which requires that no call receives
/// the reader's address. So the methods are always inlined, and long code runs [on a
/// copy](Self::on_copy).
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProtobufWireReader<'a> {
    rest: &'a [u8],
}

impl<'a> ProtobufWireReader<'a> {
    #[inline(always)]
    pub(crate) fn new(message: &'a [u8]) -> Self {
        Self { rest: message }
    }

    /// Returns the unread bytes.
    #[inline(always)]
    pub(crate) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    #[inline(always)]
    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Calls `read` with a copy of the reader, and continues where that copy ends.
    #[inline(always)]
    pub(crate) fn on_copy<T>(&mut self, read: impl FnOnce(&mut Self) -> T) -> T {
        let mut copy = *self;
        let result = read(&mut copy);
        *self = copy;
        result
    }

    /// Reads the next field's protobuf tag, or returns `None` at the end of the message.
    #[inline(always)]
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

    /// Reads the next protobuf tag only if it is `key`, which must fit in one byte.
    ///
    /// Encoders write fields in the order of their numbers, so a parser can predict its first
    /// required fields. That is cheaper than decoding, validating and matching their tags.
    #[inline(always)]
    pub(crate) fn next_is(&mut self, key: u32) -> bool {
        debug_assert!(key < 0x80, "the tag {key} has more than one byte");
        match self.rest {
            [byte, rest @ ..] if u32::from(*byte) == key => {
                self.rest = rest;
                true
            }
            _ => false,
        }
    }

    /// Like [`Self::key`], but faster if the tag is `likely`, which must fit in one byte.
    #[inline(always)]
    pub(crate) fn likely_key(&mut self, likely: u32) -> Result<Option<u32>, Malformed> {
        match self.next_is(likely) {
            true => Ok(Some(likely)),
            false => self.key(),
        }
    }

    #[inline(always)]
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
            bytes => {
                let (value, len) = long_varint(bytes).ok_or(Malformed::Varint)?;
                self.take(len.get()).map(|_| value)
            }
        }
    }

    /// Like [`Self::varint`], for a value that is always long. The decoding is inlined, so a caller
    /// that ignores the value only searches for its end.
    #[inline(always)]
    pub(crate) fn timestamp(&mut self) -> Result<u64, Malformed> {
        let (value, len) = decode_varint(self.rest).ok_or(Malformed::Varint)?;
        self.take(len.get()).map(|_| value)
    }

    /// Reads the value of a length-delimited field.
    #[inline(always)]
    pub(crate) fn bytes(&mut self) -> Result<&'a [u8], Malformed> {
        let len = usize::try_from(self.varint()?).map_err(|_| Malformed::Truncated)?;
        self.take(len)
    }

    #[inline(always)]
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
    #[inline(always)]
    pub(crate) fn skip(&mut self, key: u32, nesting: u32) -> Result<(), Malformed> {
        self.on_copy(|reader| reader.skip_value(key, nesting))
    }

    fn skip_value(&mut self, key: u32, nesting: u32) -> Result<(), Malformed> {
        let inner = nesting.checked_sub(1).ok_or(Malformed::Nesting)?;
        match key & 7 {
            VARINT => self.varint().map(|_| ()),
            FIXED64 => self.fixed64(),
            FIXED32 => self.take(4).map(|_| ()),
            LEN => self.bytes().map(|_| ()),
            START_GROUP => loop {
                let next = self.key()?.ok_or(Malformed::Group)?;
                if next & 7 != END_GROUP {
                    self.skip_value(next, inner)?;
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

/// Decodes the varint at the start of `bytes`, and returns its value and length, or `None` if it
/// exceeds 64 bits. The length of a truncated varint exceeds that of `bytes`. Unlike a
/// [`Malformed`], this result is returned in registers.
#[inline(always)]
fn decode_varint(bytes: &[u8]) -> Option<(u64, NonZeroUsize)> {
    let byte = |at: usize| u64::from(bytes.get(at).copied().unwrap_or(0));
    let mut value = 0;
    // A fixed iteration count lets the compiler unroll the loop.
    for at in 0..VARINT_MAX - 1 {
        value |= (byte(at) & 0x7f) << (7 * at);
        if byte(at) < 0x80 {
            return Some((value, NonZeroUsize::new(at + 1)?));
        }
    }
    // The tenth byte of a 64-bit varint may hold only one bit.
    let last = byte(VARINT_MAX - 1);
    (last < 2).then_some((value | last << 63, NonZeroUsize::new(VARINT_MAX)?))
}

/// The one copy of [`decode_varint`] for all fields that are usually short.
#[inline(never)]
fn long_varint(bytes: &[u8]) -> Option<(u64, NonZeroUsize)> {
    decode_varint(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads one varint in both ways, and returns its value and the number of bytes after it.
    fn read(bytes: &[u8]) -> Result<(u64, usize), Malformed> {
        let [mut short, mut long] = [ProtobufWireReader::new(bytes); 2];
        let result = short.varint().map(|value| (value, short.rest().len()));
        let timestamp = long.timestamp().map(|value| (value, long.rest().len()));
        assert_eq!(timestamp, result);
        result
    }

    #[test]
    fn varints_of_every_length_are_read_unless_truncated() {
        for value in (0..64).flat_map(|bits| [1 << bits, u64::MAX >> bits]) {
            let mut bytes = Vec::new();
            prost::encoding::encode_varint(value, &mut bytes);
            assert_eq!(read(&bytes), Ok((value, 0)));
            assert_eq!(read(&[&bytes[..], &[0xff]].concat()), Ok((value, 1)));
            while bytes.pop().is_some() {
                assert_eq!(read(&bytes), Err(Malformed::Truncated));
            }
        }
    }

    #[test]
    fn a_varint_has_at_most_64_bits() {
        for last in [2, 0x7f, 0x80, 0xff] {
            let bytes = [&[0xff; 9][..], &[last, 0]].concat();
            assert_eq!(read(&bytes), Err(Malformed::Varint));
        }
    }
}
