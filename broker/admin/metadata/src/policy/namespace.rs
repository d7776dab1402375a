//! Reading and writing a namespace's policy document.

use std::borrow::Cow;

use serde_json::{Value, json};
use vela_config::{Settings, Strategy};

use super::PolicyHierarchyLevel::Namespace;
use super::row::PolicyFieldLayout;
use super::values::{BYTES_MEMBER, LAG_MEMBER, SECONDS_MEMBER};
use super::{
    AppliedPolicies, EnforcedPolicyValues, PolicyDefinition, PolicyEndpointSpec, PolicyError,
    rules, shape,
};
use super::{OFFLOAD, OFFLOAD_BYTES, OFFLOAD_LAG, OFFLOAD_SECONDS, OLD_STRATEGY};
use crate::JsonDocument;

/// A namespace field, hidden from clients, that lists the policies that are not enforced until the
/// grace period after an upgrade (`policyGraceMinutes`) ends.
pub const SUSPENDED: &str = "suspended_policies";

/// The fields of Pulsar's namespace policies that have no [`PolicyDefinition`].
const OTHER_FIELDS: [&str; 9] = [
    "allowed_clusters",
    "auth_policies",
    "bundles",
    "deleted",
    "latency_stats_sample_rate",
    "migrated",
    "properties",
    "resource_group_name",
    "scalableTopicAutoScalePolicy",
];

/// The offload thresholds. A namespace stores each twice: as a separate policy, and as a member of
/// [`OFFLOAD`].
static THRESHOLDS: [(&PolicyDefinition, &str); 3] = [
    (&OFFLOAD_BYTES, BYTES_MEMBER),
    (&OFFLOAD_SECONDS, SECONDS_MEMBER),
    (&OFFLOAD_LAG, LAG_MEMBER),
];

/// Returns the policy fields that clients can see, and can set when creating a namespace.
pub fn fields() -> Vec<&'static str> {
    let visible = PolicyDefinition::all(Namespace).filter(|(policy, _)| !policy.is_hidden);
    let fields = visible.map(|(_, place)| place.field);
    fields.chain(OTHER_FIELDS).collect()
}

/// Normalizes the policies in a new namespace's document. Other fields, and values for other
/// clusters, are left unchanged.
///
/// # Errors
/// Fails if a value has the wrong type. The validation rules of the individual policy routes do not
/// apply, because admin clients send whole documents with zero values, and a migration sends the
/// values currently in effect.
pub fn parse(document: &mut JsonDocument, cluster: &str) -> Result<(), PolicyError> {
    document.retain(|_, value| !value.is_null());
    for (policy, place) in PolicyDefinition::all(Namespace) {
        let field = document.get(place.field);
        if place.part != PolicyFieldLayout::All && field.is_some_and(|it| !it.is_object()) {
            return Err(shape::no_object(place.field));
        }
        let given = place
            .set(document, cluster, None)
            .filter(|it| !it.is_null());
        let parse = |it| {
            policy.shape.parse(
                Cow::Owned(it),
                place.field,
                shape::PolicyValueOrigin::NewDocument,
            )
        };
        let value = given.map(parse).transpose()?.map(Cow::into_owned);
        let value = value.filter(|it| !it.is_null() && (!it.is_number() || (policy.acts)(it)));
        place.set(document, cluster, value);
    }
    if let Some(given) = replace(document, &OFFLOAD, cluster, None) {
        let merged = with_thresholds(Some(Cow::Owned(given)), document);
        set(document, &OFFLOAD, cluster, merged.map(Cow::into_owned))?;
    }
    Ok(())
}

/// Returns the effective policies for a namespace's topics that have no policies of their own.
pub fn applied(document: &JsonDocument, settings: &Settings) -> AppliedPolicies {
    let own = EnforcedPolicyValues::read(Namespace, document, &settings.cluster_name);
    AppliedPolicies::of(settings).with(Some(&own), None)
}

/// Converts a stored document to the form that clients see, with each policy shown as it is
/// enforced.
pub fn shown(mut document: JsonDocument, cluster: &str) -> JsonDocument {
    let fields = fields();
    document.retain(|field, value| fields.contains(&field.as_str()) && !value.is_null());
    for (policy, place) in PolicyDefinition::all(Namespace) {
        let value = policy.stored(Namespace, &document, cluster);
        if !matches!(value, Some(Cow::Borrowed(_))) {
            let value = value.map(Cow::into_owned);
            place.set(&mut document, cluster, value);
        }
    }
    document
}

