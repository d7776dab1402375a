//! Opens a shard's directory at startup: lists its files, finds the end of the log, and records
//! that end permanently.

use std::fs;
use std::io;
use std::ops::Deref;
use std::path::{Path, PathBuf};

use super::super::regular;
use super::end::find_end;
use super::errors::{is_full, wal_error};
use super::manifest::{LogEpochEndRecord, LogManifest};
use super::removal::REMOVING_SUFFIX;
use super::segment::{SegmentHeader, numbered, segment_path, sync_dir};
use super::{closing, stub};
use vela_log::sorted::ShardFileId;
use vela_log::wal::{TruncatedLogTailInfo, WalError};

/// A log segment that was found when the log was opened, and is not recorded as deleted.
#[derive(Debug, Clone)]
pub(super) struct RecoveredWalSegment {
    pub(super) header: SegmentHeader,
    pub(super) last_seq: u64,
    /// Size of the segment file, in bytes.
    pub(super) len: u64,
    /// Whether the segment is offloaded, leaving only a placeholder file (stub) on disk. A
    /// checkpoint covers its blocks, and they are never read by block number.
    pub(super) is_offloaded: bool,
}

impl Deref for RecoveredWalSegment {
    type Target = SegmentHeader;

    fn deref(&self) -> &SegmentHeader {
        &self.header
    }
}

/// The state of a shard's directory after recovery has permanently cut off any incomplete final
/// write.
#[derive(Debug)]
pub(super) struct RecoveredLogDir {
    pub(super) manifest: LogManifest,
    pub(super) live: Vec<RecoveredWalSegment>,
    /// Spare files that can be reused as segments.
    pub(super) spares: Vec<PathBuf>,
    pub(super) next_id: u64,
    pub(super) last_seq: u64,
    pub(super) torn: Option<TruncatedLogTailInfo>,
}

/// The part of the log that the newest checkpoint covers. A checkpoint covers only synced blocks.
#[derive(Debug, Clone, Copy)]
pub(super) struct CheckpointedLogRange<'a> {
    /// Path of the checkpoint file.
    pub(super) by: &'a Path,
    /// The last block that the checkpoint covers.
    pub(super) upto: u64,
}

/// Returns the path of the spare segment file with number `id`.
pub(super) fn spare_path(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("{id:08}.spare"))
}

/// Returns the path of the reserve file, which holds disk space for writing checkpoints and the
/// manifest on a full disk.
pub(super) fn reserve_path(dir: &Path) -> PathBuf {
    dir.join("reserve")
}

/// Opens and recovers a shard's directory in `epoch`. `spare_len` is the current segment size;
/// spare files of any other size are removed.
pub(super) fn open(
    dir: &Path,
    shard: u32,
    epoch: u64,
    spare_len: u64,
    spares_max: usize,
    covered: Option<CheckpointedLogRange<'_>>,
) -> Result<RecoveredLogDir, WalError> {
    let fail = |e: io::Error| wal_error("opening", dir, &e);
    fs::create_dir_all(dir).map_err(fail)?;
    if let Some(parent) = dir.parent().filter(|p| !p.as_os_str().is_empty()) {
        sync_dir(parent).map_err(fail)?;
    }
    let (ids, mut spares) = list(dir)?;
    let mut manifest = match LogManifest::load(dir)? {
        Some(manifest) if manifest.shard == shard => manifest,
        Some(manifest) => {
            let what = format!(
                "it belongs to shard {}, not to shard {shard}",
                manifest.shard
            );
            return Err(corrupt(&LogManifest::path(dir), 0, 0, what));
        }
        None if ids.is_empty() && covered.is_none() => LogManifest::new(shard),
        None => {
            return Err(corrupt(
                &LogManifest::path(dir),
                0,
                0,
                "the shard has segments or checkpoints but no manifest".into(),
            ));
        }
    };
    if epoch <= manifest.epoch {
        return Err(WalError::Fenced);
    }
    let (mut live, mut unused) = classify(dir, &ids, &manifest)?;
    check_complete(dir, &live, &manifest)?;
    let tail_epoch = manifest.epoch;
    let mut torn = None;
    if manifest.seal_of(tail_epoch).is_none() {
        let from = live
            .iter()
            .position(|s| s.epoch == tail_epoch)
            .unwrap_or(live.len());
        let end = find_end(
            dir,
            live.get(from..).unwrap_or_default(),
            &manifest,
            spare_len,
            covered,
        )?;
        torn = end.torn;
        live.iter()
            .skip(from)
            .filter(|s| !s.is_offloaded)
            .try_for_each(|s| sync_file(&segment_path(dir, s.id)))
            .map_err(fail)?;
        manifest.seal(LogEpochEndRecord {
            epoch: tail_epoch,
            last_seq: end.last_seq,
            cut: end.cut,
        });
    } else if let Some(lost) = closing::check(dir, &live, &manifest, covered)? {
        manifest.end_before(lost.seq);
        torn = Some(lost);
    }
    let last = manifest.sealed_upto();
    let after_end = live
        .iter()
        .position(|s| s.epoch == tail_epoch && s.first_seq > last);
    let after_end = live.split_off(after_end.unwrap_or(live.len()));
    unused.extend(after_end.into_iter().map(|s| s.id));
    if let Some(covered) = covered.filter(|c| c.upto > manifest.sealed_upto()) {
        let id = live.last().map_or(manifest.start_id, |s| s.id + 1);
        let file = segment_path(dir, id);
        return Err(ends_early(&file, 0, manifest.sealed_upto() + 1, covered));
    }
    (manifest.epoch, manifest.opened) = (epoch, None);
    store_manifest(dir, &manifest, &mut spares).map_err(fail)?;
    set_ends(&mut live, &manifest);
    unused.retain(|id| !stub::remove(dir, ShardFileId::segment(*id)));
    for id in unused {
        fs::rename(segment_path(dir, id), spare_path(dir, id)).map_err(fail)?;
        spares.push(spare_path(dir, id));
    }
    spares.sort();
    spares.dedup();
    let spares = keep_spares(spares, spare_len, spares_max)?;
    sync_dir(dir).map_err(fail)?;
    let highest = live
        .last()
        .map_or(0, |s| s.id)
        .max(manifest.holes.last().map_or(0, |h| h.last_id));
    let next_id = manifest.start_id.max(highest + 1);
    let last_seq = manifest.sealed_upto();
    Ok(RecoveredLogDir {
        manifest,
        live,
        spares,
        next_id,
        last_seq,
        torn,
    })
}

