//! The schema registry's metadata reads and writes in flight, and the requests that wait for them.

use std::collections::VecDeque;

use vela_limiter::Charge;

use super::super::SchemaMetadataWrites;
use super::super::decision::SchemaRequestAction;
use super::super::request::SchemaRequest;

/// The metadata read or the check that a schema's pending requests are waiting for.
#[derive(Debug)]
pub(super) enum SchemaReadState {
    /// The schema's main metadata key (its record) is being read.
    Reading {
        /// Whether the schema's record has changed in the metadata store since the read started.
        stale: bool,
        /// The metadata keys of schema versions that were written by a change that then lost its compare-and-set.
        copied: Vec<String>,
    },
    /// An earlier schema version is being read: its number and its metadata key.
    Fetching(u64, String),
    /// Nothing is being read: another thread runs a step of the first request's check.
    Checking,
}

/// A new schema version that is being stored, one metadata write after another.
#[derive(Debug)]
pub(super) struct NewSchemaVersion {
    pub(super) version: u64,
    pub(super) change: SchemaMetadataWrites,
    /// Number of earlier schema versions that have been copied to their own metadata keys so far.
    pub(super) copied: usize,
    /// The metadata store version of the schema's old record, which the final compare-and-set expects.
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

/// A metadata write of a new schema version that is in flight. The first waiting request caused it,
/// and the other waiting requests also need a write.
#[derive(Debug)]
pub(super) struct PendingSchemaWrite {
    pub(super) new: NewSchemaVersion,
    pub(super) tries: u32,
    pub(super) waiting: SchemaRequestQueue,
}

impl PendingSchemaWrite {
    /// Returns whether the registry's decision about a schema request must wait for this write. No producer gets the new schema version
    /// before all brokers have it, because a consumer may request it from any broker.
    pub(super) fn delays(&self, decision: &SchemaRequestAction) -> bool {
        match decision {
            SchemaRequestAction::Answer(Ok(Some(version))) => *version >= self.new.version,
            other => matches!(other, SchemaRequestAction::Store(..)),
        }
    }
}
