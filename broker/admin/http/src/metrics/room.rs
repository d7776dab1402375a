//! Limits the memory of the rows (one per topic, subscription or client) that a metrics scrape
//! collects. Each row repeats its topic's name, so the rows can use more memory than the topics and
//! subscriptions themselves.

use vela_engine::name::TopicName;
use vela_limiter::{Account, Charge, Kind, Owner};

/// Bytes of metrics that a scrape may always collect per core (engine thread), because metrics are
/// needed most when memory is short. Beyond that, a topic's or client's series are omitted if the
/// broker has no memory left for its tenant.
const ASSURED_BYTES: u64 = 2 << 20;
/// Approximate size in bytes of the collected metric values of one topic, subscription or client,
/// excluding their labels.
const ROW_BYTES: usize = 64;

/// The memory budget for the metrics that one scrape collects from one core (engine thread).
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

    /// Charges memory for the metrics of `rows` entities (`topic`, its subscriptions or its
    /// clients) with these labels. Returns false if those metrics must be omitted.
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
