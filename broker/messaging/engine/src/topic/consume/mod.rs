//! A topic's subscriptions and consumers: creating, joining, leaving, deleting.

pub(super) mod cursor;
mod dispatch;
pub(super) mod failover;
mod policies;
pub(super) mod selectors;
pub(super) mod stats;

use vela_base::invariant::{broken, subtract};
use vela_log::{CursorId, CursorRole, LogRecord, Position};
use vela_proto::ServerError;

use self::cursor::ConsumerDisconnectReason;
use self::policies::check_consumer_policies;
use super::clients::{ProducerOrConsumerHandle, TopicAttachError, TopicAttachRequest};
use super::commands::ConsumerAndRequestId;
use super::footprint::MemoryUsageByKind;
use super::produce::terminate;
use super::replication::{is_foreign, reading};
use super::{Topic, TopicContext, compaction, discards, reads, replicated_subscriptions, segment};
use crate::base::discards::Discard;
use crate::base::error_code;
use crate::base::keys::{ConsumerKey, SubscriptionKey};
use crate::base::murmur::murmur3;
use crate::base::timers::TopicTimerAction;
use crate::commit::attributes;
use crate::context::EngineContext;
use crate::message::{
    OpenConsumer, ProducerConsumerEvent, ProducerOrConsumerRef, SchemaCheckState, SubType,
};
use crate::schema::request::SchemaQuery;
use crate::subscription::delayed::bookmark;
use crate::subscription::dispatcher::Dispatcher;
use crate::subscription::joining::ConsumerAdmissionResult;
use crate::subscription::selection::admission::SubscriptionAndConsumerFilters;
use crate::subscription::{ORPHAN_MS, Subscription, reservations, roles};
use crate::topic::lifetime::readers;

/// The dispatcher that a subscription gets if this is its first consumer.
pub(crate) fn new_dispatcher(
    cx: &EngineContext,
    open: &OpenConsumer,
) -> Result<Dispatcher, TopicAttachError> {
    if open.sub_type == SubType::KeyShared && !cx.settings.subscription_key_shared_enable {
        let text = "Key_Shared subscriptions are disabled: subscriptionKeySharedEnable is false";
        return Err((ServerError::NotAllowedError, text.into()));
    }
    Dispatcher::new(open, &cx.settings).map_err(|refused| {
        let text = format!(
            "Subscription '{}' of {}: {refused}",
            open.subscription, open.topic
        );
        (ServerError::ConsumerAssignError, text)
    })
}

/// Builds the dispatcher and the message filters that a SUBSCRIBE requests.
fn parts_of(
    topic: &Topic,
    cx: &TopicContext<'_>,
    open: &OpenConsumer,
) -> Result<(Dispatcher, SubscriptionAndConsumerFilters), TopicAttachError> {
    let dispatcher = new_dispatcher(cx.engine, open)?;

    Ok((dispatcher, selectors::admit(topic, cx, open)?))
}

/// Notifies a consumer's session that the consumer was closed without a CLOSE_CONSUMER from the
/// client.
fn notify_closed(cx: &mut EngineContext, client: ProducerOrConsumerRef, by_broker: bool) {
    let closed = ProducerConsumerEvent::ConsumerClosed {
        request_id: None,
        by_broker,
    };
    cx.notify_client(client, closed);
}

fn is_reached(count: usize, limit: u32) -> bool {
    limit > 0 && count >= limit as usize
}

