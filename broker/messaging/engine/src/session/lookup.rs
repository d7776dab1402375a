//! Lookups of one topic: its number of partitions, and its broker.

use vela_proto::{self as proto, BaseCommand, CommandLookupTopic, ServerError};

use super::{
    ClientRequestRejection, PerCoreSessions, Session, SessionConnection, addresses, layouts,
};
use crate::TOO_MANY;
use crate::admin::transactions::COORDINATORS;
use crate::admin::{
    AdminResponse, InternalAdminCaller, LookupAwaitingTopicCreation, TopicCreationSpec,
    TopicRequest,
};
use crate::base::cost;
use crate::base::error_code;
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::layout::ordinary;
use crate::message::{
    CrossBrokerOperationMessage, PendingOwnerLookup, PendingTopicLookup, ShardMessage,
    TopicExistsResponse,
};
use crate::metadata::{PartitionNameCheckResult, footprint, may_be_partitioned};
use crate::name::TopicName;
use crate::watch::SubscriberAnnouncement;
use crate::wire::reply;
use vela_base::invariant::subtract;

/// Maximum number of pending lookups per connection. At the limit, further frames wait. Answering
/// `TooManyRequests` instead would make the C++, Python and Node clients close the connection,
/// disrupting all its topics.
pub(super) const MAX_LOOKUPS: usize = 1000;

pub(super) fn check_namespace(
    cx: &EngineContext,
    topic: &TopicName,
) -> Result<(), ClientRequestRejection> {
    if cx.metadata.has_namespace(topic.namespace()) || cx.is_coordinator(topic) {
        return Ok(());
    }
    let text = format!("Namespace {} does not exist", topic.namespace());
    Err((ServerError::TopicNotFound, text))
}

pub(super) fn partitioned_metadata(
    session: &mut Session,
    cx: &mut EngineContext,
    request: &proto::CommandPartitionedTopicMetadata,
) {
    let lookup = PendingTopicLookup::Partitions(request.request_id);
    let name = TopicName::parse_public(&request.topic)
        .map_err(|e| (ServerError::InvalidTopicName, e.to_string()));
    let name = match name.and_then(|name| check_namespace(cx, &name).map(|()| name)) {
        Ok(name) => name,
        Err(failure) => return answer_partitions(session, cx, lookup, Err(failure)),
    };
    let answer = match cx.metadata.check_partition(&name) {
        _ if cx.is_coordinator(&name) => Ok(if name.partition() < 0 {
            COORDINATORS
        } else {
            0
        }),
        PartitionNameCheckResult::IsPartitioned => {
            Ok(cx.metadata.partitions(name.base()).unwrap_or(0))
        }
        PartitionNameCheckResult::Partition => Ok(0),
        // The partition is being added. Another broker may already have the new partition count,
        // and have told the client.
        PartitionNameCheckResult::Beyond if let Some(text) = cx.metadata.closed(&name) => {
            Err((error_code::TEMPORARY, text))
        }
        PartitionNameCheckResult::Beyond => {
            let text = format!("{name} is beyond the last partition of {}", name.base());
            Err((ServerError::TopicNotFound, text))
        }
        PartitionNameCheckResult::Plain if cx.metadata.is_scalable(&name) => Ok(0),
        PartitionNameCheckResult::Plain | PartitionNameCheckResult::NotPartitioned => {
            let creation = cx.auto_creation(&name);
            let auto = request.metadata_auto_creation_enabled.unwrap_or(true) && creation.allowed;
            if !auto || (creation.partitions > 0 && may_be_partitioned(&name)) {
                return find_topic(session, cx, lookup, name, auto);
            }
            Ok(0)
        }
    };
    answer_partitions(session, cx, lookup, answer);
}

/// Asks the topic's shard whether the topic exists. With `create`, a missing one becomes a partitioned or
/// a scalable topic.
pub(super) fn find_topic(
    session: &mut Session,
    cx: &mut EngineContext,
    lookup: PendingTopicLookup,
    topic: TopicName,
    create: bool,
) {
    session.lookups.insert(lookup, create);
    let route = cx.routing.route(&topic);
    let session = session.conn.me;
    let message = ShardMessage::FindTopic {
        session,
        lookup,
        topic,
    };
    cx.post_to_shard(route, message);
}

/// Answers a lookup with the number of partitions; 0 for a non-partitioned topic.
fn answer_partitions(
    session: &mut Session,
    cx: &mut EngineContext,
    lookup: PendingTopicLookup,
    answer: Result<u32, ClientRequestRejection>,
) {
    match lookup {
        PendingTopicLookup::Partitions(request_id) => {
            let answer = match answer {
                Ok(count) => reply::partitions(request_id, count),
                Err((error, text)) => reply::partitions_failed(request_id, error, text),
            };
            session.conn.send(cx, &answer);
        }
        PendingTopicLookup::Layout(id) => layouts::found(session, cx, id, answer.map(Some)),
    }
}

