//! Converts protocol strings, which may be arbitrary bytes, to text.
//!
//! In proto2 a string is just bytes, and the C++ and Go clients send whatever their users provide.
//! Strings that are only forwarded stay bytes. Names of topics, subscriptions and producers need a
//! text form for logs, HTTP and users. Valid UTF-8 is used unchanged. In other strings, each
//! invalid byte becomes U+FFFD followed by two hexadecimal digits, as in `caf�E9`, so that
//! different names stay different.

use std::borrow::Cow;
use std::fmt::Write as _;

use bytes::{Bytes, BytesMut};
use vela_proto::base_command::Type;
use vela_proto::tables::{Kind, Message};
use vela_proto::{Exact, Strings};

use crate::encode::varint;
use crate::wire::{LEN, Malformed, NESTING, ProtobufWireReader, key};

/// The character that precedes the two hexadecimal digits of an escaped byte.
const MARK: char = char::REPLACEMENT_CHARACTER;

/// Converts a protocol string to text. Valid UTF-8 is returned unchanged. Otherwise invalid bytes
/// are escaped, which takes up to five bytes per input byte.
#[must_use]
pub fn text(bytes: &[u8]) -> Cow<'_, str> {
    match std::str::from_utf8(bytes) {
        Ok(text) => Cow::Borrowed(text),
        Err(_) => Cow::Owned(escape(bytes)),
    }
}

#[cold]
fn escape(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len() + 16);
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            // Escape a U+FFFD in the input too. Otherwise two different strings could produce the
            // same text.
            if character == MARK {
                put_hex(&mut out, MARK.encode_utf8(&mut [0; 4]).as_bytes());
            } else {
                out.push(character);
            }
        }
        put_hex(&mut out, chunk.invalid());
    }
    out
}

fn put_hex(out: &mut String, bytes: &[u8]) {
    for byte in bytes {
        // Writing to a String does not fail.
        let _ = write!(out, "{MARK}{byte:02X}");
    }
}

/// Re-encodes a message with its strings converted to valid UTF-8, so that `prost` can decode it.
/// The caller must have validated the message, which also bounds its nesting depth.
#[cold]
pub(crate) fn with_utf8_strings(
    message: &'static Message,
    bytes: &[u8],
) -> Result<BytesMut, Malformed> {
    let mut out = BytesMut::with_capacity(bytes.len() + 64);
    let mut reader = ProtobufWireReader::new(bytes);
    loop {
        let field = reader.rest();
        let Some(key) = reader.key()? else {
            return Ok(out);
        };
        let kind = message.field(key >> 3).map(|field| &field.kind);
        match kind {
            Some(Kind::String) if key & 7 == LEN => {
                put(&mut out, key, text(reader.bytes()?).as_bytes());
            }
            Some(Kind::Message(nested)) if key & 7 == LEN => {
                put(&mut out, key, &with_utf8_strings(nested, reader.bytes()?)?);
            }
            _ => {
                reader.skip(key, NESTING)?;
                let len = field.len() - reader.rest().len();
                out.extend_from_slice(field.get(..len).unwrap_or_default());
            }
        }
    }
}

/// Returns all occurrences of a command's body of type `of`, which is the field whose number equals
/// the type's value.
pub(crate) fn bodies(command: &[u8], of: Type) -> Result<Vec<&[u8]>, Malformed> {
    let mut found = Vec::new();
    let mut reader = ProtobufWireReader::new(command);
    while let Some(next) = reader.key()? {
        if next == key(of as u32, LEN) {
            found.push(reader.bytes()?);
        } else {
            reader.skip(next, NESTING)?;
        }
    }
    Ok(found)
}

/// Extracts the original bytes of a message's producer name, key and properties. Several `parts` of
/// the message are merged.
pub(crate) fn exact<'a, const NAME: u32, const KEY: u32, const PROPERTIES: u32>(
    parts: impl IntoIterator<Item = &'a [u8]>,
) -> Result<Exact<NAME, KEY, PROPERTIES>, Malformed> {
    let mut strings = Strings::default();
    for part in parts {
        let mut reader = ProtobufWireReader::new(part);
        while let Some(next) = reader.key()? {
            if next & 7 != LEN {
                reader.skip(next, NESTING)?;
                continue;
            }
            let value = reader.bytes()?;
            match next >> 3 {
                number if number == PROPERTIES => strings.properties.push(pair(value)?),
                number if number == KEY => {
                    strings.partition_key = Some(Bytes::copy_from_slice(value));
                }
                number if number == NAME => {
                    strings.producer_name = Some(Bytes::copy_from_slice(value));
                }
                _ => {}
            }
        }
    }
    Ok(Exact::Received(Box::new(strings)))
}

/// Parses an encoded `KeyValue` into the raw bytes of its key and value.
fn pair(bytes: &[u8]) -> Result<(Bytes, Bytes), Malformed> {
    let (mut name, mut value) = (Bytes::new(), Bytes::new());
    let mut reader = ProtobufWireReader::new(bytes);
    while let Some(next) = reader.key()? {
        if next == key(1, LEN) {
            name = Bytes::copy_from_slice(reader.bytes()?);
        } else if next == key(2, LEN) {
            value = Bytes::copy_from_slice(reader.bytes()?);
        } else {
            reader.skip(next, NESTING)?;
        }
    }
    Ok((name, value))
}

fn put(out: &mut BytesMut, key: u32, value: &[u8]) {
    varint(out, u64::from(key));
    varint(out, value.len() as u64);
    out.extend_from_slice(value);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn text_is_itself_and_other_bytes_are_named_one_by_one() {
        let cases: [(&[u8], &str); 8] = [
            (b"", ""),
            ("caf\u{e9}".as_bytes(), "caf\u{e9}"),
            (b"caf\xe9", "caf\u{fffd}E9"),
            (b"\xff\x00\x01", "\u{fffd}FF\0\u{1}"),
            (b"\xe2\x82x", "\u{fffd}E2\u{fffd}82x"),
            // Valid UTF-8 keeps its U+FFFD unchanged. In an invalid string, a U+FFFD is escaped as
            // its three bytes.
            ("\u{fffd}E9".as_bytes(), "\u{fffd}E9"),
            (
                b"\xef\xbf\xbdE9\xff",
                "\u{fffd}EF\u{fffd}BF\u{fffd}BDE9\u{fffd}FF",
            ),
            (b"\xe9\xff", "\u{fffd}E9\u{fffd}FF"),
        ];
        for (bytes, expected) in cases {
            assert_eq!(text(bytes), expected, "{bytes:x?}");
        }
    }

    /// Generates byte strings that often resemble text, including U+FFFD and hexadecimal digits.
    fn string() -> impl Strategy<Value = Vec<u8>> {
        let part = prop_oneof![
            any::<u8>().prop_map(|byte| vec![byte]),
            Just("\u{fffd}".as_bytes().to_vec()),
            Just(b"FF".to_vec()),
            Just(vec![0xff]),
        ];
        proptest::collection::vec(part, 0..6).prop_map(|parts| parts.concat())
    }

    proptest! {
        #[test]
        fn strings_that_are_not_text_have_a_text_each(a in string(), b in string()) {
            let is_text = |bytes: &[u8]| std::str::from_utf8(bytes).is_ok();
            if !is_text(&a) && !is_text(&b) {
                prop_assert_eq!(text(&a) == text(&b), a == b);
            }
        }
    }
}
