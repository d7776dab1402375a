//! The rows of a [`Detour`]: their numbers, and what the bucket is to say of them.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use super::backlog::Load;
use super::changes::Changes;
use crate::format::{Detour, Manifest};

/// A row that is not committed.
struct Sent {
    at_ms: u64,
    /// The rows before this one were committed then.
    committed: u64,
    load: Load,
}

#[derive(Default)]
pub(super) struct Rows {
    /// What the next object in the bucket states.
    detour: Option<Detour>,
    /// What the last committed one does.
    stated: Option<Detour>,
    /// No number is used twice, since an abandoned write may arrive at any time.
    next: u64,
    /// The rows that are not committed. A window at most.
    under_way: VecDeque<Sent>,
    /// A store that has the last committed row has all before this one too.
    proven: u64,
    /// When the oldest committed row with blocks was sent that no object in the bucket counts.
    pub(super) uncounted_since_ms: Option<u64>,
    /// The manifests in committed rows that no object in the bucket has yet.
    manifests: BTreeMap<u32, Manifest>,
    /// The blocks of the rows before this one are in segments.
    uploaded: u64,
    /// Nobody will read the rows before this one.
    needless: u64,
    /// The bucket gets these changes too, but blocks do not wait for that.
    pub(super) metadata: Changes,
}

impl Rows {
    /// Whether blocks and manifests go to rows, and not to the bucket.
    pub(super) fn is_open(&self) -> bool {
        self.detour.as_ref().is_some_and(|it| it.is_open)
    }

    /// Whether a take-over would read rows, now or soon.
    pub(super) fn is_needed(&self) -> bool {
        self.detour.is_some() || self.stated.is_some()
    }

    pub(super) fn committed(&self) -> u64 {
        self.detour.as_ref().map_or(0, |it| it.committed)
    }

    /// A store that has these rows has lost none. It is usually the last one alone.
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

    /// Gives up all rows so far, unless they are needed.
    pub(super) fn discard(&mut self) {
        if !self.is_needed() {
            self.needless = self.next;
        }
    }

    pub(super) fn take_number(&mut self) -> u64 {
        self.next += 1;
        self.next - 1
    }

    /// Begins a detour with the last row, a test that was stored.
    pub(super) fn open(&mut self, url: String) {
        self.detour = Some(Detour {
            url,
            first: self.next - 1,
            committed: self.next,
            is_open: true,
        });
    }

    /// Returns the row's number.
    pub(super) fn send(&mut self, load: Load, now_ms: u64) -> u64 {
        self.under_way.push_back(Sent {
            at_ms: now_ms,
            committed: self.committed(),
            load,
        });
        self.take_number()
    }

    /// The oldest row under way is stored. Returns when it was sent, and its blocks.
    pub(super) fn commit(&mut self) -> Option<(u64, Load)> {
        let Sent {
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

    /// Ends the detour after its committed rows. Returns the loads of the others, newest first.
    pub(super) fn close(&mut self) -> Vec<Load> {
        if let Some(detour) = &mut self.detour {
            detour.is_open = false;
        }
        self.metadata = Changes::default();
        self.under_way.drain(..).rev().map(|it| it.load).collect()
    }

    /// A round has uploaded the blocks of the rows before this one, and the manifests that say so are committed.
    pub(super) fn note_uploaded(&mut self, before: u64) {
        self.uploaded = before;
    }

    /// Adds the manifests of the committed rows to the next object in the bucket, and returns what that states. Rows are
    /// let go only by an object with which the bucket has all their metadata.
    pub(super) fn state_in(&mut self, load: &mut Load, has_metadata: bool) -> Option<Detour> {
        for (shard, manifest) in std::mem::take(&mut self.manifests) {
            load.manifests.entry(shard).or_insert(manifest);
        }
        let uploaded = if has_metadata { self.uploaded } else { 0 };
        (self.detour).take_if(|it| !it.is_open && it.committed <= uploaded);
        let detour = self.detour.as_mut()?;
        detour.first = detour.first.max(uploaded.min(detour.committed - 1));
        Some(detour.clone())
    }

    /// An object in the bucket is committed, which states this.
    pub(super) fn note_stated(&mut self, detour: Option<Detour>) {
        self.needless = self.needless.max(detour.as_ref().map_or(0, |it| it.first));
        self.stated = detour;
    }

    pub(super) fn stated(&self) -> Option<Detour> {
        self.stated.clone()
    }
}
