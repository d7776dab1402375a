//! What a shard is built from.

use vela_log::wal::Space;
use vela_log::{ShardLog, ShardState};

use crate::client::ShardId;
use crate::commit::{Merger, Offload};
use crate::idle_totals::IdleTotals;

/// The durable part of a shard: what recovery finds, or what is left of a shard that was detached from a core. It can
/// be sent to another thread.
pub struct ShardParts {
    pub(crate) number: ShardId,
    /// Everything that was appended to it is committed.
    pub(crate) log: ShardLog,
    pub(crate) state: ShardState,
    pub(crate) idle_totals: IdleTotals,
    pub(crate) space: Space,
    pub(crate) offload: Offload,
    /// Of a shard that was detached: its sorts and merges, which may be under way.
    pub(crate) merger: Option<Box<Merger>>,
    /// Producer names generated in the log's epoch. Deduplication would confuse two producers with the same name.
    pub(crate) names_generated: u64,
    /// Until when the readers that a move has closed are expected back, monotonic milliseconds.
    pub(crate) readers_expected_until: u64,
}

impl ShardParts {
    /// A shard as recovery has found it.
    pub fn new(number: ShardId, log: ShardLog, state: ShardState) -> Self {
        ShardParts {
            number,
            log,
            idle_totals: IdleTotals::of(&state.idle),
            state,
            space: Space::Ok,
            offload: Offload::default(),
            merger: None,
            names_generated: 0,
            readers_expected_until: 0,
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
