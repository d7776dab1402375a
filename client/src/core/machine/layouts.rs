//! Watches of a scalable topic's segment layout, which the broker keeps up to date, and the calls
//! from the client's state machine into its [`ScalableProducer`]s.

use std::cmp::Reverse;
use std::sync::Arc;

use vela_proto::base_command::Type;
use vela_proto::{
    BaseCommand, CommandScalableTopicClose, CommandScalableTopicLookup, CommandScalableTopicUpdate,
    ServerError,
};

use super::super::config::refuse;
use super::super::connection::base;
use super::super::event::{Event, TopicsChanged};
use super::super::layout::TopicSegmentLayout;
use super::super::lookup::{BrokerConnectStage, BrokerConnectState, ConnectionRequester};
use super::super::requests::PendingRequestKind;
use super::super::{ConnKey, Nanos, ProducerKey, Ticket, WatchKey};
use super::scalable::ScalableProducer;
use super::{ClientTimerTarget, Machine};
use crate::error::{Error, Result};

pub(super) struct SegmentLayoutWatch {
    pub(super) way: BrokerConnectState,
    pub(super) topic: String,
    /// The producer that routes by the watched layout of a scalable topic. Without a producer,
    /// layout changes are reported as events.
    producer: Option<ProducerKey>,
    layout: Option<Arc<TopicSegmentLayout>>,
}

impl SegmentLayoutWatch {
    /// Returns the connection on which this watch of a scalable topic's segment layout is
    /// registered with a broker.
    fn conn(&self) -> Option<ConnKey> {
        match self.way.place {
            BrokerConnectStage::Opening { conn } | BrokerConnectStage::Attached { conn } => {
                Some(conn)
            }
            _ => None,
        }
    }
}

impl<S: Ticket> Machine<S> {
    /// Starts watching a scalable topic's segment layout, across reconnects. Without a `producer`,
    /// [`Event::Topics`] reports the segments of each layout, and [`Event::WatchFailed`] ends the
    /// watch.
    pub(crate) fn follow_layout(
        &mut self,
        now: Nanos,
        topic: &str,
        producer: Option<ProducerKey>,
    ) -> Result<WatchKey> {
        if self.single_connection {
            let reason = "a scalable topic needs a client that makes its own connections";
            return Err(refuse("topic", topic, reason));
        }
        let key = WatchKey(self.next_key());
        let session = SegmentLayoutWatch {
            way: BrokerConnectState::new(self.config.backoff, now, self.config.operation_timeout),
            topic: topic.to_owned(),
            producer,
            layout: None,
        };
        self.layouts.insert(key, session);
        self.start_attach(now, ConnectionRequester::Layout(key));
        Ok(key)
    }

    /// Returns the most recently received segment layout of the scalable topic that `key` watches.
    pub(crate) fn layout(&self, key: WatchKey) -> Option<Arc<TopicSegmentLayout>> {
        self.layouts.get(&key)?.layout.clone()
    }

    /// Requests a scalable topic's segment layout again. This detects a deleted topic, which
    /// brokers do not report to clients that watch its layout.
    pub(crate) fn refresh_layout(&mut self, now: Nanos, key: WatchKey) {
        if let Some(conn) = self.layouts.get(&key).and_then(|it| it.way.attached()) {
            self.say_close_layout(conn, key);
            self.ask_layout(now, conn, key);
        }
    }

    pub(crate) fn close_layout(&mut self, key: WatchKey) {
        let owner = ConnectionRequester::Layout(key);
        self.requests.forget(|it| {
            it == PendingRequestKind::Open(owner) || it == PendingRequestKind::Lookup(owner)
        });
        if let Some(conn) = self.layouts.remove(&key).and_then(|it| it.conn()) {
            self.say_close_layout(conn, key);
        }
    }

    fn say_close_layout(&mut self, conn: ConnKey, key: WatchKey) {
        let command = BaseCommand {
            scalable_topic_close: Some(CommandScalableTopicClose { session_id: key.0 }),
            ..base(Type::ScalableTopicClose)
        };
        self.send_command(conn, &command);
        self.notify_output(conn);
    }

    pub(super) fn ask_layout(&mut self, now: Nanos, conn: ConnKey, key: WatchKey) {
        let (Some(session), Some(connection)) = (self.layouts.get(&key), self.conns.get(&conn))
        else {
            return;
        };
        let owner = ConnectionRequester::Layout(key);
        if !connection.features.supports_scalable_topics() {
            let error = Error::Broker {
                code: ServerError::NotAllowedError,
                message: "the broker does not support scalable topics".into(),
            };
            return self.attach_failed(now, owner, error);
        }
        let command = BaseCommand {
            scalable_topic_lookup: Some(CommandScalableTopicLookup {
                session_id: key.0,
                topic: session.topic.clone(),
                // Auto-create only on the first lookup, so that a deleted topic is not recreated.
                create_if_missing: Some(!session.way.established),
            }),
            ..base(Type::ScalableTopicLookup)
        };
        // The command has no request id. The request is registered only for its timeout.
        self.requests
            .add(now, conn, PendingRequestKind::Open(owner));
        self.send_command(conn, &command);
        self.place(owner, BrokerConnectStage::Opening { conn });
    }

