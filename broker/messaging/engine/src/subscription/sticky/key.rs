//! Computes the hash of an entry's sticky key, as Pulsar does.

use std::io::Write;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine as _, alphabet};
use vela_codec::hot::MetadataView;

use crate::base::murmur::murmur3;

/// The fallback key for an entry whose key cannot be decoded.
const NO_KEY: &[u8] = b"NONE_KEY";

/// The hash of an entry's key: its ordering key, or else its partition key, or else `producer-sequence`.
///
/// Only the entry's metadata counts: a batch is routed by its own key, whatever messages it contains. A partition key
/// that is flagged as base64 but is invalid counts as one fixed key.
#[inline(always)]
pub(crate) fn key_hash(metadata: &MetadataView<'_>) -> u32 {
    if let Some(key) = metadata.ordering_key {
        return murmur3(key);
    }
    match metadata.partition_key {
        Some(key) if metadata.partition_key_b64 => base64_hash(key),
        Some(key) => string_hash(key),
        None => sequence_hash(metadata.producer_name, metadata.sequence_id),
    }
}

fn base64_hash(text: &[u8]) -> u32 {
    decode_base64(text).map_or_else(|| murmur3(NO_KEY), |key| murmur3(&key))
}

/// The hash of the key `producer-sequence`.
fn sequence_hash(producer: &[u8], sequence_id: u64) -> u32 {
    let mut key = Vec::with_capacity(producer.len() + 21);
    key.extend_from_slice(producer);
    // Java prints the 64 bits as a signed number. Writing to memory does not fail.
    let _ = write!(key, "-{}", sequence_id as i64);
    string_hash(&key)
}

/// Pulsar's hash of a string: that of its UTF-8 bytes after Java has decoded it.
fn string_hash(string: &[u8]) -> u32 {
    match string.is_ascii() || std::str::from_utf8(string).is_ok() {
        true => murmur3(string),
        false => murmur3(&as_java_reads(string)),
    }
}

/// Replaces invalid UTF-8 with U+FFFD as Java does: like the standard library, but once for a whole or truncated
/// surrogate.
#[cold]
fn as_java_reads(string: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(string.len() * 3);
    let mut rest = string;
    while let Some(chunk) = rest.utf8_chunks().next() {
        out.extend_from_slice(chunk.valid().as_bytes());
        let broken = rest.get(chunk.valid().len()..).unwrap_or_default();
        let len = match broken {
            [] => break,
            [0xed, 0xa0..=0xbf, 0x80..=0xbf, ..] => 3,
            [0xed, 0xa0..=0xbf, ..] => 2,
            _ => chunk.invalid().len(),
        };
        out.extend_from_slice("\u{fffd}".as_bytes());
        rest = broken.get(len..).unwrap_or_default();
    }
    out
}