/// Writes the manifest. If the disk is full, frees space by removing the reserve file and then the
/// spare segments.
fn store_manifest(dir: &Path, manifest: &LogManifest, spares: &mut Vec<PathBuf>) -> io::Result<()> {
    while let Err(e) = manifest.store(dir) {
        let freed = fs::remove_file(reserve_path(dir)).is_ok()
            || spares
                .pop()
                .is_some_and(|spare| fs::remove_file(spare).is_ok());
        if !is_full(&e) || !freed {
            return Err(e);
        }
    }
    Ok(())
}

pub(super) fn corrupt(file: &Path, offset: u64, seq: u64, what: String) -> WalError {
    WalError::Corrupt {
        file: file.to_path_buf(),
        offset,
        seq,
        what,
    }
}

/// Returns the corruption error for a log that ends before the last block covered by its newest
/// checkpoint.
pub(super) fn ends_early(
    file: &Path,
    offset: u64,
    seq: u64,
    covered: CheckpointedLogRange<'_>,
) -> WalError {
    let what = format!(
        "the log ends before it, but {} was made when there were blocks up to {}: the end of the log was lost, or comes from \
         an older backup than the rest",
        covered.by.display(),
        covered.upto
    );
    corrupt(file, offset, seq, what)
}

fn sync_file(path: &Path) -> io::Result<()> {
    regular::open(path)?.sync_data()
}

/// Returns the segment ids in ascending order (including offloaded segments) and the spare files.
/// Removes the log's own temporary files and ignores unknown files.
fn list(dir: &Path) -> Result<(Vec<u64>, Vec<PathBuf>), WalError> {
    let fail = |path: &Path, e: io::Error| wal_error("opening", path, &e);
    let (mut ids, mut spares) = (Vec::new(), Vec::new());
    for entry in fs::read_dir(dir).map_err(|e| fail(dir, e))? {
        let entry = entry.map_err(|e| fail(dir, e))?;
        let path = entry.path();
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if let Some(id) = numbered(&name, ".seg") {
            regular::check(&path).map_err(|e| fail(&path, e))?;
            ids.push(id);
        } else if numbered(&name, ".spare").is_some() {
            spares.push(path);
        } else if name.ends_with(".checkpoint.tmp")
            || stub::is_unfinished(&name)
            || name == "manifest.tmp"
            || name == "reserve.tmp"
            || numbered(&name, ".zeroing").is_some()
            || numbered(&name, REMOVING_SUFFIX).is_some()
        {
            fs::remove_file(&path).map_err(|e| fail(&path, e))?;
        }
    }
    for file in stub::list(dir).map_err(|e| fail(dir, e))? {
        // If an offloaded file still exists alongside its placeholder (stub), it was being removed
        // or recycled, so delete it.
        let path = dir.join(file.to_string());
        match fs::remove_file(&path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(fail(&path, e)),
            _ => ids.extend(file.as_segment()),
        }
    }
    ids.sort_unstable();
    ids.dedup();
    Ok((ids, spares))
}

