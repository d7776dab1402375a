//! Publishing: checking an entry, appending it to the log, and answering in the order of the log.

use vela_base::invariant::{broken, invariant};
use vela_codec::entry::{self, Entry};
use vela_codec::hot::MetadataView;
use vela_limiter::Reason;
use vela_log::recent_sends::FrameDigest;
use vela_log::transactions::TxnId;
use vela_log::{DedupProducerId, Position};
use vela_proto::ServerError;

use super::dedup::{self, DUPLICATE, DedupDecision};
use super::{chunk_mark, closing, entry_metadata, overlap, overtaking, rate, replicator, restarts};
use crate::access::refusals::Applicant;
use crate::admin::diagnosis::RefusedRequest;
use crate::base::error_code;
use crate::base::keys::ProducerKey;
use crate::base::meter::EntrySizeHistogram;
use crate::commit::{AfterCommitAction, CommitLog};
use crate::context::refusals;
use crate::message::{
    ClientSessionRef, ProducerOrConsumerRef, PublishReceipt, PublishRequest, SendPayloadKind,
    SendReceiptContext, SessionMessage, StaticServerError,
};
use crate::metadata::MessageAndByteRate;
use crate::subscription::content::stored_messages;
use crate::topic::ledgers::NOT_INDEXED;
use crate::topic::policies::TopicLimits;
use crate::topic::transactions::participant;
use crate::topic::transactions::sends::{self, SendTxnMembership};
use crate::topic::{Topic, TopicContext, non_persistent, replicated_subscriptions, uploads};

/// The error of SENDs that follow one that could not be stored. On this error clients reconnect and resend in order.
const AFTER_FAILED: StaticServerError = (
    error_code::TEMPORARY,
    "a message before this one could not be stored: open the producer again and send from that message onward",
);

pub(super) const TOO_LARGE: StaticServerError = (
    ServerError::NotAllowedError,
    "the message is larger than the log accepts: it exceeds maxMessageSize",
);
pub(super) const TERMINATED: StaticServerError = (
    ServerError::TopicTerminatedError,
    "the topic was terminated",
);

impl TopicLimits {
    /// Returns the error if the topic's policies reject an entry.
    #[inline]
    pub(crate) fn refusal(
        &self,
        kind: SendPayloadKind,
        data: &[u8],
        is_copy: bool,
    ) -> Option<StaticServerError> {
        if !self.encryption && self.delay_ms == 0 && self.message_size == 0 {
            return None;
        }
        self.check_entry(kind, data, is_copy)
    }

    #[inline(never)]
    fn check_entry(
        &self,
        kind: SendPayloadKind,
        data: &[u8],
        is_copy: bool,
    ) -> Option<StaticServerError> {
        let entry = Entry::parse(data).ok();
        let metadata = entry.and_then(|entry| entry.metadata_view());
        // Markers are never encrypted, and no consumer receives one.
        let plain =
            |view: MetadataView<'_>| view.encryption_keys == 0 && view.marker_type.is_none();
        if self.encryption && metadata.is_none_or(plain) {
            return Some((ServerError::NotAllowedError, "Messages must be encrypted"));
        }
        // A replicated entry that its source cluster accepted under the same size limit must fit,
        // so allow for the metadata that replication adds.
        let source = metadata
            .and_then(|view| view.replicated_from)
            .filter(|_| is_copy);
        if self.message_size > 0
            && kind != SendPayloadKind::Chunk
            && metadata.is_none_or(|view| view.marker_type.is_none())
            && data.len() > self.message_size as usize + source.map_or(0, entry::replica_growth)
        {
            let text = "the message exceeds the maximum message size of its topic";
            return Some((ServerError::NotAllowedError, text));
        }
        let delay = metadata.and_then(|metadata| {
            let at = u64::try_from(metadata.deliver_at_time?).ok()?;
            Some(at.saturating_sub(metadata.publish_time))
        });
        if self.delay_ms > 0 && delay.is_some_and(|delay| delay > self.delay_ms) {
            let text =
                "the message exceeds the longest delivery delay, delayedDeliveryMaxDelayInMillis";
            return Some((ServerError::NotAllowedError, text));
        }
        None
    }
}