/// Returns the metadata and partition count with which a lookup auto-creates its missing topic as a
/// partitioned or scalable topic. Fails if there is no memory for the topic.
fn definition(
    session: &Session,
    cx: &EngineContext,
    found: &TopicExistsResponse,
    now: Now,
) -> Result<(TopicCreationSpec, Option<u32>), ClientRequestRejection> {
    let scalable = match found.lookup {
        PendingTopicLookup::Layout(id) => layouts::creation(session, cx, id, now).transpose()?,
        PendingTopicLookup::Partitions(_) => None,
    };
    let count = cx.auto_creation(&found.topic).partitions.max(1);
    let partitions = scalable.is_none().then_some(count);
    let definition = scalable.unwrap_or_else(|| TopicCreationSpec::Partitioned(count.to_string()));
    let (key, value) = definition.entry(&found.topic);
    footprint::admit(&cx.account, &key, None, &value).map_err(cost::refusal)?;
    Ok((definition, partitions))
}

/// Returns whether a lookup is still wanted. The client may have closed the id of a
/// SCALABLE_TOPIC_LOOKUP, and reused it for another topic, while the lookup was in progress.
fn is_current(session: &Session, lookup: PendingTopicLookup, topic: &str) -> bool {
    match lookup {
        PendingTopicLookup::Partitions(_) => true,
        PendingTopicLookup::Layout(id) => layouts::follows(session, id, topic),
    }
}

pub(super) fn find_broker(
    session: &mut Session,
    cx: &mut EngineContext,
    request: &CommandLookupTopic,
    now: Now,
) {
    let (conn, request_id) = (&mut session.conn, request.request_id);
    let (topic, listener) = match check_lookup(conn, cx, request) {
        Ok(checked) => checked,
        Err((error, text)) => return conn.send(cx, &reply::lookup_failed(request_id, error, text)),
    };
    // The only redirect that a broker sends is the one for a discovered topic.
    let is_redirected = request.authoritative() && cx.cluster.is_some();
    let is_discovered = session.topic_lists.looked_up(&topic, now);
    let lookup = PendingOwnerLookup {
        session: conn.me,
        request_id,
        shard: topic.shard(cx.routing.shards()),
        listener,
        redirects: is_discovered && !is_redirected,
    };
    if !is_discovered && !is_redirected {
        return answer_or_wait(conn, cx, lookup);
    }
    conn.owner_lookups += 1;
    let announcement = SubscriberAnnouncement::new(&topic, is_redirected);
    let message = ShardMessage::Announce(Box::new((lookup, announcement)));
    cx.post_to_shard(cx.routing.route(&topic), message);
}

fn answer_or_wait(
    conn: &mut SessionConnection,
    cx: &mut EngineContext,
    lookup: PendingOwnerLookup,
) {
    match owner_of(conn, cx, &lookup) {
        Some(answer) => conn.send(cx, &answer),
        None => {
            conn.owner_lookups += 1;
            cx.post_for_peers(CrossBrokerOperationMessage::Lookup(lookup));
        }
    }
}

/// Validates a LOOKUP, and returns the topic and the listener name.
fn check_lookup(
    conn: &SessionConnection,
    cx: &EngineContext,
    request: &CommandLookupTopic,
) -> Result<(TopicName, String), ClientRequestRejection> {
    let name = ordinary(&request.topic)?;
    check_namespace(cx, &name)?;
    let listener = addresses::listener(conn, cx, request.advertised_listener_name())?;
    Ok((name, listener.to_owned()))
}

/// The answer to a lookup; `None` while no broker of the cluster serves its shard.
fn owner_of(
    conn: &SessionConnection,
    cx: &EngineContext,
    lookup: &PendingOwnerLookup,
) -> Option<BaseCommand> {
    if let Some(text) = cx.routing.stuck_refusal(lookup.shard) {
        return Some(reply::lookup_failed(
            lookup.request_id,
            error_code::TEMPORARY,
            text,
        ));
    }
    let peer = match &cx.cluster {
        Some(map) => Some(map.serving(lookup.shard)?).filter(|peer| peer.id != map.me),
        None => None,
    };
    let found = match peer {
        Some(peer) => addresses::of_peer(cx, peer, &lookup.listener).map(|urls| (urls, false)),
        None => Ok(addresses::of_this_broker(
            conn,
            cx,
            &lookup.listener,
            lookup.shard,
        )),
    };
    Some(match found {
        Ok((urls, _)) if peer.is_some() && lookup.redirects => {
            reply::redirect(lookup.request_id, urls)
        }
        Ok((urls, through)) => reply::lookup(lookup.request_id, urls, through),
        Err((error, text)) => reply::lookup_failed(lookup.request_id, error, text),
    })
}

impl PerCoreSessions {
    /// Continues a LOOKUP after its [`ShardMessage::Announce`].
    pub(super) fn announced(
        &mut self,
        cx: &mut EngineContext,
        (lookup, recorded): (PendingOwnerLookup, Result<(), String>),
    ) {
        let Some(Session { conn, .. }) = self.find(lookup.session) else {
            return;
        };
        subtract!(conn.owner_lookups, 1, "lookups that wait for an owner");
        match recorded {
            Ok(()) => answer_or_wait(conn, cx, lookup),
            Err(text) => {
                let error = error_code::TEMPORARY;
                conn.send(cx, &reply::lookup_failed(lookup.request_id, error, text));
            }
        }
    }

