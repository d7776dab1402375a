//! The registry's metadata reads and writes in flight, and the requests that wait for them.

use std::collections::VecDeque;

use vela_limiter::Charge;

use super::super::SchemaChange;
use super::super::decision::SchemaRequestAction;
use super::super::request::SchemaRequest;

/// The metadata read that a schema's pending requests are waiting for.
#[derive(Debug)]
pub(super) enum SchemaReadState {
    /// The record is being read.
    Reading {
        /// Whether the record has changed since the read started.
        stale: bool,
        /// The version keys written by a change that then lost its compare-and-set.
        copied: Vec<String>,
    },
    /// An earlier version is being read: its number and its key.
    Fetching(u64, String),
}

/// A version that is being stored, one write after another.
#[derive(Debug)]
pub(super) struct NewSchemaVersion {
    pub(super) version: u64,
    pub(super) change: SchemaChange,
    /// Number of version copies that have been stored so far.
    pub(super) copied: usize,
    /// The old record's version in the store.
    pub(super) expected: u64,
}

/// The pending requests for one schema id, in order, each with its memory charge.
pub(super) type SchemaRequestQueue = VecDeque<(SchemaRequest, Charge)>;

/// A metadata read in flight for one schema id, and the requests that wait for it.
#[derive(Debug)]
pub(super) struct PendingSchemaRead {
    pub(super) state: SchemaReadState,
    pub(super) tries: u32,
    pub(super) waiting: SchemaRequestQueue,
}

/// A write of a new schema version in flight. The first waiting request caused it, and the other
/// requests also need a write.
#[derive(Debug)]
pub(super) struct PendingSchemaWrite {
    pub(super) new: NewSchemaVersion,
    pub(super) tries: u32,
    pub(super) waiting: SchemaRequestQueue,
}

impl PendingSchemaWrite {
    /// Returns whether a decision must wait for this write. No producer gets the new version before
    /// all brokers have it, because a consumer may request it from any broker.
    pub(super) fn delays(&self, decision: &SchemaRequestAction) -> bool {
        match decision {
            SchemaRequestAction::Answer(Ok(Some(version))) => *version >= self.new.version,
            other => matches!(other, SchemaRequestAction::Store(..)),
        }
    }
}
