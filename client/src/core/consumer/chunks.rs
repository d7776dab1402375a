//! Reassembles chunked messages.
//!
//! The number and the age of incomplete messages are bounded. Each chunk returns its permit on
//! arrival, except for the last chunk, whose permit the complete message keeps. Otherwise a message
//! with more chunks than the receiver queue size could never complete.
//!
//! An Exclusive or Failover subscription can neither request single entries nor deliver out of
//! order. Beyond the limit, its consumer therefore drops only a message's payload. If the last chunk
//! of that message arrives, the consumer replays the subscription with a buffer reserved for the
//! message, so each replay completes at least one message.

use std::collections::{HashMap, HashSet, VecDeque};

use bytes::Bytes;
use vela_proto::MessageMetadata;

use super::Nanos;
use super::config::{ConsumerConfig, MILLI};
use super::message::EntryId;

/// Maximum length of a chunked message's uuid in bytes. The limit matters because a uuid is
/// retained even after the message's reassembly is given up.
const MAX_UUID: usize = 16 * 1024;

/// Maximum number of chunks in a message.
const MAX_CHUNKS: i32 = 1 << 20;

/// Maximum number of remembered uuids of chunked messages whose reassembly was given up.
const MAX_ABANDONED: usize = 1000;

/// Maximum number of incomplete messages that are tracked without their payloads.
const MAX_UNBUFFERED: usize = 1000;

/// Maximum time in milliseconds by which a chunk's publish time may follow the first chunk's. Some
/// clients give each chunk its own publish time.
const PUBLISH_SPREAD_MS: u64 = 1000;

#[derive(Debug)]
struct IncompleteChunkedMessage {
    chunks: i32,
    total: usize,
    /// The concatenated chunks received so far. They are copied, so that they do not keep larger
    /// receive buffers alive.
    whole: Vec<u8>,
    /// Whether the payload was dropped to make space. The entries of further chunks are still
    /// recorded.
    unbuffered: bool,
    ids: Vec<EntryId>,
    since: Nanos,
    /// Whether the consumer has been disconnected since the timer started.
    was_detached: bool,
    /// Whether the message will be redelivered from its first chunk. The buffered payload has then
    /// been dropped.
    again: bool,
    /// The entries of the chunks that had arrived before the message's redelivery started.
    before: Vec<EntryId>,
}

impl IncompleteChunkedMessage {
    fn is_buffered(&self) -> bool {
        !self.again && !self.unbuffered
    }

    /// Appends a chunk, which must fit into the announced total size. The buffer grows by doubling
    /// but never exceeds that total.
    fn append(&mut self, chunk: &[u8]) {
        let len = self.whole.len();
        if self.whole.capacity() < len + chunk.len() {
            let more = len.max(chunk.len()).min(self.total - len);
            self.whole.reserve_exact(more);
        }
        self.whole.extend_from_slice(chunk);
    }

    /// Returns the entries of all chunks seen so far, in the current or an earlier delivery.
    fn known(&self) -> &[EntryId] {
        if self.ids.len() < self.before.len() {
            &self.before
        } else {
            &self.ids
        }
    }
}

/// The result of adding a chunk.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ChunkAssemblyResult {
    /// The chunk was buffered, and more chunks are missing.
    Kept,
    /// The message is complete. Holds the still compressed payload and the entries of its chunks in
    /// order.
    Whole(Bytes, Vec<EntryId>),
    /// The last chunk of a message whose payload was dropped. The subscription must be replayed.
    Replay,
    /// The same entry was delivered again.
    Repeated,
    /// The same chunk arrived in another entry, because the producer sent it twice.
    Copy,
    /// An earlier chunk of the message is missing.
    Orphan {
        /// Whether this client gave up reassembling the message, which will then be redelivered
        /// from its first chunk.
        abandoned: bool,
        /// The entries of the buffered chunks that were discarded.
        dropped: Vec<EntryId>,
    },
    /// The chunk's index, count or size is invalid. Holds the entries of the discarded chunks.
    Invalid(Vec<EntryId>),
}

