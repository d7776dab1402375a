//! Tests of the HTTP requests that load balancers, proxies and Pulsar's tools make.

#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use super::Http;
use vela_config::{DEFINITIONS, Settings};

const LOOKUP: &str = "/lookup/v2/topic/persistent/t/n/x";

fn with(name: &str, value: &str) -> Http {
    let mut settings = Settings::default();
    let definition = DEFINITIONS.iter().find(|each| each.name == name);
    assert!(definition.unwrap().set(&mut settings, value), "{value}");
    Http::configured(settings)
}

#[test]
fn load_balancers_learn_whether_the_broker_is_well() {
    let http = Http::new();
    http.is("GET", "/status.html", 200, "OK");
    http.is("HEAD", "/status.html", 200, "");
    http.fake.change(|sample| sample.ready = false);
    assert_eq!(http.get("/status.html").status, 503);
}

#[test]
fn removing_the_status_file_takes_the_broker_out() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let http = with("statusFilePath", file.path().to_str().unwrap());
    http.is("GET", "/status.html", 200, "OK");
    drop(file);
    assert_eq!(http.get("/status.html").status, 404);
}

/// Returns the lookup response for a client that sent the `Host` header `host`.
fn found(http: &Http, path: &str, host: &str) -> serde_json::Value {
    let got = http.at(host, "GET", path, "", "");
    assert_eq!(got.status, 200, "{}", got.body);
    serde_json::from_str(&got.body).unwrap()
}

#[test]
fn lookups_lead_back_to_where_a_client_comes_from() {
    let listeners =
        "out:pulsar://b.example:16650,out:http://b.example:80,tls:pulsar+ssl://c.example:6651";
    let http = with("advertisedListeners", listeners);
    for (path, host, broker) in [
        (LOOKUP.to_owned(), "10.0.0.1:8080", "pulsar://10.0.0.1:6650"),
        (LOOKUP.to_owned(), "b.example", "pulsar://b.example:16650"),
        (
            format!("{LOOKUP}?listenerName=out"),
            "10.0.0.1:8080",
            "pulsar://b.example:16650",
        ),
        (
            format!("{LOOKUP}?listenerName=internal"),
            "b.example",
            "pulsar://b.example:6650",
        ),
    ] {
        let found = found(&http, &path, host);
        assert_eq!(found["brokerUrl"], broker, "{path} at {host}");
        assert_eq!(found["nativeUrl"], broker);
    }
    let tls = found(&http, &format!("{LOOKUP}?listenerName=tls"), "a:8080");
    assert_eq!(tls["brokerUrlTls"], "pulsar+ssl://c.example:6651");
    assert_eq!(tls["brokerUrl"], "");
    let unknown = http.get(&format!("{LOOKUP}?listenerName=nosuch"));
    assert_eq!(unknown.status, 500);
    assert!(unknown.body.contains("'nosuch'"), "{}", unknown.body);
}

/// Earlier versions created a subscription `my+sub` when pulsar-admin asked for `my sub`, and
/// `a%3Ab` when it asked for `a:b`. Those subscriptions must stay reachable.
#[test]
fn subscriptions_with_encoded_names_are_reached_by_these_names() {
    let http = Http::new();
    let topic = "/admin/v2/persistent/t/n/x";
    assert_eq!(http.call("PUT", topic, "", "").status, 204);
    for (name, written) in [("my+sub", "my%252Bsub"), ("a%3Ab", "a%25253Ab")] {
        let path = format!("{topic}/subscription/{written}");
        let list = format!("{topic}/subscriptions");
        assert_eq!(http.call("PUT", &path, "", "").status, 204);
        http.is("GET", &list, 200, &format!("[\"{name}\"]"));
        let skipped = http.call("POST", &format!("{path}/skip_all"), "", "");
        assert_eq!(skipped.status, 204, "{}", skipped.body);
        assert_eq!(http.call("DELETE", &path, "", "").status, 204);
        http.is("GET", &list, 200, "[]");
    }
}
