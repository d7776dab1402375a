//! Matches receipts with sends. Each send must get exactly one receipt, in order per producer.

use std::collections::VecDeque;

use thiserror::Error;
use vela_codec::hot::ReceiptView;

/// An incorrect send receipt, which makes the benchmark run invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(crate) enum ReceiptMismatchError {
    /// No send with this sequence id is outstanding: its receipt has already arrived, or it was
    /// never sent.
    #[error("a receipt for sequence id {got} came when {expected} was the oldest outstanding")]
    Unexpected { expected: u64, got: u64 },
    /// The broker treated the message as a duplicate, or dropped it.
    #[error("the receipt for sequence id {got} names no position: the message was not stored")]
    NotStored { got: u64 },
    /// The receipt's position is not after the previous receipt's. Positions within a topic must
    /// increase.
    #[error(
        "the receipt for sequence id {sequence_id} names position {ledger}:{entry}, which is not after that of the previous receipt"
    )]
    PositionWentBack {
        sequence_id: u64,
        ledger: u64,
        entry: u64,
    },
}

/// A send that has no receipt yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OutstandingSend {
    /// The scheduled or actual send time, in monotonic nanoseconds.
    pub(crate) time: u64,
    /// Index of the simulated device that sent the message.
    pub(crate) device: u32,
    /// The sequence number of the send's first message among the messages of its simulated device
    /// (message key).
    pub(crate) device_sequence: u64,
}

/// The result of matching one receipt with the outstanding sends.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ReceiptMatchResult {
    /// Earlier sends that have no receipt. The broker responds in order, so their receipts count as
    /// missing.
    pub(crate) skipped: Vec<OutstandingSend>,
    pub(crate) settled: Option<OutstandingSend>,
    pub(crate) mismatch: Option<ReceiptMismatchError>,
}

/// The sends of one producer that have no receipt yet. The load generator's limit on outstanding
/// sends (`--window`) bounds their number.
#[derive(Debug)]
pub(crate) struct OutstandingSendQueue {
    /// The outstanding sends, oldest first.
    sends: VecDeque<OutstandingSend>,
    /// Sequence id of the oldest outstanding send.
    oldest: u64,
    /// Number of sequence ids that each send uses, which is its batch size.
    step: u64,
    last_position: Option<(u64, u64)>,
}

impl OutstandingSendQueue {
    /// Creates an empty queue. The first send has sequence id `first`, and each send uses `step`
    /// ids (at least 1).
    pub(crate) fn new(first: u64, step: u64) -> Self {
        Self {
            sends: VecDeque::new(),
            oldest: first,
            step: step.max(1),
            last_position: None,
        }
    }

    pub(crate) fn push(&mut self, sent: OutstandingSend) {
        self.sends.push_back(sent);
    }

