#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use base64::prelude::{BASE64_STANDARD, Engine as _};
use proptest::collection::vec;
use proptest::prelude::*;
use prost::Message;
use prost_reflect::prost_types::field_descriptor_proto::Type;
use prost_reflect::prost_types::{
    DescriptorProto, EnumDescriptorProto, EnumValueDescriptorProto, FieldDescriptorProto,
    FieldOptions, FileDescriptorProto, FileDescriptorSet, MessageOptions, OneofDescriptorProto,
};
use serde_json::{Value, json};

use super::*;

fn schema(kind: SchemaType, definition: &Value) -> Schema {
    Schema::from_text(kind, &definition.to_string(), Vec::new()).unwrap()
}

fn parse(schema: &Schema) -> PayloadSchema {
    PayloadSchema::parse(schema, &mut |_| true).unwrap()
}

fn record(name: &str, fields: &[(&str, Value)]) -> Value {
    let fields = fields
        .iter()
        .map(|(name, it)| json!({"name": name, "type": it}));
    json!({"type": "record", "name": name, "fields": Value::from_iter(fields)})
}

fn avro_of(kind: Value) -> PayloadSchema {
    parse(&schema(SchemaType::Avro, &record("R", &[("v", kind)])))
}

fn shown(schema: &PayloadSchema, payload: &[u8]) -> Result<String, String> {
    let decoded = schema.decode(None, Some(payload), &mut |_| true);
    (decoded.problem).map_or(Ok(decoded.value.unwrap_or_default().into()), Err)
}

fn encoded(schema: &PayloadSchema, text: &str) -> Result<Vec<u8>, String> {
    (schema.encode(None, text, Notation::Shown, &mut |_| true)).map(|it| it.payload)
}

fn avro_types() -> Vec<Value> {
    let logical = |kind, name| json!({"type": kind, "logicalType": name});
    let inner = record("In", &[("In", json!(["null", "In"]))]);
    vec![
        json!("float"),
        json!("double"),
        json!("bytes"),
        logical("int", "date"),
        logical("long", "timestamp-millis"),
        logical("long", "timestamp-micros"),
        logical("long", "timestamp-nanos"),
        json!({"type": "bytes", "logicalType": "decimal", "precision": 30, "scale": 3}),
        json!({"type": "fixed", "name": "F", "size": 4, "logicalType": "decimal", "precision": 10}),
        json!(["null", "int", "long", "string", "bytes", "float", "double"]),
        json!(["null", {"type": "map", "values": "boolean"}]),
        json!(["null", inner]),
    ]
}

fn field(name: &str, number: i32, kind: Type, type_name: Option<&str>) -> FieldDescriptorProto {
    FieldDescriptorProto {
        name: Some(name.into()),
        number: Some(number),
        label: Some(1),
        r#type: Some(kind.into()),
        type_name: type_name.map(Into::into),
        ..Default::default()
    }
}

fn message(name: &str, field: Vec<FieldDescriptorProto>) -> DescriptorProto {
    DescriptorProto {
        name: Some(name.into()),
        field,
        ..Default::default()
    }
}

/// A schema in the package of the well-known types, whose root is the first message.
fn native(messages: Vec<DescriptorProto>) -> Schema {
    importing(messages, 0)
}

/// The same, with further files that publicly import themselves and each other.
fn importing(messages: Vec<DescriptorProto>, files: i32) -> Schema {
    let root = format!("google.protobuf.{}", messages[0].name());
    let symbol = EnumValueDescriptorProto {
        name: Some("A".into()),
        number: Some(0),
        options: None,
    };
    let mut file = vec![FileDescriptorProto {
        name: Some("a.proto".into()),
        package: Some("google.protobuf".into()),
        message_type: messages,
        enum_type: vec![EnumDescriptorProto {
            name: Some("E".into()),
            value: vec![symbol],
            ..Default::default()
        }],
        ..Default::default()
    }];
    file.extend((0..files).map(|own| FileDescriptorProto {
        name: Some(format!("{own}.proto")),
        dependency: (0..files).map(|it| format!("{it}.proto")).collect(),
        public_dependency: (0..files).collect(),
        syntax: Some("editions".into()),
        ..Default::default()
    }));
    let set = BASE64_STANDARD.encode(FileDescriptorSet { file }.encode_to_vec());
    let definition = json!({
        "fileDescriptorSet": set, "rootMessageTypeName": root, "rootFileDescriptorName": "a.proto",
    });
    schema(SchemaType::ProtobufNative, &definition)
}

