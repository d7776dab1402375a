//! A replicator's open producer on the target: decides when an entry may be sent, encodes its SEND,
//! and interprets the responses.

use bytes::BytesMut;
use vela_codec::encode::{self, SendHead};
use vela_codec::entry::{self, Entry, Replica};
use vela_codec::hot::{MetadataView, ReceiptView};
use vela_engine::admin::replication::{ReplicationFailureStage, SLOWED};
use vela_log::Position;
use vela_proto::{BaseCommand, CommandSendError, ServerError};

use crate::context::{
    ConnectionScopedId, ReplicatorContext, ReplicatorFailure, ReplicatorIdentity,
};
use crate::flight::{InFlightEntries, InFlightEntry, ReplicatedEntryKind, is_duplicate};
use crate::link::BrokerCapabilities;
use crate::schemas::SourceToTargetSchemaVersions;
use crate::trust::{DeduplicationMethod, ReplicatorDedupState, SourceEntryId};

/// How long the oldest in-flight entry may wait for a receipt before the replicator restarts, in
/// milliseconds.
const RECEIPT_MS: u64 = 60_000;
/// The text of Pulsar's error for an entry that is resent while it is still being written. This
/// error is not a rejection.
const BEING_WRITTEN: &str = "Cannot determine whether the message is a duplicate";

/// The reason why a producer has stopped sending. The producer is closed only after all its SENDs
/// have responses, so that no entry is sent twice.
enum ProducerStopReason {
    Fault(ReplicatorFailure),
    Refusal(ServerError, ReplicatorFailure),
    /// The producer must be reopened under another name, to bypass the target's deduplication
    /// state: a name derived from this entry, or the normal name for `None`.
    Rename(Option<SourceEntryId>),
    /// The target rate-limits the topic, so the next producer uses a separate connection.
    Slowed,
}

/// The result of closing a replicator's producer.
pub(crate) struct ProducerCloseResult {
    /// The failure that made the replicator's producer stop sending, if any.
    pub(crate) fault: Option<ReplicatorFailure>,
    /// The entries beyond the cursor that must be acknowledged individually, so that they are not
    /// sent again.
    pub(crate) done: Vec<Position>,
}

pub(crate) struct ReplicatorProducer {
    producer: ConnectionScopedId,
    peer: BrokerCapabilities,
    dialect: DeduplicationMethod,
    flight: InFlightEntries,
    schemas: SourceToTargetSchemaVersions,
    /// Whether the target cluster requires each entry's metadata to include a tag (stamp) of its
    /// source ledger. The tag distinguishes source ledgers that had the same id at different times.
    stores_stamps: bool,
    stop: Option<ProducerStopReason>,
    /// The size in bytes of the largest entry that the target has accepted.
    accepted: u32,
    /// The time at which the oldest in-flight entry last changed.
    moved_at: u64,
}

impl ReplicatorProducer {
    pub(crate) fn new(
        producer: ConnectionScopedId,
        peer: BrokerCapabilities,
        dialect: DeduplicationMethod,
        schemas: SourceToTargetSchemaVersions,
        stores_stamps: bool,
        now: u64,
    ) -> Self {
        Self {
            producer,
            peer,
            dialect,
            flight: InFlightEntries::default(),
            schemas,
            stores_stamps,
            stop: None,
            accepted: 0,
            moved_at: now,
        }
    }

    pub(crate) fn producer(&self) -> ConnectionScopedId {
        self.producer
    }

    /// Returns whether the target reliably detects every entry that it has already stored.
    pub(crate) fn is_idempotent(&self) -> bool {
        self.dialect == DeduplicationMethod::Stamps
    }

    /// Returns the time since which the producer has had no entries or schema requests in flight.
    pub(crate) fn quiet_since(&self) -> Option<u64> {
        let is_quiet = self.flight.is_empty() && self.schemas.request().is_none();
        is_quiet.then_some(self.moved_at)
    }

    pub(crate) fn awaits_receipts(&self) -> bool {
        !self.flight.is_answered()
    }

    pub(crate) fn is_slowed(&self) -> bool {
        matches!(self.stop, Some(ProducerStopReason::Slowed))
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.stop.is_some() && self.flight.is_answered()
    }

    pub(crate) fn deadline(&self) -> Option<u64> {
        let receipt = (!self.flight.is_empty()).then_some(self.moved_at + RECEIPT_MS);
        receipt.into_iter().chain(self.schemas.deadline()).min()
    }

    pub(crate) fn check_time(&mut self, now: u64) -> Result<(), ReplicatorFailure> {
        if let Err(fault) = self.schemas.check_time(now) {
            self.stop.get_or_insert(ProducerStopReason::Fault(fault));
        }
        if !self.flight.is_empty() && now >= self.moved_at + RECEIPT_MS {
            return Err(ReplicatorFailure::overdue(
                ReplicationFailureStage::Connection,
                "SEND",
                RECEIPT_MS,
            ));
        }
        Ok(())
    }

    pub(crate) fn forget_schemas(&mut self) {
        self.schemas.forget();
    }

