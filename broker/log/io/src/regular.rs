//! Opens regular files only: opening a FIFO waits for its other end, and reading a device may never end.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

/// Checks that `path` is a regular file or a symlink to one. A missing file is not an error.
///
/// # Errors
/// Returns [`io::ErrorKind::Other`] with a message that names the file type and the remedy (but not
/// the path), or the underlying OS error.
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
/// Same as [`check`]. Also returns [`io::ErrorKind::NotFound`] if the file is missing, or any other
/// error from opening it.
pub(super) fn open(path: &Path) -> io::Result<File> {
    check(path)?;
    File::open(path)
}

/// Reads the entire contents of a regular file.
///
/// # Errors
/// Same as [`open`], or any error from reading the file.
pub(super) fn read(path: &Path) -> io::Result<Vec<u8>> {
    check(path)?;
    fs::read(path)
}
