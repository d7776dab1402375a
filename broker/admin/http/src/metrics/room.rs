//! The memory of the rows that a scrape collects. A row repeats the name of its topic, so the rows can take more than
//! the topics and subscriptions themselves.

use vela_engine::name::TopicName;
use vela_limiter::{Account, Charge, Kind, Owner};

/// Bytes of one core's rows that are never refused: metrics are needed most when memory is short. A further row is left
/// out if the account has no room for its tenant.
const ASSURED_BYTES: u64 = 2 << 20;
/// Bytes of a row beside its labels, about.
const ROW_BYTES: usize = 64;

/// See the module.
pub(super) struct Room {
    account: Account,
    bytes: u64,
    charge: Charge,
}

impl Room {
    pub(super) fn new(account: &Account) -> Self {
        Self {
            account: account.clone(),
            bytes: 0,
            charge: account.charge(Kind::Web, Owner::BROKER, 0),
        }
    }

    /// Charges so many rows of a topic that have these labels. False if they are to be left out.
    pub(super) fn take(&mut self, topic: &TopicName, labels: &str, rows: usize) -> bool {
        let more = (rows * (labels.len() + ROW_BYTES)) as u64;
        if self.bytes + more > ASSURED_BYTES {
            let owner = Owner::tenant(topic.tenant());
            if self.account.admit(Kind::Web, owner, more).is_err() {
                return false;
            }
        }
        self.bytes += more;
        self.charge.set_roughly(self.bytes);
        true
    }
}
