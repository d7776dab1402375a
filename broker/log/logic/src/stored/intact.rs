//! Strict readers of a stored shard, used for copying it. They treat any damage as an error.

use bytes::Bytes;

use super::{ReadOnlyShardStorage, SegmentScanner};
use crate::block::Block;
use crate::recover::replay;
use crate::sorted::{ShardFileId, ShardFileSystem};
use crate::wal::WalError;
use crate::{ShardRecoveryError, ShardState};

fn corrupt(name: String, offset: u64, seq: u64, what: &str) -> WalError {
    WalError::Corrupt {
        file: name.into(),
        offset,
        seq,
        what: what.into(),
    }
}

/// Recovers a shard's state with all topics loaded, including the idle ones stored in catalog
/// files, and returns it with the number of the last block.
///
/// # Errors
/// Fails if any data that a broker start would replay is damaged, missing or unreadable.
pub async fn recover(
    stored: &impl ReadOnlyShardStorage,
) -> Result<(ShardState, u64), ShardRecoveryError> {
    let (state, last, _) = recover_counting(stored).await?;
    Ok((state, last))
}

/// Like [`recover`], but also returns the number of idle topics whose state was stored in catalog
/// files.
///
/// # Errors
/// Same as `recover`.
pub async fn recover_counting(
    stored: &impl ReadOnlyShardStorage,
) -> Result<(ShardState, u64, usize), ShardRecoveryError> {
    let (inventory, mut blocks) = (stored.inventory(), VerifiedBlockReader::new(stored));
    let checkpoint = stored.checkpoint().await?;
    let (mut state, mut last) = crate::recover(checkpoint.as_ref().map(|it| &*it.data), [])?;
    drop(checkpoint);
    while let Some(block) = blocks.first_from(last + 1).await? {
        replay(&mut state, &mut last, &block)?;
    }
    if last < inventory.proven || inventory.end_lost {
        let what = "the end of the log is missing";
        return Err(corrupt(inventory.name.clone(), 0, last + 1, what).into());
    }
    stored.learn_sizes(&state.tables);
    let count = state.tables.stored();
    if let Some(lost) = state
        .load_all(&StrictReadOnlyFileSystem(stored))
        .await?
        .first()
    {
        let what = "the states of idle topics are damaged or missing";
        return Err(corrupt(stored.name(lost.file), 0, 0, what).into());
    }
    Ok((state, last, count))
}

/// Reads the verified blocks of a stored shard by block number. Reading in ascending order is
/// cheapest.
pub struct VerifiedBlockReader<'a, S> {
    stored: &'a S,
    /// The scan of the most recently read segment.
    scan: Option<SegmentScanner<'a, S>>,
}

impl<'a, S: ReadOnlyShardStorage> VerifiedBlockReader<'a, S> {
    /// Creates a block reader for `stored`.
    pub fn new(stored: &'a S) -> Self {
        Self { stored, scan: None }
    }

    /// Reads and verifies block `seq`.
    ///
    /// # Errors
    /// Returns `Corrupt` if the block is damaged or no segment contains it, or any read error.
    pub async fn get(&mut self, seq: u64) -> Result<Block, WalError> {
        let block = self.first_from(seq).await?.filter(|it| it.seq() == seq);
        let name = &self.stored.inventory().name;
        block.ok_or_else(|| corrupt(name.clone(), 0, seq, "no segment has the block"))
    }

    /// Reads the first block whose number is at least `seq`. Returns `None` at the end of the log.
    ///
    /// # Errors
    /// Returns `Corrupt` if that block is damaged, or any read error.
    pub async fn first_from(&mut self, seq: u64) -> Result<Option<Block>, WalError> {
        let (stored, spans) = (self.stored, &self.stored.inventory().spans);
        for span in spans
            .iter()
            .skip(spans.partition_point(|it| it.last_seq < seq))
        {
            self.scan.take_if(|scan| !scan.skip_to(span, seq));
            let scan = self
                .scan
                .get_or_insert_with(|| SegmentScanner::new(stored, *span, seq));
            if let Some(found) = scan.next().await? {
                let seq = seq.max(*found.seqs.start());
                let damaged =
                    |what: String| corrupt(stored.name(span.file()), found.offset, seq, &what);
                return found.block.map(Some).map_err(damaged);
            }
        }
        Ok(None)
    }
}

/// Adapts a stored shard into a read-only [`ShardFileSystem`] that reports any damage as an error.
pub struct StrictReadOnlyFileSystem<'a, S>(pub &'a S);

impl<S: ReadOnlyShardStorage> ShardFileSystem for StrictReadOnlyFileSystem<'_, S> {
    fn shard(&self) -> u32 {
        self.0.inventory().shard
    }

    async fn read(&self, file: ShardFileId, offset: u64, len: usize) -> Result<Bytes, WalError> {
        let read = self.0.read(file, offset, len).await?;
        (read.damage).map_or(Ok(read.bytes), |what| Err(self.damage(file, offset, &what)))
    }

    async fn append(&self, _: ShardFileId, _: u64, _: &[u8]) -> Result<(), WalError> {
        Err(WalError::Closed)
    }

    async fn finish(&self, _: ShardFileId) -> Result<(), WalError> {
        Err(WalError::Closed)
    }

    fn damage(&self, file: ShardFileId, offset: u64, what: &str) -> WalError {
        corrupt(self.0.name(file), offset, 0, what)
    }
}
