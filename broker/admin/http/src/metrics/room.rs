//! Limits the memory of the rows that a metrics scrape collects. Each row repeats its topic's name,
//! so the rows can use more memory than the topics and subscriptions themselves.

use vela_engine::name::TopicName;
use vela_limiter::{Account, Charge, Kind, Owner};

/// Bytes of rows per core that are always allowed, because metrics are needed most when memory is
/// short. Beyond that, a row is omitted if the memory account has no capacity left for its tenant.
const ASSURED_BYTES: u64 = 2 << 20;
/// Approximate size of a row in bytes, excluding its labels.
const ROW_BYTES: usize = 64;

/// The memory budget for the metric rows collected from one core.
pub(super) struct ScrapeMemoryBudget {
    account: Account,
    bytes: u64,
    charge: Charge,
}

impl ScrapeMemoryBudget {
    pub(super) fn new(account: &Account) -> Self {
        Self {
            account: account.clone(),
            bytes: 0,
            charge: account.charge(Kind::Web, Owner::BROKER, 0),
        }
    }

    /// Charges memory for `rows` rows of `topic` with these labels. Returns false if the rows must
    /// be omitted.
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
