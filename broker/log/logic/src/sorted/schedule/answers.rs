//! The answers from schedules that their topics have not fetched yet, and the schedules that were found damaged.

use std::collections::{BTreeSet, VecDeque};

use super::Reply;
use crate::TopicId;
use crate::sorted::Target;

/// Answers that are kept. The oldest goes, and its topic asks again if it still cares.
const UNFETCHED_MAX: usize = 256;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    /// Oldest first.
    replies: VecDeque<(TopicId, Target, Reply)>,
    bytes: usize,
    /// The ids of live tables.
    pub(crate) damaged: BTreeSet<u64>,
}

impl Answers {
    /// Bytes of memory.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn insert(&mut self, topic: TopicId, target: Target, reply: Reply) {
        if self.replies.len() >= UNFETCHED_MAX {
            self.remove(0);
        }
        self.bytes += reply.memory();
        self.replies.push_back((topic, target, reply));
    }

    pub(crate) fn take(&mut self, topic: TopicId, target: Target) -> Option<Reply> {
        let index = self
            .replies
            .iter()
            .rposition(|it| it.0 == topic && it.1 == target)?;
        self.remove(index)
    }

    /// Drops the oldest answers until there are at most so many bytes, or only so many `spared` answers.
    pub(crate) fn evict_to(&mut self, bytes: usize, spared: usize) {
        while self.bytes > bytes && self.replies.len() > spared {
            self.remove(0);
        }
    }

    fn remove(&mut self, index: usize) -> Option<Reply> {
        let (.., reply) = self.replies.remove(index)?;
        self.bytes -= reply.memory();
        Some(reply)
    }
}
