//! The replicators of a core that want a reader, until the pump fetches them.

use std::collections::BTreeSet;

use crate::admin::replication::Wanted;
use crate::admin::{Answer, Responder};
use crate::context::Context;

/// Replicators that wait to be fetched. Further ones ask again later.
const MAX_WANTED: usize = 4096;

#[derive(Default)]
pub(crate) struct WantedQueue {
    waiting: BTreeSet<Wanted>,
    fetcher: Option<Responder>,
}

impl WantedQueue {
    pub(crate) fn is_full(&self) -> bool {
        self.waiting.len() >= MAX_WANTED
    }

    /// False if there is no room.
    pub(crate) fn add(&mut self, wanted: Wanted) -> bool {
        let has_room = !self.is_full();
        if has_room {
            self.waiting.insert(wanted);
        }
        has_room
    }

    /// Takes the pump's request. An earlier one that still waits gets an empty answer.
    pub(crate) fn fetch(&mut self, cx: &mut Context, responder: Responder) {
        if let Some(earlier) = self.fetcher.replace(responder) {
            cx.answer(earlier, Answer::Wanted(Vec::new()));
        }
    }

    /// Answers that request, if any replicator waits.
    #[inline]
    pub(crate) fn end_turn(&mut self, cx: &mut Context) {
        if !self.waiting.is_empty()
            && let Some(fetcher) = self.fetcher.take()
        {
            let all = std::mem::take(&mut self.waiting);
            cx.answer(fetcher, Answer::Wanted(all.into_iter().collect()));
        }
    }
}
