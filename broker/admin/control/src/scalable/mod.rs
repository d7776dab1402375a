//! Scalable topics: their creation, layout and deletion. The engine has their model.

pub mod controller;
mod heritage;
mod migration;
pub mod policy;
mod steps;
pub mod subscriptions;

pub use self::migration::migrate;
pub(crate) use self::steps::ScalableCall;

use crate::deletion::{When, check_clients};
use crate::geo::lists;
use crate::host::Versioned;
use crate::intents::{Intent, Turn};
use crate::names::{self, NameKind};
use crate::topics::is_full;
use crate::{Control, ControlError, Result, error};
use vela_base::format::Feature;
use vela_engine::admin::Definition;
use vela_engine::metadata::scalable::{record_key, subscription_key};
use vela_engine::name::{Domain, TopicName};
use vela_engine::scalable::{Change, MAX_PATH, Obstacle, Refused, ScalableTopic, name_refusal};
use vela_engine::{TOO_MANY, cost};
use vela_limiter::{Kind, Owner};
use vela_metadata::Table;

/// A scalable topic as it is stored.
pub struct StoredTopic {
    /// The persistent name with its path.
    pub name: TopicName,
    /// Its layout and properties.
    pub record: ScalableTopic,
    version: u64,
}

impl StoredTopic {
    /// The scalable topic with the base name of a topic, if there is one.
    pub async fn find(control: &Control, topic: &TopicName) -> Result<Option<Self>> {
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

    /// The scalable topic of exactly this name, which must exist.
    pub async fn load(control: &Control, name: &TopicName) -> Result<Self> {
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

    /// The topics that hold its messages, by the ids of their segments.
    pub fn topics(&self) -> Vec<TopicName> {
        self.record.topics(&self.name)
    }

    /// Replaces the record. The caller holds the lock of changes.
    async fn replace(&self, control: &Control, record: &ScalableTopic) -> Result<()> {
        let stored = control
            .store
            .put(record_key(&self.name), record.write(), Some(self.version));
        let changed = || error::unavailable("The topic was changed meanwhile");
        stored.await?.then_some(()).ok_or_else(changed)
    }
}

async fn stored_record(control: &Control, name: &TopicName) -> Result<Option<Versioned>> {
    // The store refuses to look for a key that is too long.
    match name.domain() == Domain::Persistent && name.path().len() <= MAX_PATH {
        true => Ok(control.store.get(record_key(name)).await?),
        false => Ok(None),
    }
}

/// Whether a scalable topic has the base name of a topic.
pub async fn is_taken(control: &Control, name: &TopicName) -> Result<bool> {
    Ok(stored_record(control, name).await?.is_some())
}

/// The refusal of a call on an ordinary topic whose name a scalable one has.
pub(crate) fn taken(name: &TopicName) -> ControlError {
    let (name, path) = (name.scalable(), name.path());
    error::conflict(&format!(
        "{name} is a scalable topic; use /admin/v2/scalable/{path}"
    ))
}

/// Refuses such a call.
pub async fn refuse_taken(control: &Control, name: &TopicName) -> Result<()> {
    match is_taken(control, name).await? {
        true => Err(taken(name)),
        false => Ok(()),
    }
}

/// Refuses what scalable topics cannot do, if there is one `within`: empty, or `tenant/namespace/`.
pub(crate) async fn refuse_within(control: &Control, within: &str, what: &str) -> Result<()> {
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

/// Refuses a name that cannot become a scalable topic.
async fn check_new(control: &Control, name: &TopicName) -> Result<()> {
    if let Some(text) = name_refusal(name) {
        return Err(error::precondition(&text));
    }
    let namespace = control.store.namespace_of(name).await?;
    let is_replicated = !lists::targets_of_namespace(control, &namespace).is_empty()
        || !lists::targets_of_topic(control, name).await?.is_empty();
    let obstacle = if let Err(too_old) = control.format().require(Feature::ScalableTopics) {
        Obstacle::Upgrade(too_old)
    } else if is_replicated {
        Obstacle::Replication
    } else if crate::migration::is_wanted(control, name.namespace(), &namespace).await? {
        Obstacle::Migration
    } else {
        return Ok(());
    };
    Err(error::precondition(&obstacle.text(name)))
}

/// Refuses a layout that no frame holds, or whose `added` segments do not fit into memory with their cursors.
async fn admit(
    control: &Control,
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
    // Twice, for the copy in a checkpoint and for what the estimates leave out.
    let admitted = control.account.admit(
        Kind::Topics,
        Owner::tenant(name.tenant()),
        2 * each * added as u64,
    );
    admitted.map_err(|cause| error::unavailable(&cause.to_string()))
}

fn bucket_budget(control: &Control) -> u32 {
    u32::try_from(control.settings().scalable_topic_entry_bucket_budget).unwrap_or(u32::MAX)
}

/// Creates a scalable topic with so many segments.
pub async fn create(
    control: &Control,
    name: &TopicName,
    segments: u32,
    properties: Vec<(String, String)>,
) -> Result<()> {
    let _turn = Turn::of_topic(control, name).await?;
    if name.partition() < 0 && is_taken(control, name).await? {
        return Err(error::exists());
    }
    check_new(control, name).await?;
    match names::resolve(control, name).await? {
        NameKind::Absent => {}
        NameKind::Scalable => return Err(error::exists()),
        NameKind::Plain | NameKind::Partitioned(_) => {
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
    // The first client of a segment creates it, so this is the only step.
    let is_created = names::define(control, name, Definition::Scalable(record.write())).await?;
    is_created.then_some(()).ok_or_else(error::exists)
}

/// Deletes a scalable topic; with `force` even if it has clients.
pub async fn delete(control: &Control, name: &TopicName, force: bool) -> Result<()> {
    let turn = Turn::of_topic(control, name).await?;
    let (topic, when) = (name.clone(), When::of(force));
    // With force even an unreadable record goes.
    if !matches!(when, When::Always) || topic.partition() >= 0 || !is_taken(control, &topic).await?
    {
        // A call that is refused should not close the topic, not even for a moment.
        check_clients(
            control,
            &StoredTopic::load(control, &topic).await?.topics(),
            when,
        )
        .await?;
    }
    turn.run(Intent::Scalable(ScalableCall::Delete { topic, when }))
        .await
}

fn refusal(name: &TopicName, refused: &Refused) -> ControlError {
    let text = format!(
        "The layout of {} was not changed: {refused}",
        name.scalable()
    );
    match refused {
        Refused::NoSegment(_) => error::not_found(&text),
        _ => error::precondition(&text),
    }
}

/// Changes the layout of a topic. The controller names an `epoch`: it is a conflict if the layout has another.
pub async fn change(
    control: &Control,
    name: &TopicName,
    epoch: Option<u64>,
    change: Change,
) -> Result<()> {
    let turn = Turn::of_topic(control, name).await?;
    let StoredTopic { record, .. } = StoredTopic::load(control, name).await?;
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
    turn.run(Intent::Scalable(ScalableCall::Change {
        topic,
        epoch,
        change,
    }))
    .await
}