/// The incomplete chunked messages of one consumer.
#[derive(Debug)]
pub(super) struct ChunkReassembler {
    max_pending: usize,
    /// Maximum size of a reassembled message in bytes.
    max_size: usize,
    expiry: Nanos,
    /// Whether messages beyond `max_pending` are replayed instead of given up.
    replays: bool,
    /// During a replay, the last chunk and the key of the message that it is for.
    replay: Option<(EntryId, String)>,
    /// The latest chunk that left its message incomplete, since delivery last restarted.
    last_kept: Option<EntryId>,
    pending: HashMap<String, IncompleteChunkedMessage>,
    /// The keys of the incomplete chunked messages in `pending`, oldest first. May include messages
    /// that have since completed.
    order: VecDeque<String>,
    abandoned: HashSet<String>,
    abandoned_order: VecDeque<String>,
}

impl ChunkReassembler {
    /// Creates an empty buffer for reassembling chunked messages. A margin is added to the limit
    /// on the uncompressed size, because compression can enlarge a message slightly.
    pub(super) fn new(config: &ConsumerConfig) -> Self {
        let max_size = config.max_uncompressed_size;
        Self {
            max_size: max_size.saturating_add(max_size / 4 + 1024),
            max_pending: config.max_pending_chunked_messages.max(1),
            expiry: config.expire_incomplete_chunked_message,
            replays: !config.subscription_type.is_shared()
                && config.is_persistent()
                && !config.auto_ack_oldest_chunked_message,
            replay: None,
            last_kept: None,
            pending: HashMap::new(),
            order: VecDeque::new(),
            abandoned: HashSet::new(),
            abandoned_order: VecDeque::new(),
        }
    }

    /// Returns a string that identifies a chunk's message: its uuid and the publish time of its
    /// first chunk. The uuid alone is ambiguous, because a restarted producer may reuse it.
    fn identity(&self, entry: EntryId, metadata: &MessageMetadata) -> String {
        let own = format!("{}/{}", metadata.uuid(), metadata.publish_time);
        if metadata.chunk_id() == 0
            || self.pending.contains_key(&own)
            || self.abandoned.contains(&own)
        {
            return own;
        }
        let begun = self.pending.iter().filter_map(|(identity, partial)| {
            let (uuid, time) = identity.rsplit_once('/')?;
            let spread = metadata.publish_time.checked_sub(time.parse().ok()?)?;
            let first = *partial.known().first()?;
            // Vela can give all chunks of a message the same id.
            (uuid == metadata.uuid() && spread <= PUBLISH_SPREAD_MS && first <= entry)
                .then_some((first, identity))
        });
        begun.max().map_or(own, |it| it.1.clone())
    }

    /// Adds a chunk. If other incomplete messages are discarded to make space, the entries of their
    /// chunks are appended to `given_up`.
    pub(super) fn add(
        &mut self,
        now: Nanos,
        entry: EntryId,
        metadata: &MessageMetadata,
        payload: Bytes,
        given_up: &mut Vec<EntryId>,
    ) -> ChunkAssemblyResult {
        let uuid = self.identity(entry, metadata);
        let (index, chunks) = (metadata.chunk_id(), metadata.num_chunks_from_msg());
        let Some(total) = self.checked_size(metadata) else {
            return ChunkAssemblyResult::Invalid(Vec::new());
        };
        if index == 0 {
            match self.pending.get(&uuid) {
                Some(partial) if partial.again => {}
                Some(partial) if partial.ids == [entry] => return ChunkAssemblyResult::Repeated,
                Some(partial) if partial.ids.first() != Some(&entry) => {
                    return ChunkAssemblyResult::Copy;
                }
                // The message is being redelivered from its first chunk, so restart the reassembly.
                _ => {}
            }
            self.begin_message(now, entry, &uuid, (chunks, total), given_up);
        }
        let partial = self.pending.get_mut(&uuid);
        let Some(partial) = partial.filter(|partial| !partial.again) else {
            let abandoned = self.abandoned.contains(&uuid);
            return ChunkAssemblyResult::Orphan {
                abandoned,
                dropped: Vec::new(),
            };
        };
        let next = i32::try_from(partial.ids.len()).unwrap_or(i32::MAX);
        if index < next {
            let same = partial.ids.get(index as usize) == Some(&entry);
            return if same {
                ChunkAssemblyResult::Repeated
            } else {
                ChunkAssemblyResult::Copy
            };
        }
        if index > next {
            let dropped = self.forget(&uuid);
            return ChunkAssemblyResult::Orphan {
                abandoned: false,
                dropped,
            };
        }
        let bytes = partial.whole.len() + payload.len();
        partial.ids.push(entry);
        let consistent = partial.chunks == chunks && partial.total == total;
        if !consistent || bytes > partial.total {
            return ChunkAssemblyResult::Invalid(self.forget(&uuid));
        }
        if !partial.unbuffered {
            partial.append(&payload);
        }
        if index + 1 < chunks {
            return self.keep(now, entry, uuid);
        }
        self.finish_message(entry, &uuid)
    }

