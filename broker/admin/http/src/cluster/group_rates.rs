//! The rates of resource groups hold for the whole cluster, approximately.
//!
//! Every broker has a group's full rate. A broker that uses it asks the others what they have used, and takes that out
//! of its own tokens. It always keeps an equal share, so that no broker starves another.

use super::peers::Peers;
use crate::ApiState;
use crate::response::{ApiError, unexpected};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use vela_engine::admin::{Answer, GroupCharge, GroupUsage, Request};
use vela_engine::cluster::BrokerId;

/// The call for a peer's [`Counters`].
pub(super) const GROUP_USAGE: &str = "group-usage";
/// The pause between two exchanges, and the time that a peer has to answer. What it has used is otherwise not charged.
const INTERVAL: Duration = Duration::from_millis(250);
/// The pause while this broker has used no group that has a rate.
const IDLE: Duration = Duration::from_secs(1);

type Counters = BTreeMap<String, GroupUsage>;

pub(super) async fn own_usage(api: &ApiState) -> Result<Counters, ApiError> {
    let requests = api.cores.ids().map(|core| (core, Request::GroupUsage));
    let mut all = Counters::new();
    for answer in api.cores.ask_all(requests.collect()).await? {
        let Answer::GroupUsage(groups) = answer else {
            return Err(unexpected(&answer));
        };
        for (group, usage) in groups {
            let sums = all.entry(group).or_default().iter_mut();
            sums.zip(usage).for_each(|(sum, more)| *sum += more);
        }
    }
    Ok(all)
}

/// Runs for as long as the server does. The embedded broker has nothing to do.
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
        let charges = Request::ChargeGroups(charges(&last.1, &now.1, now.0 - last.0));
        // All cores share the tokens.
        if api.cores.ask_core(0, charges).await.is_err() {
            tracing::debug!("the usage of resource groups on other brokers was not charged");
        }
        last = now;
        sleep(INTERVAL).await;
    }
}

async fn usage_of(peers: &Peers) -> BTreeMap<BrokerId, Counters> {
    let answers = peers
        .call_all(GROUP_USAGE, &(), Instant::now() + INTERVAL)
        .await;
    let answers = answers.into_iter();
    answers
        .filter_map(|(peer, usage)| Some((peer.id, usage.ok()?)))
        .collect()
}

/// The growth of the counters of the brokers that have answered both times.
fn charges(
    before: &BTreeMap<BrokerId, Counters>,
    now: &BTreeMap<BrokerId, Counters>,
    span: Duration,
) -> Vec<GroupCharge> {
    let mut charges: BTreeMap<&str, GroupCharge> = BTreeMap::new();
    for (before, now) in now
        .iter()
        .filter_map(|(id, now)| Some((before.get(id)?, now)))
    {
        for (group, now) in now {
            let charge = charges.entry(group).or_insert_with(|| GroupCharge {
                group: group.clone(),
                span_ms: span.as_millis() as u64,
                ..GroupCharge::default()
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
                // A counter falls when its rate is set anew.
                *used += now.saturating_sub(before);
                *brokers += u64::from(*now > before);
            }
        }
    }
    charges.into_values().collect()
}