    /// Answers a waiting lookup if its shard now has an owner, or with an error if `give_up` is
    /// set. Returns `true` if the lookup is finished.
    pub(crate) fn name_owner(
        &mut self,
        cx: &mut EngineContext,
        lookup: &PendingOwnerLookup,
        give_up: bool,
    ) -> bool {
        let Some(Session { conn, .. }) = self.find(lookup.session) else {
            return true;
        };
        let failure = || {
            let text = format!(
                "Shard {} of the topic is moving, or its broker does not answer; try again",
                lookup.shard
            );
            reply::lookup_failed(lookup.request_id, error_code::TEMPORARY, text)
        };
        let answer = owner_of(conn, cx, lookup).or_else(|| give_up.then(failure));
        let Some(answer) = answer else {
            return false;
        };
        subtract!(conn.owner_lookups, 1, "lookups that wait for an owner");
        conn.send(cx, &answer);
        true
    }

    /// Fails a lookup because the topic's owner could not be asked whether the topic exists.
    pub(super) fn topic_unknown(
        &mut self,
        cx: &mut EngineContext,
        (asked, text): (TopicExistsResponse, String),
        now: Now,
    ) {
        if let Some(session) = self.find(asked.session)
            && is_current(session, asked.lookup, asked.topic.as_str())
            && session.lookups.remove(&asked.lookup).is_some()
        {
            let failure = (error_code::TEMPORARY, text);
            answer_partitions(session, cx, asked.lookup, Err(failure));
            session.resume_if_unblocked(cx, now);
        }
    }

    /// Handles a shard's report on whether a topic exists. A missing topic may be auto-created as a
    /// partitioned or scalable topic.
    pub(super) fn topic_exists(
        &mut self,
        cx: &mut EngineContext,
        found: &TopicExistsResponse,
        now: Now,
    ) {
        let (lookup, topic) = (found.lookup, &found.topic);
        let Some(session) = self.find(found.session) else {
            return;
        };
        if !is_current(session, lookup, topic.as_str()) {
            return;
        }
        // The pending lookup is missing if the client has used the same request id twice.
        let Some(create) = session.lookups.remove(&lookup) else {
            return;
        };
        if found.exists || !create || found.full {
            let answer = match (found.exists, create) {
                (true, _) => Ok(0),
                (false, false) => Err((ServerError::TopicNotFound, String::new())),
                (false, true) => Err((ServerError::NotAllowedError, TOO_MANY.to_owned())),
            };
            answer_partitions(session, cx, lookup, answer);
            return session.resume_if_unblocked(cx, now);
        }
        let (definition, partitions) = match definition(session, cx, found, now) {
            Ok(admitted) => admitted,
            Err(refusal) => {
                answer_partitions(session, cx, lookup, Err(refusal));
                return session.resume_if_unblocked(cx, now);
            }
        };
        // The lookup stays open until the shard has answered.
        session.lookups.insert(lookup, create);
        let caller = InternalAdminCaller::Lookup(LookupAwaitingTopicCreation {
            session: found.session,
            lookup,
            topic: topic.clone(),
            partitions,
        });
        cx.ask_topic(topic.clone(), TopicRequest::Define(definition), caller);
    }

    /// Handles a shard's response to a lookup's request to auto-create its topic.
    pub(super) fn defined(
        &mut self,
        cx: &mut EngineContext,
        (asked, answer): (LookupAwaitingTopicCreation, AdminResponse),
        now: Now,
    ) {
        let (lookup, topic) = (asked.lookup, &asked.topic);
        let Some(session) = self.find(asked.session) else {
            return;
        };
        if !is_current(session, lookup, topic.as_str()) || !session.lookups.contains_key(&lookup) {
            return;
        }
        let known = cx.metadata.partitions(topic.base());
        let known = known.or(cx.metadata.is_scalable(topic).then_some(0));
        let answer = match answer {
            _ if let Some(count) = known => Ok(count),
            AdminResponse::Done if let Some(count) = asked.partitions => Ok(count),
            // The name belongs to a non-partitioned topic, unless this core's metadata is stale.
            // Ask the topic to confirm.
            AdminResponse::Exists => {
                return cx.ask_topic(
                    topic.clone(),
                    TopicRequest::Clients,
                    InternalAdminCaller::Lookup(asked),
                );
            }
            AdminResponse::Clients { .. } => Ok(0),
            AdminResponse::TooLarge(text) | AdminResponse::NotAllowed(text) => {
                Err((ServerError::NotAllowedError, text))
            }
            AdminResponse::Failed(text) | AdminResponse::Crowded(text) => {
                Err((error_code::TEMPORARY, text))
            }
            _ => check_namespace(cx, topic).and(Err((
                error_code::TEMPORARY,
                "The topic is being created; try again".to_owned(),
            ))),
        };
        session.lookups.remove(&lookup);
        answer_partitions(session, cx, lookup, answer);
        session.resume_if_unblocked(cx, now);
    }
}
