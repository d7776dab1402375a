//! Custom serialization of admin requests and responses between brokers, where serde's derived form
//! is unsuitable.

use serde::de::Error;
use serde::{Deserialize, Deserializer};

/// The Pulsar name of an access mode, subscription type or Key_Shared mode, from [`WORDS`]. The
/// alias keeps serde from borrowing the string from the input.
pub(super) type PulsarEnumName = &'static str;

/// Pulsar's names of the access modes, subscription types and Key_Shared modes.
const WORDS: [PulsarEnumName; 10] = [
    "",
    "None",
    "Shared",
    "Exclusive",
    "WaitForExclusive",
    "ExclusiveWithFencing",
    "Failover",
    "Key_Shared",
    "AUTO_SPLIT",
    "STICKY",
];

fn known<E: Error>(text: &str) -> Result<PulsarEnumName, E> {
    let found = WORDS.into_iter().find(|word| *word == text);
    found.ok_or_else(|| E::unknown_variant(text, &WORDS))
}

pub(super) fn word<'de, D: Deserializer<'de>>(input: D) -> Result<PulsarEnumName, D::Error> {
    known(&String::deserialize(input)?)
}

pub(super) fn optional_word<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<Option<PulsarEnumName>, D::Error> {
    let text = Option::<String>::deserialize(input)?;
    text.as_deref().map(known).transpose()
}

/// Bytes as base64.
pub(super) mod bytes {
    use base64::prelude::{BASE64_STANDARD, Engine as _};
    use bytes::Bytes;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(bytes: &Bytes, output: S) -> Result<S::Ok, S::Error> {
        output.serialize_str(&BASE64_STANDARD.encode(bytes))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Bytes, D::Error> {
        let bytes = BASE64_STANDARD.decode(String::deserialize(input)?);
        bytes.map(Bytes::from).map_err(D::Error::custom)
    }
}

/// A list of bytes, each as base64.
pub(super) mod byte_list {
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize, Deserialize)]
    struct Item(#[serde(with = "super::bytes")] Bytes);

    pub(crate) fn serialize<S: Serializer>(list: &[Bytes], output: S) -> Result<S::Ok, S::Error> {
        output.collect_seq(list.iter().cloned().map(Item))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<Bytes>, D::Error> {
        Ok((Vec::deserialize(input)?.into_iter().map(|Item(it)| it)).collect())
    }
}

/// Serializes a setting's value in the text form that operators use in the configuration.
pub(super) mod setting {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};
    use vela_config::Value;

    pub(crate) fn serialize<S: Serializer>(
        value: &impl Value,
        output: S,
    ) -> Result<S::Ok, S::Error> {
        output.serialize_str(&value.show())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>, T: Value>(
        input: D,
    ) -> Result<T, D::Error> {
        let text = String::deserialize(input)?;
        T::parse(&text, None).ok_or_else(|| D::Error::custom(format!("unknown value {text:?}")))
    }
}
