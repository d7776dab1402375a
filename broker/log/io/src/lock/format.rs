//! The `format` file of a data directory, which stores the format version and the number of shards.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};

use vela_base::format::Format;

use super::{DataDirError, io_at};
use crate::file::{shard_dir, write_atomically};
use crate::regular;

pub(super) const FORMAT: &str = "format";
/// The name of the redundant copy of the `format` file.
const COPY: &str = "format.copy";
/// The first format version in which the `format` file ends with a checksum.
const CHECKSUM_SINCE: u32 = 3;

/// The format version of a locked data directory, shared by the broker's threads.
#[derive(Debug)]
pub struct FormatVersionFile {
    dir: PathBuf,
    shards: u32,
    number: AtomicU32,
    writing: Mutex<()>,
}

impl FormatVersionFile {
    pub(super) fn new(dir: &Path, format: Format, shards: u32) -> Self {
        Self {
            dir: dir.to_path_buf(),
            shards,
            number: format.number().into(),
            writing: Mutex::default(),
        }
    }

    /// Returns the storage format version that may be written to the directory. Never blocks.
    pub fn get(&self) -> Format {
        Format::of_directory(self.number.load(Ordering::SeqCst))
    }

    /// Durably upgrades the directory to the newest format. Returns false if it already had that
    /// format.
    ///
    /// # Errors
    /// Returns any file system error. The call is safe to retry.
    pub fn upgrade(&self) -> Result<bool, DataDirError> {
        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let is_older = self.get() < Format::NEWEST;
        if is_older {
            write(&self.dir, Format::NEWEST, self.shards)?;
            self.number.store(Format::NEWEST.number(), Ordering::SeqCst);
        }
        Ok(is_older)
    }
}

/// Returns the checksum line that ends the `format` file. Without it, a corrupted shard count would
/// route topics to the wrong logs.
fn checksum_line(before: &str) -> String {
    format!("checksum={:08x}\n", crc32c::crc32c(before.as_bytes()))
}

fn text(format: Format, shards: u32) -> String {
    let lines = format!("version={format}\nshards={shards}\n");
    format!("{lines}{}", checksum_line(&lines))
}

pub(crate) fn write(dir: &Path, format: Format, shards: u32) -> Result<(), DataDirError> {
    let written = write_atomically(dir, FORMAT, &[text(format, shards).as_bytes()]);
    written.map_err(io_at(&dir.join(FORMAT)))?;
    write_copy(dir, format, shards);
    Ok(())
}

/// Rewrites `format.copy` if it is missing, damaged or outdated. A failure is only logged, because
/// on a full disk the broker must start in order to free space.
pub(super) fn write_copy(dir: &Path, format: Format, shards: u32) {
    let (file, text) = (dir.join(COPY), text(format, shards));
    if !regular::read(&file).is_ok_and(|found| found == text.as_bytes())
        && let Err(error) = write_atomically(dir, COPY, &[text.as_bytes()])
    {
        let file = file.display();
        tracing::warn!("{file} is not written until the next start: {error}");
    }
}

/// Reads the directory's format version and shard count. Returns `None` for a new directory with
/// neither logs nor a `format` file.
pub(super) fn read(dir: &Path) -> Result<Option<(u32, u32)>, DataDirError> {
    match read_file(dir, FORMAT)? {
        None if shard_dir(dir, 0).exists() => Err(DataDirError::Format {
            file: dir.join(FORMAT),
            what: "the directory already holds logs".into(),
        }),
        found => Ok(found),
    }
}

