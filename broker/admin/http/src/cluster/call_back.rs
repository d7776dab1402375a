//! Reachability check for new brokers. A new broker becomes ready, and is assigned shards, only
//! after another broker has successfully called it, so a wrong certificate or address stops a
//! rollout.
//!
//! The broker then stays ready, because a later failure may be the other brokers' fault and must
//! not take all brokers out of service. The leader is ready without being called.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_ok;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout_at};
use vela_engine::cluster::BrokerId;

use super::peers::PeerBrokerClient;

/// Name of the inter-broker call that asks a peer broker to call back, as a reachability check. The
/// request holds the calling broker's id. The response is the error, if that broker is unreachable.
pub(super) const CALL_BACK: &str = "call-back";
/// Name of the inter-broker call that does nothing but test reachability.
pub(super) const PING: &str = "ping";
/// Timeout of the check that another broker can reach this one. Shorter than the timeout of the
/// Helm chart's readiness probe.
const LIMIT: Duration = Duration::from_secs(4);

/// Delay between calls to a new cluster member that does not respond.
const PAUSE: Duration = Duration::from_millis(100);
const LONG_PAUSE: Duration = Duration::from_secs(1);
/// Time after which a new cluster member that does not respond is logged, and then called less
/// often.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// Records whether another broker has successfully called this broker.
#[derive(Default)]
pub(crate) struct BrokerReachabilityState(OnceCell<()>);

impl BrokerReachabilityState {
    /// Returns whether another broker has called this broker, and requests such a call if none has.
    /// Concurrent readiness probes wait for each other.
    pub(crate) async fn has_come(&self, peers: &PeerBrokerClient) -> bool {
        let deadline = Instant::now() + LIMIT;
        let outcome = timeout_at(deadline, self.0.get_or_try_init(|| ask(peers, deadline))).await;
        let outcome = outcome.unwrap_or_else(|late| Err(late.to_string()));
        outcome
            .inspect_err(|why| tracing::debug!(why, "no other broker has called back"))
            .is_ok()
    }
}

async fn ask(peers: &PeerBrokerClient, deadline: Instant) -> Result<(), String> {
    let map = peers.cluster.current_map();
    let (me, mut calls) = (map.me, Vec::new());
    for id in map.brokers.iter().map(|it| it.id).filter(|id| *id != me) {
        calls.push(Box::pin(async move {
            let answer: Result<(), String> = peers
                .call(id, CALL_BACK, &me, deadline)
                .await
                .map_err(|error| error.to_string())?;
            answer
        }));
    }
    if calls.is_empty() || peers.cluster.is_leader() {
        return Ok(());
    }
    select_ok(calls).await.map(drop)
}

pub(super) async fn answer(
    peers: Option<&PeerBrokerClient>,
    caller: BrokerId,
) -> Result<(), String> {
    let peers = peers.ok_or("this broker is not part of a cluster")?;
    ping(peers, caller).await
}

async fn ping(peers: &PeerBrokerClient, broker: BrokerId) -> Result<(), String> {
    let call = peers.call(broker, PING, &(), Instant::now() + LIMIT / 2);
    let () = call.await.map_err(|error| error.to_string())?;
    peers.cluster.node.note_called(broker);
    Ok(())
}

/// Calls each new cluster member until that member responds.
pub(crate) async fn call_new_members(peers: Arc<PeerBrokerClient>) {
    let mut known = BTreeSet::new();
    loop {
        let changed = peers.cluster.members_changed();
        let map = peers.cluster.current_map();
        let members = BTreeSet::from_iter(
            map.brokers
                .iter()
                .map(|it| it.id)
                .filter(|id| *id != map.me),
        );
        for id in members.difference(&known) {
            tokio::spawn(call_until_answered(Arc::clone(&peers), *id));
        }
        known = members;
        changed.await;
    }
}

async fn call_until_answered(peers: Arc<PeerBrokerClient>, id: BrokerId) {
    let mut warn_at = Some(Instant::now() + WARN_AFTER);
    while let Err(error) = ping(&peers, id).await
        && let Some(name) = peers
            .cluster
            .current_map()
            .peer(id)
            .map(|it| it.name.clone())
    {
        if warn_at.take_if(|at| *at <= Instant::now()).is_some() {
            tracing::warn!(peer = %name, error, "another broker does not answer requests, so it gets no shards: check its certificate and advertisedAddress");
        }
        sleep(warn_at.map_or(LONG_PAUSE, |_| PAUSE)).await;
    }
}
