//! The durable state of replicated subscriptions: attributes of the topic, charged to its tenant.

use serde::Serialize;
use serde::de::DeserializeOwned;
use vela_limiter::{Account, Charge, Kind, Owner};
use vela_log::attributes::{Attribute, Document, SubscriptionAttribute, TopicAttribute};
use vela_log::{CursorId, Position, TopicState};

use crate::base::cost;
use crate::commit::CommitLog;
use crate::topic::Topic;
use crate::topic::replication::documents;

/// Names one document.
#[derive(Copy, Clone)]
pub(super) enum Key<'a> {
    Topic,
    Member(CursorId),
    Snapshot(Position),
    Tombstone(&'a str),
    Interrupted(u32),
    Page(Position),
}

impl Key<'_> {
    fn find(self, state: &TopicState) -> Option<&Document> {
        let topic = state.attributes.topic();
        match self {
            Self::Topic => topic.replicated.as_ref(),
            Self::Member(cursor) => state.attributes.subscription(cursor).replicated.as_ref(),
            Self::Snapshot(at) => topic.snapshots.get(&at),
            Self::Tombstone(name) => topic.tombstones.get(name),
            Self::Interrupted(id) => topic.interrupted.get(&id),
            Self::Page(at) => topic.origins.get(&at),
        }
    }

    fn with(self, document: Option<Document>) -> Attribute {
        match self {
            Self::Topic => TopicAttribute::Replicated(document).into(),
            Self::Member(cursor) => (cursor, SubscriptionAttribute::Replicated(document)).into(),
            Self::Snapshot(at) => TopicAttribute::Snapshot((at, document)).into(),
            Self::Tombstone(name) => TopicAttribute::Tombstone((name.into(), document)).into(),
            Self::Interrupted(id) => TopicAttribute::Interrupted((id, document)).into(),
            Self::Page(at) => TopicAttribute::Origins((at, document)).into(),
        }
    }
}

pub(super) fn members(state: &TopicState) -> impl Iterator<Item = &Document> {
    (state.attributes.subscriptions()).filter_map(|it| it.1.replicated.as_ref())
}

fn all(state: &TopicState) -> impl Iterator<Item = &Document> {
    let topic = state.attributes.topic();
    (topic.replicated.iter().chain(members(state)))
        .chain(topic.snapshots.values().chain(topic.origins.values()))
        .chain(topic.tombstones.values().chain(topic.interrupted.values()))
}

pub(super) fn is_used(state: &TopicState) -> bool {
    state.attributes.topic().unsettled.is_some() || all(state).next().is_some()
}

pub(super) fn get<T: DeserializeOwned>(state: &TopicState, key: Key<'_>) -> Option<T> {
    documents::read(key.find(state)?)
}

pub(super) fn read_all<'a, T: DeserializeOwned>(all: impl Iterator<Item = &'a Document>) -> Vec<T> {
    all.filter_map(documents::read).collect()
}

/// Returns the memory of a stored document in bytes, counted twice because it is held both as text
/// and parsed.
fn bytes(document: &Document) -> u64 {
    2 * cost::pair("", document.as_bytes().len())
}

pub(super) struct ReplicatedSubsStore(Charge);

impl ReplicatedSubsStore {
    pub(super) fn new(topic: &Topic, account: &Account) -> Self {
        let stored = all(&topic.state).map(bytes);
        let owner = Owner::tenant(topic.name.tenant());
        ReplicatedSubsStore(account.charge(Kind::Acknowledgments, owner, stored.sum()))
    }

    pub(super) fn may_grow(&self, account: &Account) -> bool {
        account.has_room(Kind::Acknowledgments, self.0.owner(), 1)
    }

    /// Stores a value. Writes nothing if it is unchanged.
    pub(super) fn put(
        &mut self,
        topic: &mut Topic,
        commits: &mut CommitLog,
        key: Key<'_>,
        value: &impl Serialize,
    ) {
        if let Some(document) = documents::write(value) {
            self.set(topic, commits, key, Some(document));
        }
    }

    pub(super) fn remove(&mut self, topic: &mut Topic, commits: &mut CommitLog, key: Key<'_>) {
        self.set(topic, commits, key, None);
    }

    /// Updates the charge after documents have been deleted with their subscriptions.
    pub(super) fn recount(&mut self, state: &TopicState) {
        self.0.set(all(state).map(bytes).sum());
    }

    fn set(
        &mut self,
        topic: &mut Topic,
        commits: &mut CommitLog,
        key: Key<'_>,
        document: Option<Document>,
    ) {
        let size = |state: &TopicState| key.find(state).map_or(0, bytes);
        let others = self.0.bytes().saturating_sub(size(&topic.state));
        topic.state.set(commits, key.with(document));
        self.0.set(others + size(&topic.state));
    }
}
