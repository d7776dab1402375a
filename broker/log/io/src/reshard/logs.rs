//! Writes the new shards of a resharding copy into a local directory. Every call blocks on disk IO.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::copy::entries;
use super::plan::{CopyProgressCallback, CopyTargetShard, ReshardPlan, ShardFileWriteParams};
use super::{ReshardError, ReshardSummary};
use crate::file::{
    BlockingIoBackend, FileWal, FileWalOptions, SortedTableWorkerCaches, SyncMode, in_file,
    random_nonce, shard_dir, table_files,
};
use vela_log::block::Block;
use vela_log::sorted::{NewSortedTableParams, ShardFileSystem, SortedTableList};
use vela_log::stored::ReadOnlyShardStorage;
use vela_log::wal::{Checkpoint, Wal, WalError, WalEvent, WalRecoveryData};
use vela_log::{Format, Position, TopicId, checkpoint};

/// Writes the new shards of `plan` into `dir`, or resumes doing so. The two log epoch numbers in
/// `epochs` must be increasing, and higher than those of earlier attempts.
///
/// # Errors
/// See [`ReshardError`].
pub async fn write_shards(
    plan: ReshardPlan<impl ReadOnlyShardStorage>,
    dir: &Path,
    format: Format,
    epochs: [u64; 2],
    options: &FileWalOptions,
    progress: CopyProgressCallback<'_>,
) -> Result<ReshardSummary, ReshardError> {
    let [writing, checking] = epochs.map(|epoch| ReshardLogOpener::new(dir, epoch, options));
    let open = |shard| {
        let (log, mut recovery) = writing.open(shard)?;
        let layout = ShardFileWriteParams {
            epoch: log.0.epoch(),
            nonce: log.0.nonce(),
            next_seq: log.0.next_seq(),
            block_len_max: log.0.block_len_max(),
            last_entry: last_entry(&mut recovery)?,
            table: NewSortedTableParams {
                table: 1,
                salt: random_nonce() as u32,
                file_bytes: options.segment_bytes as u64,
            },
        };
        Ok(Some(LocalCopyTargetShard {
            shard,
            layout,
            format,
            log: Some(log),
            checking: &checking,
            earlier: None,
            worker: SortedTableWorkerCaches::new(BlockingIoBackend),
        }))
    };
    plan.copy(open, progress).await
}

fn last_entry(log: &mut WalRecoveryData) -> Result<Option<(TopicId, Position)>, WalError> {
    for seq in (log.first_seq..=log.last_seq).rev() {
        let block = log.blocks(seq).next().ok_or(WalError::Absent)??;
        if let Some(entry) = entries(&block).last() {
            return Ok(Some((entry.topic, entry.at)));
        }
    }
    Ok(None)
}

/// A new shard that is being written into a local folder.
struct LocalCopyTargetShard<'a> {
    shard: u32,
    layout: ShardFileWriteParams,
    format: Format,
    /// The shard's open log, or `None` while it is being reopened.
    log: Option<BlockingFileWal>,
    checking: &'a ReshardLogOpener<'a>,
    /// The checkpoint written by an earlier, interrupted attempt.
    earlier: Option<Checkpoint>,
    worker: SortedTableWorkerCaches<BlockingIoBackend>,
}

