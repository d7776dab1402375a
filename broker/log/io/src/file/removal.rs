//! Deletes the files of a shard gradually.
//!
//! On a file system that uses discard (TRIM), deleting a 64 MiB segment at once stalls the disk for
//! many milliseconds, during which no block can be synced. Files are therefore truncated step by
//! step, with a pause after each step. A file is renamed first, so that whatever length a crash
//! leaves it with, it is never mistaken for a segment or a spare, and the next start deletes it.

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

use super::DiskOperation;
use super::shared::FileWalSharedState;

/// The suffix of a file that is being removed.
pub(super) const REMOVING_SUFFIX: &str = ".removing";
/// Maximum number of files queued for gradual removal. When the queue is full, the oldest file is
/// deleted immediately.
const WAITING_MAX: usize = 1024;

/// A file that is being truncated step by step before its deletion.
#[derive(Debug)]
struct IncrementalFileDeletion {
    path: PathBuf,
    file: File,
    len: u64,
}

/// The queue of files to delete gradually, oldest first.
#[derive(Debug, Default)]
pub(super) struct FileRemovalQueue {
    /// Files awaiting deletion that are still untouched and have their original names. Each is a
    /// spare segment file, a log segment that the shard's manifest file lists as deleted, or a
    /// sorted table file that the newest checkpoint does not reference.
    waiting: VecDeque<PathBuf>,
    shrinking: Option<IncrementalFileDeletion>,
    /// The number used in the most recent `*.removing` file name.
    named: u64,
    /// The time at which the last removal step finished.
    stepped: Option<Instant>,
}

impl FileRemovalQueue {
    pub(super) fn push(&mut self, path: PathBuf) {
        if self.waiting.len() >= WAITING_MAX
            && let Some(oldest) = self.waiting.pop_front()
        {
            remove(&oldest);
        }
        self.waiting.push_back(path);
    }

    /// Takes an untouched file of `len` bytes out of the removal queue, so that it can be reused.
    pub(super) fn take_whole(&mut self, len: u64) -> Option<PathBuf> {
        let whole = |path: &PathBuf| fs::metadata(path).is_ok_and(|m| m.len() == len);
        let at = self.waiting.iter().rposition(whole)?;
        self.waiting.remove(at)
    }

    /// Returns when the next removal step is due, or `None` if no files are queued.
    pub(super) fn due(&self, shared: &FileWalSharedState) -> Option<Instant> {
        if self.shrinking.is_none() && self.waiting.is_empty() {
            return None;
        }
        let due = self.stepped.map(|at| at + shared.options.remove_pause);
        Some(due.unwrap_or_else(Instant::now))
    }

    /// Performs one removal step, which frees at most `remove_step` bytes.
    pub(super) fn step(&mut self, shared: &FileWalSharedState) {
        if let Err(e) = self.shorten(shared) {
            let error = shared.classify("shortening a file in", &e);
            tracing::warn!(shard = shared.shard, %error, "a log segment is removed at once, it could not be shortened");
            if let Some(shrinking) = self.shrinking.take() {
                remove(&shrinking.path);
            }
        }
        self.stepped = Some(Instant::now());
    }

    fn shorten(&mut self, shared: &FileWalSharedState) -> io::Result<()> {
        let Some(shrinking) = &mut self.shrinking else {
            let Some(path) = self.waiting.pop_front() else {
                return Ok(());
            };
            self.named += 1;
            let shrinking = begin(shared, &path, self.named).inspect_err(|_| remove(&path))?;
            self.shrinking = Some(shrinking);
            return Ok(());
        };
        shared.inject_fault(DiskOperation::Remove)?;
        shrinking.len = shrinking
            .len
            .saturating_sub(shared.options.remove_step.max(1));
        if shrinking.len > 0 {
            shrinking.file.set_len(shrinking.len)?;
            // Sync after each truncation, because the file system trims (TRIM) all freed space at
            // once.
            return shared.flush(&shrinking.file);
        }
        if let Some(shrinking) = self.shrinking.take() {
            remove(&shrinking.path);
        }
        Ok(())
    }

    /// Deletes all queued files immediately. Returns false if there were none.
    pub(super) fn finish(&mut self) -> bool {
        let shrinking = self.shrinking.take().map(|b| b.path);
        let any = shrinking.is_some() || !self.waiting.is_empty();
        shrinking.iter().for_each(|path| remove(path));
        self.waiting.drain(..).for_each(|path| remove(&path));
        any
    }
}

fn begin(
    shared: &FileWalSharedState,
    path: &Path,
    number: u64,
) -> io::Result<IncrementalFileDeletion> {
    shared.inject_fault(DiskOperation::Remove)?;
    let name = shared.dir.join(format!("{number:08}{REMOVING_SUFFIX}"));
    fs::rename(path, &name)?;
    let open = || {
        let file = OpenOptions::new().write(true).open(&name)?;
        let len = file.metadata()?.len();
        Ok((file, len))
    };
    let (file, len) = open().inspect_err(|_: &io::Error| remove(&name))?;
    Ok(IncrementalFileDeletion {
        path: name,
        file,
        len,
    })
}

/// Deletes a file and logs any failure. A leftover file is deleted at the next start.
fn remove(path: &Path) {
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(file = %path.display(), error = %e, "a log segment that is not needed could not be removed");
        }
        _ => {}
    }
}