    /// Handles SCALABLE_TOPIC_UPDATE, which carries a scalable topic's segment layout. A layout
    /// with a lower epoch than the current one is accepted too, because the topic may have been
    /// restored or recreated.
    pub(super) fn on_layout(
        &mut self,
        now: Nanos,
        conn: ConnKey,
        update: CommandScalableTopicUpdate,
    ) {
        let (key, code) = (WatchKey(update.session_id), update.error());
        let owner = ConnectionRequester::Layout(key);
        let Some(session) = self
            .layouts
            .get_mut(&key)
            .filter(|it| it.conn() == Some(conn))
        else {
            return; // It was closed, or has left this connection.
        };
        self.requests
            .forget(|it| it == PendingRequestKind::Open(owner));
        let layout = match (update.dag, update.error) {
            (Some(dag), None) => TopicSegmentLayout::new(&session.topic, dag),
            _ => Err(Error::Broker {
                code,
                message: update.message.unwrap_or_default(),
            }),
        };
        let layout = match layout {
            Ok(layout) => Arc::new(layout),
            Err(error) => return self.attach_failed(now, owner, error),
        };
        session.way.succeeded(conn);
        session.layout = Some(Arc::clone(&layout));
        if let Some(producer) = session.producer {
            self.with_scalable(producer, |it, machine| it.follow(machine, now, layout));
        } else {
            let change = TopicsChanged::All(layout.segments().map(|it| it.topic.clone()).collect());
            self.events.push_back(Event::Topics { watch: key, change });
        }
    }

    pub(super) fn fail_layout(&mut self, key: WatchKey, error: Error) {
        let Some(producer) = self.layouts.get(&key).map(|it| it.producer) else {
            return;
        };
        self.close_layout(key);
        match producer {
            Some(producer) => self.fail_scalable(producer, error),
            None => self
                .events
                .push_back(Event::WatchFailed { watch: key, error }),
        }
    }

    /// Fails all producers of scalable topics and all watches of their segment layouts.
    pub(super) fn close_scalable_topics(&mut self, now: Nanos, error: &Error) {
        for key in sorted(self.scalable.keys()) {
            self.with_scalable(key, |it, machine| it.fail(machine, now, error.clone()));
        }
        for key in sorted(self.layouts.keys()) {
            self.fail_layout(key, error.clone());
        }
    }

    /// Calls `run` with a scalable topic's producer and the state machine. Returns `None` if there
    /// is no such producer, or if it is already in such a call.
    pub(super) fn with_scalable<R>(
        &mut self,
        key: ProducerKey,
        run: impl FnOnce(&mut ScalableProducer<S>, &mut Self) -> R,
    ) -> Option<R> {
        let mut producer = self.scalable.remove(&key)?;
        let result = run(&mut producer, self);
        if producer.settle(self) {
            self.scalable.insert(key, producer);
        }
        Some(result)
    }

    /// Schedules an immediate timer, on which a scalable topic's producer checks the state of its
    /// per-segment producers.
    pub(super) fn wake_scalable(&mut self, key: ProducerKey) {
        self.timers
            .push(Reverse((0, ClientTimerTarget::Scalable(key))));
    }

    fn fail_scalable(&mut self, key: ProducerKey, error: Error) {
        self.with_scalable(key, |it, _| it.failure = Some(error));
        self.wake_scalable(key);
    }

    /// If the producer `key` writes to a segment of a scalable topic, lets the producer of the
    /// whole topic react to its state change.
    pub(super) fn segment_changed(&mut self, key: ProducerKey) {
        let Some(slot) = self.producers.get_mut(&key) else {
            return;
        };
        let Some(whole) = slot.whole else { return };
        if slot.outcome.is_none() && slot.producer.is_finished() {
            slot.outcome = Some(Error::TopicTerminated);
            self.wake_scalable(whole);
        }
        self.with_scalable(whole, |_, _| ());
    }

    /// Stops the producer of a scalable topic's segment, so that the producer of the whole topic
    /// takes back its pending messages for rerouting. Returns `false` for any other producer.
    pub(super) fn stop_segment(&mut self, key: ProducerKey, error: &Error) -> bool {
        let Some(slot) = self.producers.get_mut(&key).filter(|slot| !slot.closing) else {
            return false;
        };
        let Some(whole) = slot.whole else {
            return false;
        };
        slot.outcome = Some(error.clone());
        slot.producer.detached();
        (slot.way.place, slot.way.established) =
            (BrokerConnectStage::Retry { at: Nanos::MAX }, true);
        self.wake_scalable(whole);
        true
    }
}

/// Returns a hash map's keys in sorted order, which keeps the state machine deterministic.
pub(super) fn sorted<'a, K: Copy + Ord + 'a>(keys: impl Iterator<Item = &'a K>) -> Vec<K> {
    let mut keys: Vec<K> = keys.copied().collect();
    keys.sort_unstable();
    keys
}
