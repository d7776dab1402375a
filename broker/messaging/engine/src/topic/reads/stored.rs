//! Reads stored entries for the admin API. Each function returns `None` while it waits for the disk.

use bytes::Bytes;
use vela_codec::entry::Entry;
use vela_log::sorted::REMOVED;
use vela_log::{LogEntryReadResult, Position, SequentialReadHint};

use super::CORRUPT;
use crate::admin::AdminResponse;
use crate::topic::{Topic, TopicContext};

/// The bytes that an answer with several entries has at most, besides its first entry.
const RANGE_BYTES: usize = 256 << 10;

/// Reads one entry. The topic's last entry also tells the time of its last publish, which a topic
/// does not know after it has been loaded.
pub(super) fn entry(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    position: Position,
) -> Option<AdminResponse> {
    let data = match found(topic.read(cx.commits, position)) {
        Ok(data) => data,
        Err(answer) => return answer,
    };
    if position == topic.confirmed
        && let Some(metadata) = Entry::parse(&data).ok().and_then(|it| it.metadata_view())
    {
        topic.counters.stored_publish_ms = metadata.publish_time;
    }
    Some(AdminResponse::Entry { position, data })
}

/// Reads the entry at `first`, and as many of the following ones as are in memory.
pub(super) fn entries(
    topic: &Topic,
    cx: &mut TopicContext<'_>,
    first: Position,
    count: u16,
) -> Option<AdminResponse> {
    let (log, mut hint) = (&mut cx.commits.log, SequentialReadHint::default());
    let mut reads = (0..count.into())
        .map(|offset| Position::new(first.ledger, first.entry.saturating_add(offset)))
        .take_while(|at| *at <= topic.confirmed && topic.state.ledgers.contains(*at))
        .map(|at| found(log.read_skipping_lost(&topic.state, at, &mut hint)));
    let mut entries = match reads.next() {
        Some(Ok(data)) => vec![data],
        Some(Err(answer)) => return answer,
        None => return Some(AdminResponse::NoMessage),
    };
    let mut bytes = 0;
    while let Some(Ok(data)) = reads.next()
        && bytes + data.len() <= RANGE_BYTES
    {
        bytes += data.len();
        // A copy, because each small entry could keep another block in memory.
        entries.push(Bytes::copy_from_slice(&data));
    }
    cx.engine.work += entries.len() + (bytes >> 10);
    Some(AdminResponse::Entries(entries))
}

/// Returns the bytes of an entry, or else the answer in their place.
fn found(read: LogEntryReadResult) -> Result<Bytes, Option<AdminResponse>> {
    match read {
        LogEntryReadResult::Entry(data) if data != REMOVED => Ok(data),
        LogEntryReadResult::Entry(_) | LogEntryReadResult::Gone => {
            Err(Some(AdminResponse::NoMessage))
        }
        LogEntryReadResult::Miss => Err(None),
        LogEntryReadResult::Corrupt => Err(Some(AdminResponse::Failed(CORRUPT.into()))),
    }
}
