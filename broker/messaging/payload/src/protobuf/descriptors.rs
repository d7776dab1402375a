//! Builds the descriptor of a schema's root message.
//!
//! `prost-reflect` expects descriptors from a compiler, and panics on some others. These come from
//! clients, so it gets only the parts that decoding needs, after they have been checked.

use std::collections::BTreeMap;

use prost::Message;
use prost_reflect::prost_types::field_descriptor_proto::{Label, Type};
use prost_reflect::prost_types::{
    DescriptorProto, EnumDescriptorProto, EnumOptions, EnumValueDescriptorProto,
    FieldDescriptorProto, FieldOptions, FileDescriptorProto, FileDescriptorSet, MessageOptions,
    OneofDescriptorProto,
};
use prost_reflect::{DescriptorPool, MessageDescriptor};
use serde::Deserialize;
use vela_schema::Schema;

use crate::budget::Budget;

/// Estimated memory of a decoded `FileDescriptorSet` for each of its bytes.
const SET_EXPANSION: usize = 24;
/// Estimated memory of a message, field, enum or symbol in a pool, or of the errors that it causes,
/// besides its full name.
const ELEMENT_BYTES: usize = 2048;
/// Maximum length of a name, which the library copies for each element that it concerns. Messages of
/// a schema with a longer one are shown as they are stored.
const NAME_BYTES_MAX: usize = 512;

/// A field of a `PROTOBUF` schema that holds a message.
pub(super) struct NestedField {
    pub(super) name: String,
    pub(super) is_repeated: bool,
}

pub(super) fn of_native(
    schema: &Schema,
    budget: &mut Budget<'_>,
) -> Result<MessageDescriptor, String> {
    let (set, root) = schema.protobuf_descriptors()?;
    budget.spend(SET_EXPANSION * set.len())?;
    let set = FileDescriptorSet::decode(&*set).map_err(|error| error.to_string())?;
    build(&set.file, &root, budget)
}

/// A field in the property that the Java client adds to a `PROTOBUF` schema.
#[derive(Deserialize)]
struct ParsingInfo {
    number: u32,
    name: String,
    #[serde(rename = "type")]
    kind: String,
    label: Option<String>,
}

pub(super) fn of_parsing_info(
    schema: &Schema,
    budget: &mut Budget<'_>,
) -> Result<(MessageDescriptor, BTreeMap<u32, NestedField>), String> {
    let info = schema.property("__PARSING_INFO__").unwrap_or("[]");
    let info: Vec<ParsingInfo> = serde_json::from_str(info).map_err(|error| error.to_string())?;
    let (mut root, mut nested) = (DescriptorProto::default(), BTreeMap::new());
    for field in info {
        budget.spend(ELEMENT_BYTES)?;
        let is_repeated = field.label.as_deref() == Some("LABEL_REPEATED");
        let kind = match Type::from_str_name(&format!("TYPE_{}", field.kind)) {
            None | Some(Type::Message | Type::Group) => {
                let name = field.name;
                nested.insert(field.number, NestedField { name, is_repeated });
                continue;
            }
            Some(Type::Enum) => Type::Int32,
            Some(kind) => kind,
        };
        root.field.push(FieldDescriptorProto {
            name: Some(field.name),
            number: Some(field.number.cast_signed()),
            label: Some(
                if is_repeated {
                    Label::Repeated
                } else {
                    Label::Optional
                }
                .into(),
            ),
            r#type: Some(kind.into()),
            ..Default::default()
        });
    }
    root.name = Some("Message".into());
    let file = FileDescriptorProto {
        name: Some("message.proto".into()),
        message_type: vec![root],
        ..Default::default()
    };
    Ok((build(&[file], "Message", budget)?, nested))
}

fn build(
    files: &[FileDescriptorProto],
    root: &str,
    budget: &mut Budget<'_>,
) -> Result<MessageDescriptor, String> {
    // Each file imports all others, by short names. The library follows public imports without
    // noticing cycles, and copies a file's name into each of its errors.
    let files = BTreeMap::from_iter(files.iter().map(|it| (it.name(), it)));
    budget.spend(128 * files.len() * files.len())?;
    let file = files.values().enumerate().map(|(own, file)| {
        let others = (0..files.len()).filter(|it| *it != own);
        Ok(FileDescriptorProto {
            name: Some(own.to_string()),
            dependency: others.map(|it| it.to_string()).collect(),
            ..reduce_file(file, budget)?
        })
    });
    let file = file.collect::<Result<_, String>>()?;
    let pool = DescriptorPool::from_file_descriptor_set(FileDescriptorSet { file });
    let pool = pool.map_err(|error| format!("{:.200}", error.to_string()))?;
    let root = pool.get_message_by_name(&safe_name(root));
    root.ok_or_else(|| "it lacks its root message".into())
}

/// Renames `Any`, so that it is shown as an ordinary message with a type and bytes. The library
/// would unpack it without a limit on nesting, and fail for a type that the schema lacks.
fn safe_name(name: &str) -> String {
    replace_part(name, "Any", "Any_")
}

