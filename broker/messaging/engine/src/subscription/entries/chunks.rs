//! The chunked messages that a subscription has sent, so that it can treat each as one unit.
//!
//! All chunks of a message go to one consumer, which reassembles them. Clients often name only the
//! last chunk when they acknowledge or reject a message, so the broker finds the others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use vela_log::Position;

use crate::base::chunk::Chunk;
use crate::base::keys::ConsumerKey;
use crate::subscription::memory::POSITION_BYTES;

/// Maximum number of incomplete chunked messages per subscription that are bound to a consumer.
/// Beyond this limit the oldest binding is dropped, so that a producer that died mid-message does
/// not leave one forever.
const MAX_BOUND: usize = 1024;
/// Maximum number of chunks per subscription that wait for their consumer. Dispatch stops at this
/// limit.
const MAX_PARKED: usize = 1024;

/// A message whose consumer has not received the last chunk.
#[derive(Debug)]
struct Binding {
    /// The identity of the message: the position of the first of its chunks that was sent.
    message: Position,
    /// The chunk at that position.
    begin: Chunk,
    consumer: ConsumerKey,
}

/// An unacknowledged chunk that was sent.
#[derive(Copy, Clone, Debug)]
struct SentChunk {
    message: Position,
    is_last: bool,
    sent_ms: u64,
    /// The consumer that holds the chunk, unless the chunk completes its message. Such a chunk does
    /// not count as an unacknowledged message.
    exempt_at: Option<ConsumerKey>,
}

#[derive(Default, Debug)]
pub(crate) struct SentChunks {
    /// Ordered by their most recently sent chunk; at most [`MAX_BOUND`].
    bound: VecDeque<Binding>,
    /// The chunks that wait for their consumer; at most [`MAX_PARKED`].
    pub(super) parked: BTreeMap<Position, ConsumerKey>,
    chunks: BTreeMap<Position, SentChunk>,
    /// The keys of `chunks`, each after its message.
    members: BTreeSet<(Position, Position)>,
    /// The number of exempt chunks of each consumer, and of all.
    exempt: (BTreeMap<ConsumerKey, u64>, u64),
}

impl SentChunks {
    /// Returns the index of the incomplete message that a chunk continues.
    fn find(&self, at: Position, chunk: Chunk) -> Option<usize> {
        let all = self.bound.iter().enumerate();
        all.filter(|(_, it)| it.message <= at && chunk.continues(it.begin))
            .max_by_key(|(_, it)| it.message)
            .map(|(index, _)| index)
    }

    /// Returns the consumer that received the earlier chunks of a message.
    pub(crate) fn consumer_of(&self, at: Position, chunk: Chunk) -> Option<ConsumerKey> {
        Some(self.bound.get(self.find(at, chunk)?)?.consumer)
    }

    pub(crate) fn may_park(&self, at: Position) -> bool {
        self.parked.len() < MAX_PARKED || self.parked.contains_key(&at)
    }

    /// Binds the message of a chunk to the consumer that receives it. Returns the message's identity
    /// and first sent chunk, and whether another message was forgotten to make space.
    pub(super) fn bind(
        &mut self,
        at: Position,
        chunk: Chunk,
        consumer: ConsumerKey,
    ) -> ((Position, Chunk), bool) {
        let earlier = self.find(at, chunk).and_then(|it| self.bound.remove(it));
        let earlier = earlier.filter(|it| it.consumer == consumer);
        let (message, begin) = earlier.map_or((at, chunk), |it| (it.message, it.begin));
        self.bound
            .retain(|it| (it.message, it.begin) != (message, begin));
        let is_full = !chunk.is_last() && self.bound.len() >= MAX_BOUND;
        if is_full {
            self.bound.pop_front();
        }
        self.bound.extend((!chunk.is_last()).then_some(Binding {
            message,
            begin,
            consumer,
        }));
        ((message, begin), is_full)
    }

    /// Records a sent chunk of the message that [`Self::bind`] has returned.
    pub(super) fn insert(
        &mut self,
        (at, chunk): (Position, Chunk),
        (message, begin): (Position, Chunk),
        holder: Option<ConsumerKey>,
        sent_ms: u64,
    ) {
        self.remove(at);
        let is_last = chunk.is_last();
        let exempt_at = holder.filter(|_| !(is_last && begin.is_first()));
        if let Some(consumer) = exempt_at {
            *self.exempt.0.entry(consumer).or_default() += 1;
            self.exempt.1 += 1;
        }
        let sent = SentChunk {
            message,
            is_last,
            sent_ms,
            exempt_at,
        };
        self.chunks.insert(at, sent);
        self.members.insert((message, at));
    }

