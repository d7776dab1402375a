//! Health checks: whether the cores (engine threads) are running, and whether the shards and the
//! metadata store accept writes.
//!
//! In a cluster, the broker's write-ahead log is checked instead of the disk. etcd is not checked,
//! because a broker can serve its shards without it.

use crate::params::QueryParams;
use crate::{ApiState, BrokerMetricsSnapshot, CpuCoreMetricsSample, response};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use std::path::Path;
use std::time::{Duration, Instant};
use vela_cluster::ClusterNodeStatus;
use vela_engine::{ShardHealth, ShardStats};
use vela_log_io::meta::LocalMetadataError;

/// Storage is considered hung if no write completes within this time.
const HUNG: Duration = Duration::from_secs(30);

/// The capacity of the volume that holds the data directory.
#[derive(Debug, Clone, Copy)]
pub struct DiskCapacitySample {
    /// Total size of the volume, in bytes.
    pub size: u64,
    /// Approximate number of bytes that can still be published before publishes are rejected.
    pub room: u64,
}

/// Selects the storage failures that a health check reports.
#[derive(Clone, Copy, PartialEq)]
enum HealthCheckScope {
    All,
    /// All storage failures except object store failures and damaged data. A restart would fix
    /// neither, and would interrupt the other shards.
    Restartable,
    None,
}

fn is_hung(since: Option<Instant>) -> bool {
    since.is_some_and(|since| since.elapsed() >= HUNG)
}

/// Returns the reason why a shard accepts no writes. A full disk is not reported as a failure.
pub(super) fn shard_failure(
    core: &CpuCoreMetricsSample,
    shard: &ShardStats,
) -> Option<&'static str> {
    match shard.state {
        ShardHealth::Damaged => Some("its log is damaged; run `vela check` and `vela repair`"),
        ShardHealth::Failed => Some("its log has failed, and the broker has to be restarted"),
        ShardHealth::Exhausted => Some("the broker is out of open files or memory"),
        ShardHealth::DiskFull => None,
        ShardHealth::Writable | ShardHealth::ShortOfRoom => {
            let (_, writes) = core.writes.iter().find(|(of, _)| *of == shard.number)?;
            is_hung(writes.waiting_since).then_some("a write to its log hangs")
        }
    }
}

/// Returns the reason why the metadata store accepts no writes. A full disk is not reported as a
/// failure.
pub(super) fn metadata_failure(sample: &BrokerMetricsSnapshot) -> Option<&'static str> {
    match sample.metadata.failure {
        None | Some(LocalMetadataError::Full(_)) => {
            is_hung(sample.metadata.busy_since).then_some("an operation hangs")
        }
        Some(LocalMetadataError::Damaged(_)) => {
            Some("it is damaged; run `vela check` and `vela repair`")
        }
        Some(LocalMetadataError::Closed) => Some("its thread has ended"),
        Some(_) => Some("its files cannot be written"),
    }
}

/// Returns the first storage failure, if any. The text contains no file paths, because
/// `/status.html` is public.
async fn storage_failure(
    api: &ApiState,
    sample: &BrokerMetricsSnapshot,
    scope: HealthCheckScope,
) -> Option<String> {
    if scope == HealthCheckScope::None {
        return None;
    }
    if let Some(stall) =
        (sample.stalls.iter()).find(|it| scope == HealthCheckScope::All || it.is_of_thread())
    {
        return Some(stall.to_string());
    }
    for core in &sample.cores {
        for shard in &core.engine.shards {
            // In a cluster, only the status of the broker's write-ahead log can tell whether a
            // write to the object store is hung or just slow.
            let is_for_journal = api.peers.is_some() && shard.state == ShardHealth::Writable;
            if let Some(why) = shard_failure(core, shard).filter(|_| !is_for_journal)
                && (scope == HealthCheckScope::All || shard.state != ShardHealth::Damaged)
            {
                return Some(format!(
                    "Shard {} does not accept writes: {why}",
                    shard.number
                ));
            }
        }
    }
    match &api.peers {
        Some(peers) => match peers.cluster.status().await {
            Ok(status) => node_failure(&status, scope),
            Err(why) => Some(format!("The broker cannot store messages: {why}")),
        },
        None if scope != HealthCheckScope::All
            && matches!(
                sample.metadata.failure,
                Some(LocalMetadataError::Damaged(_))
            ) =>
        {
            None
        }
        None => metadata_failure(sample)
            .map(|why| format!("The metadata store does not accept writes: {why}")),
    }
}

