//! Cluster-wide diagnosis: merges the diagnoses of all brokers, and adds findings about write-ahead
//! logs, the metadata store, brokers and shards.

use super::{
    BrokerDiagnosisReport, DiagnosisRequest, FINDINGS, WHY, journal, keepers, own_report, sentences,
};
use crate::cluster::peers::PeerBrokerClient;
use crate::cluster::{HttpServerClusterView, own_name, placement};
use crate::response::ApiError;
use crate::{ApiState, BrokerMetricsSnapshot, wall_ms};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use vela_cluster::ClusterNodeStatus;
use vela_engine::admin::diagnosis::WaitSeverity::{self, Slowed, Stopped, Waiting};
use vela_engine::admin::diagnosis::{
    DiagnosisFinding, DiagnosisSubject, LimitUnit, WaitDiagnosis, WaitReason,
};
use vela_engine::cluster::{ClusterTopologySnapshot, ShardOwnerInfo};

/// Time that a diagnosis or the web UI's overview waits for a peer broker. After the timeout, the
/// response omits that peer's data.
pub(super) const PEER_TIMEOUT: Duration = Duration::from_secs(8);
/// Duration in milliseconds above which a write to a cluster broker's write-ahead log is reported
/// as slow.
const SLOW_MS: u64 = 1000;
/// Maximum number of shards named in one finding. Further shards are only counted.
const SHARDS_NAMED: usize = 16;

const CHECK_BUCKET: &str =
    "it is retried automatically: check the bucket, its credentials and the network";
const MEND_BUCKET: &str = "it is retried automatically: check the bucket and the store of `journalUrl`, if any. If an object \
    is lost or damaged, put it back or run `vela repair --storage-url URL --metadata-store-url ETCD`";

/// A type of diagnostic finding: its reason code, severity and suggested remedy.
type DiagnosticFindingSpec = (&'static str, WaitSeverity, &'static str);

const NODE_SILENT: DiagnosticFindingSpec = ("node-silent", Stopped, "restart that broker");
const JOURNAL_FAILS: DiagnosticFindingSpec = ("journal-fails", Stopped, CHECK_BUCKET);
const JOURNAL_SLOW: DiagnosticFindingSpec = (
    "journal-slow",
    Slowed,
    "check the bucket and the network connection to it",
);
const UPLOAD_FAILS: DiagnosticFindingSpec = ("upload-fails", Slowed, CHECK_BUCKET);
const UPLOAD_BEHIND: DiagnosticFindingSpec = (
    "upload-behind",
    Slowed,
    "check the bucket and the network connection to it, or publish less",
);
const ETCD_FAILS: DiagnosticFindingSpec = (
    "etcd-fails",
    Stopped,
    "publishing and consuming continue: check the metadata store and the network connection to it",
);
const LOAD_FAILS: DiagnosticFindingSpec = ("load-fails", Stopped, MEND_BUCKET);
const TAKE_OVER_FAILS: DiagnosticFindingSpec = (
    "take-over-fails",
    Stopped,
    "it is retried automatically: check the bucket, the metadata store and the store of \
     `journalUrl`, if any. Run `vela repair` for lost objects, and `vela restore` for lost metadata",
);
const NO_OWNER: DiagnosticFindingSpec = (
    "no-owner",
    Stopped,
    "the leader assigns shards to live brokers automatically, which needs the metadata store, the bucket and the store of `journalUrl`, if any",
);
const MOVING: DiagnosticFindingSpec = ("shard-moving", Waiting, "it continues automatically");
const UNREACHABLE: DiagnosticFindingSpec = (
    "broker-unreachable",
    Stopped,
    "if it is dead, its shards move when its lease ends; otherwise check its web port",
);

/// Builds a finding that concerns no particular topic or client. The JSON has the usual fields of a
/// finding, plus `subject`.
pub(super) fn finding(
    (reason, severity, remedy): DiagnosticFindingSpec,
    subject: &str,
    cause: &str,
) -> Value {
    let wait = WaitDiagnosis {
        cause: WaitReason::None,
        severity,
        since_ms: 0,
        usage: None,
    };
    let mut json = sentences::json(
        &DiagnosisFinding {
            subject: DiagnosisSubject::default(),
            wait,
        },
        wall_ms(),
    );
    let sentence = format!(
        "{subject} is {} because {cause}; {remedy}.",
        sentences::state(severity)
    );
    let fields = [
        ("reason", reason),
        ("subject", subject),
        ("cause", cause),
        ("remedy", remedy),
        ("sentence", &sentence),
    ];
    for (name, text) in fields {
        set(&mut json, name, text);
    }
    json
}