/// Splits the log segments into those still in use and those that are recorded as deleted but whose
/// files await reuse.
fn classify(
    dir: &Path,
    ids: &[u64],
    manifest: &LogManifest,
) -> Result<(Vec<RecoveredWalSegment>, Vec<u64>), WalError> {
    let (mut live, mut unused): (Vec<RecoveredWalSegment>, _) = (Vec::new(), Vec::new());
    for &id in ids {
        let path = segment_path(dir, id);
        if manifest.dropped(id) {
            unused.push(id);
            continue;
        }
        let expected = live.last().map_or(manifest.start_seq, |s| s.first_seq);
        let segment = read_segment(dir, id, manifest.shard, expected)?;
        let header = segment.header;
        if header.id != id || header.shard != manifest.shard {
            let what = format!(
                "its header names segment {} of shard {}",
                header.id, header.shard
            );
            return Err(corrupt(&path, 0, expected, what));
        }
        if header.epoch > manifest.epoch || live.last().is_some_and(|s| s.epoch > header.epoch) {
            return Err(corrupt(
                &path,
                0,
                expected,
                format!("its epoch {} is out of order", header.epoch),
            ));
        }
        match manifest.seal_of(header.epoch) {
            Some(seal) if header.first_seq > seal.last_seq => unused.push(id),
            None if header.epoch != manifest.epoch => {
                let what = format!(
                    "it belongs to epoch {}, whose end is not known",
                    header.epoch
                );
                return Err(corrupt(&path, 0, expected, what));
            }
            _ => live.push(segment),
        }
    }
    Ok((live, unused))
}

/// Reads a segment's header and size from its file or its offload stub. The segment's last block is
/// filled in later.
fn read_segment(
    dir: &Path,
    id: u64,
    shard: u32,
    expected: u64,
) -> Result<RecoveredWalSegment, WalError> {
    let path = segment_path(dir, id);
    let fail = |e: io::Error| wal_error("opening", &path, &e);
    let (header, len, is_offloaded) = match regular::open(&path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            let stub = stub::load(dir, ShardFileId::segment(id))?;
            let header = SegmentHeader::of_file(shard, &stub);
            (
                header.ok_or_else(|| "its stub is that of no segment".into()),
                stub.bytes(),
                true,
            )
        }
        opened => {
            let file = opened.map_err(fail)?;
            (
                SegmentHeader::read(&file),
                file.metadata().map_err(fail)?.len(),
                false,
            )
        }
    };
    Ok(RecoveredWalSegment {
        header: header.map_err(|what| corrupt(&path, 0, expected, what))?,
        last_seq: u64::MAX,
        len,
        is_offloaded,
    })
}

/// Checks that every log segment from the oldest retained one onwards exists, unless the shard's
/// manifest file lists it as deleted.
fn check_complete(
    dir: &Path,
    live: &[RecoveredWalSegment],
    manifest: &LogManifest,
) -> Result<(), WalError> {
    let mut next = manifest.start_id;
    let missing = |id: u64, seq: u64| {
        Err(corrupt(
            &segment_path(dir, id),
            0,
            seq,
            "the segment file is missing".into(),
        ))
    };
    for segment in live {
        while next < segment.id {
            match manifest
                .holes
                .iter()
                .find(|h| (h.first_id..=h.last_id).contains(&next))
            {
                Some(hole) => next = hole.last_id + 1,
                None => return missing(next, manifest.start_seq),
            }
        }
        next = segment.id + 1;
    }
    if let Some((last, _)) = manifest.required()
        && let Some(id) = (next..=last).find(|id| !manifest.dropped(*id))
    {
        return missing(id, manifest.start_seq);
    }
    let sealed = manifest.seals.last().map_or(0, |s| s.last_seq);
    let covered = manifest
        .holes
        .iter()
        .any(|h| (h.first_seq..=h.last_seq).contains(&sealed));
    let first = live.first().map_or(u64::MAX, |s| s.first_seq);
    if sealed >= manifest.start_seq && !covered && first > sealed {
        return missing(manifest.start_id, manifest.start_seq);
    }
    Ok(())
}

/// Fills in each log segment's last block number. A segment ends before the next existing or
/// deleted segment, or where the shard's manifest file says that the log was closed.
fn set_ends(live: &mut [RecoveredWalSegment], manifest: &LogManifest) {
    let starts: Vec<u64> = live.iter().map(|s| s.first_seq).collect();
    for segment in live {
        let first = segment.first_seq;
        let seal = manifest
            .seal_of(segment.epoch)
            .map_or(u64::MAX, |s| s.last_seq);
        let next = starts
            .iter()
            .copied()
            .filter(|s| *s > first)
            .min()
            .unwrap_or(u64::MAX);
        let hole = manifest
            .holes
            .iter()
            .map(|h| h.first_seq)
            .filter(|s| *s > first)
            .min()
            .unwrap_or(u64::MAX);
        segment.last_seq = seal.min(next - 1).min(hole - 1);
    }
}

/// Keeps up to `max` spare segment files of size `len` and removes the rest. Symlinks are removed,
/// because their targets do not belong to the log.
fn keep_spares(spares: Vec<PathBuf>, len: u64, max: usize) -> Result<Vec<PathBuf>, WalError> {
    let mut kept = Vec::new();
    for path in spares {
        let fits = fs::symlink_metadata(&path).is_ok_and(|m| m.is_file() && m.len() == len);
        if kept.len() < max && fits {
            kept.push(path);
        } else {
            fs::remove_file(&path).map_err(|e| {
                let what = "removing the spare, which is not one of ours,";
                WalError::Unavailable(format!("{what} {}: {e}", path.display()))
            })?;
        }
    }
    Ok(kept)
}
