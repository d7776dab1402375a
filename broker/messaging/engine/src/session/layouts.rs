//! The commands of V5 API clients: looking up a topic's layout (how it is divided into segments),
//! and joining the consumer groups that divide the segments among their members.
//!
//! After a lookup the client watches the layout until it closes the lookup's id, and is sent
//! changes unrequested. Only the newest state is sent, and only while the peer reads, so that
//! changes to a topic take no memory here.

mod members;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use vela_limiter::{Charge, Kind};
use vela_proto::{self as proto, BaseCommand, ServerError, base_command::Type};

pub(super) use self::members::{join_group, leave_group};
use super::scalable_lists::{self, ScalableTopicsWatch};
use super::{
    ClientRequestRejection, ConnectionStage, PerCoreSessions, Session, SessionConnection,
    WRITTEN_BELOW, lookup, memory,
};
use crate::access::authorization::{Operation, ProtectedResource};
use crate::admin::TopicCreationSpec;
use crate::base::cost;
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::layout::scalable::{ScalableTopic, ScalableTopicCreationBlockReason, name_refusal};
use crate::layout::{
    ConsumerGroupMember, GroupMemberAssignment, NonScalableTopicLayout, means_scalable, ordinary,
};
use crate::message::{ClientSessionRef, PendingTopicLookup, ProducerOrConsumerRef};
use crate::metadata::replication;
use crate::name::TopicName;
use crate::wire::reply;
use vela_base::invariant::broken;
use vela_base::sparse::ConstEmptyCollection;

/// Maximum number of topic segments in the layout updates sent to V5 clients per event loop iteration. Remaining updates follow in later
/// iterations.
const SEGMENTS_PER_TURN: usize = 4096;
/// Each this many segments of a scalable topic in a response cost one unit of the budget that
/// limits expensive commands per event loop iteration.
pub(super) const SEGMENTS_PER_UNIT: u32 = 256;

/// A topic whose segment layout a V5 client watches for changes.
#[derive(Debug)]
struct TopicSegmentLayoutWatch {
    topic: TopicName,
    /// Whether the client addressed the topic as a scalable topic.
    is_scalable: bool,
    _charge: Charge,
}

/// The topic layouts, consumer groups and lists of scalable topics that a V5 API connection
/// watches, by the ids that its client chose.
#[derive(Debug, Default)]
pub(super) struct SessionScalableTopicState {
    followed: BTreeMap<u64, TopicSegmentLayoutWatch>,
    pub(super) watches: BTreeMap<u64, ScalableTopicsWatch>,
    /// The ids of the watches on a namespace's scalable topics that have unsent changes.
    pub(super) changed_lists: BTreeSet<u64>,
    /// The connection's consumers that are members of consumer groups, by consumer id.
    members: BTreeMap<u64, (ProducerOrConsumerRef, Arc<ConsumerGroupMember>, Charge)>,
    /// The ids of the client's topic layout watches that have an unsent change.
    changed: BTreeSet<u64>,
    /// The unsent assignments of topic segments to consumer group members, by consumer id.
    shares: BTreeMap<u64, GroupMemberAssignment>,
    /// Whether the session is queued to send layout and assignment updates in this event loop iteration or the next.
    queued: bool,
}

impl ConstEmptyCollection for SessionScalableTopicState {
    const EMPTY: &'static Self = &Self {
        followed: BTreeMap::new(),
        watches: BTreeMap::new(),
        changed_lists: BTreeSet::new(),
        members: BTreeMap::new(),
        changed: BTreeSet::new(),
        shares: BTreeMap::new(),
        queued: false,
    };

    /// Returns whether the connection watches nothing. Unsent changes are ignored, because they
    /// only matter while their topic layout, topic list or consumer group is watched.
    fn is_empty(&self) -> bool {
        self.followed.is_empty()
            && self.watches.is_empty()
            && self.members.is_empty()
            && !self.queued
    }
}

