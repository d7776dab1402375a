//! Decides which messages of an entry compaction keeps.
//!
//! A message is kept if it is the latest for its key and has a value. A batch keeps its size and
//! its indexes: each removed message is replaced by an empty message marked `compacted_out`. The
//! chunks of a message are kept or removed together. A batch that cannot be unpacked (encrypted,
//! malformed or too large) is kept whole.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use vela_codec::batch::{BatchMessage, BatchReader, BatchWriter};
use vela_codec::entry::{self, Entry};
use vela_codec::hot::MetadataView;
use vela_codec::{FRAME_PADDING, compress, weight};
use vela_log::Position;
use vela_proto::{CompressionType, SingleMessageMetadata};

use super::CompactedEntry;
use super::keys::{LatestMessageByKeyIndex, MessageId};
use super::stretches::Stretches;
use crate::base::chunk::Chunk;
use crate::context::settings::Settings;

/// Maximum number of messages in a batch that compaction unpacks, which is the maximum number of
/// bits in an ack set.
const BATCH_MAX: i32 = 64 * 1024;
/// The compaction work that a message costs in addition to its own size, in bytes.
const MESSAGE_COST: usize = 512;
/// Bytes that AES-GCM, the cipher of Pulsar's clients, adds to a value.
const GCM_TAG: usize = 16;

