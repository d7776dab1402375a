//! Multi-step operations on scalable topics. Each operation is first recorded in the metadata store
//! and may be resumed after a crash, so every step is idempotent.

use super::{migration, refusal, subscriptions};
use crate::deletion::{TopicDeletionCondition, check_clients, delete_topics};
use crate::partitioned::partition_names;
use crate::scalable::StoredScalableTopic;
use crate::topic_list::PagedTopicIterator;
use crate::{ControlPlane, Result, error};
use serde::{Deserialize, Serialize};
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::metadata::scalable::{drained_key, record_key};
use vela_engine::metadata::{ClosedTopic, PerCoreMetadataCache};
use vela_engine::name::TopicName;
use vela_engine::scalable::{LayoutChange, ScalableTopic};
use vela_metadata::keys::{self, MetadataKeySet};

/// A validated multi-step operation on a scalable topic. Variant and field names are part of the
/// storage format.
#[derive(Serialize, Deserialize)]
pub(crate) enum ScalableTopicOperation {
    /// Applies `change`, a split or merge, to the segment layout that has this epoch.
    Change {
        topic: TopicName,
        epoch: u64,
        change: LayoutChange,
    },
    /// Converts an ordinary topic to a scalable topic.
    Migrate {
        topic: TopicName,
        partitions: Option<u32>,
    },
    /// Deletes sealed segments, each given by its id and its backing topic.
    Retire {
        topic: TopicName,
        segments: Vec<(u64, TopicName)>,
    },
    Unsubscribe {
        topic: TopicName,
        subscription: String,
    },
    Delete {
        topic: TopicName,
        when: TopicDeletionCondition,
    },
}

impl ScalableTopicOperation {
    pub(crate) async fn carry_out(&self, control: &ControlPlane) -> Result<()> {
        match self {
            Self::Change {
                topic,
                epoch,
                change,
            } => change_layout(control, topic, *epoch, *change).await,
            Self::Migrate { topic, partitions } => {
                migration::carry_out(control, topic, *partitions).await
            }
            Self::Retire { topic, segments } => retire(control, topic, segments).await,
            Self::Unsubscribe {
                topic,
                subscription,
            } => subscriptions::delete(control, topic, subscription).await,
            Self::Delete { topic, when } => delete(control, topic, *when).await,
        }
    }

    pub(crate) fn closed(&self) -> Option<ClosedTopic> {
        let Self::Delete { topic, .. } = self else {
            return None;
        };
        let topic = topic.clone();
        Some(ClosedTopic { topic, from: -1 })
    }

    pub(crate) fn adds_metadata(&self) -> bool {
        matches!(self, Self::Change { .. } | Self::Migrate { .. })
    }
}

/// Terminates existing topics. When this function returns, all their messages are committed and no
/// more can be added.
pub(crate) async fn seal(control: &ControlPlane, names: &[TopicName]) -> Result<()> {
    for (name, answer) in control
        .cores
        .ask_topics(names, || TopicRequest::Terminate)
        .await?
    {
        match answer {
            AdminResponse::Id { .. } => {}
            // Always return a retryable error. Abandoning the operation would leave a sealed
            // segment listed as active in the layout.
            other => {
                let why = error::from_topic_answer(name, "", other).to_string();
                return Err(error::unavailable(&format!(
                    "{name} is not sealed yet: {why}"
                )));
            }
        }
    }
    Ok(())
}

/// Splits or merges segments. The parent segments are sealed before any client sees the child
/// segments: a reader at the end of a sealed segment continues with its children, so nothing may be
/// appended to the parent later.
async fn change_layout(
    control: &ControlPlane,
    name: &TopicName,
    epoch: u64,
    change: LayoutChange,
) -> Result<()> {
    let stored = StoredScalableTopic::load(control, name).await?;
    // A different layout epoch does not prove that the change was made, because a restore from
    // backup also raises the epoch.
    let is_active = |id: &u64| stored.record.segment(*id).is_some_and(|it| it.is_active());
    if stored.record.epoch() != epoch && !change.parents().iter().all(is_active) {
        // An earlier attempt already stored the segment layout. Write it again, because some engine
        // threads may not have applied it yet.
        return stored.replace(control, &stored.record).await;
    }
    let next = stored
        .record
        .changed(change, control.wall_ms())
        .map_err(|it| refusal(name, &it))?;
    let topics = |ids: Vec<u64>| {
        let segments = ids.into_iter().filter_map(|id| next.segment(id));
        Vec::from_iter(segments.map(|segment| next.topic_of(name, segment)))
    };
    let parents = topics(change.parents());
    let children = topics((stored.record.next_id()..next.next_id()).collect());
    // Producers are blocked from the moment of sealing, so first create the child topics to prove
    // that their shards are writable.
    control
        .cores
        .create_topics([&parents[..], &children[..]].concat(), &[])
        .await?;
    seal(control, &parents).await?;
    super::heritage::pass_on(control, &parents, &children).await?;
    stored.replace(control, &next).await?;
    tracing::info!(
        topic = name.scalable(),
        ?change,
        epoch = next.epoch(),
        "the layout has changed"
    );
    Ok(())
}

/// Deletes sealed segments. The segments are removed from the layout first, so that no client
/// recreates them.
async fn retire(
    control: &ControlPlane,
    name: &TopicName,
    segments: &[(u64, TopicName)],
) -> Result<()> {
    let stored = StoredScalableTopic::load(control, name).await?;
    let (ids, topics): (Vec<u64>, Vec<TopicName>) = segments.iter().cloned().unzip();
    let next = stored.record.without(&ids);
    stored.replace(control, &next).await?;
    if !next.has_partitions() {
        control
            .store
            .delete(PerCoreMetadataCache::partitioned_entry(name, 0).0)
            .await?;
    }
    delete_topics(control, &topics).await?;
    for id in &ids {
        control
            .store
            .delete_all(vec![MetadataKeySet::Below(drained_key(name, *id, ""))])
            .await?;
    }
    tracing::info!(topic = name.scalable(), segments = ?ids, "deleted sealed segments that are no longer needed");
    Ok(())
}

/// Deletes a scalable topic. Its metadata record is deleted last, because the record prevents an
/// ordinary topic from taking the name.
async fn delete(
    control: &ControlPlane,
    name: &TopicName,
    when: TopicDeletionCondition,
) -> Result<()> {
    let Some(stored) = control.store.get(record_key(name)).await? else {
        return Ok(());
    };
    // An unreadable metadata record of the topic lists no segments. In that case, the segments are
    // found by name below.
    let listed =
        ScalableTopic::read(&stored.value).map_or_else(|_| Vec::new(), |it| it.topics(name));
    // The topic is now closed to clients, so the result of this check stays valid.
    check_clients(control, &listed, when).await?;
    // Delete the listed segments explicitly. A shard responds to the deletion of a missing topic
    // only once the earlier deletion is committed, whereas listing topics does not wait for that.
    delete_topics(control, &listed).await?;
    let segments = PagedTopicIterator::segments_of(control, name);
    segments
        .change(|| TopicRequest::Delete { force: true })
        .await?;
    let count = control
        .store
        .partitions(name)
        .await?
        .map_or(0, |it| it.topic.count);
    delete_topics(
        control,
        &[partition_names(name, count), vec![name.clone()]].concat(),
    )
    .await?;
    control
        .store
        .delete_all(keys::of_topic(name.as_str()))
        .await
}