/// Totals for the accepted SENDs among a group of consecutive SENDs from one producer.
#[derive(Default)]
struct AcceptedSendTotals {
    /// The number of stored entries, followed by their message, byte and chunk counts.
    entries: u32,
    messages: u64,
    bytes: u64,
    chunks: u64,
    sizes: EntrySizeHistogram,
    /// The messages and bytes to charge to the publish rate limits, including duplicates.
    charged: MessageAndByteRate,
}

impl AcceptedSendTotals {
    #[inline]
    fn add(&mut self, publish: &PublishRequest) {
        self.entries += 1;
        self.messages += u64::from(publish.num_messages);
        self.bytes += u64::from(publish.send.bytes);
        self.sizes.add(publish.send.bytes);
        self.chunks += u64::from(publish.send.kind == SendPayloadKind::Chunk);
        self.charge(publish);
    }

    #[inline]
    fn charge(&mut self, publish: &PublishRequest) {
        self.charged.messages += u64::from(publish.num_messages);
        self.charged.bytes += u64::from(publish.send.bytes);
    }
}

/// The outcome of a SEND that is not refused.
pub(super) enum AcceptedSendOutcome {
    /// The entry is in block `seq` of the log.
    New { seq: u64, position: Position },
    /// The entry is a duplicate, or a marker that needs no storing.
    Before,
    /// The same frame is stored at this position.
    Resent(Position),
}

impl Topic {
    /// Stores SENDs of one producer, queues their answers, and charges them to the publish rate
    /// limits.
    #[inline]
    pub(crate) fn publish(
        &mut self,
        cx: &mut TopicContext<'_>,
        producer: ProducerKey,
        client: ProducerOrConsumerRef,
        run: &[PublishRequest],
    ) {
        if !self.is_persistent() {
            return run
                .iter()
                .for_each(|publish| non_persistent::publish(self, cx, producer, publish));
        }
        if self.producers[producer].draining.is_some() {
            return closing::publish(self, cx, producer, client, run);
        }
        self.producers[producer].is_within_message = run.last().is_some_and(dedup::is_inner_chunk);
        let (mut accepted, mut refused) = (AcceptedSendTotals::default(), false);
        let replicator = self.producers[producer].open.replicator;
        if replicator.is_some()
            && let Some(refusal) = replicator::rate_refusal(self, cx, producer, run)
        {
            run.iter()
                .for_each(|it| self.refuse_send(cx, producer, it.send, refusal));
            return replicator::close_if_failed(self, cx, producer);
        }
        for publish in run {
            let (mut send, mut stored) = (&publish.send, self.store(cx, producer, publish));
            let rewritten;
            if let Some(replicator) = replicator {
                (rewritten, stored) = replicator::answer(self, cx, replicator, publish, stored);
                send = &rewritten;
            }
            let send = *send;
            match stored {
                Ok(AcceptedSendOutcome::New { seq, position }) => {
                    let (receipt, pool) = (
                        PublishReceipt { send, position },
                        &mut cx.engine.runs.receipts,
                    );
                    cx.commits
                        .push_receipt(seq, self.key, producer, receipt, pool, cx.now.ms);
                    accepted.add(publish);
                    if send.kind == SendPayloadKind::Chunk {
                        uploads::note(self, producer, position, publish.frame.rest(), cx.now.ms);
                    }
                }
                Ok(AcceptedSendOutcome::Before) => {
                    self.answer_duplicate(cx, producer, send, DUPLICATE);
                    accepted.charge(publish);
                }
                Ok(AcceptedSendOutcome::Resent(position)) => {
                    self.answer_duplicate(cx, producer, send, position);
                    accepted.charge(publish);
                }
                Err(refusal) => {
                    self.refuse_send(cx, producer, send, refusal);
                    refused = true;
                }
            }
        }
        self.count(cx, producer, &accepted);
        self.throttle_publisher(cx, client.session, &accepted);
        if refused {
            replicator::close_if_failed(self, cx, producer);
        }
    }

    /// Pauses a connection that has just published, if the log is full, sorting is behind, or a
    /// publish rate is exceeded.
    #[inline]
    fn throttle_publisher(
        &mut self,
        cx: &mut TopicContext<'_>,
        session: ClientSessionRef,
        accepted: &AcceptedSendTotals,
    ) {
        if cx.commits.throttle_if_full(session) {
            cx.engine.throttle_connection(session, Reason::PendingBytes);
        }
        let added = (accepted.entries.into(), accepted.bytes);
        if self.has_unsorted_backlog && cx.commits.index.pace(session, added, cx.now.ms) {
            cx.engine.throttle_connection(session, Reason::PendingBytes);
        }
        if accepted.charged.messages > 0 {
            rate::charge(self, cx, session, accepted.charged);
        }
    }