/// Returns a cluster broker's failure to write its write-ahead log or to load a shard. Object store
/// failures are no reason to restart, because they affect all brokers and each write is retried
/// until it succeeds.
fn node_failure(status: &ClusterNodeStatus, scope: HealthCheckScope) -> Option<String> {
    if scope != HealthCheckScope::All {
        return None;
    }
    if Duration::from_millis(status.journal_stalled_ms) >= HUNG || status.journal_error.is_some() {
        return Some("The journal in the bucket does not accept writes; see `vela why`".to_owned());
    }
    let (shard, _) = status.load_errors.first()?;
    Some(format!("Shard {shard} cannot be loaded; see `vela why`"))
}

/// Returns the storage status as JSON, for the web UI's overview.
pub(super) async fn storage(api: &ApiState, sample: &BrokerMetricsSnapshot) -> serde_json::Value {
    let failure = storage_failure(api, sample, HealthCheckScope::All).await;
    let bucket = sample.bucket.as_ref().filter(|it| !it.is_passive);
    let shards = sample.cores.iter().flat_map(|core| &core.engine.shards);
    serde_json::json!({
        "mergePending": shards.map(|shard| shard.tables.pending_bytes).sum::<u64>(),
        "size": sample.disk.map(|disk| disk.size),
        "room": sample.disk.map(|disk| disk.room),
        "failure": failure,
        "backupLagMs": bucket.map(vela_object_store::BucketStatus::lag_ms),
        "backupFailure": bucket.and_then(|it| it.failure.as_ref()),
        "offloaded": bucket.filter(|_| api.peers.is_none()).map(|it| it.offloaded_bytes),
    })
}

/// Returns the error response if the broker is unhealthy, or `None` if it is healthy.
async fn failure_response(api: &ApiState, scope: HealthCheckScope) -> Option<Response> {
    let sample = api.broker.sample();
    if !sample.ready {
        return Some(response::reason(
            StatusCode::SERVICE_UNAVAILABLE,
            "The broker is starting or stopping",
        ));
    }
    let text = match sample.cores.iter().position(|core| core.stalled) {
        Some(core) => format!("Core {core} is stalled; the broker's log shows since when"),
        None => storage_failure(api, &sample, scope).await?,
    };
    Some(response::reason(StatusCode::INTERNAL_SERVER_ERROR, &text))
}

pub(super) async fn health(api: ApiState) -> Response {
    failure_response(&api, HealthCheckScope::All)
        .await
        .unwrap_or_else(|| response::text("ok".to_owned()))
}

/// The health check for load balancers. Operators can remove the status file to stop the broker
/// from getting new clients.
///
/// The `probe` parameter names a Kubernetes probe. Such probes are more lenient, because they must
/// not cut clients off from the shards that still work.
pub(super) async fn status(api: ApiState, params: QueryParams) -> Response {
    let settings = api.settings();
    let file = settings.status_file_path.as_deref();
    if params.get("probe") != Some("liveness") && file.is_some_and(|file| !Path::new(file).exists())
    {
        return response::bare(StatusCode::NOT_FOUND);
    }
    if let Some(peers) = api
        .peers
        .as_ref()
        .filter(|_| params.get("probe") == Some("readiness"))
        && !peers.call_back.has_come(peers).await
    {
        return response::reason(
            StatusCode::SERVICE_UNAVAILABLE,
            "No other broker can call this one; see `vela why`",
        );
    }
    let scope = match params.get("probe") {
        Some("startup" | "readiness") => HealthCheckScope::None,
        Some("liveness") => HealthCheckScope::Restartable,
        _ => HealthCheckScope::All,
    };
    failure_response(&api, scope)
        .await
        .unwrap_or_else(|| "OK".into_response())
}

