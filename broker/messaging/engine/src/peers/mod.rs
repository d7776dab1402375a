//! A core's cluster component: requests that wait for shards and their owners, and queries to other
//! brokers.
//!
//! Nothing here runs in a standalone (embedded) broker.

mod calls;
mod census;
mod members;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use vela_base::invariant::broken;
use vela_metadata::Table;
use vela_proto::ServerError;

use self::calls::{PeerRequestPurpose, PendingPeerRequests};
use self::census::PeerTopicListPoller;
use self::members::ClusterConsumerGroupRegistry;
use crate::Engine;
use crate::admin::calls::{PeerBrokerQuery, PeerBrokerQueryResult, WAIT_MS};
use crate::admin::{AdminRequest, AdminResponder, AdminResponse};
use crate::base::error_code;
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::context::cluster::{BrokerId, ClusterTopologySnapshot};
use crate::message::{
    ClientSessionRef, CrossBrokerOperationMessage, PendingOwnerLookup, ProducerOrConsumerRef,
    SessionMessage, ShardId, ShardMessage, TopicExistsResponse, TopicListScope,
};
use crate::name::TopicName;
use crate::schema::registry::{post_request, refuse_request};

/// Lookups that may wait on a core for the owners of their shards. Further ones fail, and their clients repeat them.
const MAX_LOOKUPS: usize = 50_000;

/// A core's cluster state: pending lookups, calls to other brokers, topic count polls, and consumer
/// group members.
#[derive(Default)]
pub(crate) struct PerCoreClusterState {
    /// Topic lookups that wait for their shard to have an owner, each with the time at which it
    /// fails. The oldest is first.
    lookups: VecDeque<(u64, PendingOwnerLookup)>,
    calls: PendingPeerRequests,
    census: PeerTopicListPoller,
    pub(crate) members: ClusterConsumerGroupRegistry,
}

impl PerCoreClusterState {
    /// Handles a change of policies or settings that may have set or removed a namespace's topic
    /// limit.
    pub(crate) fn limits_changed(&mut self, cx: &mut EngineContext) {
        if cx.cluster.is_some() {
            self.census.limits_changed(cx);
        }
    }
}

impl Engine {
    /// Starts handing a shard over to another broker, and redirects its clients to `to`. Once its
    /// pending writes are committed, the shard is dropped and listed in
    /// [`EngineIoRequests::released`](crate::EngineIoRequests::released).
    ///
    /// # Errors
    ///
    /// This core does not have the shard, the shard is already moving, or its log cannot commit.
    pub fn release_shard(
        &mut self,
        shard: ShardId,
        to: Option<BrokerId>,
        now: Now,
    ) -> Result<(), String> {
        self.host.begin_release(&mut self.cx, shard, to, now)
    }

    /// Sets the write interval of the write-ahead log that the broker's shards share in a cluster,
    /// in milliseconds. With 0, each write starts when the previous write completes.
    pub fn set_journal_interval(&mut self, beat_ms: u64) {
        self.cx.sealing.set_beat(beat_ms);
    }

    /// Reports whether the write-ahead log that the broker's shards share in a cluster is full:
    /// only its reserved space is left until the next upload to object storage.
    pub fn set_journal_is_full(&mut self, is_full: bool) {
        self.cx.window.set_journal_full(is_full);
    }

    /// Applies a change of the cluster's brokers or shard owners. The first call precedes all
    /// connections.
    pub fn cluster_changed(&mut self, map: Arc<ClusterTopologySnapshot>, now: Now) {
        let ids = |map: &ClusterTopologySnapshot| {
            (map.me, Vec::from_iter(map.brokers.iter().map(|it| it.id)))
        };
        let brokers = ids(&map);
        self.format_raised(map.format, now);
        let before = self.cx.cluster.replace(map);
        if before.is_none() {
            self.peers.limits_changed(&mut self.cx);
            for (key, value) in std::mem::take(&mut self.cx.metadata.members) {
                self.peers.members.note(&self.cx, &key, Some(&value));
            }
        }
        if before.is_none_or(|before| ids(&before) != brokers) {
            let members = &mut self.peers.members;
            members.settle_all(&mut self.cx, &mut self.groups);
        }
        self.review_waiting(now);
    }

