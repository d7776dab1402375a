//! Tests of the job that deletes partitioned topics that have no partitions left.

use super::Http;
use vela_config::Settings;

#[test]
fn a_topic_without_partitions_goes_and_others_stay() {
    let http = Http::configured(Settings {
        broker_delete_inactive_topics_frequency_seconds: 1,
        broker_delete_inactive_partitioned_topic_metadata_enabled: true,
        ..Settings::default()
    });
    let at = |topic: &str| format!("/admin/v2/persistent/t/n/{topic}");
    for topic in ["gone", "half"] {
        let partitions = at(&format!("{topic}/partitions"));
        assert_eq!(http.json("PUT", &partitions, "2").status, 204);
    }
    for partition in ["gone-partition-0", "gone-partition-1", "half-partition-0"] {
        let got = http.call("DELETE", &at(partition), "", "");
        assert_eq!(got.status, 204, "{}", got.body);
    }
    let status = |topic: &str| {
        let path = at(&format!("{topic}/partitions"));
        http.call("GET", &path, "", "").status
    };
    http.until(|| status("gone") == 404);
    assert_eq!(status("half"), 200);
}
