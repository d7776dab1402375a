//! Recovers a shard's state from its newest checkpoint and the records of the blocks after it.

use super::record::{LogRecord, RecordDecodeError, TopicId, entry_of};
use super::{LogInconsistencyError, Position, ShardState, checkpoint};
use crate::REMEDY;
use crate::block::Block;
use crate::block::salvage::{RecordIntegrityStatus, SalvagedRecord};
use crate::idle::{IdleTopics, RecoveryMemoryLimits};
use crate::recent_sends::RecentSends;
use crate::stored::ScannedWalBlocks;
use crate::wal::{WalError, WalRecoveryData};

/// During recovery, a shard's [`RecentSends`] get twice the memory of its decoded topics, after that
/// is brought into this range of bytes. They keep less than two thirds of it.
const SENDS_BYTES: (usize, usize) = (16 << 10, 16 << 20);

/// An error that prevents recovering a shard's state. The broker must not open the shard.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ShardRecoveryError {
    /// The checkpoint cannot be read.
    #[error("the log's checkpoint is damaged: {0}. {REMEDY}")]
    Checkpoint(RecordDecodeError),
    /// The log cannot be read.
    #[error(transparent)]
    Log(#[from] WalError),
    /// Blocks that recovery needs are missing.
    #[error("the log continues with block {found} where block {expected} should be. {REMEDY}")]
    Gap {
        /// The expected block number.
        expected: u64,
        /// The block number that was found.
        found: u64,
    },
    /// A record is intact but contradicts the state before it.
    #[error("block {seq} of the log, byte {offset}: {damage}. {REMEDY}")]
    Damage {
        /// The number of the block that contains the record.
        seq: u64,
        /// Byte offset of the record in the block.
        offset: u32,
        /// The way in which the record contradicts the state.
        damage: LogInconsistencyError,
    },
}

/// Recovers a shard's state, and returns it with the number of the last block.
///
/// Replays the blocks after `checkpoint`, or all blocks from number 1 if there is no checkpoint.
/// Blocks that the checkpoint covers are skipped; no later block may be missing.
///
/// # Errors
/// Returns [`ShardRecoveryError`] if the checkpoint, a block or a record is damaged, or a block is
/// missing.
pub fn recover(
    checkpoint: Option<&[u8]>,
    blocks: impl IntoIterator<Item = Result<Block, WalError>>,
) -> Result<(ShardState, u64), ShardRecoveryError> {
    recover_packing(checkpoint, blocks, RecoveryMemoryLimits::NONE)
}

/// Like [`recover`], but packs (compactly encodes) topics to stay within the memory limits in
/// `packing`, as the broker does at startup. Later calls of [`replay`] keep packing until
/// [`ShardState::read_directories`].
///
/// # Errors
/// Same as [`recover`].
pub fn recover_packing(
    checkpoint: Option<&[u8]>,
    blocks: impl IntoIterator<Item = Result<Block, WalError>>,
    packing: RecoveryMemoryLimits,
) -> Result<(ShardState, u64), ShardRecoveryError> {
    let empty = ShardState {
        idle: IdleTopics::for_start(packing),
        sends: RecentSends::new(2 * packing.keep.clamp(SENDS_BYTES.0, SENDS_BYTES.1)),
        ..ShardState::default()
    };
    let (mut last_seq, mut state) = match checkpoint {
        Some(bytes) => checkpoint::decode_into(bytes, empty, ShardState::add)
            .map_err(ShardRecoveryError::Checkpoint)?,
        None => (0, empty),
    };
    for block in blocks {
        replay(&mut state, &mut last_seq, &block?)?;
    }
    Ok((state, last_seq))
}

/// Applies the next block to `state`, which reflects all blocks up to `last_seq`. An earlier block
/// is skipped.
///
/// # Errors
/// Same as [`recover`].
pub fn replay(
    state: &mut ShardState,
    last_seq: &mut u64,
    block: &Block,
) -> Result<(), ShardRecoveryError> {
    let seq = block.seq();
    if seq <= *last_seq {
        return Ok(());
    }
    if seq - 1 != *last_seq {
        return Err(ShardRecoveryError::Gap {
            expected: *last_seq + 1,
            found: seq,
        });
    }
    for (offset, body) in block.records() {
        let body = block.bytes().get(body).unwrap_or_default();
        LogRecord::decode(body)
            .map_err(LogInconsistencyError::Malformed)
            .inspect(|record| note_send(state, record))
            .and_then(|record| state.apply(record, seq, offset))
            .map_err(|damage| ShardRecoveryError::Damage {
                seq,
                offset,
                damage,
            })?;
    }
    *last_seq = seq;
    Ok(())
}

