//! Detects the core that most of a session's receipts and deliveries come from, so that the
//! connection can move there.

use crate::base::time::Now;
use crate::message::CoreId;

/// A period for measuring which core a session's traffic comes from ends when it has lasted this
/// many milliseconds and has seen this many entries.
const PERIOD_MS: u64 = 250;
const PERIOD_ENTRIES: u32 = 64;

/// Finds the core that most of a session's traffic comes from, using the Boyer-Moore majority vote,
/// which needs no counter per core.
#[derive(Debug, Default)]
pub(super) struct SessionCoreAffinity {
    /// When the measurement period began, in monotonic milliseconds.
    since: u64,
    entries: u32,
    candidate: CoreId,
    /// The lead of the candidate core in the majority vote: the entries of its topics, minus the
    /// entries of other cores' topics that cancelled them.
    lead: u32,
}

impl SessionCoreAffinity {
    /// Counts `entries` of a topic on `core`. At the end of a measurement period, returns the core
    /// whose lead in the majority vote is at least half of all entries. A core with three quarters
    /// of the traffic always qualifies, and a core with less than half never does.
    pub(super) fn count(&mut self, core: CoreId, entries: u32, now: Now) -> Option<CoreId> {
        if self.entries == 0 {
            self.since = now.ms;
        }
        self.entries = self.entries.saturating_add(entries);
        if core == self.candidate {
            self.lead = self.lead.saturating_add(entries);
        } else {
            if entries > self.lead {
                self.candidate = core;
            }
            self.lead = self.lead.abs_diff(entries);
        }
        if self.entries < PERIOD_ENTRIES || now.ms < self.since + PERIOD_MS {
            return None;
        }
        let period = std::mem::take(self);
        (period.lead >= period.entries.div_ceil(2)).then_some(period.candidate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one second of traffic, taking one item of `pattern` per millisecond, and returns
    /// the reported cores.
    fn reports(pattern: &[(CoreId, u32)]) -> Vec<CoreId> {
        let mut traffic = SessionCoreAffinity::default();
        let runs = (0..1010).zip(pattern.iter().cycle());
        runs.filter_map(|(ms, run)| traffic.count(run.0, run.1, Now { ms, wall_ms: 0 }))
            .collect()
    }

    #[test]
    fn a_clear_majority_is_reported_once_a_period() {
        assert_eq!(reports(&[(3, 1)]), [3; 4]);
        assert_eq!(reports(&[(0, 1), (2, 9), (1, 1)]), [2; 4]);
        assert_eq!(reports(&[(1, 4), (0, 1)]), [1; 4]);
    }

    #[test]
    fn spread_traffic_is_not_reported() {
        assert!(reports(&[(0, 5), (1, 5)]).is_empty());
        assert!(reports(&[(0, 2), (1, 1)]).is_empty());
        assert!(reports(&[(0, 9), (1, 4), (2, 4), (3, 4)]).is_empty());
    }

    #[test]
    fn a_few_entries_are_no_reason_to_move() {
        let mut traffic = SessionCoreAffinity::default();
        let mut count = |ms| traffic.count(1, 1, Now { ms, wall_ms: 0 });
        assert!((1..64).all(|second| count(second * 1000).is_none()));
        assert_eq!(count(64_000), Some(1));
    }
}
