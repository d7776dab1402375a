//! The leader compares the settings of all brokers whenever a broker joins or leaves. The leader
//! keeps the differences for diagnostics, and updates the cluster's stored settings record.

use super::own_name;
use super::peers::PeerBrokerClient;
use crate::ApiState;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use vela_base::backoff::Backoff;
use vela_config::record::{self, Profile, Record};

/// Name of the inter-broker call that returns a peer's settings [`Profile`].
pub(super) const PROFILE: &str = "settings";
/// Timeout for a peer to return its settings.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before comparing the brokers' settings, which gives a new broker time to open its ports.
/// Doubles after each failure.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

pub(super) fn own_profile(api: &ApiState) -> Profile {
    api.broker.startup().profile.clone()
}

/// Restarts the comparison of settings after each membership change, until the broker stops.
pub(crate) async fn watch(api: ApiState) {
    let Some(peers) = &api.peers else { return };
    loop {
        tokio::select! {
            biased;
            () = peers.cluster.members_changed() => {}
            () = lead(&api, peers) => {}
        }
    }
}

/// Compares the brokers' settings periodically while this broker is the leader. Never returns.
async fn lead(api: &ApiState, peers: &PeerBrokerClient) {
    let mut backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
    while peers.cluster.is_leader() {
        tokio::time::sleep(backoff.delay()).await;
        match compare(api, peers).await {
            // Repeat the comparison even after a success, because a broker may change the cluster's
            // stored settings record and then fail to join.
            Ok(()) => backoff.saturate(),
            Err(error) => {
                tracing::debug!(error, "the brokers' settings are compared again later");
                backoff.increase();
            }
        }
    }
    api.diagnostics.differences.lock().await.clear();
    std::future::pending().await
}

/// Checks that all peers accept TCP connections. A new broker is a member before it listens, and a
/// call in that interval would mark it as unreachable for other callers too.
async fn all_listen(peers: &PeerBrokerClient) -> Result<(), String> {
    let map = peers.cluster.current_map();
    for peer in map.brokers.iter().filter(|peer| peer.id != map.me) {
        timeout(TIMEOUT, TcpStream::connect(peer.call_address()))
            .await
            .unwrap_or_else(|late| Err(late.into()))
            .map_err(|error| format!("{}: {error}", peer.name))?;
    }
    Ok(())
}

async fn compare(api: &ApiState, peers: &PeerBrokerClient) -> Result<(), String> {
    all_listen(peers).await?;
    let stored = api.store.get(record::KEY.to_owned()).await;
    let stored = stored.map_err(|error| format!("{error:?}"))?;
    let mut members = vec![(
        own_name(&peers.cluster.current_map()).to_owned(),
        own_profile(api),
    )];
    let mut all_answered = Ok(());
    for (peer, answer) in peers.call_all(PROFILE, &(), Instant::now() + TIMEOUT).await {
        match answer {
            Ok(profile) => members.push((peer.name, profile)),
            Err(error) => all_answered = Err(error.to_string()),
        }
    }
    *api.diagnostics.differences.lock().await = Profile::differences(&members);
    // Update the cluster's stored settings record only if all brokers responded. A broker that is
    // silent, or too old for this call, may have weaker settings and must still be able to restart.
    all_answered?;
    let record = Record::of_members(members.iter().map(|(_, profile)| profile))
        .with_allowance_of(stored.as_ref().map(|it| &*it.value), crate::wall_ms())
        .encode();
    if stored.as_ref().is_some_and(|it| it.value == record) {
        return Ok(());
    }
    let version = stored.map_or(0, |it| it.version);
    match api
        .store
        .put(record::KEY.to_owned(), record, Some(version))
        .await
    {
        Ok(true) => Ok(()),
        Ok(false) => Err("a broker has changed the record".to_owned()),
        Err(error) => Err(format!("{error:?}")),
    }
}
