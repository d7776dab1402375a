//! Chunked messages that are still being uploaded. A cursor that is moved forward stops before
//! them, because their producers get a receipt afterwards, and no consumer could reassemble the rest.

use vela_log::Position;

use super::Topic;
use crate::base::chunk::Chunk;
use crate::base::keys::ProducerKey;

/// Maximum number of uploads that are tracked per producer. Further ones extend the newest.
const UPLOADS_MAX: usize = 4;
/// Time after its first chunk for which an upload holds cursors back, in milliseconds.
const UPLOAD_MS: u64 = 60_000;

/// The entries from a message's first chunk to its last.
#[derive(Debug)]
pub(super) struct Upload {
    first: Position,
    /// [`Position::LATEST`] until the last chunk is appended.
    last: Position,
    until_ms: u64,
}

impl Upload {
    fn is_running(&self, confirmed: Position, now_ms: u64) -> bool {
        self.last > confirmed && now_ms < self.until_ms
    }
}

/// Records a chunk that a producer has appended at `at`.
#[cold]
pub(super) fn note(topic: &mut Topic, key: ProducerKey, at: Position, data: &[u8], now_ms: u64) {
    let Some(chunk) = Chunk::of_entry(data) else {
        return;
    };
    let (confirmed, uploads) = (topic.confirmed, &mut topic.producers[key].uploads);
    // A first chunk ends the message before it too, which the producer has abandoned.
    if let Some(open) = uploads.last_mut().filter(|it| it.last == Position::LATEST)
        && (chunk.is_first() || chunk.is_last())
    {
        open.last = at;
    }
    uploads.retain(|it| it.is_running(confirmed, now_ms));
    if chunk.is_first() {
        let merged = (uploads.len() == UPLOADS_MAX).then(|| uploads.pop());
        uploads.push(Upload {
            first: merged.flatten().map_or(at, |it| it.first),
            last: Position::LATEST,
            until_ms: now_ms + UPLOAD_MS,
        });
    }
}

/// Returns `to`, or the position before the first running upload if that is earlier.
pub(super) fn stop_before(topic: &Topic, to: Position, now_ms: u64) -> Position {
    let uploads = topic.producers.values().flat_map(|it| &it.uploads);
    let running = uploads.filter(|it| it.is_running(topic.confirmed, now_ms));
    running.fold(to, |to, it| to.min(topic.state.ledgers.prev(it.first)))
}

/// Returns whether a producer has yet to send the last chunk of a message.
pub(super) fn is_any_incomplete(topic: &Topic, now_ms: u64) -> bool {
    let mut uploads = topic.producers.values().flat_map(|it| &it.uploads);
    uploads.any(|it| it.last == Position::LATEST && now_ms < it.until_ms)
}
