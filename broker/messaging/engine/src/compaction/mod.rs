//! Topic compaction: the last message of each key, stored beside the topic as its *compacted view*.
//!
//! This module stores, reads and builds compacted views. The topic decides when it is compacted,
//! and `subscription/compacted.rs` serves consumers from a view.

mod entry;
mod filter;
mod keys;
mod pass;
mod reader;
mod stretches;
mod view;

pub(crate) use self::entry::{CompactedEntry, intersect};
pub(crate) use self::pass::{
    CompactionContext, CompactionMeters, CompactionPauseReason, CompactionRunState,
};
pub(crate) use self::reader::{CompactedReadError, CompactedViewReader, CompactedViewSearchState};
pub use self::view::unclaimed_views;
pub(crate) use self::view::{CompactedView, delete_companion, is_companion};

/// The durable subscription that retains the entries that are not compacted yet. The name is Pulsar's.
pub(crate) const SUBSCRIPTION: &str = vela_log::summary::COMPACTION_CURSOR;
