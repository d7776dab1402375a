//! The chunks that a subscription has read and not acknowledged.
//!
//! A message's last chunk stands for it in every state. The others, its *inner* chunks, only wait
//! here until that one is acknowledged. The table is a cache: what it lacks is searched in the log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use vela_log::Position;

use crate::base::chunk::{Assembly, Chunk, Progress, Uuid};
use crate::subscription::leftovers::DeferredDropQueue;
use crate::subscription::memory::POSITION_BYTES;

/// Time for which a subscription waits for the next chunk of an incomplete message, in milliseconds.
const ABANDONED_MS: u64 = 600_000;

#[derive(Copy, Clone, Debug)]
struct InnerChunk {
    chunk: Chunk,
    read_ms: u64,
    /// The last chunk of its message, once dispatch has read that.
    last: Option<Position>,
}

/// The inner chunks of a complete message.
#[derive(Clone, Debug)]
pub(crate) struct Message {
    /// Those that a consumer needs, in order.
    pub(crate) parts: Arc<[Position]>,
    /// Those that a resend has stored twice.
    copies: Box<[Position]>,
    /// Whether a consumer has received them with the id of the last chunk.
    pub(crate) shares_id: bool,
}

impl Message {
    fn members(&self) -> impl Iterator<Item = Position> {
        self.parts.iter().chain(&self.copies).copied()
    }

    fn bytes(&self) -> usize {
        2 * POSITION_BYTES + size_of_val(&*self.parts) + size_of_val(&*self.copies)
    }
}

/// The progress of finding abandoned messages. A message is abandoned if nothing that the topic
/// stores within [`ABANDONED_MS`] of reading its latest chunk continues it.
#[derive(Copy, Clone, Default, Debug)]
enum Sweep {
    #[default]
    Idle,
    /// The chunks that were read by this time are waiting.
    Waiting(u64),
    /// The wait is over, and dispatch has to reach what was then the end of the topic.
    Reading(u64, Position),
}

#[derive(Default, Debug)]
pub(crate) struct ChunkTable {
    inner: BTreeMap<Position, InnerChunk>,
    /// The inner chunks that a later chunk can continue.
    open: BTreeSet<(Uuid, Position)>,
    /// By their last chunks.
    messages: BTreeMap<Position, Message>,
    message_bytes: usize,
    /// The message that was completed most recently.
    newest: Option<Position>,
    sweep: Sweep,
    /// Whether a chunk has been added since the last final sweep.
    has_unswept: bool,
    /// Whether chunks were dropped to free memory, since dispatch last began at the cursor.
    pub(super) has_forgotten: bool,
}

impl ChunkTable {
    pub(super) fn insert(&mut self, at: Position, chunk: Chunk, read_ms: u64) {
        self.inner.entry(at).or_insert_with(|| {
            self.open.insert((chunk.uuid, at));
            self.has_unswept = true;
            InnerChunk {
                chunk,
                read_ms,
                last: None,
            }
        });
    }

    /// Returns the message that ends at `at`, if the table has all its chunks.
    pub(super) fn assemble(&self, at: Position, last: Chunk) -> Option<Assembly> {
        let mut assembly = Assembly::new(last);
        let earlier = self.open_before(last.uuid, at).rev();
        let chunks = earlier.filter_map(|at| Some((at, self.inner.get(&at)?.chunk)));
        // Dispatch does not read acknowledged entries, one of which may begin this message. So the log
        // has to decide about a chunk of another time.
        let chunks = chunks.take_while(|(_, chunk)| chunk.time == last.time);
        let mut steps = chunks.map(|(at, chunk)| assembly.offer(at, chunk));
        let outcome = steps.find(|it| *it != Progress::Incomplete);
        drop(steps);
        (outcome == Some(Progress::Complete)).then_some(assembly)
    }

    fn open_before(&self, uuid: Uuid, at: Position) -> impl DoubleEndedIterator<Item = Position> {
        let range = self.open.range((uuid, Position::EARLIEST)..(uuid, at));
        range.map(|it| it.1)
    }

    /// Records the message that ends at `at`. No later chunk continues an earlier one with its uuid.
    pub(super) fn complete(&mut self, at: Position, assembly: Assembly) {
        for earlier in Vec::from_iter(self.open_before(assembly.uuid, at)) {
            self.open.remove(&(assembly.uuid, earlier));
        }
        let message = Message {
            parts: assembly.parts.into_iter().rev().collect(),
            copies: assembly.copies.into(),
            shares_id: false,
        };
        for member in message.members() {
            self.inner.entry(member).and_modify(|it| it.last = Some(at));
        }
        self.newest = Some(at);
        self.message_bytes += message.bytes();
        self.message_bytes -= self.messages.insert(at, message).map_or(0, |it| it.bytes());
    }

