//! Inspects the files of a shard read-only, tolerating damage to any of them.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::super::regular;
use super::end::find_end;
use super::errors::is_disk_failure;
use super::manifest::{LogEpochEndRecord, LogManifest};
use super::recover::{CheckpointedLogRange, RecoveredWalSegment, corrupt};
use super::segment::{SegmentHeader, numbered, segment_path};
use super::stored::{
    CheckpointLocation, OffloadedFileReader, ReadOnlyShardFiles, read_around_errors,
};
use super::{checkpoints, shard_dir, stub};
use vela_log::block::{BlockHeader, HEADER_LEN, PAGE};
use vela_log::sorted::{ShardFileId, run_to_completion};
use vela_log::stored::{SegmentBlockLayout, SegmentBlockRange, SegmentScanner, header_in};
use vela_log::wal::WalError;

/// Adds the file's name to an IO error.
pub(crate) fn in_file(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Returns the error for an intact file whose header does not match its file name or shard. This is
/// not treated as damage, because a repair would discard the file's contents.
fn misplaced(path: &Path, what: &str) -> io::Error {
    let path = path.display();
    io::Error::other(format!(
        "{path} is {what}: move it, or its folder, back to where it belongs. If it is a stray copy, remove it"
    ))
}

/// Reads a small file. Returns empty contents after a disk failure, and `None` if the file is
/// missing.
fn read_small(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match regular::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if is_disk_failure(&error) => Ok(Some(Vec::new())),
        read => read.map(Some).map_err(in_file(path)),
    }
}

impl ReadOnlyShardFiles {
    /// Reads the shard's manifest, checkpoints, placeholders of offloaded files, segment headers
    /// and the end of the log. Any damage is recorded in `inventory`, the description of the
    /// shard's files.
    ///
    /// # Errors
    /// Fails if a file cannot be read for a reason other than damage.
    pub(crate) fn inspect(
        data: &Path,
        shard: u32,
        bucket: Option<Arc<dyn OffloadedFileReader>>,
    ) -> io::Result<Self> {
        let mut files = Self::new(shard_dir(data, shard), shard, bucket);
        files.read_stubs()?;
        let mut ids = segment_ids(&files.dir).map_err(in_file(&files.dir))?;
        ids.extend(files.offloaded.keys().filter_map(|file| file.as_segment()));
        ids.sort_unstable();
        ids.dedup();
        let covered = files.read_checkpoints()?;
        let mut manifest = files.read_manifest()?;
        let mut live = files.read_headers(&ids, manifest.as_ref())?;
        let known = |m: &LogManifest, s: &RecoveredWalSegment| {
            s.epoch == m.epoch || m.seal_of(s.epoch).is_some()
        };
        if manifest
            .take_if(|m| !live.iter().all(|s| known(m, s)))
            .is_some()
        {
            files.found(&LogManifest::path(&files.dir), "is older than the segments");
        }
        if let Some(manifest) = &mut manifest {
            files.find_missing(&ids, manifest);
            files.check_last_segment(&live, manifest);
            let covered = covered
                .as_ref()
                .map(|(by, upto)| CheckpointedLogRange { by, upto: *upto });
            files.end_last_epoch(&live, manifest, covered)?;
            live.retain(|s| {
                manifest
                    .seal_of(s.epoch)
                    .is_none_or(|seal| s.first_seq <= seal.last_seq)
            });
            files.inventory.proven = files
                .inventory
                .proven
                .max(manifest.sealed_upto())
                .max(manifest.dropped_upto());
        }
        files.inventory.dropped_upto = manifest.as_ref().map_or(0, LogManifest::dropped_upto);
        if files.checkpoint.is_none() && files.inventory.dropped_upto > 0 {
            files.found(&files.dir.clone(), "has no intact checkpoint");
        }
        files.inventory.end_lost |=
            files.inventory.bad_segments.last() > live.last().map(|s| &s.header.id);
        files.inventory.spans = spans(&live, manifest.as_ref());
        Ok(files)
    }

    /// Returns the path of a segment's file.
    pub(crate) fn path(&self, id: u64) -> PathBuf {
        segment_path(&self.dir, id)
    }

