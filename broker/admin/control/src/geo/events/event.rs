//! The form of an event: Pulsar's `PulsarEvent` in Avro, under a key that names the topic.

use crate::Result;
use serde_json::{Value, json};
use vela_engine::name::TopicName;
use vela_metadata::Document;
use vela_metadata::policy::events;
use vela_schema::avro::{Avro, AvroError};

/// The schema that Pulsar 5.0 registers for `__change_events`.
pub(super) const DEFINITION: &[u8] = include_bytes!("pulsar_event.avsc");
/// Tells the key of global policies from that of local ones.
const KEY_PREFIX: &str = "__G__";

pub(crate) fn key(topic: &TopicName) -> String {
    format!("{KEY_PREFIX}{}", topic.base())
}

/// The event that gives a topic these global policies. Fails if the other side could not read it.
pub(crate) fn encode(topic: &TopicName, policies: &Document) -> Result<Vec<u8>, AvroError> {
    let avro = Avro::parse(DEFINITION)?;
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

/// All global policies of a topic.
pub(crate) struct Event {
    pub(crate) topic: TopicName,
    pub(crate) policies: Document,
}

impl Event {
    /// A message without a value removes the policies that its key names. `None` if those are local ones.
    pub(crate) fn of_key(key: &str) -> Option<Self> {
        Some(Self {
            topic: TopicName::parse(key.strip_prefix(KEY_PREFIX)?).ok()?,
            policies: Document::new(),
        })
    }

    /// `None` if the decoded value is about anything but global policies.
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
            "DELETE" => Document::new(),
            _ => return None,
        };
        Some(Self { topic, policies })
    }
}
