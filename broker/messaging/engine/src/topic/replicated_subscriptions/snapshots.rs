//! The snapshots that a topic's replicated subscriptions have yet to pass.

use serde::{Deserialize, Serialize};
use vela_log::{Position, TopicLedgerList};

use super::marker::{PositionsByCluster, position_of};

/// Snapshots that a topic keeps for each replicated subscription. Beyond that they are thinned out.
const PER_SUBSCRIPTION_MAX: usize = 30;
/// Maximum number of snapshots that a topic keeps for all its subscriptions together.
const PER_TOPIC_MAX: usize = 1024;

/// A mapping between cluster positions: all messages that the other clusters had up to `positions`,
/// and replicated here, lie at or before `local`.
#[derive(Serialize, Deserialize)]
pub(super) struct ReplicatedSubSnapshot {
    pub(super) local: Position,
    pub(super) positions: PositionsByCluster,
    /// The time of the last request sent for this snapshot.
    pub(super) asked_ms: u64,
}

/// A topic's snapshots in log order. Methods that remove snapshots return their local positions.
pub(super) struct ReplicatedSubSnapshots(Vec<ReplicatedSubSnapshot>);

impl ReplicatedSubSnapshots {
    pub(super) fn new(mut all: Vec<ReplicatedSubSnapshot>) -> Self {
        all.sort_unstable_by_key(|it| it.local);
        ReplicatedSubSnapshots(all)
    }

    fn passed(&self, cursor: Position) -> usize {
        self.0.partition_point(|it| it.local <= cursor)
    }

    pub(super) fn newest_passed(&self, cursor: Position) -> Option<&ReplicatedSubSnapshot> {
        self.0.get(self.passed(cursor).checked_sub(1)?)
    }

    pub(super) fn remove_through(&mut self, cursor: Position) -> Vec<Position> {
        let passed = self.passed(cursor);
        self.0.drain(..passed).map(|it| it.local).collect()
    }

    /// Returns whether a cluster's position has moved backwards, so that its positions in earlier
    /// snapshots may now refer to other entries.
    pub(super) fn are_outdated_by(&self, cluster: &str, position: Position) -> bool {
        self.0
            .last()
            .and_then(|it| position_of(&it.positions, cluster))
            > Some(position)
    }

    pub(super) fn push(&mut self, snapshot: ReplicatedSubSnapshot) {
        self.0.pop_if(|last| last.local == snapshot.local);
        self.0.push(snapshot);
    }

    /// Removes one snapshot if there are too many for subscriptions at the sorted positions
    /// `cursors`.
    ///
    /// The snapshot is taken from the longest sequence of snapshots between two cursors, where it
    /// leaves the smallest gap. Both ends of a sequence are kept, so even the slowest consumer
    /// reaches its next snapshot, and a stalled consumer takes no snapshots from the others.
    pub(super) fn thin(
        &mut self,
        cursors: &[Position],
        ledgers: &TopicLedgerList,
        has_memory: bool,
    ) -> Option<Position> {
        if has_memory && self.0.len() <= PER_TOPIC_MAX.min(PER_SUBSCRIPTION_MAX * cursors.len()) {
            return None;
        }
        let behind =
            |it: &ReplicatedSubSnapshot| cursors.partition_point(|cursor| *cursor < it.local);
        let run = self
            .0
            .chunk_by(|a, b| behind(a) == behind(b))
            .max_by_key(|run| run.len())?;
        let among = if run.len() < 3 && self.0.len() > PER_TOPIC_MAX {
            self.0.as_slice()
        } else {
            run
        };
        let gaps = among.windows(3).filter_map(|three| match three {
            [before, it, after] => {
                Some((ledgers.entries_between(before.local, after.local), it.local))
            }
            _ => None,
        });
        let (_, local) = gaps.min()?;
        self.0.retain(|it| it.local != local);
        Some(local)
    }
}