    /// Records that the chunk in `entry` has left its message incomplete.
    fn keep(&mut self, now: Nanos, entry: EntryId, uuid: String) -> ChunkAssemblyResult {
        self.last_kept = Some(entry);
        if let Some(partial) = self.pending.get_mut(&uuid)
            && (1..partial.ids.len()).contains(&partial.before.len())
        {
            // The redelivery has brought a new chunk, so the earlier wait says nothing about the
            // producer.
            partial.since = now;
            self.order.retain(|known| *known != uuid);
            self.order.push_back(uuid);
        }
        ChunkAssemblyResult::Kept
    }

    /// Returns whether a chunk belongs to a message above the size limit.
    pub(super) fn is_too_large(&self, metadata: &MessageMetadata) -> bool {
        usize::try_from(metadata.total_chunk_msg_size()).is_ok_and(|total| total > self.max_size)
    }

    /// Returns whether delivery has reached `entry`, and that is a chunk of an incomplete message.
    pub(super) fn is_incomplete_at(&self, entry: EntryId) -> bool {
        self.replay.is_none() && self.last_kept == Some(entry)
    }

    pub(super) fn is_replaying(&self) -> bool {
        self.replay.is_some()
    }

    /// Returns whether `entry` arrives only because of a replay, and has been handled before. Ends
    /// the replay at the position where it was requested.
    pub(super) fn skips_replayed(&mut self, entry: EntryId) -> bool {
        self.replay.take_if(|(last, _)| *last <= entry);
        let is_needed = |it: &IncompleteChunkedMessage| it.known().binary_search(&entry).is_ok();
        self.replay.is_some() && !self.pending.values().any(is_needed)
    }

    /// Returns the declared size of a chunk's whole message, or `None` if the chunk's metadata is
    /// invalid or exceeds a limit.
    #[inline]
    fn checked_size(&self, metadata: &MessageMetadata) -> Option<usize> {
        let (index, chunks) = (metadata.chunk_id(), metadata.num_chunks_from_msg());
        usize::try_from(metadata.total_chunk_msg_size())
            .ok()
            .filter(|&total| total <= self.max_size && chunks <= MAX_CHUNKS)
            .filter(|_| (1..=MAX_UUID).contains(&metadata.uuid().len()))
            .filter(|_| index >= 0 && index < chunks)
    }

    /// Starts or restarts the reassembly of a message of `chunks` chunks and `total` bytes, whose first
    /// chunk is `entry`.
    #[inline]
    fn begin_message(
        &mut self,
        now: Nanos,
        entry: EntryId,
        uuid: &str,
        (chunks, total): (i32, usize),
        given_up: &mut Vec<EntryId>,
    ) {
        let earlier = self.pending.get(uuid);
        let same = earlier.filter(|earlier| earlier.known().first() == Some(&entry));
        // A redelivery keeps the timer. Otherwise a message that its producer never finished would
        // not expire while redeliveries recur. Time without a connection proves no such thing.
        let since = same.filter(|it| !it.was_detached).map(|it| it.since);
        let before = same.map(|it| it.known().to_vec()).unwrap_or_default();
        if since.is_none() {
            self.forget(uuid);
            let unbuffered = if self.replays { MAX_UNBUFFERED } else { 0 };
            if self.pending.len() >= self.max_pending.saturating_add(unbuffered) {
                self.give_up_oldest(given_up);
            }
            self.order.push_back(uuid.to_owned());
        }
        self.unabandon(uuid);
        let partial = IncompleteChunkedMessage {
            chunks,
            total,
            whole: Vec::new(),
            ids: Vec::new(),
            unbuffered: false,
            since: since.unwrap_or(now),
            was_detached: false,
            again: false,
            before,
        };
        self.pending.insert(uuid.to_owned(), partial);
        self.limit_buffers();
    }