    pub(crate) fn entry_arrived(&mut self, pair: &ReplicatorIdentity, position: Position) {
        self.schemas
            .entry_arrived(pair.is_persistent().then_some(position));
    }

    /// Returns whether an entry may be sent now. If not, a response or freed connection capacity
    /// wakes the replicator later.
    pub(crate) fn has_room(&self, cx: &mut ReplicatorContext, pair: &ReplicatorIdentity) -> bool {
        self.stop.is_none()
            && cx.draining.is_none()
            && self.schemas.request().is_none()
            && self.flight.has_room(self.dialect, &cx.pools)
            && (cx.links.get(self.producer.link)).is_some_and(|link| link.admits(pair.slot))
    }

    /// Sends an entry. Returns false if the entry must wait.
    pub(crate) fn offer(
        &mut self,
        cx: &mut ReplicatorContext,
        pair: &ReplicatorIdentity,
        trust: &ReplicatorDedupState,
        origin: SourceEntryId,
        data: &[u8],
    ) -> bool {
        if !self.has_room(cx, pair) {
            return false;
        }
        if trust.needs_usual_name(self.dialect, origin) {
            self.stop = Some(ProducerStopReason::Rename(None));
            return false;
        }
        let sent = self.send(cx, pair, trust, origin, data);
        sent.unwrap_or_else(|fault| {
            self.stop = Some(ProducerStopReason::Fault(fault.at(origin.position)));
            false
        })
    }

    fn send(
        &mut self,
        cx: &mut ReplicatorContext,
        pair: &ReplicatorIdentity,
        trust: &ReplicatorDedupState,
        origin: SourceEntryId,
        data: &[u8],
    ) -> Result<bool, ReplicatorFailure> {
        let entry = Entry::parse(data).map_err(unreadable)?;
        let metadata = entry.metadata.unwrap_or_default();
        let view = MetadataView::parse_inline(metadata).map_err(unreadable)?;
        let (mut schema_version, at) = (view.schema_version, origin.position);
        // A schema version shorter than 8 bytes denotes no schema in either cluster, and is passed
        // on unchanged.
        if let Some(&version) = schema_version.and_then(|bytes| bytes.first_chunk()) {
            let Some(theirs) = self.schemas.find(version) else {
                return self.schemas.ask(cx, pair, version, at).map(|()| false);
            };
            schema_version = theirs.as_ref().map(|version| version.as_slice());
        }
        let position = (at.ledger.cast_unsigned(), at.entry.cast_unsigned());
        let replica = Replica {
            source: &cx.source,
            position: pair.is_persistent().then_some(position),
            schema_version,
        };
        cx.metadata.clear();
        let written = replica.write_metadata(metadata, &mut cx.metadata);
        written.map_err(unreadable)?;
        if self.stores_stamps {
            entry::write_source_stamp(origin.stamp, &mut cx.metadata);
        }
        let sent = InFlightEntry {
            origin,
            sequence_id: view.sequence_id,
            size: (entry::HEAD_LEN + cx.metadata.len() + entry.payload.len()) as u32,
            kind: match (view.marker_type, view.num_chunks) {
                (Some(_), _) => ReplicatedEntryKind::Marker,
                (None, Some(2..)) => ReplicatedEntryKind::Chunk,
                (None, _) => ReplicatedEntryKind::Message,
            },
            is_confirmed: false,
        };
        let link = cx.links.get(self.producer.link);
        let Some(link) = link.filter(|_| self.may_follow(trust, &sent)) else {
            return Ok(false);
        };
        let messages = view.num_messages_in_batch.unwrap_or(1);
        self.write_head(link.output(), &sent, messages)?;
        entry::write_encoded(&cx.metadata, entry.payload, link.output());
        if self.flight.is_empty() {
            self.moved_at = cx.now;
        }
        if pair.is_persistent() {
            self.flight.push(sent, &mut cx.pools);
        }
        Ok(true)
    }

    /// Returns whether `next` may be sent while earlier entries are in flight. Pulsar lets later
    /// entries overtake an entry that exceeds the topic's size limit, and does not reveal that
    /// limit. So an entry of an untried size is followed only by entries that would be rejected
    /// too. Chunks are exempt from the limit.
    fn may_follow(&self, trust: &ReplicatorDedupState, next: &InFlightEntry) -> bool {
        let Some(last) = self.flight.last() else {
            return true;
        };
        let is_safe = self.dialect == DeduplicationMethod::Stamps
            || last.kind == ReplicatedEntryKind::Chunk
            || last.size <= self.accepted
            || (next.size >= last.size && next.kind != ReplicatedEntryKind::Chunk);
        is_safe && !trust.isolates(last.origin)
    }

