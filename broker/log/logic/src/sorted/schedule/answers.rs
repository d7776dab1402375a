//! Holds the replies to queries of the sorted tables' delayed-entry indexes (schedules) until their
//! topics fetch them, and tracks damaged indexes.

use std::collections::{BTreeSet, VecDeque};

use super::DelayIndexReply;
use crate::TopicId;
use crate::sorted::EntryLookupTarget;

/// Maximum number of replies to delayed-entry queries that no topic has fetched yet. The oldest is
/// dropped, and its topic queries again if it still needs the reply.
const UNFETCHED_MAX: usize = 256;

/// The unfetched replies to queries of the sorted tables' delayed-entry indexes, and the tables in
/// which that index is damaged.
#[derive(Debug, Default)]
pub(crate) struct DelayIndexReplies {
    /// The replies to delayed-entry queries that their topics have not fetched yet, oldest first.
    replies: VecDeque<(TopicId, EntryLookupTarget, DelayIndexReply)>,
    bytes: usize,
    /// The ids of the existing sorted tables whose index of delayed entries was found damaged.
    pub(crate) damaged: BTreeSet<u64>,
}

impl DelayIndexReplies {
    /// Returns the memory use in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn insert(
        &mut self,
        topic: TopicId,
        target: EntryLookupTarget,
        reply: DelayIndexReply,
    ) {
        if self.replies.len() >= UNFETCHED_MAX {
            self.remove(0);
        }
        self.bytes += reply.memory();
        self.replies.push_back((topic, target, reply));
    }

    pub(crate) fn take(
        &mut self,
        topic: TopicId,
        target: EntryLookupTarget,
    ) -> Option<DelayIndexReply> {
        let index = self
            .replies
            .iter()
            .rposition(|it| it.0 == topic && it.1 == target)?;
        self.remove(index)
    }

    /// Drops the oldest replies until they use at most `bytes`, or only `spared` replies remain.
    pub(crate) fn evict_to(&mut self, bytes: usize, spared: usize) {
        while self.bytes > bytes && self.replies.len() > spared {
            self.remove(0);
        }
    }

    fn remove(&mut self, index: usize) -> Option<DelayIndexReply> {
        let (.., reply) = self.replies.remove(index)?;
        self.bytes -= reply.memory();
        Some(reply)
    }
}
