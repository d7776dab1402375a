//! The manifest file of a shard records what the log's segment files cannot: where earlier epochs
//! ended, and which segments were dropped. A new epoch begins each time the log is opened.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use super::super::regular;
use super::errors::wal_error;
use super::segment::SyncFileFn;
use vela_base::invariant::invariant;
use vela_log::block::{u32_at, u64_at};
use vela_log::wal::WalError;

const MANIFEST: &str = "manifest";
const MANIFEST_MAGIC: u32 = u32::from_le_bytes(*b"VMAN");
const VERSION: u32 = 1;
/// Number of bytes of a large file that are synced at a time. Commits wait for any sync in
/// progress, so each sync must be short.
pub(super) const SYNC_STEP: usize = 1 << 20;
/// Sentinel value meaning that recovery did not truncate the last block written before the log was
/// closed or crashed.
const UNCUT: u64 = u64::MAX;

/// The permanent end of a log epoch, which is the period from one opening of the log to the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LogEpochEndRecord {
    pub(super) epoch: u64,
    pub(super) last_seq: u64,
    /// The number of valid payload bytes in the last block, if that block was truncated.
    pub(super) cut: Option<u32>,
}

/// A range of consecutive deleted log segments that follows a segment that still exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DroppedSegmentRange {
    pub(super) first_id: u64,
    pub(super) last_id: u64,
    pub(super) first_seq: u64,
    pub(super) last_seq: u64,
}

/// A shard's on-disk record of which log segments were deleted, and of where the log ended each
/// time it was closed or recovered. The file is always replaced atomically.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LogManifest {
    pub(super) shard: u32,
    /// The log's newest epoch, a number that increases each time the log is opened.
    pub(super) epoch: u64,
    /// All segments with a lower id have been deleted.
    pub(super) start_id: u64,
    /// All blocks with a lower number have been deleted.
    pub(super) start_seq: u64,
    /// The ends of the log's epochs (one begins each time the log is opened) in ascending order:
    /// one for each epoch that still has blocks, and always one for the newest.
    pub(super) seals: Vec<LogEpochEndRecord>,
    /// Ranges of deleted log segments, in ascending order and never adjacent.
    pub(super) holes: Vec<DroppedSegmentRange>,
    /// Id and size of a log segment created since the log was last opened, usually the newest. This
    /// is the only way to detect lost trailing files after an unclean shutdown. Stored since
    /// storage format 3.
    pub(super) opened: Option<(u64, u64)>,
}

impl LogManifest {
    pub(super) fn new(shard: u32) -> Self {
        Self {
            shard,
            epoch: 0,
            start_id: 1,
            start_seq: 1,
            seals: Vec::new(),
            holes: Vec::new(),
            opened: None,
        }
    }

    /// Loads the shard's manifest. Returns `None` if there is none yet, and a descriptive error if
    /// it is unreadable or damaged.
    pub(super) fn load(dir: &Path) -> Result<Option<Self>, WalError> {
        let path = dir.join(MANIFEST);
        let raw = match regular::read(&path) {
            Ok(raw) => raw,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => {
                return Err(wal_error("reading", &path, &e));
            }
        };
        let parsed = Self::decode(&raw).ok_or_else(|| {
            let version = u32_at(&raw, 4);
            let what = match u32_at(&raw, 0) == MANIFEST_MAGIC && version > VERSION && sound(&raw) {
                true => format!(
                    "it has version {version}, this build reads version {VERSION}: use the build that made it"
                ),
                false => "the shard's manifest does not match its checksum".into(),
            };
            WalError::Corrupt { file: path, offset: 0, seq: 0, what }
        });
        parsed.map(Some)
    }

    pub(super) fn path(dir: &Path) -> PathBuf {
        dir.join(MANIFEST)
    }

    /// Atomically writes and syncs the shard's manifest file.
    pub(super) fn store(&self, dir: &Path) -> io::Result<()> {
        self.store_with(dir, &File::sync_all)
    }

