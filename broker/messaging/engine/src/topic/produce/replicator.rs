//! Handles entries published by another cluster's replicator.
//!
//! A replicator forwards the entries of many producers with their own sequence ids, so
//! deduplication cannot combine those ids with the replicator's name. It uses the entry's position
//! in the source cluster or, with an older source, the original producer's name ([`ReplicatorDedupMode`]).
//! Entries from another Vela cluster are checked against its [replication mark](marks), even if
//! deduplication is disabled.
//!
//! No entry may overtake a rejected one: it would raise the stored position, and the rejected entry
//! would then count as a duplicate. So a rejection fails all later SENDs too, and closes the
//! producer. The source reopens it and resends in order.

use vela_codec::entry::{Entry, SOURCE_POSITION};
use vela_codec::replication::{MARKER_RECEIPT, stamp_of};
use vela_limiter::TokenBucket;

use super::closing::{self, ProducerCloseReason};
use super::dedup::{self, DedupDecision};
use super::marks;
use super::publish::AcceptedSendOutcome;
use crate::admin::replication::{
    GREETING_WANTED, ReplicationTargetTopicState, SHARES_LINK, SLOWED,
};
use crate::base::error_code;
use crate::base::keys::ProducerKey;
use crate::base::lapses::DroppedGuaranteeReason;
use crate::commit::CommitLog;
use crate::limits::nanos;
use crate::message::OpenProducer;
use crate::message::{
    PublishRequest, ReplicatorDedupMode, SendPayloadKind, SendReceiptContext, StaticServerError,
};
use crate::topic::footprint::MemoryUsageByKind;
use crate::topic::ledgers::NOT_INDEXED;
use crate::topic::{Topic, TopicContext};
use vela_base::invariant::broken;
use vela_log::{DedupProducerId, LogRecord, Position};

/// Maximum length in bytes of an original producer's name for deduplication. Entries with a longer
/// name are not deduplicated.
const ORIGIN_NAME_MAX: usize = 4096;

/// The only SEND error that does not fail later entries too: an entry without a source position has
/// no place in their order.
pub(super) const NO_POSITION: StaticServerError = (
    error_code::OF_REPLICATOR,
    "the replicated message has no valid property __MSG_PROP_REPL_SOURCE_POSITION, which deduplication needs",
);
const NO_STAMP: StaticServerError = (
    error_code::OF_REPLICATOR,
    "the replicated message lacks its source position, or the stamp that its replicator has offered",
);
const TOO_MANY_ORIGINS: StaticServerError = (
    error_code::OF_REPLICATOR,
    "deduplication cannot remember the original producer of the message: raise brokerDeduplicationMaxNumberOfProducers",
);
const NO_MEMORY: StaticServerError = (
    error_code::OF_REPLICATOR,
    "The broker is short of memory for the name of the message's original producer: see memoryLimit",
);

pub(crate) fn parse_position(value: &[u8]) -> Option<Position> {
    let (ledger, entry) = std::str::from_utf8(value).ok()?.split_once(':')?;
    let number = |text: &str| text.parse().ok().filter(|number: &i64| *number >= 0);
    Some(Position::new(number(ledger)?, number(entry)?))
}

fn is_marker(send: &SendReceiptContext, entry: &Entry<'_>) -> bool {
    let metadata = entry.metadata_view();
    send.kind == SendPayloadKind::Marker || metadata.is_some_and(|view| view.marker_type.is_some())
}

/// Returns the producer name for PRODUCER_SUCCESS. For a Vela replicator that asks for it, the name
/// field also carries this topic's replication state.
pub(super) fn answered_name(
    topic: &Topic,
    (name, open): (&str, &OpenProducer),
    mark: Option<DedupProducerId>,
) -> String {
    let Some(mark) = mark.filter(|_| open.offers(GREETING_WANTED)) else {
        return name.to_owned();
    };
    let last = marks::end(&topic.state, mark).map(|it| it.0);
    ReplicationTargetTopicState {
        created_ms: Some(topic.state.created_ms),
        last,
    }
    .after(name)
}

/// Returns an error for replicated entries if the publish rate limit of their topic or resource
/// group would pause a connection that other topics share.
#[cold]
pub(super) fn rate_refusal(
    topic: &Topic,
    cx: &TopicContext<'_>,
    key: ProducerKey,
    run: &[PublishRequest],
) -> Option<StaticServerError> {
    let exceeds = |bucket: &Option<TokenBucket>, cost: fn(&PublishRequest) -> u32| {
        bucket.as_ref().is_some_and(|it| {
            it.balance(nanos(cx.now)) <= run.iter().map(|each| i64::from(cost(each))).sum::<i64>()
        })
    };
    let pace = topic.rate.as_ref().map(|it| it.pace());
    let is_slowed = topic.group.is_some()
        || pace.is_some_and(|it| {
            exceeds(&it.messages, |it| it.num_messages) || exceeds(&it.bytes, |it| it.send.bytes)
        });
    (is_slowed && topic.producers[key].open.offers(SHARES_LINK))
        .then_some((error_code::OF_REPLICATOR, SLOWED))
}

