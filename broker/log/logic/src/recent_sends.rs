//! The entries that each producer has stored lately, by which a shard recognizes a resend.
//!
//! A client that loses its connection sends every frame without a receipt again, unchanged and in
//! order. An entry's checksum covers the producer's name, the sequence id, the publish time and the
//! payload, so it identifies the frame. Nothing is logged for this: recovery takes the lists from the
//! checkpoint, and extends them with the entries that it replays.
//!
//! Forgetting an entry can only store it twice, so the lists give way to their memory budget.

use std::collections::{BTreeMap, VecDeque};

use vela_codec::entry::{self, Entry, MAGIC_CHECKSUM};

use crate::fields::{BinaryFieldReader, put_len, put_position, put_u32, put_u64};
use crate::{Position, RecordDecodeError, TopicId};

/// Maximum number of entries that are remembered for one producer. A full list drops its oldest
/// quarter, which leaves three times the unanswered SENDs of a connection.
pub const SENDS_MAX: usize = 4096;
/// The entries that are remembered for a connected producer whatever the budget.
const SENDS_MIN: usize = 4;
/// The calls of [`RecentSends::age`] after which a producer that has not returned is forgotten.
const ABSENT_AGES: u8 = 10;
/// Approximate memory of an empty list in bytes, with its places in the indexes.
const LIST_BYTES: usize = 160;
/// The calls of [`RecentSends::age`] after which an absent producer makes way for connected ones.
const SPARED_AGES: u8 = 2;
const SEND_BYTES: usize = size_of::<Send>();
/// The budget in bytes until the owner sets one.
const DEFAULT_BUDGET: usize = 1 << 20;

/// Identifies the frame of a SEND among those of its producer.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct FrameDigest {
    /// The low half of the sequence id.
    id: u32,
    checksum: u32,
}

impl FrameDigest {
    /// Returns the digest of an entry without broker entry metadata.
    #[inline]
    pub fn new(sequence_id: u64, entry: &[u8]) -> Self {
        let checksum = match entry.first_chunk::<6>() {
            Some([high, low, sum @ ..]) if [*high, *low] == MAGIC_CHECKSUM.to_be_bytes() => {
                u32::from_be_bytes(*sum)
            }
            _ => crc32c::crc32c(entry),
        };
        let id = sequence_id as u32;
        Self { id, checksum }
    }
}

#[derive(Copy, Clone, Debug, Eq, PartialEq)]
struct Send {
    digest: FrameDigest,
    at: Position,
}

/// A topic, and the hash of a producer's name.
type Sender = (TopicId, u64);

fn sender(topic: TopicId, name: &[u8]) -> Sender {
    // FNV-1a, because the hash is stored.
    let mix = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    (topic, name.iter().fold(0xcbf2_9ce4_8422_2325, mix))
}

#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct SendList {
    sender: Sender,
    sends: VecDeque<Send>,
    /// The entries up to this position were in the list when it was last aged.
    aged: Option<Position>,
    /// While the producer is absent, its place in the order of leaving, and how often the list has
    /// been aged since.
    absence: Option<(u64, u8)>,
}

/// Names the list of a connected producer, from [`RecentSends::open`] until it leaves or is closed.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct SendListKey(u32);

/// The recent entries of all producers of a shard.
///
/// Each connected producer has room for [`SENDS_MIN`] entries, and everything else shares the budget.
/// Any list may grow while half of it is free, and a list below the average while a quarter is. That
/// quarter is for producers that leave. Absent producers are forgotten longest absent first: when the
/// budget is exceeded, or if they have been away for a while and a list needs room.
#[derive(Clone, Debug)]
pub struct RecentSends {
    lists: Vec<SendList>,
    free: Vec<SendListKey>,
    keys: BTreeMap<Sender, SendListKey>,
    absent: BTreeMap<u64, SendListKey>,
    departures: u64,
    /// The number of entries that all lists have room for.
    capacity: usize,
    budget: usize,
}

impl Default for RecentSends {
    fn default() -> Self {
        Self::new(DEFAULT_BUDGET)
    }
}

/// Compares what is remembered, and not where.
impl PartialEq for RecentSends {
    fn eq(&self, other: &Self) -> bool {
        self.contents().eq(other.contents())
    }
}

impl Eq for RecentSends {}

impl RecentSends {
    /// Creates empty lists with a budget in bytes.
    pub fn new(budget: usize) -> Self {
        Self {
            lists: Vec::new(),
            free: Vec::new(),
            keys: BTreeMap::new(),
            absent: BTreeMap::new(),
            departures: 0,
            capacity: 0,
            budget,
        }
    }

    /// Changes the budget. The lists of connected producers adapt as they are used or aged.
    pub fn set_budget(&mut self, bytes: usize) {
        self.budget = bytes;
        self.evict(self.budget, 0);
    }

    /// Returns the approximate memory in bytes.
    pub fn bytes(&self) -> usize {
        LIST_BYTES * self.keys.len() + SEND_BYTES * self.capacity
    }

