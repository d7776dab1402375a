//! The content of [`LogRecord::Transaction`](crate::LogRecord::Transaction).

use std::num::NonZeroU64;

use super::{PendingTxnAck, TxnDecision, TxnId};
use crate::fields::{
    BinaryFieldReader, put_i64, put_position, put_text, put_u32, put_u64, put_words,
};
use crate::{CursorId, Position, RecordDecodeError};

/// One change to a topic's [`TopicTxnState`](super::TopicTxnState) state. Times are in milliseconds
/// since the Unix epoch.
#[derive(Clone, Debug, Eq, PartialEq)]
#[allow(missing_docs)] // Each variant says what it is.
pub enum TxnStateChange {
    /// The topic has joined a transaction, and accepts its entries and acknowledgments from now on.
    Joined {
        txn: TxnId,
        role: String,
        deadline_ms: u64,
    },
    /// The entries from `first` to entry id `last` of the same ledger belong to the transaction.
    /// This record precedes them in the log, so that no crash leaves a transactional entry
    /// unmarked.
    Sent {
        txn: TxnId,
        first: Position,
        last: i64,
    },
    /// The entry that the last [`Self::Sent`] announced for the transaction could not be stored,
    /// and the next entry takes its position.
    Unsent { txn: TxnId },
    /// The transaction has acknowledged an entry or part of a batch, pending its commit.
    Reserved {
        txn: TxnId,
        cursor: CursorId,
        at: Position,
        reservation: PendingTxnAck,
    },
    /// The transaction has acknowledged cumulatively, pending its commit.
    ReservedThrough {
        txn: TxnId,
        cursor: CursorId,
        at: Position,
        ack_set: Vec<i64>,
    },
    /// The transaction has ended on this topic. On commit, its acknowledgments precede this record
    /// as ordinary acknowledgments.
    Ended { txn: TxnId, decision: TxnDecision },
    /// Used in checkpoints: a range of entries of aborted transactions.
    AbortedEntries { first: Position, last: i64 },
    /// Used in checkpoints: a recent transaction that its client has committed or aborted.
    EndedByClient { txn: TxnId },

    /// The coordinator has opened a transaction.
    Opened {
        txn: TxnId,
        role: String,
        opened_ms: u64,
        deadline_ms: u64,
    },
    /// A topic was added to the transaction, and must be notified of the outcome.
    Added { txn: TxnId, topic: String },
    /// The coordinator has decided the transaction's outcome. This is the commit point.
    Decided { txn: TxnId, decision: TxnDecision },
    /// All topics of the transaction have stored its outcome.
    Done { txn: TxnId },
    /// Used in checkpoints: a range of the sequence numbers of a coordinator's committed
    /// transactions.
    CommittedNumbers { first: u64, last: u64 },
    /// Used in checkpoints: the coordinator no longer knows the outcomes of the transactions up to
    /// sequence number `forgotten`, and `last` is the highest number that it has assigned.
    Numbers { forgotten: u64, last: u64 },
}

/// Change kinds that exist only in checkpoints from version 7 on: a bitmap that replaces all
/// [`TxnStateChange::AbortedEntries`], and a list of encoded ranges that replaces many
/// [`TxnStateChange::CommittedNumbers`].
pub(super) const ABORTED_SET: u8 = 15;
pub(super) const COMMITTED_BLOCK: u8 = 16;

fn begin<'a>(out: &'a mut Vec<u8>, kind: u8, txn: &TxnId) -> &'a mut Vec<u8> {
    out.push(kind);
    put_u64(out, txn.0.get());
    out
}

fn put_range(out: &mut Vec<u8>, first: Position, last: i64) {
    put_position(out, first);
    put_i64(out, last);
}

fn put_pair(out: &mut Vec<u8>, kind: u8, a: u64, b: u64) {
    out.push(kind);
    put_u64(out, a);
    put_u64(out, b);
}

fn txn(r: &mut BinaryFieldReader<'_>) -> Result<TxnId, RecordDecodeError> {
    NonZeroU64::new(r.u64()?)
        .map(TxnId)
        .ok_or(RecordDecodeError::Inconsistent("a transaction id"))
}

