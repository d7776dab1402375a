//! Passes the producer state of a scalable topic's segment (topic epoch, fenced producers and
//! sequence ids) on to its child segments, and rejects splits and merges that would break
//! deduplication or producer fencing.

use vela_engine::admin::{AdminResponse, ParentTopicSegmentState, TopicRequest};
use vela_engine::cost;
use vela_engine::name::TopicName;
use vela_limiter::{Kind, Owner};

use crate::{ControlPlane, Result, error};

async fn page(
    control: &ControlPlane,
    parent: &TopicName,
    from: u32,
) -> Result<ParentTopicSegmentState> {
    match control
        .cores
        .ask(parent, TopicRequest::Heritage(from))
        .await?
    {
        AdminResponse::Heritage(heritage) => Ok(*heritage),
        AdminResponse::NoTopic => Ok(ParentTopicSegmentState::default()),
        other => Err(not_yet(parent, other)),
    }
}

/// Converts an unexpected engine response to a retryable error. A split or merge that has already
/// sealed a segment must never be abandoned.
fn not_yet(name: &TopicName, answer: AdminResponse) -> error::ControlPlaneError {
    error::unavailable(&error::from_topic_answer(name, "", answer).to_string())
}

/// Describes the producer state that a segment's children would lose, if any.
fn loss(heritage: &ParentTopicSegmentState, is_merge: bool) -> Option<String> {
    let ended = heritage
        .sequences
        .first()
        .filter(|_| is_merge)
        .map(|it| &it.0);
    if let Some(name) = heritage.running.as_ref().or(ended) {
        return Some(format!(
            "deduplication would forget the producer '{name:.256}'"
        ));
    }
    let fenced = heritage
        .epoch
        .map(|_| "it has had an exclusive producer, and a fenced one could claim the new segments");
    let compacted = heritage.is_compacted.then_some(
        "it is compacted, and sealed segments would keep their compacted views permanently",
    );
    fenced.or(compacted).map(str::to_owned)
}

/// Rejects a split or merge of the `parents` segments if it would lose producer state that must be
/// kept, or if there is not enough memory.
pub(super) async fn check(
    control: &ControlPlane,
    parents: &[TopicName],
    is_automatic: bool,
) -> Result<()> {
    for parent in parents {
        let (mut heritage, topic) = (page(control, parent, 0).await?, parent.scalable());
        // A terminated segment needs a successor, even if producer state is lost.
        if heritage.is_terminated {
            continue;
        }
        if let Some(loss) = loss(&heritage, parents.len() > 1).filter(|_| is_automatic) {
            // Reject a segment merge as a conflict, which the scaling controller does not log,
            // because a skipped merge is harmless.
            let refuse = if parents.len() > 1 {
                error::conflict
            } else {
                error::precondition
            };
            return Err(refuse(&format!(
                "{topic} does not scale automatically: {loss}"
            )));
        }
        // In a cluster, a child segment may be on another broker, which would not recognize the
        // fenced producer's connection.
        if let Some(address) = heritage
            .fenced
            .first()
            .filter(|_| control.host.map().is_some())
        {
            return Err(error::precondition(&format!(
                "The producer at {address} is fenced, and could claim new segments of {topic}: stop it, and unload the namespace"
            )));
        }
        let mut bytes = 0;
        loop {
            bytes += heritage
                .sequences
                .iter()
                .map(|it| cost::ITEM + it.0.len() as u64)
                .sum::<u64>();
            let Some(next) = heritage.next else { break };
            heritage = page(control, parent, next).await?;
        }
        // Each of the two child segments holds two copies of the inherited producer state.
        let admitted = control.account.admit(
            Kind::ProducerNames,
            Owner::tenant(parent.tenant()),
            4 * bytes,
        );
        admitted.map_err(|cause| error::unavailable(&cause.to_string()))?;
    }
    Ok(())
}

/// Copies the parent segments' producer state to the child segments. Runs after the parents are
/// sealed and before the new layout is stored.
pub(super) async fn pass_on(
    control: &ControlPlane,
    parents: &[TopicName],
    children: &[TopicName],
) -> Result<()> {
    for parent in parents {
        let mut next = Some(0);
        while let Some(from) = next {
            let mut heritage = page(control, parent, from).await?;
            // Drop the sequence ids when segments merge: a sequence id from one parent segment says
            // nothing about the other parent's message keys.
            if parents.len() > 1 {
                (heritage.sequences, heritage.next) = (Vec::new(), None);
            }
            next = heritage.next;
            if heritage.epoch.is_none() && heritage.sequences.is_empty() {
                break;
            }
            for child in children {
                match control
                    .cores
                    .ask(child, TopicRequest::Inherit(Box::new(heritage.clone())))
                    .await?
                {
                    AdminResponse::Done => {}
                    other => return Err(not_yet(child, other)),
                }
            }
        }
    }
    Ok(())
}