    /// Handles the commit of a producer's consecutive entries (`run`): advances the topic's last
    /// confirmed position, which makes them visible to consumers.
    #[inline]
    pub(crate) fn confirm(
        &mut self,
        cx: &mut TopicContext<'_>,
        run: &[PublishReceipt],
        arrived_ms: u64,
    ) {
        let Some(&PublishReceipt { position, .. }) = run.last() else {
            return;
        };
        invariant!(
            position > self.confirmed,
            "{position} of {} is committed after {}",
            self.name,
            self.confirmed
        );
        self.confirmed = position;
        if let Some(writes) = &mut self.writes {
            writes.stored(run.len(), arrived_ms, cx.now.ms);
        }
        self.mark_dirty(cx.dirty);
    }

    /// Sends the receipt for a duplicate, ordered after the original's receipt.
    fn answer_duplicate(
        &mut self,
        cx: &mut TopicContext<'_>,
        producer: ProducerKey,
        send: SendReceiptContext,
        position: Position,
    ) {
        let (client, run) = (send.client, vec![PublishReceipt { send, position }]);
        if cx.commits.is_committed() {
            return cx
                .engine
                .post_to_session(client.session, SessionMessage::Receipts { client, run });
        }
        self.producers[producer].pending += 1;
        let (topic, arrived_ms) = (self.key, cx.now.ms);
        cx.commits.push_after(AfterCommitAction::Receipts {
            topic,
            producer,
            client,
            run,
            arrived_ms,
            are_new: false,
        });
    }

    /// Returns whether a producer is open and is another cluster's replicator.
    pub(crate) fn is_replicator(&self, key: ProducerKey) -> bool {
        (self.producers.find(key)).is_some_and(|it| it.open.replicator.is_some())
    }

    /// Rejects a SEND. The error is sent in order with the pending receipts, unless the log is
    /// currently unable to commit.
    fn refuse_send(
        &mut self,
        cx: &mut TopicContext<'_>,
        key: ProducerKey,
        send: SendReceiptContext,
        refusal: StaticServerError,
    ) {
        cx.engine.counters.publish_errors += 1;
        if refusal == TERMINATED
            && (super::terminate::awaits_children(self, cx.engine)
                || !self.producers[key].withheld.is_empty())
        {
            super::terminate::review_later(self, cx);
            return self.producers[key].withheld.push(send);
        }
        self.report_refused_send(cx, key, refusal);
        let producer = &mut self.producers[key];
        // A producer that the refusal closes resends its later messages too, each time it reopens.
        let closes = producer.open.is_brittle && refusal.0 != ServerError::ChecksumError;
        producer.failed |=
            closes || (error_code::causes_resend(refusal.0) && refusal != replicator::NO_POSITION);
        if cx.commits.is_committed() || cx.commits.is_stuck() {
            return cx.engine.refuse_send(send, refusal);
        }
        producer.pending += 1;
        cx.commits.push_after(AfterCommitAction::Refused {
            send,
            topic: self.key,
            producer: key,
            refusal,
        });
    }

    #[cold]
    fn report_refused_send(
        &self,
        cx: &mut TopicContext<'_>,
        key: ProducerKey,
        refusal: StaticServerError,
    ) {
        let producer = &self.producers[key];
        let who = Applicant {
            request: RefusedRequest::Message,
            operation: None,
            subscription: None,
            name: Some(producer.name.as_str().into()),
            keeps_name: producer.open.user_named,
            principal: None,
            session: producer.client.session,
            address: producer.open.address.clone(),
        };
        refusals::report(cx.engine, who, Some(self.name.clone()), refusal);
    }

