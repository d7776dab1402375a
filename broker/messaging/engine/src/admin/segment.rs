//! The state that a segment of a scalable topic reports about itself.

use serde::{Deserialize, Serialize};

use crate::layout::scalable::scaling::TrafficCounts;

/// The data that decides whether a segment of a scalable topic is split, merged or deleted.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SegmentUsage {
    /// The segment's traffic counters since it was loaded.
    pub traffic: TrafficCounts<u64>,
    /// Whether the segment is terminated and rejects new messages.
    pub is_terminated: bool,
    /// Whether the segment still accepts messages, or has messages that a subscription, reader,
    /// transaction or retention policy needs.
    pub is_needed: bool,
    /// The subscriptions that have had no consumer on this segment for longer than their expiration
    /// time.
    pub expired: Vec<String>,
    /// A cluster that replicated to this segment while it was an ordinary topic.
    pub source: Option<String>,
}

/// The state that child segments inherit from a parent segment, and flags for state that cannot be
/// inherited.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct InheritedSegmentState {
    /// The last topic epoch of exclusive producer access.
    pub epoch: Option<u64>,
    /// The addresses of the connections whose producers are fenced.
    pub fenced: Vec<String>,
    /// The highest sequence id of each named producer that has ended, by producer name without the
    /// segment suffix.
    pub sequences: Vec<(String, i64)>,
    /// The offset at which the next page of `sequences` begins.
    pub next: Option<u32>,
    /// A named producer that deduplication remembers and that may still be publishing, if there is
    /// one.
    pub running: Option<String>,
    /// Whether the segment has a compacted view.
    pub is_compacted: bool,
    /// Whether the segment is terminated and rejects new messages.
    pub is_terminated: bool,
}
