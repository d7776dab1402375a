//! Revocation. When a permission changes, everything that sessions have open is authorized again, and what fails is
//! closed. That is why no message needs a check.

use vela_proto::ServerError;

use super::authorization::{check_and_record, permits};
use super::{
    ProducerOrConsumerLifecycleStage, ProducerOrConsumerMap, ProducerOrConsumerSlot, Session,
};
use crate::access::authorization::{Operation, ProtectedResource};
use crate::base::keys::{KeyedSlab, SessionKey, SlabKey};
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::{ProducerOrConsumerRef, ShardAndCoreId, TopicCommand};
use crate::name::TopicName;

/// Maximum number of permission checks per event loop iteration. The session that reaches the limit
/// is still checked completely, and the other sessions follow in later iterations.
const CHECKS_PER_TURN: usize = 1024;

/// The operation and resource that a producer or consumer was authorized for, kept so they can be
/// checked again.
#[derive(Debug)]
pub(super) struct AuthorizedTopicAccess {
    operation: Operation,
    topic: TopicName,
    subscription: Option<Box<str>>,
    /// The id of the PRODUCER or SUBSCRIBE request that opened the client.
    request_id: u64,
}

impl AuthorizedTopicAccess {
    /// Whether the client was admitted as the replicator of another cluster.
    pub(super) fn replicates(&self) -> bool {
        matches!(self.operation, Operation::Replicate)
    }

    /// Records a client's authorization. Returns `None` if authorization is disabled, which cannot
    /// change while the broker runs.
    pub(super) fn keep(
        cx: &EngineContext,
        operation: Operation,
        topic: &TopicName,
        subscription: Option<&str>,
        request_id: u64,
    ) -> Option<Box<Self>> {
        cx.settings.authorizer.as_ref()?;
        Some(Box::new(Self {
            operation,
            topic: topic.clone(),
            subscription: subscription.map(Box::from),
            request_id,
        }))
    }
}

/// An incremental scan that re-authorizes all sessions. It wraps around instead of restarting, so
/// frequent permission changes starve no session.
#[derive(Debug, Default)]
pub(super) struct ReauthorizationScan {
    slot: usize,
    /// The number of slots in the session table at the last permission change. Sessions in later
    /// slots never had the earlier permissions.
    span: usize,
    /// Number of slots in the session table that were not yet re-authorized since the last
    /// permission change.
    left: usize,
}

impl ReauthorizationScan {
    /// Schedules a permission check of every session in a table with `slots` slots.
    pub(super) fn schedule(&mut self, slots: usize) {
        (self.span, self.left) = (slots, slots);
    }

    pub(super) fn is_pending(&self) -> bool {
        self.left > 0
    }

    /// Re-authorizes the next batch of sessions, up to `CHECKS_PER_TURN` checks.
    pub(super) fn advance(
        &mut self,
        sessions: &mut KeyedSlab<SessionKey, Box<Session>>,
        cx: &mut EngineContext,
        now: Now,
    ) {
        let mut checks = 0;
        while self.left > 0 && checks < CHECKS_PER_TURN {
            self.left -= 1;
            self.slot = (self.slot + 1) % self.span;
            let session = sessions.find_mut(SessionKey::new(self.slot as u32));
            checks += 1 + session.map_or(0, |session| recheck(session, cx, now));
        }
    }
}

/// A producer or consumer that has lost its permission.
struct RevokedProducerOrConsumer {
    client: ProducerOrConsumerRef,
    route: ShardAndCoreId,
    /// The request id of the client's PRODUCER or SUBSCRIBE, if that is still unanswered.
    unanswered: Option<u64>,
    reason: String,
}

/// Closes the producers, consumers and watches that are no longer allowed. Returns the number of checks.
pub(super) fn recheck(session: &mut Session, cx: &mut EngineContext, now: Now) -> usize {
    let checks = session.producers.len()
        + session.consumers.len()
        + watched(session).count()
        + session.layouts.watches.len();
    let request_id = None;
    for revoked in revoked(session, cx, &session.producers) {
        let client = revoked.client;
        if revoked.unanswered.is_none() {
            cx.post_to_topic(revoked.route, TopicCommand::RevokeProducer { client });
        } else {
            cx.post_to_topic(
                revoked.route,
                TopicCommand::CloseProducer { client, request_id },
            );
            session.closed_by_broker(cx, client, now);
        }
        report_revoked(session, cx, revoked);
    }
    for revoked in revoked(session, cx, &session.consumers) {
        let client = revoked.client;
        cx.post_to_topic(
            revoked.route,
            TopicCommand::CloseConsumer {
                client,
                request_id,
                is_lost: false,
            },
        );
        session.consumer_closed(cx, client, None, true);
        report_revoked(session, cx, revoked);
    }
    // The protocol has no command that ends a topic list or layout watch, so the connection is
    // closed. A client that reconnects repeats the request and gets the reason.
    let lost = watched(session)
        .find_map(|(operation, resource)| permits(session, cx, operation, resource).err());
    if let Some(reason) = lost {
        tracing::info!(peer = %session.conn.peer.address, ?reason, "permission revoked: the connection is closed");
        cx.counters.unauthorized += 1;
        session.conn.close(cx);
    } else {
        super::scalable_lists::resume(session, cx);
    }
    checks
}

/// Returns the permissions needed for the topic lists, topic layouts and consumer groups whose
/// changes are sent to the client.
fn watched(session: &Session) -> impl Iterator<Item = (Operation, ProtectedResource<'_>)> {
    let namespaces = session
        .topic_lists
        .namespaces()
        .map(ProtectedResource::namespace);
    let lists = namespaces.map(|namespace| (Operation::ListTopics, namespace));
    lists.chain(session.layouts.operations())
}

fn revoked(
    session: &Session,
    cx: &mut EngineContext,
    clients: &ProducerOrConsumerMap,
) -> Vec<RevokedProducerOrConsumer> {
    let mut check = |id: u64, client: &ProducerOrConsumerSlot| {
        let authorized = client.authorized.as_ref()?;
        let unanswered = match client.state {
            ProducerOrConsumerLifecycleStage::Opening => Some(authorized.request_id),
            ProducerOrConsumerLifecycleStage::Open(_) => None,
            ProducerOrConsumerLifecycleStage::Closing => return None,
        };
        let resource =
            ProtectedResource::topic(&authorized.topic, authorized.subscription.as_deref());
        let reason = check_and_record(session, cx, authorized.operation, resource).err()?;
        Some(RevokedProducerOrConsumer {
            reason,
            client: session.client_ref(client, id),
            route: client.route,
            unanswered,
        })
    };
    let revoked = clients.iter().filter_map(|(id, client)| check(*id, client));
    revoked.collect()
}

/// Logs a revocation, and answers the client's pending open request, because a topic does not
/// answer a waiting client that gets closed.
fn report_revoked(
    session: &mut Session,
    cx: &mut EngineContext,
    revoked: RevokedProducerOrConsumer,
) {
    tracing::info!(peer = %session.conn.peer.address, reason = ?revoked.reason, "permission revoked: a producer or consumer is closed");
    cx.counters.unauthorized += 1;
    if let Some(request_id) = revoked.unanswered {
        let (error, text) = (ServerError::AuthorizationError, revoked.reason);
        session.conn.send_error(cx, request_id, error, text);
    }
}
