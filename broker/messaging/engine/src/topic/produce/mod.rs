//! A topic's producers: opening and closing them.

pub(super) mod access;
mod chunk_mark;
pub(super) mod closing;
pub(super) mod dedup;
mod entry_metadata;
#[cfg(test)]
mod faults;
pub(super) mod heritage;
pub(super) mod inactive;
pub(super) mod marks;
mod overlap;
mod overtaking;
pub(super) mod package;
mod publish;
pub(super) mod rate;
mod replicator;
mod restarts;
mod seen_ids;
pub(super) mod terminate;

use vela_base::invariant::subtract;
use vela_codec::replication::STAMPS_ACCEPTED;
use vela_log::{DedupProducerId, Position};
use vela_proto::ServerError;

use self::access::ProducerAccessDecision;
use self::closing::ProducerCloseReason;
use super::clients::{ProducerOrConsumerHandle, TopicAttachError, TopicAttachRequest};
use super::lifetime::quota;
use super::{Topic, TopicContext, segment};
use crate::base::client::host;
use crate::base::error_code;
use crate::base::keys::ProducerKey;
use crate::base::meter::{EventRateMeter, TrafficMeters};
use crate::commit::resends::SendHistory;
use crate::context::EngineContext;
use crate::message::{
    ClientSessionRef, OpenProducer, ProducerConsumerEvent, ProducerOrConsumerRef, SchemaCheckState,
    SendReceiptContext, SessionMessage,
};
use crate::schema::SchemaId;
use crate::schema::registry::policy;
use crate::schema::request::SchemaQuery;

pub(super) use self::replicator::parse_position;

/// A connected producer.
#[derive(Debug)]
pub(super) struct Producer {
    pub(super) client: ProducerOrConsumerRef,
    pub(super) name: String,
    /// The number of SENDs that wait for the log to commit.
    pub(super) pending: u32,
    /// The request id of the producer's CLOSE_PRODUCER, which is answered once `pending` is 0.
    closing: Option<u64>,
    pub(super) inbound: TrafficMeters,
    /// Messages that were dropped because its connection had too many unanswered SENDs to non-persistent topics.
    pub(super) dropped: EventRateMeter,
    /// The number of duplicates received after the producer's first new message. Genuine resends
    /// come only before that message.
    pub(super) repeated_ids: u64,
    /// Whether one of the producer's messages could not be stored. All later messages are then
    /// rejected, since they would overtake the resent one.
    failed: bool,
    /// Set while the broker is closing the producer. New SENDs are ignored, and the producer is
    /// closed once `pending` is 0.
    draining: Option<ProducerCloseReason>,
    /// Whether the last SEND was a chunk, and not the last of its message.
    is_within_message: bool,
    pub(super) uploads: Vec<super::uploads::Upload>,
    /// The number of chunks that were stored while the producer was being closed.
    late_chunks: u8,
    /// Whether this replicator's producer has started or extended the last range of entries stored
    /// from its cluster (see [replication marks](marks)).
    has_run: bool,
    /// SENDs to a sealed segment of a scalable topic whose error responses are withheld until the
    /// child segments are available. Bounded by the session's limit on unanswered SENDs.
    withheld: Vec<SendReceiptContext>,
    /// The producer's id in the topic's table of sequence ids, if it uses deduplication or is the
    /// replicator of another Vela cluster.
    sequence: Option<DedupProducerId>,
    /// A cached copy of the producer's [highest non-delayed sequence id](overtaking).
    floor: Option<i64>,
    seen: seen_ids::SeenSequenceIds,
    ids: restarts::ConnectionIds,
    /// The entries that the producer may send again. A replicator has none.
    history: Option<SendHistory>,
    /// The PRODUCER command that opened this producer.
    pub(super) open: Box<OpenProducer>,
}

/// Returns the schema registry query needed to admit a producer, if any.
fn schema_query(cx: &EngineContext, open: &mut OpenProducer) -> Option<SchemaQuery> {
    match std::mem::replace(&mut open.schema, SchemaCheckState::Absent) {
        // Vela's replicator sends the target topic's own schema, which only a Pulsar target needs.
        // Storing it could undo a schema deletion.
        SchemaCheckState::Given { .. } if open.has_stamps() => None,
        SchemaCheckState::Given { schema, .. } if open.replicator.is_some() => {
            Some(SchemaQuery::Replicate(schema))
        }
        SchemaCheckState::Given { schema, denial } => {
            Some(SchemaQuery::of_producer(schema, denial))
        }
        // A replicator registers the schema of each message before it sends the message.
        SchemaCheckState::Absent
            if open.replicator.is_none() && policy(cx, &SchemaId::of(&open.topic)).enforced =>
        {
            Some(SchemaQuery::Plain)
        }
        decided => {
            open.schema = decided;
            None
        }
    }
}

