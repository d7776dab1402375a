//! Finds the subscriptions that would receive the dead letters if they were replayed.

use crate::authorization::authorize;
use crate::pool::HttpMemoryReservation;
use crate::response::ApiError;
use crate::routes::Operation::Produce;
use crate::{ApiState, reports, target};
use serde::Serialize;
use std::collections::BTreeSet;
use vela_client::replay::Plan;
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::authorization::ProtectedResource;
use vela_engine::name::TopicName;
use vela_engine::principal::Principal;
use vela_log::summary::COMPACTION_CURSOR;

/// Maximum number of subscriptions listed by name per target topic. Further subscriptions are only
/// counted.
const NAMES_MAX: usize = 100;
/// Number of copies in memory of each topic or subscription name in a replay preview: in the replay
/// plan, in this module, and in the response's JSON tree and text.
const COPIES: usize = 4;
/// Estimated memory of the producer for one target topic, excluding its name.
const PRODUCER_BYTES: usize = 4 << 10;

/// A topic or partition to which dead letters would be replayed.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct DeadLetterReplayTarget {
    topic: TopicName,
    letters: u64,
    subscriptions: Vec<String>,
    other_subscriptions: usize,
}

/// Lists the topics to which dead letters would be replayed, and excludes from the replay plan any
/// topic that must not receive messages.
pub(super) async fn find(
    api: &ApiState,
    principal: Option<&Principal>,
    plan: &mut Plan,
) -> Result<(Vec<DeadLetterReplayTarget>, HttpMemoryReservation), ApiError> {
    let (mut all, mut lease, mut bytes) = (Vec::new(), api.answers.empty(api.owner()), 0);
    for (target, letters) in plan.targets().clone() {
        match examine(api, principal, target.as_str(), letters).await? {
            Ok(recipient) => {
                let names = recipient.subscriptions.iter();
                let names: usize = names.map(|it| it.len() + size_of::<String>()).sum();
                bytes += PRODUCER_BYTES + COPIES * (target.as_str().len() + names);
                lease.grow_to(bytes as u64)?;
                all.push(recipient);
            }
            Err(objection) => plan.exclude(&target, objection),
        }
    }
    Ok((all, lease))
}

/// Describes one topic to which dead letters would be replayed, or returns the reason for excluding
/// it. Listing its subscriptions reveals nothing new: a role that may publish to a topic may also
/// read its stats.
async fn examine(
    api: &ApiState,
    principal: Option<&Principal>,
    topic: &str,
    letters: u64,
) -> Result<Result<DeadLetterReplayTarget, &'static str>, ApiError> {
    let Ok(topic) = TopicName::parse(topic) else {
        return Ok(Err("the name is not valid"));
    };
    match authorize(
        api,
        principal,
        Produce,
        ProtectedResource::topic(&topic, None),
    )
    .await
    {
        Err(refusal) if refusal.status().is_client_error() => {
            return Ok(Err("the role may not publish there"));
        }
        outcome => outcome?,
    }
    let partitions = api.store.partitions(&topic).await?;
    let names = partitions.map_or_else(|| vec![topic.clone()], |it| it.names(&topic));
    let (lists, _lease) = subscriptions_of(api, &names).await?;
    if lists.iter().any(Vec::is_empty) {
        return Ok(Err("no subscription would receive the dead letters"));
    }
    let subscriptions: BTreeSet<_> = lists.into_iter().flatten().collect();
    Ok(Ok(DeadLetterReplayTarget {
        topic,
        letters,
        other_subscriptions: subscriptions.len().saturating_sub(NAMES_MAX),
        subscriptions: subscriptions.into_iter().take(NAMES_MAX).collect(),
    }))
}

/// Returns each topic's subscriptions, excluding the compaction cursor. A missing topic gives an
/// empty list.
pub(super) async fn subscriptions_of(
    api: &ApiState,
    topics: &[TopicName],
) -> Result<(Vec<Vec<String>>, HttpMemoryReservation), ApiError> {
    let (answers, lease) = reports::ask(api, topics, &[TopicRequest::Subscriptions]).await?;
    let lists = topics
        .iter()
        .zip(answers)
        .map(|(topic, answer)| match answer {
            AdminResponse::Names(names) => Ok(Vec::from_iter(
                names.into_iter().filter(|it| it != COMPACTION_CURSOR),
            )),
            AdminResponse::NoTopic => Ok(Vec::new()),
            other => Err(target::error(topic, "", other)),
        });
    Ok((lists.collect::<Result<_, _>>()?, lease))
}