pub(super) fn set(object: &mut Value, name: &str, value: impl Into<Value>) {
    if let Some(object) = object.as_object_mut() {
        object.insert(name.to_owned(), value.into());
    }
}

fn of_status(broker: &str, status: &ClusterNodeStatus) -> Vec<Value> {
    let publishing = format!("Publishing on broker {broker}");
    let mut found = Vec::new();
    if let Some(error) = &status.journal_error {
        found.push(finding(
            JOURNAL_FAILS,
            &publishing,
            &format!("its journal cannot be written: {error}"),
        ));
    } else if status.journal_wait_ms >= SLOW_MS {
        let cause = format!(
            "a write of its journal has taken {} ms so far",
            status.journal_wait_ms
        );
        found.push(finding(JOURNAL_SLOW, &publishing, &cause));
    }
    if let Some(detour) = &status.detour {
        found.extend(journal::in_bucket(&publishing, detour));
    }
    if let Some(error) = &status.upload_error {
        let subject = format!("Uploading on broker {broker}");
        found.push(finding(
            UPLOAD_FAILS,
            &subject,
            &format!("its last upload round has failed: {error}"),
        ));
    }
    if status.held_bytes >= status.held_bytes_max.max(1) {
        let cause = format!(
            "{} wait for their upload",
            sentences::amount(status.held_bytes, LimitUnit::Bytes)
        );
        found.push(finding(UPLOAD_BEHIND, &publishing, &cause));
    }
    if let Some(error) = &status.etcd_error {
        let subject = format!("Changing metadata and moving shards on broker {broker}");
        found.push(finding(
            ETCD_FAILS,
            &subject,
            &format!("its requests to the metadata store fail: {error}"),
        ));
    }
    for (shard, error) in &status.load_errors {
        let cause = format!("broker {broker} cannot load the shard: {error}");
        found.push(finding(
            LOAD_FAILS,
            &format!("Every topic of shard {shard}"),
            &cause,
        ));
    }
    for (dead, error) in &status.take_over_errors {
        let cause = format!("that broker is dead, and {broker} cannot take it over: {error}");
        found.push(finding(
            TAKE_OVER_FAILS,
            &format!("Every topic of broker {dead}"),
            &cause,
        ));
    }
    found
}

/// Returns a phrase such as "Every topic of shards 1, 2" for the shards that match `is_meant`, or
/// `None` if no shard matches.
fn topics_of(
    map: &ClusterTopologySnapshot,
    is_meant: impl Fn(&ShardOwnerInfo) -> bool,
) -> Option<String> {
    let shards = map.shards.iter().enumerate().filter(|(_, it)| is_meant(it));
    let shards: Vec<String> = shards.map(|(shard, _)| shard.to_string()).collect();
    let named = shards.get(..SHARDS_NAMED).unwrap_or(&shards).join(", ");
    match shards.len() {
        0 => None,
        1 => Some(format!("Every topic of shard {named}")),
        2..=SHARDS_NAMED => Some(format!("Every topic of shards {named}")),
        all => Some(format!(
            "Every topic of shards {named} and {} more",
            all - SHARDS_NAMED
        )),
    }
}

/// Returns the findings about shards that have no owner or are moving.
pub(super) fn of_map(map: &ClusterTopologySnapshot) -> Vec<Value> {
    let orphans = topics_of(map, |it| it.owner.is_none());
    let orphans =
        orphans.map(|subject| finding(NO_OWNER, &subject, "no live broker owns its shard"));
    let moves = map.brokers.iter().filter_map(|to| {
        let subject = topics_of(map, |it| it.owner.is_some() && it.next == Some(to.id))?;
        Some(finding(
            MOVING,
            &subject,
            &format!("its shard is moving to broker {}", to.name),
        ))
    });
    orphans.into_iter().chain(moves).collect()
}

pub(super) fn unreachable(broker: &str, why: &str) -> Value {
    let cause = format!("that broker did not report ({why})");
    finding(
        UNREACHABLE,
        &format!("The diagnosis of broker {broker}"),
        &cause,
    )
}

/// Returns whether a failure of the work on restore points came from the metadata store. The
/// bucket's status has only the error's text.
pub(super) fn is_of_metadata_store(error: &str) -> bool {
    error.contains("the metadata store ")
}