    /// Forgets the acknowledged entries `first..=last`.
    pub(super) fn remove_range(&mut self, first: Position, last: Position) {
        for (at, it) in self.inner.extract_if(first..=last, |_, _| true) {
            self.open.remove(&(it.chunk.uuid, at));
        }
        for (_, message) in self.messages.extract_if(first..=last, |_, _| true) {
            self.message_bytes -= message.bytes();
        }
    }

    pub(crate) fn message(&self, last: Position) -> Option<&Message> {
        self.messages.get(&last)
    }

    /// Returns the inner chunks of the message that ends at `last`, with their copies.
    pub(crate) fn members(&self, last: Position) -> impl Iterator<Item = Position> {
        self.message(last).into_iter().flat_map(Message::members)
    }

    /// Returns whether `at` is an inner chunk of a message that is not acknowledged.
    pub(crate) fn is_inner(&self, at: Position) -> bool {
        let is_open = |it: &InnerChunk| it.last.is_none_or(|it| self.messages.contains_key(&it));
        self.inner.get(&at).is_some_and(is_open)
    }

    pub(super) fn contains(&self, at: Position) -> bool {
        self.inner.contains_key(&at)
    }

    /// Returns the entry that stands for the message of `at`.
    pub(crate) fn last_of(&self, at: Position) -> Position {
        self.inner.get(&at).and_then(|it| it.last).unwrap_or(at)
    }

    /// Returns whether `at` is an inner chunk of a message that is incomplete, or ends after `end`.
    pub(crate) fn ends_after(&self, at: Position, end: Position) -> bool {
        (self.inner.get(&at)).is_some_and(|it| it.last.is_none_or(|last| last > end))
    }

    /// Returns the inner chunks up to `last`, in order.
    pub(crate) fn through(&self, last: Position) -> impl Iterator<Item = Position> {
        self.inner.range(..=last).map(|it| *it.0)
    }

    /// Begins or ends the wait for further chunks. Returns when a wait that begins will be over.
    /// `end` is the topic's last entry.
    pub(super) fn advance_sweep(&mut self, now_ms: u64, end: Position) -> Option<u64> {
        match self.sweep {
            Sweep::Idle if !self.inner.is_empty() => {
                self.sweep = Sweep::Waiting(now_ms);
                return Some(now_ms + ABANDONED_MS);
            }
            Sweep::Waiting(since) if now_ms >= since + ABANDONED_MS => {
                self.sweep = Sweep::Reading(since, end);
            }
            _ => {}
        }
        None
    }

    pub(crate) fn has_unswept(&self) -> bool {
        self.has_unswept
    }

    /// Returns when dispatch read an inner chunk, in monotonic milliseconds.
    pub(crate) fn read_ms(&self, at: Position) -> Option<u64> {
        Some(self.inner.get(&at)?.read_ms)
    }

    /// Records that all chunks of the message that ends at `last` are sent with that id.
    pub(super) fn share_id(&mut self, last: Position) {
        self.messages
            .entry(last)
            .and_modify(|it| it.shares_id = true);
    }

    /// Returns the entry up to which dispatch has to read before [`Self::take_abandoned`].
    pub(crate) fn sweep_end(&self) -> Option<Position> {
        match self.sweep {
            Sweep::Reading(_, end) => Some(end),
            Sweep::Idle | Sweep::Waiting(_) => None,
        }
    }

    /// Returns at most `limit` chunks of messages that have got no further chunk during the wait, or,
    /// with `is_final`, of all that are incomplete. Ends the sweep once there are none left.
    pub(super) fn take_abandoned(&mut self, is_final: bool, limit: usize) -> Vec<Position> {
        let since = match self.sweep {
            Sweep::Reading(since, _) if !is_final => since,
            _ => u64::MAX,
        };
        let is_unclaimed =
            |it: &InnerChunk| it.last.is_none_or(|it| !self.messages.contains_key(&it));
        let unclaimed = self.inner.iter().filter(|it| is_unclaimed(it.1));
        let recent = unclaimed.clone().filter(|it| it.1.read_ms > since);
        let continued = BTreeSet::from_iter(recent.map(|it| it.1.chunk.uuid));
        let abandoned = unclaimed.filter(|it| !continued.contains(&it.1.chunk.uuid));
        let abandoned = Vec::from_iter(abandoned.map(|it| *it.0).take(limit));
        match is_final {
            _ if abandoned.len() == limit => {}
            true => self.has_unswept = false,
            false => self.sweep = Sweep::Idle,
        }
        abandoned
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.inner.is_empty() && self.messages.is_empty() && !self.has_forgotten
    }

