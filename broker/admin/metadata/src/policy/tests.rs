#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use serde_json::json;
use vela_config::Strategy;

use super::PolicyHierarchyLevel::{Broker, Namespace, Topic};
use super::shape::PolicyJsonType;
use super::*;
use crate::cluster_list::CONFIRMED;

const HERE: &str = "standalone";

fn document(value: Value) -> JsonDocument {
    serde_json::from_value(value).unwrap()
}

/// Calls `read` with policy sources that consist of one document at `level` and the default
/// settings.
fn with<T>(
    level: PolicyHierarchyLevel,
    only: &JsonDocument,
    read: impl FnOnce(&TopicPolicyHierarchy<'_>) -> T,
) -> T {
    let none = JsonDocument::new();
    read(&TopicPolicyHierarchy {
        topic: if level == Topic { only } else { &none },
        namespace: if level == Topic { &none } else { only },
        settings: &Settings::default(),
    })
}

fn enforced(namespace: &Value) -> EnforcedPolicyValues {
    EnforcedPolicyValues::read(Namespace, &document(namespace.clone()), HERE)
}

/// Returns a valid, normalized value that differs from `default`.
fn sample(shape: PolicyJsonType, default: &Value) -> Value {
    let words = [
        "Prefix",
        "Forward",
        "FORWARD",
        "delete_when_subscriptions_caught_up",
    ];
    match shape {
        PolicyJsonType::Whole | PolicyJsonType::Bits(_) => json!(3),
        PolicyJsonType::Real => json!(0.5),
        PolicyJsonType::Flag => json!(*default != true),
        PolicyJsonType::Text => json!("partitioned"),
        PolicyJsonType::Word(is_known) => json!(words.into_iter().find(|it| is_known(it)).unwrap()),
        PolicyJsonType::Names | PolicyJsonType::SubTypes => json!(["Shared"]),
        PolicyJsonType::Record(members) | PolicyJsonType::Open(members) => members
            .iter()
            .map(|(name, shape, _)| (*name, sample(*shape, &default[name])))
            .collect(),
        PolicyJsonType::Quota => {
            json!({ "limit": 3, "limitSize": 3, "limitTime": 3, "policy": "producer_exception" })
        }
        PolicyJsonType::Guarded(shape) => sample(*shape, default),
    }
}

/// Rewrites the numbers and booleans in a value according to `spelling`: unchanged, as strings, or
/// as floats.
fn spelled(value: &Value, spelling: &str) -> Value {
    match (value, spelling) {
        (Value::Object(members), _) => Value::from_iter(
            members
                .iter()
                .map(|(name, it)| (name, spelled(it, spelling))),
        ),
        (Value::Number(_) | Value::Bool(_), "string") => value.to_string().into(),
        (Value::Number(number), "float") => number.as_f64().into(),
        _ => value.clone(),
    }
}

/// Returns the stored document that results from each way of submitting a policy value.
fn ways_in(
    policy: &PolicyDefinition,
    level: PolicyHierarchyLevel,
    normal: &Value,
    spelling: &str,
) -> Vec<(&'static str, JsonDocument)> {
    let holding = |value: Value| {
        let mut document = document(json!({ CONFIRMED: [] }));
        policy
            .place(level)
            .unwrap()
            .set(&mut document, HERE, Some(value));
        document
    };
    let given = spelled(normal, spelling);
    let mut ways = vec![("store", holding(given.clone()))];
    if level == Namespace {
        let mut whole = holding(given.clone());
        namespace::parse(&mut whole, HERE).unwrap();
        ways.push(("document", whole));
    }
    if policy.is(&ENTRY_FILTERS) {
        return ways;
    }
    let (mut own, value) = (
        JsonDocument::new(),
        policy.parse(level, "x", given).unwrap(),
    );
    let done = match level {
        Topic => with(level, &JsonDocument::new(), |it| {
            topic::set(&mut own, policy, it, value)
        }),
        _ => namespace::set(&mut own, policy, HERE, value),
    };
    done.unwrap();
    ways.push(("route", own));
    if level == Topic && policy.has_global_form {
        let mut event = events::export(&holding(normal.clone()));
        crate::set_member(
            &mut event,
            "offloadPolicies",
            "managedLedgerExtraConfigurations",
            None,
        );
        let event = document(spelled(&event.into(), spelling));
        ways.push(("event", events::import("x", &event, |_| {})));
    }
    ways
}

#[test]
fn each_policy_is_enforced_as_it_is_shown_by_every_way_in() {
    let settings = Settings::default();
    let defaults = AppliedPolicies::of(&settings);
    let rows = PolicyHierarchyLevel::ALL
        .map(|level| PolicyDefinition::all(level).map(move |it| (level, it.0)));
    for (level, policy) in rows.into_iter().flatten() {
        let normal = sample(policy.shape, &policy.default(&settings).unwrap_or_default());
        let is_applied =
            policy.inert.is_none() && !policy.is(&AUTH_MODE) && !policy.is(&REPLICATION);
        for spelling in ["normal", "string", "float"] {
            for (way, stored) in ways_in(policy, level, &normal, spelling) {
                let case = format!("{level:?} {} by {way} as {spelling}", policy.name(level));
                let applied = with(level, &stored, |it| it.applied());
                let mut shown = with(level, &stored, |sources| {
                    AppliedPolicies::from_json(|it| json!(sources.inherited(it, Broker)))
                });
                shown.offload = shown.offload.or(defaults.offload);
                assert_eq!(shown, applied, "{case}");
                if way != "store" || !policy.shape.is_dormant(&spelled(&normal, spelling)) {
                    let own = policy.stored(level, &stored, HERE);
                    assert_eq!(own.as_deref(), Some(&normal), "{case}");
                    assert_eq!(applied != defaults, is_applied, "{case}");
                }
            }
        }
    }
}

#[test]
fn each_setting_is_a_value_of_its_policy() {
    for policy in table::ALL {
        if let Some(value) = policy.default(&Settings::default()) {
            assert!((policy.acts)(&value), "{value}");
            assert!(policy.normal_form(value, "").unwrap().is_some());
        }
    }
}

#[test]
fn a_stored_value_that_was_never_enforced_deletes_nothing() {
    let evict = "consumer_backlog_eviction";
    let stored = json!({
        "message_ttl_in_seconds": "60",
        "subscription_expiration_time_minutes": 5.0,
        "deduplicationEnabled": 1,
        "inactive_topic_policies": { "deleteWhileInactive": "true" },
        "backlog_quota_map": {
            "destination_storage": { "limitSize": "0", "limit": 5, "policy": evict },
            "message_age": { "limitTime": 1e3, "policy": evict },
        },
    });
    // These quotas still override the broker's default quota, which may evict messages.
    let policy = vela_config::Value::parse(evict, None).unwrap();
    let unlimited = Some(BacklogQuota {
        policy,
        ..BacklogQuota::default()
    });
    let harmless = EnforcedPolicyValues {
        inactive: Some(InactiveTopicPolicy::default()),
        size_quota: unlimited,
        age_quota: unlimited,
        ..EnforcedPolicyValues::default()
    };
    assert_eq!(enforced(&stored), harmless);
    let stored = document(stored);
    assert_eq!(namespace::dormant(&stored, HERE).count(), 6);
    let mut migrated = namespace::moved(stored, "old", HERE);
    namespace::parse(&mut migrated, HERE).unwrap();
    assert_eq!(enforced(&migrated.into()), harmless);
}

#[test]
fn a_stored_value_that_keeps_messages_acts_even_if_a_route_would_refuse_it() {
    let set = enforced(&json!({
        "message_ttl_in_seconds": "0",
        "retention_policies": { "retentionTimeInMinutes": "-1", "retentionSizeInMB": -5 },
    }));
    assert_eq!(set.ttl_seconds, Some(0));
    assert_eq!(set.retention, Some(Retention::new(-1, -1)));
}

#[test]
fn the_rate_of_another_cluster_has_no_effect() {
    let rate = |messages: u64| json!({ "publishThrottlingRateInMsg": messages });
    let messages = |rates| {
        let set = enforced(&json!({ "publishMaxMessageRate": rates }));
        set.publish_rate.map(|it| it.messages)
    };
    assert_eq!(messages(json!({ "east": rate(2) })), None);
    assert_eq!(messages(json!({ "east": rate(2), HERE: rate(9) })), Some(9));
}

#[test]
fn a_new_document_means_what_the_same_stored_one_does() {
    let given = json!({
        "autoTopicCreationOverride": { "allowAutoTopicCreation": false, "topicType": "" },
        "autoSubscriptionCreationOverride": {},
        "delayed_delivery_policies": { "tickTime": 1000 },
        "retention_policies": { "retentionTimeInMinutes": -1 },
        "backlog_quota_map": {
            "destination_storage": { "limitTime": 60, "policy": "consumer_backlog_eviction" },
            "message_age": { "limitSize": 0, "limitTime": 0, "policy": "" },
        },
    });
    let mut parsed = document(given.clone());
    namespace::parse(&mut parsed, HERE).unwrap();
    assert_eq!(enforced(&parsed.into()), enforced(&given));
}

#[test]
fn a_new_document_is_refused_for_a_wrong_type() {
    for given in [
        json!({ "message_ttl_in_seconds": "soon" }),
        json!({ "message_ttl_in_seconds": 1e300 }),
        json!({ "topicDispatchRate": 5 }),
    ] {
        let outcome = namespace::parse(&mut document(given.clone()), HERE);
        assert!(outcome.is_err(), "{given}");
    }
}

#[test]
fn a_document_keeps_unknown_fields_but_no_credentials_or_negative_limits() {
    let mut given = document(json!({
        "later": [1],
        "max_unacked_messages_per_consumer": -1,
        "offload_policies": { "s3ManagedLedgerOffloadCredentialSecret": "x", "later": 1 },
    }));
    namespace::parse(&mut given, HERE).unwrap();
    namespace::set(&mut given, &TTL, HERE, None).unwrap();
    let kept = json!({ "later": [1], "offload_policies": { "later": 1 } });
    assert_eq!(given, document(kept));
}

#[test]
fn the_last_offload_threshold_that_was_set_counts() {
    let all = |bytes: i64| json!({ values::BYTES_MEMBER: bytes });
    let mut stored = JsonDocument::new();
    for (policy, value, bytes) in [
        (&OFFLOAD, all(2), 2),
        (&OFFLOAD_BYTES, json!(1), 1),
        (&OFFLOAD, all(3), 3),
    ] {
        namespace::set(&mut stored, policy, HERE, Some(value)).unwrap();
        let both = json!({ "offload_threshold": bytes, "offload_policies": all(bytes) });
        assert_eq!(stored, document(both));
    }
}

#[test]
fn a_topic_overrides_its_namespace_unless_the_setting_wins() {
    let sources = TopicPolicyHierarchy {
        topic: &document(json!({
            "maxProducers": 0,
            "schemaValidationEnforced": false,
            "schemaCompatibilityStrategy": "UNDEFINED",
            "delayedDelivery": { "active": true, "tickTime": 0 },
        })),
        namespace: &document(json!({
            "max_producers_per_topic": 2,
            "schema_compatibility_strategy": "UNDEFINED",
            "schema_auto_update_compatibility_strategy": "Backward",
            "delayed_delivery_policies": { "active": false, "tickTime": 7 },
        })),
        settings: &Settings {
            is_schema_validation_enforced: true,
            ..Settings::default()
        },
    };
    let applied = sources.applied();
    assert_eq!((applied.max_producers, applied.schema_enforced), (0, true));
    assert_eq!(applied.schema_strategy, Strategy::Backward);
    assert_eq!(
        (applied.delayed.active, applied.delayed.tick_ms),
        (Some(true), 7)
    );
    let shown = [&MAX_PRODUCERS, &SCHEMA_ENFORCED, &SCHEMA_STRATEGY];
    let shown = shown.map(|it| sources.inherited(it, Broker));
    assert_eq!(json!(shown), json!([0, true, "BACKWARD"]));
}