/// Returns the document that gives a namespace the same policies on cluster `to` as it has on
/// cluster `from`.
pub fn moved(document: JsonDocument, from: &str, to: &str) -> JsonDocument {
    let mut document = shown(document, from);
    for (_, place) in
        PolicyDefinition::all(Namespace).filter(|it| it.1.part == PolicyFieldLayout::Cluster)
    {
        if let Some(own) = place.set(&mut document, from, None) {
            place.set(&mut document, to, Some(own));
        }
    }
    document
}

/// Returns the stored policies that could delete data, but are not enforced until they are set
/// again.
pub fn dormant<'a>(
    document: &'a JsonDocument,
    cluster: &'a str,
) -> impl Iterator<Item = (&'static PolicyEndpointSpec, &'a Value)> {
    PolicyDefinition::all(Namespace).filter_map(move |(policy, place)| {
        let value = place.get(document, cluster)?;
        policy.shape.is_dormant(value).then_some((place, value))
    })
}

/// Returns the name under which a policy is listed in [`SUSPENDED`].
pub fn suspended_name(policy: &PolicyDefinition) -> &'static str {
    match policy.place(Namespace) {
        Some(place) if place.part != PolicyFieldLayout::Named => place.field,
        _ => policy.name(Namespace),
    }
}

fn replace(
    document: &mut JsonDocument,
    policy: &PolicyDefinition,
    cluster: &str,
    value: Option<Value>,
) -> Option<Value> {
    policy.place(Namespace)?.set(document, cluster, value)
}

/// Sets a policy to a value returned by [`PolicyDefinition::parse`], and removes the policy from
/// those that are not enforced during the grace period after an upgrade.
///
/// # Errors
/// Fails if a backlog quota would exceed the retention.
pub fn set(
    document: &mut JsonDocument,
    policy: &PolicyDefinition,
    cluster: &str,
    value: Option<Value>,
) -> Result<(), PolicyError> {
    if let Some(value) = &value {
        let other = |other: &PolicyDefinition| other.stored(Namespace, document, cluster);
        rules::within_retention(policy, Namespace, value, other)?;
    }
    if let Some(Value::Array(names)) = document.get_mut(SUSPENDED) {
        names.retain(|name| name != suspended_name(policy));
    }
    // As in Pulsar, whichever of an offload threshold's two forms was set last takes effect.
    for (threshold, member) in THRESHOLDS {
        if policy.is(threshold)
            && let Some(mut all) = replace(document, &OFFLOAD, cluster, None).map(Cow::Owned)
        {
            shape::put(&mut all, member, value.clone());
            replace(document, &OFFLOAD, cluster, Some(all.into_owned()));
        } else if policy.is(&OFFLOAD)
            && let Some(number) = value.as_ref().and_then(|all| all.get(member))
        {
            replace(document, threshold, cluster, Some(number.clone()));
        }
    }
    replace(document, policy, cluster, value);
    Ok(())
}

/// Merges the separate offload threshold policies into the offload policy `all`. A negative size or
/// age in a separate field means that the threshold is not set.
pub(super) fn with_thresholds<'a>(
    mut all: Option<Cow<'a, Value>>,
    document: &JsonDocument,
) -> Option<Cow<'a, Value>> {
    for (threshold, member) in THRESHOLDS {
        let own = threshold.stored(Namespace, document, "");
        if let Some(own) = own.filter(|it| it.is_u64() || threshold.is(&OFFLOAD_LAG)) {
            let all = all.get_or_insert_with(|| Cow::Owned(json!({})));
            shape::put(all, member, Some(own.into_owned()));
        }
    }
    all
}

pub(super) fn or_old_strategy<'a>(
    strategy: Option<Cow<'a, Value>>,
    document: &JsonDocument,
) -> Option<Cow<'a, Value>> {
    strategy.or_else(|| {
        let old = OLD_STRATEGY.stored(Namespace, document, "")?;
        Some(Cow::Owned(old_strategy(old.as_str()?)?.name().into()))
    })
}

pub(super) fn old_strategy(name: &str) -> Option<Strategy> {
    Some(match name {
        "AutoUpdateDisabled" => Strategy::AlwaysIncompatible,
        "Backward" => Strategy::Backward,
        "Forward" => Strategy::Forward,
        "Full" => Strategy::Full,
        "AlwaysCompatible" => Strategy::AlwaysCompatible,
        "BackwardTransitive" => Strategy::BackwardTransitive,
        "ForwardTransitive" => Strategy::ForwardTransitive,
        "FullTransitive" => Strategy::FullTransitive,
        _ => return None,
    })
}