    /// Records damage that would prevent a broker from opening the shard.
    fn found(&mut self, file: &Path, what: &str) {
        (self.refusal).get_or_insert_with(|| corrupt(file, 0, 0, format!("it {what}")));
        self.inventory
            .damage
            .push(format!("{} {what}", file.display()));
    }

    /// Reads the local placeholders (stubs) of offloaded files. If a stub is damaged, looks the
    /// file up in the backup instead.
    fn read_stubs(&mut self) -> io::Result<()> {
        let stubs = match stub::list(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            listed => listed.map_err(in_file(&self.dir))?,
        };
        for id in stubs {
            let bucket = self.bucket(id).map_err(io::Error::other)?;
            let (file, is_damaged) = match stub::load(&self.dir, id) {
                Ok(file) => (Ok(Some(file)), false),
                Err(WalError::Corrupt { .. }) => (bucket.find(self.inventory.shard, id), true),
                Err(error) => (Err(error), false),
            };
            self.offloaded.insert(id, file.map_err(io::Error::other)?);
            self.bad_stubs.extend(is_damaged.then_some(id));
        }
        if self.is_bucket_lost() && !self.offloaded.is_empty() {
            self.found(
                &self.dir.clone(),
                "has lost its offloaded files with their bucket",
            );
        }
        Ok(())
    }

    /// Returns the size of a segment, and its header if the header is intact.
    fn read_header(&self, id: u64) -> io::Result<(u64, Option<SegmentHeader>)> {
        Ok(match self.offloaded.get(&ShardFileId::segment(id)) {
            Some(Some(file)) => (
                file.bytes(),
                SegmentHeader::of_file(self.inventory.shard, file),
            ),
            Some(None) => (0, None),
            None => {
                let file = regular::open(&self.path(id))?;
                (file.metadata()?.len(), SegmentHeader::read(&file).ok())
            }
        })
    }

    /// Returns the path of the checkpoint that recovery would use, and the last block that it
    /// covers.
    fn read_checkpoints(&mut self) -> io::Result<Option<(PathBuf, u64)>> {
        let mut newest = None;
        for (_, path) in checkpoints::files(&self.dir).map_err(in_file(&self.dir))? {
            let raw = read_small(&path)?.unwrap_or_default();
            match checkpoints::decode(raw.into(), self.inventory.shard) {
                Some(_) if newest.is_some() => {}
                Some(checkpoint) if vela_log::checkpoint::verify(&checkpoint.data).is_ok() => {
                    self.inventory.proven = checkpoint.upto;
                    self.checkpoint = Some(CheckpointLocation::Disk(path.clone()));
                    newest = Some((path, checkpoint.upto));
                }
                // Not fatal: recovery falls back to the other checkpoint.
                _ => self
                    .inventory
                    .damage
                    .push(format!("{} is damaged", path.display())),
            }
        }
        Ok(newest)
    }

    fn read_manifest(&mut self) -> io::Result<Option<LogManifest>> {
        let path = LogManifest::path(&self.dir);
        let Some(raw) = read_small(&path)? else {
            self.found(&path, "is missing");
            return Ok(None);
        };
        let manifest = LogManifest::decode(&raw);
        match &manifest {
            Some(other) if other.shard != self.inventory.shard => {
                return Err(misplaced(
                    &path,
                    &format!("the manifest of shard {}", other.shard),
                ));
            }
            Some(manifest) => {
                self.inventory.epoch = manifest.epoch;
                self.last_id = manifest
                    .holes
                    .last()
                    .map_or(manifest.start_id, |h| h.last_id);
            }
            None => self.found(&path, "is damaged"),
        }
        Ok(manifest)
    }

