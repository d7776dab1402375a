//! Topic properties that are set through the admin API.

use std::collections::BTreeMap;

use vela_log::TopicState;
use vela_log::attributes::TopicAttribute;

use crate::admin::{AdminResponder, AdminResponse};
use crate::base::cost;
use crate::commit::CommitLog;
use crate::topic::footprint::MemoryUsageByKind;
use crate::topic::{Topic, TopicContext};

/// Maximum total bytes of a topic's property keys and values; equal to what one request can carry.
const PROPERTIES_MAX: usize = 1 << 20;

/// Returns the user-defined properties of a topic.
pub(super) fn of(state: &TopicState) -> BTreeMap<String, String> {
    state.attributes.topic().properties.clone()
}

/// Returns the memory of the topic's user-defined properties, in bytes.
pub(crate) fn bytes(state: &TopicState) -> u64 {
    memory(&state.attributes.topic().properties)
}

fn memory(all: &BTreeMap<String, String>) -> u64 {
    all.iter()
        .map(|(key, value)| cost::pair(key, value.len()))
        .sum()
}

/// Sets and removes user-defined topic properties, unless their total size would exceed
/// [`PROPERTIES_MAX`].
pub(super) fn set(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    responder: AdminResponder,
    changes: &[(String, Option<String>)],
) {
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
    let size = |state: &TopicState| {
        let value = state.attributes.topic().properties.get(key);
        MemoryUsageByKind::properties(value.map_or(0, |value| cost::pair(key, value.len())))
    };
    let before = size(&topic.state);
    let property = (key.to_owned(), value.map(str::to_owned));
    put(topic, commits, TopicAttribute::Property(property));
    topic.footprint.replace(before, size(&topic.state));
}

/// Changes an attribute of the topic. Only a persistent topic logs it.
pub(crate) fn put(topic: &mut Topic, commits: &mut CommitLog, attribute: TopicAttribute) {
    match topic.is_persistent() {
        true => topic.state.set(commits, attribute),
        false => (topic.state.change(&mut commits.checkpoint)).set(attribute.into()),
    }
}
