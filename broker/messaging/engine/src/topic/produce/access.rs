//! Access modes of producers, and the topic's epoch (PIP-68).
//!
//! Each time a producer gets exclusive access, the epoch rises. It is committed before the producer is answered. A
//! producer that reconnects names the epoch that it had, and is fenced for good if that has been overtaken.

use std::collections::VecDeque;

use vela_log::TopicState;
use vela_log::attributes::TopicAttribute;
use vela_proto::ServerError;

use super::closing::{self, ProducerCloseReason};
use crate::base::error_code;
use crate::commit::CommitLog;
use crate::message::{AccessMode, OpenProducer, ProducerConsumerEvent, ProducerOrConsumerRef};
use crate::topic::clients::ProducerOrConsumerHandle;
use crate::topic::{Topic, TopicContext};

/// Maximum number of producers that may wait for exclusive access to one topic; more are refused.
pub(super) const MAX_QUEUED: usize = 1000;

/// Maximum number of connections that a scalable topic's segment remembers as having producers that
/// were fenced by an exclusive producer. The oldest is forgotten first.
const FENCED_MAX: usize = 16;

/// A topic's producer access state: its epoch, exclusivity and queue of waiting producers.
#[derive(Default)]
pub(crate) struct ProducerAccessState {
    /// The last epoch granted; `None` if no producer has ever had exclusive access.
    pub(crate) epoch: Option<u64>,
    /// The connected producer has exclusive access.
    pub(super) exclusive: bool,
    /// On a segment of a scalable topic: the addresses of the latest connections whose producers
    /// were fenced by an exclusive producer.
    pub(super) fenced: Vec<String>,
    /// The addresses of the connections whose producers were fenced on an ancestor segment of the
    /// scalable topic; a subset of `fenced`. Their clients would otherwise get access to this
    /// segment, because they send no topic epoch for it.
    pub(super) barred: Vec<String>,
    /// Producers that wait for exclusive access, in order of arrival. Their `name` is set.
    pub(crate) queue: VecDeque<(ProducerOrConsumerRef, Box<OpenProducer>)>,
}

/// The access that a producer gets.
#[derive(Debug, PartialEq)]
pub(super) enum ProducerAccessDecision {
    /// The producer may produce, together with others.
    Share,
    /// The producer gets exclusive access with this epoch, after the connected producers are
    /// fenced.
    Own(u64),
    /// The producer is queued until it can get exclusive access.
    Queue,
}

impl ProducerAccessState {
    pub(crate) fn new(state: &TopicState) -> Self {
        ProducerAccessState {
            epoch: state.attributes.topic().epoch,
            ..ProducerAccessState::default()
        }
    }

    /// Decides a new producer's access, given the number of `connected` producers. The checks and error codes are those
    /// of Pulsar 5.0.1 (PIP-68).
    ///
    /// # Errors
    /// The error code, and a message that the caller prefixes with the topic's name.
    pub(super) fn decide(
        &self,
        mode: AccessMode,
        topic_epoch: Option<u64>,
        connected: usize,
    ) -> Result<ProducerAccessDecision, (ServerError, String)> {
        let owned = self.exclusive || !self.queue.is_empty();
        let refuse = |error, text: &str| Err((error, text.to_owned()));
        match mode {
            AccessMode::Shared if owned => refuse(
                ServerError::ProducerBusy,
                "has, or waits for, an exclusive producer",
            ),
            AccessMode::Shared => Ok(ProducerAccessDecision::Share),
            AccessMode::Exclusive if owned => refuse(
                ServerError::ProducerFenced,
                "has, or waits for, an exclusive producer",
            ),
            AccessMode::Exclusive if connected > 0 => refuse(
                ServerError::ProducerFenced,
                "has producers that are not exclusive",
            ),
            AccessMode::WaitForExclusive if owned || connected > 0 => match self.queue.len() {
                0..MAX_QUEUED => Ok(ProducerAccessDecision::Queue),
                _ => Err((
                    ServerError::ProducerBusy,
                    format!(
                        "has {MAX_QUEUED} producers waiting for exclusive access, which is the limit"
                    ),
                )),
            },
            _ => self
                .next_epoch(topic_epoch)
                .map(ProducerAccessDecision::Own),
        }
    }