fn decision(r: &mut BinaryFieldReader<'_>) -> Result<TxnDecision, RecordDecodeError> {
    match r.u8()? {
        0 => Ok(TxnDecision::Committed),
        1 => Ok(TxnDecision::Aborted),
        2 => Ok(TxnDecision::Cancelled),
        _ => Err(RecordDecodeError::Inconsistent(
            "the outcome of a transaction",
        )),
    }
}

impl TxnStateChange {
    /// Appends the encoded change to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Joined {
                txn,
                role,
                deadline_ms,
            } => {
                put_text(begin(out, 1, txn), role);
                put_u64(out, *deadline_ms);
            }
            Self::Sent { txn, first, last } => put_range(begin(out, 2, txn), *first, *last),
            Self::Unsent { txn } => _ = begin(out, 3, txn),
            Self::Reserved {
                txn,
                cursor,
                at,
                reservation,
            } => {
                put_u32(begin(out, 4, txn), *cursor);
                put_position(out, *at);
                put_words(out, &reservation.ack_set);
                put_u32(out, reservation.batch_size);
                put_u32(out, reservation.redeliveries);
            }
            Self::ReservedThrough {
                txn,
                cursor,
                at,
                ack_set,
            } => {
                put_u32(begin(out, 5, txn), *cursor);
                put_position(out, *at);
                put_words(out, ack_set);
            }
            Self::Ended { txn, decision } => begin(out, 6, txn).push(*decision as u8),
            Self::AbortedEntries { first, last } => {
                out.push(7);
                put_range(out, *first, *last);
            }
            Self::EndedByClient { txn } => _ = begin(out, 8, txn),
            Self::Opened {
                txn,
                role,
                opened_ms,
                deadline_ms,
            } => {
                put_text(begin(out, 9, txn), role);
                put_u64(out, *opened_ms);
                put_u64(out, *deadline_ms);
            }
            Self::Added { txn, topic } => put_text(begin(out, 10, txn), topic),
            Self::Decided { txn, decision } => begin(out, 11, txn).push(*decision as u8),
            Self::Done { txn } => _ = begin(out, 12, txn),
            Self::CommittedNumbers { first, last } => put_pair(out, 13, *first, *last),
            Self::Numbers { forgotten, last } => put_pair(out, 14, *forgotten, *last),
        }
    }

    /// Decodes a change that fills `bytes` exactly.
    ///
    /// # Errors
    /// Returns [`RecordDecodeError`] if the bytes are not a valid transaction change.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordDecodeError> {
        let mut r = BinaryFieldReader::new(bytes);
        let change = Self::decode_kind(r.u8()?, &mut r)?;
        r.end().map(|()| change)
    }

    #[rustfmt::skip]
    pub(super) fn decode_kind(kind: u8, r: &mut BinaryFieldReader<'_>) -> Result<Self, RecordDecodeError> {
        Ok(match kind {
            1 => Self::Joined { txn: txn(r)?, role: r.text()?.into(), deadline_ms: r.u64()? },
            2 => Self::Sent { txn: txn(r)?, first: r.position()?, last: r.i64()? },
            3 => Self::Unsent { txn: txn(r)? },
            4 => {
                let (txn, cursor, at) = (txn(r)?, r.u32()?, r.position()?);
                let reservation = PendingTxnAck { ack_set: r.words()?, batch_size: r.u32()?, redeliveries: r.u32()? };
                Self::Reserved { txn, cursor, at, reservation }
            }
            5 => Self::ReservedThrough { txn: txn(r)?, cursor: r.u32()?, at: r.position()?, ack_set: r.words()? },
            6 => Self::Ended { txn: txn(r)?, decision: decision(r)? },
            7 => Self::AbortedEntries { first: r.position()?, last: r.i64()? },
            8 => Self::EndedByClient { txn: txn(r)? },
            9 => Self::Opened { txn: txn(r)?, role: r.text()?.into(), opened_ms: r.u64()?, deadline_ms: r.u64()? },
            10 => Self::Added { txn: txn(r)?, topic: r.text()?.into() },
            11 => Self::Decided { txn: txn(r)?, decision: decision(r)? },
            12 => Self::Done { txn: txn(r)? },
            13 => Self::CommittedNumbers { first: r.u64()?, last: r.u64()? },
            14 => Self::Numbers { forgotten: r.u64()?, last: r.u64()? },
            _ => return Err(RecordDecodeError::Inconsistent("the kind of a change of transactions")),
        })
    }
}
