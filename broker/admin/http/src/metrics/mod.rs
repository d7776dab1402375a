//! `/metrics`: Prometheus text. Names are Apache Pulsar's where Pulsar has the metric; others begin with `vela_`.

mod account;
mod bucket;
mod cluster;
mod columns;
mod families;
mod handshakes;
pub(super) mod histograms;
mod journal;
pub(super) mod load;
mod process;
mod room;
mod rows;
mod sampled;
mod snapshots;
mod storage;
mod text;

use self::process::ProcessMetrics;
use self::rows::{EnabledMetricLevels, collect_columns};
use self::sampled::{COUNTERS, GAUGES, MEMORY_COUNTERS, MEMORY_GAUGES};
use self::text::MetricsResponseBody;
use crate::pool::{FairPermitPool, FairPoolPermit};
use crate::response::{self, ApiError};
use crate::{ApiResult, ApiState, BrokerMetricsSnapshot, CpuCoreMetricsSample};
use axum::Extension;
use axum::body::Body;
use axum::http::header;
use axum::response::IntoResponse;
use metrics::{counter, describe_counter, describe_gauge, gauge, with_local_recorder};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle, PrometheusRecorder};
use std::sync::OnceLock;
use tokio::sync::Mutex;
use vela_base::invariant;
use vela_engine::discards::Discard;
use vela_engine::lapses::DroppedGuaranteeReason;
use vela_engine::principal::Principal;
use vela_limiter::{Charge, HoldCounts, Kind, Reason};

/// Maximum number of concurrent scrapes, each of which holds the metrics of all topics. Further scrapes wait, and get 503 on timeout.
const SCRAPES: u64 = 4;

/// One of the [`SCRAPES`] permits, with the memory charge for the collected metrics.
pub(crate) struct MetricsScrapePermit {
    _permit: FairPoolPermit,
    charge: Charge,
}

impl MetricsScrapePermit {
    pub(crate) fn charge(&mut self, bytes: usize) {
        self.charge.set(bytes as u64);
    }
}

pub(super) async fn scrape(api: ApiState, caller: Option<Extension<Principal>>) -> ApiResult {
    let permit = api.metrics.admit(&api).await?;
    let settings = api.settings();
    let names = caller.is_some() || api.broker.authenticator().is_none();
    let exposed = EnabledMetricLevels {
        names,
        topics: names && settings.expose_topic_level_metrics_in_prometheus,
        consumers: settings.expose_consumer_level_metrics_in_prometheus,
        producers: settings.expose_producer_level_metrics_in_prometheus,
        partitions: settings.split_topic_and_partition_label_in_prometheus,
    };
    let sample = api.broker.sample();
    let stalled: Vec<bool> = sample.cores.iter().map(|core| core.stalled).collect();
    let (columns, missing) = collect_columns(&api, exposed, &stalled).await;
    with_local_recorder(&api.metrics.recorder, || {
        vela_security::authentication::record_metrics(api.broker.authenticator())
    });
    let mut head = api.metrics.render(&sample, missing);
    head.push_str(&render_storage(&api, &sample).await);
    // Writing to a String does not fail.
    let _ = histograms::write(&mut head, &sample.cores);
    let _ = api.metrics.process.write(&mut head, &sample, &settings);
    let text = MetricsResponseBody::new(head, columns, permit);
    let kind = "text/plain; version=0.0.4; charset=utf-8";
    Ok(([(header::CONTENT_TYPE, kind)], Body::new(text)).into_response())
}

/// Renders the storage and cluster metrics. Each scrape uses a new exporter, so shards that have moved away leave no stale series.
async fn render_storage(api: &ApiState, sample: &BrokerMetricsSnapshot) -> String {
    let cluster = match &api.peers {
        Some(peers) => Some((peers.cluster.status().await, peers.cluster.current_map())),
        None => None,
    };
    let mistakes = crate::diagnosis::settings::findings(api).await.len();
    let recorder = PrometheusBuilder::new().build_recorder();
    with_local_recorder(&recorder, || {
        describe_gauge!(
            "vela_settings_findings",
            "Findings of vela why about settings that are probably a mistake"
        );
        gauge!("vela_settings_findings").set(mistakes as f64);
        describe_gauge!(
            "vela_replication_unconfirmed_lists",
            "Stored lists of clusters that name another one, and have no effect until they are set again"
        );
        gauge!("vela_replication_unconfirmed_lists").set(api.jobs.last().unconfirmed.count as f64);
        if let Some(since) = api.broker.startup().backup_off_since {
            bucket::record_backup_off(since, api.settings().backup_interval_seconds);
        }
        describe_gauge!(
            "vela_stalled_operations",
            "Kinds of reads, writes, jobs and threads that have made no progress for a minute"
        );
        gauge!("vela_stalled_operations").set(sample.stalls.len() as f64);
        account::record(&api.account);
        api.diagnostics.tally.record();
        storage::record(sample);
        storage::record_format(match &cluster {
            Some((Ok(status), _)) => status.format,
            _ => api.format(),
        });
        sample.bucket.iter().for_each(bucket::record_requests);
        sample.bucket.iter().for_each(bucket::record_backup);
        let databases = sample.bucket.iter().flat_map(|it| &it.database);
        databases.for_each(journal::record_database);
        match &cluster {
            Some((status, map)) => cluster::record(map, status.as_ref().ok()),
            None => sample.bucket.iter().for_each(bucket::record_offload),
        }
    });
    recorder.handle().render()
}

