//! Tests of the admin API's input validation, its responses for unset values, and auto-creation on
//! first use.

use super::Http;
use super::topics::{http, with_tenant};
use serde_json::json;
use vela_config::Settings;

const NAMESPACE: &str = "/admin/v2/namespaces/t/n";

fn at(path: &str) -> String {
    format!("/admin/v2/persistent/t/n/{path}")
}

fn first_use_makes(http: &Http, partitions: u32, status: u16) {
    let policy = json!({"allowAutoTopicCreation": true, "topicType": "partitioned", "defaultNumPartitions": partitions});
    http.is_status(
        "POST",
        &format!("{NAMESPACE}/autoTopicCreation"),
        &policy.to_string(),
        status,
    );
}

fn first_use(topic: &str) -> String {
    at(&format!("{topic}/partitions?checkAllowAutoCreation=true"))
}

#[test]
fn a_first_use_over_http_creates_the_partitioned_topic() {
    let http = http();
    http.is_status("PUT", &at("plain"), "", 204);
    first_use_makes(&http, 3, 204);
    http.is_status("GET", &at("a/partitions"), "", 404);
    assert_eq!(http.value(&first_use("a"))["partitions"], 3);
    assert_eq!(http.value(&at("a/partitions"))["partitions"], 3);
    for topic in ["plain", "a-partition-1", "a-s-DLQ"] {
        assert_eq!(http.value(&first_use(topic))["partitions"], 0, "{topic}");
    }
    http.is_status("PUT", &at("b/subscription/s"), "", 204);
    assert_eq!(http.value(&at("b-partition-2/subscriptions")), json!(["s"]));
    http.is_status(
        "POST",
        &format!("{NAMESPACE}/maxTopicsPerNamespace"),
        "5",
        204,
    );
    http.is_status("GET", &first_use("c"), "", 409);
    assert_eq!(
        http.value(&at("partitioned")),
        json!(["persistent://t/n/a", "persistent://t/n/b"])
    );
}

#[test]
fn no_way_leads_beyond_the_most_partitions() {
    let http = with_tenant(Http::configured(Settings {
        max_num_partitions_per_partitioned_topic: 3,
        allow_auto_topic_creation_type: vela_config::TopicType::Partitioned,
        default_num_partitions: 5,
        ..Settings::default()
    }));
    let refusal = http.is_status("PUT", &at("p/partitions"), "4", 406);
    assert!(refusal.contains("less than or equal to 3"), "{refusal}");
    http.is_status("PUT", &at("p/partitions"), "2", 204);
    http.is_status("POST", &at("p/partitions"), "4", 422);
    http.is_status("POST", &at("p/partitions"), "3", 204);
    assert_eq!(http.value(&first_use("q"))["partitions"], 3);
    first_use_makes(&http, 4, 406);
    first_use_makes(&http, 3, 204);
}

#[test]
fn the_default_number_of_bundles_is_that_of_new_namespaces() {
    let http = with_tenant(Http::configured(Settings {
        default_number_of_namespace_bundles: 16,
        ..Settings::default()
    }));
    let bundles = |name: &str| {
        http.value(&format!("/admin/v2/namespaces/t/{name}/bundles"))["numBundles"].clone()
    };
    http.is_status("PUT", "/admin/v2/namespaces/t/new", "", 204);
    http.is_status(
        "PUT",
        "/admin/v2/namespaces/t/own",
        r#"{"bundles":{"numBundles":4}}"#,
        204,
    );
    assert_eq!(["new", "own", "n"].map(bundles), [16, 4, 4]);
}

#[test]
fn requests_about_partitions_that_cannot_exist_are_refused() {
    let http = http();
    http.is_status("PUT", &at("p/partitions"), "2", 204);
    http.is_status("PUT", &at("p-partition-2/subscription/s"), "", 412);
    assert_eq!(
        http.value("/admin/v2/persistent/t/n")
            .as_array()
            .unwrap()
            .len(),
        2
    );
    http.is_status("PUT", &at("p-partition-1/subscription/s"), "", 204);
    http.is_status("DELETE", &at("p-partition-0/partitions"), "", 412);
    http.is_status("POST", &at("missing/partitions"), "3", 409);
    http.is_status(
        "POST",
        "/admin/v2/persistent/t/missing/p/partitions",
        "3",
        409,
    );
    http.is_status("DELETE", "/admin/v2/non-persistent/t/n/x/truncate", "", 412);
}

#[test]
fn a_quota_must_stay_below_each_limit_of_the_retention() {
    let http = http();
    http.is_status("PUT", &at("x"), "", 204);
    for base in [NAMESPACE.to_owned(), at("x")] {
        let set = |policy: &str, body: serde_json::Value, status| {
            http.is_status(
                "POST",
                &format!("{base}/{policy}"),
                &body.to_string(),
                status,
            )
        };
        let retention = |minutes: i64, size: i64| json!({"retentionTimeInMinutes": minutes, "retentionSizeInMB": size});
        let quota = |bytes: i64, seconds: i64| json!({"limitSize": bytes, "limitTime": seconds, "policy": "producer_exception"});
        set("retention", retention(-1, 10), 204);
        set("backlogQuota", quota(100 << 20, -1), 412);
        set("backlogQuota", quota(5 << 20, 600), 204);
        set("retention", retention(-1, 4), 412);
        set("retention", retention(5, -1), 412);
        set("retention", retention(-1, -1), 204);
    }
}

