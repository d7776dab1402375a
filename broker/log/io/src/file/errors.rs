//! Classifies operating system errors for the log.
//!
//! | error | meaning | reaction of the log |
//! |---|---|---|
//! | ENOSPC, EDQUOT | the disk is full | keeps its blocks and retries |
//! | EMFILE, ENFILE, ENOMEM, EINTR | a system resource is exhausted | keeps its blocks and retries |
//! | EAGAIN, ECANCELED, EOPNOTSUPP from io_uring | the write was not attempted | repeats it on a disk thread |
//! | EIO, EROFS, EUCLEAN, EBADMSG | the disk or file system has failed | stops, whichever file it was writing |
//! | any other | unknown | stops if a block write fails; logs and retries other work |

use std::io;
use std::path::Path;

use rustix::io::Errno;

use vela_log::wal::WalError;

/// Converts an IO error into the matching `WalError`.
pub(super) fn wal_error(what: &str, path: &Path, error: &io::Error) -> WalError {
    let text = format!("{what} {}: {error}", path.display());
    match remedy(error) {
        _ if is_full(error) => WalError::Full(text),
        Some(remedy) => WalError::Exhausted(format!("{text}. {remedy}")),
        None => WalError::Unavailable(text),
    }
}

/// Returns advice for the operator if `error` is a temporary lack of system resources, and `None`
/// for any other error.
fn remedy(error: &io::Error) -> Option<String> {
    match error.raw_os_error().map(Errno::from_raw_os_error)? {
        Errno::MFILE => Some(format!(
            "Raise the broker's limit of open files (`ulimit -n` before it starts, `prlimit --pid {} --nofile=NUMBER` now) or close \
             connections",
            std::process::id()
        )),
        Errno::NFILE => Some("Raise the system's limit of open files (sysctl fs.file-max)".into()),
        Errno::NOMEM => Some("Free some memory on this machine".into()),
        Errno::INTR => Some("The call was interrupted and will be retried".into()),
        _ => None,
    }
}

/// Whether the disk or the quota is full.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Returns whether io_uring rejected a write before it reached the file system.
pub(super) fn was_not_tried(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::AGAIN | Errno::CANCELED | Errno::OPNOTSUPP)
    )
}

/// Returns whether the disk or its file system has failed. A device flush covers all files, so a
/// failure on any file may also have lost the log's writes.
pub(super) fn is_disk_failure(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::IO | Errno::ROFS | Errno::UCLEAN | Errno::BADMSG)
    )
}