fn refuse(
    cx: &mut TopicContext<'_>,
    client: ProducerOrConsumerRef,
    open: Box<OpenProducer>,
    error: TopicAttachError,
) {
    let opening = TopicAttachRequest::Producer(open);
    cx.clients.refuse(cx.engine, client, &opening, error);
}

/// Suspends a PRODUCER command until the metadata changes. `error` is the answer after a timeout.
fn await_metadata(
    cx: &mut TopicContext<'_>,
    client: ProducerOrConsumerRef,
    open: Box<OpenProducer>,
    error: TopicAttachError,
) {
    let opening = TopicAttachRequest::Producer(open);
    cx.clients
        .await_metadata(cx.timers, cx.now, client, opening, error);
}

impl Topic {
    /// Handles a PRODUCER command. The checks run in Pulsar 5.0.1's order: limit, quota,
    /// encryption, schema, access mode, termination, address, name.
    pub(super) fn open_producer(
        &mut self,
        cx: &mut TopicContext<'_>,
        client: ProducerOrConsumerRef,
        mut open: Box<OpenProducer>,
    ) {
        if let Some(error) =
            terminate::awaits_children(self, cx.engine).then(|| terminate::no_children(self))
        {
            return await_metadata(cx, client, open, error);
        }
        if open.topic_epoch.is_some() && open.topic_epoch < self.access.epoch {
            self.access.note_fenced(&open);
        }
        if let Err(error) = self.check_producer_policies(cx, &open) {
            return refuse(cx, client, open, error);
        }
        if let Some(query) = schema_query(cx.engine, &mut open) {
            let opening = TopicAttachRequest::Producer(open);
            return cx.clients.await_schema(
                cx.engine,
                client,
                opening,
                (self.key, self.state.id),
                query,
            );
        }
        if open.has_stamps() && self.name_holder(&open).is_some() {
            // The source cluster has abandoned its old producer, so replace it. Each new attempt
            // starts at or before the last stored entry, so no gap arises.
            closing::close(self, cx, ProducerCloseReason::Replaced, |old| {
                Some(&old.name) == open.name.as_ref()
            });
        }
        let holder = self.name_holder(&open);
        let verdict = match (self.check_access(&open, holder.is_some()), holder) {
            // The name may be held by a dead earlier connection of the same client, so probe that
            // connection first.
            (Err(error), Some(holder)) if holder != client.session => {
                let opening = TopicAttachRequest::Producer(open);
                return cx
                    .clients
                    .await_probe(cx.engine, client, opening, holder, error);
            }
            (Err(error), _) => return refuse(cx, client, open, error),
            (Ok(verdict), _) => verdict,
        };
        match self
            .check_address(cx.engine, &open)
            .and_then(|()| self.subscribe_initially(cx, &open))
        {
            Ok(None) => {}
            Ok(Some(error)) => return await_metadata(cx, client, open, error),
            Err(error) => return refuse(cx, client, open, error),
        }
        self.grant(cx, client, open, verdict);
    }

    /// Gives a producer that has passed all checks shared or exclusive access, or a place in the
    /// queue for exclusive access.
    fn grant(
        &mut self,
        cx: &mut TopicContext<'_>,
        client: ProducerOrConsumerRef,
        mut open: Box<OpenProducer>,
        verdict: ProducerAccessDecision,
    ) {
        if open.name.is_none() {
            open.user_named = false;
            open.name = Some(self.generate_name(cx));
        }
        match verdict {
            ProducerAccessDecision::Queue => access::enqueue(self, cx, client, open),
            ProducerAccessDecision::Own(epoch) => {
                access::fence_producers(self, cx);
                self.admit(cx, client, open, Some(epoch));
            }
            ProducerAccessDecision::Share => self.admit(cx, client, open, None),
        }
        self.resume_commands(cx, client);
    }

