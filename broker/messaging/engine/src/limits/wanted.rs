//! The queue of a core's replicators that have entries to send, until the replication sender (pump)
//! fetches them.

use std::collections::BTreeSet;

use crate::admin::replication::ReplicatorAwaitingCursorRead;
use crate::admin::{AdminResponder, AdminResponse};
use crate::context::EngineContext;

/// Maximum number of replicators queued for the replication sender. Further replicators retry
/// later.
const MAX_WANTED: usize = 4096;

#[derive(Default)]
pub(crate) struct ReplicatorCursorReadWaitQueue {
    waiting: BTreeSet<ReplicatorAwaitingCursorRead>,
    fetcher: Option<AdminResponder>,
}

impl ReplicatorCursorReadWaitQueue {
    pub(crate) fn is_full(&self) -> bool {
        self.waiting.len() >= MAX_WANTED
    }

    /// Queues a replicator. Returns `false` if the queue is full.
    pub(crate) fn add(&mut self, wanted: ReplicatorAwaitingCursorRead) -> bool {
        let has_room = !self.is_full();
        if has_room {
            self.waiting.insert(wanted);
        }
        has_room
    }

    /// Registers the replication sender's long-poll request. An earlier request that is still
    /// pending gets an empty response.
    pub(crate) fn fetch(&mut self, cx: &mut EngineContext, responder: AdminResponder) {
        if let Some(earlier) = self.fetcher.replace(responder) {
            cx.answer(earlier, AdminResponse::Wanted(Vec::new()));
        }
    }

    /// Answers the replication sender's pending request, if any replicator is queued.
    #[inline]
    pub(crate) fn end_turn(&mut self, cx: &mut EngineContext) {
        if !self.waiting.is_empty()
            && let Some(fetcher) = self.fetcher.take()
        {
            let all = std::mem::take(&mut self.waiting);
            cx.answer(fetcher, AdminResponse::Wanted(all.into_iter().collect()));
        }
    }
}
