//! Passes the state of segments on to their children, and declines the changes that would break a promise of the topic.

use vela_base::format::Feature;
use vela_engine::admin::{Answer, Heritage, TopicRequest};
use vela_engine::cost;
use vela_engine::name::TopicName;
use vela_limiter::{Kind, Owner};

use crate::{Control, Result, error};

async fn page(control: &Control, parent: &TopicName, from: u32) -> Result<Heritage> {
    if !control.format().allows(Feature::SegmentHeritage) {
        return Ok(Heritage::default());
    }
    match control
        .cores
        .ask(parent, TopicRequest::Heritage(from))
        .await?
    {
        Answer::Heritage(heritage) => Ok(*heritage),
        Answer::NoTopic => Ok(Heritage::default()),
        other => Err(not_yet(parent, other)),
    }
}

/// No answer may end a call that has sealed a segment.
fn not_yet(name: &TopicName, answer: Answer) -> error::ControlError {
    error::unavailable(&error::of_answer(name, "", answer).to_string())
}

/// What the children of a segment would lack.
fn loss(heritage: &Heritage, is_merge: bool) -> Option<String> {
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

/// Refuses a change of these segments that the controller should not make, or for which there is no memory.
pub(super) async fn check(
    control: &Control,
    parents: &[TopicName],
    is_automatic: bool,
) -> Result<()> {
    for parent in parents {
        let (mut heritage, topic) = (page(control, parent, 0).await?, parent.scalable());
        // It needs a successor at any price.
        if heritage.is_terminated {
            continue;
        }
        if let Some(loss) = loss(&heritage, parents.len() > 1).filter(|_| is_automatic) {
            // The controller reports no conflict, and nobody misses a merge.
            let refuse = if parents.len() > 1 {
                error::conflict
            } else {
                error::precondition
            };
            return Err(refuse(&format!(
                "{topic} does not scale automatically: {loss}"
            )));
        }
        // Another broker would not recognise its connection.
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
        // Two copies in each of two children.
        let admitted = control.account.admit(
            Kind::ProducerNames,
            Owner::tenant(parent.tenant()),
            4 * bytes,
        );
        admitted.map_err(|cause| error::unavailable(&cause.to_string()))?;
    }
    Ok(())
}

/// Runs between the seal and the record.
pub(super) async fn pass_on(
    control: &Control,
    parents: &[TopicName],
    children: &[TopicName],
) -> Result<()> {
    for parent in parents {
        let mut next = Some(0);
        while let Some(from) = next {
            let mut heritage = page(control, parent, from).await?;
            // An id of one parent says nothing about the keys of the other.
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
                    Answer::Done => {}
                    other => return Err(not_yet(child, other)),
                }
            }
        }
    }
    Ok(())
}
