//! Tests of large responses and request bodies, and of the memory that they use.

use super::*;
use serde_json::Value;
use vela_engine::name::TopicName;

#[test]
fn a_namespace_of_several_pages_is_listed_in_order_and_deleted() {
    let http = Http::configured(Settings {
        force_delete_namespace_allowed: true,
        ..Settings::default()
    });
    let name = |domain, number| format!("{domain}://t/n/{number:0>1000}");
    let persistent = (0..1100).map(|number| name("persistent", number));
    let all = Vec::from_iter(persistent.chain([name("non-persistent", 0)]));
    let names = all.iter().map(|it| TopicName::parse(it).unwrap()).collect();
    let create = AdminRequest::Create {
        names,
        properties: Vec::new(),
    };
    http.fake
        .ask(0, AdminResponder::new(drop), create.into())
        .unwrap();
    let got = http.get("/admin/v2/namespaces/t/n/topics?mode=ALL");
    assert_eq!(got.header("transfer-encoding"), Some("chunked"));
    assert!(serde_json::from_str::<Vec<String>>(&got.body).unwrap() == all);
    http.is("DELETE", "/admin/v2/namespaces/t/n?force=true", 204, "");
    http.put_metadata("namespace/t/n", "{}");
    let got = http.get("/admin/v2/namespaces/t/n/topics?mode=ALL");
    assert_eq!(
        (got.body.as_str(), got.header("content-length")),
        ("[]", Some("2"))
    );
}

#[test]
fn small_objects_are_refused_only_where_they_are_stored_and_memory_is_short() {
    let http = Http::new();
    http.fake.account.set_limit(128 << 20);
    let objects = vec!["{\"a\":1}"; 10_000].join(",");
    let put = |field| {
        http.json(
            "PUT",
            &format!("/admin/v2/clusters/{field}"),
            &format!("{{\"{field}\":[{objects}]}}"),
        )
    };
    assert_eq!(put("peerClusterNames").status, 413);
    assert_eq!(put("unknown").status, 200);
    http.fake.account.set_limit(1 << 30);
    assert_eq!(put("peerClusterNames").status, 200);
}

#[test]
fn a_long_text_is_not_charged_as_many_small_values() {
    let http = Http::new();
    http.fake.account.set_limit(128 << 20);
    http.fake.account.set_other(80 << 20);
    let body = format!("{{\"listenerName\":\"{}\"}}", "x".repeat(1_000_000));
    assert_eq!(http.json("PUT", "/admin/v2/clusters/c", &body).status, 200);
}

#[test]
fn a_body_without_a_length_is_read_whole() {
    let http = Http::new();
    for size in [10, 100_000] {
        let (path, name) = (format!("/admin/v2/clusters/c{size}"), "x".repeat(size));
        let body = format!("{{\"listenerName\":\"{name}\"}}");
        let head = "Host: x\r\nConnection: close\r\nContent-Type: application/json\r\nTransfer-Encoding: chunked";
        let mut stream = http.connect();
        write!(
            stream,
            "PUT {path} HTTP/1.1\r\n{head}\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n",
            body.len()
        )
        .unwrap();
        stream.read_to_end(&mut Vec::new()).unwrap();
        let stored: Value = serde_json::from_str(&http.get(&path).body).unwrap();
        assert_eq!(stored["listenerName"], name);
    }
}

#[test]
fn an_answer_that_fails_is_never_complete() {
    let api = ApiState::new(Http::new().fake, host::TIMEOUT, Extensions::new());
    let failing = |size| {
        answer::stream(&api, move |mut out| async move {
            out.write(Value::from("x".repeat(size))).await;
            Err(response::unavailable("gone"))
        })
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build();
    runtime.unwrap().block_on(async {
        assert_eq!(failing(10).await.unwrap_err().status(), 503);
        let body = failing(100_000).await.ok().unwrap().into_body();
        assert!(axum::body::to_bytes(body, usize::MAX).await.is_err());
    });
}

/// Handlers must access a body only as `RawJson`. The exempt files parse stored metadata or
/// inter-broker calls, or build no JSON tree.
#[test]
fn no_route_parses_its_body_into_a_tree() {
    let parsers = "cluster/calls.rs cluster/peers.rs gateway/rest/schema.rs given.rs response.rs \
        scalable/policy.rs scalable/progress.rs";
    let rules = [
        ("serde_json::from_", parsers),
        (".tree(", "body.rs"),
        (
            "body::document",
            "clusters.rs namespaces.rs scalable/policy.rs",
        ),
    ];
    let root = vela_simulator::repository().join("broker/admin/http/src");
    let mut paths = vec![root.clone()];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            let inside = path.read_dir().unwrap().map(|it| it.unwrap().path());
            paths.extend(inside.filter(|it| !it.ends_with("tests")));
            continue;
        }
        let text = std::fs::read_to_string(&path).unwrap();
        let code = text.split("mod tests {").next().unwrap();
        for (call, files) in rules {
            let is_allowed = files.split(' ').any(|file| root.join(file) == path);
            assert!(
                is_allowed || !code.contains(call),
                "{path:?} has {call}: read what a client sends with `Given`"
            );
        }
    }
}
