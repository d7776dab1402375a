//! The state machine that replicates one topic to one cluster. Every failure is handled in the same
//! way: close the producer, back off, and restart from the cursor.

use std::mem;

use vela_codec::hot::{MessageView, ReceiptView};
use vela_engine::admin::replication::{
    ReplicationFailureStage, ReplicationTargetTopicState, ReplicatorState, ReplicatorStatusReport,
};
use vela_log::Position;
use vela_proto::base_command::Type;
use vela_proto::{BaseCommand, CommandTopicMigrated, ServerError};

use crate::context::{
    ConnectionScopedId, REQUEST_MS, ReplicatorContext, ReplicatorFailure, ReplicatorIdentity,
    pause_ms,
};
use crate::opening::{ProducerOpenAttempt, matching_url};
use crate::reader::ReplicatorCursorReader;
use crate::sender::ReplicatorProducer;
use crate::target::{LookupServiceUrl, ProducerOpenQueueSlot};
use crate::trust::{ReplicatorDedupState, SourceEntryId};
use crate::{RemoteTopicCheckId, ReplicationConnId, ReplicationIoAction};

/// How long a persistent topic may be idle before its replicator is closed, in milliseconds.
const QUIET_MS: u64 = 60_000;
/// How long an idle producer must stay open before the failure count is reset, in milliseconds. A
/// receipt resets the count immediately.
const SETTLED_MS: u64 = 2_000;
/// The number of consecutive failures before the first warning (about 1.5 seconds), and between
/// later warnings (about 10 minutes).
const WARN_AFTER: u32 = 5;
const WARN_EVERY: u32 = 200;
/// Maximum number of warnings per second from all replicators. Further warnings are logged at
/// `debug` level.
const WARNINGS_MAX: u32 = 10;

enum ReplicatorStage {
    /// The replicator is backing off until this time.
    Pausing(u64),
    Subscribing,
    Queued(ProducerOpenQueueSlot),
    Opening(ProducerOpenQueueSlot, ProducerOpenAttempt),
    Sending(Box<ReplicatorProducer>),
    Ended,
}

pub(crate) struct Replicator {
    pair: ReplicatorIdentity,
    stage: ReplicatorStage,
    reader: Option<ReplicatorCursorReader>,
    trust: ReplicatorDedupState,
    /// The last entry that the target cluster has confirmed. It is kept because its ACK is lost if
    /// the local broker closes the replicator's consumer.
    confirmed: Option<SourceEntryId>,
    /// The service URL from a TOPIC_MIGRATED command.
    migrated_to: Option<String>,
    failures: u32,
    state: Option<ReplicatorState>,
    /// The number of dropped messages that are not reported yet. See [`ReplicatorStatusReport::dropped`].
    dropped: u64,
    /// The topic state that the target cluster sent in its response to PRODUCER, until it is
    /// reported to the engine. See [`ReplicatorStatusReport::greeting`].
    greeting: Option<ReplicationTargetTopicState>,
}

impl Replicator {
    pub(crate) fn new(pair: ReplicatorIdentity) -> Self {
        Self {
            pair,
            stage: ReplicatorStage::Subscribing,
            reader: None,
            trust: ReplicatorDedupState::default(),
            confirmed: None,
            migrated_to: None,
            failures: 0,
            state: None,
            dropped: 0,
            greeting: None,
        }
    }

    pub(crate) fn pair(&self) -> &ReplicatorIdentity {
        &self.pair
    }

    pub(crate) fn has_ended(&self) -> bool {
        matches!(self.stage, ReplicatorStage::Ended)
    }

    /// Returns the replicator's position in its target cluster's queue for opening producers, while
    /// it waits there or is opening its producer.
    pub(crate) fn ticket(&self) -> Option<ProducerOpenQueueSlot> {
        match self.stage {
            ReplicatorStage::Queued(ticket) | ReplicatorStage::Opening(ticket, _) => Some(ticket),
            _ => None,
        }
    }

    fn consumer(&self) -> Option<ConnectionScopedId> {
        self.reader.as_ref().map(ReplicatorCursorReader::consumer)
    }

    /// Returns the handle of the replicator's producer, or of its pending request while the
    /// producer is being opened.
    fn remote(&self) -> Option<ConnectionScopedId> {
        match &self.stage {
            ReplicatorStage::Opening(_, opening) => opening.request(),
            ReplicatorStage::Sending(sender) => Some(sender.producer()),
            _ => None,
        }
    }