/// Puts the outcome of a SEND into the form that a replicator expects.
#[cold]
pub(super) fn answer(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    replicator: ReplicatorDedupMode,
    publish: &PublishRequest,
    stored: Result<AcceptedSendOutcome, StaticServerError>,
) -> (
    SendReceiptContext,
    Result<AcceptedSendOutcome, StaticServerError>,
) {
    let mut send = publish.send;
    let position = match stored {
        Ok(AcceptedSendOutcome::New { position, .. }) => Some(position),
        _ => None,
    };
    crate::topic::replicated_subscriptions::received(topic, cx, publish.frame.rest(), position);
    if let Err((_, text)) = stored {
        // After NotAllowedError the source cluster's replicator would give up this entry and send
        // the next ones.
        return (send, Err((error_code::OF_REPLICATOR, text)));
    }
    if replicator != ReplicatorDedupMode::BySequenceId
        && let Ok(entry) = Entry::parse(publish.frame.rest())
    {
        // The source cluster matches a receipt by the first of the entry's source positions, and
        // closes the connection if it gets another.
        let first = entry.property_values(SOURCE_POSITION).next();
        if is_marker(&send, &entry) {
            send.highest_sequence_id = Some(MARKER_RECEIPT);
        } else if let Some(source) = first.and_then(parse_position) {
            send.sequence_id = source.ledger.cast_unsigned();
            send.highest_sequence_id = Some(source.entry.cast_unsigned());
        }
    }
    (send, stored)
}

/// Decides whether a replicator's entry was stored before.
#[cold]
pub(super) fn judge(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: ProducerKey,
    publish: &PublishRequest,
) -> Result<DedupDecision, StaticServerError> {
    let producer = &topic.producers[key];
    let (Some(id), Ok(entry)) = (producer.sequence, Entry::parse(publish.frame.rest())) else {
        return Ok(DedupDecision::Plain);
    };
    // Use the last source position: an application that republishes a replicated message keeps the
    // old one, and the replicator appends its own.
    let source = || parse_position(entry.property_values(SOURCE_POSITION).last()?);
    if producer.open.has_stamps() {
        // Read the stamp that identifies the source ledger from the raw command: it is sent in
        // `highest_sequence_id`, which the session drops if it is below the sequence id.
        let stamp = stamp_of(publish.frame.command());
        return marks::judge(topic, cx, (key, id), source().zip(stamp).ok_or(NO_STAMP)?);
    }
    if is_marker(&publish.send, &entry) {
        return Ok(DedupDecision::Plain);
    }
    if producer.open.replicator == Some(ReplicatorDedupMode::ByPosition) {
        return judge_by_position(topic, cx.commits, id, source().ok_or(NO_POSITION)?);
    }
    let origin = entry.metadata_view().map(|view| view.producer_name);
    let origin = origin.filter(|name| name.len() <= ORIGIN_NAME_MAX);
    let Some(origin) = origin.and_then(|name| std::str::from_utf8(name).ok()) else {
        let subject = format_args!("{} of {}", producer.name, topic.name);
        let lapses = &mut cx.engine.counters.lapses;
        lapses.report(DroppedGuaranteeReason::DeduplicationOrigin, subject, cx.now);
        return Ok(DedupDecision::Plain);
    };
    // A producer of the same name may have moved to this broker while its older messages are still being replicated.
    let name = format!("{}/{origin}", producer.name);
    if topic.state.sequences.find(&name).is_none() {
        let admitted =
            MemoryUsageByKind::producer_name(&name).admit(&cx.engine.account, &topic.name);
        admitted.map_err(|_| NO_MEMORY)?;
    }
    let id = dedup::register(topic, cx, &name).ok_or(TOO_MANY_ORIGINS)?;
    // Deduplication forgets the original producers of replicated messages like producers that have
    // disconnected.
    dedup::mark_inactive(topic, cx, id);
    let known = topic.state.sequences.highest(id).unwrap_or(-1);
    let limit = cx.engine.settings.max_message_size;
    Ok(dedup::judge_send(id, known, publish, limit))
}

fn judge_by_position(
    topic: &mut Topic,
    commits: &mut CommitLog,
    producer: DedupProducerId,
    source: Position,
) -> Result<DedupDecision, StaticServerError> {
    let known = topic.state.sequences.source_position(producer);
    if Some(source) <= known {
        return Ok(DedupDecision::Duplicate);
    }
    if known.is_none_or(|known| known.ledger != source.ledger) {
        begin_source_ledger(topic, commits, producer, source.ledger)?;
    }
    Ok(DedupDecision::New(producer, source.entry))
}

/// Logs that a replicator continues with a new source ledger. A crash between this record and the
/// entry loses nothing: all earlier ledgers are stored, and nothing of this one is.
pub(super) fn begin_source_ledger(
    topic: &mut Topic,
    commits: &mut CommitLog,
    producer: DedupProducerId,
    ledger: i64,
) -> Result<(), StaticServerError> {
    commits.append(&LogRecord::SourceLedger {
        topic: topic.state.id,
        producer,
        ledger,
    });
    let state = topic.state.change(&mut commits.checkpoint);
    if let Err(damage) = state.begin_source_ledger(producer, ledger) {
        broken!("a replicator of {} is not known: {damage}", topic.name);
        return Err(NOT_INDEXED);
    }
    Ok(())
}

/// Closes a replicator whose entry was refused, once all its SENDs are answered. Its next PRODUCER then starts afresh,
/// also on the same connection.
pub(super) fn close_if_failed(topic: &mut Topic, cx: &mut TopicContext<'_>, producer: ProducerKey) {
    let producer = &topic.producers[producer];
    if producer.failed && producer.pending == 0 && producer.open.replicator.is_some() {
        let client = producer.client.key();
        closing::close(topic, cx, ProducerCloseReason::Restarted, |each| {
            each.client.key() == client
        });
    }
}
