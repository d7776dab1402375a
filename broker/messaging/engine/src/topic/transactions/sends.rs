//! Decides which transaction a SEND belongs to.
//!
//! The Go client never puts a transaction id into the message metadata. Its batches mix the messages
//! of any transactions with ordinary ones, and name the transaction of their first message, or else
//! the producer's last one. Nothing tells these messages apart, so such a batch is refused.
//!
//! That client also cannot be told that one message was refused: it would resend the message
//! forever, and all later ones would wait. So a single message of an aborted transaction gets a
//! receipt, as it would have just before the abort, and is not stored.

use vela_codec::entry::Entry;
use vela_log::transactions::TxnId;

use super::participant::{FOREIGN, NOT_OPEN, admit_range, is_foreign, is_open, part};
use super::revocation;
use crate::base::error_code::BATCH_IN_TRANSACTION;
use crate::base::keys::ProducerKey;
use crate::message::{SendTransactionInfo, StaticServerError};
use crate::topic::{Topic, TopicContext};

/// The transaction that a SEND belongs to.
pub(crate) enum SendTxnMembership {
    Open(TxnId),
    /// The message gets a receipt, and is not stored.
    Aborted,
}

/// Checks a SEND against the transaction that it names.
#[cold]
pub(crate) fn classify(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: ProducerKey,
    named: &SendTransactionInfo,
    data: &[u8],
) -> Result<SendTxnMembership, StaticServerError> {
    let txn = named.txn;
    if is_foreign(topic, txn, named.role.as_deref()) {
        return Err(FOREIGN);
    }
    let is_brittle = topic.producers[key].open.is_brittle;
    if is_brittle && is_batch_without_transaction(data) {
        // A commit that already waits for this batch would go ahead when the batch fails.
        if is_open(topic, txn) {
            revocation::abort(topic, cx, txn, BATCH_IN_TRANSACTION.1);
        }
        return Err(BATCH_IN_TRANSACTION);
    }
    if is_open(topic, txn) {
        return admit_range(topic, cx, txn).map(|()| SendTxnMembership::Open(txn));
    }
    // The Go client adds the topic before it sends, so the transaction has ended.
    match is_brittle && part(topic).is_some() {
        true => Ok(SendTxnMembership::Aborted),
        false => Err(NOT_OPEN),
    }
}

fn is_batch_without_transaction(data: &[u8]) -> bool {
    let metadata = Entry::parse(data).ok().and_then(|it| it.metadata_view());
    metadata.is_some_and(|it| !it.has_txn && it.num_messages_in_batch.is_some())
}
