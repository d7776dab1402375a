//! The sessions of one core that wait until the broker's copy of the metadata has caught up with the store.
//!
//! One synchronization runs at a time, and the sessions that join meanwhile share the next round.

use std::collections::{BTreeSet, VecDeque};

use crate::message::ClientSessionRef;

/// Tracks the sessions that wait for the broker's metadata cache to catch up with the store.
/// Synchronization rounds are numbered from 1.
#[derive(Default)]
pub(crate) struct MetadataCacheSyncWaiters {
    started: u64,
    ended: u64,
    succeeded: u64,
    next: BTreeSet<ClientSessionRef>,
    running: BTreeSet<ClientSessionRef>,
    /// The sessions whose wait for the metadata cache to catch up has finished, to be resumed in a
    /// later event loop iteration. No duplicates.
    ready: VecDeque<ClientSessionRef>,
    queued: BTreeSet<ClientSessionRef>,
}

impl MetadataCacheSyncWaiters {
    /// Makes a session wait for the next round of synchronizing the metadata cache with the store,
    /// and returns that round's number. A round that is already running may have read the store too
    /// early.
    pub(crate) fn join(&mut self, session: ClientSessionRef) -> u64 {
        self.next.insert(session);
        self.started + 1
    }

    fn can_start(&self) -> bool {
        !self.next.is_empty() && self.started == self.ended
    }

    /// Starts the next round of synchronizing the metadata cache with the store, if one is due.
    /// Returns whether a round was started.
    pub(crate) fn start(&mut self) -> bool {
        let is_due = self.can_start();
        if is_due {
            self.started += 1;
            self.running = std::mem::take(&mut self.next);
        }
        is_due
    }

    pub(crate) fn end(&mut self, is_current: bool) {
        self.ended = self.started;
        if is_current {
            self.succeeded = self.started;
        }
        while let Some(session) = self.running.pop_first() {
            self.postpone(session);
        }
    }

    pub(crate) fn has_ended(&self, round: u64) -> bool {
        round <= self.ended
    }

    /// Returns whether the metadata cache synchronization with this number, or a later one, has
    /// succeeded.
    pub(crate) fn has_succeeded(&self, round: u64) -> bool {
        round <= self.succeeded
    }

    /// Queues a session to resume in a later event loop iteration.
    pub(crate) fn postpone(&mut self, session: ClientSessionRef) {
        if self.queued.insert(session) {
            self.ready.push_back(session);
        }
    }

    pub(crate) fn next_ready(&mut self) -> Option<ClientSessionRef> {
        self.queued.take(&self.ready.pop_front()?)
    }

    /// Returns whether the next event loop iteration must start a metadata cache synchronization or
    /// resume sessions.
    #[inline]
    pub(crate) fn has_work(&self) -> bool {
        self.can_start() || !self.ready.is_empty()
    }
}