/// Decodes as Java's basic decoder does: the padding is complete or absent, and unused bits at the end are ignored.
fn decode_base64(text: &[u8]) -> Option<Vec<u8>> {
    const CONFIG: GeneralPurposeConfig = GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent);
    static DECODER: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, CONFIG);
    // The library would also accept incomplete padding.
    if text.ends_with(b"=") && !text.len().is_multiple_of(4) {
        return None;
    }
    DECODER.decode(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metadata() -> MetadataView<'static> {
        MetadataView {
            producer_name: b"producer",
            sequence_id: 7,
            ..MetadataView::default()
        }
    }

    #[test]
    fn the_ordering_key_wins_then_the_partition_key_then_the_name_of_the_message() {
        let none = metadata();
        assert_eq!(key_hash(&none), murmur3(b"producer-7"));
        let large = MetadataView {
            sequence_id: u64::MAX,
            ..none
        };
        assert_eq!(key_hash(&large), murmur3(b"producer--1"));
        let keyed = MetadataView {
            partition_key: Some(b"a2V5MQ=="),
            ..none
        };
        assert_eq!(key_hash(&keyed), murmur3(b"a2V5MQ=="));
        let encoded = MetadataView {
            partition_key_b64: true,
            ..keyed
        };
        assert_eq!(key_hash(&encoded), murmur3(b"key1"));
        let ordered = MetadataView {
            ordering_key: Some(b"order"),
            ..encoded
        };
        assert_eq!(key_hash(&ordered), murmur3(b"order"));
        let empty = MetadataView {
            ordering_key: Some(b""),
            ..encoded
        };
        assert_eq!(key_hash(&empty), murmur3(b""), "empty is a key");
        let broken = MetadataView {
            partition_key: Some(b"a2V5MQ="),
            ..encoded
        };
        assert_eq!(key_hash(&broken), murmur3(b"NONE_KEY"));
    }

    /// The expected values were observed with Pulsar 5.0.1: sixteen STICKY consumers share the hash
    /// ranges, and each key is paired with the consumer that received it.
    #[test]
    fn strings_that_are_not_utf8_hash_as_in_pulsar() {
        let seen: [(&[u8], u16); 27] = [
            (b"key1", 0),
            (b"\xff", 10),
            (b"\xfe\xfe", 0),
            (b"caf\xe9", 4),
            (b"\xe2\x82", 10),
            (b"\xe2\x82x", 12),
            (b"\xf0\x9f\x98", 10),
            (b"\xf0\x9f\x98x", 12),
            (b"\xc0\x80", 0),
            (b"\xed\xa0\x80", 10),
            (b"\xed\xa0\x80\xed\xb0\x80", 0),
            (b"\xf8\x88\x80\x80\x80", 0),
            (b"a\xff\xfeb", 12),
            (b"\xf4\x90\x80\x80", 14),
            (b"\xe0\x80\x80", 0),
            (b"\xf0\x80\x80\x80", 14),
            (b"\xf0\x9f", 10),
            (b"\xf0\x9fx", 12),
            (b"\xed\xa0", 10),
            (b"\xed\xa0x", 12),
            (b"\xed\xa0\xff", 0),
            (b"\xf4\x90\x80", 0),
            (b"\xf4\x90", 0),
            (b"\xf1\x80\x80\xff", 0),
            (b"\xe0\xff", 0),
            (b"\xe0\x9f\xff", 0),
            (b"\xe0\xa0\xff", 0),
        ];
        for (key, consumer) in seen {
            let keyed = MetadataView {
                partition_key: Some(key),
                ..metadata()
            };
            let slot = super::super::range_slot(key_hash(&keyed));
            assert_eq!(slot / 4096, consumer, "{key:x?}");
        }
        let unnamed = MetadataView {
            producer_name: b"p\xff",
            ..metadata()
        };
        assert_eq!(key_hash(&unnamed), murmur3("p\u{fffd}-7".as_bytes()));
    }

    #[test]
    fn base64_of_every_length() {
        let ok: [(&str, &[u8]); 10] = [
            ("", b""),
            ("Zg==", b"f"),
            ("Zg", b"f"),
            ("Zh==", b"f"),
            ("Zm9", b"fo"),
            ("Zm8=", b"fo"),
            ("Zm8", b"fo"),
            ("Zm9v", b"foo"),
            ("Zm9vYmFy", b"foobar"),
            ("+/+/", &[0xfb, 0xff, 0xbf]),
        ];
        for (text, bytes) in ok {
            assert_eq!(
                decode_base64(text.as_bytes()).as_deref(),
                Some(bytes),
                "{text}"
            );
        }
        for text in [
            "Z", "=", "Zg=", "Zg===", "Zm9v=", "Z-_v", "Zg==Zg==", "Zm 9", "Zm9v\n", "====",
            "Z===", "Zm9v====", "Zg=A", "Zm8==", "Zg==Zg",
        ] {
            assert_eq!(decode_base64(text.as_bytes()), None, "{text}");
        }
    }
}