/// The kinds of entries that compaction distinguishes.
enum CompactionEntryKind<'a> {
    /// An entry that no consumer would receive.
    Hidden,
    /// An unbatched message, or the last chunk of a chunked message.
    Single(MetadataView<'a>),
    /// A chunk other than the last, with the hash of its uuid.
    Chunk(MetadataView<'a>, [u8; 8]),
    /// A well-formed batch: the uncompressed payload and the number of messages.
    Batch(Cow<'a, [u8]>, i32),
    /// A batch that cannot be unpacked, with its number of messages.
    Opaque(i32),
}

/// The compaction filter. It first indexes the keys of a topic's new entries, then filters the old
/// compacted view and the new entries in order.
pub(super) struct CompactionFilter {
    keys: LatestMessageByKeyIndex,
    /// The position of each chunked message's last chunk, keyed by the message's uuid.
    chunked: LatestMessageByKeyIndex,
    /// For each chunked message's uuid, the position of the latest first chunk, and the number of
    /// chunks seen in order from there.
    begun: LatestMessageByKeyIndex,
    /// For each key that has had a chunked message, the first entry of its latest message.
    starts: LatestMessageByKeyIndex,
    stretches: Stretches,
    retain_keyless: bool,
    /// Maximum uncompressed size of a batch, in bytes.
    unpacked_max: usize,
    /// Maximum decoded size of a message's metadata, in bytes.
    decoded_max: usize,
    /// Whether tombstones must be kept, because an earlier segment of a scalable topic, or a batch
    /// that could not be unpacked, may contain any key.
    keeps_deletions: bool,
    /// A chunked message that was begun before this time (Unix milliseconds) and has no last chunk
    /// is considered abandoned.
    pub(super) abandoned_ms: u64,
    /// Number of messages that compaction has removed so far.
    pub(super) removed: u64,
    /// Number of batches, among the entries not compacted before, that could not be unpacked.
    pub(super) unopened: u64,
    /// Compaction work done, in bytes. The compaction pass charges it to its budget and resets it.
    pub(super) cost: usize,
}

impl CompactionFilter {
    pub(super) fn new(settings: &Settings, decoded_max: usize, keeps_deletions: bool) -> Self {
        CompactionFilter {
            keys: LatestMessageByKeyIndex::default(),
            chunked: LatestMessageByKeyIndex::default(),
            begun: LatestMessageByKeyIndex::default(),
            starts: LatestMessageByKeyIndex::default(),
            stretches: Stretches::default(),
            retain_keyless: settings.topic_compaction_retain_null_key,
            unpacked_max: settings.max_message_size as usize,
            decoded_max,
            keeps_deletions,
            abandoned_ms: 0,
            removed: 0,
            unopened: 0,
            cost: 0,
        }
    }

    /// Returns the memory used by the key indexes, in bytes.
    pub(super) fn memory(&self) -> usize {
        let indexes = [&self.keys, &self.chunked, &self.begun, &self.starts];
        self.stretches.bytes() + indexes.iter().map(|it| it.bytes()).sum::<usize>()
    }

    /// Frees one key of the compaction's in-memory key indexes. Returns `false` if they are empty.
    pub(super) fn free_one(&mut self) -> bool {
        self.cost += MESSAGE_COST / 4;
        self.keys.free_one()
            || self.chunked.free_one()
            || self.begun.free_one()
            || self.starts.free_one()
    }

    /// Records each message of the next new entry as the latest message for its key.
    pub(super) fn learn(&mut self, entry: &CompactedEntry) {
        self.stretches.push(entry.position, entry.data.len());
        match self.open(&entry.data) {
            CompactionEntryKind::Hidden => {}
            CompactionEntryKind::Chunk(metadata, uuid) => {
                self.stretches.pin();
                self.learn_chunk(entry.position, &metadata, &uuid);
            }
            CompactionEntryKind::Opaque(_) => {
                self.stretches.pin();
                self.unopened += 1;
            }
            CompactionEntryKind::Single(metadata) => {
                let uuid = Chunk::of(&metadata).map(|it| it.uuid.bytes());
                // A message that may have lost chunks replaces no earlier value, since no consumer could read it.
                if self.chunk_in_order(&metadata).is_some() {
                    let first = uuid.and_then(|it| self.begun.get(&it)).map(|it| it.0);
                    self.set_latest(metadata.partition_key, (entry.position, 0), first);
                }
                if let Some(uuid) = uuid {
                    self.stretches.pin();
                    self.chunked.set(&uuid, (entry.position, 0));
                }
            }
            CompactionEntryKind::Batch(payload, count) => {
                for (index, message) in BatchReader::new(&payload, count).flatten().enumerate() {
                    self.set_latest(key_of(&message), (entry.position, index), None);
                }
            }
        }
    }

    fn learn_chunk(&mut self, at: Position, metadata: &MetadataView<'_>, uuid: &[u8]) {
        if let Some(chunk) = self.chunk_in_order(metadata) {
            let first = self.begun.get(uuid).filter(|_| chunk > 0);
            let first = first.map_or(at, |it| it.0);
            self.begun.set(uuid, (first, chunk + 1));
        }
    }

    /// Records a key's latest message, which begins at `first_chunk` if it is chunked.
    fn set_latest(&mut self, key: Option<&[u8]>, id: MessageId, first_chunk: Option<Position>) {
        self.stretches.count(key.is_some() || self.retain_keyless);
        let Some(key) = key else { return };
        if let Some((replaced, _)) = self.keys.set(key, id) {
            self.stretches.replace(replaced);
        }
        if first_chunk.is_some() || self.starts.get(key).is_some() {
            self.starts.set(key, (first_chunk.unwrap_or(id.0), 0));
        }
    }

    /// Removes a stretch of new entries after `after` without reading it, if none of its messages
    /// stays. Returns its last entry.
    pub(super) fn skip_replaced(&mut self, after: Position) -> Option<Position> {
        let (last, messages) = self.stretches.replaced_after(after)?;
        self.removed += messages;
        self.cost += MESSAGE_COST;
        Some(last)
    }

    pub(super) fn lacks_chunks(&self, entry: &CompactedEntry) -> bool {
        metadata_of(entry).is_some_and(|it| self.chunk_in_order(&it).is_none())
    }

    /// Indexes an entry of the old compacted view, if it is a chunk of an incomplete message.
    pub(super) fn learn_unfinished(&mut self, entry: &CompactedEntry, has_room: bool) {
        self.cost += MESSAGE_COST + entry.data.len();
        let is_chunk = metadata_of(entry).is_some_and(|it| Chunk::of(&it).is_some());
        if has_room
            && entry.unfinished
            && is_chunk
            && let CompactionEntryKind::Chunk(metadata, uuid) = self.open(&entry.data)
        {
            self.learn_chunk(entry.position, &metadata, &uuid);
        }
    }

    /// Returns a chunk's index if all earlier chunks of its message were seen. An unchunked message
    /// counts as chunk 0.
    fn chunk_in_order(&self, metadata: &MetadataView<'_>) -> Option<usize> {
        let Some(chunk) = Chunk::of(metadata).filter(|it| !it.is_first()) else {
            return Some(0);
        };
        Some(self.begun.get(&chunk.uuid.bytes())?.1).filter(|next| *next == chunk.index as usize)
    }

    /// Reduces an entry to the messages that compaction keeps. Returns the batch index of the last
    /// kept message, -1 if the entry is not a batch, or `None` if nothing is kept.
    pub(super) fn apply(&mut self, entry: &mut CompactedEntry) -> Option<i32> {
        let data = entry.data.clone();
        // A larger `maxMessageSize` may allow unpacking this batch now, but no compaction will
        // index the tombstones that are already in the compacted view.
        self.keeps_deletions |= entry.unlearnt;
        match self.open(&data) {
            CompactionEntryKind::Hidden => None,
            CompactionEntryKind::Opaque(count) => {
                (self.keeps_deletions, entry.unlearnt) = (true, true);
                // An earlier compaction may have unpacked this batch and removed some of its
                // messages.
                let last = (0..entry.kept.len() * 64).rfind(|index| entry.has(*index));
                Some(last.map_or(count.max(1) - 1, |last| last as i32))
            }
            CompactionEntryKind::Single(metadata) => {
                let id = (entry.position, 0);
                let stays = self.stays(metadata.partition_key, id, metadata.null_value);
                self.removed += u64::from(!stays);
                stays.then_some(-1)
            }
            CompactionEntryKind::Chunk(metadata, uuid) => {
                let end = self.chunked.get(&uuid);
                let end = end.filter(|end| entry.unfinished && end.0 > entry.position);
                entry.unfinished &= end.is_none();
                let stays = match entry.unfinished {
                    true => metadata.publish_time >= self.abandoned_ms,
                    false if self.is_replaced(&uuid, metadata.partition_key, entry.position) => {
                        false
                    }
                    false => self.stays(
                        metadata.partition_key,
                        end.unwrap_or((entry.position, 0)),
                        false,
                    ),
                };
                stays.then_some(-1)
            }
            CompactionEntryKind::Batch(payload, count) => {
                self.apply_to_batch(entry, &payload, count)
            }
        }
    }

    /// Returns whether the chunk at `at` belongs to an earlier use of its uuid, whose end is not
    /// known, and a later message has the same key.
    fn is_replaced(&self, uuid: &[u8], key: Option<&[u8]>, at: Position) -> bool {
        let starts = [self.begun.get(uuid), key.and_then(|it| self.starts.get(it))];
        starts.iter().all(|start| start.is_some_and(|it| it.0 > at))
    }

    fn stays(&self, key: Option<&[u8]>, id: MessageId, deletes: bool) -> bool {
        let Some(key) = key else {
            return self.retain_keyless;
        };
        // A key missing from the key index comes from the old compacted view, and no new message
        // has that key.
        let is_last = self.keys.get(key).is_none_or(|last| last <= id);
        is_last && (!deletes || self.keeps_deletions)
    }

    fn apply_to_batch(
        &mut self,
        entry: &mut CompactedEntry,
        payload: &[u8],
        count: i32,
    ) -> Option<i32> {
        let mut kept = vec![0_i64; (count as usize).div_ceil(64)];
        let (mut last, mut removed) = (None, 0);
        let messages = BatchReader::new(payload, count).flatten().enumerate();
        for (index, message) in messages.filter(|(index, _)| entry.has(*index)) {
            let deletes = message.payload.is_empty() || message.metadata.null_value();
            if self.stays(key_of(&message), (entry.position, index), deletes)
                && let Some(word) = kept.get_mut(index / 64)
            {
                *word |= 1 << (index % 64);
                last = Some(index as i32);
            } else {
                removed += 1;
            }
        }
        self.removed += removed;
        if removed > 0 && last.is_some() {
            entry.kept = kept;
            self.cost += payload.len();
            // The bit set of retained messages already hides the others, so keep the original batch
            // if the rebuilt one would exceed the maximum frame size.
            let most = self.unpacked_max.max(entry.data.len());
            if let Some(data) = rebuild(entry, payload, count).filter(|data| data.len() <= most) {
                entry.data = data;
            }
        }
        last
    }

    fn open<'a>(&mut self, data: &'a [u8]) -> CompactionEntryKind<'a> {
        self.cost += MESSAGE_COST + data.len();
        let Ok(entry) = Entry::parse(data) else {
            return CompactionEntryKind::Hidden;
        };
        let Some(mut metadata) = entry
            .metadata_view()
            .filter(|view| view.marker_type.is_none())
        else {
            return CompactionEntryKind::Hidden;
        };
        if let Some(count) = metadata.num_messages_in_batch {
            return match self.unpack(&entry, &metadata, count, data.len()) {
                Some(payload) => CompactionEntryKind::Batch(payload, count),
                None => CompactionEntryKind::Opaque(count),
            };
        }
        if let Some(chunk) = Chunk::of(&metadata).filter(|it| !it.is_last()) {
            return CompactionEntryKind::Chunk(metadata, chunk.uuid.bytes());
        }
        // An empty value is a tombstone like a null one, because not every client can send null.
        metadata.null_value |= is_empty(&entry, &metadata, self.decoded_max);
        CompactionEntryKind::Single(metadata)
    }

    fn unpack<'a>(
        &mut self,
        entry: &Entry<'a>,
        metadata: &MetadataView<'_>,
        count: i32,
        stored_len: usize,
    ) -> Option<Cow<'a, [u8]>> {
        // The log rejects entries larger than a frame, which would make every compaction of this
        // topic fail.
        let room = (self.unpacked_max + FRAME_PADDING).saturating_sub(stored_len);
        if !(1..=BATCH_MAX).contains(&count) || CompactedEntry::header_len(count as usize) > room {
            return None;
        }
        if metadata.compression != CompressionType::None as i32 {
            self.cost += self.unpacked_max.min(metadata.uncompressed_size as usize);
        }
        let (payload, _) = entry.unpack_batch(self.unpacked_max)?;
        let own = weight::of_metadata(entry.metadata?);
        if own + weight::of_heaviest_in_batch(&payload, count) > self.decoded_max {
            return None;
        }
        let readable = BatchReader::new(&payload, count).flatten().count();
        self.cost += readable * MESSAGE_COST;
        (readable == count as usize).then_some(payload)
    }
}

