//! Converts a topic's global policies to and from Pulsar's `TopicPolicies`, the format in which
//! they are replicated between clusters.

use serde_json::{Value, json};

use super::PolicyHierarchyLevel::Topic;
use super::topic::{SUBSCRIPTION_RATES, TOPIC_QUOTAS};
use super::{DELAYED, PolicyDefinition, PolicyEndpointSpec, SUBSCRIPTION_RATE};
use crate::cluster_list::{CONFIRMED, OF_TOPIC};
use crate::{JsonDocument, members, set_field, set_member};

/// Maps each member of the delayed delivery policy ([`DELAYED`]) to its top-level field in a
/// replicated topic policy event.
const OF_DELAYED: [(&str, &str); 3] = [
    ("active", "delayedDeliveryEnabled"),
    ("tickTime", "delayedDeliveryTickTimeMillis"),
    (
        "maxDeliveryDelayInMillis",
        "delayedDeliveryMaxDelayInMillis",
    ),
];
const OF_SUBSCRIPTIONS: &str = "subscriptionPolicies";

/// Returns the policies that are replicated between clusters, each with its field in the stored
/// document and in an event.
fn travelling() -> impl Iterator<
    Item = (
        &'static PolicyDefinition,
        &'static PolicyEndpointSpec,
        PolicyEndpointSpec,
    ),
> {
    let global = PolicyDefinition::all(Topic).filter(|(policy, _)| policy.has_global_form);
    global.map(|(policy, place)| {
        let field = policy.event.unwrap_or(place.field);
        (policy, place, PolicyEndpointSpec { field, ..*place })
    })
}

/// Converts stored policies to Pulsar's event format. The encoder ignores fields that Pulsar's
/// schema does not have.
pub fn export(stored: &JsonDocument) -> JsonDocument {
    let mut all = stored.clone();
    for (policy, place, in_event) in travelling() {
        place.set(&mut all, "", None);
        let value = policy.stored(Topic, stored, "").map(|it| it.into_owned());
        match value {
            Some(value) if policy.is(&DELAYED) => {
                for (member, field) in OF_DELAYED {
                    set_field(&mut all, field, value.get(member).cloned());
                }
            }
            value => _ = in_event.set(&mut all, "", value),
        }
    }
    let rates = members(stored, SUBSCRIPTION_RATES);
    let rates = rates.map(|(name, rate)| (name.as_str(), json!({ "dispatchRate": rate })));
    all.insert(OF_SUBSCRIPTIONS.to_owned(), rates.collect());
    all.insert("isGlobal".to_owned(), true.into());
    // Pulsar's own events always contain these fields, and its code relies on that.
    if let Some(Value::Object(offload)) = all.get_mut("offloadPolicies") {
        let extra = offload.entry("managedLedgerExtraConfigurations");
        extra.or_insert(json!({}));
    }
    all.entry(TOPIC_QUOTAS).or_insert(json!({}));
    all.entry("subscriptionTypesEnabled").or_insert(json!([]));
    // Omit a replication cluster list that an earlier release stored without validating it, so that
    // it does not take effect on other clusters either.
    if !stored.contains_key(CONFIRMED) {
        all.remove(OF_TOPIC);
    }
    all
}

/// Converts a topic's policies from Pulsar's event format to the stored format. A policy that the
/// admin API would reject is omitted, and `refused` is called with its name.
pub fn import(topic: &str, given: &JsonDocument, refused: impl Fn(&str)) -> JsonDocument {
    let accepted = |policy: &PolicyDefinition, value: Option<&Value>| {
        let value = value.filter(|it| **it != json!([]))?;
        let member = |name| Some((name, value.get(name)?.clone()));
        let known = match policy.members().filter(|_| value.is_object()) {
            Some(names) => names.filter_map(member).collect(),
            None => value.clone(),
        };
        let parsed = policy.parse(Topic, topic, known);
        parsed.inspect_err(|_| refused(policy.name(Topic))).ok()?
    };
    let delayed = OF_DELAYED.map(|(member, field)| Some((member, given.get(field)?.clone())));
    let delayed: Value = delayed.into_iter().flatten().collect();
    let mut stored = JsonDocument::new();
    for (policy, place, in_event) in travelling() {
        let value = match policy.is(&DELAYED) {
            true => delayed.get("active").and(Some(&delayed)),
            false => in_event.get(given, ""),
        };
        place.set(&mut stored, "", accepted(policy, value));
    }
    for (name, own) in members(given, OF_SUBSCRIPTIONS) {
        let rate = accepted(&SUBSCRIPTION_RATE, own.get("dispatchRate"));
        set_member(&mut stored, SUBSCRIPTION_RATES, name, rate);
    }
    stored
}
