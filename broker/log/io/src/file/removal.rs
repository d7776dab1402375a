//! Removes the files of a shard in small steps.
//!
//! Removing a segment of 64 MiB at once stalls a disk whose file system discards for many milliseconds, in which no
//! block is synced. So files are shortened from their end, a step at a time and with a pause after each. A file gets a
//! name of its own first: whatever length it is left with, it is never taken for a segment or a spare, and the next
//! start removes it.

use std::collections::VecDeque;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

use super::Operation;
use super::shared::Shared;

/// The suffix of a file that is being removed.
pub(super) const REMOVING_SUFFIX: &str = ".removing";
/// Files that may wait. When one more is added, the oldest is removed at once.
const WAITING_MAX: usize = 1024;

/// The file that is being shortened.
#[derive(Debug)]
struct Shrinking {
    path: PathBuf,
    file: File,
    len: u64,
}

/// The files to remove, oldest first.
#[derive(Debug, Default)]
pub(super) struct Removals {
    /// Whole files under their old names. All are spares, segments that the manifest on disk calls dropped, or files of
    /// tables that the newest checkpoint does not have.
    waiting: VecDeque<PathBuf>,
    shrinking: Option<Shrinking>,
    /// Number of the last name given.
    named: u64,
    /// When the last step ended.
    stepped: Option<Instant>,
}

impl Removals {
    pub(super) fn push(&mut self, path: PathBuf) {
        if self.waiting.len() >= WAITING_MAX
            && let Some(oldest) = self.waiting.pop_front()
        {
            remove(&oldest);
        }
        self.waiting.push_back(path);
    }

    /// Takes an untouched file of `len` bytes out of the queue.
    pub(super) fn take_whole(&mut self, len: u64) -> Option<PathBuf> {
        let whole = |path: &PathBuf| fs::metadata(path).is_ok_and(|m| m.len() == len);
        let at = self.waiting.iter().rposition(whole)?;
        self.waiting.remove(at)
    }

    /// When the next step is due; `None` if there is nothing to do.
    pub(super) fn due(&self, shared: &Shared) -> Option<Instant> {
        if self.shrinking.is_none() && self.waiting.is_empty() {
            return None;
        }
        let due = self.stepped.map(|at| at + shared.options.remove_pause);
        Some(due.unwrap_or_else(Instant::now))
    }

    /// Does one step: frees no more than `remove_step` bytes.
    pub(super) fn step(&mut self, shared: &Shared) {
        if let Err(e) = self.shorten(shared) {
            let error = shared.classify("shortening a file in", &e);
            tracing::warn!(shard = shared.shard, %error, "a log segment is removed at once, it could not be shortened");
            if let Some(shrinking) = self.shrinking.take() {
                remove(&shrinking.path);
            }
        }
        self.stepped = Some(Instant::now());
    }

    fn shorten(&mut self, shared: &Shared) -> io::Result<()> {
        let Some(shrinking) = &mut self.shrinking else {
            let Some(path) = self.waiting.pop_front() else {
                return Ok(());
            };
            self.named += 1;
            let shrinking = begin(shared, &path, self.named).inspect_err(|_| remove(&path))?;
            self.shrinking = Some(shrinking);
            return Ok(());
        };
        shared.fault(Operation::Remove)?;
        shrinking.len = shrinking
            .len
            .saturating_sub(shared.options.remove_step.max(1));
        if shrinking.len > 0 {
            shrinking.file.set_len(shrinking.len)?;
            // The file system discards at once all that one of its commits frees.
            return shared.flush(&shrinking.file);
        }
        if let Some(shrinking) = self.shrinking.take() {
            remove(&shrinking.path);
        }
        Ok(())
    }

    /// Removes everything now; `false` if there was nothing.
    pub(super) fn finish(&mut self) -> bool {
        let shrinking = self.shrinking.take().map(|b| b.path);
        let any = shrinking.is_some() || !self.waiting.is_empty();
        shrinking.iter().for_each(|path| remove(path));
        self.waiting.drain(..).for_each(|path| remove(&path));
        any
    }
}

fn begin(shared: &Shared, path: &Path, number: u64) -> io::Result<Shrinking> {
    shared.fault(Operation::Remove)?;
    let name = shared.dir.join(format!("{number:08}{REMOVING_SUFFIX}"));
    fs::rename(path, &name)?;
    let open = || {
        let file = OpenOptions::new().write(true).open(&name)?;
        let len = file.metadata()?.len();
        Ok((file, len))
    };
    let (file, len) = open().inspect_err(|_: &io::Error| remove(&name))?;
    Ok(Shrinking {
        path: name,
        file,
        len,
    })
}

/// Removes a file; one that is left is removed at the next start.
fn remove(path: &Path) {
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(file = %path.display(), error = %e, "a log segment that is not needed could not be removed");
        }
        _ => {}
    }
}
