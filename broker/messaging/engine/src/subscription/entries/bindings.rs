//! The consumers of the incomplete chunked messages on a Shared subscription of a non-persistent
//! topic. Such a topic cannot keep chunks until their message is complete.

use std::collections::VecDeque;

use crate::base::chunk::{Chunk, Uuid};
use crate::base::keys::ConsumerKey;

/// Maximum number of incomplete chunked messages per subscription that are bound to a consumer.
/// Beyond this limit the oldest binding is dropped, so that a producer that died mid-message does
/// not leave one forever.
const MAX_BOUND: usize = 1024;

/// Ordered by their most recently sent chunk.
#[derive(Default, Debug)]
pub(super) struct Bindings(VecDeque<(Uuid, ConsumerKey)>);

impl Bindings {
    /// Returns the consumer that received the earlier chunks of a message.
    pub(super) fn consumer_of(&self, chunk: Chunk) -> Option<ConsumerKey> {
        let found = self.0.iter().find(|it| it.0 == chunk.uuid);
        found.filter(|_| !chunk.is_first()).map(|it| it.1)
    }

    /// Records that a chunk was sent. Returns whether another message was forgotten to make space.
    pub(super) fn bind(&mut self, chunk: Chunk, consumer: ConsumerKey) -> bool {
        self.0.retain(|it| it.0 != chunk.uuid);
        (self.0).extend((!chunk.is_last()).then_some((chunk.uuid, consumer)));
        self.0.len() > MAX_BOUND && self.0.pop_front().is_some()
    }

    pub(super) fn unbind(&mut self, consumer: ConsumerKey) {
        self.0.retain(|it| it.1 != consumer);
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.capacity() * size_of::<(Uuid, ConsumerKey)>()
    }
}
