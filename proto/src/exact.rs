//! Preserves the original bytes of strings that are not valid UTF-8.
//!
//! In proto2 a string is just bytes, and the C++ and Go clients send whatever their users provide.
//! The generated types still use `String` fields, because nearly all strings are valid UTF-8. If
//! one is not, the message also carries an [`Exact`] with the original bytes.

use bytes::{Buf, BufMut, Bytes};
use prost::DecodeError;
use prost::encoding::{self, DecodeContext, WireType};

/// The raw bytes of a protobuf message's producer name, partition key and properties, which need
/// not be valid UTF-8. Fields that the message type lacks are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Strings {
    /// The raw bytes of `producer_name`.
    pub producer_name: Option<Bytes>,
    /// The raw bytes of `partition_key`.
    pub partition_key: Option<Bytes>,
    /// The raw names and values of `properties`.
    pub properties: Vec<(Bytes, Bytes)>,
}

/// The raw bytes of a protobuf message's string fields, kept if any of them is not valid UTF-8. The
/// const parameters are the field numbers of its producer name, partition key and properties, or 0
/// for a field that it lacks.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Exact<const NAME: u32, const KEY: u32, const PROPERTIES: u32> {
    /// The raw bytes as received, while the message's ordinary `String` fields hold an escaped
    /// version. This variant is ignored when the message is encoded; see
    /// [`MessageMetadata::faithful`](crate::MessageMetadata::faithful).
    Received(Box<Strings>),
    /// Raw bytes to encode in place of the message's `String` fields, after its other fields. The
    /// replaced optional and repeated fields must be empty. A replaced required field occurs twice,
    /// and readers use the last occurrence.
    ToSend(Box<Strings>),
}

impl<const NAME: u32, const KEY: u32, const PROPERTIES: u32> Exact<NAME, KEY, PROPERTIES> {
    /// Returns the raw bytes of the string fields, whether they were received or are to be sent.
    #[must_use]
    pub fn strings(&self) -> &Strings {
        let (Self::Received(strings) | Self::ToSend(strings)) = self;
        strings
    }

    /// Encodes the raw string fields, if they are meant to be sent (`ToSend`). Called by the code
    /// that prost generates, which treats this type as a `oneof`.
    pub(crate) fn encode(&self, out: &mut impl BufMut) {
        let Self::ToSend(strings) = self else {
            return;
        };
        for (name, value) in &strings.properties {
            encoding::encode_key(PROPERTIES, WireType::LengthDelimited, out);
            encoding::encode_varint(pair_len(name, value) as u64, out);
            encoding::bytes::encode(1, name, out);
            encoding::bytes::encode(2, value, out);
        }
        for (number, string) in [
            (NAME, &strings.producer_name),
            (KEY, &strings.partition_key),
        ] {
            if let Some(string) = string {
                encoding::bytes::encode(number, string, out);
            }
        }
    }

    pub(crate) fn encoded_len(&self) -> usize {
        let Self::ToSend(strings) = self else {
            return 0;
        };
        let pairs = strings.properties.iter().map(|(name, value)| {
            let len = pair_len(name, value);
            encoding::key_len(PROPERTIES) + encoding::encoded_len_varint(len as u64) + len
        });
        let strings = [
            (NAME, &strings.producer_name),
            (KEY, &strings.partition_key),
        ];
        let strings = strings.into_iter().map(|(number, string)| {
            string
                .as_ref()
                .map_or(0, |string| encoding::bytes::encoded_len(number, string))
        });
        pairs.sum::<usize>() + strings.sum::<usize>()
    }

    /// Skips a field during decoding. The `exact` field that holds this type exists only in the
    /// Rust types, so a received field with its number is an unknown field.
    pub(crate) fn merge(
        _: &mut Option<Self>,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        ctx: DecodeContext,
    ) -> Result<(), DecodeError> {
        encoding::skip_field(wire_type, tag, buf, ctx)
    }
}

fn pair_len(name: &Bytes, value: &Bytes) -> usize {
    encoding::bytes::encoded_len(1, name) + encoding::bytes::encoded_len(2, value)
}

impl crate::MessageMetadata {
    /// Returns the metadata in a form that encodes its strings exactly as they were received.
    #[must_use]
    pub fn faithful(mut self) -> Self {
        if let Some(Exact::Received(strings)) = self.exact.take() {
            (self.partition_key, self.properties) = (None, Vec::new());
            self.producer_name.clear();
            self.exact = Some(Exact::ToSend(strings));
        }
        self
    }
}

impl crate::SingleMessageMetadata {
    /// Returns the metadata in a form that encodes its strings exactly as they were received.
    #[must_use]
    pub fn faithful(mut self) -> Self {
        if let Some(Exact::Received(strings)) = self.exact.take() {
            (self.partition_key, self.properties) = (None, Vec::new());
            self.exact = Some(Exact::ToSend(strings));
        }
        self
    }
}