    /// Stores an entry, unless it is refused or a duplicate.
    #[inline]
    fn store(
        &mut self,
        cx: &mut TopicContext<'_>,
        key: ProducerKey,
        publish: &PublishRequest,
    ) -> Result<AcceptedSendOutcome, StaticServerError> {
        let (sent, producer) = (publish.frame.rest(), &self.producers[key]);
        let (sequence, replicated) = (producer.sequence, producer.open.replicator.is_some());
        let history = (producer.history.as_ref()).map(|it| (it.list(), it.may_resend()));
        let refusal = publish
            .refused
            .or_else(|| {
                producer
                    .failed
                    .then(|| cx.commits.refusal().unwrap_or(AFTER_FAILED))
            })
            .or_else(|| {
                self.limits
                    .as_ref()?
                    .refusal(publish.send.kind, sent, replicated)
            })
            .or_else(|| self.state.terminated.map(|_| TERMINATED))
            .or_else(|| cx.commits.refusal());
        refusal.map_or(Ok(()), Err)?;
        let txn = match &publish.txn {
            None => None,
            Some(named) => match sends::classify(self, cx, key, named, sent)? {
                SendTxnMembership::Open(txn) => Some(txn),
                SendTxnMembership::Aborted => return Ok(AcceptedSendOutcome::Before),
            },
        };
        // Only the broker writes broker entry metadata.
        let data = sent.get(entry::broker_metadata_len(sent)..).unwrap_or(sent);
        let sequence_id = publish.send.sequence_id;
        if let Some((_, true)) = history
            && let Some(history) = &mut self.producers[key].history
            && let Some(at) = cx.commits.resends.original(history, sequence_id, data)
        {
            dedup::count_duplicates(self, cx, key, publish.num_messages);
            restarts::follow(&mut self.producers[key], publish);
            // With deduplication, all duplicates get the same receipt, as in Pulsar.
            return Ok(AcceptedSendOutcome::Resent(
                sequence.map_or(at, |_| DUPLICATE),
            ));
        }
        self.roll_if_due(cx.commits, cx.engine, cx.now)?;
        if replicated && replicated_subscriptions::receive(self, cx, key, sent) {
            return Ok(AcceptedSendOutcome::Before);
        }
        let stored = match sequence {
            None => self.append_within(cx, txn, data, None),
            Some(id) => self.store_deduplicated(cx, (key, id), publish, txn, data),
        }?;
        if let AcceptedSendOutcome::New { position, .. } = stored
            && let Some((list, _)) = history
        {
            let digest = FrameDigest::new(sequence_id, data);
            cx.commits.resends.note(list, digest, position);
        }
        Ok(stored)
    }

    /// Stores an entry with deduplication: only the messages that are not already stored are
    /// appended.
    #[inline(never)]
    fn store_deduplicated(
        &mut self,
        cx: &mut TopicContext<'_>,
        (key, id): (ProducerKey, DedupProducerId),
        publish: &PublishRequest,
        txn: Option<TxnId>,
        data: &[u8],
    ) -> Result<AcceptedSendOutcome, StaticServerError> {
        let (judgment, floor) = match self.producers[key].open.replicator {
            Some(_) => (replicator::judge(self, cx, key, publish)?, None),
            None => dedup::judge_own(self, cx, (key, id), publish)?,
        };
        let new_part;
        let mut data = data;
        let sequence = match judgment {
            DedupDecision::Plain => None,
            DedupDecision::New(sequence, highest) => Some((sequence, highest)),
            DedupDecision::Duplicate => {
                dedup::count_duplicates(self, cx, key, publish.num_messages);
                return Ok(AcceptedSendOutcome::Before);
            }
            DedupDecision::Overlap { id, known, highest } => {
                new_part = overlap::take_new(cx.engine, data, known)?;
                data = &new_part;
                let old = publish.num_messages.saturating_sub(stored_messages(data));
                dedup::count_duplicates(self, cx, key, old);
                Some((id, highest))
            }
        };
        if restarts::may_be_first(&self.producers[key], publish) {
            let limit = cx.engine.settings.max_message_size;
            restarts::note_first(self, cx.commits, (key, id), data, limit);
        }
        let stored = self.append_within(cx, txn, data, sequence);
        if stored.is_err() {
            chunk_mark::forget(self, cx.commits, id);
            return stored;
        }
        dedup::move_floor(self, cx.commits, (key, id), floor);
        if let (Some((_, known)), None) = (sequence, self.producers[key].open.replicator) {
            self.producers[key]
                .seen
                .note(publish, known, cx.engine.settings.max_message_size);
        }
        if self.producers[key].open.delays_late {
            overtaking::note_delayed(self, cx.commits, id, publish);
        }
        stored
    }