/// Restore points are stored in the bucket, but need the metadata store too. Rewrites the findings
/// about them that only the metadata store causes.
fn blame_metadata_store(diagnosis: &mut Value, outage: Option<&str>) {
    let findings = diagnosis.get_mut("findings").and_then(Value::as_array_mut);
    for found in findings.into_iter().flatten() {
        let text = |name| found.get(name).and_then(Value::as_str).unwrap_or_default();
        let (subject, cause) = match (text("reason"), text("cause"), outage) {
            ("backup-behind", _, Some(error)) => ("Storing restore points", error),
            ("backup-fails", error, _) if is_of_metadata_store(error) => {
                ("Storing restore points", error)
            }
            ("sweep-fails", error, _) if is_of_metadata_store(error) => {
                ("Deleting old restore points", error)
            }
            _ => continue,
        };
        let (reason, _, remedy) = ETCD_FAILS;
        *found = finding(
            (reason, severity(Some(text("state"))), remedy),
            subject,
            cause,
        );
    }
}

/// Adds this broker's name to its own diagnosis. If the broker metrics `sample` are given, which is
/// the case only for a super user, also adds the state of the broker's cluster membership,
/// write-ahead log and shards.
pub(super) async fn of_member(
    cluster: &HttpServerClusterView,
    mut own: Value,
    sample: Option<&BrokerMetricsSnapshot>,
    most: usize,
) -> Value {
    let map = cluster.current_map();
    let broker = own_name(&map);
    let mut store = None;
    let more = match sample {
        None => Vec::new(),
        Some(sample) => match cluster.status().await {
            Ok(status) => {
                store = status.detour.as_ref().map(|it| journal::json(it, sample));
                blame_metadata_store(&mut own, status.etcd_error.as_deref());
                of_status(broker, &status)
            }
            Err(why) => vec![finding(NODE_SILENT, &format!("Broker {broker}"), &why)],
        },
    };
    let mut joined = join(more, vec![own], most);
    let findings = joined.get_mut("findings").and_then(Value::as_array_mut);
    for finding in findings.into_iter().flatten() {
        set(finding, "broker", broker);
    }
    if let Some(mut store) = store {
        set(&mut store, "broker", broker);
        set(&mut joined, "journal", store);
    }
    joined
}

fn severity(state: Option<&str>) -> WaitSeverity {
    let found = [Stopped, Slowed, Waiting]
        .into_iter()
        .find(|it| Some(sentences::state(*it)) == state);
    found.unwrap_or(WaitSeverity::Ok)
}

/// Merges several diagnoses (`parts`) and extra `findings` into one diagnosis. Keeps at most `most`
/// findings, the most severe first.
pub(super) fn join(mut findings: Vec<Value>, parts: Vec<Value>, most: usize) -> Value {
    let text = |finding: &Value, name| finding.get(name).and_then(Value::as_str).map(str::to_owned);
    let mut counts: BTreeMap<WaitSeverity, u64> = BTreeMap::new();
    for finding in &findings {
        *counts
            .entry(severity(text(finding, "state").as_deref()))
            .or_default() += 1;
    }
    for mut part in parts {
        for (state, count) in part
            .get("counts")
            .and_then(Value::as_object)
            .into_iter()
            .flatten()
        {
            *counts.entry(severity(Some(state))).or_default() += count.as_u64().unwrap_or(0);
        }
        if let Some(more) = part.get_mut("findings").and_then(Value::as_array_mut) {
            findings.append(more);
        }
    }
    findings.sort_by_cached_key(|it| {
        let reason = text(it, "reason").unwrap_or_default();
        (
            super::rank(severity(text(it, "state").as_deref()), &reason),
            super::by_magnitude(it.get("entries").and_then(Value::as_u64)),
            text(it, "topic"),
        )
    });
    findings.truncate(most);
    let omitted = counts
        .values()
        .sum::<u64>()
        .saturating_sub(findings.len() as u64);
    let counts = counts
        .into_iter()
        .map(|(severity, count)| (sentences::state(severity), count));
    json!({ "findings": findings, "counts": counts.collect::<Value>(), "omitted": omitted })
}

