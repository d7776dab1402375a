//! Redirects clients whose topic has migrated to another cluster.
//!
//! As in Pulsar, TOPIC_MIGRATED and a close command replace the response to PRODUCER or SUBSCRIBE.
//! A client that cannot follow the redirect gets an error for those commands, and its already open
//! consumers stay open.

use vela_proto::ServerError;
use vela_proto::command_topic_migrated::ResourceType;

use super::client_events::{is_current, remove};
use super::rechecks::{self, ClientChosenId};
use super::{ProducerOrConsumerLifecycleStage, Session};
use crate::context::EngineContext;
use crate::message::{ProducerOrConsumerRef, TopicCommand};
use crate::metadata::migration::MigrationTargetCluster;
use crate::wire::reply::{self, BrokerServiceUrls};

/// Since this protocol version a peer understands TOPIC_MIGRATED.
const MIGRATION_VERSION: i32 = 20;

/// Returns whether a client can follow a redirect to another cluster. The broker's in-process
/// connections (local port 0) cannot.
fn can_follow(session: &Session) -> bool {
    session.conn.peer.version >= MIGRATION_VERSION && session.conn.local.port() != 0
}

fn refuse(
    session: &mut Session,
    cx: &mut EngineContext,
    request_id: u64,
    to: &MigrationTargetCluster,
) {
    let text = format!("The topic has migrated to the cluster at {}", to.url());
    (session.conn).send_error(cx, request_id, ServerError::TopicTerminatedError, text);
}

pub(super) fn redirect_producer(
    session: &mut Session,
    cx: &mut EngineContext,
    client: ProducerOrConsumerRef,
    request_id: u64,
    to: &MigrationTargetCluster,
) {
    rechecks::forget(&mut session.conn, ClientChosenId::Request(request_id));
    if remove(&mut session.producers, client).is_none() || !can_follow(session) {
        return refuse(session, cx, request_id, to);
    }
    let conn = &mut session.conn;
    conn.send(
        cx,
        &reply::topic_migrated(ResourceType::Producer, client.id, to),
    );
    conn.send(
        cx,
        &reply::close_producer(client.id, BrokerServiceUrls::default()),
    );
}

pub(super) fn redirect_consumer(
    session: &mut Session,
    cx: &mut EngineContext,
    client: ProducerOrConsumerRef,
    request_id: Option<u64>,
    to: &MigrationTargetCluster,
) {
    let follows = can_follow(session) && is_current(&session.consumers, client);
    match (request_id, session.consumers.get(&client.id)) {
        (Some(request_id), _) if follows => {
            rechecks::forget(&mut session.conn, ClientChosenId::Request(request_id))
        }
        (Some(request_id), _) => {
            remove(&mut session.consumers, client);
            return refuse(session, cx, request_id, to);
        }
        (None, Some(known))
            if follows && matches!(known.state, ProducerOrConsumerLifecycleStage::Open(_)) =>
        {
            cx.post_to_topic(
                known.route,
                TopicCommand::CloseConsumer {
                    client,
                    request_id,
                    is_lost: false,
                },
            );
        }
        (None, _) => return,
    }
    remove(&mut session.consumers, client);
    let conn = &mut session.conn;
    conn.send(
        cx,
        &reply::topic_migrated(ResourceType::Consumer, client.id, to),
    );
    conn.send(
        cx,
        &reply::close_consumer(client.id, BrokerServiceUrls::default()),
    );
}
