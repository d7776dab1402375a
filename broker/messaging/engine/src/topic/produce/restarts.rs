//! Detects that a producer has begun its sequence ids again, so that deduplication would drop its
//! new messages.
//!
//! Some libraries ignore the broker's last sequence id, and start from 0 in each process. The C++
//! library continues after that id if it reconnects before its first receipt, although its pending
//! messages have those ids. So the first repeated id is that of the producer's first message, or of
//! the first new one on a connection. A replay has the same payload there, and a restart has not.

use std::borrow::Cow;

use vela_codec::batch::BatchReader;
use vela_codec::checksum::crc32c;
use vela_codec::compress::decompress;
use vela_codec::entry::Entry;
use vela_log::DedupProducerId;
use vela_log::attributes::{FirstMessages, MessageDigest, ProducerAttribute};
use vela_proto::CompressionType;

use super::{heritage, overlap, replicator, seen_ids};
use crate::base::keys::ProducerKey;
use crate::commit::CommitLog;
use crate::message::StaticServerError;
use crate::topic::Topic;

/// The bytes of a chunked message that its digest covers. The size of a whole chunk depends on its
/// metadata, which differs in a replay.
const CHUNK_BYTES: usize = 1024;

/// Returns the digest of an entry's first message, however it is batched or compressed. Returns
/// `None` for a later chunk, or if the payload cannot be read.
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
            Cow::Owned(decompress(compression, entry.payload, size, limit).ok()?)
        }
    };
    let Some(count) = metadata.num_messages_in_batch else {
        return Some(digest(None, &payload));
    };
    let first = BatchReader::new(&payload, count).next()?.ok()?;
    Some(digest(first.metadata.sequence_id, first.payload))
}

/// Records the first new message of a connection, before it is stored.
#[cold]
pub(super) fn note_first(
    topic: &mut Topic,
    commits: &mut CommitLog,
    (key, id): (ProducerKey, DedupProducerId),
    data: &[u8],
    max_message_size: u32,
) {
    topic.producers[key].has_stored = true;
    if let Some(latest) = first_message(data, max_message_size) {
        let before = topic.state.attributes.producer(id).first_messages;
        let before = before.filter(|_| heritage::highest(topic, id) >= 0);
        let earliest = before.map_or(latest, |it| it.earliest);
        let first = Some(FirstMessages { earliest, latest });
        (topic.state).set(commits, (id, ProducerAttribute::FirstMessages(first)));
    }
}

/// Returns whether an entry with known sequence ids begins with another message than was stored.
pub(super) fn is_restart(
    topic: &Topic,
    id: DedupProducerId,
    data: &[u8],
    max_message_size: u32,
) -> bool {
    let stored = topic.state.attributes.producer(id).first_messages;
    stored.is_some_and(|FirstMessages { earliest, latest }| {
        first_message(data, max_message_size).is_some_and(|new| {
            let stored = [earliest, latest];
            !stored.contains(&new) && stored.iter().any(|it| it.sequence_id == new.sequence_id)
        })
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
    (producer.seen, producer.floor, producer.has_stored) = (seen, None, false);
    Ok(())
}