/// Returns the format that continues the higher version of `format` and `format.copy`, either of
/// which may be damaged. A repair by an older build lowers only one of them.
pub(crate) fn of_directory(dir: &Path) -> Result<Format, DataDirError> {
    use DataDirError::{Format as Damaged, Io};
    let own = match read_file(dir, FORMAT) {
        Err(Damaged { .. }) => None,
        found => found?,
    };
    let copy = match read_file(dir, COPY) {
        // Ignore an unusable copy if `format` is intact. The next start rewrites the copy or logs
        // why it cannot.
        Err(Damaged { .. } | Io { .. }) if own.is_some() => None,
        // Neither `format` nor its copy is usable, so assume the newest format. Guessing too high
        // only prevents a downgrade, whereas guessing too low may lose data.
        Err(Damaged { .. }) => return Ok(Format::NEWEST),
        found => found?,
    };
    // Formats from 10 on would have left a copy.
    let stored = own.max(copy).map(|(version, _)| version);
    Ok(stored.map_or(Format::OLDEST_KEPT, Format::of_directory))
}

fn read_file(dir: &Path, name: &str) -> Result<Option<(u32, u32)>, DataDirError> {
    let (file, newest) = (dir.join(name), Format::NEWEST.number());
    let damaged = |what: &str| DataDirError::Format {
        file: file.clone(),
        what: what.into(),
    };
    let text = match regular::read(&file) {
        Ok(bytes) => String::from_utf8(bytes).map_err(|_| damaged("it is not text"))?,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(io_at(&file)(error)),
    };
    let value = |name: &str| {
        let line = text
            .lines()
            .find_map(|l| l.strip_prefix(name)?.strip_prefix('='));
        line.and_then(|v| v.trim().parse::<u32>().ok())
            .ok_or_else(|| damaged(&format!("it has no number for {name:?}")))
    };
    let version = value("version")?;
    let sound = match text.find("checksum=") {
        Some(at) => {
            let (before, line) = text.split_at(at);
            line == checksum_line(before)
        }
        None => !(CHECKSUM_SINCE..=newest).contains(&version),
    };
    if !sound {
        return Err(damaged("it does not match its checksum"));
    }
    if !(1..=newest).contains(&version) {
        return Err(DataDirError::Version {
            dir: dir.to_path_buf(),
            found: version,
        });
    }
    match value("shards")? {
        0 => Err(damaged("it states no shards")),
        shards => Ok(Some((version, shards))),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::DataDir;
    use super::*;

    fn directory(format: Format) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), format, 1).unwrap();
        fs::create_dir(shard_dir(dir.path(), 0)).unwrap();
        dir
    }

    fn start(dir: &Path) -> DataDir {
        let data = DataDir::open(dir, None, 1).unwrap();
        data.store_format().unwrap();
        data
    }

    #[test]
    fn a_repair_of_the_file_keeps_the_format() {
        for format in [Format::OLDEST_KEPT, Format::NEWEST] {
            let dir = directory(format);
            fs::write(dir.path().join(FORMAT), "?").unwrap();
            let (data, _) = DataDir::inspect(dir.path(), true).unwrap();
            data.store_format().unwrap();
            assert_eq!(read(dir.path()).unwrap(), Some((format.number(), 1)));
        }
    }

    #[test]
    fn a_damaged_copy_of_a_lost_file_counts_as_the_newest_format() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(COPY), "?").unwrap();
        assert_eq!(of_directory(dir.path()).unwrap(), Format::NEWEST);
    }

    #[test]
    fn a_start_replaces_a_lost_copy() {
        let dir = directory(Format::NEWEST);
        fs::remove_file(dir.path().join(COPY)).unwrap();
        start(dir.path());
        assert_eq!(
            read_file(dir.path(), COPY).unwrap(),
            read(dir.path()).unwrap()
        );
    }

    #[test]
    fn a_start_undoes_the_lower_format_that_an_earlier_repair_has_written() {
        let dir = directory(Format::OLDEST_KEPT);
        let file = start(dir.path()).format_file();
        assert!(file.upgrade().unwrap() && !file.upgrade().unwrap());
        fs::write(dir.path().join(FORMAT), text(Format::OLDEST_KEPT, 1)).unwrap();
        start(dir.path());
        assert_eq!(
            read(dir.path()).unwrap(),
            Some((Format::NEWEST.number(), 1))
        );
    }
}