const MESSAGE_NAMES: [&str; 4] = ["M", "Any", "Struct", "Timestamp"];

/// Messages that no compiler would write: any types in map entries, and any options.
fn odd_message() -> impl Strategy<Value = DescriptorProto> {
    let odd_field = (1..=18, 1..=3, 0..5_usize, any::<[bool; 3]>());
    (vec(odd_field, 0..3), any::<bool>()).prop_map(|(fields, is_map)| {
        let fields = (1..)
            .zip(fields)
            .map(|(number, (kind, label, target, flags))| {
                let kind = Type::try_from(kind).unwrap();
                let is_named = matches!(kind, Type::Message | Type::Group | Type::Enum);
                let target = MESSAGE_NAMES.get(target).copied().unwrap_or("E");
                FieldDescriptorProto {
                    label: Some(label),
                    oneof_index: flags[0].then_some(0),
                    default_value: flags[1].then(|| "1".into()),
                    options: Some(FieldOptions {
                        packed: Some(flags[2]),
                        ..Default::default()
                    }),
                    ..field(
                        &format!("f{number}"),
                        number,
                        kind,
                        is_named.then_some(target),
                    )
                }
            });
        DescriptorProto {
            oneof_decl: vec![OneofDescriptorProto {
                name: Some("choice".into()),
                options: None,
            }],
            options: Some(MessageOptions {
                map_entry: Some(is_map),
                ..Default::default()
            }),
            ..message("", fields.collect())
        }
    })
}

fn wire_bytes() -> impl Strategy<Value = Vec<u8>> {
    let leaf = prop_oneof![
        Just(vec![8, 1]),
        Just(vec![16, 0]),
        Just(vec![13, 0, 0, 0, 0])
    ];
    leaf.prop_recursive(3, 8, 2, |inner| {
        (vec(inner, 0..3), prop_oneof![Just(10), Just(18)]).prop_map(|(parts, key)| {
            let body = parts.concat();
            [vec![key, body.len() as u8], body].concat()
        })
    })
}

