//! Asks the cores (engine threads) for the connection details of the producers and consumers in
//! topic stats.

use std::collections::{BTreeMap, BTreeSet};

use vela_control::cores::CpuCoreAdminRequestSender;
use vela_engine::admin::{AdminRequest, AdminResponse, TopicStats};
use vela_engine::message::{ClientSessionRef, CoreId};

use super::SessionClientInfoMap;
use crate::response::ApiError;

/// Returns the address and client version of each connection that appears in the stats.
pub(super) async fn find_peers(
    cores: &CpuCoreAdminRequestSender,
    stats: &[&TopicStats],
) -> Result<SessionClientInfoMap, ApiError> {
    let mut sessions: BTreeMap<CoreId, BTreeSet<ClientSessionRef>> = BTreeMap::new();
    for stats in stats.iter().filter(|stats| stats.owner.is_none()) {
        let producers = stats.publishers.iter().map(|each| each.session);
        let subscriptions = stats.subscriptions.values();
        let consumers = subscriptions.flat_map(|sub| sub.consumers.iter().map(|c| c.session));
        for session in producers.chain(consumers) {
            sessions.entry(session.core).or_default().insert(session);
        }
    }
    let lists: Vec<(CoreId, Vec<ClientSessionRef>)> = sessions
        .into_iter()
        .map(|(core, sessions)| (core, sessions.into_iter().collect()))
        .collect();
    let requests = lists
        .iter()
        .map(|(core, sessions)| (*core, AdminRequest::Sessions(sessions.clone())));
    let answers = cores.ask_all(requests.collect()).await?;
    let mut peers = SessionClientInfoMap::new();
    for ((_, sessions), answer) in lists.into_iter().zip(answers) {
        if let AdminResponse::Sessions(infos) = answer {
            let known = sessions.into_iter().zip(infos);
            peers.extend(known.filter_map(|(session, info)| Some((session, info?))));
        }
    }
    Ok(peers)
}

/// Completes topic stats before they are sent to another broker, by adding the owner broker's name
/// and the addresses and versions of local clients.
pub(crate) async fn prepare_for_peer(
    cores: &CpuCoreAdminRequestSender,
    stats: &mut TopicStats,
    owner: String,
) -> Result<(), ApiError> {
    name_peers(cores, std::slice::from_mut(stats)).await?;
    stats.owner = Some(owner);
    Ok(())
}

/// Fills in the address and version of each local client. Stats from another broker already have
/// them.
pub(crate) async fn name_peers(
    cores: &CpuCoreAdminRequestSender,
    all: &mut [TopicStats],
) -> Result<(), ApiError> {
    let peers = find_peers(cores, &Vec::from_iter(&*all)).await?;
    let peer = |session| Some(peers.get(&session).cloned().unwrap_or_default());
    for stats in all.iter_mut().filter(|it| it.owner.is_none()) {
        for producer in &mut stats.publishers {
            producer.peer = peer(producer.session);
        }
        for consumer in stats
            .subscriptions
            .values_mut()
            .flat_map(|it| &mut it.consumers)
        {
            consumer.peer = peer(consumer.session);
        }
    }
    Ok(())
}