impl SessionScalableTopicState {
    /// The operations that the connection must stay authorized for.
    pub(super) fn operations(&self) -> impl Iterator<Item = (Operation, ProtectedResource<'_>)> {
        let followed = self.followed.values();
        let lookups =
            followed.map(|it| (Operation::Lookup, ProtectedResource::topic(&it.topic, None)));
        let watches = self.watches.values().filter(|it| !it.is_suspended);
        let lists = watches.map(|it| {
            (
                Operation::ListTopics,
                ProtectedResource::namespace(&it.namespace),
            )
        });
        let groups = self.members.values().map(|(_, member, _)| {
            let group = ProtectedResource::topic(&member.topic, Some(&member.group.subscription));
            (Operation::UseSubscription, group)
        });
        lookups.chain(lists).chain(groups)
    }
}

/// Handles SCALABLE_TOPIC_LOOKUP. The client waits without a timeout, so every code path must send
/// a response.
pub(super) fn look_up(
    session: &mut Session,
    cx: &mut EngineContext,
    request: &proto::CommandScalableTopicLookup,
) {
    let id = request.session_id;
    // If the client reuses a lookup id, the id now refers to the new topic, so stop watching the old topic's layout.
    unfollow(session, cx, id);
    let create = request.create_if_missing.unwrap_or(true);
    if let Err(refusal) = follow(session, cx, id, &request.topic, create) {
        refuse(&mut session.conn, cx, id, refusal);
    }
}

fn follow(
    session: &mut Session,
    cx: &mut EngineContext,
    id: u64,
    text: &str,
    create: bool,
) -> Result<(), ClientRequestRejection> {
    let topic = ordinary(text)?;
    NonScalableTopicLayout::check(&topic)?;
    let _charge = admit(session, cx, 2 * topic.as_str().len() as u64)?;
    let (is_scalable, is_partitioned) = (
        means_scalable(text),
        cx.metadata.partitions(topic.base()).is_some(),
    );
    let is_missing = cx.metadata.scalable(&topic).is_none();
    if is_missing && is_scalable && !is_partitioned {
        lookup::check_namespace(cx, &topic)?;
        let create =
            create && cx.auto_creation(&topic).allowed && !text.ends_with(char::is_whitespace);
        lookup::find_topic(
            session,
            cx,
            PendingTopicLookup::Layout(id),
            topic.clone(),
            create,
        );
    } else if create && !is_partitioned && cx.auto_creates_partitioned(&topic) {
        // The client cannot handle a topic that becomes partitioned only when it is opened.
        lookup::find_topic(
            session,
            cx,
            PendingTopicLookup::Layout(id),
            topic.clone(),
            true,
        );
    } else {
        let dag = layout_of(
            cx,
            &topic,
            is_scalable,
            Ok(cx.metadata.partitions(topic.base())),
        )?;
        send_layout(session, cx, id, (&topic, dag));
    }
    cx.followers.add(topic.as_str(), session.conn.me, id);
    let followed = TopicSegmentLayoutWatch {
        topic,
        is_scalable,
        _charge,
    };
    session
        .layouts
        .change(|layouts| layouts.followed.insert(id, followed));
    Ok(())
}

/// Returns the segment layout that a V5 client sees for this name: that of the scalable topic, or
/// else that of the ordinary topic with these `partitions`.
fn layout_of(
    cx: &EngineContext,
    topic: &TopicName,
    is_scalable: bool,
    partitions: Result<Option<u32>, ClientRequestRejection>,
) -> Result<proto::ScalableTopicDag, ClientRequestRejection> {
    if let Some(scalable) = cx.metadata.scalable(topic) {
        return Ok(scalable.record.dag(topic));
    }
    let layout = NonScalableTopicLayout::new(topic.clone(), partitions?);
    if is_scalable {
        let (name, path) = (topic.scalable(), topic.path());
        let text = format!(
            "{name} is not a scalable topic, but the ordinary topic {topic}: use that name, or POST /admin/v2/scalable/{path}/migrate"
        );
        return Err((ServerError::NotAllowedError, text));
    }
    layout.fits(cx.settings.max_message_size)?;
    Ok(layout.segments())
}

