//! Deduplicates the chunks before a message's last chunk. The C++ client drops a message in which a
//! chunk is repeated.
//!
//! A topic property records each producer's latest such chunk. The property is logged before the
//! chunk's entry and contains its position, so after any crash the topic's entry index shows
//! whether the chunk was stored.

use serde::{Deserialize, Serialize};
use vela_codec::entry::Entry;
use vela_log::{DedupProducerId, Position};

use crate::commit::CommitLog;
use crate::murmur::murmur3;
use crate::topic::Topic;

/// Identifies a producer's latest non-final chunk. The field names are part of the stored format.
#[derive(Serialize, Deserialize)]
struct ProducerLastChunkRecord {
    /// The hash of the message's uuid, and its publish time, because a restarted application may
    /// reuse a uuid.
    message: (u32, u64),
    chunk: i32,
    at: Position,
}

fn property(id: DedupProducerId) -> String {
    format!("chunk/{id}")
}

/// Builds the deduplication record for a chunk that is about to be stored.
fn mark_of(topic: &Topic, data: &[u8]) -> Option<ProducerLastChunkRecord> {
    let metadata = Entry::parse(data).ok()?.metadata_view()?;
    Some(ProducerLastChunkRecord {
        message: (murmur3(metadata.uuid?), metadata.publish_time),
        chunk: metadata.chunk_id?,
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
    // If there is no readable record of the previous chunk, the new chunk is stored.
    let last = topic
        .state
        .properties
        .get(&property(id))
        .and_then(|it| serde_json::from_slice::<ProducerLastChunkRecord>(it).ok());
    let stored = last.filter(|it| it.message == new.message).map_or(0, |it| {
        it.chunk
            .saturating_add(topic.state.ledgers.contains(it.at).into())
    });
    if new.chunk == stored {
        let state = topic.state.change(&mut commits.checkpoint);
        commits.set_property(
            state,
            &property(id),
            serde_json::json!(new).to_string().as_bytes(),
        );
    }
    !(0..stored).contains(&new.chunk)
}

#[cold]
pub(super) fn forget(topic: &mut Topic, commits: &mut CommitLog, id: DedupProducerId) {
    if topic.state.properties.contains_key(&property(id)) {
        let state = topic.state.change(&mut commits.checkpoint);
        commits.set_property(state, &property(id), &[]);
    }
}