    /// Drops one payload if too many are buffered. That is normally the oldest, which its producer
    /// may have abandoned. A replay is for the older messages, so it drops the newest.
    fn limit_buffers(&mut self) {
        let is_buffered = |uuid: &&String| {
            let partial = self.pending.get(*uuid);
            partial.is_some_and(IncompleteChunkedMessage::is_buffered)
        };
        let mut buffered = self.order.iter().filter(is_buffered);
        if buffered.clone().count() <= self.max_pending {
            return;
        }
        let dropped = match &self.replay {
            Some((_, wanted)) => buffered.rfind(|uuid| *uuid != wanted),
            None => buffered.next(),
        };
        if let Some(partial) = dropped.and_then(|uuid| self.pending.get_mut(uuid)) {
            partial.unbuffered = true;
            partial.whole = Vec::new();
        }
    }

    /// Removes a message whose last chunk has arrived, and checks its size.
    #[inline]
    fn finish_message(&mut self, last: EntryId, uuid: &str) -> ChunkAssemblyResult {
        if self.pending.get(uuid).is_some_and(|it| it.unbuffered) {
            self.drop_payloads();
            self.replay = Some((last, uuid.to_owned()));
            return ChunkAssemblyResult::Replay;
        }
        let Some(partial) = self.pending.remove(uuid) else {
            return ChunkAssemblyResult::Kept;
        };
        self.order.retain(|known| known != uuid);
        if partial.whole.len() != partial.total {
            return ChunkAssemblyResult::Invalid(partial.ids);
        }
        ChunkAssemblyResult::Whole(partial.whole.into(), partial.ids)
    }

    /// Discards the incomplete message whose first chunk is the entry `first`.
    pub(super) fn forget_from(&mut self, first: EntryId) {
        let found = |partial: &IncompleteChunkedMessage| partial.ids.first() == Some(&first);
        let uuid = self.pending.iter().find(|(_, partial)| found(partial));
        if let Some(uuid) = uuid.map(|(uuid, _)| uuid.clone()) {
            self.forget(&uuid);
        }
    }

    /// Discards an incomplete message and returns the entries of its chunks.
    fn forget(&mut self, uuid: &str) -> Vec<EntryId> {
        self.order.retain(|known| known != uuid);
        self.pending
            .remove(uuid)
            .map(|partial| partial.ids)
            .unwrap_or_default()
    }

    fn give_up_oldest(&mut self, given_up: &mut Vec<EntryId>) {
        if let Some(uuid) = self.order.pop_front()
            && let Some(partial) = self.pending.remove(&uuid)
            && !partial.again
        {
            given_up.extend(partial.ids);
            if self.abandoned.insert(uuid.clone()) {
                self.abandoned_order.push_back(uuid);
            }
            if self.abandoned_order.len() > MAX_ABANDONED
                && let Some(oldest) = self.abandoned_order.pop_front()
            {
                self.abandoned.remove(&oldest);
            }
        }
    }

    fn unabandon(&mut self, uuid: &str) {
        if self.abandoned.remove(uuid) {
            self.abandoned_order.retain(|known| known != uuid);
        }
    }

    /// Returns the time at which the oldest incomplete message expires.
    pub(super) fn next(&self) -> Option<Nanos> {
        let oldest = self.pending.get(self.order.front()?)?;
        Some(oldest.since.saturating_add(self.expiry))
    }