    pub(super) fn store_with(&self, dir: &Path, flush: SyncFileFn<'_>) -> io::Result<()> {
        write_atomically_with(dir, MANIFEST, &[&self.encode()], flush)
    }

    pub(super) fn seal_of(&self, epoch: u64) -> Option<&LogEpochEndRecord> {
        self.seals.iter().find(|s| s.epoch == epoch)
    }

    /// Returns the number of the last block in any finished log epoch (a period from one opening of
    /// the log to the next).
    pub(super) fn sealed_upto(&self) -> u64 {
        self.seals
            .last()
            .map_or(0, |s| s.last_seq)
            .max(self.start_seq - 1)
    }

    /// Returns the highest number of a deleted log block, or 0 if no block was deleted.
    pub(super) fn dropped_upto(&self) -> u64 {
        self.holes.last().map_or(self.start_seq - 1, |h| h.last_seq)
    }

    /// Whether log segment `id` is recorded as deleted.
    pub(super) fn dropped(&self, id: u64) -> bool {
        id < self.start_id
            || self
                .holes
                .iter()
                .any(|h| (h.first_id..=h.last_id).contains(&id))
    }

    /// Returns the id and size of a segment that must exist because the log created it and was then
    /// not closed cleanly.
    pub(super) fn required(&self) -> Option<(u64, u64)> {
        let open = self.seal_of(self.epoch).is_none();
        self.opened.filter(|(id, _)| open && !self.dropped(*id))
    }

    /// Records the last block of a log epoch (the period from one opening of the log to the next).
    pub(super) fn seal(&mut self, seal: LogEpochEndRecord) {
        if self.seal_of(seal.epoch).is_none() {
            self.seals.push(seal);
        }
        self.normalize();
    }

    /// Moves the recorded end of the newest finished log epoch (a period from one opening of the
    /// log to the next) to just before block `seq`.
    pub(super) fn end_before(&mut self, seq: u64) {
        if let Some(seal) = self.seals.last_mut() {
            seal.last_seq = seal.last_seq.min(seq.saturating_sub(1));
        }
    }

    /// Records a range of log segments as deleted. None of them may have been recorded before.
    pub(super) fn drop_segments(&mut self, hole: DroppedSegmentRange) {
        invariant!(
            hole.first_id <= hole.last_id
                && hole.first_seq <= hole.last_seq + 1
                && !(hole.first_id..=hole.last_id).any(|id| self.dropped(id)),
            "{hole:?} is dropped from {self:?}"
        );
        self.holes.push(hole);
        self.normalize();
    }

    fn normalize(&mut self) {
        self.holes.sort_by_key(|h| h.first_id);
        let mut holes: Vec<DroppedSegmentRange> = Vec::new();
        for hole in self.holes.drain(..) {
            if hole.first_id <= self.start_id {
                self.start_id = self.start_id.max(hole.last_id + 1);
                self.start_seq = self.start_seq.max(hole.last_seq + 1);
                continue;
            }
            match holes.last_mut() {
                Some(last) if last.last_id + 1 >= hole.first_id => {
                    last.last_id = last.last_id.max(hole.last_id);
                    last.last_seq = last.last_seq.max(hole.last_seq);
                }
                _ => holes.push(hole),
            }
        }
        self.holes = holes;
        let newest = self.seals.last().map_or(0, |s| s.epoch);
        let start = self.start_seq;
        self.seals
            .retain(|s| s.last_seq >= start || s.epoch == newest);
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut raw = Vec::new();
        let head = [MANIFEST_MAGIC, VERSION, 0, self.shard];
        head.iter()
            .for_each(|v| raw.extend_from_slice(&v.to_le_bytes()));
        let mut put = |v: u64| raw.extend_from_slice(&v.to_le_bytes());
        [self.epoch, self.start_id, self.start_seq]
            .into_iter()
            .for_each(&mut put);
        put(self.seals.len() as u64);
        for s in &self.seals {
            [s.epoch, s.last_seq, s.cut.map_or(UNCUT, u64::from)]
                .into_iter()
                .for_each(&mut put);
        }
        put(self.holes.len() as u64);
        for h in &self.holes {
            [h.first_id, h.last_id, h.first_seq, h.last_seq]
                .into_iter()
                .for_each(&mut put);
        }
        if let Some((id, len)) = self.opened {
            put(id);
            put(len);
        }
        let crc = crc32c::crc32c(&raw);
        vela_log::block::put_at(&mut raw, 8, &crc.to_le_bytes());
        raw
    }