    /// Reads the segment headers, and returns the live (not dropped) segments whose blocks can be
    /// identified.
    fn read_headers(
        &mut self,
        ids: &[u64],
        manifest: Option<&LogManifest>,
    ) -> io::Result<Vec<RecoveredWalSegment>> {
        self.last_id = self.last_id.max(ids.last().copied().unwrap_or(0));
        let mut read = Vec::new();
        for &id in ids
            .iter()
            .filter(|id| !manifest.is_some_and(|m| m.dropped(**id)))
        {
            let path = self.path(id);
            let (len, header) = self.read_header(id).map_err(in_file(&path))?;
            // A segment file that was reused keeps the header of the deleted log segment that it
            // held before, if the disk loses the write of the new header.
            let is_stale = |h: &SegmentHeader| {
                h.shard == self.inventory.shard && manifest.is_some_and(|m| m.dropped(h.id))
            };
            let header = header.filter(|h| !is_stale(h));
            if let Some(other) = header.filter(|h| (h.id, h.shard) != (id, self.inventory.shard)) {
                let what = format!("segment {} of shard {}", other.id, other.shard);
                return Err(misplaced(&path, &what));
            }
            read.push((id, len, header));
        }
        let intact: Vec<_> = read.iter().filter_map(|(_, _, header)| *header).collect();
        let mut live: Vec<RecoveredWalSegment> = Vec::new();
        for (id, len, header) in read {
            let before = live.last().map(|s| s.header);
            let header = match header.filter(|h| before.is_none_or(|b| b.epoch <= h.epoch)) {
                Some(header) => Some(header),
                None => {
                    self.found(&self.path(id), "has a damaged header");
                    self.inventory.bad_segments.push(id);
                    let follows = |h: &SegmentHeader| {
                        before.is_none_or(|b| b.epoch <= h.epoch && b.first_seq < h.first_seq)
                    };
                    let epoch_max = manifest.map_or(u64::MAX >> 1, |manifest| manifest.epoch);
                    let inferred = self.infer_header(id, len, &intact, epoch_max);
                    inferred.map_err(in_file(&self.path(id)))?.filter(follows)
                }
            };
            if let Some(header) = header {
                self.inventory.epoch = self.inventory.epoch.max(header.epoch);
                let last_seq = u64::MAX;
                live.push(RecoveredWalSegment {
                    header,
                    last_seq,
                    len,
                    is_offloaded: self.offloaded.contains_key(&ShardFileId::segment(id)),
                });
            }
        }
        Ok(live)
    }

    /// Infers a damaged log segment header from the segment's first readable block. A block found
    /// further into the file could be message bytes, so its log epoch must be consistent with the
    /// other files.
    fn infer_header(
        &self,
        id: u64,
        len: u64,
        others: &[SegmentHeader],
        epoch_max: u64,
    ) -> io::Result<Option<SegmentHeader>> {
        if self.offloaded.contains_key(&ShardFileId::segment(id)) {
            return Ok(None);
        }
        let file = regular::open(&self.path(id))?;
        let agrees = |block: &BlockHeader| {
            let mut same_epoch = others.iter().filter(|other| other.epoch == block.epoch);
            block.epoch <= epoch_max && same_epoch.all(|other| other.nonce == block.nonce)
        };
        for (pages, offset) in (0..).zip((PAGE as u64..len).step_by(PAGE)) {
            if let Some((block, _)) =
                header_in(&read_around_errors(&file, offset, HEADER_LEN)?.bytes)
                && block.shard == self.inventory.shard
                && (pages == 0 || agrees(&block))
            {
                return Ok(Some(SegmentHeader {
                    shard: self.inventory.shard,
                    id,
                    epoch: block.epoch,
                    // If this block is not on the first page, at least one block precedes it.
                    first_seq: block.seq.saturating_sub(pages.min(1)).max(1),
                    nonce: block.nonce,
                }));
            }
        }
        Ok(None)
    }

    fn find_missing(&mut self, ids: &[u64], manifest: &LogManifest) {
        let mut next = manifest.start_id;
        for &id in ids.iter().filter(|id| !manifest.dropped(**id)) {
            if let Some(hole) = manifest.holes.iter().find(|hole| hole.first_id == next) {
                next = hole.last_id + 1;
            }
            if next < id {
                self.found(&self.path(next), "is missing");
            }
            next = id + 1;
        }
    }

    fn check_last_segment(&mut self, live: &[RecoveredWalSegment], manifest: &LogManifest) {
        let Some((id, len)) = manifest.required() else {
            return;
        };
        let what = match live.iter().find(|segment| segment.id == id) {
            Some(segment) if segment.len >= len || segment.is_offloaded => return,
            Some(_) => "is cut short",
            None if self.inventory.bad_segments.contains(&id) => return,
            None => "is missing",
        };
        self.found(&self.path(id), what);
        self.inventory.end_lost = true;
    }