proptest! {
    #[test]
    fn shown_avro_is_encoded_to_the_same_value(seeds in vec(any::<[u8; 12]>(), 4)) {
        for schema in avro_types().into_iter().map(avro_of) {
            for (mut bytes, length) in seeds.iter().flat_map(|it| (1..=12).map(move |n| (*it, n))) {
                bytes[0] &= if bytes[11] < 128 { 0x0e } else { 0xff };
                let Ok(text) = shown(&schema, &bytes[..length]) else { continue };
                // A long may exceed an int, which no writer does.
                match encoded(&schema, &text) {
                    Ok(again) => prop_assert_eq!(shown(&schema, &again), Ok(text)),
                    Err(error) => prop_assert!(error.ends_with("the type int"), "{text}: {error}"),
                }
            }
        }
    }

    #[test]
    fn floats_keep_their_bits(single: f32, double: f64) {
        for single in [single, 7.038531e-26, 123456.78, f32::MAX, f32::INFINITY] {
            let (schema, bytes) = (avro_of(json!("float")), single.to_le_bytes());
            prop_assert_eq!(encoded(&schema, &shown(&schema, &bytes).unwrap()).unwrap(), bytes);
        }
        let (schema, bytes) = (avro_of(json!("double")), double.to_le_bytes());
        prop_assert_eq!(encoded(&schema, &shown(&schema, &bytes).unwrap()).unwrap(), bytes);
    }

    #[test]
    fn no_descriptor_makes_the_library_panic(
        all in vec(vec(odd_message(), 4), 4),
        payloads in vec(wire_bytes(), 16),
    ) {
        for (mut messages, files) in all.into_iter().zip(0..) {
            for (message, name) in messages.iter_mut().zip(MESSAGE_NAMES) {
                message.name = Some(name.into());
            }
            let Ok(schema) = PayloadSchema::parse(&importing(messages, files), &mut |_| true) else { continue };
            prop_assert!(schema.fields().is_some());
            let texts = payloads.iter().filter_map(|it| shown(&schema, it).ok());
            let typed = [r#"{"f1":{"1":1},"f2":{"a":{}}}"#, r#"{"f1":[1],"f2":[{}]}"#];
            for text in texts.chain(schema.sample()).chain(typed.map(String::from)) {
                let _ = encoded(&schema, &text);
            }
        }
    }
}

#[test]
fn each_sample_can_be_published() {
    for schema in avro_types().into_iter().map(avro_of) {
        let sample = schema.sample().unwrap();
        assert_eq!(
            shown(&schema, &encoded(&schema, &sample).unwrap()),
            Ok(sample)
        );
    }
}

#[test]
fn typed_avro_may_omit_optional_fields_but_not_misspell_them() {
    let schema = avro_of(json!(["null", "string"]));
    assert_eq!(encoded(&schema, "{}"), Ok(vec![0]));
    for text in [r#"{"v":"a"}"#, r#"{"v":{"string":"a"}}"#] {
        assert_eq!(encoded(&schema, text), Ok(vec![2, 2, b'a']));
    }
    let error = encoded(&schema, r#"{"w":"a"}"#).unwrap_err();
    assert!(error.ends_with("there is no field w"), "{error}");
}

#[test]
fn an_any_is_not_unpacked() {
    let any = vec![
        field("type_url", 1, Type::String, None),
        field("value", 2, Type::Bytes, None),
    ];
    let root = message(
        "M",
        vec![field(
            "inner",
            1,
            Type::Message,
            Some(".google.protobuf.Any"),
        )],
    );
    let schema = parse(&native(vec![root, message("Any", any)]));
    let payload = b"\x0a\x08\x0a\x03a/B\x12\x01\xff";
    let text = shown(&schema, payload).unwrap();
    assert_eq!(text, r#"{"inner":{"type_url":"a/B","value":"/w=="}}"#);
    assert_eq!(encoded(&schema, &text).unwrap(), payload);
    assert_eq!(schema.fields().unwrap()[0].kind, "google.protobuf.Any");
}

#[test]
fn memory_is_reserved_before_it_is_used() {
    let numbers = FieldDescriptorProto {
        label: Some(3),
        ..field("all", 1, Type::Int32, None)
    };
    let packed = [&[10, 0x90, 0x4e][..], &[1; 10_000]].concat();
    let nulls = avro_of(json!({"type": "array", "items": "null"}));
    let native = parse(&native(vec![message("M", vec![numbers])]));
    for (schema, payload) in [(nulls, &[0xa0, 0x9c, 0x01, 0][..]), (native, &packed)] {
        assert!(shown(&schema, payload).unwrap().len() > 20_000);
        let refused = schema.decode(None, Some(payload), &mut |bytes| bytes < 20_000);
        assert!(refused.problem.unwrap().contains("not enough memory"));
    }
}

#[test]
fn differences_name_nested_fields() {
    let version = |address: &[(&str, Value)], symbols: Value| {
        let state = json!({"type": "enum", "name": "S", "symbols": symbols});
        let fields = [
            ("addr", json!(["null", record("A", address)])),
            ("state", state),
        ];
        schema(SchemaType::Avro, &record("R", &fields))
    };
    let old = version(
        &[("zip", json!("int")), ("box", json!("int"))],
        json!(["X"]),
    );
    let new = version(
        &[("zip", json!("long")), ("country", json!("string"))],
        json!(["X", "Y"]),
    );
    let expected = json!([
        {"path": "addr.zip", "before": "int", "after": "long"},
        {"path": "addr.country", "before": null, "after": "string"},
        {"path": "state", "before": "S, symbols X", "after": "S, symbols X Y"},
        {"path": "addr.box", "before": "int", "after": null},
    ]);
    assert_eq!(json!(differences(&old, &new, &mut |_| true)), expected);
    assert_eq!(differences(&new, &new, &mut |_| true), []);
}

#[test]
fn a_type_that_doubles_at_each_level_is_not_listed() {
    let mut nested = json!("int");
    for level in 0..40 {
        let again = if level == 0 {
            json!("int")
        } else {
            json!(format!("L{}", level - 1))
        };
        nested = record(&format!("L{level}"), &[("a", nested), ("b", again)]);
    }
    let schema = avro_of(nested);
    assert!(schema.fields().is_none() && schema.sample().is_none());
}

#[test]
fn files_may_import_each_other() {
    let root = message("M", vec![field("level", 1, Type::Float, None)]);
    let (schema, payload) = (parse(&importing(vec![root], 20)), b"\x0d\xff\xff\x7f\x7f");
    assert_eq!(
        encoded(&schema, &shown(&schema, payload).unwrap()).unwrap(),
        payload
    );
}

#[test]
fn a_long_name_is_refused_before_it_is_copied() {
    let long = message("M", vec![field(&"f".repeat(513), 1, Type::Bool, None)]);
    let error = PayloadSchema::parse(&native(vec![long]), &mut |_| true)
        .err()
        .unwrap();
    assert!(error.ends_with("more than 512 bytes"), "{error}");
}

#[test]
fn nested_groups_are_not_read_without_end() {
    let inner = [&[10, 0xa0, 0x8d, 0x06][..], &[0; 100_000]].concat();
    let groups = [vec![11; 90], inner, vec![12; 90]].concat();
    let error = shown(&parse(&native(vec![message("M", Vec::new())])), &groups).unwrap_err();
    assert!(error.ends_with("too much work"), "{error}");
}

#[test]
fn encoding_reserves_the_names_that_it_adds() {
    let name = "N".repeat(4000);
    let schema = avro_of(json!({"type": "array", "items": ["null", record(&name, &[])]}));
    let (text, mut reserved) = (format!(r#"{{"v":[{}{{}}]}}"#, "{},".repeat(999)), 0);
    let mut reserve = |bytes| {
        reserved = bytes;
        true
    };
    schema
        .encode(None, &text, Notation::Shown, &mut reserve)
        .unwrap();
    assert!(reserved > 1000 * name.len());
}

#[test]
fn a_typed_value_is_stored_as_meant_or_refused() {
    let price = json!({"type": "bytes", "logicalType": "decimal", "precision": 4, "scale": 2});
    let fields = json!([
        {"name": "price", "type": price, "default": "1"},
        {"name": "ratio", "type": "float"},
    ]);
    let definition = json!({"type": "record", "name": "R", "fields": fields});
    let avro = parse(&schema(SchemaType::Avro, &definition));
    let stored = encoded(&avro, r#"{"ratio":1}"#).unwrap();
    assert_eq!(
        shown(&avro, &stored).unwrap(),
        r#"{"price":"0.49","ratio":1.0}"#
    );
    let json = parse(&schema(SchemaType::Json, &definition));
    for (schema, text, reason) in [
        (&avro, r#"{"ratio":1e300}"#, "too large for a float"),
        (&avro, r#"{"ratio":1,"price":"100"}"#, "more than 4 digits"),
        (&json, r#"{"ratios":1}"#, "the field ratio is missing"),
    ] {
        assert!(
            encoded(schema, text).unwrap_err().ends_with(reason),
            "{text}"
        );
    }
}

#[test]
fn a_timestamp_beyond_the_calendar_is_shown_by_its_fields() {
    let time = message("Timestamp", vec![field("seconds", 1, Type::Int64, None)]);
    let root = message(
        "M",
        vec![field(
            "at",
            1,
            Type::Message,
            Some(".google.protobuf.Timestamp"),
        )],
    );
    let schema = parse(&native(vec![root, time]));
    for text in [
        r#"{"at":"1970-01-01T00:00:07Z"}"#,
        r#"{"at":{"seconds":1900000000000}}"#,
    ] {
        assert_eq!(
            shown(&schema, &encoded(&schema, text).unwrap()).unwrap(),
            text
        );
    }
}

#[test]
fn a_web_of_imports_is_refused_before_the_library_walks_it() {
    let schema = importing(vec![message("M", Vec::new())], 90);
    assert!(PayloadSchema::parse(&schema, &mut |_| true).is_err());
}

#[test]
fn encoding_charges_what_the_library_spends_on_each_value() {
    let choices = (1..=500).map(|number| FieldDescriptorProto {
        oneof_index: Some(0),
        ..field(&format!("f{number}"), number, Type::Bool, None)
    });
    let mut wide = message("M", choices.collect());
    wide.oneof_decl.push(OneofDescriptorProto {
        name: Some("choice".into()),
        options: None,
    });
    let text = format!("[{}1]", r#"{"f1":true},"#.repeat(10_000));
    let error = encoded(&parse(&native(vec![wide])), &text).unwrap_err();
    assert!(error.ends_with("too much work"), "{error}");

    let schema = parse(&native(vec![
        message("M", Vec::new()),
        message("Value", Vec::new()),
    ]));
    let text = format!("[{}1]", "1,".repeat(10_000));
    let refused = schema.encode(None, &text, Notation::Shown, &mut |bytes| bytes < 7_000_000);
    assert!(refused.unwrap_err().contains("not enough memory"));
}