    pub(super) fn decode(raw: &[u8]) -> Option<Self> {
        let known = u32_at(raw, 0) == MANIFEST_MAGIC && u32_at(raw, 4) == VERSION;
        if !known || !sound(raw) {
            return None;
        }
        let mut words = raw.get(16..)?.chunks_exact(8).map(|w| u64_at(w, 0));
        let (epoch, start_id, start_seq) = (words.next()?, words.next()?, words.next()?);
        let mut seals = Vec::new();
        for _ in 0..words.next()? {
            let (epoch, last_seq, cut) = (words.next()?, words.next()?, words.next()?);
            seals.push(LogEpochEndRecord {
                epoch,
                last_seq,
                cut: u32::try_from(cut).ok(),
            });
        }
        let mut holes = Vec::new();
        for _ in 0..words.next()? {
            let (first_id, last_id) = (words.next()?, words.next()?);
            holes.push(DroppedSegmentRange {
                first_id,
                last_id,
                first_seq: words.next()?,
                last_seq: words.next()?,
            });
        }
        Some(Self {
            shard: u32_at(raw, 12),
            epoch,
            start_id,
            start_seq: start_seq.max(1),
            seals,
            holes,
            opened: words.next().zip(words.next()),
        })
    }
}

/// Whether a manifest matches its checksum.
fn sound(raw: &[u8]) -> bool {
    if raw.len() < 16 {
        return false;
    }
    let mut zeroed = raw.to_vec();
    vela_log::block::put_at(&mut zeroed, 8, &[0; 4]);
    u32_at(raw, 8) == crc32c::crc32c(&zeroed)
}

/// Atomically replaces `dir/name` with the concatenation of `parts`. The file is synced on return.
pub fn write_atomically(dir: &Path, name: &str, parts: &[&[u8]]) -> io::Result<()> {
    write_atomically_with(dir, name, parts, &File::sync_all)
}

pub(super) fn write_atomically_with(
    dir: &Path,
    name: &str,
    parts: &[&[u8]],
    flush: SyncFileFn<'_>,
) -> io::Result<()> {
    let pieces = parts.iter().flat_map(|part| part.chunks(SYNC_STEP));
    write_pieces(dir, name, pieces.map(Ok), flush)
}

/// Atomically replaces `dir/name` with the concatenation of `pieces`, each of at most [`SYNC_STEP`]
/// bytes.
pub(super) fn write_pieces(
    dir: &Path,
    name: &str,
    pieces: impl Iterator<Item = io::Result<impl AsRef<[u8]>>>,
    flush: SyncFileFn<'_>,
) -> io::Result<()> {
    let temporary = dir.join(format!("{name}.tmp"));
    let write = || {
        regular::check(&temporary)?;
        let mut file = File::create(&temporary)?;
        for piece in pieces {
            let piece = piece?;
            file.write_all(piece.as_ref())?;
            if piece.as_ref().len() == SYNC_STEP {
                flush(&file)?;
            }
        }
        flush(&file)?;
        fs::rename(&temporary, dir.join(name))?;
        flush(&File::open(dir)?)
    };
    write().inspect_err(|_| {
        // Remove the temporary file to free space. If that fails, the next start removes it.
        let _ = fs::remove_file(&temporary);
    })
}

#[cfg(test)]
mod tests {
    use super::sound;

    #[test]
    fn a_manifest_that_was_cut_short_is_damaged() {
        for len in 0..16 {
            assert!(!sound(&vec![0; len]), "{len} bytes");
        }
    }
}