    pub(crate) fn uses(&self, link: ReplicationConnId) -> bool {
        let mut handles = self.consumer().into_iter().chain(self.remote());
        handles.any(|handle| handle.link == link)
    }

    /// Returns the idle deadline: after earlier failures, the time at which the producer counts as
    /// healthy, and otherwise the time at which it is closed.
    fn quiet_until(&self) -> Option<u64> {
        let (ReplicatorStage::Sending(sender), Some(reader)) = (&self.stage, &self.reader) else {
            return None;
        };
        let since = sender.quiet_since().filter(|_| !reader.is_behind())?;
        match self.failures {
            0 => self.pair.is_persistent().then_some(since + QUIET_MS),
            _ => Some(since + SETTLED_MS),
        }
    }

    pub(crate) fn deadline(&self) -> Option<u64> {
        let own = match &self.stage {
            ReplicatorStage::Pausing(until) => Some(*until),
            ReplicatorStage::Opening(_, opening) => Some(opening.deadline()),
            ReplicatorStage::Sending(sender) => sender.deadline().or(self.quiet_until()),
            ReplicatorStage::Subscribing | ReplicatorStage::Queued(_) | ReplicatorStage::Ended => {
                None
            }
        };
        let reader = self
            .reader
            .as_ref()
            .and_then(ReplicatorCursorReader::deadline);
        own.into_iter().chain(reader).min()
    }

    /// Performs all steps that the replicator's state and the current time allow. Called after
    /// every event.
    pub(crate) fn advance(&mut self, cx: &mut ReplicatorContext) {
        let awaits_receipts =
            matches!(&self.stage, ReplicatorStage::Sending(it) if it.awaits_receipts());
        if cx.draining.is_some() && !awaits_receipts {
            self.end(cx);
        } else if let Err(fault) = self.send(cx).and_then(|()| self.read(cx)) {
            self.restart(cx, Some(fault));
        }
        if self.dropped > 0 || self.greeting.is_some() {
            self.report_again(cx);
        }
    }