/// The Prometheus exporter, which each scrape updates from a snapshot of the broker's state.
pub(super) struct MetricsExporter {
    recorder: PrometheusRecorder,
    handle: PrometheusHandle,
    pub(super) process: ProcessMetrics,
    scrapes: FairPermitPool,
    /// One lock per core (engine thread), held while a page of metrics is requested, so that
    /// concurrent scrapes do not pile up in one event loop iteration of that core.
    page_locks: OnceLock<Vec<Mutex<()>>>,
    /// The `cluster` label of Pulsar's metrics.
    cluster: String,
}

const BUFFERS: &str = "vela_buffer_memory_bytes";
const HELD: &str = "vela_throttled_connections";
const THROTTLED: &str = "pulsar_broker_throttled_connections";
const HOLDS: &str = "vela_throttle_holds_total";
const RELEASES: &str = "vela_throttle_releases_total";
/// Apache Pulsar's `pulsar.broker.connection.rate_limit.count` (PIP-264), named as OpenTelemetry's Prometheus exporter would name it.
const OPERATIONS: &str = "pulsar_broker_connection_rate_limit_count_total";
const OPERATION: &str = "pulsar_connection_rate_limit_operation_name";
const BROKEN: &str = "vela_invariant_broken_total";
const LAPSES: &str = "vela_guarantee_lapses_total";
const DISCARDS: &str = "vela_discarded_messages_total";
const MISSING: &str = "vela_metrics_missing_cores";
const VERSION: &str = "pulsar_version_info";

/// Returns the connection throttling counters of each core (engine thread).
fn counts(sample: &BrokerMetricsSnapshot) -> impl Iterator<Item = &HoldCounts> {
    sample.cores.iter().map(|core| &core.engine.counters.holds)
}

/// Returns the number of connections currently throttled for `reason`, over all cores (engine
/// threads). Throttling for memory is counted by the I/O runtime, not by the engines.
fn held(sample: &BrokerMetricsSnapshot, reason: Reason) -> u64 {
    if reason == Reason::Memory {
        return sample.memory.held_connections;
    }
    counts(sample).map(|holds| holds.held(reason)).sum()
}

/// Returns how often connections were throttled for `reason` and how often they were released, over
/// all cores (engine threads).
fn holds(sample: &BrokerMetricsSnapshot, reason: Reason) -> (u64, u64) {
    if reason == Reason::Memory {
        return (sample.memory.holds, sample.memory.releases);
    }
    (
        counts(sample).map(|holds| holds.holds(reason)).sum(),
        counts(sample).map(|holds| holds.releases(reason)).sum(),
    )
}

