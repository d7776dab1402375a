//! Protobuf messages in their standard JSON mapping, with the field names of the `.proto` file and
//! with 64-bit integers as numbers.

mod descriptors;
mod wire;

use std::collections::BTreeMap;

use prost::Message;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, SerializeOptions};
use vela_schema::{Schema, SchemaType};

use self::descriptors::NestedField;
use crate::budget::{Budget, ChargedText, DEPTH_MAX};
use crate::fields::{Field, FieldList, path_of};

const OPTIONS: SerializeOptions = SerializeOptions::new()
    .use_proto_field_name(true)
    .stringify_64_bit_integers(false);

pub(crate) struct ProtobufSchema {
    root: MessageDescriptor,
    /// The root without the special forms of well-known types, for an invalid `Timestamp` and the like.
    literal: Option<MessageDescriptor>,
    /// The fields of a `PROTOBUF` schema that hold messages, by number. Such a schema has field
    /// numbers only for the outermost message, so `root` lacks these fields.
    nested: BTreeMap<u32, NestedField>,
    /// The Avro definition of a `PROTOBUF` schema, which names the nested fields too.
    outline: Option<vela_schema::avro::ParsedAvroSchema>,
}

impl ProtobufSchema {
    pub(crate) fn parse(schema: &Schema, budget: &mut Budget<'_>) -> Result<Self, String> {
        if schema.kind == SchemaType::ProtobufNative {
            let (root, literal) = descriptors::of_native(schema, budget)?;
            return Ok(Self {
                root,
                literal,
                nested: BTreeMap::new(),
                outline: None,
            });
        }
        let (root, nested) = descriptors::of_parsing_info(schema, budget)?;
        let outline = vela_schema::avro::ParsedAvroSchema::parse(&schema.data).ok();
        Ok(Self {
            root,
            literal: None,
            nested,
            outline,
        })
    }

    fn with_either_root<T>(
        &self,
        attempt: &mut impl FnMut(&MessageDescriptor) -> Result<T, String>,
    ) -> Result<T, String> {
        let first = attempt(&self.root);
        first.or_else(|error| {
            self.literal
                .as_ref()
                .and_then(|it| attempt(it).ok())
                .ok_or(error)
        })
    }

    pub(crate) fn decode(
        &self,
        bytes: &[u8],
        budget: &mut Budget<'_>,
        problem: &mut Option<String>,
    ) -> Result<String, String> {
        if wire::charge(&self.root, bytes, 0, budget)? {
            *problem = Some("nested fields that the schema lacks are not shown".into());
        }
        let mut write = |root: &MessageDescriptor| {
            let message =
                DynamicMessage::decode(root.clone(), bytes).map_err(|it| it.to_string())?;
            let mut out = ChargedText::new(budget);
            let written = message.serialize_with_options(&mut out.serializer(), &OPTIONS);
            written.map_err(|error| error.to_string())?;
            let has_unknown = message.unknown_fields().next().is_some();
            Ok((out.finish()?, has_unknown))
        };
        let (mut text, has_unknown) = self.with_either_root(&mut write)?;
        if has_unknown && text.ends_with('}') {
            let is_unknown = |number| self.root.get_field(number).is_none();
            let mut out = ChargedText::new(budget);
            wire::write_by_number(bytes, &is_unknown, &self.nested, 0, &mut out)?;
            text.pop();
            text.push_str(if text == "{" { "" } else { "," });
            text.push_str(out.finish()?.get(1..).unwrap_or_default());
        }
        Ok(text)
    }

    /// Charges the most that the library can spend on a text.
    fn charge_text(&self, text: &str, budget: &mut Budget<'_>) -> Result<(), String> {
        // The values of a message are up to twice as large as those of JSON.
        (0..2).try_for_each(|_| budget.spend_on_tree(text))?;
        let count = |bytes: &[u8]| text.bytes().filter(|it| bytes.contains(it)).count();
        let pool = self.root.parent_pool();
        // Each value within a `Struct` is a message of its own.
        if pool.get_message_by_name("google.protobuf.Value").is_some() {
            budget.spend(1024 * count(b",:["))?;
            budget.work(256 * count(b",:["))?;
        }
        // Setting a field of a oneof clears each of the others.
        let widest = |it: MessageDescriptor| it.oneofs().map(|it| it.fields().len()).max();
        budget.work(8 * pool.all_messages().filter_map(widest).max().unwrap_or(0) * count(b":"))
    }