    fn send(&mut self, cx: &mut ReplicatorContext) -> Result<(), ReplicatorFailure> {
        match &mut self.stage {
            ReplicatorStage::Pausing(until) if *until <= cx.now => {
                self.stage = ReplicatorStage::Subscribing
            }
            ReplicatorStage::Opening(_, opening) if opening.deadline() <= cx.now => {
                return Err(opening.overdue());
            }
            ReplicatorStage::Sending(sender) => {
                sender.check_time(cx.now)?;
                if let Some(reader) = &mut self.reader {
                    reader.release(cx, |cx, origin, data| {
                        sender.offer(cx, &self.pair, &self.trust, origin, data)
                    });
                }
                if sender.has_ended() {
                    self.restart(cx, None);
                } else if self.quiet_until().is_some_and(|until| until <= cx.now) {
                    match self.failures {
                        0 => self.end(cx),
                        _ => self.recover(cx),
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn read(&mut self, cx: &mut ReplicatorContext) -> Result<(), ReplicatorFailure> {
        let (may_subscribe, may_read) = match &self.stage {
            ReplicatorStage::Pausing(_) | ReplicatorStage::Ended => (false, false),
            ReplicatorStage::Sending(sender) => {
                let has_room = sender.has_room(cx, &self.pair);
                // A new local consumer starts at the replicator's cursor, so subscribe only after
                // all sent entries are confirmed.
                (has_room && sender.quiet_since().is_some(), has_room)
            }
            // While the producer is first being opened, a non-persistent topic's entries are
            // already read and buffered.
            _ => (true, !self.pair.is_persistent() && self.state.is_none()),
        };
        if may_subscribe
            && self
                .reader
                .as_ref()
                .is_none_or(ReplicatorCursorReader::is_spent)
        {
            self.close_reader(cx);
            self.reader = Some(ReplicatorCursorReader::subscribe(cx, &self.pair)?);
        }
        let (Some(reader), now) = (&mut self.reader, cx.now) else {
            return Ok(());
        };
        if reader.is_overdue(now) {
            self.close_reader(cx);
            return Err(ReplicatorFailure::overdue(
                ReplicationFailureStage::Source,
                "SUBSCRIBE",
                REQUEST_MS,
            ));
        }
        reader.acknowledge(cx, now);
        if may_read {
            reader.grant(cx, &self.pair);
        }
        if reader.is_open() && matches!(self.stage, ReplicatorStage::Subscribing) {
            self.stage = ReplicatorStage::Queued(ProducerOpenQueueSlot {
                keeps_failing: self.failures > 1,
                since: now,
                slot: self.pair.slot,
            });
        }
        Ok(())
    }

    pub(crate) fn admitted(&mut self, cx: &mut ReplicatorContext, mut service: LookupServiceUrl) {
        if let ReplicatorStage::Queued(ticket) = self.stage {
            // Use the migration URL only once. After a failure the old cluster is asked again, and
            // may name a different address by then.
            service.url = self.migrated_to.take().unwrap_or(service.url);
            self.stage = ReplicatorStage::Opening(
                ticket,
                ProducerOpenAttempt::begin(cx, &self.pair, service),
            );
        }
    }

    /// Handles a change of the target cluster's record. Restarts an opening in progress, which
    /// would otherwise continue with the old URL.
    pub(crate) fn target_changed(&mut self, cx: &mut ReplicatorContext) {
        self.migrated_to = None;
        if matches!(self.stage, ReplicatorStage::Opening(..)) {
            self.restart(cx, None);
        }
    }

    pub(crate) fn checked(
        &mut self,
        cx: &mut ReplicatorContext,
        check: RemoteTopicCheckId,
        result: Result<(), String>,
    ) {
        if let ReplicatorStage::Opening(_, opening) = &mut self.stage
            && let Err(fault) = opening.checked(cx, &self.pair, check, result)
        {
            self.restart(cx, Some(fault));
        }
    }

    pub(crate) fn message(
        &mut self,
        cx: &mut ReplicatorContext,
        to: ConnectionScopedId,
        view: &MessageView,
        data: &[u8],
    ) {
        let Some(reader) = self.reader.as_mut().filter(|it| it.consumer() == to) else {
            return;
        };
        reader.delivered(view.permits.unwrap_or(1));
        let (ledger, entry) = view.message_id;
        let position = Position::new(ledger.cast_signed(), entry.cast_signed());
        let stamp = view.consumer_epoch.unwrap_or_default();
        let origin = SourceEntryId { position, stamp };
        if let Some(last) = self.confirmed
            && last.is_comparable(origin)
            && position <= last.position
        {
            return reader.confirm(position, cx.now);
        }
        let is_sent = match &mut self.stage {
            ReplicatorStage::Sending(sender) => {
                sender.entry_arrived(&self.pair, position);
                !reader.is_behind() && sender.offer(cx, &self.pair, &self.trust, origin, data)
            }
            _ => false,
        };
        if !is_sent {
            self.dropped += reader.hold(cx, &self.pair, origin, data);
        }
    }

    pub(crate) fn receipt(
        &mut self,
        cx: &mut ReplicatorContext,
        to: ConnectionScopedId,
        receipt: &ReceiptView,
    ) {
        let sender = match &mut self.stage {
            ReplicatorStage::Sending(sender) if sender.producer() == to => sender,
            _ => return,
        };
        if self.pair.is_persistent() {
            let Some(last) = sender.receipt(cx, &mut self.trust, receipt) else {
                return;
            };
            // Do not remember the last confirmed position if the target cluster runs Vela, because
            // the replicator's cursor may be reset to resend entries that the target lacks.
            self.confirmed = Some(last).filter(|_| !sender.is_idempotent());
            if let Some(reader) = &mut self.reader {
                reader.confirm(last.position, cx.now);
            }
        }
        if self.failures > 0 {
            self.recover(cx);
        }
    }

    /// Handles any command other than a message or receipt. A command for an abandoned request,
    /// producer or consumer is ignored.
    pub(crate) fn command(
        &mut self,
        cx: &mut ReplicatorContext,
        to: ConnectionScopedId,
        command: BaseCommand,
    ) {
        let mut outcome = Ok(());
        if self.consumer() == Some(to) {
            outcome = self.source_said(cx, &command);
        } else if self.remote() == Some(to) {
            outcome = self.target_said(cx, to.link, command);
        } else if let ReplicatorStage::Sending(sender) = &mut self.stage {
            sender.answered(cx, &self.pair, to, command);
        }
        if let Err(fault) = outcome {
            self.restart(cx, Some(fault));
        }
    }

    fn source_said(
        &mut self,
        cx: &mut ReplicatorContext,
        command: &BaseCommand,
    ) -> Result<(), ReplicatorFailure> {
        use ServerError::{ServiceNotReady, SubscriptionNotFound, TopicNotFound};
        if let (Type::Success, Some(reader)) = (command.r#type(), &mut self.reader) {
            reader.opened();
            // Report the replicator's state again, because the engine loses it when the topic is
            // moved or unloaded.
            self.report_again(cx);
            return Ok(());
        }
        let was_open = self
            .reader
            .as_ref()
            .is_some_and(ReplicatorCursorReader::is_open);
        self.lose_reader(cx);
        match command.error.as_ref().map(|error| error.error()) {
            None if was_open => {}
            // End the replicator. The engine requests it again if this broker still owns the
            // cursor.
            Some(TopicNotFound | SubscriptionNotFound | ServiceNotReady) => self.end(cx),
            _ => {
                return Err(ReplicatorFailure::answered(
                    ReplicationFailureStage::Source,
                    command,
                ));
            }
        }
        Ok(())
    }

    fn target_said(
        &mut self,
        cx: &mut ReplicatorContext,
        link: ReplicationConnId,
        command: BaseCommand,
    ) -> Result<(), ReplicatorFailure> {
        if let Some(migrated) = &command.topic_migrated {
            return self.migrate(cx, link, migrated);
        }
        let is_quiet = self.pair.is_persistent() && self.quiet_until().is_some();
        match (&mut self.stage, &command.send_error) {
            (ReplicatorStage::Sending(sender), Some(error)) => sender.refused(error),
            (ReplicatorStage::Opening(_, opening), _) => {
                if let Some((sender, greeting)) =
                    opening.answered(cx, &self.pair, &self.trust, command)?
                {
                    self.stage = ReplicatorStage::Sending(Box::new(sender));
                    self.greeting = Some(greeting);
                    // Do not report the replicator as connected yet if an entry stopped the
                    // previous producer, because it may stop this producer too.
                    let state = &self.state;
                    if !matches!(state, Some(ReplicatorState::Waiting { entry: Some(_), .. })) {
                        self.report_connected(cx);
                    }
                }
            }
            // The topic may have been deleted on the target. End the replicator, so that only a new
            // entry recreates the topic.
            (ReplicatorStage::Sending(_), None) if is_quiet && command.close_producer.is_some() => {
                self.end(cx)
            }
            (ReplicatorStage::Sending(sender), None) if sender.is_slowed() => {
                self.restart(cx, None)
            }
            _ => {
                return Err(ReplicatorFailure::answered(
                    ReplicationFailureStage::Producer,
                    &command,
                ));
            }
        }
        Ok(())
    }

    fn migrate(
        &mut self,
        cx: &mut ReplicatorContext,
        link: ReplicationConnId,
        to: &CommandTopicMigrated,
    ) -> Result<(), ReplicatorFailure> {
        let old = cx.links.get(link).map_or("", |link| link.name());
        let url = matching_url(old, to.broker_service_url(), to.broker_service_url_tls())?;
        // A service URL may list several hosts, which are tried in rotation.
        let (scheme, hosts) = url.split_once("://").unwrap_or_default();
        let turn = self.failures as usize / 2 % hosts.split(',').count();
        let host = hosts.split(',').nth(turn).unwrap_or(hosts);
        self.migrated_to = Some(format!("{scheme}://{host}"));
        let text = format!("the topic has migrated to {url}");
        Err(ReplicatorFailure::new(
            ReplicationFailureStage::Connection,
            text,
        ))
    }

    /// Handles the closing of a connection that the replicator [uses](Self::uses).
    pub(crate) fn link_ended(
        &mut self,
        cx: &mut ReplicatorContext,
        link: ReplicationConnId,
        fault: &ReplicatorFailure,
    ) {
        if self.consumer().is_some_and(|it| it.link == link) {
            let was_open = self
                .reader
                .as_ref()
                .is_some_and(ReplicatorCursorReader::is_open);
            self.lose_reader(cx);
            if was_open {
                return;
            }
        }
        self.restart(cx, Some(fault.clone()));
    }

    /// Closes the replicator's local consumer and forgets the schema versions, because the next
    /// consumer may find a new topic of the same name.
    fn lose_reader(&mut self, cx: &mut ReplicatorContext) {
        self.close_reader(cx);
        if let ReplicatorStage::Sending(sender) = &mut self.stage {
            sender.forget_schemas();
        }
    }

    fn close_reader(&mut self, cx: &mut ReplicatorContext) {
        if let Some(reader) = self.reader.take() {
            self.dropped += reader.close(cx, &self.pair);
        }
    }

    /// Closes the replicator's producer and enters the stage `next`. Returns the earlier failure
    /// that made the producer stop sending, which is more informative than the event that closed
    /// it.
    fn leave_stage(
        &mut self,
        cx: &mut ReplicatorContext,
        next: ReplicatorStage,
    ) -> Option<ReplicatorFailure> {
        match mem::replace(&mut self.stage, next) {
            ReplicatorStage::Opening(_, opening) => opening.abandon(cx, &self.pair),
            ReplicatorStage::Sending(sender) => {
                self.pair.is_slowed |= sender.is_slowed();
                let ending = sender.close(cx, &self.pair, &mut self.trust);
                if let Some(reader) = &self.reader {
                    reader.acknowledge_each(cx, &ending.done);
                }
                return ending.fault;
            }
            _ => {}
        }
        None
    }

    fn restart(&mut self, cx: &mut ReplicatorContext, fault: Option<ReplicatorFailure>) {
        self.failures = self.failures.saturating_add(1);
        let pausing = ReplicatorStage::Pausing(cx.now + pause_ms(self.failures));
        let fault = self.leave_stage(cx, pausing).or(fault);
        if self
            .reader
            .as_ref()
            .is_some_and(ReplicatorCursorReader::has_begun)
        {
            self.close_reader(cx);
        }
        if let Some(fault) = fault {
            self.log(cx, &fault);
            self.wait(cx, fault);
        }
    }

    fn end(&mut self, cx: &mut ReplicatorContext) {
        self.leave_stage(cx, ReplicatorStage::Ended);
        self.close_reader(cx);
    }

    fn recover(&mut self, cx: &mut ReplicatorContext) {
        self.failures = 0;
        self.report_connected(cx);
    }

    /// Reports why the replicator is waiting. A non-persistent topic drops its buffered entries,
    /// because the wait may be long.
    pub(crate) fn wait(&mut self, cx: &mut ReplicatorContext, fault: ReplicatorFailure) {
        if self
            .reader
            .as_ref()
            .is_some_and(ReplicatorCursorReader::has_begun)
        {
            self.close_reader(cx);
        }
        self.report(cx, fault.into_state());
    }

    /// Logs a failure. A transient failure, such as a topic move, is logged only at `debug` level.
    fn log(&self, cx: &mut ReplicatorContext, fault: &ReplicatorFailure) {
        let (topic, cluster) = (self.pair.topic.as_str(), &*self.pair.cluster);
        let (entry, reason) = (fault.entry.map(tracing::field::display), &fault.text);
        let is_first_refusal = self.failures == 1 && entry.is_some();
        let is_lasting = self.failures % WARN_EVERY == WARN_AFTER;
        if (is_first_refusal || is_lasting) && cx.warnings < WARNINGS_MAX {
            cx.warnings += 1;
            tracing::warn!(topic, cluster, entry, reason, "a replicator waits");
        } else {
            tracing::debug!(topic, cluster, entry, reason, "a replicator is restarting");
        }
    }

    fn report_connected(&mut self, cx: &mut ReplicatorContext) {
        if let Some(link) = self.remote().and_then(|it| cx.links.get(it.link)) {
            let address = link.name().to_owned();
            self.report(cx, ReplicatorState::Connected { address });
        }
    }

    fn report(&mut self, cx: &mut ReplicatorContext, state: ReplicatorState) {
        if self.state.as_ref() != Some(&state) {
            self.state = Some(state);
            self.report_again(cx);
        }
    }

    fn report_again(&mut self, cx: &mut ReplicatorContext) {
        if let Some(state) = self.state.clone() {
            cx.actions
                .push(ReplicationIoAction::Report(ReplicatorStatusReport {
                    topic: self.pair.topic.clone(),
                    cluster: self.pair.cluster.clone(),
                    state,
                    dropped: mem::take(&mut self.dropped),
                    greeting: self.greeting.take(),
                }));
        }
    }
}
