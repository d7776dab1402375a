//! The end of a session. Its producers and consumers are closed a part at a time, because one connection may have thousands.

use std::collections::VecDeque;

use super::{Session, layouts};
use crate::context::EngineContext;
use crate::message::{ClientSessionRef, TopicCommand};

/// Maximum number of producers and consumers of an ended session that are closed per event loop
/// iteration.
const CLOSES_PER_TURN: usize = 32;

/// The sessions whose socket is closed, but whose producers and consumers are still being closed.
#[derive(Default)]
pub(super) struct ClosingSessionSet(VecDeque<Box<Session>>);

impl ClosingSessionSet {
    /// Starts releasing a session's producers, consumers and watches after its socket has closed.
    pub(super) fn begin(&mut self, cx: &mut EngineContext, mut session: Box<Session>) {
        session.conn.begin_closing(cx);
        session.holds.throttle.end(&mut cx.counters.holds);
        layouts::close_all(&mut session, cx);
        if !close_part(&mut session, cx) {
            self.0.push_back(session);
        }
    }

    /// Closes the next batch of producers and consumers of the oldest ended session.
    #[inline]
    pub(super) fn advance(&mut self, cx: &mut EngineContext) {
        if self.0.front_mut().is_some_and(|it| close_part(it, cx)) {
            self.0.pop_front();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn find(&mut self, session: ClientSessionRef) -> Option<&mut Session> {
        Some(self.0.iter_mut().find(|it| it.conn.me == session)?)
    }
}

/// Closes the next watchers, producers and consumers of a session. Returns `true` if none is left.
fn close_part(session: &mut Session, cx: &mut EngineContext) -> bool {
    let has_no_watchers = session.topic_lists.close_some(&session.conn, cx);
    close_clients(session, cx) && has_no_watchers
}

/// Closes up to `CLOSES_PER_TURN` producers and consumers of a session. Returns `true` if none is
/// left.
fn close_clients(session: &mut Session, cx: &mut EngineContext) -> bool {
    let request_id = None;
    for _ in 0..CLOSES_PER_TURN {
        // This includes producers whose close is waiting for the log: no client is left to answer,
        // and their names must be freed.
        if let Some((id, producer)) = session.producers.pop_first() {
            let (client, route) = (session.client_ref(&producer, id), producer.route);
            cx.post_to_topic(route, TopicCommand::CloseProducer { client, request_id });
        } else if let Some((id, mut consumer)) = session.consumers.pop_first() {
            if let Some((route, client)) = consumer.begin_close(session.conn.me, id) {
                cx.post_to_topic(
                    route,
                    TopicCommand::CloseConsumer {
                        client,
                        request_id,
                        is_lost: !cx.is_stopping,
                    },
                );
            }
        } else {
            // Fail the liveness probes last, so that the producer or consumer holding a name has
            // left its topic by the time the probe's result arrives.
            session.liveness.fail_probes(cx);
            return true;
        }
    }
    // Use up this event loop iteration's budget for expensive commands, which defers new producers
    // and consumers, so that a reconnecting client does not conflict with its own old consumers.
    cx.turn_units = 0;
    false
}
