//! Periodically checks each scalable topic: splits or merges segments, and deletes expired segments
//! and subscriptions. In a cluster, only the leader does this. The controller's only state is
//! traffic samples, so a new leader simply starts over.

use super::change;
use crate::intents::{Intent, Turn};
use crate::jobs::JobReport;
use crate::scalable::{ScalableCall, StoredTopic, policy};
use crate::{Control, ErrorKind, Refusal, Result, error};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use vela_engine::admin::{Answer, Request, SegmentUsage, TopicRequest};
use vela_engine::name::TopicName;
use vela_engine::scalable::scaling::{GroupSizes, Scaler};
use vela_engine::scalable::{Change, Segment};
use vela_metadata::Table;

/// The controller's state for one scalable topic, kept between checks.
#[derive(Default)]
struct Watched {
    scaler: Scaler,
    /// The error of the last check, if it failed. Logged only when it changes.
    failure: Option<String>,
}

/// The usage of each existing segment, by segment id.
type Usages = BTreeMap<u64, SegmentUsage>;

/// Runs the scaling controller until the broker stops.
pub(crate) async fn watch(control: Control) {
    let mut watched = BTreeMap::<String, Watched>::new();
    loop {
        let seconds = control
            .settings()
            .scalable_topic_auto_scale_interval_seconds;
        control.sleep(Duration::from_secs(seconds.max(1))).await;
        let mut before = std::mem::take(&mut watched);
        if !control.is_leader() {
            control.host.report(JobReport::Unscaled(BTreeMap::new()));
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
            watched.insert(path, Watched { failure, ..topic });
        }
        let failure = |(path, it): (&String, &Watched)| Some((path.clone(), it.failure.clone()?));
        control.host.report(JobReport::Unscaled(
            watched.iter().filter_map(failure).collect(),
        ));
    }
}

/// Checks one scalable topic: scales it if needed, and deletes expired subscriptions and unneeded
/// segments.
pub async fn check(control: &Control, path: &str, scaler: &mut Scaler) -> Result<()> {
    // Skip a key that is not a valid topic name, which the engine reports. Also skip a topic that
    // has been deleted in the meantime.
    let Ok(name) = TopicName::parse(path) else {
        return Ok(());
    };
    let Some(stored) = StoredTopic::find(control, &name).await? else {
        return Ok(());
    };
    let usages = usages(control, &stored).await?;
    let scaled = scale(control, &stored, &usages, scaler).await;
    // Clean up even if scaling failed: a topic with too many segments to be split needs the cleanup
    // most.
    expire(control, &stored, &usages).await?;
    if !expendable(control, &stored, &usages).is_empty() {
        error::unless_refused(retire(control, &name).await)?;
    }
    scaled
}

async fn usages(control: &Control, stored: &StoredTopic) -> Result<Usages> {
    let (topics, mut usages) = (stored.topics(), Usages::new());
    let answers = control
        .cores
        .ask_topics(&topics, || TopicRequest::Usage)
        .await?;
    for (segment, (name, answer)) in stored.record.segments().iter().zip(answers) {
        match answer {
            Answer::Usage(usage) => usages.insert(segment.id, usage),
            Answer::NoTopic => continue,
            other => return Err(error::of_answer(name, "", other)),
        };
    }
    Ok(usages)
}

async fn group_sizes(control: &Control, name: &TopicName) -> Result<GroupSizes> {
    let routing = &control.cores.routing;
    let core = routing.coordinator(name.shard(routing.shards()));
    match control
        .cores
        .ask_core(core, Request::GroupSizes(name.clone()))
        .await?
    {
        Answer::GroupSizes(sizes) => Ok(sizes),
        other => Err(error::unexpected(&other)),
    }
}

async fn scale(
    control: &Control,
    stored: &StoredTopic,
    usages: &Usages,
    scaler: &mut Scaler,
) -> Result<()> {
    let (name, record, now_ms) = (&stored.name, &stored.record, control.wall_ms());
    let (policy, active) = (policy::applied(control, stored).await?, record.active());
    let traffic = |segment: &&Segment| {
        (
            segment.id,
            usages
                .get(&segment.id)
                .map(|it| it.traffic)
                .unwrap_or_default(),
        )
    };
    scaler.sample(&policy, active.iter().map(traffic), now_ms);
    // After a restore, the stored layout may be older than the log and list a terminated segment as
    // active. Such a segment accepts no messages, and needs a successor.
    let stuck = active
        .iter()
        .find(|it| usages.get(&it.id).is_some_and(|it| it.is_terminated));
    let wanted = match stuck {
        Some(segment) => Some(Change::Rebucket(segment.id, segment.buckets)),
        None => {
            policy.check().map_err(|why| error::precondition(&why))?;
            scaler.propose(record, &policy, group_sizes(control, name).await?, now_ms)
        }
    };
    let Some(wanted) = wanted else {
        return Ok(());
    };
    match change(control, name, Some(record.epoch()), wanted).await {
        // An operator changed the layout first, or a change in progress has already sealed the
        // segment.
        Err(error) if error.kind() == ErrorKind::Refused(Refusal::Conflict) => {}
        outcome => {
            outcome?;
            scaler.begin(
                record.next_id()..StoredTopic::load(control, name).await?.record.next_id(),
                control.wall_ms(),
            );
        }
    }
    Ok(())
}

/// Deletes the subscriptions that have expired on every segment.
async fn expire(control: &Control, stored: &StoredTopic, usages: &Usages) -> Result<()> {
    let each = usages.values().map(|it| BTreeSet::from_iter(&it.expired));
    for name in each.reduce(|all, more| &all & &more).unwrap_or_default() {
        tracing::info!(
            topic = stored.name.scalable(),
            subscription = name,
            "the subscription had no consumer for its expiration time, so it is deleted"
        );
        error::unless_refused(
            super::subscriptions::unsubscribe(control, &stored.name, name).await,
        )?;
    }
    Ok(())
}

/// Returns the sealed segments that are no longer needed. A segment is kept for one check interval
/// after sealing, for clients that still saw it as active.
fn expendable(control: &Control, stored: &StoredTopic, usages: &Usages) -> Vec<u64> {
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

/// Deletes the unneeded sealed segments. They are selected again under the metadata lock, so that a
/// concurrent seek cannot move to a segment that is about to be deleted.
async fn retire(control: &Control, name: &TopicName) -> Result<()> {
    let turn = Turn::of_topic(control, name).await?;
    let stored = StoredTopic::load(control, name).await?;
    let ids = expendable(control, &stored, &usages(control, &stored).await?);
    let segments = ids.into_iter().filter_map(|id| stored.record.segment(id));
    let segments = Vec::from_iter(segments.map(|it| (it.id, stored.record.topic_of(name, it))));
    if !segments.is_empty() {
        let topic = name.clone();
        turn.run(Intent::Scalable(ScalableCall::Retire { topic, segments }))
            .await?;
    }
    Ok(())
}
