//! Decodes complete commands and metadata, enforcing the protobuf schema's required fields.

use vela_proto::base_command::Type;
use vela_proto::tables::{self, Kind, Message};
use vela_proto::{BaseCommand, MessageMetadata, SingleMessageMetadata};

use crate::text::{bodies, exact, with_utf8_strings};
use crate::wire::{FIXED64, LEN, Malformed, NESTING, ProtobufWireReader, VARINT};

/// Decodes a complete command.
///
/// Unknown fields are skipped. An unknown value of an optional enum is kept as a number, for which
/// the field's accessor returns the default. Strings that are not UTF-8 are converted with
/// [`text`](crate::text::text()), and producer commands also keep the original bytes in `exact`.
///
/// # Errors
/// If the bytes are not a `BaseCommand`, a required field is missing at any depth, a required enum
/// has an unknown value, or the body that `type` announces is absent. The connection must then be
/// closed without a response.
pub fn decode_command(command: &[u8]) -> Result<BaseCommand, Malformed> {
    check_command(command)?;
    decode_checked(&tables::BASE_COMMAND, command, |whole: &mut BaseCommand| {
        if let Some(producer) = &mut whole.producer {
            producer.exact = Some(exact(bodies(command, Type::Producer)?)?);
        }
        if let Some(success) = &mut whole.producer_success {
            success.exact = Some(exact(bodies(command, Type::ProducerSuccess)?)?);
        }
        Ok(())
    })
}

/// Decodes an entry's metadata, with the same validation as [`decode_command`].
///
/// # Errors
/// If the bytes are not a `MessageMetadata` with all its required fields.
pub fn decode_metadata(metadata: &[u8]) -> Result<MessageMetadata, Malformed> {
    let message = &tables::MESSAGE_METADATA;
    check(message, metadata)?;
    decode_checked(message, metadata, |whole: &mut MessageMetadata| {
        whole.exact = Some(exact([metadata])?);
        Ok(())
    })
}

/// Decodes and validates the metadata of a message in a batch.
pub(crate) fn decode_single(metadata: &[u8]) -> Result<SingleMessageMetadata, Malformed> {
    let message = &tables::SINGLE_MESSAGE_METADATA;
    check(message, metadata)?;
    decode_checked(message, metadata, |whole: &mut SingleMessageMetadata| {
        whole.exact = Some(exact([metadata])?);
        Ok(())
    })
}

/// Decodes bytes that have passed validation. `prost` can then fail only on strings that are not
/// UTF-8, which a test verifies. Such strings are converted to text, and `keep` stores their
/// original bytes.
fn decode_checked<M: prost::Message + Default>(
    message: &'static Message,
    bytes: &[u8],
    keep: impl FnOnce(&mut M) -> Result<(), Malformed>,
) -> Result<M, Malformed> {
    M::decode(bytes).or_else(|_| {
        // Decode from a slice, so that retained fields are copied and do not keep the whole command
        // alive.
        let mut whole =
            M::decode(&*with_utf8_strings(message, bytes)?).map_err(|_| Malformed::Truncated)?;
        keep(&mut whole)?;
        Ok(whole)
    })
}

/// Checks that `bytes` encode the given message, with all required fields in it and in its nested
/// messages.
///
/// # Errors
/// If the bytes are malformed or a required field is missing.
pub fn check(message: &'static Message, bytes: &[u8]) -> Result<(), Malformed> {
    check_message(message, bytes, NESTING)
}

pub(crate) fn check_command(command: &[u8]) -> Result<(), Malformed> {
    let mut reader = ProtobufWireReader::new(command);
    let mut command_type = None;
    // Bit n is set if field n is present. The schema's field numbers end at 82.
    let mut present = 0u128;
    while let Some(key) = reader.key()? {
        if key == TYPE_KEY {
            command_type = Some(read_type(&mut reader)?);
        } else {
            check_field(&tables::BASE_COMMAND, key, &mut reader, NESTING)?;
            present |= 1u128.checked_shl(key >> 3).unwrap_or_default();
        }
    }
    let number = command_type.ok_or(MISSING_TYPE)? as i32;
    let body = u32::try_from(number)
        .ok()
        .and_then(|number| 1u128.checked_shl(number))
        .unwrap_or_default();
    if present & body == 0 {
        return Err(Malformed::MissingBody(number));
    }
    Ok(())
}