    /// Creates a producer's initial subscription if it is missing. On a scalable topic it may first
    /// have to be stored in the metadata, so the outcome is that of [`segment::register`].
    fn subscribe_initially(
        &mut self,
        cx: &mut TopicContext<'_>,
        open: &OpenProducer,
    ) -> Result<Option<TopicAttachError>, TopicAttachError> {
        let Some(name) = open
            .initial_subscription
            .as_deref()
            .filter(|_| self.is_persistent())
        else {
            return Ok(None);
        };
        segment::configure(self, cx);
        let wanted = segment::TopicSegmentSubscribeRequest {
            name,
            earliest: true,
            queue: true,
            properties: &[],
        };
        let awaited = segment::register(self, cx, &wanted)?;
        if awaited.is_none() && !self.sub_names.contains_key(name) {
            self.create_durable(cx, name, Position::EARLIEST, &[]);
        }
        Ok(awaited)
    }

    fn check_producer_policies(
        &mut self,
        cx: &mut TopicContext<'_>,
        open: &OpenProducer,
    ) -> Result<(), TopicAttachError> {
        self.apply_limits(cx);
        if let Some(text) = self.deletion_refusal() {
            return Err((error_code::TEMPORARY, text));
        }
        let limits = self.limits.unwrap_or_default();
        if limits.producers > 0
            && self.name_holder(open).is_none()
            && open.replicator.is_none()
            && self.producers.len() >= limits.producers as usize
            && self.publishers() >= limits.producers as usize
        {
            let text = format!(
                "Topic {} reached max producers limit: maxProducersPerTopic is {}",
                self.name, limits.producers
            );
            return Err((ServerError::ProducerBusy, text));
        }
        // A client reconnects after a refused SEND. If it were admitted, it would send its whole queue again at once,
        // and the C++ client would restart its send timer. Refused, it backs off, and its sends time out.
        if open.epoch > 0
            && self.is_persistent()
            && let Some((error, text)) = cx.commits.refusal()
        {
            cx.engine.counters.producers_refused += 1;
            return Err((error, text.into()));
        }
        quota::admit_producer(self, cx, open.name.as_deref().unwrap_or_default())?;
        if limits.encryption && !open.encrypted {
            return Err((
                ServerError::NotAllowedError,
                format!("Encryption is required in {}", open.topic),
            ));
        }
        Ok(())
    }

    /// Clears the list of connections whose producers were fenced on a scalable topic's segment,
    /// after an operator has confirmed that those producers are gone.
    pub(crate) fn forget_fenced(&mut self) {
        self.access.fenced.clear();
        self.access.barred.clear();
    }

    /// Returns the number of connected producers, excluding replicators.
    pub(super) fn publishers(&self) -> usize {
        self.producers
            .values()
            .filter(|producer| producer.open.replicator.is_none())
            .count()
    }

    /// Returns the session of the producer that already has the requested name, if any.
    fn name_holder(&self, open: &OpenProducer) -> Option<ClientSessionRef> {
        let key = self.producer_names.get(open.name.as_ref()?)?;
        Some(self.producers[*key].client.session)
    }

    /// Decides whether the producer gets shared or exclusive access, is queued, or is rejected.
    fn check_access(
        &self,
        open: &OpenProducer,
        name_taken: bool,
    ) -> Result<ProducerAccessDecision, TopicAttachError> {
        if self.state.terminated.is_some() {
            return Err((
                ServerError::TopicTerminatedError,
                format!("Topic {} was terminated", self.name),
            ));
        }
        if self.access.bars(open) {
            let text = format!(
                "A producer of this client was fenced on {}: only a new client can regain access to the topic",
                self.name.scalable()
            );
            return Err((ServerError::ProducerFenced, text));
        }
        let verdict = access::decide(self, open);
        let verdict =
            verdict.map_err(|(error, text)| (error, format!("Topic {} {text}", self.name)))?;
        if verdict == ProducerAccessDecision::Share && name_taken {
            let name = open.name.as_deref().unwrap_or_default();
            let text = format!(
                "Producer with name '{name}' {} '{}'",
                error_code::PRODUCER_NAME_IN_USE,
                self.name
            );
            return Err((ServerError::ProducerBusy, text));
        }
        Ok(verdict)
    }