    /// Returns whether no producer is known.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Returns the list of a producer that connects, or `None` if that name is connected already.
    pub fn open(&mut self, topic: TopicId, name: &str) -> Option<SendListKey> {
        let sender = sender(topic, name.as_bytes());
        let Some(&key) = self.keys.get(&sender) else {
            return Some(self.insert(sender));
        };
        let list = self.list_mut(key)?;
        let (departure, _) = list.absence.take()?;
        list.aged = None;
        self.absent.remove(&departure);
        Some(key)
    }

    /// Keeps a list for the return of its producer, which may lack some receipts.
    pub fn leave(&mut self, key: SendListKey) {
        let departure = self.departures;
        let Some(list) = self.list_mut(key).filter(|it| !it.sends.is_empty()) else {
            return self.close(key);
        };
        if let Some((before, _)) = list.absence.replace((departure, 0)) {
            self.absent.remove(&before);
        }
        self.absent.insert(departure, key);
        self.departures += 1;
        self.evict(self.budget, 0);
    }

    /// Calls [`Self::leave`] for all connected producers.
    pub fn leave_all(&mut self) {
        let is_connected =
            |key: &SendListKey| self.list(*key).is_some_and(|it| it.absence.is_none());
        for key in Vec::from_iter(self.keys.values().copied().filter(is_connected)) {
            self.leave(key);
        }
    }

    /// Forgets a producer.
    pub fn close(&mut self, key: SendListKey) {
        let Some(list) = self.list_mut(key).map(std::mem::take) else {
            return;
        };
        self.keys.remove(&list.sender);
        self.capacity -= list.sends.capacity();
        if let Some((departure, _)) = list.absence {
            self.absent.remove(&departure);
        }
        self.free.push(key);
        if self.keys.is_empty() {
            (self.lists, self.free) = Default::default();
        }
    }

    /// Forgets the absent producers of a deleted topic.
    pub fn forget_topic(&mut self, topic: TopicId) {
        let keys = self
            .keys
            .range((topic, 0)..=(topic, u64::MAX))
            .map(|it| *it.1);
        let is_absent = |key: &SendListKey| self.list(*key).is_some_and(|it| it.absence.is_some());
        for key in Vec::from_iter(keys.filter(is_absent)) {
            self.close(key);
        }
    }

    /// Remembers a stored entry. Returns whether [`Self::bytes`] may have changed.
    #[inline]
    pub fn push(&mut self, key: SendListKey, digest: FrameDigest, at: Position) -> bool {
        let send = Send { digest, at };
        match self.list_mut(key) {
            Some(list) if list.sends.len() < list.sends.capacity() => {
                list.sends.push_back(send);
                false
            }
            _ => {
                self.push_to_full(key, send);
                true
            }
        }
    }

    #[cold]
    fn push_to_full(&mut self, key: SendListKey, send: Send) {
        self.evict(self.budget / 8 * 5, SPARED_AGES);
        let (used, budget) = (self.used(), self.budget);
        let share = budget / 4 * 3 / self.keys.len().max(1) / SEND_BYTES;
        self.change(key, |list| {
            let (len, sends) = (list.sends.len(), &mut list.sends);
            let room = if 2 * len <= share {
                budget / 4 * 3
            } else {
                budget / 2
            };
            if len < SENDS_MIN || (len < SENDS_MAX && used + len * SEND_BYTES <= room) {
                sends.reserve_exact(len.max(SENDS_MIN - len.min(SENDS_MIN)).min(SENDS_MAX - len));
            } else if used > budget / 2 && len > share.max(2 * SENDS_MIN) {
                sends.drain(..=len / 2);
                sends.shrink_to(len / 2);
            } else {
                sends.drain(..len / 4);
            }
            sends.push_back(send);
        });
    }

    /// Returns the position of the first entry after `after` that has one of these digests.
    ///
    /// A producer that repeats a sequence id may build equal frames for different messages. So an
    /// entry that shares its id with a neighbour is not found, unless it is a chunk.
    pub fn find(
        &self,
        key: SendListKey,
        after: Position,
        digests: [FrameDigest; 2],
        is_chunk: bool,
    ) -> Option<Position> {
        let sends = &self.list(key)?.sends;
        let start = sends.partition_point(|it| it.at <= after);
        let mut later = (start..).zip(sends.range(start..));
        let (index, send) = later.find(|(_, it)| digests.contains(&it.digest))?;
        let shares_id = |index| {
            sends
                .get(index)
                .is_some_and(|it| it.digest.id == send.digest.id)
        };
        (is_chunk || !(shares_id(index.wrapping_sub(1)) || shares_id(index + 1))).then_some(send.at)
    }

