//! Tracks each authenticated role's share of a transaction coordinator's resources. The shares are
//! derived from the stored transactions, so they survive restarts and shard moves.

use vela_limiter::{Account, Charge, Kind, Owner, Shares};

use crate::admin::AdminResponse;

/// Limit on the total number of topics in a coordinator's unfinished transactions. Beyond it, only
/// roles that use few topics may add more.
const ALL_TOPICS_MAX: u64 = 262_144;
/// Toward a coordinator's limit on topics in transactions, a topic counts once per this many bytes
/// of its name. The unit is larger on brokers with more than the minimum memory.
const NAME_UNIT: u64 = 64;
/// An extra `1 / RESERVE_DIVISOR` of each transaction coordinator limit is reserved for
/// authenticated roles that use little.
const RESERVE_DIVISOR: u64 = 4;
/// Approximate bytes per transaction: its stored state, its in-memory state and its timer.
const TRANSACTION_BYTES: u64 = 640;
/// Approximate bytes per topic of a transaction, excluding the name. Includes the request that will
/// notify the topic of the outcome, because END_TXN is never rejected.
const TOPIC_BYTES: u64 = 320;

/// The memory and the number of topics that one transaction uses.
#[derive(Default)]
pub(super) struct TransactionResourceUsage {
    charge: Charge,
    topics: u64,
}

/// The resources that a transaction needs for a set of topics.
#[derive(Clone, Copy, Default)]
pub(super) struct TransactionResourceCost {
    count: u64,
    bytes: u64,
}

impl TransactionResourceCost {
    pub(super) fn of<'a>(account: &Account, names: impl IntoIterator<Item = &'a String>) -> Self {
        let unit = NAME_UNIT.max(account.working_size() / 8 / ALL_TOPICS_MAX);
        let lengths = names.into_iter().map(|name| name.len() as u64);
        lengths.fold(Self::default(), |sum, len| Self {
            count: sum.count + (len / unit).max(1),
            bytes: sum.bytes + TOPIC_BYTES + 2 * len,
        })
    }
}

pub(super) struct TxnQuotasByRole {
    transactions: Shares<Owner>,
    topics: Shares<Owner>,
}

impl Default for TxnQuotasByRole {
    fn default() -> Self {
        Self {
            transactions: Shares::new(0, 0),
            topics: Shares::new(ALL_TOPICS_MAX, ALL_TOPICS_MAX / RESERVE_DIVISOR),
        }
    }
}

/// Checks that `owner` may use `bytes` more for transactions. The error is one that clients retry.
pub(super) fn admit(account: &Account, owner: Owner, bytes: u64) -> Result<(), AdminResponse> {
    let admitted = account.admit(Kind::Transactions, owner, bytes);
    admitted.map_err(|shortage| AdminResponse::Crowded(shortage.to_string()))
}

impl TxnQuotasByRole {
    pub(super) fn may_open(
        &mut self,
        account: &Account,
        role: &str,
        most: u64,
    ) -> Result<(), AdminResponse> {
        let (owner, pool) = (Owner::role(role), &mut self.transactions);
        pool.set_size(most, most / RESERVE_DIVISOR);
        if !pool.allows(&owner, 1) {
            let (all, own) = (pool.total(), pool.held_by(&owner));
            return Err(AdminResponse::NotAllowed(format!(
                "The coordinator has {all} open transactions, {own} of them of this role: see maxActiveTransactionsPerCoordinator"
            )));
        }
        admit(account, owner, TRANSACTION_BYTES + role.len() as u64)
    }

    pub(super) fn open(&mut self, account: &Account, role: &str) -> TransactionResourceUsage {
        let (owner, bytes) = (Owner::role(role), TRANSACTION_BYTES + role.len() as u64);
        self.transactions.take(&owner, 1);
        let charge = account.charge(Kind::Transactions, owner, bytes);
        TransactionResourceUsage { charge, topics: 0 }
    }

    pub(super) fn may_add(
        &self,
        account: &Account,
        holding: &TransactionResourceUsage,
        topics: TransactionResourceCost,
    ) -> Result<(), AdminResponse> {
        let owner = holding.charge.owner();
        if !self.topics.allows(&owner, topics.count) {
            let own = self.topics.held_by(&owner);
            return Err(AdminResponse::NotAllowed(format!(
                "The open transactions of a coordinator have {ALL_TOPICS_MAX} topics at most, and this role has {own}; a long name counts as several"
            )));
        }
        admit(account, owner, topics.bytes)
    }

    pub(super) fn add(
        &mut self,
        holding: &mut TransactionResourceUsage,
        topics: TransactionResourceCost,
    ) {
        self.topics.take(&holding.charge.owner(), topics.count);
        holding.topics += topics.count;
        holding.charge.set(holding.charge.bytes() + topics.bytes);
    }

    pub(super) fn release(&mut self, holding: TransactionResourceUsage) {
        let owner = holding.charge.owner();
        self.transactions.give_back(&owner, 1);
        self.topics.give_back(&owner, holding.topics);
    }
}