    /// Determines where the log ends after an unclean shutdown, as recovery would. Leaves the end
    /// undetermined if that would truncate blocks that are damaged rather than partly written.
    fn end_last_epoch(
        &mut self,
        live: &[RecoveredWalSegment],
        manifest: &mut LogManifest,
        covered: Option<CheckpointedLogRange<'_>>,
    ) -> io::Result<()> {
        let epoch = manifest.epoch;
        if manifest.seal_of(epoch).is_some() {
            return Ok(());
        }
        let last = live.iter().position(|s| s.epoch == epoch);
        let last = live.get(last.unwrap_or(live.len())..).unwrap_or_default();
        let end = match find_end(&self.dir, last, manifest, 0, covered) {
            Ok(end) => end,
            Err(_) => {
                self.found(
                    &self.dir.clone(),
                    "cannot be opened at startup: the damage is in the last segments",
                );
                return Ok(());
            }
        };
        let first_bad = end.last_seq + u64::from(end.cut.is_none());
        let spans = spans(last, None);
        if let Some(span) = spans.iter().rfind(|span| span.first_seq <= first_bad) {
            let span = SegmentBlockRange {
                complete: false,
                ..*span
            };
            let bad = run_to_completion(SegmentScanner::new(self, span, first_bad).next())
                .map_err(io::Error::other)?;
            if bad.is_some_and(|bad| bad.one_byte) {
                return Ok(());
            }
        }
        self.inventory.torn = end.torn;
        let (last_seq, cut) = (end.last_seq, end.cut);
        manifest.seal(LogEpochEndRecord {
            epoch,
            last_seq,
            cut,
        });
        Ok(())
    }
}

/// Returns the ids of the segment files in `dir`.
fn segment_ids(dir: &Path) -> io::Result<Vec<u64>> {
    let mut ids = Vec::new();
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(ids),
        entries => entries?,
    };
    for entry in entries {
        ids.extend(numbered(&entry?.file_name().to_string_lossy(), ".seg"));
    }
    Ok(ids)
}

/// Returns the block range of each non-empty log segment. A range ends where the next existing or
/// deleted segment begins, or where the log was closed.
pub(super) fn spans(
    live: &[RecoveredWalSegment],
    manifest: Option<&LogManifest>,
) -> Vec<SegmentBlockRange> {
    let mut spans = Vec::new();
    let mut next: Option<(u64, u64)> = None;
    for segment in live.iter().rev() {
        let seal = manifest.and_then(|m| m.seal_of(segment.epoch));
        let hole = manifest.and_then(|m| m.holes.iter().find(|h| h.first_id > segment.id));
        let ends = [
            next.map(|(_, first_seq)| first_seq.saturating_sub(1)),
            hole.map(|hole| hole.first_seq.saturating_sub(1)),
            seal.map(|seal| seal.last_seq),
        ];
        let end = ends.into_iter().flatten().min();
        let last_seq = end.unwrap_or(u64::MAX - 1);
        let adjacent = next.is_some_and(|(id, _)| id == segment.id + 1);
        if segment.first_seq <= last_seq {
            spans.push(SegmentBlockRange {
                last_seq,
                complete: end.is_some() && (manifest.is_some() || adjacent),
                cut: seal
                    .filter(|seal| seal.last_seq == last_seq)
                    .and_then(|seal| seal.cut),
                ..segment.span(segment.len, segment.is_offloaded)
            });
        }
        let first_seq = next.map_or(u64::MAX, |(_, first_seq)| first_seq);
        next = Some((segment.id, first_seq.min(segment.first_seq)));
    }
    spans.reverse();
    spans
}

impl SegmentHeader {
    /// Returns the description of a segment file of `bytes` bytes, with a block range that covers
    /// only its first block.
    pub(super) fn span(&self, bytes: u64, is_offloaded: bool) -> SegmentBlockRange {
        let (epoch, nonce) = (self.epoch, self.nonce);
        SegmentBlockRange {
            id: self.id,
            first_seq: self.first_seq,
            last_seq: self.first_seq,
            bytes,
            complete: true,
            cut: None,
            framing: SegmentBlockLayout::Padded {
                epoch,
                nonce,
                is_offloaded,
            },
        }
    }
}