    /// Forgets the entries that connected producers had stored before the previous call, and the
    /// producers that have been absent for long. The interval between two calls must suffice for a
    /// receipt to arrive, or for its connection to be found dead.
    pub fn age(&mut self) {
        for key in Vec::from_iter(self.keys.values().copied()) {
            let is_expired = self.change(key, |list| match &mut list.absence {
                Some((_, ages)) => {
                    *ages += 1;
                    *ages > ABSENT_AGES
                }
                None => {
                    let sends = &mut list.sends;
                    let old = sends.partition_point(|it| Some(it.at) <= list.aged);
                    sends.drain(..old);
                    sends.shrink_to(2 * sends.len());
                    list.aged = sends.back().map(|it| it.at);
                    false
                }
            });
            if is_expired == Some(true) {
                self.close(key);
            }
        }
    }

    /// Remembers an entry that recovery has found in the log.
    pub(crate) fn replay(&mut self, topic: TopicId, at: Position, stored: &[u8]) {
        let data = (stored.get(entry::broker_metadata_len(stored)..)).unwrap_or(stored);
        let metadata = Entry::parse(data).ok().and_then(|it| it.metadata_view());
        let metadata = metadata.filter(|it| !it.producer_name.is_empty());
        if let Some(it) =
            metadata.filter(|it| it.replicated_from.is_none() && it.marker_type.is_none())
        {
            let digest = FrameDigest::new(it.sequence_id, data);
            self.restore(sender(topic, it.producer_name), [Send { digest, at }]);
        }
    }

    /// Extends the list of a producer that is not connected.
    fn restore(&mut self, sender: Sender, sends: impl IntoIterator<Item = Send>) {
        let known = self.keys.get(&sender).copied();
        let key = known.unwrap_or_else(|| self.insert(sender));
        // As if it were connected, so that its own growth does not evict the list.
        if let Some((departure, _)) = self.list_mut(key).and_then(|it| it.absence.take()) {
            self.absent.remove(&departure);
        }
        self.evict(self.budget / 8 * 5, 0);
        for send in sends {
            self.push(key, send.digest, send.at);
        }
        self.leave(key);
    }

    /// Encodes the lists, those that would be forgotten first at the front.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let absent = self.absent.values().filter_map(|key| self.list(*key));
        let is_connected = |it: &&SendList| it.absence.is_none() && !it.sends.is_empty();
        let lists = Vec::from_iter(absent.chain(self.lists.iter().filter(is_connected)));
        put_len(out, lists.len());
        for list in lists {
            put_u32(out, list.sender.0);
            put_u64(out, list.sender.1);
            put_len(out, list.sends.len());
            for send in &list.sends {
                put_u32(out, send.digest.id);
                put_u32(out, send.digest.checksum);
                put_position(out, send.at);
            }
        }
    }

    pub(crate) fn decode(
        &mut self,
        r: &mut BinaryFieldReader<'_>,
    ) -> Result<(), RecordDecodeError> {
        for _ in 0..r.count(16)? {
            let sender = (r.u32()?, r.u64()?);
            let sends = (0..r.count(SEND_BYTES)?).map(|_| {
                let (id, checksum, at) = (r.u32()?, r.u32()?, r.position()?);
                let digest = FrameDigest { id, checksum };
                Ok(Send { digest, at })
            });
            self.restore(
                sender,
                sends.collect::<Result<Vec<_>, RecordDecodeError>>()?,
            );
        }
        Ok(())
    }

    fn contents(&self) -> impl Iterator<Item = (Sender, &VecDeque<Send>)> {
        let lists = self.keys.values().filter_map(|key| self.list(*key));
        lists.map(|it| (it.sender, &it.sends))
    }

    fn list(&self, key: SendListKey) -> Option<&SendList> {
        self.lists.get(key.0 as usize)
    }

    #[inline]
    fn list_mut(&mut self, key: SendListKey) -> Option<&mut SendList> {
        self.lists.get_mut(key.0 as usize)
    }

    /// Changes a list, and counts the change of its capacity.
    fn change<T>(
        &mut self,
        key: SendListKey,
        change: impl FnOnce(&mut SendList) -> T,
    ) -> Option<T> {
        let list = self.lists.get_mut(key.0 as usize)?;
        self.capacity -= list.sends.capacity();
        let outcome = change(list);
        self.capacity += list.sends.capacity();
        Some(outcome)
    }

    fn insert(&mut self, sender: Sender) -> SendListKey {
        let key = self.free.pop().unwrap_or_else(|| {
            self.lists.push(SendList::default());
            SendListKey(self.lists.len() as u32 - 1)
        });
        self.change(key, |list| list.sender = sender);
        self.keys.insert(sender, key);
        key
    }

    /// Returns the bytes that count against the budget.
    fn used(&self) -> usize {
        let connected = self.keys.len() - self.absent.len();
        (self.bytes()).saturating_sub(connected * (LIST_BYTES + SENDS_MIN * SEND_BYTES))
    }

    /// Forgets absent producers that have been aged `min_ages` times, until `limit` bytes are in use.
    fn evict(&mut self, limit: usize, min_ages: u8) {
        while self.used() > limit
            && let Some(&key) = self.absent.values().next()
            && (self.list(key).and_then(|it| it.absence)).is_some_and(|it| it.1 >= min_ages)
        {
            self.close(key);
        }
    }
}

#[cfg(test)]
mod tests;
