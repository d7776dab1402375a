//! Tests of replication cluster lists, including lists stored by an earlier version.

use super::topics::http;
use serde_json::json;

const TOPIC: &str = "/admin/v2/persistent/t/n/x";
const BOTH: &str = r#"["standalone","b"]"#;

#[test]
fn a_list_of_an_earlier_version_acts_only_when_it_is_set_again() {
    for (path, key, field, done) in [
        (
            "/admin/v2/namespaces/t/n",
            "namespace/t/n",
            "replication_clusters",
            200,
        ),
        (
            TOPIC,
            "topic-policies/persistent/t/n/x",
            "replicationClusters",
            204,
        ),
    ] {
        let (http, list) = (http(), format!("{path}/replication"));
        http.put_metadata("tenant/t", &format!(r#"{{"allowedClusters":{BOTH}}}"#));
        http.is_status("PUT", TOPIC, "", 204);
        http.put_metadata(key, &format!(r#"{{"{field}":{BOTH}}}"#));
        http.is_status(
            "POST",
            &format!("{path}/maxConsumersPerSubscription"),
            "1",
            204,
        );
        assert_eq!(http.value(&list), json!(["standalone", "b"]));
        for (method, status) in [("PUT", 200), ("DELETE", 204), ("PUT", 200)] {
            http.is_status(method, "/admin/v2/clusters/b", "{}", status);
        }
        http.is_status("POST", &list, BOTH, done);
        http.is_status("DELETE", "/admin/v2/clusters/b", "", 412);
        http.is_status("DELETE", TOPIC, "", 422);
    }
}

#[test]
fn a_list_has_each_cluster_once_and_never_the_mark_of_local_messages() {
    let http = http();
    let marked = r#"["standalone","__local__"]"#;
    http.is_status("PUT", "/admin/v2/clusters/__local__", "{}", 200);
    http.put_metadata("tenant/t", &format!(r#"{{"allowedClusters":{marked}}}"#));
    http.is_status("PUT", TOPIC, "", 204);
    for (path, done) in [("/admin/v2/namespaces/t/n", 200), (TOPIC, 204)] {
        let list = format!("{path}/replication");
        http.is_status("POST", &list, r#"["standalone","standalone"]"#, done);
        http.is_status("POST", &list, marked, 403);
        assert_eq!(http.value(&list), json!(["standalone"]));
    }
}

#[test]
fn a_list_without_this_cluster_is_stored_unless_it_would_end_replication() {
    for (path, done) in [("/admin/v2/namespaces/t/n", 200), (TOPIC, 204)] {
        let (http, list, other) = (http(), format!("{path}/replication"), r#"["b"]"#);
        http.put_metadata("tenant/t", r#"{"allowedClusters":["standalone"]}"#);
        http.is_status("PUT", TOPIC, "", 204);
        http.is_status("POST", &list, other, 403);
        http.is_status("PUT", "/admin/v2/clusters/b", "{}", 200);
        http.is_status(
            "POST",
            "/admin/v2/namespaces/t/n/allowedClusters",
            other,
            200,
        );
        http.is_status("POST", &list, other, done);
        assert_eq!(http.value(&list), json!(["b"]));
        http.is_status("DELETE", "/admin/v2/clusters/b", "", 204);
        http.is_status("PUT", "/admin/v2/clusters/b", "{}", 200);
        http.put_metadata("tenant/t", &format!(r#"{{"allowedClusters":{BOTH}}}"#));
        http.is_status("POST", &list, BOTH, done);
        http.is_status("POST", &list, other, 412);
    }
}