    /// Handles a changed metadata key. Returns `true` if the key is a consumer group member record,
    /// which needs no further handling.
    pub(crate) fn member_changed(&mut self, key: &str, value: Option<&Bytes>) -> bool {
        if self.cx.cluster.is_none() || !Table::Member.has(key) {
            return false;
        }
        let members = &mut self.peers.members;
        if let Some(group) = members.note(&self.cx, key, value) {
            members.settle(&mut self.cx, &mut self.groups, &group);
        }
        true
    }

    /// Re-evaluates all requests, clients and lookups that are waiting for a shard or its owner.
    pub(crate) fn review_waiting(&mut self, now: Now) {
        let (cx, sessions) = (&mut self.cx, &mut self.sessions);
        self.host.unpark(cx, now);
        let reroute = |client: ProducerOrConsumerRef, route| sessions.reroute(client, route);
        self.host.waiting.review(cx, now, reroute);
        let lookups = &mut self.peers.lookups;
        lookups.retain(|(until, lookup)| !sessions.name_owner(cx, lookup, *until <= now.ms));
        if let Some((until, _)) = lookups.front() {
            cx.wake_for_peers(*until);
        }
    }

    /// Runs the cluster timers that are due. Each component that still has pending work sets its
    /// next wakeup again.
    pub(crate) fn run_peer_timers(&mut self, now: Now) {
        self.cx.peers_wakeup = None;
        self.review_waiting(now);
        self.peers.calls.expire(&mut self.cx, now);
        let PerCoreClusterState { calls, census, .. } = &mut *self.peers;
        census.run_if_due(&mut self.cx, calls, now);
        let members = &mut self.peers.members;
        members.retry_if_due(&mut self.cx, &mut self.groups, now);
    }

    /// Handles a request that needs other brokers, from a session or from the code that hosts this
    /// core's shards.
    pub(crate) fn for_peers(&mut self, message: CrossBrokerOperationMessage, now: Now) {
        let (cx, peers) = (&mut self.cx, &mut *self.peers);
        match message {
            CrossBrokerOperationMessage::Lookup(lookup) => {
                let is_crowded = peers.lookups.len() >= MAX_LOOKUPS;
                if !self.sessions.name_owner(cx, &lookup, is_crowded) {
                    cx.wake_for_peers(now.ms + WAIT_MS);
                    peers.lookups.push_back((now.ms + WAIT_MS, lookup));
                }
            }
            CrossBrokerOperationMessage::Shard(ShardMessage::Admin { responder, request }) => {
                match *request {
                    AdminRequest::Topic { name, request } => peers.calls.make(
                        cx,
                        PeerBrokerQuery::Topic(name, request),
                        PeerRequestPurpose::Answer(responder),
                        now,
                    ),
                    request => broken!("{request:?} is not for another broker"),
                }
            }
            CrossBrokerOperationMessage::Shard(request) => match &request {
                ShardMessage::FindTopic { topic, .. }
                | ShardMessage::SchemaOfTopic { topic, .. } => {
                    let question = PeerBrokerQuery::Exists(topic.clone());
                    peers
                        .calls
                        .make(cx, question, PeerRequestPurpose::Shard(request), now);
                }
                ShardMessage::Admin { .. }
                | ShardMessage::Announce(_)
                | ShardMessage::Probed { .. }
                | ShardMessage::SchemaDecided { .. }
                | ShardMessage::Transaction(_) => {
                    broken!("{request:?} is not for another broker")
                }
            },
            CrossBrokerOperationMessage::List { session, scope } => {
                let question = PeerBrokerQuery::Topics(scope.namespace.clone());
                peers
                    .calls
                    .make(cx, question, PeerRequestPurpose::List(session, scope), now);
            }
            CrossBrokerOperationMessage::Watch { session, namespace } => {
                let calls = &mut peers.calls;
                peers.census.watch(cx, calls, session, namespace, now);
            }
            CrossBrokerOperationMessage::CallDone { id, outcome } => {
                self.call_done(id, outcome, now)
            }
        }
    }

