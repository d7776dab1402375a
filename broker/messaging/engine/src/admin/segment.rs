//! What a segment of a scalable topic reports about itself.

use serde::{Deserialize, Serialize};

use crate::layout::scalable::scaling::Traffic;

/// What decides whether a segment is split, merged or deleted.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SegmentUsage {
    /// Its counters since it was loaded.
    pub traffic: Traffic<u64>,
    /// It takes no messages.
    pub is_terminated: bool,
    /// It takes messages, or has some that a subscription, a reader, a transaction or a retention needs.
    pub is_needed: bool,
    /// The subscriptions that have had no consumer here for longer than their expiration time.
    pub expired: Vec<String>,
    /// A cluster that has replicated to it, when it was an ordinary topic.
    pub source: Option<String>,
}

/// The state of a segment that its children need, and what they could not get.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Heritage {
    /// The last epoch of exclusive access.
    pub epoch: Option<u64>,
    /// The addresses of the connections whose producers are fenced.
    pub fenced: Vec<String>,
    /// Named producers that have ended, without the segment's id, and their highest sequence ids.
    pub sequences: Vec<(String, i64)>,
    /// Where the next page of these begins.
    pub next: Option<u32>,
    /// A named producer that deduplication remembers, and that may still run.
    pub running: Option<String>,
    /// It has a compacted view.
    pub is_compacted: bool,
    /// It takes no messages.
    pub is_terminated: bool,
}