#[test]
fn permissions_are_changed_on_existing_topics_of_one_namespace() {
    let http = http();
    http.is_status("PUT", "/admin/v2/namespaces/t/m", "", 204);
    http.is_status("PUT", "/admin/v2/persistent/t/m/x", "", 204);
    http.is_status("PUT", &at("x"), "", 204);
    let entry = |topic: &str| json!({"topic": topic, "role": "r", "actions": ["consume"]});
    for verb in ["grant", "revoke"] {
        let path = format!("/admin/v2/namespaces/{verb}PermissionsOnTopics");
        http.is_status(
            "POST",
            &path,
            &json!([entry("t/n/x"), entry("t/m/x")]).to_string(),
            400,
        );
        http.is_status(
            "POST",
            &path,
            &json!([entry("t/n/x"), entry("t/n/y")]).to_string(),
            404,
        );
        assert_eq!(http.value(&at("x/permissions")), json!({}));
    }
    http.is_status("DELETE", &at("y/permissions/r"), "", 404);
    // A permission that has outlived its topic can be revoked.
    let left = r#"{"destination_auth":{"non-persistent://t/n/y":{"r":["consume"]}}}"#;
    http.put_metadata("topic-policies/non-persistent/t/n/y", left);
    for status in [204, 404] {
        http.is_status(
            "DELETE",
            "/admin/v2/non-persistent/t/n/y/permissions/r",
            "",
            status,
        );
    }
}

#[test]
fn clusters_and_failure_domains_are_checked() {
    let http = http();
    let domain = |name: &str| format!("/admin/v2/clusters/standalone/failureDomains/{name}");
    http.is_status("POST", &domain("a"), r#"{"brokers":["b1","b2"]}"#, 204);
    http.is_status("POST", &domain("a"), r#"{"brokers":["b2"]}"#, 204);
    http.is_status("POST", &domain("b"), r#"{"brokers":["b1","b2"]}"#, 409);
    http.is_status("POST", &domain("b"), r#"{"brokers":["b1"]}"#, 204);
    http.is_status(
        "DELETE",
        "/admin/v2/clusters/missing/failureDomains/a",
        "",
        412,
    );
    for (url, status) in [
        ("a:1,http://b:1", 400),
        ("http://a:1,pulsar://b:1", 400),
        ("http://a:1,b:1", 200),
    ] {
        http.is_status(
            "PUT",
            "/admin/v2/clusters/c",
            &json!({"serviceUrl": url}).to_string(),
            status,
        );
    }
}

#[test]
fn what_is_not_set_is_null() {
    let http = http();
    http.is_status("PUT", &at("p/partitions"), "1", 204);
    assert_eq!(http.is_status("GET", &at("p/properties"), "", 200), "");
    let types = at("p/subscriptionTypesEnabled");
    http.is_status("GET", &types, "", 204);
    http.is_status("POST", &types, r#"["Shared"]"#, 204);
    http.is_status("DELETE", &types, "", 204);
    assert_eq!(http.value(&types), json!([]));
    let peers = "/admin/v2/clusters/standalone/peers";
    http.is_status("POST", peers, "[]", 204);
    assert_eq!(http.value(peers), json!([]));
    http.is_status("POST", peers, "null", 204);
    assert_eq!(http.is_status("GET", peers, "", 200), "");
}

#[test]
fn a_setting_refuses_a_value_that_it_cannot_have() {
    let http = http();
    let path = "/admin/v2/brokers/configuration";
    let refusal = http.is_status(
        "POST",
        &format!("{path}/maxPublishRatePerTopicInMessages/lots"),
        "",
        412,
    );
    assert!(
        refusal.contains("lots") && refusal.contains("allowed is 0 to"),
        "{refusal}"
    );
    assert_eq!(http.value(&format!("{path}/values")), json!({}));
}

#[test]
fn an_empty_broker_has_no_negative_zeros() {
    let http = http();
    let totals = http.value("/admin/v2/broker-stats/overview")["totals"].to_string();
    assert!(totals.contains("0.0") && !totals.contains("-0"), "{totals}");
    http.is_status("PUT", "/admin/v2/non-persistent/t/n/x", "", 204);
    let stats = http.is_status("GET", "/admin/v2/non-persistent/t/n/x/stats", "", 200);
    assert!(!stats.contains("-0.0"), "{stats}");
}

#[test]
fn the_size_of_a_backlog_that_was_not_asked_for_is_unknown() {
    let http = http();
    http.is_status("PUT", &at("x/subscription/s"), "", 204);
    for (query, size) in [("", 0), ("?subscriptionBacklogSize=false", -1)] {
        let stats = http.value(&at(&format!("x/stats{query}")));
        assert_eq!(stats["subscriptions"]["s"]["backlogSize"], size);
    }
}