    #[inline(always)]
    fn append_within(
        &mut self,
        cx: &mut TopicContext<'_>,
        txn: Option<TxnId>,
        data: &[u8],
        sequence: Option<(DedupProducerId, i64)>,
    ) -> Result<AcceptedSendOutcome, StaticServerError> {
        match txn {
            None => self.append_as_configured(cx, data, sequence),
            Some(txn) => participant::with_entry(self, cx, txn, |topic, cx| {
                topic.append_as_configured(cx, data, sequence)
            }),
        }
    }

    /// Appends a broker-generated entry, a marker or part of a package, to the current ledger.
    #[cold]
    pub(crate) fn append_marker(
        &mut self,
        cx: &mut TopicContext<'_>,
        data: &[u8],
    ) -> Result<(), StaticServerError> {
        if let AcceptedSendOutcome::New { seq, position } =
            self.append_as_configured(cx, data, None)?
        {
            cx.commits.push_marker(seq, self.key, position);
        }
        Ok(())
    }

    #[inline(always)]
    fn append_as_configured(
        &mut self,
        cx: &mut TopicContext<'_>,
        data: &[u8],
        sequence: Option<(DedupProducerId, i64)>,
    ) -> Result<AcceptedSendOutcome, StaticServerError> {
        if cx.engine.settings.broker_entry_metadata.any() {
            return entry_metadata::append(self, cx.commits, cx.engine, data, sequence, cx.now);
        }
        self.append(cx.commits, data, sequence)
    }

    /// Appends an entry to the log and to the topic's in-memory entry index. `sequence` is the
    /// producer and sequence id to record for deduplication.
    #[inline]
    pub(super) fn append(
        &mut self,
        commits: &mut CommitLog,
        data: &[u8],
        sequence: Option<(DedupProducerId, i64)>,
    ) -> Result<AcceptedSendOutcome, StaticServerError> {
        let state = self.state.change(&mut commits.checkpoint);
        let (id, ledgers) = (state.id, &mut state.ledgers);
        let Some(ledger) = ledgers.current() else {
            broken!("{} has no ledger to write to", self.name);
            return Err(NOT_INDEXED);
        };
        let position = Position::new(ledger.id, ledger.entries);
        // The checksum needs no check: the session has verified it, or the broker has just computed
        // it.
        let appended = commits.log.append_verified(id, position, sequence, data);
        let appended = appended.map_err(|_| TOO_LARGE)?;
        // An entry that is missing in the in-memory entry index would never be delivered, so it
        // gets no receipt.
        let pushed = ledgers.push(position, data.len() as u32, appended.seq, appended.offset);
        commits.index.added += usize::from(pushed == Ok(true));
        if let Err(damage) = pushed {
            broken!(
                "{position} of {} does not follow its ledger: {damage:?}",
                self.name
            );
            return Err(NOT_INDEXED);
        }
        if let Some((sequence, highest)) = sequence
            && let Err(damage) = state.sequences.store(id, sequence, highest)
        {
            broken!("a sequence id of {} is of nobody: {damage}", self.name);
            return Err(NOT_INDEXED);
        }
        Ok(AcceptedSendOutcome::New {
            seq: appended.seq,
            position,
        })
    }

    /// Updates the traffic counters for the stored entries, and the producer's number of pending
    /// SENDs.
    #[inline]
    fn count(
        &mut self,
        cx: &mut TopicContext<'_>,
        producer: ProducerKey,
        accepted: &AcceptedSendTotals,
    ) {
        let &AcceptedSendTotals {
            entries,
            messages,
            bytes,
            chunks,
            ..
        } = accepted;
        if entries == 0 {
            return;
        }
        cx.engine.counters.messages_in += messages;
        cx.engine.counters.bytes_in += bytes;
        self.counters.entries_added += u64::from(entries);
        self.writes
            .get_or_insert_default()
            .appended(&accepted.sizes, bytes, cx.now.ms);
        let producer = &mut self.producers[producer];
        producer.pending += entries;
        for inbound in [&mut self.counters.inbound, &mut producer.inbound] {
            inbound.add(messages, bytes, cx.now);
            inbound.chunks.add(chunks, cx.now.ms);
        }
    }
}
