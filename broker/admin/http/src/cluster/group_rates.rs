//! Enforces resource group rate limits approximately across the whole cluster.
//!
//! Each broker's token bucket refills at the group's full rate. A broker that uses the group asks
//! its peers for their usage, and deducts that from its own tokens. A broker always keeps an equal
//! share of the rate, so that no broker starves another.

use super::peers::PeerBrokerClient;
use crate::ApiState;
use crate::response::{ApiError, unexpected};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use vela_engine::admin::{
    AdminRequest, AdminResponse, RemoteResourceGroupUsage, ResourceGroupUsage,
};
use vela_engine::cluster::BrokerId;

/// Name of the inter-broker call that returns a peer's resource group [`ResourceGroupUsageMap`].
pub(super) const GROUP_USAGE: &str = "group-usage";
/// Interval at which brokers exchange their resource group usage, and the timeout for a peer
/// broker's response. The usage of a peer that times out is not deducted from this broker's rate
/// limits.
const INTERVAL: Duration = Duration::from_millis(250);
/// Polling interval while this broker has not used any rate-limited resource group.
const IDLE: Duration = Duration::from_secs(1);

type ResourceGroupUsageMap = BTreeMap<String, ResourceGroupUsage>;

pub(super) async fn own_usage(api: &ApiState) -> Result<ResourceGroupUsageMap, ApiError> {
    let requests = api.cores.ids().map(|core| (core, AdminRequest::GroupUsage));
    let mut all = ResourceGroupUsageMap::new();
    for answer in api.cores.ask_all(requests.collect()).await? {
        let AdminResponse::GroupUsage(groups) = answer else {
            return Err(unexpected(&answer));
        };
        for (group, usage) in groups {
            let sums = all.entry(group).or_default().iter_mut();
            sums.zip(usage).for_each(|(sum, more)| *sum += more);
        }
    }
    Ok(all)
}

/// Periodically deducts the other brokers' resource group usage from this broker's rate limits,
/// until the server stops. Returns immediately on a single broker.
pub(crate) async fn share(api: ApiState) {
    let Some(peers) = &api.peers else {
        return;
    };
    let mut last = (Instant::now(), BTreeMap::new());
    loop {
        if !own_usage(&api).await.is_ok_and(|own| !own.is_empty()) {
            last.1.clear();
            sleep(IDLE).await;
            continue;
        }
        let now = (Instant::now(), usage_of(peers).await);
        let charges = AdminRequest::ChargeGroups(charges(&last.1, &now.1, now.0 - last.0));
        // All cores (engine threads) share the rate limiters, so charging the usage on one core is
        // enough.
        if api.cores.ask_core(0, charges).await.is_err() {
            tracing::debug!("the usage of resource groups on other brokers was not charged");
        }
        last = now;
        sleep(INTERVAL).await;
    }
}

async fn usage_of(peers: &PeerBrokerClient) -> BTreeMap<BrokerId, ResourceGroupUsageMap> {
    let answers = peers
        .call_all(GROUP_USAGE, &(), Instant::now() + INTERVAL)
        .await;
    let answers = answers.into_iter();
    answers
        .filter_map(|(peer, usage)| Some((peer.id, usage.ok()?)))
        .collect()
}

/// Returns the increase of each resource group's usage counters between two queries, summed over
/// the brokers that responded to both.
fn charges(
    before: &BTreeMap<BrokerId, ResourceGroupUsageMap>,
    now: &BTreeMap<BrokerId, ResourceGroupUsageMap>,
    span: Duration,
) -> Vec<RemoteResourceGroupUsage> {
    let mut charges: BTreeMap<&str, RemoteResourceGroupUsage> = BTreeMap::new();
    for (before, now) in now
        .iter()
        .filter_map(|(id, now)| Some((before.get(id)?, now)))
    {
        for (group, now) in now {
            let charge = charges
                .entry(group)
                .or_insert_with(|| RemoteResourceGroupUsage {
                    group: group.clone(),
                    span_ms: span.as_millis() as u64,
                    ..RemoteResourceGroupUsage::default()
                });
            let counters = now
                .iter()
                .zip(before.get(group).copied().unwrap_or_default());
            for ((used, brokers), (now, before)) in charge
                .used
                .iter_mut()
                .zip(&mut charge.brokers)
                .zip(counters)
            {
                // A counter can decrease, because it restarts when its rate limit is set again.
                *used += now.saturating_sub(before);
                *brokers += u64::from(*now > before);
            }
        }
    }
    charges.into_values().collect()
}