    /// Records that no consumer holds a chunk any longer.
    pub(super) fn release(&mut self, at: Position) {
        if let Some(consumer) = self.chunks.get_mut(&at).and_then(|it| it.exempt_at.take()) {
            self.exempt.1 -= 1;
            let count = self.exempt.0.remove(&consumer).filter(|it| *it > 1);
            self.exempt.0.extend(count.map(|it| (consumer, it - 1)));
        }
    }

    fn remove(&mut self, at: Position) {
        self.release(at);
        if let Some(sent) = self.chunks.remove(&at) {
            self.members.remove(&(sent.message, at));
        }
    }

    /// Forgets the acknowledged chunks `first..=last`.
    pub(super) fn remove_range(&mut self, first: Position, last: Position) {
        while let Some((&at, _)) = self.chunks.range(first..=last).next() {
            self.remove(at);
        }
    }

    /// Ends the binding of a message whose earliest chunk is to be sent again. Returns its consumer.
    pub(super) fn unbind(&mut self, at: Position) -> Option<ConsumerKey> {
        self.siblings(at).next().filter(|it| *it == at)?;
        let message = self.message_of(at)?;
        let index = self.bound.iter().position(|it| it.message == message)?;
        Some(self.bound.remove(index)?.consumer)
    }

    pub(super) fn unbind_all(&mut self, consumer: ConsumerKey) {
        self.bound.retain(|it| it.consumer != consumer);
    }

    pub(super) fn clear_bindings(&mut self) {
        self.bound = VecDeque::new();
    }

    /// Returns the identity of a sent chunk's message.
    pub(crate) fn message_of(&self, at: Position) -> Option<Position> {
        Some(self.chunks.get(&at)?.message)
    }

    /// Returns the sent and unacknowledged chunks of the message that has the chunk `at`.
    pub(super) fn siblings(&self, at: Position) -> impl DoubleEndedIterator<Item = Position> {
        let message = self.message_of(at).into_iter();
        message.flat_map(|it| {
            let members = self.members.range((it, it)..=(it, Position::LATEST));
            members.map(|member| member.1)
        })
    }

    /// Returns the first and the last of the [siblings](Self::siblings).
    pub(super) fn ends(&self, at: Position) -> impl Iterator<Item = Position> + use<> {
        let ends = [self.siblings(at).next(), self.siblings(at).next_back()];
        ends.into_iter().flatten()
    }

    /// Returns the other chunks of a message, if `at` is its last.
    pub(crate) fn before_last(&self, at: Position) -> impl Iterator<Item = Position> {
        let is_last = self.chunks.get(&at).is_some_and(|it| it.is_last);
        self.siblings(at).take_while(move |it| is_last && *it < at)
    }

    /// Returns the latest sent chunk of the message that has the chunk `at`.
    fn latest(&self, at: Position) -> Option<(Position, &SentChunk)> {
        let latest = self.siblings(at).next_back()?;
        Some((latest, self.chunks.get(&latest)?))
    }

    /// Returns whether `at` is a chunk of a message whose last chunk has not been sent.
    pub(crate) fn is_incomplete(&self, at: Position) -> bool {
        self.latest(at).is_some_and(|it| !it.1.is_last)
    }

    /// Returns whether `at` is a chunk of a message that the application receives after the entry
    /// `named`. `may_follow` says whether the topic can have further chunks after one that was
    /// sent at a given time.
    pub(crate) fn ends_after(
        &self,
        at: Position,
        named: Position,
        may_follow: impl Fn(Position, u64) -> bool,
    ) -> bool {
        self.latest(at).is_some_and(|(latest, sent)| {
            let is_later = match sent.is_last {
                true => latest > named,
                false => may_follow(latest, sent.sent_ms),
            };
            is_later && self.message_of(named) != Some(sent.message)
        })
    }

    /// Returns the sent and unacknowledged chunks up to `last`.
    pub(crate) fn through(&self, last: Position) -> impl Iterator<Item = Position> {
        self.chunks.range(..=last).map(|it| *it.0)
    }

