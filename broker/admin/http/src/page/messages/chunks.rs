//! Joins the chunks of a message. The message is listed at its last chunk, where a consumer
//! receives it.

use super::entry::{StoredEntry, UNPACKED_MAX};
use super::scan::PartitionSearchState;
use crate::pool::HttpMemoryReservation;
use crate::response::ApiError;
use vela_log::Position;

/// Maximum number of entries before a message's last chunk that are searched for the others. If
/// some are further away, the last chunk is listed alone.
const DISTANCE_MAX: usize = 4096;

/// Replaces the payload of the chunk at `position` with that of its message, or sets its problem.
pub(super) async fn join(
    scan: &PartitionSearchState<'_>,
    position: Position,
    last: &mut StoredEntry,
    lease: &mut HttpMemoryReservation,
) -> Result<(), ApiError> {
    let Some((index, chunks)) = last.chunk() else {
        return Ok(());
    };
    let size = usize::try_from(last.metadata.total_chunk_msg_size()).unwrap_or(0);
    let reason = if index != chunks - 1 {
        String::new()
    } else if size > UNPACKED_MAX {
        format!(" of {size} bytes, which only a client can join")
    } else if lease.grow_to(2 * size as u64).is_err() {
        ", and there is not enough memory to join it now".into()
    } else if let Some(whole) = gather(scan, position, last, size).await? {
        last.payload = whole.into();
        return Ok(());
    } else {
        " whose other chunks were not found".into()
    };
    let number = i64::from(index) + 1;
    last.problem = Some(format!(
        "this is chunk {number} of {chunks} of a message{reason}"
    ));
    Ok(())
}

/// Fills the payload from its end. Returns `None` if the chunks do not add up to it.
async fn gather(
    scan: &PartitionSearchState<'_>,
    position: Position,
    last: &StoredEntry,
    size: usize,
) -> Result<Option<Vec<u8>>, ApiError> {
    let mut whole = vec![0; size];
    let mut unfilled = &mut whole[..];
    let mut prepend = |part: &[u8]| {
        let start = unfilled.len().checked_sub(part.len())?;
        unfilled.split_off_mut(start..)?.copy_from_slice(part);
        Some(start)
    };
    let (mut left, mut index) = (prepend(&last.payload), last.metadata.chunk_id());
    let own = &last.metadata;
    for earlier in scan.positions_before(position).await?.take(DISTANCE_MAX) {
        if index == 0 || left.is_none() {
            break;
        }
        let entry = scan.read(earlier).await?.as_ref().map(StoredEntry::parse);
        if let Some(StoredEntry {
            metadata, payload, ..
        }) = entry
            && (&metadata.uuid, &metadata.producer_name) == (&own.uuid, &own.producer_name)
            && metadata.chunk_id == Some(index - 1)
        {
            (left, index) = (prepend(&payload), index - 1);
        }
    }
    Ok(((left, index) == (Some(0), 0)).then_some(whole))
}
