//! A conformance check for the contract of [`ReadOnlyShardStorage`], used by the tests of each
//! implementation.

use vela_log::ShardRecoveryError;
use vela_log::repair::{ShardRepairContext, check};
use vela_log::sorted::ShardFileId;
use vela_log::stored::{ReadOnlyShardStorage, VerifiedBlockReader, recover};
use vela_log::wal::WalError;

/// Checks a small, undamaged shard against the `ReadOnlyShardStorage` contract, and returns a description of
/// each violation.
///
/// # Errors
/// Fails if the shard cannot be read.
pub async fn violations(
    stored: &impl ReadOnlyShardStorage,
) -> Result<Vec<String>, ShardRecoveryError> {
    let ((state, last), inventory) = (recover(stored).await?, stored.inventory());
    let (spans, listed) = (&inventory.spans, stored.table_files().await?);
    let mut broken = Vec::new();
    let mut blocks = VerifiedBlockReader::new(stored);
    for span in spans.iter().rev() {
        for seq in span.seqs().chain([span.first_seq]) {
            blocks.get(seq).await?;
        }
    }
    for file in state.tables.files().chain(spans.iter().map(|it| it.file())) {
        let is_listed = file.as_segment().is_some() || listed.contains(&file);
        if !is_listed || !reads_right(stored, file).await? {
            broken.push(format!(
                "{} is listed and reads as a file",
                stored.name(file)
            ));
        }
    }
    for file in [ShardFileId::segment(1 << 62), ShardFileId::index(1 << 42)] {
        let read = stored.read(file, 0, 1).await?;
        if stored.size(file).await?.is_some() || !read.bytes.is_empty() || read.damage.is_none() {
            broken.push(format!("the missing {file} is empty and damaged"));
        }
    }
    let cx = ShardRepairContext {
        now_ms: 0,
        memory: 0,
        shard_of: &|_| inventory.shard,
        progress: &|_, _, _| {},
    };
    let checked = check(stored, &cx).await;
    let checked = checked.map_err(|error| WalError::Unavailable(error.to_string()))?;
    let mut topics = Vec::new();
    let read = checked.read_topics(stored, |it| topics.push(it)).await;
    topics.sort_by_key(|it| it.id);
    let promises = [
        (
            spans.is_sorted_by(|a, b| a.id < b.id && a.last_seq < b.first_seq),
            "the segments are in order",
        ),
        (
            listed.is_sorted_by(|a, b| a < b),
            "the table files are in order",
        ),
        (inventory.proven == last, "the last block is proven"),
        (checked.report.is_sound(), "a check finds nothing"),
        (
            read.is_ok() && topics.iter().eq(state.topics.values()),
            "a check and a recovery agree",
        ),
    ];
    broken.extend(promises.iter().filter(|it| !it.0).map(|it| it.1.to_owned()));
    Ok(broken)
}

/// Returns whether reads within a file, across its end and past its end are consistent with its
/// size and with each other.
async fn reads_right(
    stored: &impl ReadOnlyShardStorage,
    file: ShardFileId,
) -> Result<bool, WalError> {
    let size = stored.size(file).await?.unwrap_or(0) as usize;
    let whole = stored.read(file, 0, size + 1).await?.bytes;
    if size == 0 || whole.len() != size {
        return Ok(false);
    }
    for (at, len) in [
        (0, 0),
        (size / 3, size / 2),
        (size - 1, 9),
        (size, 1),
        (2 * size, 1),
    ] {
        let read = stored.read(file, at as u64, len).await?;
        if read.damage.is_some() || read.bytes != whole.slice(at.min(size)..size.min(at + len)) {
            return Ok(false);
        }
    }
    Ok(stored.verify(file).await?.is_empty())
}
