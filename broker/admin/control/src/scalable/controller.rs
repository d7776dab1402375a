//! Periodically checks each scalable topic: splits or merges segments, and deletes expired segments
//! and subscriptions. In a cluster, only the leader does this. The controller's only state is
//! traffic samples, so a new leader simply starts over.

use super::change;
use crate::intents::{MultiStepAdminOperation, ScopedMetadataLock};
use crate::jobs::BackgroundJobReport;
use crate::scalable::{ScalableTopicOperation, StoredScalableTopic, policy};
use crate::{AdminRejectionReason, ControlPlane, ControlPlaneErrorKind, Result, error};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use vela_engine::admin::{AdminRequest, AdminResponse, ScalableTopicSegmentUsage, TopicRequest};
use vela_engine::name::TopicName;
use vela_engine::scalable::scaling::{LargestConsumerGroupSizes, TopicAutoScaler};
use vela_engine::scalable::{LayoutChange, TopicSegment};
use vela_metadata::Table;

/// The auto-scaling controller's state for one scalable topic, kept between its periodic checks.
#[derive(Default)]
struct TopicScalingState {
    scaler: TopicAutoScaler,
    /// The error of the topic's last auto-scaling check, if it failed. Logged only when it changes.
    failure: Option<String>,
}

/// The usage of each existing segment of a scalable topic, by segment id.
type TopicSegmentUsageMap = BTreeMap<u64, ScalableTopicSegmentUsage>;

/// Runs the scaling controller until the broker stops.
pub(crate) async fn watch(control: ControlPlane) {
    let mut watched = BTreeMap::<String, TopicScalingState>::new();
    loop {
        let seconds = control
            .settings()
            .scalable_topic_auto_scale_interval_seconds;
        control.sleep(Duration::from_secs(seconds.max(1))).await;
        let mut before = std::mem::take(&mut watched);
        if !control.is_leader() {
            control
                .host
                .report(BackgroundJobReport::Unscaled(BTreeMap::new()));
            continue;
        }
        // The metadata store reports its own failures.
        let paths = control.store.names(Table::Scalable.all()).await;
        let paths =
            paths.inspect_err(|error| tracing::debug!(?error, "scalable topics cannot be listed"));
        for path in paths.unwrap_or_default() {
            let mut topic = before.remove(&path).unwrap_or_default();
            let failure = match check(&control, &path, &mut topic.scaler).await {
                Ok(()) => None,
                Err(error) => Some(error.to_string()),
            };
            if let Some(error) = failure.as_ref().filter(|_| failure != topic.failure) {
                tracing::warn!(
                    topic = format!("topic://{path}"),
                    error,
                    "a scalable topic cannot be scaled or cleaned up"
                );
            }
            watched.insert(path, TopicScalingState { failure, ..topic });
        }
        let failure =
            |(path, it): (&String, &TopicScalingState)| Some((path.clone(), it.failure.clone()?));
        control.host.report(BackgroundJobReport::Unscaled(
            watched.iter().filter_map(failure).collect(),
        ));
    }
}

/// Checks one scalable topic: scales it if needed, and deletes expired subscriptions and unneeded
/// segments.
pub async fn check(control: &ControlPlane, path: &str, scaler: &mut TopicAutoScaler) -> Result<()> {
    // Skip a metadata key that is not a valid topic name, which the engine reports. Also skip a
    // topic that has been deleted in the meantime.
    let Ok(name) = TopicName::parse(path) else {
        return Ok(());
    };
    let Some(stored) = StoredScalableTopic::find(control, &name).await? else {
        return Ok(());
    };
    let usages = usages(control, &stored).await?;
    let scaled = scale(control, &stored, &usages, scaler).await;
    // Clean up even if scaling failed: a topic with too many segments to be split needs the cleanup
    // most.
    expire(control, &stored, &usages).await?;
    if !expendable(control, &stored, &usages).is_empty() {
        error::ignore_rejection(retire(control, &name).await)?;
    }
    scaled
}

async fn usages(
    control: &ControlPlane,
    stored: &StoredScalableTopic,
) -> Result<TopicSegmentUsageMap> {
    let (topics, mut usages) = (stored.topics(), TopicSegmentUsageMap::new());
    let answers = control
        .cores
        .ask_topics(&topics, || TopicRequest::Usage)
        .await?;
    for (segment, (name, answer)) in stored.record.segments().iter().zip(answers) {
        match answer {
            AdminResponse::Usage(usage) => usages.insert(segment.id, usage),
            AdminResponse::NoTopic => continue,
            other => return Err(error::from_topic_answer(name, "", other)),
        };
    }
    Ok(usages)
}

