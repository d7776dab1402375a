//! Tests of namespace publish rates and resource groups.

use super::*;

#[test]
fn publish_rates_of_a_namespace() {
    let http = Http::new();
    http.is("GET", RATE, 200, "");
    for (body, messages, bytes) in [
        (
            "{\"publishThrottlingRateInMsg\":1000,\"publishThrottlingRateInByte\":1048576}",
            1000,
            1_048_576,
        ),
        ("{\"publishThrottlingRateInMsg\":10}", 10, -1),
        ("{\"publishThrottlingRateInByte\":5.7,\"x\":1}", -1, 5),
        ("{\"publishThrottlingRateInMsg\":\"12\"}", 12, -1),
        ("{\"publishThrottlingRateInMsg\":null}", 0, -1),
        ("{}", -1, -1),
    ] {
        assert_eq!(http.json("POST", RATE, body).status, 204, "{body}");
        let got = http.get(RATE).body;
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(&got).unwrap(),
            serde_json::json!({
                "publishThrottlingRateInMsg": messages,
                "publishThrottlingRateInByte": bytes,
            }),
            "{body}"
        );
    }
    for body in [
        "{bad",
        "[]",
        "5",
        "{\"publishThrottlingRateInMsg\":\"a\"}",
        "{\"publishThrottlingRateInMsg\":3000000000}",
        "{\"publishThrottlingRateInByte\":1e300}",
        "{\"publishThrottlingRateInByte\":{}}",
    ] {
        let got = http.json("POST", RATE, body);
        assert_eq!(got.status, 400, "{body}");
        assert!(
            got.header("content-type")
                .unwrap()
                .starts_with("text/plain")
        );
    }
    assert_eq!(http.call("POST", RATE, "", "{}").status, 415);
    assert_eq!(http.json("POST", RATE, "null").status, 204);
    http.is("GET", RATE, 200, "");
    http.is("DELETE", RATE, 204, "");
    // The namespace's other fields are unchanged.
    let stored = http.fake.meta.lock().unwrap().get("namespace/t/n").unwrap();
    let stored: serde_json::Value = serde_json::from_slice(&stored.unwrap().value).unwrap();
    assert_eq!(stored["x"], 1);

    let none = "{\"reason\":\"Namespace does not exist\"}";
    let path = "/admin/v2/namespaces/t/none/publishRate";
    http.is("GET", path, 404, none);
    http.is("DELETE", path, 404, none);
    assert_eq!(http.json("POST", path, "{}").body, none);
}

const GROUPS: &str = "/admin/v2/resourcegroups";
const GROUP_OF: &str = "/admin/v2/namespaces/t/n/resourcegroup";

#[test]
fn resource_groups_and_their_namespaces() {
    let http = Http::new();
    let g = format!("{GROUPS}/g");
    http.is("GET", GROUPS, 200, "[]");
    http.is(
        "GET",
        &g,
        404,
        "{\"reason\":\"ResourceGroup does not exist\"}",
    );
    assert_eq!(
        http.json("PUT", &g, "{\"publishRateInMsgs\":7}").status,
        204
    );
    let body = "{\"publishRateInBytes\":3,\"publishRateInMsgs\":null}";
    assert_eq!(http.json("PUT", &g, body).status, 204);
    assert_eq!(
        serde_json::from_str::<serde_json::Value>(&http.get(&g).body).unwrap(),
        serde_json::json!({
            "publishRateInMsgs": 7, "publishRateInBytes": 3, "dispatchRateInMsgs": -1, "dispatchRateInBytes": -1,
        })
    );
    for (path, body, status) in [
        (&g, "{\"publishRateInMsgs\":99999999999}", 400),
        (&g, "[]", 400),
        (&g, "null", 400),
        (&format!("{GROUPS}/a%2Fb"), "{}", 412),
    ] {
        assert_eq!(http.json("PUT", path, body).status, status, "{body}");
    }
    http.is("GET", GROUPS, 200, "[\"g\"]");

    http.is("GET", GROUP_OF, 200, "");
    let none = "{\"reason\":\"ResourceGroup does not exist\"}";
    http.is("POST", &format!("{GROUP_OF}/none"), 412, none);
    http.is("POST", &format!("{GROUP_OF}/g"), 204, "");
    http.is("GET", GROUP_OF, 200, "g");
    http.is(
        "DELETE",
        &g,
        412,
        "{\"reason\":\"ResourceGroup is in use\"}",
    );
    http.is("DELETE", GROUP_OF, 204, "");
    http.is("DELETE", &g, 204, "");
    let gone = http.call("DELETE", &g, "", "");
    assert_eq!(gone.status, 500);
    assert!(
        gone.body
            .contains("path /admin/resourcegroups/g not found.")
    );
    let path = "/admin/v2/namespaces/t/none/resourcegroup";
    http.is(
        "GET",
        path,
        404,
        "{\"reason\":\"Namespace does not exist\"}",
    );
    let none = "{\"reason\":\"Namespace policies does not exist\"}";
    http.is("DELETE", path, 404, none);
}
