//! Creating and deleting scalable topics, and changing their layout. The data model is in the
//! engine crate.

pub mod controller;
mod heritage;
mod migration;
pub mod policy;
mod steps;
pub mod subscriptions;

pub use self::migration::migrate;
pub(crate) use self::steps::ScalableTopicOperation;

use crate::deletion::{TopicDeletionCondition, check_clients};
use crate::geo::lists;
use crate::host::VersionedBytes;
use crate::intents::{MultiStepAdminOperation, ScopedMetadataLock};
use crate::names::{self, TopicNameKind};
use crate::topics::is_full;
use crate::{ControlPlane, ControlPlaneError, Result, error};
use vela_engine::admin::TopicCreationSpec;
use vela_engine::metadata::scalable::{record_key, subscription_key};
use vela_engine::name::{TopicDomain, TopicName};
use vela_engine::scalable::{
    LayoutChange, MAX_PATH, ScalableTopic, ScalableTopicCreationBlockReason,
    SegmentLayoutChangeError, name_refusal,
};
use vela_engine::{TOO_MANY, cost};
use vela_limiter::{Kind, Owner};
use vela_metadata::Table;

/// The stored metadata of a scalable topic, with its name and version.
pub struct StoredScalableTopic {
    /// The topic's name in `persistent://` form.
    pub name: TopicName,
    /// The topic's segment layout and properties.
    pub record: ScalableTopic,
    version: u64,
}

impl StoredScalableTopic {
    /// Loads the scalable topic that has the same base name as `topic`, if there is one.
    pub async fn find(control: &ControlPlane, topic: &TopicName) -> Result<Option<Self>> {
        let Some(found) = stored_record(control, topic).await? else {
            return Ok(None);
        };
        let unreadable = |error| {
            error::internal(&format!(
                "The record of {} is unreadable: {error}",
                topic.scalable()
            ))
        };
        let name = TopicName::parse(&format!("persistent://{}", topic.path()));
        Ok(Some(Self {
            name: name.map_err(|error| error::precondition(&error.to_string()))?,
            record: ScalableTopic::read(&found.value).map_err(unreadable)?,
            version: found.version,
        }))
    }

    /// Loads the scalable topic with exactly this name. Fails if it does not exist.
    pub async fn load(control: &ControlPlane, name: &TopicName) -> Result<Self> {
        let found = Self::find(control, name)
            .await?
            .filter(|it| it.name == *name);
        let text = || {
            format!(
                "Scalable topic topic://{}/{} not found",
                name.namespace(),
                name.local()
            )
        };
        found.ok_or_else(|| error::not_found(&text()))
    }

    /// Returns the topics that back the segments, ordered by segment id.
    pub fn topics(&self) -> Vec<TopicName> {
        self.record.topics(&self.name)
    }

    /// Replaces the topic's stored metadata. The caller must hold the metadata lock.
    async fn replace(&self, control: &ControlPlane, record: &ScalableTopic) -> Result<()> {
        let stored = control
            .store
            .put(record_key(&self.name), record.write(), Some(self.version));
        let changed = || error::unavailable("The topic was changed meanwhile");
        stored.await?.then_some(()).ok_or_else(changed)
    }
}

async fn stored_record(control: &ControlPlane, name: &TopicName) -> Result<Option<VersionedBytes>> {
    // The metadata store rejects lookups of keys that are too long.
    match name.domain() == TopicDomain::Persistent && name.path().len() <= MAX_PATH {
        true => Ok(control.store.get(record_key(name)).await?),
        false => Ok(None),
    }
}

/// Returns whether a scalable topic uses the base name of `name`.
pub async fn is_taken(control: &ControlPlane, name: &TopicName) -> Result<bool> {
    Ok(stored_record(control, name).await?.is_some())
}

/// Returns the error for an ordinary topic operation on a name that belongs to a scalable topic.
pub(crate) fn taken(name: &TopicName) -> ControlPlaneError {
    let (name, path) = (name.scalable(), name.path());
    error::conflict(&format!(
        "{name} is a scalable topic; use /admin/v2/scalable/{path}"
    ))
}

/// Fails if `name` belongs to a scalable topic.
pub async fn refuse_taken(control: &ControlPlane, name: &TopicName) -> Result<()> {
    match is_taken(control, name).await? {
        true => Err(taken(name)),
        false => Ok(()),
    }
}

/// Rejects `what`, an operation that scalable topics do not support, if a scalable topic exists
/// under `within` (empty, or `tenant/namespace/`).
pub(crate) async fn refuse_within(control: &ControlPlane, within: &str, what: &str) -> Result<()> {
    match control
        .store
        .names(&Table::Scalable.key(within))
        .await?
        .first()
    {
        Some(rest) => Err(error::precondition(&format!(
            "Scalable topics cannot {what}, and topic://{within}{rest} is one"
        ))),
        None => Ok(()),
    }
}

/// Fails if a scalable topic cannot be created under `name`.
async fn check_new(control: &ControlPlane, name: &TopicName) -> Result<()> {
    if let Some(text) = name_refusal(name) {
        return Err(error::precondition(&text));
    }
    let namespace = control.store.namespace_of(name).await?;
    let is_replicated = !lists::targets_of_namespace(control, &namespace).is_empty()
        || !lists::targets_of_topic(control, name).await?.is_empty();
    let obstacle = if is_replicated {
        ScalableTopicCreationBlockReason::Replication
    } else if crate::migration::is_wanted(control, name.namespace(), &namespace).await? {
        ScalableTopicCreationBlockReason::Migration
    } else {
        return Ok(());
    };
    Err(error::precondition(&obstacle.text(name)))
}

