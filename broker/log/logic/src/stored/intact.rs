//! Reads a stored shard for a copy, to which any damage is an error.

use bytes::Bytes;

use super::{Scan, StoredShard};
use crate::block::Block;
use crate::recover::replay;
use crate::sorted::{Disk, FileId};
use crate::wal::WalError;
use crate::{RecoverError, ShardState};

fn corrupt(name: String, offset: u64, seq: u64, what: &str) -> WalError {
    WalError::Corrupt {
        file: name.into(),
        offset,
        seq,
        what: what.into(),
    }
}

/// The state as of the shard's last block, with all topics loaded and no catalog, and the number of that block.
///
/// # Errors
/// If anything that a start would replay is damaged, is missing or cannot be read.
pub async fn recover(stored: &impl StoredShard) -> Result<(ShardState, u64), RecoverError> {
    let (state, last, _) = recover_counting(stored).await?;
    Ok((state, last))
}

/// [`recover`], and the number of topics that were in catalogs.
///
/// # Errors
/// As that.
pub async fn recover_counting(
    stored: &impl StoredShard,
) -> Result<(ShardState, u64, usize), RecoverError> {
    let (inventory, mut blocks) = (stored.inventory(), Blocks::new(stored));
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
    if let Some(lost) = state.load_all(&Intact(stored)).await?.first() {
        let what = "the states of idle topics are damaged or missing";
        return Err(corrupt(stored.name(lost.file), 0, 0, what).into());
    }
    Ok((state, last, count))
}

/// The blocks of a shard by their numbers. Reading them in ascending order is cheapest.
pub struct Blocks<'a, S> {
    stored: &'a S,
    /// The scan of the segment that was read last.
    scan: Option<Scan<'a, S>>,
}

impl<'a, S: StoredShard> Blocks<'a, S> {
    /// A reader that has read nothing yet.
    pub fn new(stored: &'a S) -> Self {
        Self { stored, scan: None }
    }

    /// A verified block.
    ///
    /// # Errors
    /// `Corrupt` if it is damaged, or if no segment has it; those of the reads.
    pub async fn get(&mut self, seq: u64) -> Result<Block, WalError> {
        let block = self.first_from(seq).await?.filter(|it| it.seq() == seq);
        let name = &self.stored.inventory().name;
        block.ok_or_else(|| corrupt(name.clone(), 0, seq, "no segment has the block"))
    }

    /// The first block whose number is at least `seq`; `None` at the end of the log.
    ///
    /// # Errors
    /// `Corrupt` if it is damaged; those of the reads.
    pub async fn first_from(&mut self, seq: u64) -> Result<Option<Block>, WalError> {
        let (stored, spans) = (self.stored, &self.stored.inventory().spans);
        for span in spans
            .iter()
            .skip(spans.partition_point(|it| it.last_seq < seq))
        {
            self.scan.take_if(|scan| !scan.skip_to(span, seq));
            let scan = self
                .scan
                .get_or_insert_with(|| Scan::new(stored, *span, seq));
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

/// The files of a stored shard as a [`Disk`] that takes no writes.
pub struct Intact<'a, S>(pub &'a S);

impl<S: StoredShard> Disk for Intact<'_, S> {
    fn shard(&self) -> u32 {
        self.0.inventory().shard
    }

    async fn read(&self, file: FileId, offset: u64, len: usize) -> Result<Bytes, WalError> {
        let read = self.0.read(file, offset, len).await?;
        (read.damage).map_or(Ok(read.bytes), |what| Err(self.damage(file, offset, &what)))
    }

    async fn append(&self, _: FileId, _: u64, _: &[u8]) -> Result<(), WalError> {
        Err(WalError::Closed)
    }

    async fn finish(&self, _: FileId) -> Result<(), WalError> {
        Err(WalError::Closed)
    }

    fn damage(&self, file: FileId, offset: u64, what: &str) -> WalError {
        corrupt(self.0.name(file), offset, 0, what)
    }
}
