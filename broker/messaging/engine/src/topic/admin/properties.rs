//! Topic properties that are set through the admin API.

use std::collections::BTreeMap;

use vela_log::TopicState;

use crate::admin::{AdminResponder, AdminResponse};
use crate::commit::CommitLog;
use crate::cost;
use crate::topic::footprint::MemoryUsageByKind;
use crate::topic::{Topic, TopicContext};

/// Key prefix of user-defined topic properties in the log, which separates them from the broker's
/// internal properties.
const PROPERTY: &str = "property/";
/// Maximum total bytes of a topic's property keys and values; equal to what one request can carry.
const PROPERTIES_MAX: usize = 1 << 20;

/// Returns the user-defined properties of a topic.
pub(super) fn of(state: &TopicState) -> BTreeMap<String, String> {
    let own = state.properties.iter().filter_map(|(key, value)| {
        let (key, value) = (key.strip_prefix(PROPERTY)?, value.strip_prefix(b"=")?);
        Some((key.to_owned(), String::from_utf8_lossy(value).into_owned()))
    });
    own.collect()
}

/// Returns the memory of the topic's user-defined properties, in bytes.
pub(crate) fn bytes(state: &TopicState) -> u64 {
    let own = state
        .properties
        .iter()
        .filter(|(key, _)| key.starts_with(PROPERTY));
    own.map(|(key, value)| cost::pair(key, value.len())).sum()
}

/// Sets and removes user-defined topic properties, unless their total size would exceed
/// [`PROPERTIES_MAX`].
pub(super) fn set(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    changes: &[(String, Option<String>)],
) {
    let memory = |all: &BTreeMap<String, String>| -> u64 {
        all.iter()
            .map(|(key, value)| cost::pair(key, value.len()))
            .sum()
    };
    let mut after = of(&topic.state);
    let before = memory(&after);
    for (key, value) in changes {
        match value {
            Some(value) => after.insert(key.clone(), value.clone()),
            None => after.remove(key),
        };
    }
    let growth = memory(&after).saturating_sub(before);
    let after: usize = after
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .sum();
    if after > PROPERTIES_MAX && changes.iter().any(|(_, value)| value.is_some()) {
        let text = format!(
            "topic {} would have {after} bytes of properties; the limit is {PROPERTIES_MAX}",
            topic.name
        );
        return cx.engine.answer(responder, AdminResponse::TooLarge(text));
    }
    if growth > 0
        && let Err(cause) =
            MemoryUsageByKind::properties(growth).admit(&cx.engine.account, &topic.name)
    {
        return cx
            .engine
            .answer(responder, AdminResponse::Crowded(cause.to_string()));
    }
    for (key, value) in changes {
        store(topic, cx.commits, key, value.as_deref());
    }
    topic.answer_after_commit(cx, responder, AdminResponse::Done);
}

/// Sets one property, or removes it.
pub(crate) fn store(topic: &mut Topic, commits: &mut CommitLog, key: &str, value: Option<&str>) {
    // In the log an empty value means removal. Values get a leading `=`, so that an empty one can be stored.
    let (key, value) = (
        format!("{PROPERTY}{key}"),
        value.map(|value| format!("={value}")).unwrap_or_default(),
    );
    let size = |state: &TopicState| {
        let value = state.properties.get(&key);
        MemoryUsageByKind::properties(value.map_or(0, |value| cost::pair(&key, value.len())))
    };
    let before = size(&topic.state);
    put(topic, commits, &key, value.as_bytes());
    topic.footprint.replace(before, size(&topic.state));
}

/// Sets a property of the topic's state under its full key. Only a persistent topic logs it.
pub(crate) fn put(topic: &mut Topic, commits: &mut CommitLog, key: &str, value: &[u8]) {
    let is_persistent = topic.is_persistent();
    let state = topic.state.change(&mut commits.checkpoint);
    match is_persistent {
        true => commits.set_property(state, key, value),
        false => state.set_property(key, value),
    }
}
