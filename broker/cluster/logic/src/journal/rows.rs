//! Tracks the part of a broker's write-ahead journal that is stored as rows in a low-latency store
//! such as PostgreSQL ([`LowLatencyJournalRange`]): the rows' numbering, and what the journal's
//! objects in the bucket record about them.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use super::backlog::JournalPayload;
use super::changes::PendingMetadataChangeSet;
use crate::format::{LowLatencyJournalRange, ShardStorageManifest};

/// A row that was sent to the low-latency journal store (such as PostgreSQL) and is not committed
/// yet.
struct InFlightJournalRow {
    at_ms: u64,
    /// All rows of the write-ahead journal below this number were committed when this row was sent.
    committed: u64,
    load: JournalPayload,
}

#[derive(Default)]
pub(super) struct JournalRowTracker {
    /// The range of rows in the low-latency journal store (such as PostgreSQL) that the next write
    /// to the bucket will record.
    detour: Option<LowLatencyJournalRange>,
    /// The range of rows in the low-latency journal store (such as PostgreSQL) that the last
    /// committed write to the bucket records.
    stated: Option<LowLatencyJournalRange>,
    /// The number of the next row in the low-latency journal store. Numbers are never reused,
    /// because an abandoned write may still be stored at any time.
    next: u64,
    /// The in-flight writes to the low-latency journal store (such as PostgreSQL), up to the
    /// concurrency limit `WINDOW`.
    under_way: VecDeque<InFlightJournalRow>,
    /// If the low-latency journal store (such as PostgreSQL) has the last committed row, it is
    /// known to have all rows below this number too.
    proven: u64,
    /// The send time of the oldest row with log blocks that is committed in the low-latency journal
    /// store but not yet recorded in the bucket.
    pub(super) uncounted_since_ms: Option<u64>,
    /// The shard manifests that are committed in the low-latency journal store (such as PostgreSQL)
    /// but not yet written to the bucket.
    manifests: BTreeMap<u32, ShardStorageManifest>,
    /// The log blocks in all rows of the low-latency journal store below this number have been
    /// uploaded to the bucket as log segments.
    uploaded: u64,
    /// Rows of the low-latency journal store (such as PostgreSQL) below this number will never be
    /// read again.
    needless: u64,
    /// The metadata changes to write to the low-latency journal store, such as PostgreSQL. The
    /// bucket receives the same changes, but log blocks do not wait for the bucket.
    pub(super) metadata: PendingMetadataChangeSet,
}

impl JournalRowTracker {
    /// Returns whether log blocks and shard manifests are currently written to the low-latency
    /// journal store (such as PostgreSQL) instead of the bucket.
    pub(super) fn is_open(&self) -> bool {
        self.detour.as_ref().is_some_and(|it| it.is_open)
    }

    /// Returns whether a broker that takes over this broker's shards would read rows from the
    /// low-latency journal store, now or after the next write to the bucket.
    pub(super) fn is_needed(&self) -> bool {
        self.detour.is_some() || self.stated.is_some()
    }

    pub(super) fn committed(&self) -> u64 {
        self.detour.as_ref().map_or(0, |it| it.committed)
    }

    /// Returns the numbers of the rows whose presence proves that the low-latency journal store
    /// (such as PostgreSQL) has lost no row. This is usually only the last committed row.
    pub(super) fn unproven(&self) -> Range<u64> {
        (self.detour.as_ref()).map_or(0..0, |it| self.proven.max(it.first)..it.committed)
    }

    pub(super) fn under_way(&self) -> usize {
        self.under_way.len()
    }

    pub(super) fn oldest_sent_ms(&self) -> Option<u64> {
        self.under_way.front().map(|it| it.at_ms)
    }

    pub(super) fn has_manifests(&self) -> bool {
        !self.manifests.is_empty()
    }

    pub(super) fn needless(&self) -> u64 {
        self.needless
    }

    /// Marks all rows written to the low-latency journal store so far as obsolete, unless a
    /// takeover of this broker's shards could still need them.
    pub(super) fn discard(&mut self) {
        if !self.is_needed() {
            self.needless = self.next;
        }
    }

    pub(super) fn take_number(&mut self) -> u64 {
        self.next += 1;
        self.next - 1
    }

    /// Starts using the low-latency journal store at `url`. The first valid row is the last one
    /// written, which is a successful test write.
    pub(super) fn open(&mut self, url: String) {
        self.detour = Some(LowLatencyJournalRange {
            url,
            first: self.next - 1,
            committed: self.next,
            is_open: true,
        });
    }

    /// Registers a row that is being sent to the low-latency journal store (such as PostgreSQL),
    /// and returns its number.
    pub(super) fn send(&mut self, load: JournalPayload, now_ms: u64) -> u64 {
        self.under_way.push_back(InFlightJournalRow {
            at_ms: now_ms,
            committed: self.committed(),
            load,
        });
        self.take_number()
    }

    /// Commits the oldest in-flight write to the low-latency journal store. Returns its send time
    /// and its payload.
    pub(super) fn commit(&mut self) -> Option<(u64, JournalPayload)> {
        let InFlightJournalRow {
            at_ms: sent_ms,
            committed,
            mut load,
        } = self.under_way.pop_front()?;
        self.proven = committed;
        if load.bytes > 0 {
            self.uncounted_since_ms.get_or_insert(sent_ms);
        }
        self.detour.as_mut()?.committed += 1;
        self.manifests.append(&mut load.manifests);
        Some((sent_ms, load))
    }

    /// Stops writing the journal to the store of `journalUrl`, such as PostgreSQL, after the last
    /// committed write (row). Returns the payloads of the uncommitted writes, newest first.
    pub(super) fn close(&mut self) -> Vec<JournalPayload> {
        if let Some(detour) = &mut self.detour {
            detour.is_open = false;
        }
        self.metadata = PendingMetadataChangeSet::default();
        self.under_way.drain(..).rev().map(|it| it.load).collect()
    }

    /// Records that the log blocks in all rows below `before` of the low-latency journal store have
    /// been uploaded as log segments, and that the updated shard manifests are committed.
    pub(super) fn note_uploaded(&mut self, before: u64) {
        self.uploaded = before;
    }

    /// Adds the shard manifests that are committed in the low-latency journal store to the next
    /// write to the bucket, and returns the range of rows for that write to record. Rows become
    /// obsolete only if `has_metadata` says that the bucket then has all their metadata changes.
    pub(super) fn state_in(
        &mut self,
        load: &mut JournalPayload,
        has_metadata: bool,
    ) -> Option<LowLatencyJournalRange> {
        for (shard, manifest) in std::mem::take(&mut self.manifests) {
            load.manifests.entry(shard).or_insert(manifest);
        }
        let uploaded = if has_metadata { self.uploaded } else { 0 };
        (self.detour).take_if(|it| !it.is_open && it.committed <= uploaded);
        let detour = self.detour.as_mut()?;
        detour.first = detour.first.max(uploaded.min(detour.committed - 1));
        Some(detour.clone())
    }

    /// Records that a committed write to the bucket names `detour` as the range of valid rows in
    /// the low-latency journal store.
    pub(super) fn note_stated(&mut self, detour: Option<LowLatencyJournalRange>) {
        self.needless = self.needless.max(detour.as_ref().map_or(0, |it| it.first));
        self.stated = detour;
    }

    pub(super) fn stated(&self) -> Option<LowLatencyJournalRange> {
        self.stated.clone()
    }
}