impl CopyTargetShard for LocalCopyTargetShard<'_> {
    fn layout(&self) -> ShardFileWriteParams {
        self.layout
    }

    fn format(&self) -> Format {
        self.format
    }

    async fn append(&mut self, block: Block) -> Result<u64, ReshardError> {
        let (log, seq) = (self.log.as_mut().ok_or(WalError::Closed)?, block.seq());
        log.0.submit(block)?;
        log.wait_for_blocks_before(seq)?;
        Ok(log.0.committed())
    }

    async fn end_log(&mut self, mut take: impl FnMut(&Block)) -> Result<(), ReshardError> {
        if let Some(mut log) = self.log.take() {
            log.wait_for_blocks_before(log.0.next_seq())?;
        }
        let (log, mut recovery) = self.checking.open(self.shard)?;
        (self.log, self.earlier) = (Some(log), recovery.checkpoint.take());
        for block in recovery.blocks(1) {
            take(&block?);
        }
        Ok(())
    }

    fn earlier_tables(&mut self) -> Result<Option<SortedTableList>, ReshardError> {
        if let Some(Ok((_, state))) = self.earlier.take().map(|it| checkpoint::decode(&it.data)) {
            return Ok(Some(state.tables));
        }
        let dir = shard_dir(self.checking.dir, self.shard);
        for file in table_files(&dir).map_err(in_file(&dir))? {
            let path = dir.join(file.to_string());
            fs::remove_file(&path).map_err(in_file(&path))?;
        }
        Ok(None)
    }

    fn disk(&self, _: &SortedTableList) -> impl ShardFileSystem {
        self.worker
            .offline(&shard_dir(self.checking.dir, self.shard), self.shard)
    }

    async fn commit(self, Checkpoint { upto, data }: Checkpoint) -> Result<(), ReshardError> {
        let mut log = self.log.ok_or(WalError::Closed)?;
        // A shard without topics has no block.
        if upto == 0 {
            return Ok(());
        }
        // Write the checkpoint twice. Recovery falls back to the older copy if the newer is
        // damaged, and this log is unusable without a checkpoint.
        for token in 0..2 {
            log.0.put_checkpoint(token, upto, data.clone())?;
            while !log.wait()? {}
        }
        Ok(())
    }
}

/// Opens the shards' logs in one directory for resharding. An event from any of them unparks the
/// thread that created the opener.
pub(super) struct ReshardLogOpener<'a> {
    dir: &'a Path,
    epoch: u64,
    options: FileWalOptions,
}

impl<'a> ReshardLogOpener<'a> {
    pub(super) fn new(dir: &'a Path, epoch: u64, options: &FileWalOptions) -> Self {
        let thread = std::thread::current();
        let options = FileWalOptions {
            // Always sync, regardless of the broker's setting, because the old logs are deleted
            // afterwards.
            sync: SyncMode::Always,
            // No limit: the copier bounds its own writes, and a single block may be as large as a
            // segment.
            uncommitted_bytes_max: usize::MAX,
            // Wait practically forever on close, because no job may still be running when the log's
            // directory is renamed.
            close_wait: Duration::from_secs(3600),
            wake: Some(Arc::new(move || thread.unpark())),
            ..options.clone()
        };
        Self {
            dir,
            epoch,
            options,
        }
    }

    pub(super) fn open(&self, shard: u32) -> Result<(BlockingFileWal, WalRecoveryData), WalError> {
        let (wal, recovery) = FileWal::open(self.dir, shard, self.epoch, self.options.clone())?;
        Ok((BlockingFileWal(wal), recovery))
    }
}

pub(super) struct BlockingFileWal(FileWal);

impl BlockingFileWal {
    fn wait_for_blocks_before(&mut self, seq: u64) -> Result<(), ReshardError> {
        while self.0.committed() + 1 < seq {
            self.wait()?;
        }
        Ok(())
    }

    /// Blocks until the log reports events. Returns true if a checkpoint was stored.
    fn wait(&mut self) -> Result<bool, ReshardError> {
        let (mut events, mut stored) = (Vec::new(), false);
        self.0.poll(&mut events);
        while events.is_empty() {
            std::thread::park_timeout(Duration::from_secs(1));
            self.0.poll(&mut events);
        }
        for event in events {
            match event {
                WalEvent::Failed { error }
                | WalEvent::Checkpoint {
                    result: Err(error), ..
                } => {
                    return Err(match error {
                        WalError::Full(what) => ReshardError::Full(what),
                        error => error.into(),
                    });
                }
                WalEvent::Checkpoint { .. } => stored = true,
                _ => {}
            }
        }
        Ok(stored)
    }
}

impl Drop for BlockingFileWal {
    /// Abandons the log instead of waiting for its writes, which after an error may wait forever
    /// for disk space.
    fn drop(&mut self) {
        self.0.abandon();
    }
}
