//! Tests of local and global topic policies.

use super::topics::http;
use bytes::Bytes;
use serde_json::json;
use vela_engine::PerCoreMetadataCache;
use vela_engine::name::TopicName;

const TOPIC: &str = "/admin/v2/persistent/t/n/x";

fn at(path: &str) -> String {
    format!("{TOPIC}/{path}")
}

#[test]
fn local_and_global_policies_are_separate_and_the_local_one_wins() {
    let http = http();
    http.is_status("PUT", TOPIC, "", 204);
    let rate = |messages: u32| {
        json!({
            "dispatchThrottlingRateInMsg": messages, "dispatchThrottlingRateInByte": -1,
            "relativeToPublishRate": false, "ratePeriodInSecond": 1,
        })
    };
    let retention = |n: i32| json!({"retentionTimeInMinutes": n, "retentionSizeInMB": n});
    for (policy, local, global) in [
        ("retention", retention(-1), retention(0)),
        ("maxProducers", json!(1), json!(2)),
        ("s/dispatchRate", rate(1), rate(2)),
    ] {
        let [path, global_path, applied] =
            ["", "?isGlobal=true", "?applied=true"].map(|query| at(&format!("{policy}{query}")));
        http.is_status("POST", &path, &local.to_string(), 204);
        assert_eq!(http.is_status("GET", &global_path, "", 200), "");
        http.is_status("DELETE", &global_path, "", 204);
        http.is_status("POST", &global_path, &global.to_string(), 204);
        assert_eq!(http.value(&path), local);
        assert_eq!(http.value(&global_path), global);
        assert_eq!(http.value(&applied), local);
        http.is_status("DELETE", &path, "", 204);
        assert_eq!(http.is_status("GET", &path, "", 200), "");
        assert_eq!(http.value(&applied), global);
    }
    http.is_status("DELETE", &at("policies"), "", 204);
    assert_eq!(http.value(&at("maxProducers?applied=true")), 0);
    http.is_status("POST", &at("maxProducers?isGlobal=true"), "2", 204);
    http.is_status("DELETE", TOPIC, "", 204);
    http.is_status("PUT", TOPIC, "", 204);
    assert_eq!(http.value(&at("maxProducers?applied=true")), 0);
}

#[test]
fn stored_policies_without_a_global_part_are_local() {
    let http = http();
    http.is_status("PUT", TOPIC, "", 204);
    http.put_metadata("topic-policies/persistent/t/n/x", r#"{"maxProducers":7}"#);
    http.is_status("DELETE", &at("maxProducers?isGlobal=true"), "", 204);
    assert_eq!(http.value(&at("maxProducers")), 7);
}

#[test]
fn the_engine_applies_global_policies_where_there_is_no_local_one() {
    let rate =
        |messages: u32| json!({"dispatchThrottlingRateInMsg": messages, "ratePeriodInSecond": 1});
    let document = json!({
        "maxProducers": 1, "dispatchRateBySubscription": {"a": rate(1)},
        "global": {"maxProducers": 2, "maxConsumers": 3, "dispatchRateBySubscription": {"a": rate(2), "b": rate(3)}},
    });
    let mut metadata = PerCoreMetadataCache::default();
    metadata.apply(
        "topic-policies/persistent/t/n/x",
        Some(&Bytes::from(document.to_string())),
        "standalone",
    );
    let policy = metadata
        .topic_policy(&TopicName::parse("t/n/x").unwrap())
        .unwrap();
    assert_eq!(
        (policy.set.max_producers, policy.set.max_consumers),
        (Some(1), Some(3))
    );
    let rates = ["a", "b"].map(|name| policy.subscription_rates[name].limit.messages);
    assert_eq!(rates, [1, 3]);
}

#[test]
fn applied_quotas_have_both_types_unless_the_topic_has_its_own() {
    let http = http();
    http.is_status("PUT", TOPIC, "", 204);
    let types = |query: &str| {
        let map = http.value(&at(&format!("backlogQuotaMap{query}")));
        map.as_object().unwrap().keys().cloned().collect::<Vec<_>>()
    };
    let both = ["destination_storage", "message_age"];
    assert_eq!(types("?applied=true"), both);
    let quota = r#"{"limitSize":1000,"limitTime":60,"policy":"producer_exception"}"#;
    http.is_status(
        "POST",
        &at("backlogQuota?backlogQuotaType=message_age"),
        quota,
        204,
    );
    assert_eq!(types("?applied=true"), ["message_age"]);
    http.is_status("POST", &at("backlogQuota?isGlobal=true"), quota, 204);
    assert_eq!(types(""), ["message_age"]);
    assert_eq!(types("?isGlobal=true"), ["destination_storage"]);
    assert_eq!(types("?applied=true"), both);
}
