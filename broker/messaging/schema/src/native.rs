//! Protobuf-native schemas: a JSON document with a `FileDescriptorSet` and the name of the root message.

use std::collections::BTreeSet;

use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};
use base64::{Engine as _, alphabet};
use prost::Message;
use serde_json::Value;

/// Standard base64 after its padding is removed. Like Java, it ignores the unused bits of the last digit.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    NO_PAD.with_decode_allow_trailing_bits(true),
);

/// The needed fields of a `FileDescriptorSet` (descriptor.proto).
#[derive(Clone, PartialEq, Message)]
struct ProtobufFileSet {
    #[prost(message, repeated, tag = "1")]
    file: Vec<ProtobufFile>,
}

#[derive(Clone, PartialEq, Message)]
struct ProtobufFile {
    #[prost(string, optional, tag = "1")]
    name: Option<String>,
    #[prost(string, optional, tag = "2")]
    package: Option<String>,
    #[prost(string, repeated, tag = "3")]
    dependency: Vec<String>,
    #[prost(message, repeated, tag = "4")]
    message_type: Vec<ProtobufMessageType>,
}

#[derive(Clone, PartialEq, Message)]
struct ProtobufMessageType {
    #[prost(string, optional, tag = "1")]
    name: Option<String>,
    #[prost(message, repeated, tag = "3")]
    nested_type: Vec<ProtobufMessageType>,
}

/// The parts of a definition.
pub(super) struct Definition {
    /// An encoded `FileDescriptorSet`.
    pub(super) set: Vec<u8>,
    /// The full name of the root message.
    pub(super) message: String,
    file_name: String,
}

impl Definition {
    pub(super) fn parse(data: &[u8]) -> Result<Self, String> {
        let document: Value = serde_json::from_slice(data).map_err(|e| format!("no JSON: {e}"))?;
        let text = |name: &str| {
            document
                .get(name)
                .and_then(Value::as_str)
                .ok_or_else(|| format!("it has no {name}"))
        };
        Ok(Self {
            message: text("rootMessageTypeName")?.into(),
            file_name: text("rootFileDescriptorName")?.into(),
            set: BASE64
                .decode(text("fileDescriptorSet")?.trim_end_matches('='))
                .map_err(|e| format!("its fileDescriptorSet is not in base64: {e}"))?,
        })
    }
}

/// The full name of the root message: `package.Outer.Inner`.
///
/// # Errors
/// A text for the user that says what is missing or wrong.
pub(super) fn root(data: &[u8]) -> Result<String, String> {
    let definition = Definition::parse(data)?;
    let (message, file_name) = (definition.message.as_str(), definition.file_name.as_str());
    let set = ProtobufFileSet::decode(definition.set.as_slice())
        .map_err(|e| format!("its fileDescriptorSet is not a valid FileDescriptorSet: {e}"))?;
    let named = |name: &str| set.file.iter().find(|file| file.name() == name);
    let file =
        named(file_name).ok_or_else(|| format!("it does not hold the file {file_name:?}"))?;
    let names: BTreeSet<&str> = set.file.iter().map(ProtobufFile::name).collect();
    for dependency in set.file.iter().flat_map(|file| &file.dependency) {
        if !names.contains(dependency.as_str()) {
            return Err(format!(
                "it does not hold the file {dependency:?}, which is imported"
            ));
        }
    }
    let missing = || format!("{file_name:?} has no message {message:?}");
    let path = match file.package() {
        "" => Some(message),
        package => message
            .strip_prefix(package)
            .and_then(|rest| rest.strip_prefix('.')),
    };
    let mut level = &file.message_type;
    for part in path.ok_or_else(missing)?.split('.') {
        let found = level.iter().find(|message| message.name() == part);
        level = &found.ok_or_else(missing)?.nested_type;
    }
    Ok(message.to_owned())
}

#[cfg(test)]
pub(super) mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing)]

    use super::*;

    /// A definition with one file that holds `Outer` and `Outer.Inner` in package `p`.
    pub(crate) fn definition(root: &str, imports: &[&str]) -> Vec<u8> {
        let inner = ProtobufMessageType {
            name: Some("Inner".into()),
            nested_type: Vec::new(),
        };
        let set = ProtobufFileSet {
            file: vec![ProtobufFile {
                name: Some("a.proto".into()),
                package: Some("p".into()),
                dependency: imports.iter().map(|name| (*name).into()).collect(),
                message_type: vec![ProtobufMessageType {
                    name: Some("Outer".into()),
                    nested_type: vec![inner],
                }],
            }],
        };
        let set = base64::prelude::BASE64_STANDARD.encode(set.encode_to_vec());
        format!(
            r#"{{"fileDescriptorSet":"{set}","rootMessageTypeName":"{root}","rootFileDescriptorName":"a.proto"}}"#
        )
        .into_bytes()
    }

    #[test]
    fn the_descriptors_may_come_without_padding() {
        let padded = String::from_utf8(definition("p.Outer", &["a.proto"])).unwrap();
        assert!(padded.contains('='));
        assert_eq!(root(padded.replace('=', "").as_bytes()).unwrap(), "p.Outer");
    }

    #[test]
    fn the_root_message_is_found_by_its_full_name() {
        assert_eq!(root(&definition("p.Outer", &[])).unwrap(), "p.Outer");
        assert_eq!(
            root(&definition("p.Outer.Inner", &[])).unwrap(),
            "p.Outer.Inner"
        );
        for (bad, reason) in [
            (definition("p.Nobody", &[]), "no message"),
            (definition("Outer", &[]), "no message"),
            (definition("pOuter", &[]), "no message"),
            (definition("p.Outer", &["b.proto"]), "b.proto"),
            (b"abc".to_vec(), "no JSON"),
            (b"{}".to_vec(), "no rootMessageTypeName"),
            (
                br#"{"fileDescriptorSet":"!","rootMessageTypeName":"a","rootFileDescriptorName":"b"}"#
                    .to_vec(),
                "base64",
            ),
        ] {
            let error = root(&bad).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}