fn note_send(state: &mut ShardState, record: &LogRecord<'_>) {
    if let LogRecord::Entry { ledger, entry, .. } | LogRecord::Sequenced { ledger, entry, .. } =
        *record
    {
        let at = Position::new(ledger, entry);
        state.sends.replay(record.topic(), at, record.payload());
    } else if let LogRecord::TopicDeleted { topic } = *record {
        state.sends.forget_topic(topic);
    }
}

/// Like [`replay`], for a block in which only the data of entries is damaged. Returns those
/// entries, which keep their positions but are unreadable. Returns `None` if anything else may be
/// damaged, in which case `state` must be discarded.
pub fn replay_damaged(
    state: &mut ShardState,
    last_seq: &mut u64,
    block: &ScannedWalBlocks,
) -> Option<Vec<(TopicId, Position)>> {
    let (seq, mut damaged) = (*last_seq + 1, Vec::new());
    // Require the header's record count, which proves that no damaged bytes hide a record.
    if block.seqs != (seq..=seq) || block.has_gap || block.pieces.len() != block.records as usize {
        return None;
    }
    for piece in &block.pieces {
        match piece.condition {
            RecordIntegrityStatus::Intact => state
                .apply(LogRecord::decode(&piece.body).ok()?, seq, piece.offset)
                .ok()?,
            RecordIntegrityStatus::Corrected | RecordIntegrityStatus::Damaged => {
                damaged.push(keep_position(state, piece, seq)?)
            }
        }
    }
    *last_seq = seq;
    Some(damaged)
}

/// Applies a damaged entry record if its header names exactly the next entry of a topic. The
/// record's sequence id is ignored, because a corrupted, too high value would make later messages
/// look like duplicates.
fn keep_position(
    state: &mut ShardState,
    piece: &SalvagedRecord,
    seq: u64,
) -> Option<(TopicId, Position)> {
    let (topic, at) = entry_of(&piece.body)?;
    let known = state
        .topic_mut(topic)
        .filter(|it| it.ledgers.next_position() == Some(at))?;
    let record = LogRecord::decode(&piece.body).ok()?;
    let zeros = vec![0; record.payload().len()];
    let data = match (known.next_index, piece.condition) {
        (_, RecordIntegrityStatus::Corrected) => record.payload(),
        (0, _) => &zeros,
        // The damaged data holds the message index (broker entry metadata) from which the next
        // message continues, so it cannot be replaced with zeros.
        _ => return None,
    };
    let (ledger, entry) = (at.ledger, at.entry);
    state
        .apply(
            LogRecord::Entry {
                topic,
                ledger,
                entry,
                data,
            },
            seq,
            piece.offset,
        )
        .ok()?;
    Some((topic, at))
}

/// Runs [`recover`] on the checkpoint and blocks of a newly opened log. Blocks on disk reads.
///
/// # Errors
/// Same as [`recover`].
pub fn recover_shard(
    recovery: &mut WalRecoveryData,
) -> Result<(ShardState, u64), ShardRecoveryError> {
    recover_shard_packing(recovery, RecoveryMemoryLimits::NONE)
}

/// Runs [`recover_packing`] on the checkpoint and blocks of a newly opened log. Blocks on disk
/// reads.
///
/// # Errors
/// Same as [`recover`].
pub fn recover_shard_packing(
    recovery: &mut WalRecoveryData,
    packing: RecoveryMemoryLimits,
) -> Result<(ShardState, u64), ShardRecoveryError> {
    let checkpoint = recovery.checkpoint.clone();
    let from = checkpoint
        .as_ref()
        .map_or(1, |checkpoint| checkpoint.upto.saturating_add(1));
    let (state, last_seq) = recover_packing(
        checkpoint.as_ref().map(|c| c.data.as_ref()),
        recovery.blocks(from),
        packing,
    )?;
    if last_seq < recovery.last_seq {
        return Err(ShardRecoveryError::Gap {
            expected: last_seq + 1,
            found: recovery.last_seq,
        });
    }
    Ok((state, last_seq))
}

#[cfg(test)]
mod tests;