fn metadata_of(entry: &CompactedEntry) -> Option<MetadataView<'_>> {
    Entry::parse(&entry.data).ok()?.metadata_view()
}

/// Returns whether a message's value was empty before the producer compressed, encrypted or chunked
/// it.
fn is_empty(entry: &Entry<'_>, metadata: &MetadataView<'_>, decoded_max: usize) -> bool {
    if metadata.chunk_id.is_some_and(|id| id > 0) {
        return false;
    }
    if entry.payload.is_empty() {
        return true;
    }
    if metadata.compression != CompressionType::None as i32 {
        return metadata.uncompressed_size == 0;
    }
    // The C++ client omits the uncompressed size without compression, and a client that republishes
    // such a message may send 0. So the payload length must also match. The length alone proves
    // nothing, because applications can use their own cipher.
    metadata.encryption_keys > 0
        && entry.payload.len() <= GCM_TAG
        && entry.metadata.map_or(0, weight::of_metadata) <= decoded_max
        && entry
            .decode_metadata()
            .is_ok_and(|all| all.uncompressed_size == Some(0))
}

/// The key of a message in a batch, as the producer sent it. It need not be UTF-8.
fn key_of<'a>(message: &'a BatchMessage<'_>) -> Option<&'a [u8]> {
    let metadata = &message.metadata;
    let exact = metadata.exact.as_ref();
    let exact = exact.and_then(|exact| exact.strings().partition_key.as_deref());
    exact.or(metadata.partition_key.as_deref().map(str::as_bytes))
}

/// Rebuilds a batch without the keys and values of the removed messages.
fn rebuild(entry: &CompactedEntry, payload: &[u8], count: i32) -> Option<Bytes> {
    let mut batch = BatchWriter::new(usize::MAX, usize::MAX);
    for (index, message) in BatchReader::new(payload, count).flatten().enumerate() {
        if entry.has(index) {
            batch
                .push(message.metadata.faithful(), message.payload)
                .ok()?;
        } else {
            let removed = SingleMessageMetadata {
                compacted_out: Some(true),
                ..SingleMessageMetadata::default()
            };
            batch.push(removed, &[]).ok()?;
        }
    }
    let payload = batch.finish();
    let metadata = Entry::parse(&entry.data).ok()?.decode_metadata();
    let mut metadata = metadata.ok()?.faithful();
    metadata.uncompressed_size = u32::try_from(payload.len()).ok();
    let payload = compress::compress(metadata.compression(), &payload).ok()?;
    let broker_metadata = entry::broker_metadata_len(&entry.data);
    let mut out = BytesMut::from(entry.data.get(..broker_metadata)?);
    entry::write(&metadata, &payload, &mut out);
    Some(out.freeze())
}
