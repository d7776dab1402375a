//! Uploads the staged copy of a data directory into a new cluster, a shard at a time, and reads each one back.

use std::error::Error;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{Either, select};
use vela_base::invariant;
use vela_cluster::files::{Files, Lane, PART_BYTES, ShardDisk, packed};
use vela_cluster::format::{ClusterRecord, Manifest, StoredCheckpoint};
use vela_cluster::import::Import;
use vela_cluster::{found_or_read, test_store};
use vela_config::Settings;
use vela_log::sorted::{Disk, FileId};
use vela_log::wal::Recovery;
use vela_log::{ShardState, checkpoint, recover_shard};
use vela_s3::Objects;
use vela_store::reshard::Staged;

use crate::{Buckets, EtcdClient, founding};

type Failure = Box<dyn Error>;

/// Bytes of a segment.
const SEGMENT_BYTES: u64 = 4 << 20;
/// Bytes of blocks that are read before they are uploaded.
const BATCH_BYTES: usize = 32 << 20;
/// Bytes of the cache through which files are read back.
const CACHE_BYTES: usize = 64 << 20;

/// The cluster that a migration is to fill. It is made if it is new.
///
/// # Errors
/// etcd or a bucket cannot be used.
pub fn open_target(settings: &Settings) -> Result<ClusterRecord, Failure> {
    let open = async {
        let etcd = EtcdClient::new(settings).map_err(vela_objects::Error::Refused)?;
        let buckets = Buckets::open(settings)?;
        let mut founding = founding(settings, &buckets, Vec::new())?;
        founding.record.migrating = true;
        test_store(&buckets.journal, founding.record.id).await?;
        found_or_read(&etcd, &buckets.storage, &buckets.journal, &founding).await
    };
    Ok(vela_s3::run(open)?)
}

/// Fills the cluster with the staged shards and the metadata, which is in the order of its keys. Returns how many shards
/// this run has uploaded.
///
/// # Errors
/// Whatever has failed. Running it again continues after the last whole shard.
pub fn migrate(
    settings: &Settings,
    record: ClusterRecord,
    staged: &Staged,
    metadata: &[(String, Bytes)],
) -> Result<u32, Failure> {
    let fill = async {
        let (etcd, storage) = (EtcdClient::new(settings)?, vela_s3::connect(settings)?);
        let Some(import) = Import::begin(&etcd, &storage, staged.token.clone()).await? else {
            return Ok(0);
        };
        let (files, (_lane, end)) = (Files::new(storage.0, CACHE_BYTES), Lane::new());
        let upload = async {
            let mut uploaded = 0;
            for shard in (0..record.shards).filter(|shard| !import.done.contains(shard)) {
                tracing::info!(
                    shard,
                    of = record.shards,
                    "uploading a shard, and reading it back"
                );
                import
                    .add_shard(upload_shard(&files, staged, shard, record.shards).await?)
                    .await?;
                uploaded += 1;
            }
            Ok::<_, Failure>(uploaded)
        };
        // Serving runs what reads ahead, and ends only with the lane.
        let uploaded = match select(Box::pin(upload), Box::pin(Rc::clone(&files).serve(end))).await
        {
            Either::Left((outcome, _)) => outcome?,
            Either::Right(_) => return Err("the uploads have ended early".into()),
        };
        let stored = import.done.len() + uploaded as usize;
        if !invariant!(
            stored == record.shards as usize,
            "{record:?} would open with {stored}"
        ) {
            return Err("not every shard was uploaded".into());
        }
        import.finish(record.clone(), metadata).await?;
        Ok(uploaded)
    };
    vela_s3::run(async { Ok(fill.await) })?
}

async fn upload_shard(
    files: &Rc<Files<Objects>>,
    staged: &Staged,
    shard: u32,
    shards: u32,
) -> Result<Manifest, Failure> {
    let (dir, mut log) = staged.open(shard)?;
    let (state, last) = recover_shard(&mut log)?;
    let mut segments = Vec::new();
    let (mut first, mut batch, mut bytes) = (1, Vec::new(), 0);
    for block in log.blocks(1) {
        let block = block?;
        bytes += block.bytes().len();
        batch.push(packed(&block));
        if bytes >= BATCH_BYTES || block.seq() == last {
            segments.extend(
                files
                    .put_segments(shard, first, &std::mem::take(&mut batch), SEGMENT_BYTES)
                    .await?,
            );
            (first, bytes) = (block.seq() + 1, 0);
        }
    }
    let tables = state.tables.all().iter();
    let sizes = Arc::new(
        tables
            .clone()
            .flat_map(|table| ShardDisk::<Objects>::sizes_of(table))
            .collect(),
    );
    let disk = ShardDisk::new(
        Rc::clone(files),
        shard,
        Arc::new(segments.clone()),
        Arc::clone(&sizes),
    );
    for (file, size) in sizes.iter() {
        each_part(&dir, *file, *size, async |offset, part| {
            Ok(disk.append(*file, offset, part).await?)
        })
        .await?;
        disk.finish(*file).await?;
    }
    let data = encoded(&state, last).into();
    let manifest = Manifest {
        shard,
        // Names that the broker has generated for producers have its epochs in them.
        epoch: staged.epoch,
        last,
        checkpoint: Some(
            files
                .put_checkpoint(
                    shard,
                    (staged.epoch, 1),
                    StoredCheckpoint { segments, data },
                )
                .await?,
        ),
        segments: Vec::new(),
        ledger_mark: staged
            .ledger_floor
            .unsigned_abs()
            .div_ceil(shards.into())
            .to_string()
            .into(),
        last_table: tables.map(|table| table.id).max().unwrap_or(0),
    };

    let differs = |what: String| {
        Failure::from(format!(
            "the bucket does not have what was uploaded of shard {shard}: {what}"
        ))
    };
    if encoded(&files.recover(&manifest).await?.state, last) != encoded(&state, last) {
        return Err(differs("its topics".into()));
    }
    verify_blocks(&disk, &mut log)
        .await?
        .map_or(Ok(()), |seq| Err(differs(format!("block {seq}"))))?;
    for (file, size) in sizes.iter() {
        let compare =
            async |offset, part: &[u8]| match disk.read(*file, offset, part.len()).await? == part {
                true => Ok(()),
                false => Err(differs(file.to_string())),
            };
        each_part(&dir, *file, *size, compare).await?;
    }
    Ok(manifest)
}

fn encoded(state: &ShardState, last: u64) -> Vec<u8> {
    checkpoint::encode(last, state.next_topic, &state.tables, state.topics.values())
}

/// The first block that differs in the bucket.
async fn verify_blocks(
    disk: &ShardDisk<Objects>,
    log: &mut Recovery,
) -> Result<Option<u64>, Failure> {
    for block in log.blocks(1) {
        let block = block?;
        if packed(&disk.block(block.seq()).await?) != packed(&block) {
            return Ok(Some(block.seq()));
        }
    }
    Ok(None)
}

/// Calls `take` with the offset and the bytes of each part of a staged file.
async fn each_part(
    dir: &Path,
    file: FileId,
    size: u64,
    take: impl AsyncFn(u64, &[u8]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let path = dir.join(file.to_string());
    let fail = |error| format!("{}: {error}", path.display());
    let (mut source, mut part) = (File::open(&path).map_err(fail)?, Vec::new());
    for offset in (0..size).step_by(PART_BYTES as usize) {
        part.resize(PART_BYTES.min(size - offset) as usize, 0);
        source.read_exact(&mut part).map_err(fail)?;
        take(offset, &part).await?;
    }
    Ok(())
}
