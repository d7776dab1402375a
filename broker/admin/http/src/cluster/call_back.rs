//! A new broker is ready, and gets shards, once another one has called it,
//! so a wrong certificate or address stops a rollout.
//!
//! It then stays ready: a later fault may be the others', and must not take all brokers out of service. The leader has
//! nobody to wait for.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_ok;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout_at};
use vela_control::ErrorKind;
use vela_control::host::CallError;
use vela_engine::cluster::BrokerId;

use super::peers::Peers;

/// The call with the caller's id. Its answer is why that broker cannot be called, if so.
pub(super) const CALL_BACK: &str = "call-back";
/// The call that does nothing.
pub(super) const PING: &str = "ping";
/// Within the time-out of the chart's probe.
const LIMIT: Duration = Duration::from_secs(4);

/// Between two calls to a new member that does not answer.
const PAUSE: Duration = Duration::from_millis(100);
const LONG_PAUSE: Duration = Duration::from_secs(1);
/// Such a member is logged after this time, and then called less often.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// Whether this broker has been called.
#[derive(Default)]
pub(crate) struct CallBack(OnceCell<()>);

impl CallBack {
    /// Asks for a call, unless one has come. Concurrent probes take turns.
    pub(crate) async fn has_come(&self, peers: &Peers) -> bool {
        let deadline = Instant::now() + LIMIT;
        let outcome = timeout_at(deadline, self.0.get_or_try_init(|| ask(peers, deadline))).await;
        let outcome = outcome.unwrap_or_else(|late| Err(late.to_string()));
        outcome
            .inspect_err(|why| tracing::debug!(why, "no other broker has called back"))
            .is_ok()
    }
}

async fn ask(peers: &Peers, deadline: Instant) -> Result<(), String> {
    let map = peers.cluster.now();
    let (me, mut calls) = (map.me, Vec::new());
    for id in map.brokers.iter().map(|it| it.id).filter(|id| *id != me) {
        calls.push(Box::pin(async move {
            match peers.call(id, CALL_BACK, &me, deadline).await {
                // An earlier release does not know the call.
                Err(CallError::Answered(error)) if error.kind() == ErrorKind::Unsupported => Ok(()),
                outcome => outcome.unwrap_or_else(|error| Err(error.to_string())),
            }
        }));
    }
    if calls.is_empty() || peers.cluster.is_leader() {
        return Ok(());
    }
    select_ok(calls).await.map(drop)
}

pub(super) async fn answer(peers: Option<&Peers>, caller: BrokerId) -> Result<(), String> {
    let peers = peers.ok_or("this broker is not part of a cluster")?;
    ping(peers, caller).await
}

async fn ping(peers: &Peers, broker: BrokerId) -> Result<(), String> {
    match peers
        .call(broker, PING, &(), Instant::now() + LIMIT / 2)
        .await
    {
        // An earlier release does not know the call.
        Err(CallError::Answered(error)) if error.kind() == ErrorKind::Unsupported => {}
        outcome => outcome.map_err(|error| error.to_string())?,
    }
    peers.cluster.node.note_called(broker);
    Ok(())
}

/// Calls each new member until it answers.
pub(crate) async fn call_new_members(peers: Arc<Peers>) {
    let mut known = BTreeSet::new();
    loop {
        let changed = peers.cluster.members_changed();
        let map = peers.cluster.now();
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

async fn call_until_answered(peers: Arc<Peers>, id: BrokerId) {
    let mut warn_at = Some(Instant::now() + WARN_AFTER);
    while let Err(error) = ping(&peers, id).await
        && let Some(name) = peers.cluster.now().peer(id).map(|it| it.name.clone())
    {
        if warn_at.take_if(|at| *at <= Instant::now()).is_some() {
            tracing::warn!(peer = %name, error, "another broker does not answer requests, so it gets no shards: check its certificate and advertisedAddress");
        }
        sleep(warn_at.map_or(LONG_PAUSE, |_| PAUSE)).await;
    }
}
