//! Builds the descriptor of a schema's root message.
//!
//! `prost-reflect` expects descriptors from a compiler, and panics on some others. These come from
//! clients, so it gets only the parts that decoding needs, after they have been checked.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use prost_reflect::prost_types::field_descriptor_proto::{Label, Type};
use prost_reflect::prost_types::{
    DescriptorProto, EnumDescriptorProto, EnumOptions, EnumValueDescriptorProto,
    FieldDescriptorProto, FieldOptions, FileDescriptorProto, FileDescriptorSet, MessageOptions,
    OneofDescriptorProto,
};
use prost_reflect::{DescriptorPool, MessageDescriptor, ReflectMessage};
use serde::Deserialize;
use vela_schema::Schema;

use crate::budget::Budget;

/// The well-known types whose special JSON form loses values. The library would also unpack `Any`
/// without a limit on nesting. They are renamed, so that they are shown as ordinary messages.
const INEXACT: &[&str] = &["Any", "Duration", "DoubleValue", "FloatValue"];
/// Renaming this part of their package does so for all well-known types.
const WELL_KNOWN: &[&str] = &["protobuf"];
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

/// Returns the root message. If the schema has well-known types, also returns a root in which they
/// are ordinary messages, for values that their JSON form cannot hold.
pub(super) fn of_native(
    schema: &Schema,
    budget: &mut Budget<'_>,
) -> Result<(MessageDescriptor, Option<MessageDescriptor>), String> {
    let (set, root) = schema.protobuf_descriptors()?;
    super::wire::charge(&FileDescriptorSet::default().descriptor(), &set, 0, budget)?;
    let set = FileDescriptorSet::decode(&*set).map_err(|error| error.to_string())?;
    let has_well_known = set.file.iter().any(|it| it.package() == "google.protobuf");
    let mut build = |renamed| build(&set.file, &root, renamed, budget);
    Ok((
        build(INEXACT)?,
        has_well_known.then(|| build(WELL_KNOWN)).transpose()?,
    ))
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
    Ok((build(&[file], "Message", &[], budget)?, nested))
}

fn build(
    files: &[FileDescriptorProto],
    root: &str,
    renamed: &[&str],
    budget: &mut Budget<'_>,
) -> Result<MessageDescriptor, String> {
    // The library copies a file's name into each of its errors, so files are named by numbers.
    let file = files.iter().zip(imports(files, budget)?).enumerate();
    let file = file.filter_map(|(own, (file, imports))| Some((own, file, imports?)));
    let file = file.map(|(own, file, imports)| {
        Ok(FileDescriptorProto {
            name: Some(own.to_string()),
            dependency: imports.iter().map(usize::to_string).collect(),
            ..reduce_file(file, renamed, budget)?
        })
    });
    let file = file.collect::<Result<_, String>>()?;
    let pool = DescriptorPool::from_file_descriptor_set(FileDescriptorSet { file });
    let pool = pool.map_err(|error| format!("{:.200}", error.to_string()))?;
    let root = pool.get_message_by_name(&rename(root, renamed));
    root.ok_or_else(|| "it lacks its root message".into())
}

/// Returns the numbers of the files that each file sees, or `None` for a file that a later one
/// replaces. Public imports are resolved here, because the library does not notice their cycles.
fn imports(
    files: &[FileDescriptorProto],
    budget: &mut Budget<'_>,
) -> Result<Vec<Option<BTreeSet<usize>>>, String> {
    let numbers = BTreeMap::from_iter(files.iter().map(|it| it.name()).zip(0_usize..));
    let mut all = Vec::new();
    for (own, file) in files.iter().enumerate() {
        let (mut seen, mut left) = (BTreeSet::new(), Vec::from_iter(&file.dependency));
        while let Some(name) = left.pop() {
            budget.work(64 + name.len())?;
            let number = numbers.get(name.as_str()).filter(|it| **it != own);
            if let Some(other) = number
                .filter(|it| seen.insert(**it))
                .and_then(|it| files.get(*it))
            {
                budget.spend(128 + 16 * other.public_dependency.len())?;
                let public = other.public_dependency.iter();
                left.extend(public.filter_map(|it| other.dependency.get(*it as usize)));
            }
        }
        all.push(Some(seen).filter(|_| numbers.get(file.name()) == Some(&own)));
    }
    // For each import, the library looks up all imports of that file.
    let nested = all
        .iter()
        .flatten()
        .flatten()
        .filter_map(|it| all.get(*it)?.as_ref());
    budget.work(64 * nested.map(BTreeSet::len).sum::<usize>())?;
    Ok(all)
}