pub(super) fn original_name(name: &str) -> String {
    replace_part(name, "Any_", "Any")
}

fn replace_part(name: &str, from: &str, to: &str) -> String {
    Vec::from_iter(name.split('.').map(|it| if it == from { to } else { it })).join(".")
}

fn check_length(name_bytes: usize) -> Result<(), String> {
    match name_bytes <= NAME_BYTES_MAX {
        true => Ok(()),
        false => Err(format!("it has a name of more than {NAME_BYTES_MAX} bytes")),
    }
}

fn reduce_file(
    file: &FileDescriptorProto,
    budget: &mut Budget<'_>,
) -> Result<FileDescriptorProto, String> {
    let scope = file.package().len();
    check_length(scope)?;
    // Each prefix of the package is a name of its own.
    budget.spend(ELEMENT_BYTES + scope * (1 + file.package().matches('.').count()))?;
    let messages = file.message_type.iter();
    let messages = messages.map(|it| reduce_message(it, scope, budget));
    let message_type = messages.collect::<Result<_, _>>()?;
    Ok(FileDescriptorProto {
        package: file.package.as_deref().map(safe_name),
        message_type,
        enum_type: reduce_enums(&file.enum_type, scope, budget)?,
        // Editions are read like proto2: a field that was sent is shown.
        syntax: file.syntax.clone().filter(|it| it == "proto3"),
        ..Default::default()
    })
}

/// `scope` is the length of the full name around the message.
fn reduce_message(
    message: &DescriptorProto,
    scope: usize,
    budget: &mut Budget<'_>,
) -> Result<DescriptorProto, String> {
    let scope = scope + 1 + message.name().len();
    let fields = message.field.iter();
    let names = fields.flat_map(|it| [it.name(), it.json_name(), it.type_name()]);
    let names = names.chain(message.oneof_decl.iter().map(|it| it.name()));
    check_length(names.map(str::len).fold(scope, usize::max))?;
    let elements = 1 + message.field.len() + message.oneof_decl.len();
    budget.spend(elements * (ELEMENT_BYTES + 2 * scope))?;
    let nested = message.nested_type.iter();
    let nested = nested.map(|it| reduce_message(it, scope, budget));
    let nested_type = nested.collect::<Result<_, _>>()?;
    let oneof = |it: &OneofDescriptorProto| OneofDescriptorProto {
        name: it.name.clone(),
        options: None,
    };
    Ok(DescriptorProto {
        name: message.name.as_deref().map(safe_name),
        field: message.field.iter().map(reduce_field).collect(),
        nested_type,
        enum_type: reduce_enums(&message.enum_type, scope, budget)?,
        oneof_decl: message.oneof_decl.iter().map(oneof).collect(),
        options: is_map_entry(message).then(|| MessageOptions {
            map_entry: Some(true),
            ..Default::default()
        }),
        ..Default::default()
    })
}

fn is_map_entry(message: &DescriptorProto) -> bool {
    use Type::{Bytes, Double, Enum, Float, Group, Message};
    let [key, value] = &message.field[..] else {
        return false;
    };
    let is_single = |it: &FieldDescriptorProto| it.label() != Label::Repeated;
    message.options.as_ref().is_some_and(|it| it.map_entry())
        && (key.number(), value.number()) == (1, 2)
        && is_single(key)
        && is_single(value)
        && key.type_name().is_empty()
        && !matches!(
            key.r#type(),
            Double | Float | Bytes | Enum | Group | Message
        )
}

fn reduce_field(field: &FieldDescriptorProto) -> FieldDescriptorProto {
    let packed = field.options.as_ref().and_then(|it| it.packed);
    FieldDescriptorProto {
        type_name: field.type_name.as_deref().map(safe_name),
        extendee: None,
        default_value: None,
        options: packed.map(|_| FieldOptions {
            packed,
            ..Default::default()
        }),
        ..field.clone()
    }
}

fn reduce_enums(
    enums: &[EnumDescriptorProto],
    scope: usize,
    budget: &mut Budget<'_>,
) -> Result<Vec<EnumDescriptorProto>, String> {
    let symbols = enums.iter().flat_map(|it| &it.value).map(|it| it.name());
    let names = symbols.chain(enums.iter().map(|it| it.name()));
    check_length(names.map(str::len).max().unwrap_or(0))?;
    let elements: usize = enums.iter().map(|it| 1 + it.value.len()).sum();
    budget.spend(elements * (ELEMENT_BYTES + 2 * scope))?;
    let symbol = |it: &EnumValueDescriptorProto| EnumValueDescriptorProto {
        options: None,
        ..it.clone()
    };
    let reduce = |it: &EnumDescriptorProto| EnumDescriptorProto {
        name: it.name.as_deref().map(safe_name),
        value: it.value.iter().map(symbol).collect(),
        options: Some(EnumOptions {
            allow_alias: Some(true),
            ..Default::default()
        }),
        ..Default::default()
    };
    Ok(enums.iter().map(reduce).collect())
}