    /// Handles an HTTP thread request that concerns calls between brokers. Any other request is
    /// returned to the caller.
    pub(crate) fn peer_request(
        &mut self,
        responder: AdminResponder,
        request: AdminRequest,
        now: Now,
    ) -> Option<(AdminResponder, AdminRequest)> {
        match request {
            AdminRequest::NextCalls => self.peers.calls.fetch(&mut self.cx, responder),
            AdminRequest::CallDone { id, outcome } => {
                self.call_done(id, outcome, now);
                self.cx.answer(responder, AdminResponse::Done);
            }
            AdminRequest::Tallies { namespaces } => {
                let own = &self.host.common.namespaces;
                let tallies = namespaces.iter().map(|name| own.of_this_broker(name));
                self.cx
                    .answer(responder, AdminResponse::Tallies(tallies.collect()));
            }
            request => return Some((responder, request)),
        }
        None
    }

    fn call_done(&mut self, id: u64, outcome: PeerBrokerQueryResult, now: Now) {
        let (cx, PerCoreClusterState { calls, census, .. }) = (&mut self.cx, &mut *self.peers);
        // The call to other brokers is missing if it has already timed out.
        let Some(purpose) = calls.finish(id) else {
            return;
        };
        let namespaces = &mut self.host.common.namespaces;
        match purpose {
            PeerRequestPurpose::Shard(request) => {
                let is_full = |cx: &EngineContext, topic: &TopicName| {
                    namespaces.is_full(cx, topic, cx.auto_creation(topic).partitions.max(1))
                };
                answer_for_shard(cx, request, outcome.exists(), is_full);
            }
            PeerRequestPurpose::Answer(responder) => cx.answer(responder, outcome.answer()),
            PeerRequestPurpose::List(session, scope) => {
                send_list(cx, session, &scope, outcome.topics())
            }
            PeerRequestPurpose::Watched(namespace) => {
                census.listed(cx, calls, &namespace, outcome.topics(), now);
            }
            PeerRequestPurpose::Census(names) => {
                census.counted(cx, calls, namespaces, &names, outcome.tallies(), now)
            }
        }
    }
}

/// Answers a request on behalf of a shard that another broker owns, given whether the topic
/// `exists` there.
fn answer_for_shard(
    cx: &mut EngineContext,
    request: ShardMessage,
    exists: Result<bool, String>,
    is_full: impl FnOnce(&EngineContext, &TopicName) -> bool,
) {
    match request {
        ShardMessage::FindTopic {
            session,
            lookup,
            topic,
        } => {
            let found = TopicExistsResponse {
                session,
                lookup,
                exists: exists == Ok(true),
                full: exists == Ok(false) && is_full(cx, &topic),
                topic,
            };
            let message = match exists {
                Ok(_) => SessionMessage::TopicExists(found),
                Err(text) => SessionMessage::TopicUnknown(Box::new((found, text))),
            };
            cx.post_to_session(session, message);
        }
        ShardMessage::SchemaOfTopic { topic, request } => match exists {
            Ok(true) => post_request(cx, request),
            Ok(false) => {
                let text = format!("Topic not found {topic}");
                refuse_request(cx, &request, (ServerError::TopicNotFound, text));
            }
            Err(text) => refuse_request(cx, &request, (error_code::TEMPORARY, text)),
        },
        ShardMessage::Admin { .. }
        | ShardMessage::Announce(_)
        | ShardMessage::Probed { .. }
        | ShardMessage::SchemaDecided { .. }
        | ShardMessage::Transaction(_) => {
            broken!("{request:?} was not for another broker")
        }
    }
}

fn send_list(
    cx: &mut EngineContext,
    session: ClientSessionRef,
    scope: &TopicListScope,
    names: Result<Vec<String>, String>,
) {
    let message = match names {
        Ok(names) => SessionMessage::Topics {
            session,
            names: scope.select(names),
        },
        Err(text) => SessionMessage::NoTopics { session, text },
    };
    cx.post_to_session(session, message);
}
