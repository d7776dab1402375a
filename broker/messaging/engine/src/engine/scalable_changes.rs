//! Propagates changes of a scalable topic's metadata to its segments, its consumer groups and the
//! sessions that watch its layout.

use std::sync::Arc;

use bytes::Bytes;

use crate::Engine;
use crate::metadata::scalable::{ScalableTopicMetadataKeyKind, parse_key};
use crate::name::TopicName;
use crate::session::scalable_lists;
use crate::shard::PolicyChangeScope;

impl Engine {
    /// Handles a changed metadata key. Returns `true` if the key belongs to a scalable topic, and
    /// so needs no further handling.
    pub(crate) fn scalable_changed(&mut self, key: &str, value: Option<&Bytes>) -> bool {
        let Some((path, item)) = parse_key(key) else {
            return false;
        };
        let Ok(name) = TopicName::parse(&format!("persistent://{path}")) else {
            tracing::error!(
                key,
                "a key of the metadata store names no topic: it is ignored"
            );
            return true;
        };
        let cx = &mut self.cx;
        let record =
            |cx: &crate::EngineContext| Some(Arc::clone(cx.metadata.scalable_at(path)?.record));
        let before = record(cx);
        cx.metadata.apply(key, value, &cx.settings.cluster_name);
        let after = record(cx);
        match (&before, &after) {
            (None, Some(topic)) | (Some(topic), None) => {
                scalable_lists::topic_changed(&mut self.sessions, cx, &name, topic, after.is_some())
            }
            _ => {}
        }
        // Sessions that watch a deleted topic are not sent a new layout.
        let Some(after) = after else {
            return true;
        };
        if let ScalableTopicMetadataKeyKind::Drained(id, subscription) = item {
            if let Some(segment) = after.segment(id) {
                self.host.invalidate(
                    cx,
                    &PolicyChangeScope::topic(after.topic_of(&name, segment).as_str()),
                );
            }
            self.groups.drained_changed(name.as_str(), subscription);
            return true;
        }
        self.host
            .invalidate(cx, &PolicyChangeScope::topic(name.as_str()));
        let subscription = match item {
            ScalableTopicMetadataKeyKind::Subscription(name) => Some(name),
            _ => None,
        };
        self.host.resume_openings(cx, &name, subscription);
        if before.is_none_or(|before| before.epoch() != after.epoch()) {
            self.sessions.layout_changed(cx, name.as_str());
            self.groups.layout_changed(name.as_str());
        }
        true
    }
}