    /// Restarts the timers of incomplete messages that have expired, instead of discarding them,
    /// unless the expiry time is below a millisecond.
    pub(super) fn postpone(&mut self, now: Nanos) {
        for _ in 0..self.order.len() {
            if self.expiry < MILLI || self.next().is_none_or(|due| due > now) {
                return;
            }
            if let Some(uuid) = self.order.pop_front() {
                if let Some(partial) = self.pending.get_mut(&uuid) {
                    partial.since = now;
                }
                self.order.push_back(uuid);
            }
        }
    }

    /// Discards the incomplete messages that have expired, and returns the entries of their chunks.
    pub(super) fn expired(&mut self, now: Nanos) -> Vec<EntryId> {
        let mut given_up = Vec::new();
        while self.next().is_some_and(|due| due <= now) {
            self.give_up_oldest(&mut given_up);
        }
        given_up
    }

    /// Drops the buffered payloads because all chunks will be redelivered. The entries of each
    /// message stay known until it is redelivered or expires.
    pub(super) fn come_again(&mut self) {
        self.drop_payloads();
        self.abandoned.clear();
        self.abandoned_order.clear();
    }

    /// As [`come_again`](Self::come_again), but each timer restarts with its message's redelivery.
    pub(super) fn detached(&mut self) {
        self.come_again();
        for partial in self.pending.values_mut() {
            partial.was_detached = true;
        }
    }

    fn drop_payloads(&mut self) {
        (self.replay, self.last_kept) = (None, None);
        for partial in self.pending.values_mut() {
            partial.again = true;
            partial.whole = Vec::new();
        }
    }

    /// Returns the known chunk entries of each incomplete message that starts at or before `entry`.
    pub(super) fn begun_before(&self, entry: EntryId) -> impl Iterator<Item = &[EntryId]> {
        let ids = self.pending.values().map(IncompleteChunkedMessage::known);
        ids.filter(move |ids| ids.first().is_some_and(|&first| first <= entry))
    }

    /// Returns the total size in bytes that the incomplete messages will have once complete.
    pub(super) fn announced_bytes(&self) -> usize {
        let growing = self.pending.values().filter(|it| it.is_buffered());
        growing.map(|partial| partial.total).sum()
    }

    /// Returns the approximate bytes used by the identifiers of chunked messages and the entry ids
    /// of their chunks. Each identifier is stored twice.
    pub(super) fn bookkeeping_bytes(&self) -> usize {
        let uuids = self.order.iter().chain(&self.abandoned_order);
        let ids = self.pending.values();
        let ids: usize = ids.map(|it| it.ids.capacity() + it.before.len()).sum();
        2 * uuids.map(String::len).sum::<usize>() + ids * size_of::<EntryId>()
    }

    /// Discards all incomplete chunked messages, and forgets those whose reassembly was given up.
    pub(super) fn clear(&mut self) {
        self.pending.clear();
        self.order.clear();
        self.come_again();
    }

    #[cfg(test)]
    pub(super) fn pending(&self) -> usize {
        self.pending.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uuid_that_is_used_again_begins_another_message() {
        for spread in [0, 3] {
            let mut chunks = ChunkReassembler::new(&ConsumerConfig::new("t", "s"));
            let mut add = |entry, publish_time, index, text: &'static str| {
                let metadata = MessageMetadata {
                    uuid: Some("p-0".into()),
                    chunk_id: Some(index),
                    num_chunks_from_msg: Some(2),
                    total_chunk_msg_size: Some(2),
                    publish_time,
                    ..Default::default()
                };
                chunks.add(
                    0,
                    EntryId { ledger: 1, entry },
                    &metadata,
                    text.into(),
                    &mut Vec::new(),
                )
            };
            assert_eq!(
                [add(0, 100, 0, "a"), add(1, 200, 0, "b")],
                [ChunkAssemblyResult::Kept, ChunkAssemblyResult::Kept]
            );
            assert!(
                matches!(add(2, 200 + spread, 1, "b"), ChunkAssemblyResult::Whole(payload, _) if payload == "bb")
            );
        }
    }
}
