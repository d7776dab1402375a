//! The end of a session. Its producers and consumers are closed a part at a time, because one connection may have thousands.

use std::collections::VecDeque;

use super::{Session, layouts};
use crate::context::Context;
use crate::message::{SessionRef, ToTopic};

/// Producers and consumers of an ended session that are closed in one turn.
const CLOSES_PER_TURN: usize = 32;

/// The sessions without a socket that still have clients.
#[derive(Default)]
pub(super) struct Ending(VecDeque<Box<Session>>);

impl Ending {
    /// The socket is closed: releases what the session has opened.
    pub(super) fn begin(&mut self, cx: &mut Context, mut session: Box<Session>) {
        session.conn.begin_closing(cx);
        session.holds.throttle.end(&mut cx.counters.holds);
        session.topic_lists.close_all(&session.conn, cx);
        layouts::close_all(&mut session, cx);
        if !close_clients(&mut session, cx) {
            self.0.push_back(session);
        }
    }

    /// Closes the next part.
    #[inline]
    pub(super) fn advance(&mut self, cx: &mut Context) {
        if self.0.front_mut().is_some_and(|it| close_clients(it, cx)) {
            self.0.pop_front();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn find(&mut self, session: SessionRef) -> Option<&mut Session> {
        Some(self.0.iter_mut().find(|it| it.conn.me == session)?)
    }
}

/// True if none is left.
fn close_clients(session: &mut Session, cx: &mut Context) -> bool {
    let request_id = None;
    for _ in 0..CLOSES_PER_TURN {
        // Also producers whose close waits for the log: no client is left to answer, and their names must be free.
        if let Some((id, producer)) = session.producers.pop_first() {
            let (client, route) = (session.client_ref(&producer, id), producer.route);
            cx.post_to_topic(route, ToTopic::CloseProducer { client, request_id });
        } else if let Some((id, mut consumer)) = session.consumers.pop_first() {
            if let Some((route, client)) = consumer.begin_close(session.conn.me, id) {
                cx.post_to_topic(route, ToTopic::CloseConsumer { client, request_id });
            }
        } else {
            // Last, so that the holder of a name has left its topic when the answer to a probe arrives there.
            session.liveness.fail_probes(cx);
            return true;
        }
    }
    // Openings wait, so that a client that comes back does not find its own consumers in the way.
    cx.turn_units = 0;
    false
}