/// Fails if the segment layout does not fit in one protocol frame, or if the `added` segments and
/// their cursors do not fit in memory.
async fn admit(
    control: &ControlPlane,
    name: &TopicName,
    record: &ScalableTopic,
    added: usize,
) -> Result<()> {
    let (bytes, most) = (
        record.frame_bytes(name),
        control.settings().max_message_size,
    );
    if bytes as u64 > most {
        return Err(error::precondition(&format!(
            "The layout of {} would take {bytes} bytes, maxMessageSize is {most}: raise it, or use fewer segments and buckets",
            name.scalable()
        )));
    }
    let subscriptions = control.store.list(subscription_key(name, "")).await?;
    let cursors = subscriptions
        .iter()
        .map(|(key, it)| cost::SUBSCRIPTION + 2 * (key.len() + it.value.len()) as u64);
    let each = cost::TOPIC + 2 * name.as_str().len() as u64 + cursors.sum::<u64>();
    // Double the memory estimate, to cover unaccounted overhead and the copy made for a checkpoint
    // of topic and cursor state.
    let admitted = control.account.admit(
        Kind::Topics,
        Owner::tenant(name.tenant()),
        2 * each * added as u64,
    );
    admitted.map_err(|cause| error::unavailable(&cause.to_string()))
}

fn bucket_budget(control: &ControlPlane) -> u32 {
    u32::try_from(control.settings().scalable_topic_entry_bucket_budget).unwrap_or(u32::MAX)
}

/// Creates a scalable topic with the given number of segments.
pub async fn create(
    control: &ControlPlane,
    name: &TopicName,
    segments: u32,
    properties: Vec<(String, String)>,
) -> Result<()> {
    let _turn = ScopedMetadataLock::of_topic(control, name).await?;
    if name.partition() < 0 && is_taken(control, name).await? {
        return Err(error::exists());
    }
    check_new(control, name).await?;
    match names::resolve(control, name).await? {
        TopicNameKind::Absent => {}
        TopicNameKind::Scalable => return Err(error::exists()),
        TopicNameKind::Plain | TopicNameKind::Partitioned(_) => {
            return Err(error::conflict(&format!(
                "The ordinary topic {name} has this name; POST /admin/v2/scalable/{}/migrate makes it a scalable one",
                name.path()
            )));
        }
    }
    if is_full(control, name, 1).await? {
        return Err(error::precondition(TOO_MANY));
    }
    let mut record = ScalableTopic::new(segments, bucket_budget(control), control.wall_ms());
    record.properties = properties.into_iter().collect();
    admit(control, name, &record, record.segments().len()).await?;
    // Each segment is created by its first client, so storing the topic's metadata is the only
    // step.
    let is_created =
        names::define(control, name, TopicCreationSpec::Scalable(record.write())).await?;
    is_created.then_some(()).ok_or_else(error::exists)
}

/// Deletes a scalable topic. With `force`, deletes it even if it has clients.
pub async fn delete(control: &ControlPlane, name: &TopicName, force: bool) -> Result<()> {
    let turn = ScopedMetadataLock::of_topic(control, name).await?;
    let (topic, when) = (name.clone(), TopicDeletionCondition::of(force));
    // A forced deletion skips loading the topic's metadata, so that even a topic with unreadable
    // metadata can be deleted.
    if !matches!(when, TopicDeletionCondition::Always)
        || topic.partition() >= 0
        || !is_taken(control, &topic).await?
    {
        // Check first: a rejected deletion should not close the topic to clients, even briefly.
        check_clients(
            control,
            &StoredScalableTopic::load(control, &topic).await?.topics(),
            when,
        )
        .await?;
    }
    turn.run(MultiStepAdminOperation::Scalable(
        ScalableTopicOperation::Delete { topic, when },
    ))
    .await
}

fn refusal(name: &TopicName, refused: &SegmentLayoutChangeError) -> ControlPlaneError {
    let text = format!(
        "The layout of {} was not changed: {refused}",
        name.scalable()
    );
    match refused {
        SegmentLayoutChangeError::NoSegment(_) => error::not_found(&text),
        _ => error::precondition(&text),
    }
}

/// Splits or merges segments of a scalable topic. If `epoch` is given, as the scaling controller
/// does, fails with a conflict unless the segment layout still has that epoch.
pub async fn change(
    control: &ControlPlane,
    name: &TopicName,
    epoch: Option<u64>,
    change: LayoutChange,
) -> Result<()> {
    let turn = ScopedMetadataLock::of_topic(control, name).await?;
    let StoredScalableTopic { record, .. } = StoredScalableTopic::load(control, name).await?;
    if epoch.is_some_and(|epoch| epoch != record.epoch()) {
        return Err(error::concurrent_modification());
    }
    let next = record
        .changed(change, control.wall_ms())
        .map_err(|it| refusal(name, &it))?;
    admit(
        control,
        name,
        &next,
        next.segments().len() - record.segments().len(),
    )
    .await?;
    let parents = change
        .parents()
        .into_iter()
        .filter_map(|id| record.segment(id));
    let parents = Vec::from_iter(parents.map(|it| record.topic_of(name, it)));
    heritage::check(control, &parents, epoch.is_some()).await?;
    let (topic, epoch) = (name.clone(), record.epoch());
    turn.run(MultiStepAdminOperation::Scalable(
        ScalableTopicOperation::Change {
            topic,
            epoch,
            change,
        },
    ))
    .await
}
