//! WATCH_SCALABLE_TOPICS: the scalable topics of a namespace, for consumers that read all of them.

use std::collections::BTreeMap;
use std::sync::Arc;

use vela_limiter::Charge;
use vela_proto::command_watch_scalable_topics_update::Event;
use vela_proto::{self as proto, BaseCommand, ServerError, base_command::Type};

use super::authorization::permits;
use super::rechecks::{self, ClientChosenId};
use super::{ClientRequestRejection, PerCoreSessions, Session, layouts};
use crate::access::authorization::{Operation, ProtectedResource};
use crate::context::EngineContext;
use crate::layout::scalable::ScalableTopic;
use crate::name::TopicName;
use crate::{base::cost, wire::reply};

/// Maximum number of unsent changes for a watcher whose client does not read. Beyond this the
/// connection is closed, and the client gets the full list when it reconnects.
const MAX_UNSENT: usize = 1024;

/// A connection's watch on the scalable topics of a namespace.
#[derive(Debug)]
pub(super) struct ScalableTopicsWatch {
    pub(super) namespace: String,
    /// The properties that a scalable topic must have to be reported by this watch.
    filters: Vec<(String, String)>,
    /// The topics that were created (true) or deleted since the last update.
    unsent: Vec<(Arc<str>, bool)>,
    /// Whether the watch reports nothing, because it waits for its permission; see [`suspend`].
    pub(super) is_suspended: bool,
    charge: Charge,
}

impl ScalableTopicsWatch {
    fn selects(&self, topic: &ScalableTopic) -> bool {
        let has = |(key, value): &(String, String)| topic.properties.get(key) == Some(value);
        !self.is_suspended && self.filters.iter().all(has)
    }

    fn bytes(&self) -> u64 {
        let unsent = self
            .unsent
            .iter()
            .map(|(name, _)| cost::ITEM + name.len() as u64);
        cost::FOLLOWER
            + 2 * self.namespace.len() as u64
            + cost::pairs(&self.filters)
            + unsent.sum::<u64>()
    }
}

fn update(watch_id: u64, event: Event) -> BaseCommand {
    BaseCommand {
        watch_scalable_topics_update: Some(proto::CommandWatchScalableTopicsUpdate {
            watch_id,
            event: Some(event),
            ..Default::default()
        }),
        ..reply::base(Type::WatchScalableTopicsUpdate)
    }
}

/// Handles WATCH_SCALABLE_TOPICS: starts the watch and sends the full topic list, even if the
/// client already has it.
pub(super) fn watch(
    session: &mut Session,
    cx: &mut EngineContext,
    request: proto::CommandWatchScalableTopics,
) {
    let id = request.watch_id;
    close(session, cx, id);
    let watch = admit(session, cx, request);
    begin(session, cx, id, watch);
}

/// Keeps a watch that a client renews after reconnecting, and for which it lacks the permission,
/// without answering. After an error the Java client would never ask again, and its consumers would
/// silently miss all new topics once the permission is granted again.
pub(super) fn suspend(
    session: &mut Session,
    cx: &mut EngineContext,
    request: proto::CommandWatchScalableTopics,
) {
    let id = request.watch_id;
    close(session, cx, id);
    match admit(session, cx, request) {
        Ok(mut watch) => {
            rechecks::forget(&mut session.conn, ClientChosenId::ScalableWatcher(id));
            watch.is_suspended = true;
            add(session, cx, id, watch);
        }
        refusal => begin(session, cx, id, refusal),
    }
}

/// Starts the suspended watches that have their permission now.
pub(super) fn resume(session: &mut Session, cx: &mut EngineContext) {
    let is_due = |watch: &ScalableTopicsWatch| {
        let namespace = ProtectedResource::namespace(&watch.namespace);
        watch.is_suspended && permits(session, cx, Operation::ListTopics, namespace).is_ok()
    };
    let due = session.layouts.watches.iter().filter(|it| is_due(it.1));
    for id in Vec::from_iter(due.map(|it| *it.0)) {
        if let Some(mut watch) = close(session, cx, id) {
            watch.is_suspended = false;
            begin(session, cx, id, Ok(watch));
        }
    }
}

fn add(session: &mut Session, cx: &mut EngineContext, id: u64, watch: ScalableTopicsWatch) {
    cx.followers.add(&watch.namespace, session.conn.me, id);
    session
        .layouts
        .change(|layouts| layouts.watches.insert(id, watch));
}