impl Topic {
    /// Handles a SUBSCRIBE command.
    pub(super) fn open_consumer(
        &mut self,
        cx: &mut TopicContext<'_>,
        client: ProducerOrConsumerRef,
        mut open: Box<OpenConsumer>,
    ) {
        let refuse = |cx: &mut TopicContext<'_>, open, error| {
            let opening = TopicAttachRequest::Consumer(open);
            cx.clients.refuse(cx.engine, client, &opening, error);
        };
        let checked = match open.is_pump {
            true => reading::admit(self, cx, &mut open),
            false => check_consumer_policies(self, cx, &open),
        };
        let parts = match checked.and_then(|()| parts_of(self, cx, &open)) {
            Ok(parts) => parts,
            Err(error) => return refuse(cx, open, error),
        };
        if let Some(query) = self.schema_query(&mut open) {
            let opening = TopicAttachRequest::Consumer(open);
            return cx.clients.await_schema(
                cx.engine,
                client,
                opening,
                (self.key, self.state.id),
                query,
            );
        }
        let wanted = segment::TopicSegmentSubscribeRequest {
            name: &open.subscription,
            earliest: open.earliest,
            queue: open.sub_type == SubType::Shared,
            properties: &open.properties,
        };
        match open.durable.then(|| segment::register(self, cx, &wanted)) {
            None | Some(Ok(None)) => {}
            Some(Ok(Some(error))) => {
                let opening = TopicAttachRequest::Consumer(open);
                return (cx.clients).await_metadata(cx.timers, cx.now, client, opening, error);
            }
            Some(Err(error)) => return refuse(cx, open, error),
        }
        self.forget_unloaded_reader(cx, &open);
        let key = match self.sub_names.get(&open.subscription) {
            Some(key) => *key,
            None => self.create_subscription(cx, &open),
        };
        let persistent = self.is_persistent();
        let sub = &mut self.subs[key];
        match sub.admission(client, &open, &parts.0, !persistent) {
            ConsumerAdmissionResult::Granted => {
                match selectors::adopt(self, cx, key, &open, parts.1) {
                    Ok(filters) => self.join(cx, client, key, &open, (parts.0, filters)),
                    Err(error) => refuse(cx, open, error),
                }
            }
            ConsumerAdmissionResult::Refused(error, text) => refuse(cx, open, (error, text)),
            ConsumerAdmissionResult::Unless(holder, error, text) => {
                let (opening, error) = (TopicAttachRequest::Consumer(open), (error, text));
                cx.clients
                    .await_probe(cx.engine, client, opening, holder, error);
            }
            ConsumerAdmissionResult::Later => {
                sub.waiting.push((client, open));
                cx.clients.suspend(client, None);
            }
        }
    }

    /// Ends the subscription of a reader that an unload has closed, if another reader takes its name,
    /// or if it would skip entries after the start that the client asks for.
    fn forget_unloaded_reader(&mut self, cx: &mut TopicContext<'_>, open: &OpenConsumer) {
        let Some(&key) = self.sub_names.get(&open.subscription) else {
            return;
        };
        let sub = &self.subs[key];
        let Some(name) = sub.unloaded_reader.filter(|_| !sub.resetting) else {
            return;
        };
        let next = (open.start).and_then(|it| self.state.ledgers.next(it.stored()));
        let skips = next.is_some_and(|it| it <= sub.own.mark_delete());
        if skips || name != murmur3(open.name.as_bytes()) {
            let at = readers::position(sub);
            readers::expect_again(self, at, cx.now);
            self.remove_subscription(cx, key);
        }
    }

    /// Adds an admitted consumer to its subscription, and answers its SUBSCRIBE.
    fn join(
        &mut self,
        cx: &mut TopicContext<'_>,
        client: ProducerOrConsumerRef,
        key: SubscriptionKey,
        open: &OpenConsumer,
        (dispatcher, filters): (Dispatcher, SubscriptionAndConsumerFilters),
    ) {
        let persistent = self.is_persistent();
        let sub = &mut self.subs[key];
        // A cursor that other consumers use is not moved back in time for this consumer's start
        // rollback duration.
        let rolls_back = open.rollback_seconds > 0 && sub.consumers.is_empty() && persistent;
        let consumer = sub.join(client, open, dispatcher, cx.engine, cx.now);
        filters.apply(sub, consumer, &self.state, &cx.engine.settings);
        if sub.consumers.len() == 1 {
            bookmark::resume(sub, &self.state);
        }
        if crate::subscription::recall::is_in_progress(sub) || !sub.entries.delayed.is_empty() {
            self.mark_dirty(cx.dirty);
        }
        cx.clients.insert(
            client,
            self.key,
            ProducerOrConsumerHandle::Consumer(key, consumer),
        );
        cx.clients.pumps += usize::from(open.is_pump);
        if self.subs[key].selection.is_some() {
            self.charge_subscription(cx, key);
        }
        self.configure_subscription(cx, key);
        failover::elect(self, cx, key, Some(client));
        terminate::consumer_joined(self, key);
        replicated_subscriptions::consumer_joined(self, cx, key, open.replicate);
        let who = (Some(&*open.subscription), &*open.name);
        cx.engine.refusals.admitted(&self.name, who, &open.address);
        let request_id = open.request_id;
        if rolls_back {
            let since = cx
                .now
                .wall_ms
                .saturating_sub(open.rollback_seconds.saturating_mul(1000));
            self.subs[key].begin_seek(client);
            let request = ConsumerAndRequestId {
                client,
                sub: key,
                id: request_id,
            };
            reads::find_time(self, cx, since, reads::TimeSearchPurpose::Rollback(request));
        } else {
            self.notify_after_commit(
                cx,
                client,
                ProducerConsumerEvent::ConsumerOpened { request_id },
            );
        }
        self.resume_commands(cx, client);
    }

    /// Checks that the topic may have one more subscription. The compaction subscription does not
    /// count toward the limit.
    pub(super) fn check_subscription_limit(&self) -> Result<(), String> {
        let limit = self.limits.unwrap_or_default().subscriptions;
        let internal = usize::from(compaction::subscription(self).is_some());
        if is_reached(self.subscription_count() - internal, limit) {
            return Err(format!(
                "Topic {} has reached its limit of subscriptions: maxSubscriptionsPerTopic is {limit}",
                self.name
            ));
        }
        Ok(())
    }

    /// Returns the schema registry query needed to admit a consumer, if any.
    fn schema_query(&self, open: &mut OpenConsumer) -> Option<SchemaQuery> {
        let (schema, denial) = match std::mem::replace(&mut open.schema, SchemaCheckState::Absent) {
            SchemaCheckState::Given { schema, denial } => (schema, denial),
            decided => {
                open.schema = decided;
                return None;
            }
        };
        // A consumer may define the schema of a topic that is empty and unused. AUTO_CONSUME
        // consumers do not count as users.
        let mut consumers = self
            .subs
            .values(roles::visible)
            .flat_map(|sub| sub.consumers.iter());
        let is_replicated = !self.replicators.is_empty()
            || self
                .producers
                .values()
                .next()
                .is_some_and(|it| it.open.replicator.is_some());
        let idle = self
            .producers
            .values()
            .all(|it| it.open.replicator.is_some())
            && !replicated_subscriptions::may_have_messages(self)
            && (self.is_persistent() || self.counters.entries_added == 0)
            && (is_replicated || consumers.all(|(_, consumer)| consumer.any_schema));
        // A consumer that may not add its schema must still be able to reconnect once the topic is in use.
        open.any_schema |= denial.is_some();
        Some(SchemaQuery::Consume {
            schema,
            idle: idle || denial.is_some(),
            is_read_only: is_replicated || denial.is_some(),
        })
    }

    fn create_subscription(
        &mut self,
        cx: &mut TopicContext<'_>,
        open: &OpenConsumer,
    ) -> SubscriptionKey {
        let mark_delete = match open.start.filter(|_| !open.durable).map(Position::stored) {
            Some(Position::EARLIEST) => Position::EARLIEST,
            Some(start) if is_foreign(self, start) => {
                super::replication::report_foreign(self, cx, &open.subscription);
                Position::EARLIEST
            }
            // A Java reader that reconnects before the first entry of a ledger names entry -1.
            Some(start) if start.ledger >= 0 && start <= self.confirmed => {
                self.state.ledgers.prev(start)
            }
            Some(start) if start != Position::LATEST && start < Position::new(0, 0) => {
                Position::EARLIEST
            }
            _ if open.earliest => Position::EARLIEST,
            // Start at the last readable position, so as not to begin in the middle of an open
            // transaction or of a chunked message.
            _ => super::uploads::stop_before(self, self.last_readable(), cx.now.ms),
        };
        if open.durable && self.is_persistent() {
            return self.create_durable(cx, &open.subscription, mark_delete, &open.properties);
        }
        let mut sub = Subscription::new(&open.subscription, CursorRole::Reader, None, mark_delete);
        sub.own_properties.clone_from(&open.properties);
        let key = self.insert_subscription(cx, sub);
        readers::store_presence(self, cx.commits, cx.now);
        key
    }

    /// Creates a durable subscription.
    pub(super) fn create_durable(
        &mut self,
        cx: &mut TopicContext<'_>,
        name: &str,
        mark_delete: Position,
        properties: &[(String, String)],
    ) -> SubscriptionKey {
        replicated_subscriptions::unconsumed::starting(
            self,
            cx,
            self.state.next_cursor,
            mark_delete,
        );
        super::lifetime::unclaimed::report_first_subscription(self, name, mark_delete);
        let cursor = self.create_cursor(cx, name, mark_delete, properties);
        let sub = Subscription::new(name, CursorRole::named(name), Some(cursor), mark_delete);
        self.insert_subscription(cx, sub)
    }

    pub(super) fn create_cursor(
        &mut self,
        cx: &mut TopicContext<'_>,
        name: &str,
        mark_delete: Position,
        properties: &[(String, String)],
    ) -> CursorId {
        let properties: Vec<_> = properties
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()))
            .collect();
        let state = self.state.change(&mut cx.commits.checkpoint);
        let (topic, cursor) = (state.id, state.next_cursor);
        cx.commits.append(&LogRecord::CursorCreated {
            topic,
            cursor,
            name,
            mark_delete,
            properties: properties.as_slice().into(),
        });
        if state
            .create_cursor(cursor, name, mark_delete, &properties)
            .is_err()
        {
            broken!("cursor {cursor} of {} was given before", self.name);
        }
        cursor
    }

    pub(super) fn insert_subscription(
        &mut self,
        cx: &mut TopicContext<'_>,
        mut sub: Subscription,
    ) -> SubscriptionKey {
        sub.idle_since = Some(cx.now.ms);
        self.footprint.add(MemoryUsageByKind::of(self, &sub));
        let name = sub.name.clone();
        let key = self.subs.insert(sub);
        self.sub_names.insert(name, key);
        match self.subs[key].role {
            CursorRole::Replicator => self.replicators.push(key),
            CursorRole::Durable | CursorRole::Reader | CursorRole::Compaction => {
                cx.clients.subscriptions += 1
            }
        }
        key
    }

    /// Removes a consumer; its unacknowledged messages go to the others. A non-durable subscription ends with its last
    /// consumer, unless that `reconnects`.
    pub(super) fn remove_consumer(
        &mut self,
        cx: &mut TopicContext<'_>,
        key: SubscriptionKey,
        consumer: ConsumerKey,
        reconnects: bool,
    ) {
        let waits = reconnects && self.is_persistent();
        let sub = &mut self.subs[key];
        let Some(removed) = sub.dismiss(consumer) else {
            return;
        };
        cx.clients.remove(removed.client);
        let (who, (unwritten, _)) = ((self.key, key, consumer), removed.window());
        cx.engine.output.leave(removed.outlet, who, unwritten);
        if sub.consumers.is_empty() {
            sub.idle_since = Some(cx.now.ms);
            if sub.entries.delayed.is_in_use() && !self.deleted {
                let state = self.state.change(&mut cx.commits.checkpoint);
                bookmark::renew(sub, cx.commits, state);
            }
            sub.rewind(sub.mark_delete(&self.state));
            match sub.role {
                CursorRole::Replicator => {
                    subtract!(cx.clients.pumps, 1, "readers of replicators");
                    self.mark_dirty(cx.dirty);
                }
                CursorRole::Reader if waits => self.await_reconnect(cx, key, cx.now.ms + ORPHAN_MS),
                CursorRole::Reader => return self.remove_subscription(cx, key),
                CursorRole::Durable | CursorRole::Compaction => {}
            }
        } else {
            sub.unblock(cx.engine, None);
            self.mark_dirty(cx.dirty);
            failover::elect(self, cx, key, None);
        }
        self.update_unacked_state(cx, key);
    }

    fn await_reconnect(&mut self, cx: &mut TopicContext<'_>, key: SubscriptionKey, until: u64) {
        self.subs[key].orphaned_until = Some(until);
        cx.timers
            .set(until, self.timer(TopicTimerAction::Orphan(key)));
    }

    /// Deletes a non-durable subscription whose consumer has not reconnected in time.
    pub(super) fn on_orphan_timer(&mut self, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
        let expired =
            |sub: &&Subscription| sub.orphaned_until.is_some_and(|until| until <= cx.now.ms);
        match self.subs.find(key).filter(expired) {
            // Wait for a seek that is still reading to finish first.
            Some(sub) if sub.resetting => self.await_reconnect(cx, key, cx.now.ms + ORPHAN_MS),
            Some(_) => self.remove_subscription(cx, key),
            None => {}
        }
    }

    /// Disconnects all consumers of a subscription, except for `except`.
    pub(super) fn disconnect_consumers(
        &mut self,
        cx: &mut TopicContext<'_>,
        key: SubscriptionKey,
        except: Option<ProducerOrConsumerRef>,
        why: ConsumerDisconnectReason,
    ) {
        let Some(sub) = self.subs.find(key) else {
            return;
        };
        let closed: Vec<(ConsumerKey, ProducerOrConsumerRef)> = sub
            .consumers
            .iter()
            .filter(|(consumer, _)| {
                why != ConsumerDisconnectReason::Seek || sub.dispatcher.is_active(*consumer)
            })
            .map(|(key, consumer)| (key, consumer.client))
            .filter(|(_, client)| except.is_none_or(|kept| kept.key() != client.key()))
            .collect();
        if why == ConsumerDisconnectReason::Unload
            && (sub.role, sub.sub_type()) == (CursorRole::Reader, SubType::Exclusive)
            && let Some(reader) = sub.consumers.first()
        {
            self.subs[key].unloaded_reader = Some(murmur3(reader.name.as_bytes()));
        }
        for (consumer, client) in closed {
            notify_closed(cx.engine, client, true);
            self.remove_consumer(cx, key, consumer, why != ConsumerDisconnectReason::End);
        }
    }

    /// Handles an UNSUBSCRIBE command.
    pub(super) fn unsubscribe(
        &mut self,
        cx: &mut TopicContext<'_>,
        request: ConsumerAndRequestId,
        consumer: ConsumerKey,
        force: bool,
    ) {
        let (client, key) = (request.client, request.sub);
        let (name, consumers) = (&self.subs[key].name, self.subs[key].consumers.len());
        if consumers > 1 && !force {
            let text = format!(
                "Subscription '{name}' of {} has {consumers} consumers; close the others or force it",
                self.name
            );
            return request.fail(cx.engine, error_code::FAILED_CALL, text);
        }
        if let Some(text) = segment::deletion_refusal(self, cx.engine, name) {
            return request.fail(cx.engine, ServerError::NotAllowedError, text);
        }
        self.disconnect_consumers(cx, key, Some(client), ConsumerDisconnectReason::End);
        self.remove_consumer(cx, key, consumer, false);
        self.delete_subscription(cx, key);
        notify_closed(cx.engine, client, false);
        self.respond_after_commit(cx, request.done());
    }

    /// Deletes a subscription without consumers, and its cursor. A non-durable one may have ended with its last consumer.
    pub(super) fn delete_subscription(&mut self, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
        if let Some(cursor) = self.subs.find(key).and_then(|sub| sub.cursor) {
            discards::count(
                self,
                cx.engine,
                Discard::SubscriptionDeleted,
                discards::owed(self, key),
            );
            replicated_subscriptions::deleting(self, cx, key);
            let before = MemoryUsageByKind::of(self, &self.subs[key]);
            let state = self.state.change(&mut cx.commits.checkpoint);
            attributes::delete_cursor(cx.commits, state, cursor);
            self.footprint
                .replace(before, MemoryUsageByKind::of(self, &self.subs[key]));
        }
        self.remove_subscription(cx, key);
    }

    /// Removes a subscription from memory. Consumers that were waiting for its seek are subscribed
    /// again.
    pub(super) fn remove_subscription(&mut self, cx: &mut TopicContext<'_>, key: SubscriptionKey) {
        if self.subs.find(key).is_some() {
            self.release_limits(cx, key);
        }
        let Some(mut sub) = self.subs.remove(key) else {
            return;
        };
        self.footprint.remove(MemoryUsageByKind::of(self, &sub));
        let (messages, bytes) = sub.delivered();
        self.counters.delivered_to_deleted.0 += messages;
        self.counters.delivered_to_deleted.1 += bytes;
        self.sub_names.remove(&sub.name);
        self.end_announced.remove(&key);
        if sub.is_replicator() {
            self.replicators.retain(|each| *each != key);
        } else {
            subtract!(cx.clients.subscriptions, 1, "subscriptions of a shard");
        }
        if !self.deleted {
            let state = self.state.change(&mut cx.commits.checkpoint);
            sub.leave_view(cx.commits, state);
            reservations::forget(&sub, state);
            self.trim(cx.commits, cx.now);
            if sub.is_compaction() {
                compaction::discard_view(self, cx);
            }
        }
        self.reopen(cx, sub.waiting);
    }

    /// Resumes the SUBSCRIBE requests that waited for a seek, except those whose consumer was
    /// closed meanwhile.
    fn reopen(
        &mut self,
        cx: &mut TopicContext<'_>,
        waiting: Vec<(ProducerOrConsumerRef, Box<OpenConsumer>)>,
    ) {
        for (client, open) in waiting {
            if cx.clients.is_suspended(client) {
                self.open_consumer(cx, client, open);
            }
        }
    }
}
