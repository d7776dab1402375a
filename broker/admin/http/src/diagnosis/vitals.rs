//! The web UI's data about a broker's process, and about its use of the metadata store and the
//! object store.

use super::cluster::is_of_metadata_store;
use super::journal;
use crate::{ApiState, BrokerMetricsSnapshot};
use serde_json::{Value, json};

pub(super) async fn of_broker(api: &ApiState, sample: &BrokerMetricsSnapshot) -> Value {
    const MIB: f64 = 1_048_576.0;
    let process = &api.metrics.process;
    let [(_, cpu, cpu_limit), (_, memory, memory_limit), ..] =
        process.usage(sample, &api.settings());
    let node = match &api.peers {
        // If this broker's cluster membership task does not respond, a separate diagnostic finding
        // reports that.
        Some(peers) => peers.cluster.status().await.ok(),
        None => None,
    };
    let detour = node.as_ref().and_then(|it| it.detour.as_ref());
    json!({
        "version": env!("CARGO_PKG_VERSION"),
        "commit": sample.commit,
        "startedMs": process.started().as_millis() as u64,
        "cpuPercent": cpu,
        "cpuLimit": cpu_limit,
        "memory": memory * MIB,
        "memoryLimit": (memory_limit * MIB).min(api.account.limit() as f64),
        "bucket": sample.bucket.as_ref().map(bucket),
        "node": node.as_ref().map(of_node),
        "journal": detour.map(|it| journal::json(it, sample)),
    })
}

fn bucket(status: &vela_object_store::BucketStatus) -> Value {
    let requests = [status.puts, status.gets, status.lists, status.deletes];
    json!({
        "url": status.url,
        "requests": requests.iter().map(|it| it.made).sum::<u64>(),
        "failed": requests.iter().map(|it| it.failed).sum::<u64>(),
        "uploaded": status.uploaded_bytes,
        "downloaded": status.downloaded_bytes,
        "error": status.failure.as_ref().filter(|it| !is_of_metadata_store(it)),
    })
}

fn of_node(status: &vela_cluster::ClusterNodeStatus) -> Value {
    json!({
        "etcdError": status.etcd_error,
        "bucketError": status.journal_error.as_ref().or(status.upload_error.as_ref()),
        "metadataKeys": status.metadata_keys,
        "metadataBytes": status.metadata_bytes,
        "journalWaitMs": status.journal_wait_ms,
        "heldBytes": status.held_bytes,
        "heldBytesLimit": status.held_bytes_max,
    })
}
