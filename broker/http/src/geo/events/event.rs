//! The form of an event: Pulsar's `PulsarEvent` in Avro, under a key that names the topic.

use crate::namespaces::Policies;
use bytes::Bytes;
use serde_json::{Value, json};
use vela_client::SchemaInfo;
use vela_client::schema::SchemaType;
use vela_engine::name::TopicName;
use vela_engine::schema::avro::{Avro, AvroError};
use vela_metadata::policy::events;

/// The schema that Pulsar 5.0 registers for `__change_events`.
const DEFINITION: &[u8] = include_bytes!("pulsar_event.avsc");
/// Tells the key of global policies from that of local ones.
const KEY_PREFIX: &str = "__G__";

pub(super) fn schema() -> SchemaInfo {
    SchemaInfo {
        data: Bytes::from_static(DEFINITION),
        ..SchemaInfo::plain("PulsarEvent", SchemaType::Avro)
    }
}

pub(super) fn key(topic: &TopicName) -> String {
    format!("{KEY_PREFIX}{}", topic.base())
}

/// The event that gives a topic these global policies. Fails if the other side could not read it.
pub(super) fn encode(topic: &TopicName, policies: &Policies) -> Result<Vec<u8>, AvroError> {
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
pub(super) struct Event {
    pub(super) topic: TopicName,
    pub(super) policies: Policies,
}

impl Event {
    /// A message without a value removes the policies that its key names. `None` if those are local ones.
    pub(super) fn of_key(key: &str) -> Option<Self> {
        Some(Self {
            topic: TopicName::parse(key.strip_prefix(KEY_PREFIX)?).ok()?,
            policies: Policies::new(),
        })
    }

    /// `None` if the decoded value is about anything but global policies.
    pub(super) fn of_value(value: &Value) -> Option<Self> {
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
            "DELETE" => Policies::new(),
            _ => return None,
        };
        Some(Self { topic, policies })
    }
}