fn rename(name: &str, renamed: &[&str]) -> String {
    let suffix = |part| if renamed.contains(&part) { "_" } else { "" };
    Vec::from_iter(name.split('.').map(|it| format!("{it}{}", suffix(it)))).join(".")
}

pub(super) fn original_name(name: &str) -> String {
    let parts = name.split('.');
    let parts = parts.map(|it| {
        it.strip_suffix('_')
            .filter(|it| INEXACT.contains(it))
            .unwrap_or(it)
    });
    Vec::from_iter(parts).join(".")
}

fn check_length(name_bytes: usize) -> Result<(), String> {
    match name_bytes <= NAME_BYTES_MAX {
        true => Ok(()),
        false => Err(format!("it has a name of more than {NAME_BYTES_MAX} bytes")),
    }
}

fn reduce_file(
    file: &FileDescriptorProto,
    renamed: &[&str],
    budget: &mut Budget<'_>,
) -> Result<FileDescriptorProto, String> {
    let scope = file.package().len();
    check_length(scope)?;
    // Each prefix of the package is a name of its own.
    budget.spend(ELEMENT_BYTES + scope * (1 + file.package().matches('.').count()))?;
    let messages = file.message_type.iter();
    let messages = messages.map(|it| reduce_message(it, scope, renamed, budget));
    let message_type = messages.collect::<Result<_, _>>()?;
    Ok(FileDescriptorProto {
        package: file.package.as_deref().map(|it| rename(it, renamed)),
        message_type,
        enum_type: reduce_enums(&file.enum_type, scope, renamed, budget)?,
        // Editions are read like proto2: a field that was sent is shown.
        syntax: file.syntax.clone().filter(|it| it == "proto3"),
        ..Default::default()
    })
}

/// `scope` is the length of the full name around the message.
fn reduce_message(
    message: &DescriptorProto,
    scope: usize,
    renamed: &[&str],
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
    let nested = nested.map(|it| reduce_message(it, scope, renamed, budget));
    let nested_type = nested.collect::<Result<_, _>>()?;
    let oneof = |it: &OneofDescriptorProto| OneofDescriptorProto {
        name: it.name.clone(),
        options: None,
    };
    Ok(DescriptorProto {
        name: message.name.as_deref().map(|it| rename(it, renamed)),
        field: message
            .field
            .iter()
            .map(|it| reduce_field(it, renamed))
            .collect(),
        nested_type,
        enum_type: reduce_enums(&message.enum_type, scope, renamed, budget)?,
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

fn reduce_field(field: &FieldDescriptorProto, renamed: &[&str]) -> FieldDescriptorProto {
    let packed = field.options.as_ref().and_then(|it| it.packed);
    FieldDescriptorProto {
        type_name: field.type_name.as_deref().map(|it| rename(it, renamed)),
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
    renamed: &[&str],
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
        name: it.name.as_deref().map(|it| rename(it, renamed)),
        value: it.value.iter().map(symbol).collect(),
        options: Some(EnumOptions {
            allow_alias: Some(true),
            ..Default::default()
        }),
        ..Default::default()
    };
    Ok(enums.iter().map(reduce).collect())
}
