//! Redirects a topic's clients to another cluster (PIP-188). The topic stores no migration state;
//! its namespace's policy decides.
//!
//! Producers are closed once their SENDs are answered, and get the new address when they reconnect.
//! Consumers get it at the point where a terminated topic would [announce its
//! end](super::produce::terminate).

use std::sync::Arc;

use super::clients::TopicAttachRequest;
use super::produce::access;
use super::produce::closing::{self, ProducerCloseReason};
use super::{Topic, TopicContext, replication};
use crate::base::error_code;
use crate::context::EngineContext;
use crate::message::ProducerConsumerEvent;
use crate::metadata::migration::{ClusterMigrationState, MigrationTargetCluster};
use crate::watch::is_system_topic;

/// Returns the migration state that applies to the topic. System topics do not migrate because each
/// cluster has its own, and terminated topics have nothing to continue.
fn state<'a>(topic: &Topic, cx: &'a EngineContext) -> Option<&'a ClusterMigrationState> {
    let namespace = cx.metadata.namespace(topic.name.namespace())?;
    let state = namespace.migration.as_ref();
    state.filter(|_| {
        !topic.terminated && topic.name.segment().is_none() && !is_system_topic(topic.name.local())
    })
}

/// The cluster to which the topic has migrated, if any.
pub(super) fn new_cluster<'a>(
    topic: &Topic,
    cx: &'a EngineContext,
) -> Option<&'a Arc<MigrationTargetCluster>> {
    match state(topic, cx)? {
        ClusterMigrationState::Moved(to) => Some(to),
        ClusterMigrationState::Failed(_) | ClusterMigrationState::Copying => None,
    }
}

/// Closes the topic for writing if its namespace has migrated, or reopens it if the migration was
/// reverted.
pub(super) fn configure(topic: &mut Topic, cx: &mut TopicContext<'_>) {
    let has_ended = topic.terminated || new_cluster(topic, cx.engine).is_some();
    if std::mem::replace(&mut topic.has_ended, has_ended) == has_ended {
        return;
    }
    topic.end_announced.clear();
    if has_ended {
        let text = format!("Topic {} has migrated; try again", topic.name);
        access::refuse_queued(topic, cx, error_code::TEMPORARY, &text);
        closing::close(topic, cx, ProducerCloseReason::Migrated, |_| true);
        topic.mark_dirty(cx.dirty);
    }
}

/// Whether a producer on the new cluster could overtake its own messages that replicators have yet to send.
fn is_replicating(topic: &Topic) -> bool {
    replication::targets(topic).next().is_some()
        && (replication::backlog(topic) > 0
            || topic.state.ledgers.last() > Some(topic.last_readable()))
}

/// Returns whether producers are blocked: the topic has migrated, but they cannot be redirected
/// until replication has caught up.
pub(super) fn holds_producers(topic: &Topic, cx: &EngineContext) -> bool {
    new_cluster(topic, cx).is_some() && is_replicating(topic)
}

fn adds_subscription(topic: &Topic, opening: &TopicAttachRequest) -> bool {
    let name = match opening {
        TopicAttachRequest::Producer(open) => open.initial_subscription.as_ref(),
        TopicAttachRequest::Consumer(open) => open.durable.then_some(&open.subscription),
    };
    name.is_some_and(|name| !topic.sub_names.contains_key(name))
}

/// Returns the rejection or redirect for a PRODUCER or SUBSCRIBE that the migration does not allow.
pub(super) fn turn_away(
    topic: &Topic,
    cx: &EngineContext,
    opening: &TopicAttachRequest,
) -> Option<ProducerConsumerEvent> {
    let later = |why: &str| {
        let text = format!("Topic {} {why}", topic.name);
        Some(opening.refused((error_code::TEMPORARY, text)))
    };
    match (state(topic, cx)?, opening) {
        // The replicator's entries stay in the backlog of their source cluster, which may be the
        // new cluster itself.
        (ClusterMigrationState::Moved(_), TopicAttachRequest::Producer(open))
            if open.replicator.is_some() =>
        {
            later("has migrated: remove this cluster from the source's replication clusters")
        }
        (ClusterMigrationState::Moved(_), TopicAttachRequest::Producer(_))
            if is_replicating(topic) =>
        {
            later("migrates when its replicators have sent their backlog; try again")
        }
        (ClusterMigrationState::Moved(to), TopicAttachRequest::Producer(open)) => {
            Some(ProducerConsumerEvent::ProducerMigrated {
                request_id: open.request_id,
                to: Arc::clone(to),
            })
        }
        (ClusterMigrationState::Failed(_), _) => None,
        // A new subscription that was confirmed here but is missing on the new cluster would lose
        // messages, so only existing ones are allowed.
        _ if !adds_subscription(topic, opening) => None,
        (ClusterMigrationState::Copying, _) => {
            later("accepts no new subscription while it migrates; try again")
        }
        (ClusterMigrationState::Moved(to), TopicAttachRequest::Consumer(open)) => {
            Some(ProducerConsumerEvent::ConsumerMigrated {
                request_id: Some(open.request_id),
                to: Arc::clone(to),
            })
        }
    }
}