    /// Returns how many pending chunks of a consumer, or of all, do not count as messages.
    pub(super) fn exempt(&self, consumer: Option<ConsumerKey>) -> u64 {
        consumer.map_or(self.exempt.1, |it| {
            self.exempt.0.get(&it).copied().unwrap_or(0)
        })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Returns the memory of the chunks and of the bindings, in bytes.
    pub(super) fn bytes(&self) -> (usize, usize) {
        (
            (5 * self.chunks.len() + self.parked.len() + self.exempt.0.len()) * POSITION_BYTES,
            self.bound.capacity() * size_of::<Binding>(),
        )
    }

    pub(super) fn clear(&mut self, leftovers: &mut super::DeferredDropQueue) {
        leftovers.take(&mut self.chunks);
        leftovers.take(&mut self.members);
        *self = SentChunks::default();
    }

    /// Checks that the exempt chunks are pending at their consumers, and are counted correctly.
    pub(super) fn audit(
        &self,
        holds: impl Fn(Position, ConsumerKey) -> bool,
    ) -> Result<(), String> {
        let mut exempt = (BTreeMap::new(), 0);
        for (at, sent) in &self.chunks {
            if !self.members.contains(&(sent.message, *at))
                || sent.exempt_at.is_some_and(|it| !holds(*at, it))
            {
                return Err(format!("the chunk {at} is {sent:?}"));
            }
            if let Some(consumer) = sent.exempt_at {
                *exempt.0.entry(consumer).or_default() += 1;
                exempt.1 += 1;
            }
        }
        match exempt == self.exempt && self.members.len() == self.chunks.len() {
            true => Ok(()),
            false => Err(format!("{exempt:?} chunks are exempt: {self:?}")),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::expect_used)]

    use vela_codec::hot::MetadataView;

    use super::*;
    use crate::base::keys::SlabKey;

    fn c(place: u32) -> ConsumerKey {
        ConsumerKey::new(place)
    }

    fn at(entry: i64) -> Position {
        Position::new(1, entry)
    }

    fn chunk(uuid: &str, id: i32, count: i32) -> Option<Chunk> {
        Chunk::of(&MetadataView {
            uuid: Some(uuid.as_bytes()),
            chunk_id: Some(id),
            num_chunks: Some(count),
            ..MetadataView::default()
        })
    }

    /// Sends chunk `id` of three, and returns the consumer that it was bound to before.
    fn send(all: &mut SentChunks, entry: i64, uuid: &str, id: i32, to: u32) -> Option<ConsumerKey> {
        let chunk = chunk(uuid, id, 3).expect("a chunk");
        let before = all.consumer_of(at(entry), chunk);
        let (message, _) = all.bind(at(entry), chunk, c(to));
        all.insert((at(entry), chunk), message, Some(c(to)), 0);
        assert_eq!(all.audit(|_, _| true), Ok(()));
        before
    }

    #[test]
    fn chunks_follow_the_first_until_the_last() {
        let all = &mut SentChunks::default();
        assert_eq!(send(all, 0, "a", 0, 1), None);
        assert_eq!(send(all, 1, "b", 0, 2), None);
        assert_eq!(send(all, 2, "b", 1, 2), Some(c(2)));
        // A redelivered first chunk may go to another consumer, and the other chunks follow it.
        assert_eq!(send(all, 0, "a", 0, 3), None);
        assert_eq!(send(all, 3, "a", 1, 3), Some(c(3)));
        assert_eq!(send(all, 4, "a", 2, 3), Some(c(3)));
        assert_eq!(send(all, 5, "a", 2, 1), None);
        assert!(all.before_last(at(4)).eq([at(0), at(3)]));
        assert_eq!(all.before_last(at(3)).count(), 0);
        assert_eq!([1, 2, 3].map(|it| all.exempt(Some(c(it)))), [1, 2, 2]);
    }

    #[test]
    fn messages_with_one_uuid_keep_their_own_consumers() {
        let all = &mut SentChunks::default();
        send(all, 0, "a", 0, 1);
        send(all, 2, "a", 0, 2);
        assert_eq!(send(all, 3, "a", 2, 2), Some(c(2)));
        assert_eq!(send(all, 1, "a", 2, 1), Some(c(1)));
        assert!(all.siblings(at(3)).eq([at(2), at(3)]));
    }

    #[test]
    fn a_message_in_one_piece_is_no_chunk() {
        assert_eq!(chunk("a", 0, 1), None);
    }

    #[test]
    fn bindings_and_parked_chunks_are_bounded() {
        let all = &mut SentChunks::default();
        for n in 0..=MAX_BOUND as u32 {
            send(all, n.into(), &n.to_string(), 0, n);
        }
        assert_eq!(send(all, 5000, "0", 2, 0), None);
        assert_eq!(send(all, 5001, "1", 2, 1), Some(c(1)));
        (all.parked).extend((0..MAX_PARKED as i64).map(|n| (at(n), c(1))));
        assert!(all.may_park(at(0)) && !all.may_park(at(5000)));
    }
}
