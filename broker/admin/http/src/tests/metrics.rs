//! Tests of the topic metrics in a scrape, against a real engine.

#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use super::{Core, Http};
use std::collections::BTreeSet;
use std::time::Duration;
use vela_config::Settings;

const NAMESPACE: &str = "/admin/v2/persistent/t/n";
/// The request body that makes a subscription start at the earliest message.
const EARLIEST: &str = "\"earliest\"";

fn made(http: Http) -> Http {
    let put = |path: &str, body: &str| {
        let got = http.json("PUT", path, body);
        assert!(got.status < 300, "{path}: {}", got.body);
    };
    put("/admin/v2/clusters/standalone", "{}");
    put(
        "/admin/v2/tenants/t",
        r#"{"allowedClusters":["standalone"]}"#,
    );
    put(&format!("{NAMESPACE}/a%22b"), "{}");
    put(&format!("{NAMESPACE}/x"), "{}");
    put(&format!("{NAMESPACE}/x/subscription/s%5C1"), EARLIEST);
    put(&format!("{NAMESPACE}/x/subscription/s2"), EARLIEST);
    http
}

fn has(text: &str, line: &str) {
    assert!(
        text.lines().any(|each| each == line),
        "{line} is not in {text}"
    );
}

#[test]
fn topics_and_subscriptions_have_series_while_they_are_there() {
    let http = made(Http::new());
    let text = http.get("/metrics").body;
    let of_x = r#"cluster="standalone",namespace="t/n",topic="persistent://t/n/x""#;
    has(&text, "# TYPE pulsar_topics_count gauge");
    has(
        &text,
        r#"pulsar_topics_count{cluster="standalone",namespace="t/n"} 2"#,
    );
    has(
        &text,
        r#"pulsar_broker_subscriptions_count{cluster="standalone"} 2"#,
    );
    has(&text, &format!("pulsar_subscriptions_count{{{of_x}}} 2"));
    has(&text, &format!("pulsar_rate_in{{{of_x}}} 0.0"));
    has(
        &text,
        &format!("pulsar_storage_backlog_age_seconds{{{of_x}}} -1"),
    );
    has(
        &text,
        &format!(r#"pulsar_subscription_back_log{{{of_x},subscription="s\\1"}} 0"#),
    );
    has(
        &text,
        r#"pulsar_msg_backlog{cluster="standalone",namespace="t/n",topic="persistent://t/n/a\"b"} 0"#,
    );
    assert!(!text.contains("pulsar_consumer_"), "{text}");
    let families = text.lines().filter(|line| line.starts_with("# TYPE "));
    let families: Vec<&str> = families.collect();
    let different: BTreeSet<&&str> = families.iter().collect();
    assert_eq!(
        families.len(),
        different.len(),
        "a family stands in two places"
    );
    let got = http.json("DELETE", &format!("{NAMESPACE}/x"), "");
    assert_eq!(got.status, 204, "{}", got.body);
    let text = http.get("/metrics").body;
    assert!(!text.contains("n/x"), "{text}");
    has(
        &text,
        r#"pulsar_topics_count{cluster="standalone",namespace="t/n"} 1"#,
    );
}

#[test]
fn namespaces_stand_for_topics_that_are_not_exposed() {
    let http = made(Http::configured(Settings {
        expose_topic_level_metrics_in_prometheus: false,
        ..Settings::default()
    }));
    let text = http.get("/metrics").body;
    let of_all = r#"cluster="standalone",namespace="t/n""#;
    has(&text, &format!("pulsar_topics_count{{{of_all}}} 2"));
    has(&text, &format!("pulsar_subscriptions_count{{{of_all}}} 2"));
    has(
        &text,
        &format!(r#"pulsar_msg_backlog{{{of_all},remote_cluster="local"}} 0"#),
    );
    assert!(!text.contains(",topic="), "{text}");
}

/// Uses more topics, and more subscriptions on one topic, than fit in one page.
#[test]
fn pages_leave_nothing_out_and_say_nothing_twice() {
    let http = made(Http::new());
    let got = http.json("PUT", &format!("{NAMESPACE}/many/partitions"), "1500");
    assert_eq!(got.status, 204, "{}", got.body);
    for number in 0..1100 {
        let path = format!("{NAMESPACE}/x/subscription/n{number}");
        assert_eq!(http.json("PUT", &path, EARLIEST).status, 204);
    }
    let text = http.get("/metrics").body;
    let series = |name: &str| {
        let lines = text.lines().filter(|line| line.starts_with(name));
        let names: Vec<&str> = lines
            .filter_map(|line| line.split_once("} "))
            .map(|line| line.0)
            .collect();
        assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len());
        names.len()
    };
    assert_eq!(series("pulsar_storage_size{"), 1502);
    assert_eq!(series("pulsar_subscription_back_log{"), 1102);
    has(
        &text,
        r#"pulsar_subscriptions_count{cluster="standalone",namespace="t/n",topic="persistent://t/n/x"} 1102"#,
    );
    has(
        &text,
        r#"pulsar_broker_subscriptions_count{cluster="standalone"} 1102"#,
    );
}

#[test]
fn a_core_that_does_not_answer_keeps_nothing_else_back() {
    let http = Http::with(Duration::from_millis(200));
    *http.fake.core.lock().unwrap() = Core::Hangs;
    let text = http.get("/metrics").body;
    has(&text, "vela_metrics_missing_cores 1");
    assert!(!text.contains("pulsar_broker_msg_backlog"), "{text}");
    has(&text, r#"vela_core_turns_total{core="0"} 0"#);
    *http.fake.core.lock().unwrap() = Core::Answers;
    has(&http.get("/metrics").body, "vela_metrics_missing_cores 0");
}
