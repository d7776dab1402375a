//! The durable state of replicated subscriptions: JSON in properties of the topic, charged to its tenant.

use serde::Serialize;
use serde::de::DeserializeOwned;
use vela_base::invariant::broken;
use vela_limiter::{Account, Charge, Kind, Owner};
use vela_log::replicators::{UNSETTLED_PROPERTY, position_value};
use vela_log::{CursorId, Position, TopicState};

use crate::commit::CommitLog;
use crate::cost;
use crate::topic::Topic;

const PREFIX: &str = "replicated/";
pub(super) const TOPIC: &str = "replicated/topic";
pub(super) const SNAPSHOTS: &str = "replicated/snapshot/";
pub(super) const MEMBERS: &str = "replicated/cursor/";
pub(super) const TOMBSTONES: &str = "replicated/deleted/";
pub(super) const INTERRUPTED: &str = "replicated/interrupted/";
pub(super) const PAGES: &str = "replicated/origins/";

pub(super) fn page_key(first: Position) -> String {
    format!("{PAGES}{first}")
}

pub(super) fn member_key(cursor: CursorId) -> String {
    format!("{MEMBERS}{cursor}")
}

pub(super) fn snapshot_key(local: Position) -> String {
    format!("{SNAPSHOTS}{local}")
}

fn keys<'a>(state: &'a TopicState, prefix: &'a str) -> impl Iterator<Item = &'a String> {
    let from = state.properties.range(prefix.to_owned()..);
    from.map(|(key, _)| key)
        .take_while(move |key| key.starts_with(prefix))
}

pub(super) fn is_used(state: &TopicState) -> bool {
    !state.properties.is_empty() && keys(state, PREFIX).next().is_some()
}

pub(super) fn get<T: DeserializeOwned>(state: &TopicState, key: &str) -> Option<T> {
    serde_json::from_slice(state.properties.get(key)?)
        .inspect_err(|error| {
            tracing::error!(topic = %state.name, key, %error, "stored state of replicated subscriptions is unreadable, and ignored");
        })
        .ok()
}

pub(super) fn all<T: DeserializeOwned>(state: &TopicState, prefix: &str) -> Vec<T> {
    keys(state, prefix)
        .filter_map(|key| get(state, key))
        .collect()
}

/// Returns the memory of a stored value in bytes, counted twice because it is held both as text and
/// parsed.
fn bytes(state: &TopicState, key: &str) -> u64 {
    let value = state.properties.get(key);
    value.map_or(0, |value| 2 * cost::pair(key, value.len()))
}

pub(super) struct ReplicatedSubsStore(Charge);

impl ReplicatedSubsStore {
    pub(super) fn new(topic: &Topic, account: &Account) -> Self {
        let stored = keys(&topic.state, PREFIX).map(|key| bytes(&topic.state, key));
        let owner = Owner::tenant(topic.name.tenant());
        ReplicatedSubsStore(account.charge(Kind::Acknowledgments, owner, stored.sum()))
    }

    pub(super) fn may_grow(&self, account: &Account) -> bool {
        account.has_room(Kind::Acknowledgments, self.0.owner(), 1)
    }

    /// Stores a value as JSON in a topic property. Writes nothing if the value is unchanged.
    pub(super) fn put(
        &mut self,
        topic: &mut Topic,
        commits: &mut CommitLog,
        key: &str,
        value: &impl Serialize,
    ) {
        match serde_json::to_vec(value) {
            Ok(value) => self.set(topic, commits, key, &value),
            Err(error) => {
                broken!("{key} of {} cannot be stored: {error}", topic.name);
            }
        }
    }

    pub(super) fn remove(&mut self, topic: &mut Topic, commits: &mut CommitLog, key: &str) {
        self.set(topic, commits, key, &[]);
    }

    pub(super) fn set_unsettled(
        &mut self,
        topic: &mut Topic,
        commits: &mut CommitLog,
        after: Option<Position>,
    ) {
        self.set(
            topic,
            commits,
            UNSETTLED_PROPERTY,
            &after.map(position_value).unwrap_or_default(),
        );
    }

    fn set(&mut self, topic: &mut Topic, commits: &mut CommitLog, key: &str, value: &[u8]) {
        if topic
            .state
            .properties
            .get(key)
            .map(Vec::as_slice)
            .unwrap_or_default()
            != value
        {
            let others = self.0.bytes().saturating_sub(bytes(&topic.state, key));
            let state = topic.state.change(&mut commits.checkpoint);
            commits.set_property(state, key, value);
            self.0.set(others + bytes(state, key));
        }
    }
}
