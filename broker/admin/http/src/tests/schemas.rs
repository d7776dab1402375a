#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use super::Http;
use serde_json::{Value, json};

fn parsed(body: &str) -> Value {
    serde_json::from_str(body).unwrap()
}

#[test]
fn a_key_value_schema_is_uploaded_checked_found_and_shown() {
    let http = Http::new();
    http.put_metadata("namespace/public/default", "{}");
    let at = |path: &str| format!("/admin/v2/schemas/public/default/t/{path}");
    let definition = |kind: &str| {
        let fields = format!(r#"[{{"name":"a","type":"{kind}"}}]"#);
        format!(r#"{{"key":"","value":{{"type":"record","name":"R","fields":{fields}}}}}"#)
    };
    let post = |path: &str, definition: &str| {
        let properties = json!({"key.schema.type": "STRING", "value.schema.type": "AVRO"});
        let body = json!({"type": "KEY_VALUE", "schema": definition, "properties": properties});
        http.json("POST", &at(path), &body.to_string())
    };
    let int = definition("int");
    assert_eq!(post("schema", &int).body, r#"{"version":{"version":0}}"#);
    assert_eq!(post("version", &int).body, r#"{"version":0}"#);
    assert_eq!(post("compatibility", &int).status, 202);
    assert_eq!(post("compatibility", &definition("string")).status, 500);
    assert_eq!(post("schema", &definition("string")).status, 409);
    assert_eq!(post("schema", &definition("nosuch")).status, 422);
    for path in ["schema", "schema/0"] {
        assert_eq!(parsed(&http.get(&at(path)).body)["data"], int);
    }
    let all = parsed(&http.get(&at("schemas")).body);
    assert_eq!(all["getSchemaResponses"][0]["data"], int);
}

#[test]
fn nothing_is_stored_for_a_namespace_that_does_not_exist() {
    let http = Http::new();
    let at = |path: &str| format!("/admin/v2/schemas/public/missing/t/{path}");
    let body = r#"{"type":"STRING","schema":"","properties":{}}"#;
    assert_eq!(http.json("POST", &at("schema"), body).status, 404);
    assert_eq!(http.json("POST", &at("compatibility"), body).status, 404);
    assert_eq!(http.json("DELETE", &at("schema"), "").status, 404);
    assert_eq!(http.get(&at("schema")).status, 404);
    http.put_metadata("namespace/public/missing", "{}");
    let added = http.json("POST", &at("schema"), body);
    assert_eq!(added.body, r#"{"version":{"version":0}}"#);
}

#[test]
fn a_schema_outlasts_the_non_persistent_topic_of_its_name() {
    let http = Http::new();
    http.put_metadata("namespace/public/default", "{}");
    let schema = "/admin/v2/schemas/public/default/t/schema";
    let twin = "/admin/v2/non-persistent/public/default/t/partitions";
    assert_eq!(
        http.json("POST", schema, r#"{"type":"STRING","schema":""}"#)
            .status,
        200
    );
    assert_eq!(
        http.json("PUT", "/admin/v2/persistent/public/default/t", "")
            .status,
        204
    );
    assert_eq!(http.json("PUT", twin, "2").status, 204);
    assert_eq!(http.call("DELETE", twin, "", "").status, 204);
    assert_eq!(http.get(schema).status, 200);
}