/// As in Pulsar, reports only whether startup is complete.
pub(super) async fn ready(api: ApiState) -> Response {
    if api.broker.sample().ready {
        response::text("ok".to_owned())
    } else {
        response::reason(
            StatusCode::INTERNAL_SERVER_ERROR,
            "The broker is starting or stopping",
        )
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing)]

    use super::super::LogWriteHistograms;
    use super::super::tests::Http;
    use super::*;

    /// Returns the HTTP statuses of the health endpoint, `/status.html`, the liveness and readiness
    /// probes, and `ready`.
    fn statuses(http: &Http) -> [u16; 5] {
        [
            "/admin/v2/brokers/health",
            "/status.html",
            "/status.html?probe=liveness",
            "/status.html?probe=readiness",
            "/admin/v2/brokers/ready",
        ]
        .map(|path| http.get(path).status)
    }

    fn assert_metric(http: &Http, line: &str) {
        let text = http.get("/metrics").body;
        assert!(text.lines().any(|found| found == line), "{line} in {text}");
    }

    const HEALTHY: [u16; 5] = [200; 5];
    const FAILING: [u16; 5] = [500, 500, 500, 200, 200];

    #[test]
    fn a_shard_that_takes_no_writes_fails_unless_the_disk_is_full() {
        let http = Http::new();
        let (now, long_ago) = (Some(Instant::now()), Instant::now().checked_sub(HUNG));
        for (state, waiting_since, expected) in [
            (ShardHealth::Writable, now, HEALTHY),
            (ShardHealth::ShortOfRoom, None, HEALTHY),
            (ShardHealth::DiskFull, long_ago, HEALTHY),
            (ShardHealth::Writable, long_ago, FAILING),
            (ShardHealth::ShortOfRoom, long_ago, FAILING),
            (ShardHealth::Exhausted, None, FAILING),
            (ShardHealth::Failed, None, FAILING),
            (ShardHealth::Damaged, None, [500, 500, 200, 200, 200]),
        ] {
            http.fake.change(|sample| {
                let writes = LogWriteHistograms {
                    waiting_since,
                    ..LogWriteHistograms::default()
                };
                sample.cores[1].writes = vec![(3, writes)];
                sample.cores[1].engine.shards = vec![ShardStats {
                    number: 3,
                    state,
                    segment_bytes: 0,
                    tables: Default::default(),
                }];
            });
            assert_eq!(statuses(&http), expected, "{state:?}");
            let failed = u8::from(expected != HEALTHY);
            assert_metric(&http, &format!("vela_shard_failed{{shard=\"3\"}} {failed}"));
        }
        let body = http.get("/status.html").body;
        assert!(body.contains("Shard 3 does not accept writes"), "{body}");
    }

    #[test]
    fn a_stall_fails_health_and_only_that_of_a_thread_fails_liveness() {
        use vela_system::stalls::{DetectedStall, MonitoredTaskKind};
        let http = Http::new();
        for (subject, expected) in [
            (
                MonitoredTaskKind::Shard(3, "A read"),
                [500, 500, 200, 200, 200],
            ),
            (MonitoredTaskKind::Thread("vela-disk".into()), FAILING),
        ] {
            http.fake.change(|sample| {
                sample.stalls = vec![DetectedStall {
                    subject,
                    seconds: 61,
                }]
            });
            assert_eq!(statuses(&http), expected);
            assert_metric(&http, "vela_stalled_operations 1");
        }
        let why = http.get("/admin/v2/brokers/why").body;
        assert!(
            why.contains("vela-disk is stopped because it has made no progress for 61 s"),
            "{why}"
        );
    }

    #[test]
    fn an_outage_of_a_shared_service_is_no_reason_to_restart() {
        let fails = |change: fn(&mut ClusterNodeStatus)| {
            let mut status = ClusterNodeStatus::default();
            change(&mut status);
            [HealthCheckScope::All, HealthCheckScope::Restartable]
                .map(|scope| node_failure(&status, scope).is_some())
        };
        assert_eq!(
            fails(|it| it.etcd_error = Some("refused".into())),
            [false, false]
        );
        assert_eq!(
            fails(|it| it.journal_error = Some("503".into())),
            [true, false]
        );
        assert_eq!(
            fails(|it| it.load_errors.push((3, "404".into()))),
            [true, false]
        );
        assert_eq!(fails(|it| it.journal_wait_ms = 30_000), [false, false]);
        assert_eq!(fails(|it| it.journal_stalled_ms = 30_000), [true, false]);
    }

    #[test]
    fn so_does_the_metadata_store() {
        let http = Http::new();
        for (failure, busy_since, expected) in [
            (None, Some(Instant::now()), HEALTHY),
            (Some(LocalMetadataError::Full(String::new())), None, HEALTHY),
            (None, Instant::now().checked_sub(HUNG), FAILING),
            (
                Some(LocalMetadataError::Unavailable(String::new())),
                None,
                FAILING,
            ),
            (
                Some(LocalMetadataError::Damaged(String::new())),
                None,
                [500, 500, 200, 200, 200],
            ),
            (Some(LocalMetadataError::Closed), None, FAILING),
        ] {
            http.fake.change(|sample| {
                sample.metadata.failure = failure;
                sample.metadata.busy_since = busy_since;
            });
            assert_eq!(statuses(&http), expected);
            let failed = u8::from(expected != HEALTHY);
            assert_metric(&http, &format!("vela_metadata_failed {failed}"));
        }
    }
}
