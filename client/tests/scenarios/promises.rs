//! Checks that code written against earlier releases still compiles and behaves the same. Public
//! fields are unchanged, and none was added to a type that applications construct.

use std::sync::Arc;

use bytes::Bytes;
use vela_client::message::ReceivedMessage;
use vela_client::{
    HashingScheme, Message, MessageId, MessageKey, Outgoing, OutgoingMessage, schema,
};

#[test]
fn messages_are_built_and_read_field_by_field() {
    let MessageKey { text, base64 } = MessageKey {
        text: String::from("k"),
        base64: false,
    };
    let hash: fn(HashingScheme, &str) -> u32 = HashingScheme::hash;
    assert_eq!(
        (hash(HashingScheme::JavaStringHash, &text), base64),
        (107, false)
    );
    let message = OutgoingMessage {
        payload: Bytes::new(),
        null_value: false,
        key: None,
        ordering_key: None,
        properties: vec![(String::from("a"), text)],
        event_time: None,
        deliver_at: None,
        sequence_id: None,
        replicate_to: Vec::new(),
        schema_version: None,
    };
    let (name, value): &(String, String) = &message.properties[0];
    assert_eq!((name.as_str(), value.as_str()), ("a", "k"));
    let received = ReceivedMessage {
        topic: "t".into(),
        id: MessageId::entry(1, 2),
        payload: Bytes::new(),
        metadata: Arc::default(),
        single: None,
        redelivery_count: 0,
        encrypted: false,
    };
    let name: &String = &received.metadata.producer_name;
    assert!(name.is_empty() && received.properties().iter().all(|pair| pair.key.is_ascii()));
    let message = Message::new(received, Arc::new(schema::Bytes));
    assert_eq!((message.key(), message.key_bytes()), (None, None));
}

/// A message that the application encodes itself has text for all its strings, even those that are
/// not UTF-8.
#[test]
fn strings_that_are_no_text_have_one() {
    let message = Outgoing::new(Bytes::new())
        .property("a", "b")
        .key_string(&b"caf\xe9"[..])
        .property_bytes(&b"\xff"[..], "c");
    let message = message.encode(&schema::Bytes).unwrap();
    assert_eq!(message.key, Some(MessageKey::text("caf\u{fffd}E9")));
    let pairs = [("a", "b"), ("\u{fffd}FF", "c")];
    assert_eq!(message.properties, pairs.map(|(a, b)| (a.into(), b.into())));
}