    pub(crate) fn bytes(&self) -> usize {
        (3 * self.inner.len() + self.open.len()) * POSITION_BYTES + self.message_bytes
    }

    /// Drops all but the newest message, for which dispatch may just have searched.
    pub(super) fn forget(&mut self, leftovers: &mut DeferredDropQueue) {
        let newest = self.newest.and_then(|at| self.messages.remove_entry(&at));
        self.clear(leftovers);
        if let Some((at, message)) = newest {
            (self.newest, self.message_bytes) = (Some(at), message.bytes());
            self.messages.insert(at, message);
        }
        self.has_forgotten = true;
    }

    pub(super) fn clear(&mut self, leftovers: &mut DeferredDropQueue) {
        leftovers.take(&mut self.inner);
        leftovers.take(&mut self.open);
        leftovers.take(&mut self.messages);
        *self = ChunkTable::default();
    }

    /// Checks the indexes, and that no consumer holds an inner chunk.
    pub(super) fn audit(&self, is_held: impl Fn(Position) -> bool) -> Result<(), String> {
        if let Some(at) = self.inner.keys().find(|at| is_held(**at)) {
            return Err(format!("the inner chunk {at} is held"));
        }
        let is_listed = |(uuid, at): &(Uuid, Position)| {
            (self.inner.get(at)).is_some_and(|it| it.chunk.uuid == *uuid && it.last.is_none())
        };
        let bytes: usize = self.messages.values().map(Message::bytes).sum();
        match self.open.iter().all(is_listed) && bytes == self.message_bytes {
            true => Ok(()),
            false => Err(format!("the indexes disagree: {self:?}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(entry: i64) -> Position {
        Position::new(1, entry)
    }

    /// Reads chunk `index` of a message of three. Returns the entries of a message that it completes.
    fn read(table: &mut ChunkTable, entry: i64, uuid: &str, index: i32) -> Option<Vec<i64>> {
        let chunk = Chunk::numbered(uuid, index, 3);
        if !chunk.is_last() {
            table.insert(at(entry), chunk, entry.cast_unsigned());
            return None;
        }
        let assembly = table.assemble(at(entry), chunk)?;
        table.complete(at(entry), assembly);
        assert_eq!(table.audit(|_| false), Ok(()));
        Some(table.members(at(entry)).map(|it| it.entry).collect())
    }

    #[test]
    fn interleaved_messages_get_their_own_chunks_and_copies() {
        let table = &mut ChunkTable::default();
        for (entry, (uuid, index)) in (0..).zip([("a", 0), ("b", 0), ("a", 1), ("b", 1), ("a", 1)])
        {
            read(table, entry, uuid, index);
        }
        assert_eq!(read(table, 5, "b", 2), Some(vec![1, 3]));
        assert!(table.ends_after(at(0), at(5)) && !table.ends_after(at(1), at(5)));
        assert_eq!(read(table, 6, "a", 2), Some(vec![0, 4, 2]));
        assert_eq!([0, 2, 5].map(|it| table.last_of(at(it)).entry), [6, 6, 5]);
    }

    #[test]
    fn a_resent_tail_does_not_continue_an_abandoned_message_with_its_uuid() {
        let table = &mut ChunkTable::default();
        for (entry, index) in (0..).zip([0, 0, 1]) {
            read(table, entry, "a", index);
        }
        assert_eq!(read(table, 3, "a", 2), Some(vec![1, 2]));
        read(table, 4, "a", 1);
        assert_eq!(read(table, 5, "a", 2), None);
    }

    #[test]
    fn a_sweep_takes_only_messages_that_did_not_continue_during_its_wait() {
        let table = &mut ChunkTable::default();
        read(table, 0, "abandoned", 0);
        read(table, 1, "slow", 0);
        assert_eq!(table.advance_sweep(1, at(1)), Some(1 + ABANDONED_MS));
        read(table, 2, "slow", 1);
        table.advance_sweep(ABANDONED_MS, at(2));
        assert_eq!(table.sweep_end(), None);
        table.advance_sweep(1 + ABANDONED_MS, at(2));
        assert_eq!(table.sweep_end(), Some(at(2)));
        assert_eq!(table.take_abandoned(false, 10), [at(0)]);
        assert_eq!(table.sweep_end(), None);
    }
}