/// Starts a watch and sends its full topic list, or sends the refusal.
fn begin(
    session: &mut Session,
    cx: &mut EngineContext,
    id: u64,
    watch: Result<ScalableTopicsWatch, ClientRequestRejection>,
) {
    let answer = match watch.and_then(|watch| Ok((list(cx, &watch)?, watch))) {
        Ok((topics, watch)) => {
            add(session, cx, id, watch);
            update(
                id,
                Event::Snapshot(proto::ScalableTopicsSnapshot { topics }),
            )
        }
        Err((error, text)) => reply::scalable_watch_failed(id, error, text),
    };
    session.conn.send(cx, &answer);
}

fn admit(
    session: &Session,
    cx: &EngineContext,
    request: proto::CommandWatchScalableTopics,
) -> Result<ScalableTopicsWatch, ClientRequestRejection> {
    let namespace = request.namespace;
    if !TopicName::parse(&format!("{namespace}/t")).is_ok_and(|it| it.namespace() == namespace) {
        let text = format!("Invalid namespace name: '{namespace:.256}': expected tenant/namespace");
        return Err((ServerError::InvalidTopicName, text));
    }
    let filters = BTreeMap::from_iter(
        request
            .property_filters
            .into_iter()
            .map(|it| (it.key, it.value)),
    );
    let filters = Vec::from_iter(filters);
    Ok(ScalableTopicsWatch {
        charge: layouts::admit(
            session,
            cx,
            2 * namespace.len() as u64 + cost::pairs(&filters),
        )?,
        namespace,
        filters,
        unsent: Vec::new(),
        is_suspended: false,
    })
}

fn list(
    cx: &mut EngineContext,
    watch: &ScalableTopicsWatch,
) -> Result<Vec<String>, ClientRequestRejection> {
    let (mut topics, mut seen, mut bytes) = (Vec::new(), 0, 0);
    for (path, topic) in cx.metadata.scalable_topics(&watch.namespace) {
        seen += 1;
        if watch.selects(topic) {
            bytes += path.len() + 16;
            topics.push(format!("topic://{path}"));
        }
        if bytes > cx.settings.max_message_size as usize {
            let text = format!(
                "The names of the scalable topics of {} exceed maxMessageSize: raise it, or select fewer by their properties",
                watch.namespace
            );
            return Err((ServerError::NotAllowedError, text));
        }
    }
    cx.turn_units = (cx.turn_units).saturating_sub(seen / layouts::SEGMENTS_PER_UNIT);
    Ok(topics)
}

/// Handles WATCH_SCALABLE_TOPICS_CLOSE, which has no response.
pub(super) fn close(
    session: &mut Session,
    cx: &mut EngineContext,
    id: u64,
) -> Option<ScalableTopicsWatch> {
    let watch = session.layouts.change(|layouts| {
        layouts.changed_lists.remove(&id);
        layouts.watches.remove(&id)
    })?;
    cx.followers.remove(&watch.namespace, session.conn.me, id);
    Some(watch)
}

/// Sends the unsent changes of one watch on scalable topics, in order. Returns their number; `None`
/// if no watch has any.
pub(super) fn send_next(session: &mut Session, cx: &mut EngineContext) -> Option<usize> {
    let (id, unsent) = session.layouts.change(|layouts| {
        let id = layouts.changed_lists.pop_first()?;
        let watch = layouts.watches.get_mut(&id)?;
        let unsent = std::mem::take(&mut watch.unsent);
        watch.charge.set_roughly(watch.bytes());
        Some((id, unsent))
    })?;
    for (name, exists) in &unsent {
        let mut diff = proto::ScalableTopicsDiff::default();
        match exists {
            true => diff.added.push(name.to_string()),
            false => diff.removed.push(name.to_string()),
        }
        session.conn.send(cx, &update(id, Event::Diff(diff)));
    }
    Some(unsent.len())
}

/// Notifies the watchers of a namespace that a scalable topic was created or deleted.
pub(crate) fn topic_changed(
    sessions: &mut PerCoreSessions,
    cx: &mut EngineContext,
    name: &TopicName,
    topic: &ScalableTopic,
    exists: bool,
) {
    let full = Arc::<str>::from(name.scalable());
    for (target, id) in cx.followers.of(name.namespace()) {
        let Some(session) = sessions.find(target) else {
            continue;
        };
        let unsent = session.layouts.change(|layouts| {
            let watch = layouts
                .watches
                .get_mut(&id)
                .filter(|it| it.selects(topic))?;
            watch.unsent.push((Arc::clone(&full), exists));
            watch.charge.set_roughly(watch.bytes());
            layouts.changed_lists.insert(id);
            Some(watch.unsent.len())
        });
        match unsent {
            Some(..=MAX_UNSENT) => sessions.queue_layouts(target),
            Some(_) => session.conn.close(cx),
            None => {}
        }
    }
}
