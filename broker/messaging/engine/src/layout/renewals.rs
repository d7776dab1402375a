//! When a stream group gives up its sealed segments for a moment, so that its members subscribe to them anew.
//!
//! The Java client never repeats a cumulative acknowledgment that was lost with a connection or a broker, and drops
//! the messages that then come again. On a sealed segment no later one makes up for it, so the group would never get
//! the children. A new consumer has no such memory. A member releases a segment only when the application has
//! acknowledged what it got, so a group that is merely slow gets nothing twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::GroupName;

/// The time on one sealed segment before the first renewal, milliseconds. It doubles with each.
const FIRST_PAUSE_MS: u64 = 10_000;
const LONGEST_PAUSE_MS: u64 = 600_000;
/// How long the segments are withheld. Without a gap the members would be sent only the newest share.
const GAP_MS: u64 = 250;

#[derive(Debug)]
struct Renewal {
    at: u64,
    pause_ms: u64,
    is_withheld: bool,
    /// The oldest sealed segment when the wait began.
    watched: u64,
}

/// The groups that have sealed segments.
#[derive(Debug, Default)]
pub(super) struct Renewals {
    groups: BTreeMap<Arc<GroupName>, Renewal>,
    deadlines: BTreeSet<(u64, Arc<GroupName>)>,
}

impl Renewals {
    /// A group has been rebalanced, and has these sealed segments. Only leaving the watched one postpones the renewal:
    /// members and other segments can keep changing while the group is stuck there. A gap keeps its length.
    pub(super) fn reschedule(&mut self, group: GroupName, sealed: &[u64], now_ms: u64) {
        let before = self.groups.remove_entry(&group).map(|(name, renewal)| {
            self.deadlines.remove(&(renewal.at, name));
            renewal
        });
        let Some(&oldest) = sealed.iter().min() else {
            return;
        };
        let mut renewal = Renewal {
            at: now_ms + FIRST_PAUSE_MS,
            pause_ms: FIRST_PAUSE_MS,
            is_withheld: false,
            watched: oldest,
        };
        if let Some(before) = before.filter(|it| it.is_withheld || sealed.contains(&it.watched)) {
            renewal.at = renewal.at.min(before.at);
            renewal.is_withheld = before.is_withheld;
            renewal.watched = before.watched;
        }
        let name = Arc::new(group);
        self.deadlines.insert((renewal.at, Arc::clone(&name)));
        self.groups.insert(name, renewal);
    }

    /// Whether a group is in the gap without its sealed segments.
    pub(super) fn withholds(&self, group: &GroupName) -> bool {
        self.groups.get(group).is_some_and(|it| it.is_withheld)
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    /// A group whose gap begins or ends now.
    pub(super) fn pop_due(&mut self, now_ms: u64) -> Option<Arc<GroupName>> {
        self.next_deadline().filter(|at| *at <= now_ms)?;
        let (_, name) = self.deadlines.pop_first()?;
        let renewal = self.groups.get_mut(&name)?;
        renewal.is_withheld = !renewal.is_withheld;
        if renewal.is_withheld {
            renewal.at = now_ms + GAP_MS;
            renewal.pause_ms = (2 * renewal.pause_ms).min(LONGEST_PAUSE_MS);
        } else {
            renewal.at = now_ms + renewal.pause_ms;
        }
        self.deadlines.insert((renewal.at, Arc::clone(&name)));
        Some(name)
    }
}
