//! What each role holds of a coordinator. It follows from the stored transactions, so it outlasts starts and moves.

use vela_limiter::{Account, Charge, Kind, Owner, Shares};

use crate::admin::Answer;

/// Topics of all transactions of a coordinator that are not done. Beyond that only roles with few get more.
const ALL_TOPICS_MAX: u64 = 262_144;
/// A name counts as one topic for each so many bytes. The unit grows with a broker that is larger than the smallest.
const NAME_UNIT: u64 = 64;
/// On top of each bound, this part of it is kept for roles that hold little.
const RESERVE_DIVISOR: u64 = 4;
/// Bytes of a transaction in the log's state, beside it, and among the timers.
const TRANSACTION_BYTES: u64 = 640;
/// Bytes of a topic besides its name, with the request that will tell it the outcome: an end is never refused.
const TOPIC_BYTES: u64 = 320;

/// What one transaction holds.
#[derive(Default)]
pub(super) struct Holding {
    charge: Charge,
    topics: u64,
}

/// What a transaction needs for some topics.
#[derive(Clone, Copy, Default)]
pub(super) struct Topics {
    count: u64,
    bytes: u64,
}

impl Topics {
    pub(super) fn of<'a>(account: &Account, names: impl IntoIterator<Item = &'a String>) -> Self {
        let unit = NAME_UNIT.max(account.working_size() / 8 / ALL_TOPICS_MAX);
        let lengths = names.into_iter().map(|name| name.len() as u64);
        lengths.fold(Self::default(), |sum, len| Self {
            count: sum.count + (len / unit).max(1),
            bytes: sum.bytes + TOPIC_BYTES + 2 * len,
        })
    }
}

pub(super) struct Roles {
    transactions: Shares<Owner>,
    topics: Shares<Owner>,
}

impl Default for Roles {
    fn default() -> Self {
        Self {
            transactions: Shares::new(0, 0),
            topics: Shares::new(ALL_TOPICS_MAX, ALL_TOPICS_MAX / RESERVE_DIVISOR),
        }
    }
}

/// The answer to a lack of memory is one after which clients try again.
pub(super) fn admit(account: &Account, owner: Owner, bytes: u64) -> Result<(), Answer> {
    let admitted = account.admit(Kind::Transactions, owner, bytes);
    admitted.map_err(|shortage| Answer::Crowded(shortage.to_string()))
}

impl Roles {
    pub(super) fn may_open(
        &mut self,
        account: &Account,
        role: &str,
        most: u64,
    ) -> Result<(), Answer> {
        let (owner, pool) = (Owner::role(role), &mut self.transactions);
        pool.set_size(most, most / RESERVE_DIVISOR);
        if !pool.allows(&owner, 1) {
            let (all, own) = (pool.total(), pool.held_by(&owner));
            return Err(Answer::NotAllowed(format!(
                "The coordinator has {all} open transactions, {own} of them of this role: see maxActiveTransactionsPerCoordinator"
            )));
        }
        admit(account, owner, TRANSACTION_BYTES + role.len() as u64)
    }

    pub(super) fn open(&mut self, account: &Account, role: &str) -> Holding {
        let (owner, bytes) = (Owner::role(role), TRANSACTION_BYTES + role.len() as u64);
        self.transactions.take(&owner, 1);
        let charge = account.charge(Kind::Transactions, owner, bytes);
        Holding { charge, topics: 0 }
    }

    pub(super) fn may_add(
        &self,
        account: &Account,
        holding: &Holding,
        topics: Topics,
    ) -> Result<(), Answer> {
        let owner = holding.charge.owner();
        if !self.topics.allows(&owner, topics.count) {
            let own = self.topics.held_by(&owner);
            return Err(Answer::NotAllowed(format!(
                "The open transactions of a coordinator have {ALL_TOPICS_MAX} topics at most, and this role has {own}; a long name counts as several"
            )));
        }
        admit(account, owner, topics.bytes)
    }

    pub(super) fn add(&mut self, holding: &mut Holding, topics: Topics) {
        self.topics.take(&holding.charge.owner(), topics.count);
        holding.topics += topics.count;
        holding.charge.set(holding.charge.bytes() + topics.bytes);
    }

    pub(super) fn release(&mut self, holding: Holding) {
        let owner = holding.charge.owner();
        self.transactions.give_back(&owner, 1);
        self.topics.give_back(&owner, holding.topics);
    }
}