/// Returns the metadata with which a missing topic is auto-created as a scalable topic, if lookup `id` addressed it as one.
pub(super) fn creation(
    session: &Session,
    cx: &EngineContext,
    id: u64,
    now: Now,
) -> Option<Result<TopicCreationSpec, ClientRequestRejection>> {
    let topic = &session
        .layouts
        .followed
        .get(&id)
        .filter(|it| it.is_scalable)?
        .topic;
    if let Some(text) = name_refusal(topic).or_else(|| creation_refusal(cx, topic)) {
        return Some(Err((ServerError::NotAllowedError, text)));
    }
    let record = ScalableTopic::new(
        1,
        cx.settings.scalable_topic_entry_bucket_budget,
        now.wall_ms,
    );
    Some(Ok(TopicCreationSpec::Scalable(record.write())))
}

fn creation_refusal(cx: &EngineContext, topic: &TopicName) -> Option<String> {
    let mut targets = replication::of_topic(&cx.metadata, topic).targets(&cx.settings.cluster_name);
    let namespace = cx.metadata.namespace(topic.namespace());
    let obstacle = if targets.next().is_some() {
        ScalableTopicCreationBlockReason::Replication
    } else if namespace.is_some_and(|it| it.migration.is_some()) {
        ScalableTopicCreationBlockReason::Migration
    } else {
        return None;
    };
    Some(obstacle.text(topic))
}

/// Checks the limits for watching one more topic layout, consumer group or topic list, and reserves
/// the watch's memory. `names` is the size of its names in bytes. The memory counts against the
/// connection's client rather than the topic's tenant, because the topic may not exist.
pub(super) fn admit(
    session: &Session,
    cx: &EngineContext,
    names: u64,
) -> Result<Charge, ClientRequestRejection> {
    let (limit, layouts) = (
        cx.settings.max_clients_per_connection as usize,
        &session.layouts,
    );
    let count = layouts.followed.len() + layouts.members.len() + layouts.watches.len();
    if limit == 0 || count < limit {
        let owner = memory::owner(session, Kind::Watchers);
        return (cx
            .account
            .reserve(Kind::Watchers, owner, cost::FOLLOWER + names))
        .map_err(cost::refusal);
    }
    let text = format!(
        "The connection follows {count} topics and groups, maxClientsPerConnection is {limit}: close some, or open another connection"
    );
    Err((ServerError::NotAllowedError, text))
}

/// Returns whether the id of a client's SCALABLE_TOPIC_LOOKUP still refers to `topic`.
pub(super) fn follows(session: &Session, id: u64, topic: &str) -> bool {
    let followed = session.layouts.followed.get(&id);
    followed.is_some_and(|followed| followed.topic.as_str() == topic)
}

/// Answers a lookup that had to wait for the topic's shard or the metadata store.
pub(super) fn found(
    session: &mut Session,
    cx: &mut EngineContext,
    id: u64,
    partitions: Result<Option<u32>, ClientRequestRejection>,
) {
    let Some(TopicSegmentLayoutWatch {
        topic, is_scalable, ..
    }) = session.layouts.followed.get(&id)
    else {
        return broken!("layout {id} is answered and not followed");
    };
    let topic = topic.clone();
    match layout_of(cx, &topic, *is_scalable, partitions) {
        Ok(dag) => send_layout(session, cx, id, (&topic, dag)),
        Err((error, text)) => {
            let text = match text.is_empty() {
                true => format!("Topic {} does not exist", topic.scalable()),
                false => text,
            };
            unfollow(session, cx, id);
            refuse(&mut session.conn, cx, id, (error, text));
        }
    }
}