    /// Writes the SEND header. Fails instead if the frame is too large, because the target would
    /// close the connection that all topics share.
    fn write_head(
        &self,
        out: &mut BytesMut,
        sent: &InFlightEntry,
        num_messages: i32,
    ) -> Result<(), ReplicatorFailure> {
        let head = SendHead {
            producer_id: self.producer.id,
            sequence_id: sent.sequence_id,
            num_messages,
            highest_sequence_id: (self.dialect == DeduplicationMethod::Stamps)
                .then_some(sent.origin.stamp),
            is_chunk: sent.kind == ReplicatedEntryKind::Chunk,
            marker: sent.kind == ReplicatedEntryKind::Marker,
        };
        let (start, size) = (out.len(), sent.size as usize);
        encode::send_head(out, &head, size);
        if out.len() - start + size <= self.peer.max_frame() {
            return Ok(());
        }
        out.truncate(start);
        let limit = self.peer.max_message_size;
        let text = format!(
            "the entry has {size} bytes and the target accepts at most {limit}: raise its maxMessageSize"
        );
        Err(ReplicatorFailure::new(ReplicationFailureStage::Entry, text))
    }

    /// Handles a receipt. Returns the entry up to which the cursor may advance, if any.
    pub(crate) fn receipt(
        &mut self,
        cx: &mut ReplicatorContext,
        trust: &mut ReplicatorDedupState,
        receipt: &ReceiptView,
    ) -> Option<SourceEntryId> {
        let Some(sent) = self.flight.receipt(self.dialect, receipt) else {
            let text = "the target sent a receipt that matches no entry";
            let stop = || {
                ProducerStopReason::Fault(ReplicatorFailure::new(
                    ReplicationFailureStage::Connection,
                    text,
                ))
            };
            self.stop.get_or_insert_with(stop);
            return None;
        };
        if is_duplicate(receipt) {
            if !trust.believes_duplicate(self.dialect, sent.origin) {
                self.stop
                    .get_or_insert(ProducerStopReason::Rename(Some(sent.origin)));
                return None;
            }
        } else if sent.kind != ReplicatedEntryKind::Marker && self.stop.is_none() {
            trust.stored(sent.origin);
        }
        sent.is_confirmed = true;
        if sent.kind != ReplicatedEntryKind::Chunk {
            self.accepted = self.accepted.max(sent.size);
        }
        let confirmed = self.flight.pop_confirmed(&mut cx.pools)?;
        self.moved_at = cx.now;
        Some(confirmed)
    }

    pub(crate) fn refused(&mut self, error: &CommandSendError) {
        self.flight.refusal(error.sequence_id);
        if matches!(self.stop, Some(ProducerStopReason::Slowed)) || error.message.contains(SLOWED) {
            self.stop = Some(ProducerStopReason::Slowed);
            return;
        }
        let fault = ReplicatorFailure::refused(
            ReplicationFailureStage::Entry,
            error.error(),
            &error.message,
        );
        if error.message.contains(BEING_WRITTEN) {
            self.stop.get_or_insert(ProducerStopReason::Fault(fault));
        } else if !matches!(self.stop, Some(ProducerStopReason::Refusal(..))) {
            self.stop = Some(ProducerStopReason::Refusal(error.error(), fault));
        }
    }

    /// Handles a command that may be the response to a pending schema request.
    pub(crate) fn answered(
        &mut self,
        cx: &mut ReplicatorContext,
        pair: &ReplicatorIdentity,
        request: ConnectionScopedId,
        answer: BaseCommand,
    ) {
        if self.schemas.request() == Some(request)
            && let Err(fault) = self.schemas.answered(cx, pair, self.producer.link, answer)
        {
            self.stop.get_or_insert(ProducerStopReason::Fault(fault));
        }
    }

    pub(crate) fn close(
        self,
        cx: &mut ReplicatorContext,
        pair: &ReplicatorIdentity,
        trust: &mut ReplicatorDedupState,
    ) -> ProducerCloseResult {
        cx.close_producer(pair, self.producer);
        cx.pools.records -= self.flight.footprint();
        let mut done = self.flight.passed(self.dialect);
        let fault = match self.stop {
            None | Some(ProducerStopReason::Slowed) => None,
            Some(ProducerStopReason::Fault(fault)) => Some(fault),
            Some(ProducerStopReason::Rename(origin)) => {
                if let Some(SourceEntryId { position, .. }) = origin {
                    let (topic, cluster) = (pair.topic.as_str(), &*pair.cluster);
                    tracing::warn!(topic, cluster, %position, "the target reports an entry as a duplicate but may not have it: the entry is resent under another producer name");
                }
                trust.rename(self.dialect, origin);
                None
            }
            Some(ProducerStopReason::Refusal(code, mut fault)) => {
                let mut refused = self.flight.refused(self.dialect);
                if let Some(first) = refused.next() {
                    let position = first.origin.position;
                    trust.refuse(position, refused.last().unwrap_or(first).origin.position);
                    fault.entry = Some(position);
                    // Skip a marker message that the target cluster will never accept, because
                    // later markers supersede it.
                    if first.kind == ReplicatedEntryKind::Marker
                        && code != ServerError::PersistenceError
                    {
                        done.push(position);
                    }
                }
                Some(fault)
            }
        };
        ProducerCloseResult { fault, done }
    }
}

fn unreadable(error: impl std::fmt::Display) -> ReplicatorFailure {
    let text = format!("the entry's metadata cannot be read: {error}");
    ReplicatorFailure::new(ReplicationFailureStage::Entry, text)
}
