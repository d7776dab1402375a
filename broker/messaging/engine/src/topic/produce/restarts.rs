//! Detects that a producer has begun its sequence ids again, so that deduplication would drop its
//! new messages.
//!
//! Some libraries ignore the broker's last sequence id, and start from 0 in each process. The C++
//! library continues after that id if it reconnects before its first receipt, although its pending
//! messages have those ids. A known id is taken for a restart if
//!
//! * it is that of the producer's lowest message, or of the first new one on its latest connection,
//!   and the payload differs;
//! * it is below that of the lowest message, and so was never stored;
//! * the ids of a young C++ producer fall back after a reconnect.

use std::borrow::Cow;

use vela_codec::batch::BatchReader;
use vela_codec::checksum::crc32c;
use vela_codec::compress::decompress;
use vela_codec::entry::Entry;
use vela_log::DedupProducerId;
use vela_log::attributes::{FirstMessages, MessageDigest, ProducerAttribute};
use vela_proto::CompressionType;

use super::{Producer, heritage, overlap, overtaking, replicator, seen_ids};
use crate::base::keys::ProducerKey;
use crate::commit::CommitLog;
use crate::message::{PublishRequest, StaticServerError};
use crate::topic::Topic;

/// The bytes of a chunked message that its digest covers. The size of a whole chunk depends on its
/// metadata, which differs in a replay.
const CHUNK_BYTES: usize = 1024;

/// A producer that has used more sequence ids than this has had a receipt.
const YOUNG_IDS: i64 = 1 << 20;
/// Stands for the lowest message if that was stored before any digest.
const UNKNOWN: MessageDigest = MessageDigest {
    sequence_id: i64::MIN,
    checksum: 0,
};

/// The sequence ids that a producer has sent on its current connection.
#[derive(Debug, Default)]
pub(super) struct ConnectionIds {
    /// The id of the producer's lowest message, once this connection has recorded a digest.
    lowest: Option<i64>,
    previous: Option<i64>,
}

/// Records a SEND of a producer that may repeat its ids, and returns whether they have fallen back.
/// A delayed message is not recorded, because the batch that it has overtaken has lower ids.
pub(super) fn follow(producer: &mut Producer, publish: &PublishRequest) -> bool {
    let id = Some(publish.send.sequence_id.cast_signed());
    let falls_back = producer.ids.previous >= id;
    if producer.open.may_repeat_ids && !overtaking::bypasses_batch(publish) {
        producer.ids.previous = id;
    }
    falls_back
}

/// Returns the digest of an entry's first message, however it is batched or compressed. Returns
/// `None` for a later chunk, and for an encrypted or malformed entry.
fn first_message(data: &[u8], max_message_size: u32) -> Option<MessageDigest> {
    let entry = Entry::parse(data).ok()?;
    let metadata = entry.metadata_view().filter(|it| it.encryption_keys == 0)?;
    let digest = |id: Option<u64>, payload: &[u8]| MessageDigest {
        sequence_id: id.unwrap_or(metadata.sequence_id).cast_signed(),
        checksum: crc32c(payload),
    };
    if metadata.num_chunks > Some(1) {
        let start = entry.payload.get(..CHUNK_BYTES).unwrap_or(entry.payload);
        return (metadata.chunk_id == Some(0)).then(|| digest(None, start));
    }
    let payload = match CompressionType::try_from(metadata.compression).ok()? {
        CompressionType::None => Cow::Borrowed(entry.payload),
        compression => {
            let limit = overlap::unpack_limit(&entry, max_message_size as usize);
            let size = metadata.uncompressed_size as usize;
            match decompress(compression, entry.payload, size, limit) {
                Ok(payload) => Cow::Owned(payload),
                // A replay that is batched differently then counts as a restart, which loses nothing.
                Err(_) => return Some(digest(None, entry.payload)),
            }
        }
    };
    let Some(count) = metadata.num_messages_in_batch else {
        return Some(digest(None, &payload));
    };
    let first = BatchReader::new(&payload, count).next()?.ok()?;
    Some(digest(first.metadata.sequence_id, first.payload))
}

/// Returns whether [`note_first`] must see a new entry.
#[inline]
pub(super) fn may_be_first(producer: &Producer, publish: &PublishRequest) -> bool {
    let id = publish.send.sequence_id.cast_signed();
    producer.open.replicator.is_none() && producer.ids.lowest.is_none_or(|lowest| id < lowest)
}

/// Records the first new message of a connection, or the lowest of its producer, before it is stored.
#[cold]
pub(super) fn note_first(
    topic: &mut Topic,
    commits: &mut CommitLog,
    (key, id): (ProducerKey, DedupProducerId),
    data: &[u8],
    max_message_size: u32,
) {
    let Some(new) = first_message(data, max_message_size) else {
        return;
    };
    let stored = topic.state.attributes.producer(id).first_messages;
    let lowest = match stored.map_or(UNKNOWN, |it| it.lowest) {
        before if heritage::highest(topic, id) >= 0 && before.sequence_id < new.sequence_id => {
            before
        }
        _ => new,
    };
    let is_first = (topic.producers[key].ids.lowest.replace(lowest.sequence_id)).is_none();
    let latest = stored.filter(|_| !is_first).map_or(new, |it| it.latest);
    let first = ProducerAttribute::FirstMessages(Some(FirstMessages { lowest, latest }));
    topic.state.set(commits, (id, first));
}

/// Returns whether an entry with known sequence ids begins with a new message.
pub(super) fn is_restart(
    topic: &Topic,
    id: DedupProducerId,
    data: &[u8],
    falls_back: bool,
    max_message_size: u32,
) -> bool {
    let stored = topic.state.attributes.producer(id).first_messages;
    let Some(FirstMessages { lowest, latest }) = stored else {
        return false;
    };
    let is_young = heritage::highest(topic, id).saturating_sub(lowest.sequence_id) < YOUNG_IDS;
    let new = first_message(data, max_message_size).filter(|it| ![lowest, latest].contains(it));
    new.is_some_and(|MessageDigest { sequence_id, .. }| {
        sequence_id <= lowest.sequence_id
            || sequence_id == latest.sequence_id
            || (falls_back && is_young)
    })
}

/// Forgets a producer's sequence ids.
#[cold]
pub(super) fn start_over(
    topic: &mut Topic,
    commits: &mut CommitLog,
    (key, id): (ProducerKey, DedupProducerId),
) -> Result<(), StaticServerError> {
    use ProducerAttribute::{Floor, Inherited, LastChunk, LastDelayed};
    tracing::debug!(topic = %topic.name, producer = topic.producers[key].name, "a producer has begun its sequence ids again");
    for attribute in [
        Floor(None),
        Inherited(None),
        LastChunk(None),
        LastDelayed(None),
    ] {
        topic.state.set(commits, (id, attribute));
    }
    // Ledger -1 is that of every producer that is no replicator.
    replicator::begin_source_ledger(topic, commits, id, -1)?;
    let seen = seen_ids::take(topic, commits, id);
    let producer = &mut topic.producers[key];
    (producer.seen, producer.floor, producer.ids.lowest) = (seen, None, None);
    Ok(())
}