    pub(crate) fn encode(&self, text: &str, budget: &mut Budget<'_>) -> Result<Vec<u8>, String> {
        self.charge_text(text, budget)?;
        let message = self.with_either_root(&mut |root| {
            let mut reader = serde_json::Deserializer::from_str(text);
            let message = DynamicMessage::deserialize(root.clone(), &mut reader);
            let message = message.and_then(|message| reader.end().map(|()| message));
            message.map_err(|error| error.to_string())
        });
        let hint = match self.outline {
            Some(_) if !self.nested.is_empty() || self.root.fields().len() == 0 => {
                "; this PROTOBUF schema lacks the numbers of some fields, unlike a PROTOBUF_NATIVE schema"
            }
            _ => "",
        };
        let message = message.map_err(|error| format!("{error:.200}{hint}"))?;
        Ok(message.encode_to_vec())
    }

    /// A sample may be as long as the text of an empty message.
    pub(crate) fn sample(&self) -> Option<String> {
        let mut reserve = |_| true;
        let mut budget = Budget::for_message(0, &mut reserve);
        let (mut out, options) = (
            ChargedText::new(&mut budget),
            OPTIONS.skip_default_fields(false),
        );
        let empty = DynamicMessage::new(self.root.clone());
        empty
            .serialize_with_options(&mut out.serializer(), &options)
            .ok()?;
        out.finish().ok()
    }

    pub(crate) fn list_fields(&self, path: &str, list: &mut FieldList) -> Option<()> {
        match &self.outline {
            Some(outline) => crate::avro::list_fields(outline, path, list),
            None => list_within(&self.root, path, &mut Vec::new(), list),
        }
    }
}

/// Lists the fields of a message. `within` has the messages around it, so that a recursive type is
/// listed once.
fn list_within(
    message: &MessageDescriptor,
    path: &str,
    within: &mut Vec<MessageDescriptor>,
    list: &mut FieldList,
) -> Option<()> {
    let is_well_known = !within.is_empty() && message.package_name() == "google.protobuf";
    if within.contains(message) || is_well_known {
        return Some(());
    }
    within.push((within.len() < DEPTH_MAX).then(|| message.clone())?);
    for field in message.fields() {
        let (path, (words, kind)) = (path_of(path, field.name()), type_of(&field));
        let mut details = vec![format!("number {}", field.number())];
        if let Kind::Enum(symbols) = &kind {
            let symbols = symbols
                .values()
                .map(|it| format!("{}={}", it.name(), it.number()));
            details.push(format!("symbols {}", Vec::from_iter(symbols).join(" ")));
        }
        list.add(Field {
            details,
            ..Field::new(path.clone(), words)
        })?;
        if let Kind::Message(inner) = &kind {
            list_within(inner, &path, within, list)?;
        }
    }
    within.pop().map(drop)
}

/// Returns a field's type in words, and the type of its values.
fn type_of(field: &FieldDescriptor) -> (String, Kind) {
    let name = |kind: &Kind| match kind {
        Kind::Message(it) => descriptors::original_name(it.full_name()),
        Kind::Enum(it) => descriptors::original_name(it.full_name()),
        scalar => format!("{scalar:?}"),
    };
    match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let (key, value) = (entry.map_entry_key_field(), entry.map_entry_value_field());
            let words = format!("map<{}, {}>", name(&key.kind()), name(&value.kind()));
            (words, value.kind())
        }
        kind if field.is_list() => (format!("repeated {}", name(&kind)), kind),
        kind => (name(&kind), kind),
    }
}
