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
//! * the library is not an official one, the connection has stored nothing yet, and the id lies
//!   among those of the first few messages without the message being one of them;
//! * the ids of a young C++ producer fall back after a reconnect.

use vela_codec::batch::BatchReader;
use vela_codec::checksum::crc32c;
use vela_codec::entry::Entry;
use vela_log::DedupProducerId;
use vela_log::attributes::{FirstMessages, MessageDigest, ProducerAttribute};

use super::{Producer, heritage, overlap, overtaking, replicator, seen_ids};
use crate::base::chunk::Chunk;
use crate::base::keys::ProducerKey;
use crate::commit::CommitLog;
use crate::message::{PublishRequest, StaticServerError};
use crate::topic::Topic;

/// The bytes of a chunked message that its digest covers, besides its size. The size of a whole chunk depends on its
/// metadata, which differs in a replay.
const CHUNK_BYTES: usize = 1024;

/// Number of a producer's lowest messages whose digests are kept. A producer that starts again
/// sends a partition its first message with one of their ids, or one between them.
const LOWEST_MESSAGES: usize = 16;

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
    /// The id below which a new message needs a digest, once this connection has recorded one.
    watched: Option<i64>,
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

/// Returns the digests of an entry's first messages, however they are batched or compressed. A later
/// chunk has none, nor has an encrypted or malformed entry.
fn digests(data: &[u8], max_message_size: u32) -> Option<Vec<MessageDigest>> {
    let entry = Entry::parse(data).ok()?;
    let metadata = entry.metadata_view().filter(|it| it.encryption_keys == 0)?;
    let digest = |id: Option<u64>, payload: &[u8]| MessageDigest {
        sequence_id: id.unwrap_or(metadata.sequence_id).cast_signed(),
        checksum: crc32c(payload),
    };
    if let Some(chunk) = Chunk::of(&metadata) {
        let start = entry.payload.get(..CHUNK_BYTES).unwrap_or(entry.payload);
        let mut digest = digest(None, start);
        digest.checksum ^= metadata.total_chunk_msg_size.unwrap_or(0).cast_unsigned();
        return chunk.is_first().then(|| vec![digest]);
    }
    let payload = entry.unpack(overlap::unpack_limit(&entry, max_message_size as usize));
    Some(match (payload, metadata.num_messages_in_batch) {
        // A replay that is batched differently then counts as a restart, which loses nothing.
        (None, _) => vec![digest(None, entry.payload)],
        (Some(payload), None) => vec![digest(None, &payload)],
        (Some(payload), Some(count)) => {
            let messages = BatchReader::new(&payload, count).flatten();
            let digests = messages.map(|it| digest(it.metadata.sequence_id, it.payload));
            digests.take(LOWEST_MESSAGES).collect()
        }
    })
}

/// Returns whether [`note_first`] must see a new entry.
#[inline]
pub(super) fn may_be_first(producer: &Producer, publish: &PublishRequest) -> bool {
    let id = publish.send.sequence_id.cast_signed();
    producer.open.replicator.is_none() && producer.ids.watched.is_none_or(|watched| id < watched)
}

/// Records the first new message of a connection, or one of its producer's lowest, before it is stored.
#[cold]
pub(super) fn note_first(
    topic: &mut Topic,
    commits: &mut CommitLog,
    (key, id): (ProducerKey, DedupProducerId),
    data: &[u8],
    max_message_size: u32,
) {
    let digests = digests(data, max_message_size).unwrap_or_default();
    let Some(&new) = digests.first() else {
        return;
    };
    let (attributes, has_ids) = (
        topic.state.attributes.producer(id),
        heritage::highest(topic, id) >= 0,
    );
    let (stored, mut all) = match has_ids {
        true => (
            attributes.first_messages,
            attributes.lowest_messages.clone(),
        ),
        false => (None, Some(Vec::new())),
    };
    let lowest = match stored.map_or(UNKNOWN, |it| it.lowest) {
        before if has_ids && before.sequence_id < new.sequence_id => before,
        _ => new,
    };
    all.take_if(|_| !topic.producers[key].open.may_restart_ids);
    if let Some(all) = &mut all {
        all.extend(digests);
        all.sort_by_key(|it| it.sequence_id);
        all.truncate(LOWEST_MESSAGES);
    }
    let watched = all.as_deref().map_or(lowest.sequence_id, known_below);
    let is_first = topic.producers[key].ids.watched.replace(watched).is_none();
    let latest = stored.filter(|_| !is_first).map_or(new, |it| it.latest);
    let first = ProducerAttribute::FirstMessages(Some(FirstMessages { lowest, latest }));
    topic.state.set(commits, (id, first));
    (topic.state).set(commits, (id, ProducerAttribute::LowestMessages(all)));
}

/// Returns the id below which all messages of a producer are among its `lowest`.
fn known_below(lowest: &[MessageDigest]) -> i64 {
    let last = lowest.get(LOWEST_MESSAGES - 1);
    last.map_or(i64::MAX, |it| it.sequence_id)
}

/// Returns whether a connection's first new message has a skipped id, as a restart's can. An id that
/// a delayed message has overtaken is expected instead.
#[inline]
pub(super) fn may_fill_gap(
    topic: &Topic,
    (key, id): (ProducerKey, DedupProducerId),
    publish: &PublishRequest,
) -> bool {
    let producer = &topic.producers[key];
    let highest = || {
        producer
            .floor
            .unwrap_or_else(|| heritage::highest(topic, id))
    };
    is_fresh(producer) && publish.send.sequence_id.cast_signed() <= highest()
}

/// Returns whether a producer may have begun its ids again with this connection, which has stored
/// nothing yet.
#[inline]
fn is_fresh(producer: &Producer) -> bool {
    producer.ids.watched.is_none() && producer.open.may_restart_ids
}

/// Returns whether an entry with known sequence ids begins with a new message.
pub(super) fn is_restart(
    topic: &Topic,
    (key, id): (ProducerKey, DedupProducerId),
    data: &[u8],
    falls_back: bool,
    max_message_size: u32,
) -> bool {
    let attributes = topic.state.attributes.producer(id);
    let Some(FirstMessages { lowest, latest }) = attributes.first_messages else {
        return false;
    };
    let is_young = heritage::highest(topic, id).saturating_sub(lowest.sequence_id) < YOUNG_IDS;
    let is_fresh = is_fresh(&topic.producers[key]);
    let early = attributes.lowest_messages.as_deref().filter(|_| is_fresh);
    let new = digests(data, max_message_size).and_then(|all| all.first().copied());
    let new = new.filter(|it| ![lowest, latest].contains(it));
    new.is_some_and(|new| {
        new.sequence_id <= lowest.sequence_id
            || new.sequence_id == latest.sequence_id
            || early.is_some_and(|all| new.sequence_id < known_below(all) && !all.contains(&new))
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
    (producer.seen, producer.floor, producer.ids.watched) = (seen, None, None);
    Ok(())
}
