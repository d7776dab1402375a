//! Deduplicates the chunks before a message's last chunk. The C++ client drops a message in which a
//! chunk is repeated.
//!
//! An attribute records each producer's latest such chunk. It is logged before the
//! chunk's entry and contains its position, so after any crash the topic's entry index shows
//! whether the chunk was stored.

use vela_codec::entry::Entry;
use vela_log::DedupProducerId;
use vela_log::attributes::ChunkMark;
use vela_log::attributes::ProducerAttribute::LastChunk;

use crate::base::chunk::Chunk;
use crate::commit::CommitLog;
use crate::topic::Topic;

/// Builds the deduplication record for a chunk that is about to be stored.
fn mark_of(topic: &Topic, data: &[u8]) -> Option<ChunkMark> {
    let metadata = Entry::parse(data).ok()?.metadata_view()?;
    let chunk = Chunk::of(&metadata)?;
    Some(ChunkMark {
        message: (chunk.uuid.stored(), metadata.publish_time),
        chunk: chunk.index,
        at: topic.state.ledgers.next_position()?,
    })
}

/// Returns `false` if the chunk is already stored. Otherwise the caller must store it or call
/// [`forget`].
#[cold]
pub(super) fn admit(
    topic: &mut Topic,
    commits: &mut CommitLog,
    id: DedupProducerId,
    data: &[u8],
) -> bool {
    let Some(new) = mark_of(topic, data) else {
        return true;
    };
    let last = topic.state.attributes.producer(id).last_chunk;
    let stored = last.filter(|it| it.message == new.message).map_or(0, |it| {
        it.chunk
            .saturating_add(topic.state.ledgers.contains(it.at).into())
    });
    if new.chunk == stored {
        topic.state.set(commits, (id, LastChunk(Some(new))));
    }
    !(0..stored).contains(&new.chunk)
}

#[cold]
pub(super) fn forget(topic: &mut Topic, commits: &mut CommitLog, id: DedupProducerId) {
    topic.state.set(commits, (id, LastChunk(None)));
}