    /// Iterates over the outstanding sends, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &OutstandingSend> {
        self.sends.iter()
    }

    /// Matches a receipt with its send, which should be the oldest outstanding send.
    pub(crate) fn settle(&mut self, receipt: &ReceiptView) -> ReceiptMatchResult {
        let (got, expected) = (receipt.sequence_id, self.oldest);
        let mut settlement = ReceiptMatchResult::default();
        if got != expected {
            let ahead = got.wrapping_sub(expected);
            let at = (ahead / self.step) as usize;
            if got < expected || ahead % self.step != 0 || at >= self.sends.len() {
                settlement.mismatch = Some(ReceiptMismatchError::Unexpected { expected, got });
                return settlement;
            }
            settlement.skipped = self.sends.drain(..at).collect();
        }
        settlement.settled = self.sends.pop_front();
        if settlement.settled.is_none() {
            settlement.mismatch = Some(ReceiptMismatchError::Unexpected { expected, got });
            return settlement;
        }
        self.oldest = got + self.step;
        let position = receipt
            .message_id
            .filter(|position| *position != (u64::MAX, u64::MAX));
        settlement.mismatch = match position {
            None => Some(ReceiptMismatchError::NotStored { got }),
            Some((ledger, entry)) if self.last_position >= position => {
                Some(ReceiptMismatchError::PositionWentBack {
                    sequence_id: got,
                    ledger,
                    entry,
                })
            }
            Some(_) => None,
        };
        self.last_position = self.last_position.max(position);
        settlement
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receipt(sequence_id: u64, ledger: u64, entry: u64) -> ReceiptView {
        ReceiptView {
            producer_id: 0,
            sequence_id,
            message_id: Some((ledger, entry)),
            highest_sequence_id: 0,
        }
    }

    fn sent(time: u64) -> OutstandingSend {
        OutstandingSend {
            time,
            device: 3,
            device_sequence: time,
        }
    }

    fn pending(first: u64, step: u64, sends: u64) -> OutstandingSendQueue {
        let mut pending = OutstandingSendQueue::new(first, step);
        (0..sends).for_each(|i| pending.push(sent(i)));
        pending
    }

    fn right(time: u64) -> ReceiptMatchResult {
        ReceiptMatchResult {
            settled: Some(sent(time)),
            ..ReceiptMatchResult::default()
        }
    }

    fn unexpected(expected: u64, got: u64) -> ReceiptMatchResult {
        ReceiptMatchResult {
            mismatch: Some(ReceiptMismatchError::Unexpected { expected, got }),
            ..ReceiptMatchResult::default()
        }
    }

    #[test]
    fn receipts_settle_sends_in_order() {
        let mut pending = pending(100, 1, 2);
        assert_eq!(pending.settle(&receipt(100, 1, 0)), right(0));
        assert_eq!(pending.settle(&receipt(101, 1, 1)), right(1));
        assert_eq!(pending.iter().count(), 0);
    }

    #[test]
    fn batches_take_as_many_sequence_ids_as_messages() {
        let mut pending = pending(0, 10, 2);
        assert_eq!(pending.settle(&receipt(0, 1, 0)), right(0));
        assert_eq!(pending.settle(&receipt(1, 1, 1)), unexpected(10, 1));
        assert_eq!(pending.settle(&receipt(15, 1, 1)), unexpected(10, 15));
        assert_eq!(pending.settle(&receipt(10, 1, 1)), right(1));
    }

    #[test]
    fn repeated_and_unasked_receipts_are_refused() {
        let mut pending = pending(0, 1, 1);
        assert_eq!(pending.settle(&receipt(1, 1, 0)), unexpected(0, 1));
        assert_eq!(pending.settle(&receipt(0, 1, 0)), right(0));
        assert_eq!(pending.settle(&receipt(0, 1, 0)), unexpected(1, 0));
        assert_eq!(pending.settle(&receipt(1, 1, 0)), unexpected(1, 1));
    }

    #[test]
    fn a_skipped_receipt_is_missing_and_unexpected_when_it_comes() {
        let mut pending = pending(0, 1, 3);
        let settlement = pending.settle(&receipt(2, 1, 0));
        assert_eq!(settlement.skipped, [sent(0), sent(1)]);
        assert_eq!(
            (settlement.settled, settlement.mismatch),
            (Some(sent(2)), None)
        );
        assert_eq!(pending.settle(&receipt(1, 1, 1)), unexpected(3, 1));
    }

    #[test]
    fn a_message_that_was_not_stored_is_no_success() {
        let mut pending = pending(0, 1, 2);
        let settlement = pending.settle(&receipt(0, u64::MAX, u64::MAX));
        assert_eq!(
            settlement.mismatch,
            Some(ReceiptMismatchError::NotStored { got: 0 })
        );
        let without = ReceiptView {
            producer_id: 0,
            sequence_id: 1,
            message_id: None,
            highest_sequence_id: 0,
        };
        let settlement = pending.settle(&without);
        assert_eq!(
            settlement.mismatch,
            Some(ReceiptMismatchError::NotStored { got: 1 })
        );
    }

    #[test]
    fn positions_only_grow() {
        let mut pending = pending(0, 1, 3);
        assert_eq!(pending.settle(&receipt(0, 1, 5)).mismatch, None);
        assert!(matches!(
            pending.settle(&receipt(1, 1, 5)).mismatch,
            Some(ReceiptMismatchError::PositionWentBack { .. })
        ));
        assert_eq!(pending.settle(&receipt(2, 2, 0)).mismatch, None);
    }
}