fn send_layout(
    session: &mut Session,
    cx: &mut EngineContext,
    id: u64,
    (topic, dag): (&TopicName, proto::ScalableTopicDag),
) {
    session
        .layouts
        .change(|layouts| layouts.changed.remove(&id));
    cx.turn_units = (cx.turn_units).saturating_sub(dag.segments.len() as u32 / SEGMENTS_PER_UNIT);
    let update = proto::CommandScalableTopicUpdate {
        session_id: id,
        dag: Some(dag),
        // The client displays the resolved topic name, and derives the names of the segments from it.
        resolved_topic_name: Some(topic.scalable()),
        ..Default::default()
    };
    session.conn.send(cx, &layout_update(update));
}

/// Handles SCALABLE_TOPIC_CLOSE, which stops watching a topic's segment layout and has no response.
pub(super) fn unfollow(session: &mut Session, cx: &mut EngineContext, id: u64) {
    let followed = session.layouts.change(|layouts| {
        layouts.changed.remove(&id);
        layouts.followed.remove(&id)
    });
    if let Some(TopicSegmentLayoutWatch { topic, .. }) = followed {
        cx.followers.remove(topic.as_str(), session.conn.me, id);
        session.lookups.remove(&PendingTopicLookup::Layout(id));
    }
}

/// Ends all of a session's topic layout watches and consumer group memberships (V5 API), when the
/// session ends.
pub(super) fn close_all(session: &mut Session, cx: &mut EngineContext) {
    while let Some((id, TopicSegmentLayoutWatch { topic, .. })) = session
        .layouts
        .change(|layouts| layouts.followed.pop_first())
    {
        cx.followers.remove(topic.as_str(), session.conn.me, id);
    }
    while let Some(id) = session.layouts.members.keys().next().copied() {
        leave_group(session, cx, id);
    }
    while let Some(id) = session.layouts.watches.keys().next().copied() {
        scalable_lists::close(session, cx, id);
    }
}

/// Sends a V5 client its pending layout, assignment and topic list updates, while it keeps reading
/// and the budget of `left` topic segments lasts. Returns `true` if updates remain only because the
/// budget ran out.
pub(super) fn send_updates(
    session: &mut Session,
    cx: &mut EngineContext,
    left: &mut usize,
) -> bool {
    while session.conn.stage == ConnectionStage::Connected && session.conn.out.len() < WRITTEN_BELOW
    {
        if *left == 0 {
            let layouts = &session.layouts;
            return !layouts.changed.is_empty()
                || !layouts.shares.is_empty()
                || !layouts.changed_lists.is_empty();
        }
        if let Some(id) = session
            .layouts
            .change(|layouts| layouts.changed.pop_first())
        {
            let Some(TopicSegmentLayoutWatch {
                topic, is_scalable, ..
            }) = session.layouts.followed.get(&id)
            else {
                continue;
            };
            let (topic, partitions) = (topic.clone(), cx.metadata.partitions(topic.base()));
            // Send no error once the client has a segment layout, because it would drop the topic. Without an update, it keeps its current
            // partitions.
            if let Ok(dag) = layout_of(cx, &topic, *is_scalable, Ok(partitions)) {
                *left = left.saturating_sub(dag.segments.len());
                send_layout(session, cx, id, (&topic, dag));
            }
        } else if let Some((id, share)) =
            session.layouts.change(|layouts| layouts.shares.pop_first())
        {
            let Some((_, member, _)) = session.layouts.members.get(&id) else {
                continue;
            };
            let assignment = share.assignment(&member.topic);
            *left = left.saturating_sub(assignment.segments.len().max(1));
            let update = proto::CommandScalableTopicAssignmentUpdate {
                consumer_id: id,
                assignment,
            };
            let command = BaseCommand {
                scalable_topic_assignment_update: Some(update),
                ..reply::base(Type::ScalableTopicAssignmentUpdate)
            };
            session.conn.send(cx, &command);
        } else if let Some(count) = scalable_lists::send_next(session, cx) {
            *left = left.saturating_sub(count);
        } else {
            return false;
        }
    }
    false
}

fn layout_update(update: proto::CommandScalableTopicUpdate) -> BaseCommand {
    BaseCommand {
        scalable_topic_update: Some(update),
        ..reply::base(Type::ScalableTopicUpdate)
    }
}

