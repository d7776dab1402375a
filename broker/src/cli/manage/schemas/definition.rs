//! Reads a schema definition from a file, and builds the admin API's request for it.

use std::fs::File;
use std::io::{Read, stdin};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::Args;
use prost::Message as _;
use prost_types::{DescriptorProto, FileDescriptorSet};
use serde_json::{Value, json};
use vela_schema::{MAX_SCHEMA, SchemaType};

use crate::cli::manage::AdminCommandResult;
use crate::cli::manage::names::{TopicArg, any_topic};

const PROTOC: &str = "`protoc --include_imports --descriptor_set_out=FILE.desc FILE.proto`";
/// Maximum size of a file in bytes. It allows for the largest schema in UTF-16.
const FILE_BYTES: u64 = 4 * MAX_SCHEMA as u64;

#[derive(Args)]
pub(in crate::cli::manage) struct DefinitionArgs {
    #[arg(value_parser = any_topic)]
    pub(super) topic: TopicArg,
    /// An Avro definition, a Protobuf descriptor set, a schema file of pulsar-admin, or the output
    /// of `show --json`; `-` is standard input. A type such as STRING needs no file
    #[arg(required_unless_present = "kind")]
    file: Option<PathBuf>,
    /// AVRO, JSON, PROTOBUF_NATIVE, STRING, INT64, ... By default, the type in the file, or else the
    /// topic's type, or else AVRO for a file named *.avsc
    #[arg(long = "type", value_name = "TYPE", value_parser = kind)]
    kind: Option<SchemaType>,
    /// The full name of the Protobuf message in the descriptor set. By default, the topic's message
    #[arg(long, value_name = "NAME", requires = "file", conflicts_with = "kind")]
    message: Option<String>,
}

fn kind(text: &str) -> Result<SchemaType, String> {
    SchemaType::from_name(&text.trim().to_uppercase().replace('-', "_")).ok_or_else(|| {
        format!("{text:?} is not a schema type, such as AVRO, JSON, PROTOBUF_NATIVE, KEY_VALUE or STRING")
    })
}

/// What a file says about a schema.
#[derive(Default)]
struct SchemaFile {
    definition: String,
    kind: Option<SchemaType>,
    properties: Option<Value>,
}

fn read_bytes(path: &Path) -> AdminCommandResult<Vec<u8>> {
    let source: Box<dyn Read> = match path == Path::new("-") {
        true => Box::new(stdin()),
        false => Box::new(File::open(path).map_err(|error| error.to_string())?),
    };
    let mut bytes = Vec::new();
    let read = source.take(FILE_BYTES + 1).read_to_end(&mut bytes);
    match read.map_err(|error| error.to_string())? as u64 {
        0 => Err("it is empty".into()),
        1..=FILE_BYTES => Ok(bytes),
        _ => Err(format!(
            "it is larger than a schema may be, {MAX_SCHEMA} bytes"
        )),
    }
}

/// Reads a bare definition, or a document that holds one beside its type and properties.
fn from_text(bytes: Vec<u8>) -> AdminCommandResult<SchemaFile> {
    let text = vela_input::text(bytes)?;
    // The broker reports syntax errors, and accepts the comments that Avro's parser accepts.
    let document: Value = serde_json::from_str(&text).unwrap_or_default();
    let document = document.get("schemaInfo").unwrap_or(&document);
    let inner = document.get("schema").or(document.get("data"));
    let Some(inner) = inner.filter(|_| document.get("fields").is_none()) else {
        return Ok(SchemaFile {
            definition: text,
            ..SchemaFile::default()
        });
    };
    let named = document.get("type").and_then(Value::as_str);
    Ok(SchemaFile {
        definition: inner
            .as_str()
            .map_or_else(|| inner.to_string(), str::to_owned),
        kind: named.map(kind).transpose()?,
        properties: document
            .get("properties")
            .filter(|it| it.is_object())
            .cloned(),
    })
}

/// Returns the full names of messages and of those nested in them, without the entries of maps.
fn message_names(scope: &str, messages: &[DescriptorProto]) -> Vec<String> {
    let mut names = Vec::new();
    let is_entry = |it: &DescriptorProto| it.options.as_ref().is_some_and(|it| it.map_entry());
    for message in messages.iter().filter(|it| !is_entry(it)) {
        let name = format!("{scope}.{}", message.name());
        names.push(name.trim_start_matches('.').to_owned());
        names.extend(message_names(&name, &message.nested_type));
    }
    names
}

