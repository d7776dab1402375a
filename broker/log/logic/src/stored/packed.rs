//! Finds the next block in a log segment with unpadded (packed) blocks, after a block header was
//! lost.
//!
//! A block may begin at any byte, and a message may look like a block. The random number (nonce) in
//! real block headers distinguishes them, because it is never revealed to clients. Such a segment
//! has no file header that holds the nonce, so it is taken from the blocks around the damage.

use super::{ReadOnlyShardStorage, SegmentBlockRange, header_in};
use crate::block::{BlockHeader, HEADER_LEN};
use crate::wal::WalError;

/// Number of bytes searched at a time.
const WINDOW_BYTES: usize = 256 << 10;

/// Returns the size of a block without padding, in bytes.
pub(super) fn len(header: &BlockHeader) -> usize {
    HEADER_LEN + header.payload_len as usize
}

/// Returns the header of block `seq` if it is at `offset`, and whether one of its bytes had to be
/// corrected.
pub(super) async fn header_at(
    stored: &impl ReadOnlyShardStorage,
    span: &SegmentBlockRange,
    (seq, offset): (u64, u64),
) -> Result<Option<(BlockHeader, bool)>, WalError> {
    let found = header_in(&stored.read(span.file(), offset, HEADER_LEN).await?.bytes);
    Ok(found.filter(|(it, _)| (it.shard, it.seq) == (stored.inventory().shard, seq)))
}

/// Returns the log epoch and the random number (nonce) from the first block header in each of the
/// segments before and after `span`.
pub(super) async fn neighbours(
    stored: &impl ReadOnlyShardStorage,
    span: &SegmentBlockRange,
) -> Result<Vec<(u64, u64)>, WalError> {
    let (spans, mut nonces) = (&stored.inventory().spans, Vec::new());
    let before = spans.iter().rfind(|it| it.id < span.id);
    for other in before
        .into_iter()
        .chain(spans.iter().find(|it| it.id > span.id))
    {
        let found = header_at(stored, other, (other.first_seq, 0)).await?;
        nonces.extend(found.map(|(it, _)| (it.epoch, it.nonce)));
    }
    Ok(nonces)
}

/// Searches for the first block header after that of block `seq`, which should be at `offset`. A
/// header whose log epoch and random number (nonce) are not among the `known` pairs is accepted
/// only if the blocks from there on fill the rest of the segment exactly.
pub(super) async fn search(
    stored: &impl ReadOnlyShardStorage,
    span: &SegmentBlockRange,
    (seq, offset): (u64, u64),
    known: &[(u64, u64)],
) -> Result<Option<(u64, BlockHeader)>, WalError> {
    let inventory = stored.inventory();
    for start in (offset + HEADER_LEN as u64..span.bytes).step_by(WINDOW_BYTES) {
        let window = stored
            .read(span.file(), start, WINDOW_BYTES + HEADER_LEN - 1)
            .await?;
        for (at, raw) in (start..).zip(window.bytes.windows(HEADER_LEN)) {
            if raw.first() != Some(&0)
                && let Ok(header) = BlockHeader::decode(raw)
                && header.shard == inventory.shard
                && (seq + 1..=span.last_seq).contains(&header.seq)
            {
                let is_block = match known.iter().find(|(epoch, _)| *epoch == header.epoch) {
                    Some((_, nonce)) => *nonce == header.nonce,
                    None => {
                        header.epoch <= inventory.epoch
                            && fills(stored, span, (header.seq, at)).await?
                    }
                };
                if is_block {
                    return Ok(Some((at, header)));
                }
            }
        }
    }
    Ok(None)
}

async fn fills(
    stored: &impl ReadOnlyShardStorage,
    span: &SegmentBlockRange,
    mut next: (u64, u64),
) -> Result<bool, WalError> {
    while let Some((header, _)) = header_at(stored, span, next).await? {
        next = (next.0 + 1, next.1 + len(&header) as u64);
    }
    Ok(next == (span.last_seq + 1, span.bytes))
}
