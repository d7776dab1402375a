//! Executes the queries that cores (engine threads) make to other brokers: whether a topic exists,
//! the topics of a namespace, and their count and checksum (tally).
//!
//! One long-polling request is kept open to each core, which responds with its next queries. The
//! results are sent back to the core as separate requests.

use crate::host::AdminCallDeadlineAndQuotaOwner;
use crate::signal::run_until;
use crate::topic_list::PagedTopicIterator;
use crate::{ControlPlane, ControlPlaneEnvironment, ControlPlaneErrorKind, Result, error, names};
use futures_util::future::join_all;
use vela_engine::admin::calls::{
    PeerBrokerQuery, PeerBrokerQueryResult, PeerBrokerRequest, WAIT_MS,
};
use vela_engine::admin::{AdminRequest, AdminResponse, TopicRequest};
use vela_engine::cost::owner_of;
use vela_engine::message::CoreId;
use vela_engine::watch::TopicSetDigest;
use vela_limiter::Owner;
use vela_metadata::keys::DOMAINS;

/// Timeout for other brokers to return their topic counts and checksums (tallies), in milliseconds.
/// The core repeats the query soon.
const TALLIES_MS: u64 = 2000;
/// Delay in milliseconds before retrying a query to an unavailable shard.
const RETRY_MS: u64 = 20;

/// Spawns a task per core (engine thread) that executes the core's topic queries to other brokers,
/// until the core stops. Does nothing on a single broker.
pub fn serve_cores(control: &ControlPlane) {
    for core in control.cores.ids().filter(|_| control.host.map().is_some()) {
        control
            .host
            .spawn(Box::pin(serve_core(control.clone(), core)));
    }
}

async fn serve_core(control: ControlPlane, core: CoreId) {
    while let Some(AdminResponse::Calls(calls)) =
        control.host.tell_core(core, AdminRequest::NextCalls).await
    {
        for call in calls {
            control
                .host
                .spawn(Box::pin(carry_out(control.clone(), core, call)));
        }
    }
}

async fn carry_out(
    control: ControlPlane,
    core: CoreId,
    PeerBrokerRequest { id, question }: PeerBrokerRequest,
) {
    let mut last = "Other brokers have not answered in time; try again".to_owned();
    let attempts = async {
        loop {
            let error = match attempt(&control, &question).await {
                Ok(outcome) => return Some(outcome),
                Err(error) => error,
            };
            last = error.to_string();
            if !matches!(
                error.kind(),
                ControlPlaneErrorKind::Unavailable | ControlPlaneErrorKind::OutcomeUnknown
            ) {
                return None;
            }
            control.host.sleep(RETRY_MS).await;
        }
    };
    // Time out before the querying core (engine thread) does, so that the client receives the
    // actual error.
    let outcome = run_until(control.host.sleep(WAIT_MS - 1000), attempts)
        .await
        .flatten();
    let outcome = outcome.unwrap_or(PeerBrokerQueryResult::Failed(last));
    control
        .host
        .tell_core(core, AdminRequest::CallDone { id, outcome })
        .await;
}

async fn attempt(
    control: &ControlPlane,
    question: &PeerBrokerQuery,
) -> Result<PeerBrokerQueryResult> {
    Ok(match question {
        PeerBrokerQuery::Exists(name) => {
            PeerBrokerQueryResult::Exists(control.cores.exists(name).await?)
        }
        PeerBrokerQuery::Topics(namespace) => {
            let _place = control.host.list_place(owner_of(namespace)).await;
            PeerBrokerQueryResult::Topics(
                PagedTopicIterator::new(control, namespace, &DOMAINS)
                    .collect()
                    .await?,
            )
        }
        PeerBrokerQuery::Topic(name, TopicRequest::Define(definition)) => {
            PeerBrokerQueryResult::Answer(Box::new(
                names::ask_owner(control, name, definition).await?,
            ))
        }
        PeerBrokerQuery::Topic(name, request) => {
            PeerBrokerQueryResult::Answer(Box::new(control.cores.ask(name, request.clone()).await?))
        }
        PeerBrokerQuery::Tallies(namespaces) => tallies_of_peers(&*control.host, namespaces).await,
    })
}

async fn tallies_of_peers(
    host: &dyn ControlPlaneEnvironment,
    namespaces: &[String],
) -> PeerBrokerQueryResult {
    let (map, mut all) = (
        host.map().unwrap_or_default(),
        vec![TopicSetDigest::default(); namespaces.len()],
    );
    let limits = AdminCallDeadlineAndQuotaOwner {
        owner: Owner::BROKER,
        deadline_ms: host.now_ms() + TALLIES_MS,
    };
    let others = map.brokers.iter().filter(|peer| peer.id != map.me);
    let calls = Vec::from_iter(others.map(|peer| host.call_tallies(peer.id, namespaces, limits)));
    for answer in join_all(calls).await {
        let tallies = match answer {
            Ok(tallies) => tallies,
            Err(error) => return PeerBrokerQueryResult::Failed(error.to_string()),
        };
        for (total, (count, sum)) in all.iter_mut().zip(tallies) {
            *total = total.plus(TopicSetDigest { count, sum });
        }
    }
    PeerBrokerQueryResult::Tallies(all)
}

/// Returns the topic count and name checksum of each namespace on this broker. Any core (engine
/// thread) can respond, because each has these numbers for all cores.
pub async fn own_tallies(
    control: &ControlPlane,
    namespaces: Vec<String>,
) -> Result<Vec<(u32, u32)>> {
    match control
        .cores
        .ask_core(0, AdminRequest::Tallies { namespaces })
        .await?
    {
        AdminResponse::Tallies(tallies) => {
            Ok(tallies.iter().map(|it| (it.count, it.sum)).collect())
        }
        other => Err(error::unexpected(&other)),
    }
}
