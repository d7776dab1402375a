//! Decides which transaction a SEND belongs to.
//!
//! The Go client never puts a transaction id into the message metadata, and keeps naming its last
//! transaction in the SENDs of all later batches. Only its time distinguishes such a
//! non-transactional batch from a late batch of an aborted transaction.
//!
//! That client also cannot be told that one message was refused: it would resend the message
//! forever, and all later ones would wait. So a message of an aborted
//! transaction gets a receipt, as it would have just before the abort, and is not stored.

use vela_codec::entry::Entry;
use vela_log::transactions::{TxnDecision, TxnId, TxnParticipantState};

use super::participant::{FOREIGN, NOT_OPEN, admit_range, is_foreign, is_open, part};
use crate::keys::ProducerKey;
use crate::message::{SendTransactionInfo, StaticServerError};
use crate::topic::{Topic, TopicContext};

/// Maximum error in the difference of two clocks that are rounded to milliseconds.
const ROUNDING_MS: u64 = 2;

/// The transaction that a SEND really belongs to.
pub(crate) enum SendTxnMembership {
    Open(TxnId),
    None,
    /// The message gets a receipt, and is not stored.
    Aborted,
}

/// The last transaction in which a producer has sent a batch without transaction metadata.
#[derive(Copy, Clone, Debug)]
pub(crate) struct ProducerLastTxnRecord {
    txn: TxnId,
    /// The broker's clock minus the producer's clock, plus the smallest observed delay of a SEND,
    /// in milliseconds.
    ahead_ms: i64,
    /// A batch counts as non-transactional if it was started at or after this time on the
    /// producer's clock.
    plain_from_ms: u64,
}

/// Records the end of a transaction, for the SENDs that still name it.
pub(super) fn note_end(
    topic: &mut Topic,
    cx: &TopicContext<'_>,
    txn: TxnId,
    decision: TxnDecision,
) {
    let (producers, wall_ms) = (topic.producers.values_mut(), cx.now.wall_ms);
    let lasts = producers.filter_map(|producer| producer.transaction.as_mut());
    for last in lasts.filter(|last| last.txn == txn) {
        last.plain_from_ms = match decision {
            // A client commits a transaction only when it has all receipts, so no batch of a
            // committed transaction arrives late.
            TxnDecision::Committed => 0,
            TxnDecision::Aborted | TxnDecision::Cancelled => wall_ms
                .saturating_sub_signed(last.ahead_ms)
                .saturating_sub(ROUNDING_MS),
        };
    }
}

/// Returns the transaction that a SEND really belongs to, given the transaction that it names.
#[cold]
pub(crate) fn classify(
    topic: &mut Topic,
    cx: &TopicContext<'_>,
    key: ProducerKey,
    named: &SendTransactionInfo,
    data: &[u8],
) -> Result<SendTxnMembership, StaticServerError> {
    let txn = named.txn;
    if is_foreign(topic, txn, named.role.as_deref()) {
        return Err(FOREIGN);
    }
    let metadata = Entry::parse(data).ok().and_then(|it| it.metadata_view());
    let batch = metadata.filter(|it| !it.has_txn && it.num_messages_in_batch.is_some());
    let begun_ms = batch.map(|it| it.publish_time);
    let last = topic.producers[key].transaction.as_deref().copied();
    let last = last.filter(|last| last.txn == txn);
    let record = |ahead_ms, plain_from_ms| {
        Some(Box::new(ProducerLastTxnRecord {
            txn,
            ahead_ms,
            plain_from_ms,
        }))
    };
    if is_open(topic, txn) {
        if let Some(begun_ms) = begun_ms {
            let ahead_ms = cx.now.wall_ms.wrapping_sub(begun_ms).cast_signed();
            let ahead_ms = last.map_or(ahead_ms, |last| last.ahead_ms.min(ahead_ms));
            topic.producers[key].transaction = record(ahead_ms, u64::MAX);
        }
        return admit_range(topic, cx, txn).map(|()| SendTxnMembership::Open(txn));
    }
    let Some(part) = part(topic) else {
        return Err(NOT_OPEN);
    };
    // The Go client adds the topic before it sends, so a transaction that the topic has forgotten
    // has ended. Whether a batch belonged to it is unknown, and a duplicate is better than a loss.
    let is_brittle = topic.producers[key].open.is_brittle;
    let plain_from_ms = (last.map(|it| it.plain_from_ms))
        .or_else(|| plain_from_after_reconnect(part, txn, cx.now.wall_ms))
        .or(is_brittle.then_some(0));
    match plain_from_ms.zip(begun_ms) {
        Some((from_ms, begun_ms)) if begun_ms >= from_ms => {
            if last.is_none() {
                topic.producers[key].transaction = record(0, from_ms);
            }
            Ok(SendTxnMembership::None)
        }
        _ if is_brittle => Ok(SendTxnMembership::Aborted),
        _ => Err(NOT_OPEN),
    }
}

/// Returns the time from which batches are non-transactional for a producer whose clock offset is
/// unknown, or `None` if the topic does not know that the transaction has ended.
fn plain_from_after_reconnect(part: &TxnParticipantState, txn: TxnId, wall_ms: u64) -> Option<u64> {
    match part.deadline_of_cancelled(txn) {
        Some(deadline_ms) if deadline_ms <= wall_ms => Some(deadline_ms),
        // An operator has aborted it, at an unknown time.
        Some(_) => Some(0),
        None => part.was_ended_by_client(txn).then_some(0),
    }
}
