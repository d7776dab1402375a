//! What an error of the kernel means for a log.
//!
//! | error | meaning | what the log does |
//! |---|---|---|
//! | ENOSPC, EDQUOT | the disk is full | keeps its blocks and tries again |
//! | EMFILE, ENFILE, ENOMEM, EINTR | the system is short of something | the same |
//! | EAGAIN, ECANCELED, EOPNOTSUPP of the ring | the write was not tried | a writer thread does it |
//! | EIO, EROFS, EUCLEAN, EBADMSG | the disk or the file system has failed | stops, whichever of its files it was writing |
//! | any other | unknown | stops if a block cannot be written; other work is logged and tried again |

use std::io;
use std::path::Path;

use rustix::io::Errno;

use vela_log::wal::WalError;

/// Maps an IO error onto the log's errors.
pub(super) fn wal_error(what: &str, path: &Path, error: &io::Error) -> WalError {
    let text = format!("{what} {}: {error}", path.display());
    match remedy(error) {
        _ if is_full(error) => WalError::Full(text),
        Some(remedy) => WalError::Exhausted(format!("{text}. {remedy}")),
        None => WalError::Unavailable(text),
    }
}

/// The advice for an error of the system rather than the disk; `None` for any other error.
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

/// Whether the ring has returned a write before the file system saw it.
pub(super) fn was_not_tried(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::AGAIN | Errno::CANCELED | Errno::OPNOTSUPP)
    )
}

/// Whether the disk or its file system has failed. A flush covers the writes to all files, so those of the log are in
/// doubt, too.
pub(super) fn is_disk_failure(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::IO | Errno::ROFS | Errno::UCLEAN | Errno::BADMSG)
    )
}
