//! The managed-ledger log above the WAL: topics, ledgers, cursors, and the writing side of a shard.
//!
//! This crate has no IO and no clock. A shard returns the writes and reads that it needs as values, and receives their
//! outcomes as arguments. The same methods change the state live and during recovery, so replaying the log reproduces
//! the broker's state.
//!
//! This crate is internal: any release may change its API.

#![cfg_attr(
    test,
    allow(
        clippy::unwrap_used,
        clippy::expect_used,
        clippy::indexing_slicing,
        clippy::panic
    )
)]

#[cfg(test)]
extern crate self as vela_log;

pub mod attributes;
pub mod block;
pub mod cache;
pub mod catalog;
pub mod checkpoint;
pub mod cursor;
mod fields;
pub mod given_up;
pub mod idle;
pub mod ids;
pub mod ledgers;
// A dev-dependency on `vela-test-support` would bring a second copy of this crate, with distinct types.
#[cfg(test)]
#[allow(dead_code, unreachable_pub, unused_imports)]
#[path = "../../../test-support/src/memory/mod.rs"]
mod memory;
mod pieces;
pub mod position;
pub mod positions;
pub mod ranges;
pub mod recent_sends;
pub mod record;
pub mod recover;
pub mod repair;
pub mod replicators;
mod role;
pub mod salvage;
pub mod sequences;
pub mod shard;
pub mod sorted;
pub mod state;
pub mod stored;
pub mod summary;
pub mod tail;
#[cfg(test)]
mod testing;
pub mod transactions;
pub mod wal;

pub use cache::BlockCache;
pub use checkpoint::RANGE_BYTES;
pub use cursor::{AckSet, AlreadyMarkDeletedError, CursorAckOutcome, CursorAckState};
pub use ids::{LedgerIdAllocator, LedgerIdsExhaustedError};
pub use ledgers::{
    EntryLocationInWal, EntryRangeInBlock, LedgerInfo, LedgerPrefixSize, LedgerRolloverPolicy,
    LedgerTrimStats, TopicLedgerList,
};
pub use position::Position;
pub use positions::PositionSet;
pub use record::{AckedId, BorrowedOrOwnedList, CursorId, LogRecord, RecordDecodeError, TopicId};
pub use recover::{ShardRecoveryError, recover, recover_shard};
pub use role::CursorRole;
pub use sequences::{DedupProducerId, MARK_PREFIX, ProducerDedupState, TopicDedupState};
pub use shard::{
    AppendLocation, LogEntryReadResult, RecordTooLargeError, SequentialReadHint, ShardLog,
    ShardLogConfig,
};
pub use state::{CursorState, LogInconsistencyError, ShardState, TopicState};
pub use vela_base::format::{Feature, Format};

/// The advice at the end of every error about damaged data.
pub const REMEDY: &str = "With the broker stopped, `vela check --data-dir DIR` lists what is damaged, and `vela repair` gives up only \
    that. Or restore the whole data directory from one backup";

/// The advice at the end of every error about damaged data in a cluster.
pub const CLUSTER_REMEDY: &str = "Put the object back, or run `vela repair --storage-url URL --metadata-store-url ETCD`, which \
    gives up only what is damaged";
