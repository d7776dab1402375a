//! Metrics of a broker in a cluster. A single broker does not export them.

use super::{float, journal};
use metrics::{counter, describe_counter, describe_gauge, gauge};
use vela_cluster::ClusterNodeStatus;
use vela_engine::cluster::{ClusterTopologySnapshot, ShardOwnerInfo};

const WAIT: &str = "vela_cluster_journal_wait_seconds";

/// A metric's name, its help text, and the function that reads its value.
type ClusterMetricSpec<Of, T> = (&'static str, &'static str, fn(&Of) -> T);

const PLACEMENT: [ClusterMetricSpec<ClusterTopologySnapshot, usize>; 4] = [
    (
        "vela_cluster_brokers",
        "Live brokers, as this broker sees them",
        |map| map.brokers.len(),
    ),
    (
        "vela_cluster_shards_owned",
        "Shards that this broker owns",
        |map| shards(map, |it| it.owner == Some(map.me)),
    ),
    (
        "vela_cluster_shards_without_owner",
        "Shards of the cluster that wait for a takeover",
        |map| shards(map, |it| it.owner.is_none()),
    ),
    (
        "vela_cluster_shards_moving",
        "Shards of the cluster that are moving to another broker",
        |map| shards(map, |it| it.next.is_some()),
    ),
];

const GAUGES: [ClusterMetricSpec<ClusterNodeStatus, u64>; 10] = [
    (
        "vela_cluster_leader",
        "1 if this broker is the leader, else 0",
        |it| it.is_leader.into(),
    ),
    (
        "vela_cluster_etcd_failing",
        "1 while the metadata store refuses requests of this broker or does not answer them, else 0",
        |it| it.etcd_error.is_some().into(),
    ),
    (
        "vela_cluster_journal_failing",
        "1 while the last write of the journal has failed, else 0",
        |it| it.journal_error.is_some().into(),
    ),
    (
        "vela_cluster_upload_failing",
        "1 while the last round of uploads has failed, else 0",
        |it| it.upload_error.is_some().into(),
    ),
    (
        "vela_cluster_shards_failing",
        "Shards that this broker owns and cannot load",
        |it| it.load_errors.len() as u64,
    ),
    (
        "vela_cluster_take_overs_failing",
        "Dead brokers whose shards this broker, as the leader, cannot take over",
        |it| it.take_over_errors.len() as u64,
    ),
    (
        "vela_cluster_held_bytes",
        "Bytes of the journal that are in memory until a round has uploaded them",
        |it| it.held_bytes,
    ),
    (
        "vela_cluster_held_bytes_limit",
        "The value of vela_cluster_held_bytes at which heavy publishers are throttled; all publishers are throttled at 12.5 % more",
        |it| it.held_bytes_max,
    ),
    (
        "vela_cluster_metadata_keys",
        "Keys of metadata in the metadata store",
        |it| it.metadata_keys,
    ),
    (
        "vela_cluster_metadata_bytes",
        "Bytes of those keys and their values",
        |it| it.metadata_bytes,
    ),
];

const COUNTERS: [ClusterMetricSpec<ClusterNodeStatus, u64>; 6] = [
    (
        "vela_cluster_journal_objects_total",
        "Objects written to the journal",
        |it| it.journal_objects,
    ),
    (
        "vela_cluster_journal_bytes_total",
        "Bytes written to the journal",
        |it| it.journal_bytes,
    ),
    (
        "vela_cluster_rounds_total",
        "Rounds of uploads that have succeeded",
        |it| it.rounds,
    ),
    (
        "vela_cluster_take_overs_total",
        "Dead brokers whose shards this broker has assigned to other brokers",
        |it| it.take_overs,
    ),
    (
        "vela_cluster_shards_loaded_total",
        "Shards that this broker has loaded",
        |it| it.shards_loaded,
    ),
    (
        "vela_cluster_shards_released_total",
        "Shards that this broker has handed over",
        |it| it.shards_released,
    ),
];

fn shards(map: &ClusterTopologySnapshot, counts: impl Fn(&ShardOwnerInfo) -> bool) -> usize {
    map.shards.iter().filter(|each| counts(each)).count()
}

/// Records the cluster metrics in the thread's metrics recorder. `status` is `None` if this
/// broker's cluster membership task did not respond.
pub(super) fn record(map: &ClusterTopologySnapshot, status: Option<&ClusterNodeStatus>) {
    for (name, help, value) in PLACEMENT {
        describe_gauge!(name, help);
        gauge!(name).set(float(value(map) as u64));
    }
    let Some(status) = status else {
        return;
    };
    for (name, help, value) in GAUGES {
        describe_gauge!(name, help);
        gauge!(name).set(float(value(status)));
    }
    for (name, help, value) in COUNTERS {
        describe_counter!(name, help);
        counter!(name).absolute(value(status));
    }
    describe_gauge!(
        WAIT,
        "How long the oldest write of the journal has been in progress"
    );
    gauge!(WAIT).set(float(status.journal_wait_ms) / 1000.0);
    status.detour.iter().for_each(journal::record_store);
}