/// Builds the definition of a `PROTOBUF_NATIVE` schema, as Pulsar's clients do.
fn from_descriptor_set(bytes: &[u8], message: Option<&str>) -> AdminCommandResult<SchemaFile> {
    let set = FileDescriptorSet::decode(bytes)
        .map_err(|error| format!("it is not a descriptor set ({error}); make one with {PROTOC}"))?;
    let mut imports = set.file.iter().flat_map(|it| &it.dependency);
    if let Some(name) = imports.find(|name| !set.file.iter().any(|it| it.name() == *name)) {
        return Err(format!(
            "it is not a complete descriptor set: it lacks {name}; make one with {PROTOC}"
        ));
    }
    let all = set.file.iter().flat_map(|file| {
        let names = message_names(file.package(), &file.message_type);
        names.into_iter().map(|name| (name, file.name()))
    });
    let Some((root, file)) = all.clone().find(|(name, _)| message == Some(name.as_str())) else {
        let own = all
            .map(|it| it.0)
            .filter(|it| !it.starts_with("google.protobuf."));
        let names = Vec::from_iter(own.take(20)).join(", ");
        let problem = message.map_or(String::new(), |it| format!("it has no message {it}; "));
        return Err(format!(
            "{problem}name one of its messages with --message: {names}"
        ));
    };
    let definition = json!({
        "fileDescriptorSet": BASE64_STANDARD.encode(bytes),
        "rootMessageTypeName": root,
        "rootFileDescriptorName": file,
    });
    Ok(SchemaFile {
        definition: definition.to_string(),
        kind: Some(SchemaType::ProtobufNative),
        properties: None,
    })
}

fn root_message(version: &Value) -> Option<String> {
    let definition: Value = serde_json::from_str(version.get("data")?.as_str()?).ok()?;
    Some(definition.get("rootMessageTypeName")?.as_str()?.to_owned())
}

impl DefinitionArgs {
    fn read_file(&self, path: &Path, newest: Option<&Value>) -> AdminCommandResult<SchemaFile> {
        let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
        if extension == "proto" {
            return Err(format!(
                "compile it to a descriptor set first, with {PROTOC}"
            ));
        }
        let bytes = read_bytes(path)?;
        let is_protobuf = self.message.is_some()
            || FileDescriptorSet::decode(bytes.as_slice())
                .is_ok_and(|it| it.file.iter().any(|file| file.name().ends_with(".proto")));
        if is_protobuf {
            let message = self.message.clone().or_else(|| root_message(newest?));
            return from_descriptor_set(&bytes, message.as_deref());
        }
        from_text(bytes)
    }

    /// Returns the body of a request to check or upload the definition. `newest` is the topic's
    /// newest version, which supplies what neither the file nor the flags say.
    pub(super) fn read(&self, newest: Option<&Value>) -> AdminCommandResult<Value> {
        let file = match &self.file {
            Some(path) => (self.read_file(path, newest))
                .map_err(|error| format!("cannot use {}: {error}", path.display()))?,
            None => SchemaFile::default(),
        };
        if let Some((given, own)) = self.kind.zip(file.kind).filter(|(given, own)| given != own) {
            let (given, own) = (given.name(), own.name());
            return Err(format!(
                "--type is {given}, but the file has a schema of type {own}"
            ));
        }
        let current = newest.and_then(|it| kind(it.get("type")?.as_str()?).ok());
        let extension = self.file.as_deref().and_then(Path::extension);
        let is_avro = extension.is_some_and(|it| it.eq_ignore_ascii_case("avsc"));
        let kind = (self.kind.or(file.kind).or(current))
            .or(is_avro.then_some(SchemaType::Avro))
            .ok_or("name the schema's type with --type, such as AVRO or JSON")?;
        let document: Value = serde_json::from_str(&file.definition).unwrap_or_default();
        // The broker would take it for the definition of a client before 2.1, and check no field.
        if document.get("type").is_some_and(|it| it == "object") {
            return Err("the file is a JSON Schema document, but the types AVRO and JSON both need an Avro definition".into());
        }
        let inherited = newest.filter(|_| current == Some(kind));
        let properties = file
            .properties
            .or_else(|| inherited?.get("properties").cloned());
        let properties = properties.unwrap_or_else(|| json!({}));
        Ok(json!({ "type": kind.name(), "schema": file.definition, "properties": properties }))
    }
}