    pub(super) fn note_fenced(&mut self, open: &OpenProducer) {
        if open.topic.segment().is_some() && open.access != AccessMode::Shared {
            self.add_fenced(open.address.clone());
        }
    }

    fn add_fenced(&mut self, address: String) {
        self.fenced.retain(|it| *it != address);
        self.fenced.push(address);
        self.fenced
            .drain(..self.fenced.len().saturating_sub(FENCED_MAX));
    }

    pub(super) fn bars(&self, open: &OpenProducer) -> bool {
        open.access != AccessMode::Shared && self.barred.contains(&open.address)
    }

    /// Returns the epoch for a producer that gets exclusive access. `asked` is the epoch that it
    /// held before reconnecting.
    fn next_epoch(&self, asked: Option<u64>) -> Result<u64, (ServerError, String)> {
        match (asked, self.epoch) {
            (Some(asked), Some(current)) if asked < current => Err((
                ServerError::ProducerFenced,
                format!("is at epoch {current}: the producer's epoch {asked} is outdated"),
            )),
            (Some(asked), _) => Ok(asked),
            (None, current) => Ok(current.map_or(0, |epoch| epoch.saturating_add(1))),
        }
    }
}

/// Decides a new producer's access. Exclusive access applies only among one region's applications:
/// replicators neither prevent it nor are locked out by it.
pub(super) fn decide(
    topic: &Topic,
    open: &OpenProducer,
) -> Result<ProducerAccessDecision, (ServerError, String)> {
    if open.replicator.is_some() {
        return Ok(ProducerAccessDecision::Share);
    }
    topic
        .access
        .decide(open.access, open.topic_epoch, has_publisher(topic).into())
}

fn has_publisher(topic: &Topic) -> bool {
    topic
        .producers
        .values()
        .any(|it| it.open.replicator.is_none())
}

/// Gives the topic's one producer exclusive access in this epoch.
pub(super) fn begin_epoch(topic: &mut Topic, commits: &mut CommitLog, epoch: u64) {
    topic.access.exclusive = true;
    store_epoch(topic, commits, epoch);
}

fn store_epoch(topic: &mut Topic, commits: &mut CommitLog, epoch: u64) {
    if topic.access.epoch.replace(epoch) != Some(epoch) && topic.is_persistent() {
        topic.state.set(commits, TopicAttribute::Epoch(Some(epoch)));
    }
}

/// Takes over the topic epoch and the connections with fenced producers from the parent of a
/// scalable topic's segment.
pub(super) fn inherit(
    topic: &mut Topic,
    commits: &mut CommitLog,
    epoch: Option<u64>,
    fenced: Vec<String>,
) {
    if let Some(epoch) = epoch.filter(|it| Some(*it) > topic.access.epoch) {
        store_epoch(topic, commits, epoch);
    }
    fenced
        .into_iter()
        .for_each(|it| topic.access.add_fenced(it));
    topic.access.barred.clone_from(&topic.access.fenced);
}

/// Makes a producer wait for exclusive access.
pub(super) fn enqueue(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    client: ProducerOrConsumerRef,
    open: Box<OpenProducer>,
) {
    let (request_id, name) = (open.request_id, open.name.clone().unwrap_or_default());
    topic.access.queue.push_back((client, open));
    cx.clients
        .insert(client, topic.key, ProducerOrConsumerHandle::QueuedProducer);
    topic.notify_after_commit(
        cx,
        client,
        ProducerConsumerEvent::ProducerQueued { request_id, name },
    );
}

/// Removes a queued producer that its client has closed or whose connection was lost.
pub(crate) fn leave_queue(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    client: ProducerOrConsumerRef,
    request_id: Option<u64>,
) {
    topic
        .access
        .queue
        .retain(|(queued, _)| queued.key() != client.key());
    cx.clients.remove(client);
    topic.answer_close(cx, client, request_id);
}

/// Rejects all queued producers. Call this before closing the connected producers, or a queued one
/// would be promoted.
pub(crate) fn refuse_queued(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    error: ServerError,
    text: &str,
) {
    for (client, open) in std::mem::take(&mut topic.access.queue) {
        super::refuse(cx, client, open, (error, text.to_owned()));
    }
}

