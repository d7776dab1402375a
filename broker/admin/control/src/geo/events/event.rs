//! The encoding of a topic policy event: Pulsar's `PulsarEvent` in Avro, with a message key that
//! names the topic.

use crate::Result;
use serde_json::{Value, json};
use vela_engine::name::TopicName;
use vela_metadata::JsonDocument;
use vela_metadata::policy::events;
use vela_schema::avro::{AvroError, ParsedAvroSchema};

/// The schema that Pulsar 5.0 registers for `__change_events`.
pub(super) const DEFINITION: &[u8] = include_bytes!("pulsar_event.avsc");
/// Message key prefix that distinguishes global topic policies from local ones.
const KEY_PREFIX: &str = "__G__";

pub(crate) fn key(topic: &TopicName) -> String {
    format!("{KEY_PREFIX}{}", topic.base())
}

/// Encodes the event that sets a topic's global policies. Fails if the receiving cluster could not
/// decode the event.
pub(crate) fn encode(topic: &TopicName, policies: &JsonDocument) -> Result<Vec<u8>, AvroError> {
    let avro = ParsedAvroSchema::parse(DEFINITION)?;
    let bytes = avro.encode_plain(&json!({
        "actionType": "UPDATE",
        "eventType": "TOPIC_POLICY",
        "topicPoliciesEvent": {
            "domain": topic.as_str().split(':').next(),
            "tenant": topic.tenant(),
            "namespace": topic.namespace().rsplit('/').next(),
            "topic": topic.base().rsplit('/').next(),
            "policies": events::export(policies),
        },
    }))?;
    avro.decode_plain(&bytes).map(|_| bytes)
}

/// A decoded policy event, which holds all global policies of one topic.
pub(crate) struct TopicPolicyEvent {
    pub(crate) topic: TopicName,
    pub(crate) policies: JsonDocument,
}

impl TopicPolicyEvent {
    /// Builds the event for a message without a value, which removes the policies of the topic
    /// named by `key`. Returns `None` if the key refers to local policies.
    pub(crate) fn of_key(key: &str) -> Option<Self> {
        Some(Self {
            topic: TopicName::parse(key.strip_prefix(KEY_PREFIX)?).ok()?,
            policies: JsonDocument::new(),
        })
    }

    /// Builds the event from a decoded Avro value. Returns `None` if the value is not about global
    /// topic policies.
    pub(crate) fn of_value(value: &Value) -> Option<Self> {
        let event = value.get("topicPoliciesEvent")?;
        let given = event.get("policies")?.as_object()?;
        given.get("isGlobal")?.as_bool()?.then_some(())?;
        let [domain, tenant, namespace, local] =
            ["domain", "tenant", "namespace", "topic"].map(|part| event.get(part)?.as_str());
        let name = format!("{}://{}/{}/{}", domain?, tenant?, namespace?, local?);
        let topic = TopicName::parse(&name).ok()?;
        let refused = |policy: &str| {
            tracing::warn!(%topic, policy, "a global policy of another cluster is not valid here, and is left out");
        };
        let policies = match value.get("actionType")?.as_str()? {
            "INSERT" | "UPDATE" => events::import(topic.as_str(), given, refused),
            "DELETE" => JsonDocument::new(),
            _ => return None,
        };
        Some(Self { topic, policies })
    }
}