/// Collects and merges the diagnoses of all brokers. While a broker is unresponsive or a shard is
/// moving, the requested topic, subscription or client may exist without being found. The response
/// then consists of the findings about that broker or shard.
pub(super) async fn report(
    api: &ApiState,
    peers: &PeerBrokerClient,
    question: &DiagnosisRequest,
) -> Result<BrokerDiagnosisReport, ApiError> {
    let before = peers.cluster.current_map();
    let others =
        peers.call_all::<BrokerDiagnosisReport>(WHY, question, Instant::now() + PEER_TIMEOUT);
    let (own, others) = tokio::join!(own_report(api, question.clone()), others);
    let map = peers.cluster.current_map();
    let (mut found, mut reports) = (of_map(&map), vec![own?]);
    for (peer, outcome) in others {
        match outcome {
            Ok(report) if question.role.is_some() && !report.knows_roles => {
                found.push(unreachable(
                    &peer.name,
                    "its version cannot tell a role's clients",
                ));
            }
            Ok(report) => reports.push(report),
            Err(_) if question.tenant.is_some() => found.push(unreachable(
                &peer.name,
                "only a super user can see the reason",
            )),
            Err(error) => found.push(unreachable(&peer.name, &error.to_string())),
        }
    }
    let matches = !found.is_empty() || reports.iter().any(|report| report.matches);
    let complete = before.shards == map.shards && reports.iter().all(|report| report.complete);
    let journals = reports.iter().filter_map(|it| it.json.get("journal"));
    let journals: Vec<Value> = journals.cloned().collect();
    let largest = keepers::join(reports.iter().map(|it| &it.json));
    let mut json = join(
        found,
        reports.into_iter().map(|it| it.json).collect(),
        FINDINGS,
    );
    if let Some(largest) = largest {
        set(&mut json, keepers::FIELD, largest);
    }
    if question.tenant.is_none() {
        set(&mut json, "brokers", placement::brokers_json(&map));
        set(&mut json, "journals", journals);
    }
    Ok(BrokerDiagnosisReport {
        matches,
        complete,
        knows_roles: true,
        json,
    })
}

#[cfg(test)]
#[allow(clippy::indexing_slicing)]
mod tests {
    use super::*;
    use vela_engine::cluster::ClusterBroker;

    #[test]
    fn frames_that_wait_do_not_hide_the_one_that_holds_their_memory() {
        let waiting = json!({ "state": "stopped", "reason": "incomplete-messages" });
        let holder = json!({ "state": "slowed", "reason": "slow-message" });
        let parts = [waiting, holder].map(|it| json!({ "findings": [it] }));
        let joined = join(Vec::new(), parts.into(), 1);
        assert_eq!(joined["findings"][0]["reason"], "slow-message");
    }

    #[test]
    fn no_error_of_the_metadata_store_is_blamed_on_the_bucket() {
        use vela_cluster::store::CoordinationStoreError::*;
        let errors = [
            Unavailable("x".into()),
            Refused("x".into()),
            Uninitialized("x".into()),
            Compacted,
            ServerChanged,
        ];
        let causes = errors
            .iter()
            .map(ToString::to_string)
            .chain(["a request to the bucket failed".into()]);
        let findings =
            causes.map(|it| json!({ "state": "stopped", "reason": "backup-fails", "cause": it }));
        let mut diagnosis = json!({ "findings": Value::from_iter(findings) });
        blame_metadata_store(&mut diagnosis, None);
        for index in 0..5 {
            assert_eq!(diagnosis["findings"][index]["reason"], "etcd-fails");
        }
        assert_eq!(diagnosis["findings"][5]["reason"], "backup-fails");
    }

    #[test]
    fn the_most_serious_findings_of_all_brokers_are_kept() {
        let status = ClusterNodeStatus {
            journal_wait_ms: 2500,
            load_errors: vec![(7, "no such object".into())],
            ..ClusterNodeStatus::default()
        };
        let placed = |owner, next| ShardOwnerInfo {
            owner,
            next,
            epoch: 1,
        };
        let map = ClusterTopologySnapshot {
            me: 1,
            format: Default::default(),
            brokers: vec![ClusterBroker {
                id: 1,
                name: "a:1".into(),
                ..ClusterBroker::default()
            }],
            shards: vec![
                placed(Some(1), None),
                placed(Some(2), Some(1)),
                placed(None, None),
                placed(None, None),
            ],
        };
        let joined = join(
            of_map(&map),
            vec![join(of_status("b:1", &status), Vec::new(), 9)],
            3,
        );
        let reasons = [0, 1, 2].map(|index| &joined["findings"][index]["reason"]);
        assert_eq!(reasons, ["no-owner", "load-fails", "journal-slow"]);
        assert_eq!(
            joined["findings"][0]["subject"],
            "Every topic of shards 2, 3"
        );
        assert_eq!(
            joined["counts"],
            json!({ "stopped": 2, "slowed": 1, "waiting": 1 })
        );
        assert_eq!(joined["omitted"], 1);
        assert!(of_status("b:1", &ClusterNodeStatus::default()).is_empty());
    }
}