    fn check_address(
        &self,
        cx: &EngineContext,
        open: &OpenProducer,
    ) -> Result<(), TopicAttachError> {
        let limit = cx.settings.max_same_address_producers_per_topic;
        let from = host(&open.address);
        let producers = self.producers.values();
        let same = producers.filter(|producer| host(&producer.open.address) == from);
        if limit == 0 || open.replicator.is_some() || same.count() < limit as usize {
            return Ok(());
        }
        let text = format!(
            "Topic {} has reached its limit of producers of the address {from}: maxSameAddressProducersPerTopic is {limit}",
            self.name
        );
        Err((ServerError::ProducerBusy, text))
    }

    /// Generates a unique name for a producer that has none. A standalone broker uses the log's
    /// epoch, which identifies this broker start. A cluster uses the broker's id and a per-core
    /// counter, because a shard may leave the broker and return.
    fn generate_name(&self, cx: &mut TopicContext<'_>) -> String {
        if let Some(broker) = cx.engine.cluster.as_ref().map(|map| map.me) {
            let (core, number) = (cx.engine.core, cx.engine.next_id());
            let cluster = &cx.engine.settings.cluster_name;
            return format!("{cluster}-{broker}-{core}-{number}");
        }
        cx.clients.names_generated += 1;
        let (cluster, epoch) = (&cx.engine.settings.cluster_name, cx.commits.log.epoch());
        let (shard, topic, number) = (self.key.shard, self.state.id, cx.clients.names_generated);
        format!("{cluster}-{epoch}-{shard}-{topic}-{number}")
    }

    /// Returns the id under which a new producer's sequence ids are tracked, or `None` if they are
    /// not tracked.
    fn sequence_for(
        &mut self,
        cx: &mut TopicContext<'_>,
        open: &OpenProducer,
        name: &str,
    ) -> Result<Option<DedupProducerId>, TopicAttachError> {
        let sequence = if open.has_stamps() {
            marks::register(self, cx, name)?
        } else if self.limits.is_some_and(|limits| limits.dedup) {
            dedup::register(self, cx, name)
        } else {
            return Ok(None);
        };
        let settings = &cx.engine.settings;
        let max = settings.broker_deduplication_max_number_of_producers;
        sequence.map(Some).ok_or_else(|| {
            let text = format!(
                "Topic {} deduplicates {max} connected producers, which is the limit: brokerDeduplicationMaxNumberOfProducers is {max}",
                self.name
            );
            (ServerError::ProducerBusy, text)
        })
    }

    /// Adds a named producer, unless the deduplication limit on producers rejects it. If `epoch` is
    /// set, the producer gets exclusive access.
    fn admit(
        &mut self,
        cx: &mut TopicContext<'_>,
        client: ProducerOrConsumerRef,
        mut open: Box<OpenProducer>,
        epoch: Option<u64>,
    ) {
        let name = open.name.take().unwrap_or_default();
        let sequence = match self.sequence_for(cx, &open, &name) {
            Ok(sequence) => sequence,
            Err(error) => return refuse(cx, client, open, error),
        };
        (cx.engine.refusals).admitted(&self.name, (None, &name), &open.address);
        if let Some(epoch) = epoch {
            access::begin_epoch(self, cx.commits, epoch);
            self.access.fenced.retain(|it| *it != open.address);
        }
        // For a replicator, the stored value is a position in the source cluster, not a sequence
        // id.
        let own = sequence.filter(|_| open.replicator.is_none());
        let opened = ProducerConsumerEvent::ProducerOpened {
            request_id: open.request_id,
            name: replicator::answered_name(self, (&name, &open), sequence),
            last_sequence_id: own
                .map(|id| dedup::last_sequence_id(self, id, &open))
                .or(open.has_stamps().then_some(STAMPS_ACCEPTED))
                .unwrap_or(-1),
            schema_version: match open.schema {
                SchemaCheckState::Decided(version) => version,
                SchemaCheckState::Absent | SchemaCheckState::Given { .. } => None,
            },
            topic_epoch: self.access.epoch,
        };
        let seen = own
            .map(|id| seen_ids::take(self, cx.commits, id))
            .unwrap_or_default();
        let history = (self.is_persistent() && open.replicator.is_none())
            .then(|| cx.commits.resends.open(self.state.id, &name))
            .flatten();
        cx.commits
            .plan_aging(cx.timers, &cx.engine.settings, cx.now);
        let key = self.producers.insert(Producer {
            seen,
            history,
            client,
            name: name.clone(),
            pending: 0,
            closing: None,
            inbound: TrafficMeters::default(),
            dropped: EventRateMeter::default(),
            repeated_ids: 0,
            failed: false,
            draining: None,
            is_within_message: false,
            uploads: Vec::new(),
            late_chunks: 0,
            has_run: false,
            ids: restarts::ConnectionIds::default(),
            withheld: Vec::new(),
            sequence,
            floor: own.and_then(|id| self.state.attributes.producer(id).floor),
            open,
        });
        self.producer_names.insert(name, key);
        cx.clients
            .insert(client, self.key, ProducerOrConsumerHandle::Producer(key));
        self.notify_after_commit(cx, client, opened);
    }

