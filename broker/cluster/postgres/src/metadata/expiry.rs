//! Tracks, from one client's view, for how long the database has been available for lease renewals.
//! A failover must not expire any lease.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use vela_cluster::store::LeaseId;

/// Interval between checks for expired leases.
pub(super) const SWEEP: Duration = Duration::from_millis(700);
/// A longer interval between two successful lease checks counts as an outage.
const GAP: Duration = Duration::from_secs(3);

/// A lease, and the server's time of its last renewal.
type LeaseRenewalRecord = (LeaseId, SystemTime);

pub(super) struct LeaseExpiryTracker {
    /// The time at which this client first saw each lease renewal.
    renewals: BTreeMap<LeaseRenewalRecord, Instant>,
    /// The extra time that other clients may need to reconnect after an outage.
    grace: Duration,
    had_outage: bool,
    asked: Option<Instant>,
    /// The times of the first and the last lease check in the current series of successful checks.
    good: Option<(Instant, Instant)>,
}

impl LeaseExpiryTracker {
    pub(super) fn new(connect_timeout: Duration) -> Self {
        Self {
            grace: connect_timeout,
            had_outage: false,
            asked: None,
            good: None,
            renewals: BTreeMap::new(),
        }
    }

    /// Returns whether no task is checking the leases regularly.
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        self.asked.is_none_or(|it| now - it > SWEEP * 5 / 4)
    }

    pub(super) fn ask(&mut self, now: Instant) {
        self.asked = Some(now);
    }

    pub(super) fn note_renewals(
        &mut self,
        now: Instant,
        all: impl Iterator<Item = LeaseRenewalRecord>,
    ) {
        self.renewals = all
            .map(|it| (it, *self.renewals.get(&it).unwrap_or(&now)))
            .collect();
    }

    pub(super) fn unchanged_for(&self, now: Instant, renewal: LeaseRenewalRecord) -> Duration {
        now.saturating_duration_since(*self.renewals.get(&renewal).unwrap_or(&now))
    }

    /// Records the outcome of a lease check. Returns for how long all clients have been able to
    /// commit.
    pub(super) fn note(&mut self, now: Instant, is_good: bool) -> Duration {
        if !is_good || self.good.is_some_and(|(_, last)| now - last > GAP) {
            (self.had_outage, self.good) = (true, None);
        }
        let first = self.good.map_or(now, |(first, _)| first);
        self.good = is_good.then_some((first, now));
        (now - first).saturating_sub(self.grace * u32::from(self.had_outage))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_or_a_gap_begins_the_count_anew_after_a_grace() {
        let (mut witness, start) = (
            LeaseExpiryTracker::new(Duration::from_secs(2)),
            Instant::now(),
        );
        for (second, is_good, expected) in [
            (0, true, 0),
            (2, true, 2),
            (3, false, 0),
            (4, true, 0),
            (7, true, 1),
            (60, true, 0),
            (63, true, 1),
        ] {
            assert_eq!(
                witness
                    .note(start + Duration::from_secs(second), is_good)
                    .as_secs(),
                expected,
                "{second}"
            );
        }
    }
}
