//! The transaction state stored in the log: each topic's participation in transactions, and the
//! coordinators.
//!
//! A coordinator is the state of a system topic, so it is stored, checkpointed and moved like any
//! other topic. All of this state changes only through [`TopicTxnState::apply`], both at runtime and
//! in recovery. A checkpoint stores the list of changes that rebuilds it.

mod change;
mod committed;
mod coordinator;
mod participant;
#[cfg(test)]
mod tests;

use std::fmt;
use std::num::NonZeroU64;

pub use self::change::TxnStateChange;
use self::change::{ABORTED_SET, COMMITTED_BLOCK};
pub use self::coordinator::{CoordinatorTxnRecord, OUTCOMES_MAX, TxnCoordinatorState};
pub use self::participant::{
    FIRST_TRANSIENT, OpenTopicTxn, PendingTxnAck, RoleTxnUsage, TxnParticipantState,
};
use crate::fields::BinaryFieldReader;
use crate::pieces::EncoderOutput;
use crate::{PositionSet, RecordDecodeError};

/// Number of low bits in a transaction id that hold its sequence number within the coordinator.
const NUMBER_BITS: u32 = 56;

/// A transaction id: the coordinator's id, and the transaction's sequence number there. Numbers
/// start at 1.
#[derive(Copy, Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct TxnId(NonZeroU64);

impl TxnId {
    /// Creates an id from the protocol's most (`coordinator`) and least (`number`) significant
    /// bits. Returns `None` if no coordinator could have assigned it.
    pub fn new(coordinator: u64, number: u64) -> Option<Self> {
        let fits =
            coordinator >> (64 - NUMBER_BITS) == 0 && number >> NUMBER_BITS == 0 && number > 0;
        NonZeroU64::new(coordinator << NUMBER_BITS | number)
            .filter(|_| fits)
            .map(Self)
    }

    /// Returns the coordinator's id, which is the protocol's `txnid_most_bits`.
    pub fn coordinator(self) -> u64 {
        self.0.get() >> NUMBER_BITS
    }

    /// Returns the transaction's sequence number, which is the protocol's `txnid_least_bits`.
    pub fn number(self) -> u64 {
        self.0.get() & ((1 << NUMBER_BITS) - 1)
    }
}

/// Formats the id as `(most,least)`, like Pulsar.
impl fmt::Display for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({},{})", self.coordinator(), self.number())
    }
}

/// The outcome of a transaction.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum TxnDecision {
    /// The client committed the transaction.
    Committed,
    /// The client aborted the transaction.
    Aborted,
    /// The transaction was aborted by its timeout or by an administrator, possibly without the
    /// client's knowledge.
    Cancelled,
}

/// The transaction state of one topic. It exists only for topics that have taken part in a
/// transaction.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct TopicTxnState {
    /// The topic's entries and acknowledgments in transactions.
    pub participant: TxnParticipantState,
    /// The coordinator state. Empty unless this is a transaction coordinator's system topic.
    pub coordinator: TxnCoordinatorState,
}

impl TopicTxnState {
    /// Applies a change. A change for a transaction that is not open is ignored, so a repair may
    /// omit any change.
    pub fn apply(&mut self, change: &TxnStateChange) {
        match change {
            TxnStateChange::Joined { .. }
            | TxnStateChange::Sent { .. }
            | TxnStateChange::Unsent { .. }
            | TxnStateChange::Reserved { .. }
            | TxnStateChange::ReservedThrough { .. }
            | TxnStateChange::Ended { .. }
            | TxnStateChange::AbortedEntries { .. }
            | TxnStateChange::EndedByClient { .. } => self.participant.apply(change),
            TxnStateChange::Opened { .. }
            | TxnStateChange::Added { .. }
            | TxnStateChange::Decided { .. }
            | TxnStateChange::Done { .. }
            | TxnStateChange::CommittedNumbers { .. }
            | TxnStateChange::Numbers { .. } => self.coordinator.apply(change),
        }
    }

    /// Encodes the state for a checkpoint, as the list of changes that rebuilds it followed by a
    /// zero byte.
    pub(crate) fn encode(this: Option<&Self>, out: &mut impl EncoderOutput) {
        out.now().push(this.is_some().into());
        let Some(Self {
            participant,
            coordinator,
        }) = this
        else {
            return;
        };
        let changes = participant.changes().chain(coordinator.changes());
        changes.for_each(|change| change.encode(out.now()));
        coordinator.committed.encode(COMMITTED_BLOCK, out.now());
        out.now().push(ABORTED_SET);
        participant.aborted.encode(out);
        out.now().push(0);
    }

    pub(crate) fn decode(
        r: &mut BinaryFieldReader<'_>,
    ) -> Result<Option<Box<Self>>, RecordDecodeError> {
        if r.u8()? == 0 {
            return Ok(None);
        }
        let mut this = Box::<Self>::default();
        while let kind @ 1.. = r.u8()? {
            match kind {
                ABORTED_SET => this.participant.aborted = PositionSet::decode(r)?,
                COMMITTED_BLOCK => this.coordinator.committed.decode_block(r)?,
                _ => this.apply(&TxnStateChange::decode_kind(kind, r)?),
            }
        }
        Ok(Some(this))
    }
}