pub(super) fn refuse(
    conn: &mut SessionConnection,
    cx: &mut EngineContext,
    id: u64,
    (error, message): ClientRequestRejection,
) {
    let update = proto::CommandScalableTopicUpdate {
        session_id: id,
        error: Some(error as i32),
        message: Some(message),
        ..Default::default()
    };
    conn.send(cx, &layout_update(update));
}

pub(super) fn answer_member(
    conn: &mut SessionConnection,
    cx: &mut EngineContext,
    request_id: u64,
    answer: Result<proto::ScalableConsumerAssignment, ClientRequestRejection>,
) {
    let mut response = proto::CommandScalableTopicSubscribeResponse {
        request_id,
        ..Default::default()
    };
    match answer {
        Ok(assignment) => response.assignment = Some(assignment),
        Err((error, message)) => {
            (response.error, response.message) = (Some(error as i32), Some(message));
        }
    }
    let command = BaseCommand {
        scalable_topic_subscribe_response: Some(response),
        ..reply::base(Type::ScalableTopicSubscribeResponse)
    };
    conn.send(cx, &command);
}

impl PerCoreSessions {
    /// Queues a layout update for every session that follows a topic whose segments have changed.
    pub(crate) fn layout_changed(&mut self, cx: &EngineContext, topic: &str) {
        for (target, id) in cx.followers.of(topic) {
            if let Some(session) = self.find(target) {
                session.layouts.change(|layouts| layouts.changed.insert(id));
                self.queue_layouts(target);
            }
        }
    }

    /// Handles a consumer group's decision about a member: a new assignment of topic segments, or a
    /// rejection.
    pub(super) fn assigned(
        &mut self,
        cx: &mut EngineContext,
        client: ProducerOrConsumerRef,
        request_id: Option<u64>,
        share: Result<GroupMemberAssignment, ClientRequestRejection>,
        now: Now,
    ) {
        let Some(session) = self.find(client.session) else {
            return;
        };
        let member = session.layouts.members.get(&client.id);
        let member = member.filter(|(known, ..)| known.key() == client.key());
        match (request_id, share, member) {
            (Some(request_id), Ok(share), Some((_, member, _))) => {
                let assignment = share.assignment(&member.topic);
                answer_member(&mut session.conn, cx, request_id, Ok(assignment));
            }
            // The member has left its consumer group meanwhile, so answer its join request with an empty assignment.
            (Some(request_id), Ok(_), None) => {
                answer_member(&mut session.conn, cx, request_id, Ok(Default::default()));
            }
            (Some(request_id), Err(refusal), known) => {
                if known.is_some() {
                    leave_group(session, cx, client.id);
                }
                answer_member(&mut session.conn, cx, request_id, Err(refusal));
            }
            (None, Ok(share), Some(_)) => {
                session
                    .layouts
                    .change(|layouts| layouts.shares.insert(client.id, share));
                self.queue_layouts(client.session);
            }
            (None, ..) => {}
        }
        if let Some(session) = self.find(client.session) {
            session.holds.check_answers(cx, session.conn.out.len(), now);
        }
    }

    pub(super) fn queue_layouts(&mut self, target: ClientSessionRef) {
        if let Some(session) = self.find(target)
            && !session
                .layouts
                .change(|layouts| std::mem::replace(&mut layouts.queued, true))
        {
            self.turns.layouts.push_back(target);
        }
    }

    /// Sends pending changes of topic layouts (V5 API) to the sessions that watch them, at the end
    /// of an event loop iteration.
    pub(super) fn send_layout_updates(&mut self, cx: &mut EngineContext) {
        let mut left = SEGMENTS_PER_TURN;
        while left > 0
            && let Some(target) = self.turns.layouts.pop_front()
        {
            if let Some(session) = self.find(target) {
                // A client that does not read is sent the remaining layout updates once its pending output is written.
                let more = send_updates(session, cx, &mut left);
                session.layouts.change(|layouts| layouts.queued = more);
                if more {
                    self.turns.layouts.push_back(target);
                }
            }
        }
    }
}