/// Closes every producer without notifying it. A fenced producer's next SEND closes its connection,
/// and its outdated epoch is rejected when it reconnects.
pub(super) fn fence_producers(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    let text = format!(
        "Another producer has fenced the waiting producers of topic {}",
        topic.name
    );
    refuse_queued(topic, cx, ServerError::ProducerFenced, &text);
    topic
        .producers
        .values()
        .for_each(|it| topic.access.note_fenced(&it.open));
    closing::close(topic, cx, ProducerCloseReason::Fenced, |it| {
        it.open.replicator.is_none()
    });
}

/// If the topic has no producer left, gives the first queued one exclusive access.
pub(super) fn promote(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    if has_publisher(topic) {
        return;
    }
    topic.access.exclusive = false;
    if !topic.access.queue.is_empty() && topic.is_persistent() && cx.commits.is_broken() {
        let text = format!(
            "Topic {} cannot begin an epoch: {}",
            topic.name,
            crate::commit::BROKEN
        );
        return refuse_queued(topic, cx, error_code::TEMPORARY, &text);
    }
    while !has_publisher(topic)
        && let Some((client, open)) = topic.access.queue.pop_front()
    {
        // The producer's previous epoch may be outdated by now.
        match topic.access.next_epoch(open.topic_epoch) {
            Ok(epoch) => topic.admit(cx, client, open, Some(epoch)),
            Err((error, text)) => {
                let error = (error, format!("Topic {} {text}", topic.name));
                super::refuse(cx, client, open, error);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Decided = Result<ProducerAccessDecision, (ServerError, String)>;

    fn refused(decided: &Decided) -> Option<ServerError> {
        decided.as_ref().err().map(|(error, _)| *error)
    }

    /// The table of `PIP-68`, with the codes that Pulsar 5.0.1 gives.
    #[test]
    fn modes_against_who_is_there() {
        let free = ProducerAccessState::default();
        let owned = ProducerAccessState {
            exclusive: true,
            epoch: Some(3),
            ..ProducerAccessState::default()
        };
        let decide =
            |access: &ProducerAccessState, mode, connected| access.decide(mode, None, connected);
        assert_eq!(
            decide(&free, AccessMode::Shared, 2),
            Ok(ProducerAccessDecision::Share)
        );
        assert_eq!(
            refused(&decide(&owned, AccessMode::Shared, 1)),
            Some(ServerError::ProducerBusy)
        );
        assert_eq!(
            decide(&free, AccessMode::Exclusive, 0),
            Ok(ProducerAccessDecision::Own(0))
        );
        for (access, connected) in [(&free, 1), (&owned, 1)] {
            assert_eq!(
                refused(&decide(access, AccessMode::Exclusive, connected)),
                Some(ServerError::ProducerFenced)
            );
            assert_eq!(
                decide(access, AccessMode::WaitForExclusive, connected),
                Ok(ProducerAccessDecision::Queue)
            );
        }
        assert_eq!(
            decide(&free, AccessMode::WaitForExclusive, 0),
            Ok(ProducerAccessDecision::Own(0))
        );
        assert_eq!(
            decide(&owned, AccessMode::ExclusiveWithFencing, 1),
            Ok(ProducerAccessDecision::Own(4))
        );
    }

    #[test]
    fn an_epoch_that_is_over_is_fenced_and_a_higher_one_is_adopted() {
        let access = ProducerAccessState {
            epoch: Some(3),
            ..ProducerAccessState::default()
        };
        for mode in [
            AccessMode::Exclusive,
            AccessMode::WaitForExclusive,
            AccessMode::ExclusiveWithFencing,
        ] {
            let decide = |epoch| access.decide(mode, Some(epoch), 0);
            assert_eq!(refused(&decide(2)), Some(ServerError::ProducerFenced));
            assert_eq!(
                (decide(3), decide(9)),
                (
                    Ok(ProducerAccessDecision::Own(3)),
                    Ok(ProducerAccessDecision::Own(9))
                )
            );
        }
        assert_eq!(
            access.decide(AccessMode::Shared, Some(0), 0),
            Ok(ProducerAccessDecision::Share)
        );
    }
}
