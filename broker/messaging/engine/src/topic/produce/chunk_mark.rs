//! Deduplication of the chunks before a message's last one. The C++ client drops a message in which a chunk repeats.
//!
//! A property names a producer's latest such chunk. It is logged before that entry, and has its position, so after any crash the
//! index tells whether the chunk is stored.

use serde::{Deserialize, Serialize};
use vela_codec::entry::Entry;
use vela_log::{Position, SequenceId};

use crate::commit::CommitLog;
use crate::murmur::murmur3;
use crate::topic::Topic;

/// The names of the fields are stored.
#[derive(Serialize, Deserialize)]
struct Mark {
    /// The hash of the uuid, and the publish time: an application that restarts may use a uuid again.
    message: (u32, u64),
    chunk: i32,
    at: Position,
}

fn property(id: SequenceId) -> String {
    format!("chunk/{id}")
}

/// The mark of a chunk that is stored next.
fn mark_of(topic: &Topic, data: &[u8]) -> Option<Mark> {
    let metadata = Entry::parse(data).ok()?.metadata_view()?;
    Some(Mark {
        message: (murmur3(metadata.uuid?), metadata.publish_time),
        chunk: metadata.chunk_id?,
        at: topic.state.ledgers.next_position()?,
    })
}

/// False if a chunk is stored already. Otherwise the caller stores it, or calls [`forget`].
#[cold]
pub(super) fn admit(
    topic: &mut Topic,
    commits: &mut CommitLog,
    id: SequenceId,
    data: &[u8],
) -> bool {
    let Some(new) = mark_of(topic, data) else {
        return true;
    };
    // Without a readable mark the chunk is stored.
    let last = topic
        .state
        .properties
        .get(&property(id))
        .and_then(|it| serde_json::from_slice::<Mark>(it).ok());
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
pub(super) fn forget(topic: &mut Topic, commits: &mut CommitLog, id: SequenceId) {
    if topic.state.properties.contains_key(&property(id)) {
        let state = topic.state.change(&mut commits.checkpoint);
        commits.set_property(state, &property(id), &[]);
    }
}
