//! Opens regular files only: opening a FIFO waits for its other end, and reading a device may never end.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

/// Fails if the path is anything other than a regular file or a link to one. A missing file is no error.
///
/// # Errors
/// [`io::ErrorKind::Other`] with a text that says what is there and what to do, without the path; or the system's
/// error.
pub(super) fn check(path: &Path) -> io::Result<()> {
    let kind = match fs::metadata(path) {
        Ok(metadata) => metadata.file_type(),
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(e),
    };
    let found = match () {
        () if kind.is_file() => return Ok(()),
        () if kind.is_dir() => "a directory",
        () if kind.is_fifo() => "a FIFO",
        () if kind.is_socket() => "a socket",
        () => "a device",
    };
    Err(io::Error::other(format!(
        "{found} is in the place of this file: move it away, and put the file back from a backup of the data directory (a file LOCK is recreated)"
    )))
}

/// Opens a regular file for reading.
///
/// # Errors
/// As [`check`], [`io::ErrorKind::NotFound`] if there is none, or why it cannot be opened.
pub(super) fn open(path: &Path) -> io::Result<File> {
    check(path)?;
    File::open(path)
}

/// The whole of a regular file.
///
/// # Errors
/// As [`open`], or why it cannot be read.
pub(super) fn read(path: &Path) -> io::Result<Vec<u8>> {
    check(path)?;
    fs::read(path)
}