/// The protobuf tag of `BaseCommand.type`.
pub(crate) const TYPE_KEY: u32 = crate::wire::key(1, VARINT);

/// The error of a command without a type.
pub(crate) const MISSING_TYPE: Malformed = Malformed::Missing {
    message: "BaseCommand",
    field: "type",
};

/// Reads the value of `BaseCommand.type`, whose protobuf tag was just read.
#[inline(always)]
pub(crate) fn read_type(reader: &mut ProtobufWireReader<'_>) -> Result<Type, Malformed> {
    let value = reader.varint()? as i32;
    Type::try_from(value).map_err(|_| Malformed::UnknownEnum {
        message: "BaseCommand",
        field: "type",
        value,
    })
}

fn check_message(message: &'static Message, bytes: &[u8], nesting: u32) -> Result<(), Malformed> {
    let mut reader = ProtobufWireReader::new(bytes);
    let mut seen = 0;
    while let Some(key) = reader.key()? {
        seen |= check_field(message, key, &mut reader, nesting)?;
    }
    check_seen(message, seen)
}

/// Checks that the bitmask `seen` has the bit of each required field of the protobuf message.
#[inline]
pub(crate) fn check_seen(message: &'static Message, seen: u64) -> Result<(), Malformed> {
    if seen & message.required == message.required {
        Ok(())
    } else {
        Err(missing(message, seen))
    }
}

#[cold]
fn missing(message: &'static Message, seen: u64) -> Malformed {
    let field = message
        .fields
        .iter()
        .find(|field| field.required & !seen != 0)
        .map_or("", |field| field.name);
    Malformed::Missing {
        message: message.name,
        field,
    }
}

/// Validates and skips one protobuf field whose tag was just read. Returns the field's bit in the
/// mask of required fields, or 0 if it is not required.
#[inline(always)]
pub(crate) fn check_field(
    message: &'static Message,
    key: u32,
    reader: &mut ProtobufWireReader<'_>,
    nesting: u32,
) -> Result<u64, Malformed> {
    reader.on_copy(|reader| check_value(message, key, reader, nesting))
}

fn check_value(
    message: &'static Message,
    key: u32,
    reader: &mut ProtobufWireReader<'_>,
    nesting: u32,
) -> Result<u64, Malformed> {
    let Some(field) = message.field(key >> 3) else {
        reader.skip(key, nesting)?;
        return Ok(0);
    };
    let wire_type = key & 7;
    match (&field.kind, wire_type) {
        (Kind::Varint, VARINT) => {
            reader.varint()?;
        }
        (Kind::Enum(known), VARINT) => {
            let value = reader.varint()? as i32;
            if field.required != 0 && !known.contains(&value) {
                return Err(Malformed::UnknownEnum {
                    message: message.name,
                    field: field.name,
                    value,
                });
            }
        }
        (Kind::Varint | Kind::Enum(_), LEN) if field.repeated => {
            let mut packed = ProtobufWireReader::new(reader.bytes()?);
            while !packed.is_empty() {
                packed.varint()?;
            }
        }
        (Kind::Fixed64, FIXED64) => reader.fixed64()?,
        (Kind::Bytes | Kind::String, LEN) => {
            reader.bytes()?;
        }
        (Kind::Message(nested), LEN) => {
            let inner = nesting.checked_sub(1).ok_or(Malformed::Nesting)?;
            check_message(nested, reader.bytes()?, inner)?;
        }
        _ => {
            return Err(Malformed::WireType {
                message: message.name,
                field: field.name,
            });
        }
    }
    Ok(field.required)
}

#[cfg(test)]
mod tests;