/// Returns each value of the operation label of Pulsar's connection rate limit metric, with its
/// count.
fn operations(sample: &BrokerMetricsSnapshot) -> [(&'static str, u64); 4] {
    let memory = &sample.memory;
    // Pulsar counts a connection as throttled only if it has too many pending publish requests.
    let (throttled, unthrottled) = holds(sample, Reason::PendingRequests);
    [
        (
            "paused",
            counts(sample).map(|holds| holds.paused).sum::<u64>() + memory.holds,
        ),
        (
            "resumed",
            counts(sample).map(|holds| holds.resumed).sum::<u64>() + memory.releases,
        ),
        ("throttled", throttled),
        ("unthrottled", unthrottled),
    ]
}

impl MetricsExporter {
    /// Waits for one of the [`SCRAPES`] permits, for at most half of the request timeout.
    pub(super) async fn admit(&self, api: &ApiState) -> Result<MetricsScrapePermit, ApiError> {
        let permit = self.scrapes.take(api.owner());
        let Ok(_permit) = tokio::time::timeout(api.cores.timeout / 2, permit).await else {
            let text = format!(
                "{SCRAPES} other scrapes are in progress; try again, and scrape less often"
            );
            return Err(response::unavailable(&text));
        };
        let charge = api.account.charge(Kind::Web, api.owner(), 0);
        Ok(MetricsScrapePermit { _permit, charge })
    }

    pub(super) fn new(cluster: &str) -> Self {
        let recorder = PrometheusBuilder::new().build_recorder();
        with_local_recorder(&recorder, || {
            describe_gauge!(
                THROTTLED,
                "Connections currently throttled; one that is also throttled by memory counts twice"
            );
            describe_gauge!(HELD, "Connections currently throttled, by throttle reason");
            describe_counter!(
                HOLDS,
                "Times a connection became throttled, by throttle reason"
            );
            describe_counter!(
                RELEASES,
                "Times a throttled connection was released or closed, by throttle reason"
            );
            describe_counter!(
                OPERATIONS,
                "Times reading a connection was paused and resumed for a throttle reason, memory counted apart; throttled and unthrottled: those for too many unanswered publishes"
            );
            describe_gauge!(BUFFERS, "Bytes of buffer memory in use, by holder");
            describe_counter!(
                BROKEN,
                "Broken internal invariants, each a bug in Vela; the log names the first of each kind"
            );
            describe_gauge!(
                MISSING,
                "Cores that did not report their topic metrics in time: the series of those topics are missing, and so are the totals"
            );
            describe_counter!(
                LAPSES,
                "Times a guarantee was weakened because a limit was reached, by cause"
            );
            describe_counter!(DISCARDS, "Discarded confirmed messages, by reason");
            describe_gauge!(VERSION, "Always 1; the labels give the version of Vela");
            for gauge in MEMORY_GAUGES {
                describe_gauge!(gauge.name, gauge.help);
            }
            for counter in MEMORY_COUNTERS {
                describe_counter!(counter.name, counter.help);
            }
            for gauge in GAUGES {
                describe_gauge!(gauge.name, gauge.help);
            }
            for counter in COUNTERS {
                describe_counter!(counter.name, counter.help);
            }
        });
        let handle = recorder.handle();
        Self {
            recorder,
            handle,
            process: ProcessMetrics::new(),
            scrapes: FairPermitPool::new(SCRAPES),
            page_locks: OnceLock::new(),
            cluster: cluster.to_owned(),
        }
    }

    /// Renders the metrics of the cores (engine threads) and of memory. `missing` is the number of
    /// cores that did not report their topics.
    fn render(&self, sample: &BrokerMetricsSnapshot, missing: u64) -> String {
        with_local_recorder(&self.recorder, || {
            gauge!(MISSING).set(float(missing));
            let version = env!("CARGO_PKG_VERSION");
            let commit = sample.commit;
            gauge!(VERSION, "cluster" => self.cluster.clone(), "version" => version, "commit" => commit).set(1.0);
            for each in MEMORY_GAUGES {
                let value = float((each.value)(&sample.memory));
                if each.name.starts_with("pulsar_") {
                    gauge!(each.name, "cluster" => self.cluster.clone()).set(value);
                } else {
                    gauge!(each.name).set(value);
                }
            }
            for each in MEMORY_COUNTERS {
                counter!(each.name).absolute((each.value)(&sample.memory));
            }
            for (holder, bytes) in sample.memory.holders {
                gauge!(BUFFERS, "holder" => holder).set(float(bytes));
            }
            for reason in Reason::ALL {
                gauge!(HELD, "reason" => reason.name()).set(float(held(sample, reason)));
                let (holds, releases) = holds(sample, reason);
                counter!(HOLDS, "reason" => reason.name()).absolute(holds);
                counter!(RELEASES, "reason" => reason.name()).absolute(releases);
            }
            handshakes::record(sample);
            counter!(BROKEN).absolute(invariant::broken_total());
            for &lapse in DroppedGuaranteeReason::ALL {
                let count = |core: &CpuCoreMetricsSample| core.engine.counters.lapses.count(lapse);
                counter!(LAPSES, "cause" => lapse.name())
                    .absolute(sample.cores.iter().map(count).sum());
            }
            for &reason in Discard::ALL {
                let count =
                    |core: &CpuCoreMetricsSample| core.engine.counters.discards.count(reason);
                counter!(DISCARDS, "reason" => reason.name())
                    .absolute(sample.cores.iter().map(count).sum());
            }
            for (operation, times) in operations(sample) {
                counter!(OPERATIONS, "cluster" => self.cluster.clone(), OPERATION => operation)
                    .absolute(times);
            }
            let throttled: u64 = counts(sample).map(HoldCounts::paused_now).sum();
            gauge!(THROTTLED, "cluster" => self.cluster.clone())
                .set(float(throttled + sample.memory.held_connections));
            for (number, core) in sample.cores.iter().enumerate() {
                let number = number.to_string();
                for each in GAUGES {
                    gauge!(each.name, "core" => number.clone()).set(float((each.value)(core)));
                }
                for each in COUNTERS {
                    counter!(each.name, "core" => number.clone()).absolute((each.value)(core));
                }
            }
        });
        self.handle.render()
    }
}

/// Converts a count to a Prometheus float, which is exact up to 2^53.
fn float(value: u64) -> f64 {
    value as f64
}
