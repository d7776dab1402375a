//! The state from which a shard is built when it is attached to a core.

use vela_log::wal::DiskSpaceState;
use vela_log::{ShardLog, ShardState};

use crate::base::client::ShardId;
use crate::commit::{RecentDiscards, ShardOffloadState, SortedTableJobScheduler};
use crate::context::idle_totals::ShardIdleTopicStats;

/// The durable part of a shard: what recovery finds, or what is left of a shard that was detached from a core. It can
/// be sent to another thread.
pub struct ShardParts {
    pub(crate) number: ShardId,
    /// The shard's log. All records appended to it are committed.
    pub(crate) log: ShardLog,
    pub(crate) state: ShardState,
    pub(crate) idle_totals: ShardIdleTopicStats,
    pub(crate) space: DiskSpaceState,
    pub(crate) offload: ShardOffloadState,
    /// For a shard detached from another core: the state of its background jobs that write and
    /// merge sorted tables, including running jobs.
    pub(crate) merger: Option<Box<SortedTableJobScheduler>>,
    /// Number of producer names generated in the log's current epoch (which changes when the log is
    /// reopened). Names must stay unique, or deduplication would confuse two producers.
    pub(crate) names_generated: u64,
    /// Whether another core or broker may have just served the shard.
    pub(crate) has_moved: bool,
    pub(crate) discards: RecentDiscards,
}

impl ShardParts {
    /// Bundles a shard's recovered log and state, ready to be attached to a core.
    pub fn new(number: ShardId, log: ShardLog, state: ShardState) -> Self {
        ShardParts {
            number,
            log,
            idle_totals: ShardIdleTopicStats::of(&state.idle),
            state,
            space: DiskSpaceState::Ok,
            offload: ShardOffloadState::default(),
            merger: None,
            names_generated: 0,
            has_moved: false,
            discards: RecentDiscards::default(),
        }
    }

    /// The shard's number.
    pub fn number(&self) -> ShardId {
        self.number
    }
}

impl std::fmt::Debug for ShardParts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ShardParts({})", self.number)
    }
}