async fn group_sizes(
    control: &ControlPlane,
    name: &TopicName,
) -> Result<LargestConsumerGroupSizes> {
    let routing = &control.cores.routing;
    let core = routing.coordinator(name.shard(routing.shards()));
    match control
        .cores
        .ask_core(core, AdminRequest::GroupSizes(name.clone()))
        .await?
    {
        AdminResponse::GroupSizes(sizes) => Ok(sizes),
        other => Err(error::unexpected(&other)),
    }
}

async fn scale(
    control: &ControlPlane,
    stored: &StoredScalableTopic,
    usages: &TopicSegmentUsageMap,
    scaler: &mut TopicAutoScaler,
) -> Result<()> {
    let (name, record, now_ms) = (&stored.name, &stored.record, control.wall_ms());
    let (policy, active) = (policy::applied(control, stored).await?, record.active());
    let traffic = |segment: &&TopicSegment| {
        (
            segment.id,
            usages
                .get(&segment.id)
                .map(|it| it.traffic)
                .unwrap_or_default(),
        )
    };
    scaler.sample(&policy, active.iter().map(traffic), now_ms);
    // After a restore from backup, the stored segment layout may be older than the message log and
    // list a terminated segment as active. A terminated segment accepts no messages, and needs a
    // successor.
    let stuck = active
        .iter()
        .find(|it| usages.get(&it.id).is_some_and(|it| it.is_terminated));
    let wanted = match stuck {
        Some(segment) => Some(LayoutChange::Rebucket(segment.id, segment.buckets)),
        None => {
            policy.check().map_err(|why| error::precondition(&why))?;
            scaler.propose(record, &policy, group_sizes(control, name).await?, now_ms)
        }
    };
    let Some(wanted) = wanted else {
        return Ok(());
    };
    match change(control, name, Some(record.epoch()), wanted).await {
        // An operator changed the segment layout first, or a split or merge in progress has already
        // sealed the segment.
        Err(error)
            if error.kind() == ControlPlaneErrorKind::Refused(AdminRejectionReason::Conflict) => {}
        outcome => {
            outcome?;
            scaler.begin(
                record.next_id()
                    ..StoredScalableTopic::load(control, name)
                        .await?
                        .record
                        .next_id(),
                control.wall_ms(),
            );
        }
    }
    Ok(())
}

/// Deletes the subscriptions that have expired on every segment.
async fn expire(
    control: &ControlPlane,
    stored: &StoredScalableTopic,
    usages: &TopicSegmentUsageMap,
) -> Result<()> {
    let each = usages.values().map(|it| BTreeSet::from_iter(&it.expired));
    for name in each.reduce(|all, more| &all & &more).unwrap_or_default() {
        tracing::info!(
            topic = stored.name.scalable(),
            subscription = name,
            "the subscription had no consumer for its expiration time, so it is deleted"
        );
        error::ignore_rejection(
            super::subscriptions::unsubscribe(control, &stored.name, name).await,
        )?;
    }
    Ok(())
}

/// Returns a scalable topic's sealed segments that are no longer needed. A segment is kept for one
/// auto-scaling check interval after sealing, for clients that still saw it as active.
fn expendable(
    control: &ControlPlane,
    stored: &StoredScalableTopic,
    usages: &TopicSegmentUsageMap,
) -> Vec<u64> {
    let interval_ms = control
        .settings()
        .scalable_topic_auto_scale_interval_seconds
        .saturating_mul(1000);
    let sealed_before = control.wall_ms().saturating_sub(interval_ms);
    stored.record.expendable(|segment| {
        segment.sealed.is_some_and(|at| at.ms <= sealed_before)
            && usages.get(&segment.id).is_none_or(|it| !it.is_needed)
    })
}

/// Deletes a scalable topic's unneeded sealed segments. They are selected again under the metadata
/// lock, so that a concurrent seek cannot move to a segment that is about to be deleted.
async fn retire(control: &ControlPlane, name: &TopicName) -> Result<()> {
    let turn = ScopedMetadataLock::of_topic(control, name).await?;
    let stored = StoredScalableTopic::load(control, name).await?;
    let ids = expendable(control, &stored, &usages(control, &stored).await?);
    let segments = ids.into_iter().filter_map(|id| stored.record.segment(id));
    let segments = Vec::from_iter(segments.map(|it| (it.id, stored.record.topic_of(name, it))));
    if !segments.is_empty() {
        let topic = name.clone();
        turn.run(MultiStepAdminOperation::Scalable(
            ScalableTopicOperation::Retire { topic, segments },
        ))
        .await?;
    }
    Ok(())
}