    /// Removes a producer. The caller then calls [`access::promote`].
    fn remove_producer(&mut self, cx: &mut TopicContext<'_>, key: ProducerKey) -> Option<Producer> {
        let producer = self.producers.remove(key)?;
        if self.producer_names.get(&producer.name) == Some(&key) {
            self.producer_names.remove(&producer.name);
        }
        cx.clients.remove(producer.client);
        if let Some(history) = &producer.history {
            cx.commits.resends.release(history, !self.deleted);
        }
        for &send in &producer.withheld {
            cx.engine
                .post_to_session(send.client.session, SessionMessage::SendIgnored { send });
        }
        if let Some(id) = producer.sequence.filter(|_| !producer.open.has_stamps()) {
            seen_ids::store(self, cx.commits, id, &producer);
            dedup::mark_inactive(self, cx, id);
        }
        Some(producer)
    }

    /// Closes a producer. CLOSE_PRODUCER waits for the producer's pending SENDs; a lost connection
    /// (no request id) does not.
    pub(super) fn close_producer(
        &mut self,
        cx: &mut TopicContext<'_>,
        key: ProducerKey,
        request_id: Option<u64>,
    ) {
        let producer = &mut self.producers[key];
        if producer.pending > 0 && request_id.is_some() {
            producer.closing = request_id;
            return;
        }
        // A client also closes a producer whose reopening has timed out, and then tries again.
        if let Some(history) =
            (producer.history).take_if(|it| request_id.is_some() && !it.may_resend())
        {
            cx.commits.resends.release(&history, false);
        }
        let (client, ended) = (
            producer.client,
            request_id
                .and(producer.sequence)
                .filter(|_| producer.open.user_named),
        );
        terminate::refuse_withheld(self, cx, key);
        ended
            .into_iter()
            .for_each(|id| heritage::note_end(self, cx, id));
        self.remove_producer(cx, key);
        self.answer_close(cx, client, request_id);
        access::promote(self, cx);
    }

    /// Responds to CLOSE_PRODUCER after the responses still queued for the producer: its
    /// PRODUCER_SUCCESS and any SEND errors.
    fn answer_close(
        &mut self,
        cx: &mut TopicContext<'_>,
        client: ProducerOrConsumerRef,
        request_id: Option<u64>,
    ) {
        let event = ProducerConsumerEvent::ProducerClosed {
            request_id,
            by_broker: false,
        };
        match request_id {
            Some(_) if cx.commits.is_stuck() => cx.engine.notify_client(client, event),
            Some(_) => self.notify_after_commit(cx, client, event),
            None => {}
        }
    }

    /// Records that `sends` pending SENDs of a producer were answered. The producer may have been
    /// closed meanwhile.
    #[inline]
    pub(crate) fn sends_answered(
        &mut self,
        cx: &mut TopicContext<'_>,
        key: ProducerKey,
        sends: usize,
    ) {
        let Some(producer) = self.producers.find_mut(key) else {
            return;
        };
        subtract!(producer.pending, sends as u32, "SENDs of a producer");
        if producer.pending == 0 && producer.closing.is_some() {
            let request_id = producer.closing;
            self.close_producer(cx, key, request_id);
        } else if producer.pending == 0
            && let Some(reason) = producer.draining
            && !closing::awaits_chunks(producer)
        {
            closing::finish(self, cx, key, reason);
            access::promote(self, cx);
        } else if producer.failed {
            replicator::close_if_failed(self, cx, key);
        }
    }
}
