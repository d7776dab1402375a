//! What the log keeps of transactions: a topic's part in them, and their coordinators.
//!
//! A coordinator is the state of a system topic, so it is stored, checkpointed and moved as any topic is. All of this
//! state changes only through [`Transactions::apply`], live and in recovery. A checkpoint is the list of changes that
//! rebuilds it.

mod change;
mod committed;
mod coordinator;
mod participant;
#[cfg(test)]
mod tests;

use std::fmt;
use std::num::NonZeroU64;

pub use self::change::Change;
use self::change::{ABORTED_SET, COMMITTED_BLOCK};
pub use self::coordinator::{Coordinated, Coordinator, OUTCOMES_MAX};
pub use self::participant::{FIRST_TRANSIENT, Joined, Participant, Reservation};
use crate::fields::Reader;
use crate::pieces::Sink;
use crate::{Malformed, PositionSet};

/// Bits of an id that number the transactions of one coordinator.
const NUMBER_BITS: u32 = 56;

/// A transaction: its coordinator, and its number there. Numbers begin at 1.
#[derive(Copy, Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct TxnId(NonZeroU64);

impl TxnId {
    /// The id with these most and least significant bits of the protocol. `None` if no coordinator gives such a one.
    pub fn new(coordinator: u64, number: u64) -> Option<Self> {
        let fits =
            coordinator >> (64 - NUMBER_BITS) == 0 && number >> NUMBER_BITS == 0 && number > 0;
        NonZeroU64::new(coordinator << NUMBER_BITS | number)
            .filter(|_| fits)
            .map(Self)
    }

    /// The protocol's most significant bits.
    pub fn coordinator(self) -> u64 {
        self.0.get() >> NUMBER_BITS
    }

    /// The protocol's least significant bits.
    pub fn number(self) -> u64 {
        self.0.get() & ((1 << NUMBER_BITS) - 1)
    }
}

/// As Pulsar writes it.
impl fmt::Display for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({},{})", self.coordinator(), self.number())
    }
}

/// How a transaction has ended.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum Decision {
    /// By its client.
    Committed,
    /// By its client.
    Aborted,
    /// Aborted by its time-out or by an administrator. Its client may not know.
    Cancelled,
}

/// The transactions of one topic. Only a topic that has been in one has this.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Transactions {
    /// The topic's entries and acknowledgments in transactions.
    pub participant: Participant,
    /// Empty unless the topic is that of a coordinator.
    pub coordinator: Coordinator,
}

impl Transactions {
    /// Applies a change. One about a transaction that is not open changes nothing, so a repair may leave any out.
    pub fn apply(&mut self, change: &Change) {
        match change {
            Change::Joined { .. }
            | Change::Sent { .. }
            | Change::Unsent { .. }
            | Change::Reserved { .. }
            | Change::ReservedThrough { .. }
            | Change::Ended { .. }
            | Change::AbortedEntries { .. }
            | Change::EndedByClient { .. } => self.participant.apply(change),
            Change::Opened { .. }
            | Change::Added { .. }
            | Change::Decided { .. }
            | Change::Done { .. }
            | Change::CommittedNumbers { .. }
            | Change::Numbers { .. } => self.coordinator.apply(change),
        }
    }

    /// Appends the changes that rebuild it, and a zero.
    pub(crate) fn encode(this: Option<&Self>, version: u32, out: &mut impl Sink) {
        out.now().push(this.is_some().into());
        let Some(Self {
            participant,
            coordinator,
        }) = this
        else {
            return;
        };
        let with_ranges = version < crate::checkpoint::VERSION_7;
        let changes = participant
            .changes(with_ranges)
            .chain(coordinator.changes(with_ranges));
        changes.for_each(|change| change.encode(out.now()));
        if !with_ranges {
            coordinator.committed.encode(COMMITTED_BLOCK, out.now());
            out.now().push(ABORTED_SET);
            participant.aborted.encode(out);
        }
        out.now().push(0);
    }

    pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Option<Box<Self>>, Malformed> {
        if r.u8()? == 0 {
            return Ok(None);
        }
        let mut this = Box::<Self>::default();
        while let kind @ 1.. = r.u8()? {
            match kind {
                ABORTED_SET => this.participant.aborted = PositionSet::decode(r)?,
                COMMITTED_BLOCK => this.coordinator.committed.decode_block(r)?,
                _ => this.apply(&Change::decode_kind(kind, r)?),
            }
        }
        Ok(Some(this))
    }
}
