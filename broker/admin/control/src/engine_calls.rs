//! Executes the queries that cores (engine threads) make to other brokers: whether a topic exists,
//! the topics of a namespace, and their count and checksum (tally).
//!
//! One long-polling request is kept open to each core, which responds with its next queries. The
//! results are sent back to the core as separate requests.

use crate::host::CallLimits;
use crate::signal::before;
use crate::topic_list::TopicList;
use crate::{Control, ErrorKind, Host, Result, error, names};
use futures_util::future::join_all;
use vela_engine::admin::calls::{Call, Outcome, Question, WAIT_MS};
use vela_engine::admin::{Answer, Request, TopicRequest};
use vela_engine::cost::owner_of;
use vela_engine::message::CoreId;
use vela_engine::watch::Tally;
use vela_limiter::Owner;
use vela_metadata::keys::DOMAINS;

/// Timeout for other brokers to return their topic counts and checksums (tallies), in milliseconds.
/// The core repeats the query soon.
const TALLIES_MS: u64 = 2000;
/// Delay before retrying an unavailable shard, in milliseconds.
const RETRY_MS: u64 = 20;

/// Spawns a task per core that executes the core's queries to other brokers until the core stops.
/// Does nothing on a single broker.
pub fn serve_cores(control: &Control) {
    for core in control.cores.ids().filter(|_| control.host.map().is_some()) {
        control
            .host
            .spawn(Box::pin(serve_core(control.clone(), core)));
    }
}

async fn serve_core(control: Control, core: CoreId) {
    while let Some(Answer::Calls(calls)) = control.host.tell_core(core, Request::NextCalls).await {
        for call in calls {
            control
                .host
                .spawn(Box::pin(carry_out(control.clone(), core, call)));
        }
    }
}

async fn carry_out(control: Control, core: CoreId, Call { id, question }: Call) {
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
                ErrorKind::Unavailable | ErrorKind::OutcomeUnknown
            ) {
                return None;
            }
            control.host.sleep(RETRY_MS).await;
        }
    };
    // Time out before the core does, so that the client receives the actual error.
    let outcome = before(control.host.sleep(WAIT_MS - 1000), attempts)
        .await
        .flatten();
    let outcome = outcome.unwrap_or(Outcome::Failed(last));
    control
        .host
        .tell_core(core, Request::CallDone { id, outcome })
        .await;
}

async fn attempt(control: &Control, question: &Question) -> Result<Outcome> {
    Ok(match question {
        Question::Exists(name) => Outcome::Exists(control.cores.exists(name).await?),
        Question::Topics(namespace) => {
            let _place = control.host.list_place(owner_of(namespace)).await;
            Outcome::Topics(
                TopicList::new(control, namespace, &DOMAINS)
                    .collect()
                    .await?,
            )
        }
        Question::Topic(name, TopicRequest::Define(definition)) => {
            Outcome::Answer(Box::new(names::ask_owner(control, name, definition).await?))
        }
        Question::Topic(name, request) => {
            Outcome::Answer(Box::new(control.cores.ask(name, request.clone()).await?))
        }
        Question::Tallies(namespaces) => tallies_of_peers(&*control.host, namespaces).await,
    })
}

async fn tallies_of_peers(host: &dyn Host, namespaces: &[String]) -> Outcome {
    let (map, mut all) = (
        host.map().unwrap_or_default(),
        vec![Tally::default(); namespaces.len()],
    );
    let limits = CallLimits {
        owner: Owner::BROKER,
        deadline_ms: host.now_ms() + TALLIES_MS,
    };
    let others = map.brokers.iter().filter(|peer| peer.id != map.me);
    let calls = Vec::from_iter(others.map(|peer| host.call_tallies(peer.id, namespaces, limits)));
    for answer in join_all(calls).await {
        let tallies = match answer {
            Ok(tallies) => tallies,
            Err(error) => return Outcome::Failed(error.to_string()),
        };
        for (total, (count, sum)) in all.iter_mut().zip(tallies) {
            *total = total.plus(Tally { count, sum });
        }
    }
    Outcome::Tallies(all)
}

/// Returns the topic count and checksum (tally) of each namespace on this broker. Any core can
/// respond, because each core has the tallies of all cores.
pub async fn own_tallies(control: &Control, namespaces: Vec<String>) -> Result<Vec<(u32, u32)>> {
    match control
        .cores
        .ask_core(0, Request::Tallies { namespaces })
        .await?
    {
        Answer::Tallies(tallies) => Ok(tallies.iter().map(|it| (it.count, it.sum)).collect()),
        other => Err(error::unexpected(&other)),
    }
}
